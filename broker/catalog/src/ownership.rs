//! The operator's commands that change the owner or the members of the cluster.

use std::collections::BTreeMap;

use futures::future::{BoxFuture, join_all};
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_proto::raftmq as wire;

use crate::admission::Admit;
use crate::changes::{call_owner, submit};
use crate::error::{CatalogError, Result};
use crate::follower::sync;
use crate::owner::Change;
use crate::report::Report;
use crate::shared::shared;
use crate::writer::{Writer, read_topics};
use crate::{peer, rules};

/// Describes this node's copy of the catalog.
pub fn status(node: &Node) -> wire::CatalogStatus {
    let catalog = node.catalog();
    wire::CatalogStatus {
        owner: catalog.owner().map(|owner| owner.name.clone()).unwrap_or_default(),
        epoch: catalog.version().epoch,
        revision: catalog.version().revision,
        is_member: node.is_in_cluster(),
        state: node.catalog_state().into(),
        requires_auth: node.settings().require_auth(),
    }
}

/// Records whether this broker group is draining.
///
/// # Errors
/// Fails if the owner is unavailable, or if this broker group is the owner and would be drained.
pub fn set_draining(node: &Node, is_draining: bool) -> BoxFuture<'_, Result<()>> {
    Box::pin(submit(node, Change::Drain { name: node.config.broker_group.clone(), is_draining }))
}

/// Moves the ownership to the broker group `name`.
///
/// # Errors
/// Fails unless both the owner and that broker group are running.
pub fn transfer(node: &Node, name: String) -> BoxFuture<'_, Result<()>> {
    Box::pin(submit(node, Change::Transfer(name)))
}

/// Removes the broker group `name` from the cluster, and deletes the topics that only it stores.
///
/// # Errors
/// Fails if the owner is unavailable, or if `name` is the owner or not a member.
pub fn forget(node: &Node, name: String) -> BoxFuture<'_, Result<()>> {
    Box::pin(submit(node, Change::Forget(name)))
}

/// Returns the entries of all topics in this node's copy of the catalog.
///
/// # Errors
/// Fails if this node is shutting down.
pub fn topics(node: &Node) -> BoxFuture<'_, Result<Vec<std::sync::Arc<wire::CatalogEntry>>>> {
    Box::pin(read_topics(node))
}

/// Previews or executes the admission of a running broker group that the owner has rejected.
///
/// # Errors
/// Fails if no such broker group exists, if it conflicts with the cluster's `require_auth`, or if a
/// member of the same name is running.
pub fn admit(
    node: &Node,
    request: wire::AdmitBrokerGroupRequest,
) -> BoxFuture<'_, Result<wire::AdmitBrokerGroupResponse>> {
    Box::pin(async move {
        sync(node).await?;
        let admit = Admit { sender: Report::of(node), request: Protobuf(request) };
        if node.owns_catalog() {
            return admit.execute(node).await;
        }
        let Protobuf(response) = call_owner(node, &admit).await??;
        sync(node).await.map_err(|error| CatalogError::OutcomeUnknown(error.to_string()))?;
        Ok(response)
    })
}

/// Makes this broker group the owner without the consent of the current one. Unless `execute` is
/// set, only returns what would change.
///
/// # Errors
/// Fails if the owner is running, or another running broker group has a newer copy.
pub fn promote(node: &Node, execute: bool) -> BoxFuture<'_, Result<wire::PromoteCatalogResponse>> {
    Box::pin(async move {
        let own = Report::of(node);
        let catalog = node.catalog();
        let followers =
            rules::check_promotion(&own, &catalog, &running_members(node, &own).await?)?;
        let local_member_id = node.state.read().catalog.local_member_id;
        let absent = catalog.members.iter().filter(|member| {
            member.member_id != local_member_id && !followers.contains(&member.name)
        });
        let response = wire::PromoteCatalogResponse {
            previous: Some(status(node)),
            founds_cluster: own.state() == wire::CatalogState::Detached,
            absent: absent.map(|member| member.name.clone()).collect(),
            followers,
            executed: execute,
        };
        if !execute {
            return Ok(response);
        }
        let writer = Writer::acquire_at(node, own.version()).await?;
        if node.catalog_state() != own.state() {
            return Err(CatalogError::Conflict);
        }
        if response.founds_cluster {
            writer.found_cluster().await?;
        } else {
            // The clock orders two promotions that know nothing of each other, so that the later one wins.
            writer
                .take_ownership((node.wall_time().get() / 1000).max(own.version().epoch + 1))
                .await?;
        }
        shared(node).request_round();
        // The other broker groups learn of the new owner from the name servers.
        node.wait_for_registration(peer::TIMEOUT).await;
        Ok(response)
    })
}

/// Returns the name and the copy of each other member of the cluster that responds.
async fn running_members(node: &Node, own: &Report) -> Result<Vec<(String, wire::CatalogHeader)>> {
    let listing = node.refresh_listing().await;
    if listing.is_none() && !node.config.name_servers.is_empty() {
        let text = "a promotion must check that the owner has stopped, but no name server responds; start one";
        return Err(CatalogError::Unavailable(text.to_owned()));
    }
    let listed = listing.unwrap_or_default().broker_groups.into_iter();
    let mut names: BTreeMap<_, _> =
        listed.map(|other| (other.broker_group_id, other.name)).collect();
    names.extend(
        node.other_members().into_iter().map(|member| (member.broker_group_id, member.name)),
    );
    names.remove(&own.broker_group_id);
    let requests: Vec<_> = names.keys().map(|id| peer::describe(node, *id)).collect();
    let copies = join_all(requests).await;
    let running = names.into_values().zip(copies).filter_map(|(name, copy)| Some((name, copy?)));
    Ok(running.filter(|(_, copy)| copy.version().cluster_id == own.version().cluster_id).collect())
}

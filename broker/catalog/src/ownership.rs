//! The operator's commands that change the owner or the members of the cluster.

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;

use crate::admission::Admit;
use crate::changes::{call_owner, submit};
use crate::error::{CatalogError, Result};
use crate::follower::sync;
use crate::owner::Change;
use crate::report::Report;
use crate::shared::shared;
use crate::writer::{Writer, is_owner, read_all, read_topics};
use crate::{access, clone, founding, monitor, peer};

/// The minimum number of epochs by which a promotion advances, so that it outranks any transfers that the
/// promoted broker group has missed.
const PROMOTION_EPOCHS: u64 = 1000;

/// Describes this node's copy of the catalog.
pub fn status(node: &Node) -> wire::CatalogStatus {
    let catalog = node.catalog();
    wire::CatalogStatus {
        owner: catalog.owner().map(|owner| owner.name.clone()).unwrap_or_default(),
        epoch: catalog.version().epoch,
        revision: catalog.version().revision,
        is_member: node.is_in_cluster(),
        has_settings: catalog.settings.is_some(),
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
/// Fails if no such broker group exists, if its security is weaker than the cluster's, or if a
/// member of the same name is running.
pub fn admit(
    node: &Node,
    request: wire::AdmitBrokerGroupRequest,
) -> BoxFuture<'_, Result<wire::AdmitBrokerGroupResponse>> {
    Box::pin(async move {
        sync(node).await?;
        let admit = Admit { sender: Report::of(node), request: Protobuf(request) };
        if is_owner(node) {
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
        let catalog = node.catalog();
        let mut preview = preview_promotion(node, &catalog).await?;
        if !execute {
            return Ok(preview);
        }
        let mut writer = Writer::acquire(node).await;
        if writer.header.version != catalog.version {
            return Err(CatalogError::Conflict);
        }
        if std::mem::take(&mut writer.is_partial) {
            // The copy matches no version, so no other broker group may follow it without a preview.
            writer.header.timelines.clear();
            let newest = read_all(node).await?.iter().map(|entry| entry.revision).max();
            writer.header.version.get_or_insert_default().revision =
                newest.unwrap_or(0).max(catalog.version().revision);
        }
        if preview.founds_cluster {
            founding::found(node, writer).await?;
        } else {
            // The clock orders two promotions that know nothing of each other, so that the later one wins.
            let version = writer.header.version.get_or_insert_default();
            version.epoch = node.wall_ms().max(version.epoch + PROMOTION_EPOCHS);
            writer.next_epoch(writer.local_member_id);
            writer.header.promotion_epoch = writer.header.version().epoch;
            writer.commit().await?;
            drop(writer);
        }
        shared(node).request_round();
        // The other broker groups learn of the new owner from the name servers.
        node.wait_for_registration(peer::TIMEOUT).await;
        preview.executed = true;
        Ok(preview)
    })
}

async fn preview_promotion(
    node: &Node,
    catalog: &wire::CatalogHeader,
) -> Result<wire::PromoteCatalogResponse> {
    clone::verify(node).await?;
    let own = Report::of(node);
    let name = shell_quote(&own.name);
    let reject = |reason: String| {
        Err(CatalogError::Rejected(format!(
            "broker group {name} cannot be promoted, because {reason}"
        )))
    };
    if catalog.members.is_empty() {
        return reject("it has no copy of the catalog".to_owned());
    }
    if is_owner(node) && !own.is_partial && node.fence() == wire::Fence::None {
        return reject("it already owns the catalog".to_owned());
    }
    monitor::refresh_listing(node).await;
    let mut listed = shared(node).listed.lock().clone();
    listed.retain(|other| other.catalog().cluster_id == own.version().cluster_id);
    let local_member_id = node.state.read().catalog.local_member_id;
    let mut others = catalog.members.clone();
    others.retain(|member| member.member_id != local_member_id);
    let founds_cluster = !node.is_in_cluster();
    // The owner's settings are the standard for new members, so a promotion must not lower it.
    if own.is_in_catalog && catalog.owner().is_some_and(|owner| own.tls() < owner.tls_level()) {
        return reject(
            "it accepts plaintext connections that the owner did not; restart it with the owner's \
             tls_ca and allow_plaintext"
                .to_owned(),
        );
    }
    // A restored broker group ignores the members in its copy, because it may be a test copy.
    let mut asked = node.other_members();
    for other in &listed {
        if (founds_cluster || !peer::is_local(node, other))
            && asked.iter().all(|member| member.broker_group_id != other.broker_group_id)
        {
            asked.push(peer::listed_member(other));
        }
    }
    let copies = peer::describe_all(node, &asked).await;
    let mut followers = Vec::new();
    for (member, copy) in asked.into_iter().zip(copies) {
        let Some(copy) = copy.filter(|copy| copy.version().cluster_id == own.version().cluster_id)
        else {
            continue;
        };
        let other = shell_quote(&member.name);
        if founds_cluster {
            return reject(format!(
                "it is not a member, and the member {other} is running; promote a member if the \
                 owner is lost, and then run `raftmq catalog admit {name}`; to keep this copy \
                 instead, stop all members first"
            ));
        }
        let is_owner = copy.owner().is_some_and(|owner| owner.name == member.name);
        if is_owner && copy.descends_from(own.version()) {
            return reject(format!(
                "the owner, {other}, is running; use `raftmq catalog transfer {name}`"
            ));
        }
        let is_newer =
            copy.promotion_epoch > own.version().epoch || copy.descends_from(own.version());
        if is_newer && copy.version() > own.version() {
            return reject(format!(
                "it has revision {}, and broker group {other} has revision {}; promote {other} instead",
                own.version().revision,
                copy.version().revision
            ));
        }
        if catalog.descends_from(copy.version()) && !own.is_partial {
            followers.push(member.name.clone());
        }
    }
    let mut absent: Vec<_> = others.into_iter().map(|member| member.name).collect();
    absent.retain(|name| !followers.contains(name));
    // These may have joined on another fork, so that the local copy does not list them.
    let mut diverged = shared(node).known_broker_groups();
    diverged.retain(|other| !access::is_settled(catalog, other.catalog()));
    absent.extend(diverged.into_iter().map(|other| other.name));
    absent.sort();
    absent.dedup();
    Ok(wire::PromoteCatalogResponse {
        previous: Some(status(node)),
        founds_cluster,
        followers,
        absent,
        executed: false,
    })
}

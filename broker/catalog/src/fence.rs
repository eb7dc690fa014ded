//! Decides after each round of `follower` whether this broker group is fenced.
//!
//! The response to the round's fetch decides. Without one, the newest reachable copy does.

use futures::future::{BoxFuture, select_ok};
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;

use crate::error::{CatalogError, Result};
use crate::peer;
use crate::report::Report;
use crate::shared::shared;
use crate::writer::{Writer, is_owner, set_fence};

/// Sets or lifts the fence after a round that started with the copy `version`.
pub(crate) async fn update(
    node: &Node,
    version: wire::CatalogVersion,
    outcome: &Result<()>,
) -> Result<()> {
    // A failure does not apply to a copy that a promotion has changed since.
    let version = if outcome.is_ok() { node.catalog().version() } else { version };
    let previous = node.fence();
    let fenced = match decide(node, outcome).await {
        Some(fence) => set_fence(node, version, fence).await,
        None => Ok(()),
    };
    if node.fence() != wire::Fence::None || matches!(outcome, Err(CatalogError::RolledBack { .. }))
    {
        adopt_require_auth(node, node.fence() != previous).await?;
    }
    fenced
}

/// Returns the fence that this broker group needs, or `None` if it keeps the current one.
async fn decide(node: &Node, outcome: &Result<()>) -> Option<wire::Fence> {
    // A broker group without a copy has no owner, and nothing that could be outdated.
    let is_follower = node.catalog().owner()?.name != node.config.broker_group;
    match outcome {
        // The owner's own round cannot refute a rollback that a member's fetch has revealed.
        Ok(()) => is_follower.then_some(wire::Fence::None),
        Err(CatalogError::NotMember(_)) => Some(wire::Fence::Rejected),
        // A copy that shares the owner's history may lack revocations too.
        Err(CatalogError::RolledBack { shares_history, .. })
            if is_owner(node) || *shares_history && node.settings().require_auth() =>
        {
            Some(wire::Fence::RolledBack)
        }
        Err(error) if error.lacks_owner() && node.fence() != wire::Fence::Rejected => {
            let mut copies = newer_copies(node).await;
            if matches!(error, CatalogError::RolledBack { .. }) {
                // The members that have followed the rolled-back owner must not fence this one.
                let version = node.catalog().version();
                copies.retain(|copy| copy.descends_from(version));
            }
            let newest = copies.into_iter().max_by_key(wire::CatalogHeader::version)?;
            supersedes(&newest, &Report::of(node)).then_some(wire::Fence::Rejected)
        }
        Err(_) => None,
    }
}

/// Returns the reachable newer copies of this cluster's catalog, except for the current owner's copy. An owner
/// may run on older data, which only its response to a fetch shows.
async fn newer_copies(node: &Node) -> Vec<wire::CatalogHeader> {
    let catalog = node.catalog();
    let version = catalog.version();
    let mut known = shared(node).known_broker_groups();
    known.retain(|other| other.catalog().cluster_id == version.cluster_id);
    let newest_epoch = known.iter().map(|other| other.catalog().epoch).max().unwrap_or_default();
    known.retain(|other| {
        let is_current_owner = other.is_catalog_owner && other.catalog().epoch == newest_epoch;
        other.catalog() > version
            && !is_current_owner
            && !peer::is_local(node, other)
            && node.trusts_broker_groups()
    });
    let mut copies = peer::describe_all(node, &catalog, &known).await;
    copies.retain(|copy| copy.version().cluster_id == version.cluster_id);
    copies
}

/// Returns whether `copy` may have revocations that `own` cannot fetch.
fn supersedes(copy: &wire::CatalogHeader, own: &Report) -> bool {
    let version = own.version();
    let can_follow = own.member_in(copy).is_some()
        && copy.descends_from(version)
        && own.tls() != wire::TlsLevel::None;
    // A diverged owner gets the rollback fence from a fetch. A rejection would prevent its promotion.
    let is_owned = own.member_in(copy) == copy.owner();
    copy.requires_auth() && copy.version() > version && !can_follow && !is_owned
}

/// Enables authentication if the cluster has, so that a fence keeps out anonymous clients.
async fn adopt_require_auth(node: &Node, is_new_fence: bool) -> Result<()> {
    if node.catalog_requires_auth() || !any_copy_requires_auth(node, is_new_fence).await {
        return Ok(());
    }
    let mut writer = Writer::acquire(node).await;
    let update = wire::ClusterSettings { require_auth: Some(true), ..Default::default() };
    writer.header.set_settings(node.settings().merged(&update));
    writer.commit().await
}

/// Returns whether a reachable copy requires authentication. The newest one does not suffice, because
/// an owner on older data may have written it.
async fn any_copy_requires_auth(node: &Node, is_new_fence: bool) -> bool {
    let catalog = node.catalog();
    let known = shared(node).known_broker_groups();
    let mut others: Vec<_> =
        known.iter().map(|other| peer::known_member(&catalog, other)).collect();
    // A member that is down would delay every round, so later rounds prefer the running ones.
    let knows_member = known.iter().any(|other| {
        other.catalog().cluster_id == catalog.version().cluster_id && !peer::is_local(node, other)
    });
    // A restored broker group ignores the members in its copy, because it may be a test copy.
    if node.is_in_catalog() && (is_new_fence || !knows_member) {
        let members = catalog.members.clone();
        others.retain(|other| {
            members.iter().all(|member| member.broker_group_id != other.broker_group_id)
        });
        others.extend(members);
    }
    let mut requests: Vec<BoxFuture<'_, Result<wire::CatalogHeader, ()>>> = Vec::new();
    for other in others {
        requests.push(Box::pin(async move {
            describe_related(node, &other)
                .await
                .filter(wire::CatalogHeader::requires_auth)
                .ok_or(())
        }));
    }
    !requests.is_empty() && select_ok(requests).await.is_ok()
}

/// Returns the header of the copy that `other` has, if it stems from the same cluster as the local one
/// or lists this broker group.
async fn describe_related(node: &Node, other: &wire::CatalogMember) -> Option<wire::CatalogHeader> {
    let header = peer::describe(node, other).await?;
    let is_related = header.original_cluster_id == node.catalog().original_cluster_id
        || Report::of(node).member_in(&header).is_some();
    is_related.then_some(header)
}

//! Decides after each round of `follower` whether this broker group is fenced.
//!
//! The response to the round's fetch decides. Whatever it is, a broker group is also fenced if a
//! reachable copy has an access change that a whole round has failed to fetch; see `access`.

use futures::future::{BoxFuture, select_ok};
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;

use crate::access::{self, Missed};
use crate::error::{CatalogError, Result};
use crate::peer;
use crate::report::Report;
use crate::shared::shared;
use crate::writer::{Writer, is_owner, set_fence};

/// The access changes that the previous rounds of this leader have found missing.
#[derive(Default)]
pub(crate) struct Findings {
    /// The changes that the last round has seen, or `None` before the first round.
    missed: Option<Vec<Missed>>,
    /// The changes for which this broker group is fenced. Their holders may have become unreachable.
    causes: Vec<Missed>,
}

impl Findings {
    /// Returns a broker group whose access change the local copy still lacks, unless that has fenced it.
    pub(crate) fn pending_holder(&self, node: &Node) -> Option<&wire::CatalogMember> {
        let catalog = node.catalog();
        let missed = self.missed.iter().flatten().find(|missed| !missed.is_settled_in(&catalog))?;
        (node.fence() == wire::Fence::None).then_some(&missed.holder)
    }
}

/// Sets or lifts the fence after a round that started with the copy `version`. Fails with the reason
/// while a missed access change fences this broker group.
pub(crate) async fn update(
    node: &Node,
    version: wire::CatalogVersion,
    outcome: &Result<()>,
    findings: &mut Findings,
) -> Result<()> {
    let catalog = node.catalog();
    // A failure does not apply to a copy that a promotion has changed since.
    let version = if outcome.is_ok() { catalog.version() } else { version };
    let previous = node.fence();
    let verdict = decide(node, outcome);
    let is_rejected = verdict.unwrap_or(previous) == wire::Fence::Rejected;
    let found = if is_rejected { Vec::new() } else { find_causes(node, findings).await };
    let had_causes = !findings.causes.is_empty();
    findings.causes.retain(|cause| !cause.is_settled_in(&catalog));
    let has_caught_up = had_causes && findings.causes.is_empty();
    let fenced = match verdict {
        _ if !found.is_empty() => set_fence(node, catalog.version(), wire::Fence::RolledBack).await,
        Some(fence) => set_fence(node, version, fence).await,
        None if has_caught_up && previous == wire::Fence::RolledBack => {
            set_fence(node, catalog.version(), wire::Fence::None).await
        }
        None => Ok(()),
    };
    findings.causes.retain(|cause| found.iter().all(|again| again.version != cause.version));
    findings.causes.extend(found);
    if node.fence() != wire::Fence::RolledBack {
        findings.causes.clear();
    }
    if node.fence() != wire::Fence::None || matches!(outcome, Err(CatalogError::RolledBack { .. }))
    {
        adopt_require_auth(node, node.fence() != previous).await?;
    }
    findings.causes.first().map_or(fenced, |cause| Err(cause.to_error()))
}

/// Returns the missed access changes that require a fence. A fence whose cause is unknown gets no round
/// of grace.
async fn find_causes(node: &Node, findings: &mut Findings) -> Vec<Missed> {
    let is_fenced = node.fence() != wire::Fence::None;
    // A new leader has not probed the members yet, and must not lift the fence for that reason.
    let asks_all = is_fenced && findings.missed.is_none();
    let extra = if asks_all { node.other_members() } else { Vec::new() };
    let has_cause = !findings.causes.is_empty();
    let previous = findings.missed.take().unwrap_or_default();
    let missed = access::find_missed(node, &previous, extra).await;
    findings
        .missed
        .insert(missed)
        .iter()
        .filter(|missed| missed.is_overdue || is_fenced && !has_cause)
        .cloned()
        .collect()
}

/// Returns the fence that the outcome of a round demands, or `None` if it allows the current one.
fn decide(node: &Node, outcome: &Result<()>) -> Option<wire::Fence> {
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
        Err(_) => None,
    }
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

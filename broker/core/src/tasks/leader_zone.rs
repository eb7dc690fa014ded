//! Returns leadership to the preferred zone (`DESIGN.md#leader-progress`).
//!
//! Elections ignore zones. A leader outside `leader_zone` polls the status of the other voters, and
//! transfers its leadership once a node of that zone has been eligible at every poll of a delay.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::raftmq::NodeStatusResponse;
use raftmq_raft_store::NodeId;
use raftmq_raft_store::timer::sleep_aligned;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk;
use crate::admission::disk::DiskUsage;
use crate::node::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest delay, as a multiple of `leader_return_delay`.
const BACKOFF_FACTOR_MAX: u32 = 32;

/// The delay before a return. A return that this node has to repeat soon has failed, whether the
/// transfer timed out or the new leader lost its role, so each attempt doubles the delay.
struct Backoff {
    base: Duration,
    /// The time of the last attempt, and the delay that has applied since.
    last_attempt: Option<(Instant, Duration)>,
}

impl Backoff {
    fn delay(&self) -> Duration {
        let reset_after = self.base.saturating_mul(2 * BACKOFF_FACTOR_MAX);
        let recent = self.last_attempt.filter(|(at, _)| at.elapsed() < reset_after);
        recent.map_or(self.base, |(_, delay)| delay)
    }

    fn record_attempt(&mut self) {
        let delay_max = self.base.saturating_mul(BACKOFF_FACTOR_MAX);
        let delay = self.delay().saturating_mul(2).min(delay_max);
        self.last_attempt = Some((Instant::now(), delay));
    }
}

/// Returns leadership to `leader_zone` until `stop` is cancelled. It ends at once if there is no
/// such zone, or if this node is in it.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    super::until_cancelled(stop, async move {
        if let Some(zone) = &node.config.leader_zone
            && node.config.zone.as_ref() != Some(zone)
        {
            return_leadership(&node, zone).await;
        }
    })
}

async fn return_leadership(node: &Node, zone: &str) {
    let mut backoff = Backoff { base: node.config.leader_return_delay, last_attempt: None };
    loop {
        node.wait_for_leadership().await;
        let Some(successor) = wait_for_successor(node, zone, &backoff).await else { continue };
        tracing::info!(successor, zone, "returning leadership to the preferred zone");
        backoff.record_attempt();
        if let Err(error) = node.raft.transfer_leader(Some(successor)).await {
            tracing::warn!(%error, "failed to return leadership to the preferred zone");
        }
    }
}

/// Waits until a node of `zone` has been eligible for the delay. Returns `None` if this node's
/// leadership ends first.
async fn wait_for_successor(node: &Node, zone: &str, backoff: &Backoff) -> Option<NodeId> {
    let term = node.leading_term();
    // The key includes the run id, so that a restart between two polls restarts the delay.
    let mut eligible_since: BTreeMap<(NodeId, u64), Instant> = BTreeMap::new();
    loop {
        let applied_index = node.raft.applied().next_index().saturating_sub(1);
        sleep_aligned(POLL_INTERVAL).await;
        let mut followers = disk::follower_statuses(node).await;
        let term = term.filter(|term| node.leading_term() == Some(*term))?;
        if is_suspended(node, term, &followers) {
            followers.clear();
        }
        followers.retain(|status| status.zone == zone && is_eligible(status, applied_index));
        let previous = std::mem::take(&mut eligible_since);
        for status in followers {
            let key = (status.node_id, status.run_id);
            let since = previous.get(&key).copied().unwrap_or_else(Instant::now);
            if since.elapsed() >= backoff.delay() {
                return Some(status.node_id);
            }
            eligible_since.insert(key, since);
        }
    }
}

/// Returns whether a node is being drained or removed, or an operator has chosen this leader.
fn is_suspended(node: &Node, term: u64, followers: &[NodeStatusResponse]) -> bool {
    node.raft.members().iter().any(|member| member.draining || member.leaving)
        || node.raft.status().pinned_term == term
        || followers.iter().any(|status| status.pinned_term == term)
}

/// Returns whether a follower could take over, and no other rule would then replace it.
/// `applied_index` is the leader's position one poll earlier.
fn is_eligible(status: &NodeStatusResponse, applied_index: u64) -> bool {
    status.is_fit_to_lead
        && status.not_ready.is_empty()
        && !status.is_fetching
        && status.applied_index >= applied_index
        && disk::has_space_to_lead(&DiskUsage::from_status(status.clone()))
}

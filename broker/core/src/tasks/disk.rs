//! Monitors free disk space in the broker group and updates the disk budget, the number of bytes
//! that sends may still write. A leader whose disk is filling up transfers leadership to a follower
//! with free space.

use std::cmp::Reverse;
use std::time::Duration;

use bytesize::ByteSize;
use futures::future::BoxFuture;
use raftmq_diagnostics::storage;
use raftmq_proto::raftmq::NodeStatusResponse;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::timer::sleep_aligned;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::disk::DiskUsage;
use crate::node::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the leader measures the followers' disks while the log does not grow and
/// none of these disks is low on space.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of a status request. A follower that misses it is ignored: either the quorum does
/// not need that follower, or the group has no quorum anyway.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// The number of the largest topics that the status of a full disk names.
const HOLDERS_MAX: usize = 3;

/// The leader's measurement of the disks of the other voters.
struct FollowerDisks {
    /// The disks of the voters that responded.
    disks: Vec<DiskUsage>,
    voter_count: usize,
    /// The leader's last applied entry before the measurement.
    applied: Option<LogPosition>,
    measured_at: Instant,
}

impl FollowerDisks {
    /// Returns whether the next check can use this measurement, if the leader's last applied entry
    /// is then `applied`.
    fn is_reusable(&self, applied: Option<LogPosition>) -> bool {
        self.applied == applied
            && self.measured_at.elapsed() < IDLE_POLL_INTERVAL
            && self.disks.len() + 1 == self.voter_count
            && !self.disks.iter().any(is_low)
    }
}

/// Checks the disks periodically until `stop` is cancelled.
pub fn watch(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut followers = None;
        loop {
            check_disks(&node, &mut followers).await;
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep_aligned(POLL_INTERVAL) => (),
            }
        }
    })
}

/// Returns whether the free space on the local disk is less than twice the reserve, the free space
/// at which the broker rejects sends.
pub(super) fn is_low_on_space(node: &Node) -> bool {
    is_low(&DiskUsage::from_status(node.raft.status()))
}

fn is_low(disk: &DiskUsage) -> bool {
    disk.spare_bytes() < disk.reserve_bytes()
}

/// Updates the disk budget. `last` holds the most recent measurement of the followers' disks.
async fn check_disks(node: &Node, last: &mut Option<FollowerDisks>) {
    // The budget subtracts all later writes from the measured free space. Read this before
    // measuring, so that a concurrent write is counted twice instead of being missed.
    let finished_bytes = node.disk_budget.written_bytes();
    let local = DiskUsage::from_status(node.raft.status());
    if node.leading_term().is_none() {
        return node.disk_budget.update(local, finished_bytes);
    }
    let measured = match last.take() {
        Some(measured) if measured.is_reusable(node.raft.applied().position) => measured,
        _ => follower_disks(node).await,
    };
    // This many followers form a quorum with this node.
    let followers = measured.disks.clone();
    let needed = measured.voter_count / 2;
    *last = Some(measured);
    let successor = choose_successor(&local, &followers, needed);
    let fullest = fullest_in_quorum(local, followers, needed);
    if let Some(successor) = successor {
        tracing::warn!(successor, "disk is filling up; transferring leadership to a follower");
        if !node.disk_budget.borrow_reserve(&fullest, finished_bytes) {
            node.disk_budget.update(fullest.clone(), finished_bytes);
        }
        match node.raft.transfer_leader(Some(successor)).await {
            // Skip the update, so that sends that still arrive can use the borrowed reserve until
            // the next check.
            Ok(()) => return,
            Err(error) => tracing::warn!(%error, "failed to transfer leadership"),
        }
    }
    node.disk_budget.update(fullest, finished_bytes);
}

/// Requests the disk usage of the other voters.
async fn follower_disks(node: &Node) -> FollowerDisks {
    let applied = node.raft.applied().position;
    let measured_at = Instant::now();
    let voter_count = node.raft.members().iter().filter(|member| member.voter).count();
    let disks = follower_statuses(node).await.into_iter().map(DiskUsage::from_status).collect();
    FollowerDisks { disks, voter_count, applied, measured_at }
}

/// Returns the status of each other voter that responds in time.
pub(super) async fn follower_statuses(node: &Node) -> Vec<NodeStatusResponse> {
    let mut others = node.raft.members();
    others.retain(|member| member.voter && member.node_id != node.config.node_id);
    let requests =
        others.iter().map(|member| node.peers.peer_status(&member.peer_address, STATUS_TIMEOUT));
    let responses = futures::future::join_all(requests).await;
    responses.into_iter().flatten().collect()
}

/// Returns whether a disk is well above the free space at which a leader gives up its role.
pub(super) fn has_space_to_lead(disk: &DiskUsage) -> bool {
    disk.spare_bytes() > disk.reserve_bytes() / 2
}

/// Returns the fullest disk in the best quorum: the leader and the `needed` followers with the most
/// free space.
fn fullest_in_quorum(local: DiskUsage, mut followers: Vec<DiskUsage>, needed: usize) -> DiskUsage {
    followers.sort_by_key(|disk| Reverse(disk.spare_bytes()));
    followers.truncate(needed);
    followers.push(local);
    followers.into_iter().min_by_key(DiskUsage::spare_bytes).unwrap_or_default()
}

/// Returns the follower with the most free space, if the leader is about to reject sends and the
/// followers with free space form a quorum without it.
fn choose_successor(local: &DiskUsage, followers: &[DiskUsage], needed: usize) -> Option<u64> {
    let candidates: Vec<_> = followers.iter().filter(|disk| has_space_to_lead(disk)).collect();
    if local.spare_bytes() >= local.reserve_bytes() / 4 || candidates.len() <= needed {
        return None;
    }
    candidates.into_iter().max_by_key(|disk| disk.spare_bytes()).map(|disk| disk.node_id)
}

/// Describes the topics with the most live messages, what keeps these, and the size of the state store.
/// Blocks on the state store.
pub(super) fn describe_holders(node: &Node) -> String {
    let topics = node.measure_storage(None);
    let parts = topics.iter().take(HOLDERS_MAX).filter_map(|topic| {
        let reason = storage::reasons(&topic.holders)?;
        Some(format!(
            "topic {} keeps {} for {reason}",
            topic.record.name,
            ByteSize(topic.live.bytes)
        ))
    });
    let sizes = node.raft.state_sizes();
    let state_bytes = ByteSize(sizes.store_bytes + sizes.snapshot_bytes);
    let parts: Vec<_> =
        parts.chain([format!("the state store and its snapshots take {state_bytes}")]).collect();
    format!("disk usage: {}; see `raftmq cluster disk`", parts.join("; "))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;

    use super::*;
    use crate::node::test_util::single_node_fixture;

    const GIB: u64 = 1 << 30;

    fn disk(node_id: u64, disk_free_bytes: u64) -> DiskUsage {
        let disk_total_bytes = 10 * GIB;
        DiskUsage::from_status(wire::NodeStatusResponse {
            node_id,
            disk_free_bytes,
            disk_total_bytes,
            ..Default::default()
        })
    }

    #[test]
    fn follower_disk_counts_only_if_needed_for_the_quorum() {
        let fullest = |followers: &[u64]| {
            let followers = (2..).zip(followers).map(|(id, free)| disk(id, *free)).collect();
            fullest_in_quorum(disk(1, 5 * GIB), followers, 1).node_id
        };
        assert_eq!(fullest(&[0, 6 * GIB]), 1, "two nodes have free space");
        assert_eq!(fullest(&[0, 4 * GIB]), 3, "the follower with more free space counts");
        assert_eq!(fullest(&[0]), 2, "node 3 is unreachable");
    }

    #[test]
    fn follower_disks_are_measured_again_unless_the_group_is_idle_and_has_space() {
        let measured = |free: &[u64]| FollowerDisks {
            disks: (2..).zip(free).map(|(id, free)| disk(id, *free)).collect(),
            voter_count: 3,
            applied: None,
            measured_at: Instant::now(),
        };
        assert!(measured(&[5 * GIB, 5 * GIB]).is_reusable(None));
        assert!(!measured(&[5 * GIB, 5 * GIB]).is_reusable(Some(LogPosition::default())));
        assert!(!measured(&[5 * GIB, GIB]).is_reusable(None), "node 3 is low on space");
        assert!(!measured(&[5 * GIB]).is_reusable(None), "node 3 did not respond");
    }

    #[test]
    fn full_leader_transfers_leadership_if_followers_have_space() {
        let successor = |leader, followers: [u64; 2]| {
            choose_successor(&disk(1, leader), &[disk(2, followers[0]), disk(3, followers[1])], 1)
        };
        assert_eq!(successor(GIB, [5 * GIB, 6 * GIB]), Some(3));
        assert_eq!(successor(2 * GIB, [5 * GIB, 6 * GIB]), None);
        assert_eq!(successor(GIB, [GIB, 6 * GIB]), None, "two of three would be full");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn node_shuts_down_while_its_disk_is_full() {
        let (node, raft, directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        // Every write to this file fails with ENOSPC.
        let file = directory.path().join("log/meta.new");
        while std::os::unix::fs::symlink("/dev/full", &file).is_err() {
            tokio::task::yield_now().await;
        }
        let log = node.raft.log().clone();
        tokio::spawn(async move { log.reserve_term(1_000).await });
        let stopped = tokio::time::timeout(Duration::from_secs(30), raft.shutdown()).await;
        stopped.expect("shutdown should not wait for free disk space");
    }
}

//! Transfers leadership away from a node with a slow or full disk.
//!
//! Heartbeats do not touch the disk, so a leader with a stalled disk would never be replaced, and a
//! slow leader would slow down the whole group. Leadership moves only if the peers' disks are much
//! faster: if all disks are slow, a slow leader is better than none.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use raftmq_env::{fs, task};

use super::Member;
use crate::ballast;
use crate::network::probe::request_status;
use crate::problems::Problem;
use crate::timer::sleep_aligned;
use crate::types::NodeId;

/// The minimum interval between two attempts to transfer leadership.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The typical flush latency from which a disk is slow. It is well above a healthy latency.
const SLOW_FLUSH_LATENCY: Duration = Duration::from_millis(200);
/// The age from which a single unflushed append counts as a stall. Healthy disks pause for less.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// The minimum ratio of the local flush latency to a peer's worst latency. Equally slow disks
/// differ by less, because an append waits for between one and two flushes.
const LATENCY_RATIO_MIN: u32 = 3;
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// On the leader, wakes [`watch_disk`] while the disk is slow. It runs on Raft's thread, which wakes
/// for each heartbeat anyway.
pub(super) async fn watch_flush_latency(member: Arc<Member>) {
    let mut changes = member.role_changes.clone();
    loop {
        while member.server_metrics().state != ServerState::Leader {
            if changes.changed().await.is_err() {
                return;
            }
        }
        if flush_latency(&member) >= SLOW_FLUSH_LATENCY {
            member.slow_disk_notify.notify_one();
        }
        tokio::time::sleep(member.config.heartbeat).await;
    }
}

/// Returns the typical flush latency, or the duration of a stall if that is longer.
fn flush_latency(member: &Member) -> Duration {
    let oldest = member.effective_flush_latency(member.log.oldest_unflushed());
    let typical = member.log.typical_flush_latency();
    if oldest < STALL_THRESHOLD { typical } else { typical.max(oldest) }
}

/// Transfers leadership whenever [`watch_flush_latency`] finds the disk slow and the peers' faster.
pub(super) async fn watch_disk(member: Arc<Member>) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        member.slow_disk_notify.notified().await;
        let latency = flush_latency(&member);
        let is_leader = member.server_metrics().state == ServerState::Leader;
        if !is_leader || latency < SLOW_FLUSH_LATENCY {
            continue;
        }
        let Some(successor) = find_successor(&member, latency).await else { continue };
        let wait_ms = latency.as_millis();
        tracing::error!(wait_ms, successor, "disk is slow or full; transferring leadership");
        metrics::counter!("raftmq_disk_stalls_total").increment(1);
        if let Err(error) = member.transfer_leader(Some(successor)).await {
            tracing::error!(%error, "failed to transfer leadership");
        }
    }
}

/// Returns the voter with the longest log among the voters with a much faster disk. Returns `None`
/// if they are too few for a quorum, because every commit would then still wait for a slow disk.
async fn find_successor(member: &Member, latency: Duration) -> Option<NodeId> {
    let membership = member.server_metrics().membership_config;
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    let others = voters.iter().filter(|id| **id != member.config.node_id);
    let addresses = others.filter_map(|id| Some(membership.get_node(id)?.peer_address.clone()));
    let requests =
        addresses.map(async |address| request_status(&address, STATUS_TIMEOUT).await.ok());
    let statuses = futures::future::join_all(requests).await;
    let is_better = |wait_ms| Duration::from_millis(wait_ms) * LATENCY_RATIO_MIN < latency;
    let better = statuses.into_iter().flatten().filter(|status| is_better(status.disk_wait_ms));
    let better: Vec<_> = better.collect();
    if better.len() <= voters.len() / 2 {
        return None;
    }
    better.iter().max_by_key(|status| status.last_log_index).map(|status| status.node_id)
}

/// Deletes the ballast (a file that reserves disk space) when a write blocks on a full disk, and
/// reports the full disk in the node status. Also updates the gauge of the oldest unflushed append.
pub(super) async fn watch_free_space(member: Arc<Member>) {
    loop {
        sleep_aligned(FREE_SPACE_INTERVAL).await;
        let oldest = member.log.oldest_unflushed();
        metrics::gauge!("raftmq_log_oldest_unflushed_seconds").set(oldest.as_secs_f64());
        let full = member.disk_full_message();
        if full.is_some() {
            let directory = member.config.directory.clone();
            let release = move || ballast::release(&directory, fs::space(&directory)?);
            let released = task::spawn_blocking(release).await;
            if let Err(error) = released.map_err(io::Error::other).and_then(|result| result) {
                tracing::warn!(%error, "failed to delete the ballast file");
            }
        }
        member.problems.update(Problem::DiskFull, full);
    }
}

impl Member {
    /// Returns `measured`, raised to at least `STALL_THRESHOLD` if the disk is full.
    pub(super) fn effective_flush_latency(&self, measured: Duration) -> Duration {
        if self.disk_full_message().is_some() { measured.max(STALL_THRESHOLD) } else { measured }
    }

    /// Returns a message for operators if a write is blocked on a full disk.
    pub(super) fn disk_full_message(&self) -> Option<String> {
        let store_is_waiting = self.shared.store.waiting_for_space().load(Ordering::Relaxed);
        (store_is_waiting || self.log.is_disk_full()).then(|| {
            let directory = self.config.directory.display();
            format!(
                "the disk of {directory} is full: this node stores nothing until space is freed, \
                 then resumes automatically; delete other programs' files or enlarge the disk"
            )
        })
    }
}

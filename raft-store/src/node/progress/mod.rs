//! Replaces a leader that makes no progress (`DESIGN.md#leader-progress`).
//!
//! The leader measures one thing: how long clients wait for it, whatever the cause. Its commits
//! show the wait after a proposal, and its followers' pings show the wait before it. While that
//! latency stays high, its heartbeats ask the followers for a *trial*, in which each measures how fast
//! it could commit the same data without the leader. The leader steps down if a follower is much
//! faster. If all nodes are equally slow, nothing changes.
//!
//! A leader that hears from no quorum steps down without a trial (CheckQuorum, Raft thesis §6.2).
//!
//! This module is the leader's side, and `follower` is the other one.

pub(super) mod follower;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::{Instant as _, ServerState};
use raftmq_proto::raftmq as wire;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::leadership::is_backlog;
use super::{Leadership, Member, leadership, match_index};
use crate::latency::SLOW;
use crate::network::probe::fetch_verified_status;
use crate::network::quorum_latency;
use crate::types::NodeId;

/// The total time of recent slow commits from which the leader requests trials.
const TRIAL_THRESHOLD: Duration = Duration::from_secs(1);
/// The total time of recent slow commits from which the leader steps down.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// The minimum ratio of the leader's latency to that of a trial. Equally slow disks differ by less,
/// because an append waits for between one and two flushes.
const LATENCY_RATIO_MIN: u32 = 3;
/// The minimum ratio if the trial is slow too. A single commit that waits for several slow flushes,
/// such as those of a purge, then reaches `STALL_THRESHOLD` on any node.
const SLOW_LATENCY_RATIO_MIN: u32 = 8;
/// The maximum size of a trial, which is about what a leader has in flight at most.
pub const TRIAL_BYTES_MAX: usize = 3 << 20;
/// The time without a response after which a follower no longer counts for CheckQuorum, in maximum
/// election timeouts. openraft's own check uses one, which an overloaded machine exceeds.
const SILENCE_ELECTION_TIMEOUTS: u32 = 3;
/// The number of consecutive heartbeats at which the quorum must be missing. It gives a new or
/// resumed leader the time to receive responses.
const QUORUM_CHECKS: u32 = 5;
/// The interval at which a slow leader looks for a successor.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Checks the leader at each heartbeat. It runs on the replica thread, which wakes then anyway.
pub(super) async fn check_leader(member: Arc<Member>, leadership: watch::Receiver<Leadership>) {
    let mut changes = member.role_changes.clone();
    let mut blocked = None;
    let mut failed_checks = 0;
    loop {
        let metrics = member.server_metrics();
        if metrics.state != ServerState::Leader {
            blocked = None;
            failed_checks = 0;
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }
        update_round_trip(&member);
        let is_serving = matches!(*leadership.borrow(), Leadership::Local { .. });
        if is_serving && accepts_writes(&member) {
            blocked = None;
        } else {
            blocked.get_or_insert_with(|| member.health.commits.track(0));
        }
        failed_checks = if hears_quorum(&member) { 0 } else { failed_checks + 1 };
        if failed_checks >= QUORUM_CHECKS
            && let Some(successor) = member
                .other_voters()
                .into_iter()
                .min_by_key(|id| member.silence(*id).unwrap_or(Duration::MAX))
        {
            tracing::error!("no quorum responds; stepping down as leader");
            step_down(&member, metrics.vote.leader_id.term, successor).await;
        } else if !is_serving
            && member.has_backlog()
            && let Some(successor) = Box::pin(find_current_voter(&member)).await
        {
            tracing::warn!(
                successor,
                "this node has a backlog of unapplied entries; stepping down as leader"
            );
            step_down(&member, metrics.vote.leader_id.term, successor).await;
        } else if needs_trials(&member) {
            member.slow_leader_notify.notify_waiters();
        }
        sleep(member.config.heartbeat).await;
    }
}

/// Returns whether writes reach Raft, so that the latency of the commits shows any other fault.
fn accepts_writes(member: &Member) -> bool {
    let acked = member.metrics().last_quorum_acked;
    let has_lease = acked.is_some_and(|at| at.elapsed() < member.config.election.1);
    let reports = recent_reports(member);
    let reaches = |node_id| reports.get(&node_id).is_none_or(|report| !report.cannot_reach_leader);
    (has_lease || member.is_only_voter())
        && member.is_quorum(reaches)
        && member.disk_full_message().is_none()
}

fn update_round_trip(member: &Member) {
    let reports = recent_reports(member);
    member.health.update_round_trip(|followers| {
        let responds = |node_id| followers.contains(&node_id) && reports.contains_key(&node_id);
        member.is_quorum(|node_id| node_id == member.config.node_id || responds(node_id))
    });
}

fn needs_trials(member: &Member) -> bool {
    write_latency(member, TRIAL_THRESHOLD).is_some() || ping_latency(member).is_some()
}

/// Returns the latency that slow writes have sustained for a `total` time. The leader's flushes count although
/// most commits do not wait for them, because all commits would wait as soon as a follower fails.
fn write_latency(member: &Member, total: Duration) -> Option<Duration> {
    member.health.commits.sustained(total).max(member.log.flushes().sustained(total))
}

/// Returns the time in which the pings of a quorum reach this leader, unless they are fast.
fn ping_latency(member: &Member) -> Option<Duration> {
    let reports = recent_reports(member);
    let latency_ms = |node_id| reports.get(&node_id).map_or(0, |report| report.leader_latency_ms);
    let limits_ms = reports.values().map(|report| report.leader_latency_ms);
    let quorum_ms =
        quorum_latency(limits_ms, |limit_ms| member.is_quorum(|id| latency_ms(id) <= limit_ms))?;
    (quorum_ms > 0).then(|| Duration::from_millis(quorum_ms.into()))
}

fn is_much_faster(trial: Duration, latency: Duration) -> bool {
    let ratio = if trial < SLOW { LATENCY_RATIO_MIN } else { SLOW_LATENCY_RATIO_MIN };
    trial * ratio < latency
}

fn silence_max(member: &Member) -> Duration {
    SILENCE_ELECTION_TIMEOUTS * member.config.election.1
}

fn hears_quorum(member: &Member) -> bool {
    let reports = recent_reports(member);
    member.is_quorum(|node_id| {
        node_id == member.config.node_id
            || reports.contains_key(&node_id)
            || member.silence(node_id).is_some_and(|silence| silence < silence_max(member))
    })
}

fn recent_reports(member: &Member) -> BTreeMap<NodeId, wire::FollowerReport> {
    let reports = member.health.reports.lock();
    let recent = reports.iter().filter(|(_, (_, at))| at.elapsed() < silence_max(member));
    recent.map(|(node_id, (report, _))| (*node_id, *report)).collect()
}

/// Looks for a successor whenever [`check_leader`] finds this node slow. It runs on both the peer
/// thread and the replica thread, because the fault may block either of them.
pub(super) async fn replace_slow_leader(member: Arc<Member>) {
    let health = &member.health;
    loop {
        let metrics = member.server_metrics();
        if metrics.state != ServerState::Leader || !needs_trials(&member) {
            health.trial_bytes.store(0, Ordering::Relaxed);
            member.slow_leader_notify.notified().await;
            continue;
        }
        // A stall that has ended is no reason for a trial or an election.
        let ping_latency = ping_latency(&member);
        let waited = health.commits.oldest_pending().max(member.log.flushes().oldest_pending());
        if waited >= SLOW || ping_latency.is_some() {
            let bytes = health.commits.pending_bytes().clamp(1, TRIAL_BYTES_MAX);
            health.trial_bytes.fetch_max(bytes as u32, Ordering::Relaxed);
            if let Some(latency) = write_latency(&member, STALL_THRESHOLD).max(ping_latency)
                && let Some(successor) = find_successor(&member, latency)
                && health.begin_step_down(metrics.vote.leader_id.term)
            {
                let latency_ms = latency.as_millis();
                tracing::error!(
                    latency_ms,
                    successor,
                    "a follower can commit much faster; stepping down as leader"
                );
                metrics::counter!("raftmq_leader_stalls_total").increment(1);
                follower::demote(&member, latency);
                leadership::prepare(&member).await;
                step_down(&member, metrics.vote.leader_id.term, successor).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the follower with the longest log among those that are much faster than `latency`. A
/// demoted follower is the last resort if this leader commits nothing at all.
fn find_successor(member: &Member, latency: Duration) -> Option<NodeId> {
    let metrics = member.metrics();
    let mut reports = recent_reports(member);
    reports.retain(|_, report| {
        let trial = report.trial_latency_ms.map(|trial_ms| Duration::from_millis(trial_ms.into()));
        trial.is_some_and(|trial| is_much_faster(trial, latency))
            && (!report.is_demoted || latency >= 2 * STALL_THRESHOLD)
    });
    let rank = |node_id: &NodeId| (!reports[node_id].is_demoted, match_index(&metrics, *node_id));
    reports.keys().copied().max_by_key(rank)
}

/// Returns a voter that has this leader's whole log and no backlog. A former slow leader is the last resort.
async fn find_current_voter(member: &Member) -> Option<NodeId> {
    let metrics = member.metrics();
    let mut voters = member.other_voters();
    voters.retain(|node_id| match_index(&metrics, *node_id) >= metrics.last_log_index);
    voters.sort_by_key(|node_id| member.health.is_demoted(*node_id));
    for node_id in voters {
        let node = member.address_book.get(node_id).unwrap_or_default();
        if let Ok(status) = fetch_verified_status(&node).await
            && !is_backlog(status.applied_index, metrics.last_log_index.unwrap_or(0))
        {
            return Some(node_id);
        }
    }
    None
}

/// Ends this node's leadership in `term`. If the fault also defeats the transfer to `successor`, the
/// followers hold a normal election.
async fn step_down(member: &Member, term: u64, successor: NodeId) {
    if member.server_metrics().vote.leader_id.term != term {
        return;
    }
    // openraft has no other way to make a leader campaign again. It fails only if Raft has stopped.
    let _stopped = member.raft.trigger().transfer_leader(successor).await;
    let mut changes = member.role_changes.clone();
    let transferred = async {
        while member.server_metrics().vote.leader_id.term == term && changes.changed().await.is_ok()
        {
        }
    };
    let _late = timeout(member.config.election.1, transferred).await;
    member.health.step_down(term);
    member.leadership_notify.notify_one();
}

impl Member {
    /// Counts the lifetime of the result as the latency of a commit of [`TRIAL_BYTES_MAX`]. A proposer with a
    /// backlog holds it until it has proposed that much, because a small window would hide a lack of bandwidth.
    pub fn track_backlog(&self) -> impl Sized + Send + use<> {
        self.health.commits.track(TRIAL_BYTES_MAX)
    }

    /// Returns the ids of the voters, except for this node.
    pub(super) fn other_voters(&self) -> Vec<NodeId> {
        let membership = self.server_metrics().membership_config;
        membership.voter_ids().filter(|node_id| *node_id != self.config.node_id).collect()
    }

    /// Returns whether the voters that satisfy `includes` are a quorum, also during joint consensus.
    fn is_quorum(&self, includes: impl Fn(NodeId) -> bool) -> bool {
        let stored = self.server_metrics().membership_config;
        let has_majority = |voters: &BTreeSet<NodeId>| {
            voters.iter().filter(|node_id| includes(**node_id)).count() > voters.len() / 2
        };
        stored.membership().get_joint_config().iter().all(has_majority)
    }
}

//! The follower's side of the progress rule: trials, pings of the leader, and demotion.
//!
//! A node that has stepped down as too slow is *demoted* until it has been healthy for a minute. It
//! campaigns only if the other voters fail to elect a leader.
//!
//! A node with a backlog of unapplied entries counts as demoted too, but keeps its election timer, because it
//! may be the only one with the whole log. If it wins, it transfers the leadership at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{STALL_THRESHOLD, TRIAL_BYTES_MAX, is_backlog};
use crate::clock;
use crate::latency::{Latencies, SLOW};
use crate::network::{self, RaftClient, TargetIdentity};
use crate::node::Member;
use crate::timer::until_aligned;
use crate::types::{Node, NodeId};

/// The minimum size of a ping and of its response. It exceeds a jumbo frame, so a ping fails on a
/// link that drops large packets.
const PING_BYTES_MIN: usize = 10 << 10;
/// The maximum size of a ping of the leader.
const PING_BYTES_MAX: usize = 512 << 10;
const PING_TIMEOUT: Duration = Duration::from_millis(1500);
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between pings in an idle group.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between pings after a slow ping, which shows whether the delay is sustained.
const SUSPECT_PING_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of measurements in a trial. A single one may be fast on a lossy link.
const TRIAL_SAMPLES_MAX: usize = 64;
/// The pause between two trials, and the time after which a trial takes no further measurement.
const TRIAL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which the result of a trial is reported.
const TRIAL_TTL: Duration = Duration::from_millis(1500);
/// The time for which a demoted node must be healthy.
const RECOVERY_TIME: Duration = Duration::from_secs(60);
/// The time without a leader after which a demoted node campaigns, in maximum election timeouts.
const ABSTENTION_ELECTION_TIMEOUTS: u32 = 7;

/// The state behind a follower's reports to its leader.
#[derive(Default)]
pub(in crate::node) struct FollowerHealth {
    /// The leader that has last requested a trial, and the size of that trial in bytes.
    requested_trial: watch::Sender<(NodeId, usize)>,
    /// The latency and the end time of the last trial, if it has reached a quorum.
    trial: Mutex<Option<(Duration, Instant)>>,
    /// The size of the forwarded requests that await their responses.
    forwarded_bytes: AtomicUsize,
    /// The highest value of `forwarded_bytes` since the last ping.
    peak_forwarded_bytes: AtomicUsize,
    /// The size of the last ping of the leader.
    ping_bytes: AtomicUsize,
    /// The term of the leader that has not responded to the last ping.
    unreachable_term: Mutex<Option<u64>>,
    /// The term of the leader that this node has last pinged, and the pings in that term.
    leader_pings: Mutex<(u64, Arc<Latencies>)>,
    /// The delays with which this node's own threads get to run.
    scheduling: Arc<Latencies>,
    demotion: Mutex<Option<Demotion>>,
    /// The connections whose last ping has not failed.
    clients: Mutex<BTreeMap<NodeId, (Node, RaftClient)>>,
}

impl FollowerHealth {
    fn pings_in(&self, term: u64) -> Arc<Latencies> {
        let mut pings = self.leader_pings.lock();
        if pings.0 < term {
            *pings = (term, Arc::default());
        }
        pings.1.clone()
    }
}

struct ForwardedRequest<'a> {
    forwarded_bytes: &'a AtomicUsize,
    bytes: usize,
}

impl Drop for ForwardedRequest<'_> {
    fn drop(&mut self) {
        self.forwarded_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy)]
struct Demotion {
    /// The last time at which this node was slow or could not reach the leader.
    faulty_at: Instant,
    /// The last time at which the group had a leader.
    led_at: Instant,
}

impl Member {
    /// Records a request with `bytes` of messages that waits for the leader until the result is dropped.
    /// Pings carry as much data as such requests, so that they suffer from the same faults.
    pub fn track_forwarded_request(&self, bytes: usize) -> impl Sized + Send {
        let FollowerHealth { forwarded_bytes, peak_forwarded_bytes, .. } = &self.follower;
        let total = forwarded_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        peak_forwarded_bytes.fetch_max(total.max(1), Ordering::Relaxed);
        ForwardedRequest { forwarded_bytes, bytes }
    }

    /// Starts the trial that `heartbeat` requests, if any, and returns this node's report.
    pub(in crate::node) fn report_to_leader(
        &self,
        heartbeat: &wire::Heartbeat,
    ) -> wire::FollowerReport {
        let follower = &self.follower;
        let leader = heartbeat.append.and_then(|append| append.vote).unwrap_or_default();
        if heartbeat.trial_bytes > 0 {
            follower.requested_trial.send_replace((leader.node_id, heartbeat.trial_bytes as usize));
        }
        let trial = follower.trial.lock().filter(|(_, at)| at.elapsed() < TRIAL_TTL);
        let latency = trial.and_then(|(latency, _)| Some(latency.max(self.local_latency()?)));
        let pings = follower.pings_in(leader.term);
        let is_slow = pings.was_slow_within(PING_INTERVAL);
        let leader_latency = if is_slow { pings.sustained(STALL_THRESHOLD) } else { None };
        wire::FollowerReport {
            leader_latency_ms: leader_latency.map_or(0, |latency| latency.as_millis() as u32),
            heartbeat_sent_us: heartbeat.sent_us,
            system_us: clock::system_us(),
            trial_latency_ms: latency.map(|latency| latency.as_millis() as u32),
            cannot_reach_leader: *follower.unreachable_term.lock() == Some(leader.term),
            is_demoted: self.is_demoted(),
        }
    }

    pub(in crate::node) async fn respond_to_ping(&self) -> wire::PingResponse {
        self.visit_request_threads().await;
        wire::PingResponse {
            padding: vec![0; PING_BYTES_MIN].into(),
            local_latency_ms: self.local_latency().map(|latency| latency.as_millis() as u32),
        }
    }

    /// Runs an empty task on the threads that serve clients, so that a ping waits as a request would.
    async fn visit_request_threads(&self) {
        let _waiting = self.follower.scheduling.track(0);
        let _stopping = self.request_runtime.spawn(async {}).await;
    }

    /// Returns the worst recent latency of this node's threads, log and state store, or `None` if the
    /// node cannot help to commit.
    fn local_latency(&self) -> Option<Duration> {
        let is_usable =
            self.may_vote() && !self.is_installing() && self.disk_full_message().is_none();
        is_usable.then(|| {
            self.log.flushes().max() + self.shared.applies.max() + self.follower.scheduling.max()
        })
    }

    /// Returns whether this node can lead, and shows no fault for which it would be replaced.
    pub(in crate::node) fn is_fit_to_lead(&self) -> bool {
        let pings = self.follower.leader_pings.lock().1.clone();
        self.may_lead()
            && !self.is_shutting_down.load(Ordering::Relaxed)
            && !self.is_demoted()
            && self.local_latency().is_some_and(|latency| latency < SLOW)
            && pings.max() < SLOW
            && self.follower.unreachable_term.lock().is_none()
    }

    pub(in crate::node) fn is_demoted(&self) -> bool {
        self.follower.demotion.lock().is_some() || self.has_backlog()
    }

    /// Returns whether this node has so many committed entries to apply that it could not serve as leader.
    pub(super) fn has_backlog(&self) -> bool {
        let metrics = self.metrics();
        let committed = metrics.local_committed.max(metrics.cluster_committed);
        committed.is_some_and(|id| is_backlog(self.applied().index(), id.index))
    }

    /// Enables or disables this node's election timer, according to its current state.
    pub(in crate::node) fn update_election_timer(&self) {
        let abstention = ABSTENTION_ELECTION_TIMEOUTS * self.config.election.1;
        let demotion = self.follower.demotion.lock();
        let abstains = demotion.is_some_and(|demotion| demotion.led_at.elapsed() < abstention);
        self.raft.runtime_config().elect(self.may_lead() && !abstains);
    }
}

/// Demotes this node, whose commits have taken `latency`.
pub(super) fn demote(member: &Member, latency: Duration) {
    let now = Instant::now();
    *member.follower.demotion.lock() = Some(Demotion { faulty_at: now, led_at: now });
    member.update_election_timer();
    let text = format!(
        "this node stepped down as leader because its writes waited for {} ms, and avoids the role \
         until it has been healthy for a minute",
        latency.as_millis()
    );
    member.problems.set(ProblemKind::LeaderDemoted, text);
}

/// Runs the trials that the leader requests.
pub(in crate::node) async fn run_trials(member: Arc<Member>) {
    let mut requested = member.follower.requested_trial.subscribe();
    while requested.changed().await.is_ok() {
        let (leader, bytes) = *requested.borrow_and_update();
        let latency = trial(&member, leader, bytes).await;
        *member.follower.trial.lock() = latency.map(|latency| (latency, Instant::now()));
        sleep(TRIAL_INTERVAL).await;
    }
}

/// Returns the worst of several measurements. Only the first one has the full size.
async fn trial(member: &Member, leader: NodeId, bytes: usize) -> Option<Duration> {
    let started_at = Instant::now();
    let bytes = bytes.max(member.follower.ping_bytes.load(Ordering::Relaxed));
    let mut worst = measure_commit(member, leader, bytes).await?;
    for _ in 1..TRIAL_SAMPLES_MAX {
        if worst >= SLOW || started_at.elapsed() >= TRIAL_INTERVAL {
            break;
        }
        worst = worst.max(measure_commit(member, leader, 0).await?);
    }
    Some(worst)
}

/// Returns the time in which this node could commit `bytes` without `leader`, if it could at all.
async fn measure_commit(member: &Member, leader: NodeId, bytes: usize) -> Option<Duration> {
    let own_id = member.config.node_id;
    if !member.may_lead()
        || member.server_metrics().membership_config.voter_ids().all(|id| id != own_id)
    {
        return None;
    }
    let started_at = Instant::now();
    let peers = member.other_voters().into_iter().filter(|node_id| *node_id != leader);
    let mut pings: FuturesUnordered<_> =
        peers.map(|node_id| async move { (node_id, ping(member, node_id, bytes).await) }).collect();
    let mut latencies = BTreeMap::from([(own_id, Duration::ZERO)]);
    let mut best = None;
    while best.is_none_or(|best| best >= SLOW)
        && let Some((node_id, response)) = pings.next().await
    {
        if let Some(local_ms) = response.and_then(|response| response.local_latency_ms) {
            latencies
                .insert(node_id, started_at.elapsed() + Duration::from_millis(local_ms.into()));
        }
        let commits_within = |limit: &Duration| {
            member.is_quorum(|node_id| {
                latencies.get(&node_id).is_some_and(|latency| latency <= limit)
            })
        };
        best = latencies.values().copied().filter(commits_within).min();
    }
    best
}

/// Sends about `bytes` to a peer, and returns its response if it arrives in time.
async fn ping(member: &Member, node_id: NodeId, bytes: usize) -> Option<wire::PingResponse> {
    let node = member.address_book.get(node_id)?;
    let cached = member.follower.clients.lock().get(&node_id).cloned();
    let mut client = match cached {
        Some((connected_to, client)) if connected_to == node => client,
        _ => {
            let target = TargetIdentity::new(member.broker_group_id(), node_id, &node.volume_id);
            let client = network::client(target, &node.peer_address);
            member.follower.clients.lock().insert(node_id, (node, client.clone()));
            client
        }
    };
    let padding = vec![0; bytes.clamp(PING_BYTES_MIN, TRIAL_BYTES_MAX)].into();
    let exchange = async {
        member.visit_request_threads().await;
        client.ping(wire::PingRequest { padding }).await
    };
    let response = timeout(PING_TIMEOUT, exchange).await.ok().and_then(Result::ok);
    if response.is_none() {
        member.follower.clients.lock().remove(&node_id);
    }
    Some(response?.into_inner())
}

/// Measures how long a request from this node waits for the leader, and ends a demotion.
pub(in crate::node) async fn ping_leader(member: Arc<Member>) {
    let follower = &member.follower;
    let mut pinged_at = Instant::now();
    let mut next_index = 0;
    loop {
        let is_suspect = follower.leader_pings.lock().1.max() >= SLOW;
        // Large pings are further apart, so that they do not congest the link.
        let intervals = 1 + follower.ping_bytes.load(Ordering::Relaxed) / (PING_BYTES_MAX / 8);
        let pause = if is_suspect {
            SUSPECT_PING_INTERVAL * intervals as u32
        } else {
            until_aligned(PING_INTERVAL)
        };
        let slept_at = Instant::now();
        sleep(pause).await;
        // A late timer shows that this process was frozen or starved.
        follower.scheduling.record(slept_at.elapsed().saturating_sub(pause));

        let metrics = member.server_metrics();
        let pings = follower.pings_in(metrics.vote.leader_id.term);
        let leader = metrics.current_leader.filter(|node_id| *node_id != member.config.node_id);
        let has_appended =
            std::mem::replace(&mut next_index, member.log.next_index()) != next_index;
        let pending_bytes = follower.forwarded_bytes.load(Ordering::Relaxed);
        let bytes = follower
            .peak_forwarded_bytes
            .swap(pending_bytes, Ordering::Relaxed)
            .min(PING_BYTES_MAX);
        follower.ping_bytes.store(bytes, Ordering::Relaxed);
        let is_due = bytes > 0
            || has_appended
            || is_suspect
            || pinged_at.elapsed() >= IDLE_PING_INTERVAL
            || follower.unreachable_term.lock().is_some()
            || member.is_demoted()
            // If the leader has lost a follower, this ping shows which of the two is at fault.
            || member.members().iter().any(|peer| peer.voter && peer.unreachable);
        let is_unreachable = match leader {
            Some(leader) if is_due && member.receives_heartbeats() => {
                pinged_at = Instant::now();
                let _pending = pings.track(0);
                ping(&member, leader, bytes).await.is_none()
            }
            _ => false,
        };
        *follower.unreachable_term.lock() = is_unreachable.then_some(metrics.vote.leader_id.term);
        let text = "this node receives heartbeats, but its requests do not reach the leader";
        let is_reported = is_unreachable && member.receives_heartbeats();
        member
            .problems
            .update(ProblemKind::LeaderUnreachable, is_reported.then(|| text.to_owned()));
        review_demotion(&member, is_unreachable);
    }
}

fn review_demotion(member: &Member, is_cut_off: bool) {
    let Some(mut demotion) = *member.follower.demotion.lock() else { return };
    if let Some(contact) = *member.last_leader_contact.lock() {
        demotion.led_at = demotion.led_at.max(contact);
    }
    let is_slow = member.local_latency().is_none_or(|latency| latency >= SLOW);
    if is_slow || is_cut_off || !member.has_leader_contact() {
        demotion.faulty_at = Instant::now();
    }
    let has_recovered = demotion.faulty_at.elapsed() >= RECOVERY_TIME;
    *member.follower.demotion.lock() = (!has_recovered).then_some(demotion);
    if has_recovered {
        member.problems.clear(ProblemKind::LeaderDemoted);
    }
    member.update_election_timer();
}

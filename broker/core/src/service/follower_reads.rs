//! The lease under which a follower serves pulls and offset queries from its own state.
//!
//! While a node has pulls, it runs one *round* every [`ROUND_INTERVAL`]. A follower's round reports the
//! commits and deliveries of its pulls to the leader, which responds with its applied index. Once the
//! follower has applied that index too, it has every write from before the round, and holds the lease.
//!
//! | the follower | its reads | its waiting pulls |
//! |---|---|---|
//! | holds the lease | use its own log | wait there |
//! | reaches no leader | are forwarded, and fail | wait there, because no leader has anything new |
//! | lags behind the leader | are forwarded | wait at the leader |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_raft_store::{Leadership, LogIndex};
use tokio::time::Instant;

use super::{execute_with_retry, read_index};
use crate::consume::{FollowerRead, PulledTopic, ReportPulls, is_served};
use crate::node::Node;
use crate::request::RequestContext;

const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// The age of its last successful round at which a follower stops serving.
const LEASE_TIME: Duration = Duration::from_secs(1);
/// The time in which a follower must apply what the leader has applied.
const LAG_MAX: Duration = Duration::from_millis(500);
/// The timeout of a report. It covers an election.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct FollowerReads(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// Whether the task that runs the rounds exists.
    is_running: bool,
    /// Whether a request has arrived since the last round began.
    has_demand: bool,
    /// The start of the last successful round.
    current_as_of: Option<Instant>,
    is_lagging: bool,
    unreported: BTreeMap<GroupTopic, PulledTopic>,
    /// The time of each subscription's last commit through this node, if the state may still lack it.
    committed_at: BTreeMap<GroupTopic, Instant>,
    /// The offset up to which the leader has allowed a queue's pulls to skip messages in this round.
    skippable: BTreeMap<(GroupTopic, QueueId), QueueOffset>,
}

impl FollowerReads {
    /// Starts the rounds unless they run.
    pub(super) fn activate(self: &Arc<Self>, node: &Node) {
        let mut inner = self.0.lock();
        inner.has_demand = true;
        if !std::mem::replace(&mut inner.is_running, true) {
            raftmq_env::task::spawn(self.clone().run(node.clone()));
        }
    }

    pub(super) fn has_lease(&self, node: &Node) -> bool {
        let as_of = self.0.lock().current_as_of;
        as_of.is_some_and(|as_of| as_of.elapsed() < LEASE_TIME) && node.may_read_as_follower()
    }

    pub(super) fn is_lagging(&self) -> bool {
        self.0.lock().is_lagging
    }

    /// Adds a pull that the leader has served to the next report, so that it announces new messages.
    pub(super) fn record_interest(&self, ids: GroupTopic) {
        self.0.lock().unreported.entry(ids).or_default();
    }

    /// Adds a pull that this follower has served to the next report.
    pub(super) fn record_read(&self, queue_id: QueueId, read: &FollowerRead) {
        let mut inner = self.0.lock();
        let unreported = inner.unreported.entry(read.ids).or_default();
        for bytes in read.pulled.sizes() {
            unreported.count += 1;
            unreported.bytes += bytes;
        }
        if let Some((offset, reset_at)) = read.commit {
            if std::mem::replace(&mut unreported.reset_at, reset_at) != reset_at {
                unreported.commits.clear();
            }
            unreported.commits.insert(queue_id, offset);
        }
    }

    /// Drops the unreported commit of a queue, which would undo a newer commit that rewinds.
    pub(super) fn discard_commit(&self, ids: GroupTopic, queue_id: QueueId) {
        if let Some(unreported) = self.0.lock().unreported.get_mut(&ids) {
            unreported.commits.remove(&queue_id);
        }
    }

    /// Records that the leader has executed a commit that this node has forwarded.
    pub(super) fn record_commit(&self, ids: GroupTopic) {
        self.0.lock().committed_at.insert(ids, Instant::now());
    }

    /// Returns whether the state has every commit of a subscription that this node has forwarded.
    pub(super) fn has_commits_of(&self, ids: GroupTopic) -> bool {
        !self.0.lock().committed_at.contains_key(&ids)
    }

    /// Returns the latest commit that a pull has carried, unless it was reported.
    pub(super) fn unreported_commit(
        &self,
        ids: GroupTopic,
        queue_id: QueueId,
        reset_at: LogIndex,
    ) -> Option<QueueOffset> {
        let inner = self.0.lock();
        let unreported = inner.unreported.get(&ids).filter(|found| found.reset_at == reset_at)?;
        unreported.commits.get(&queue_id).copied()
    }

    pub(super) fn may_skip_until(&self, queue: (GroupTopic, QueueId), end: QueueOffset) -> bool {
        self.0.lock().skippable.get(&queue).is_some_and(|allowed| end <= *allowed)
    }

    pub(super) fn allow_skipping(&self, queue: (GroupTopic, QueueId), end: QueueOffset) {
        self.0.lock().skippable.insert(queue, end);
    }

    async fn run(self: Arc<Self>, node: Node) {
        let rounds = async {
            while let Some(report) = self.begin_round(&node) {
                self.report(&node, report).await;
                sleep_aligned(ROUND_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = node.stop.cancelled() => node.pulls.wake(&node.pulls.queues()),
            () = wake_outdated(&node) => (),
            () = wake_after_leading(&node) => (),
            () = rounds => (),
        }
    }

    /// Returns the next report, or `None` if the rounds end.
    fn begin_round(&self, node: &Node) -> Option<ReportPulls> {
        let mut inner = self.0.lock();
        let has_demand = std::mem::take(&mut inner.has_demand) || !inner.unreported.is_empty();
        inner.is_running = has_demand || !node.pulls.is_empty();
        inner.skippable.clear();
        let unreported = std::mem::take(&mut inner.unreported).into_iter();
        let topics = unreported.map(|(ids, pulled)| (ids.group, ids.topic, pulled));
        inner.is_running.then(|| ReportPulls(topics.collect()))
    }

    /// Sends a report, and renews the lease. A lost report costs only metrics, because later pulls repeat
    /// their commits.
    async fn report(&self, node: &Node, report: ReportPulls) {
        let started = Instant::now();
        let context = RequestContext::internal(node, REPORT_TIMEOUT);
        let Ok(index) = execute_with_retry(node, &context, &report).await else { return };
        let applied = read_index::wait_until_applied(node, index, Instant::now() + LAG_MAX).await;
        let mut inner = self.0.lock();
        let was_lagging = std::mem::replace(&mut inner.is_lagging, applied.is_err());
        inner.current_as_of = applied.is_ok().then_some(started);
        if applied.is_ok() {
            inner.committed_at.retain(|_, committed_at| *committed_at >= started);
        } else if !was_lagging {
            drop(inner);
            node.pulls.wake(&node.pulls.queues());
        }
    }
}

/// Wakes the pulls whose topic was deleted or has moved, and all pulls after a change of the users.
async fn wake_outdated(node: &Node) {
    let mut metadata = node.metadata.clone();
    metadata.mark_changed();
    let access = || (node.state.read().acl.clone(), node.catalog_requires_auth());
    let mut known = access();
    while metadata.changed().await.is_ok() {
        let current = access();
        let is_same = Arc::ptr_eq(&known.0, &current.0) && known.1 == current.1;
        known = current;
        let outdated = node.state.flat_map_in_steps(&node.pulls.queues(), |state, queue| {
            (!is_same || !is_served(state, queue.topic)).then_some(*queue)
        });
        node.pulls.wake(&outdated);
        // The pause bounds the cost of a series of changes.
        sleep_aligned(ROUND_INTERVAL).await;
    }
}

/// Wakes all pulls when another node has taken over this node's leadership, because some wait only at a leader.
async fn wake_after_leading(node: &Node) {
    let mut leadership = node.leadership.clone();
    while leadership.wait_for(|leader| matches!(leader, Leadership::Local { .. })).await.is_ok()
        && leadership.wait_for(|leader| matches!(leader, Leadership::Remote { .. })).await.is_ok()
    {
        node.pulls.wake(&node.pulls.queues());
    }
}

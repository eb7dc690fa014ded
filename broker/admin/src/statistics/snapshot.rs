//! Statistics about topics and consumer groups for the console.
//!
//! Requests search and sort a snapshot instead of the replicated state, whose lock would stall the
//! applying of sends. A snapshot is built on demand if the cached one is too old for the request,
//! and once a minute for rates and to find the busiest topics and groups. It reflects what this node
//! has applied, even if it is not the leader.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupTopic, QueueId, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::WallTime;
use raftmq_raft_store::Leadership;

use super::activity::Activity;
use super::rows;
use super::sampler::{BUSY_MAX, Sampler, Subject, arrived_ms};
use raftmq_core::node::Node;
use raftmq_core::node::progress::{Epoch, Progress};
use raftmq_raft_store::clock::system_ms;
use raftmq_state::{Queue, Topic, count_messages};

/// The maximum age of the snapshot for the overview and the samples.
const SNAPSHOT_TTL: Duration = Duration::from_secs(2);
/// The minimum time from the start of one build to the start of the next, as a multiple of the
/// duration of the first. It limits the share of a CPU core that requests for lists can use.
const BUILD_INTERVAL_FACTOR: u32 = 4;
/// The time for which `snapshot_or_stale` waits for a new snapshot before it uses an older one.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(50);
/// The minimum time window for computing a rate.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_secs(60);
/// The age up to which a dead letter counts as recent.
const RECENT_MS: u64 = 3_600_000;
/// The approximate bytes that building a snapshot allocates for each topic and consumer group.
const ROW_BYTES: usize = 512;

/// The cached snapshot and the sample history.
#[derive(Default)]
pub(super) struct Stats {
    /// The latest snapshot. The lock is held until a new snapshot is complete, even if its request
    /// is cancelled, so other requests wait instead of building another.
    latest: Arc<tokio::sync::Mutex<Option<Arc<StatsSnapshot>>>>,
    history: Mutex<History>,
    pub(super) sampler: Sampler,
}

#[derive(Default)]
struct History {
    /// The last two per-minute snapshots, oldest first.
    snapshots: VecDeque<Arc<StatsSnapshot>>,
    /// The time at which this node learned of the current leader, or 0 if
    /// there is no leader.
    leader_since: WallTime,
}

/// A snapshot of the statistics of all topics, consumer groups and subscriptions.
pub(super) struct StatsSnapshot {
    /// The time at which the build started.
    taken_at: Instant,
    build_time: Duration,
    pub(super) rows: wire::StatisticsRows,
    /// The number of stored messages that were dead-lettered in the last hour.
    pub(super) recent_dead_letter_count: u64,
    /// The sum of the end offsets of each topic's queues, which counts all messages ever stored in them. It
    /// jumps when a move adds queues, so the key includes the time of the last one.
    sent: HashMap<(TopicId, u64), u64>,
    /// The sum of each subscription's cursor offsets. Its growth is the number of messages that the consumer
    /// group has received or skipped.
    passed: HashMap<(GroupTopic, Epoch, u64), u64>,
}

impl Stats {
    /// Records a sample every minute and tracks leader changes, until Raft shuts down.
    pub(super) async fn run(&self, node: &Node) {
        let mut leadership = node.leadership.clone();
        let mut minutes = tokio::time::interval(MINUTE);
        loop {
            let has_leader = *leadership.borrow_and_update() != Leadership::None;
            self.history.lock().leader_since =
                if has_leader { WallTime(system_ms()) } else { WallTime(0) };
            loop {
                tokio::select! {
                    changed = leadership.changed() => match changed {
                        Ok(()) => break,
                        // Raft has stopped, so the process is exiting.
                        Err(_) => return,
                    },
                    _ = minutes.tick() => (),
                }
                if node.raft.status().not_ready.is_empty() {
                    self.record_sample(node).await;
                } else {
                    // Do not sample while catching up: replayed entries would count as current
                    // traffic.
                    minutes.reset_after(Duration::from_secs(1));
                }
            }
        }
    }

    async fn record_sample(&self, node: &Node) {
        let Some(snapshot) = self.snapshot(node).await else { return };
        let topics = snapshot.rows.topics.iter().map(|row| (row.sent_per_second, &*row.name));
        let topics =
            largest(topics).filter_map(|name| node.topic_id(name).ok().map(Subject::Topic));
        let groups = rows::groups(&snapshot.rows);
        let groups = groups.iter().map(|row| (row.lag_count as f64, &*row.name));
        let groups =
            largest(groups).filter_map(|name| node.group_id(name).ok().map(Subject::Group));
        self.sampler.set_busy(&topics.chain(groups).collect::<Vec<_>>());
        let mut history = self.history.lock();
        if history.snapshots.len() == 2 {
            history.snapshots.pop_front();
        }
        history.snapshots.push_back(snapshot);
    }

    /// Returns a snapshot no older than [`SNAPSHOT_TTL`], or `None` if the node is shutting down.
    async fn snapshot(&self, node: &Node) -> Option<Arc<StatsSnapshot>> {
        self.cached_or_built(node, |snapshot| snapshot.taken_at.elapsed() < SNAPSHOT_TTL).await
    }

    /// Returns a snapshot that contains everything that this node has applied so far, or `None` if
    /// the node is shutting down.
    pub(super) async fn current_snapshot(&self, node: &Node) -> Option<Arc<StatsSnapshot>> {
        let requested_at = Instant::now();
        self.cached_or_built(node, |snapshot| snapshot.taken_at > requested_at).await
    }

    async fn cached_or_built(
        &self,
        node: &Node,
        is_recent: impl Fn(&StatsSnapshot) -> bool,
    ) -> Option<Arc<StatsSnapshot>> {
        let mut latest = self.latest.clone().lock_owned().await;
        if let Some(snapshot) = &*latest {
            if is_recent(snapshot) {
                return Some(snapshot.clone());
            }
            let interval = snapshot.build_time * BUILD_INTERVAL_FACTOR;
            tokio::time::sleep(interval.saturating_sub(snapshot.taken_at.elapsed())).await;
        }
        let is_old_enough = |old: &&Arc<StatsSnapshot>| old.taken_at.elapsed() >= RATE_WINDOW_MIN;
        let baseline = self.history.lock().snapshots.iter().rfind(is_old_enough).cloned();
        let mut build = move |node: &Node, activity: Option<Activity>| {
            let row_count = {
                let state = node.state.read();
                state.topics.len() + state.groups.len()
            };
            // All requests share one build at a time, so no client is charged for it.
            let _permit = node.memory.working_permit(row_count * ROW_BYTES);
            let snapshot =
                Arc::new(StatsSnapshot::build(node, baseline.as_deref(), activity.as_ref()));
            *latest = Some(snapshot.clone());
            snapshot
        };
        let node = node.clone();
        let task = raftmq_env::task::spawn(async move {
            let (activity, ()) =
                tokio::join!(Activity::fetch(&node), node.refresh_remote_consumers());
            node.spawn_blocking(move |node| build(node, activity)).await
        });
        task.await.ok()?
    }

    /// Returns a fresh snapshot, or the last per-minute snapshot if building one takes longer than
    /// [`REFRESH_TIMEOUT`]. The build continues, and a later request uses its result.
    pub(super) async fn snapshot_or_stale(&self, node: &Node) -> Option<Arc<StatsSnapshot>> {
        let mut refresh = std::pin::pin!(self.snapshot(node));
        if let Ok(snapshot) = tokio::time::timeout(REFRESH_TIMEOUT, &mut refresh).await {
            return snapshot;
        }
        let last = self.history.lock().snapshots.back().cloned();
        match last {
            Some(last) => Some(last),
            None => refresh.await,
        }
    }

    pub(super) fn leader_since_ms(&self) -> u64 {
        self.history.lock().leader_since.get()
    }
}

/// Returns up to [`BUSY_MAX`] names with the largest positive values.
fn largest<'a>(rows: impl Iterator<Item = (f64, &'a str)>) -> impl Iterator<Item = &'a str> {
    let mut found: Vec<_> = rows.filter(|(value, _)| *value > 0.0).collect();
    found.sort_by(|(left, _), (right, _)| right.total_cmp(left));
    found.into_iter().take(BUSY_MAX).map(|(_, name)| name)
}

/// Returns the row of a consumer group, without a rate.
pub(super) fn group_row(
    group: &wire::GroupRecord,
    activity: Option<&Activity>,
) -> wire::GroupSummary {
    wire::GroupSummary {
        name: group.name.clone(),
        paused: group.settings().paused(),
        member_count: activity.map(|activity| activity.member_count(&group.name)),
        ..Default::default()
    }
}

impl StatsSnapshot {
    /// Builds a snapshot, with rates relative to `baseline`. Blocks on the state store.
    fn build(node: &Node, baseline: Option<&Self>, activity: Option<&Activity>) -> Self {
        let mut snapshot = Self {
            taken_at: Instant::now(),
            build_time: Duration::ZERO,
            rows: wire::StatisticsRows::default(),
            recent_dead_letter_count: count_recent_dead_letters(node),
            sent: HashMap::new(),
            passed: HashMap::new(),
        };
        snapshot.add_groups(node, baseline, activity);
        snapshot.add_topics(node, baseline, activity);
        snapshot.build_time = snapshot.taken_at.elapsed();
        snapshot
    }

    /// Returns the rate of `count` events since `baseline`, or 0 without a baseline.
    fn rate(&self, count: u64, baseline: Option<&Self>) -> f64 {
        baseline.map_or(0.0, |old| count as f64 / (self.taken_at - old.taken_at).as_secs_f64())
    }

    fn add_groups(&mut self, node: &Node, baseline: Option<&Self>, activity: Option<&Activity>) {
        let mut received = HashMap::<String, u64>::new();
        for ids in node.subscriptions(None, None) {
            let Some(Progress { subscription, passed, epoch, .. }) = node.progress(ids) else {
                continue;
            };
            // Count nothing if the baseline lacks this subscription: it may have just started at the
            // end of the topic, skipping millions of messages.
            let key = (ids, epoch, node.state.read().topics.get(&ids.topic).map_or(0, arrived_ms));
            let previous = baseline.and_then(|baseline| baseline.passed.get(&key));
            if let Some(previous) = previous.filter(|previous| **previous < passed) {
                *received.entry(subscription.group.clone()).or_default() += passed - previous;
                self.rows.rates.push(wire::SubscriptionRate {
                    group: subscription.group.clone(),
                    topic: subscription.topic.clone(),
                    received_per_second: self.rate(passed - previous, baseline),
                });
            }
            self.passed.insert(key, passed);
            self.rows.subscriptions.push(subscription);
        }
        for (id, mut row) in node.state.map_groups(|group| (group.id(), group_row(group, activity)))
        {
            // A broadcasting client counts for its broadcasting group.
            if node.broadcast_member(id).is_none() {
                row.received_per_second =
                    self.rate(*received.get(&row.name).unwrap_or(&0), baseline);
                self.rows.groups.push(row);
            }
        }
    }

    fn add_topics(&mut self, node: &Node, baseline: Option<&Self>, activity: Option<&Activity>) {
        let topics = node.state.filter_map_topics(|topic| {
            let Topic { record, queues, .. } = topic;
            let sent = queues.iter().map(|queue| queue.max.get()).sum::<u64>();
            let row = wire::TopicSummary {
                name: record.name.clone(),
                message_types: record.settings().message_types.clone(),
                queue_count: record.queue_count,
                message_count: queues.iter().map(|queue| queue.count_from(queue.min)).sum(),
                lite_topic_count: topic.lite.len() as u64,
                permission: record.settings().permission().into(),
                compacted: record.settings().compacted(),
                destination_kind: record.settings().destination_kind().into(),
                stored_bytes: topic.stored_bytes(),
                ..Default::default()
            };
            let is_sparse =
                |(_, queue): &(_, Queue)| queue.has_holes() && queue.compacted_count.is_none();
            let sparse: Vec<_> =
                QueueId::all().zip(queues.iter().copied()).filter(is_sparse).collect();
            topic.is_local().then(|| (topic.id(), arrived_ms(topic), sent, sparse, row))
        });
        for (id, arrived_ms, sent, sparse, mut row) in topics {
            for (queue_id, queue) in sparse {
                let ids = TopicQueue::new(id, queue_id);
                let count = count_messages(node.raft.store(), ids, queue, queue.min..queue.max);
                row.message_count -= queue.count_from(queue.min) - count;
            }
            let new = match baseline.and_then(|baseline| baseline.sent.get(&(id, arrived_ms))) {
                Some(previous) => sent.saturating_sub(*previous),
                None if arrived_ms == 0 => row.message_count,
                None => 0,
            };
            row.sent_per_second = self.rate(new, baseline);
            row.sent_bytes_per_second = activity.map(|activity| activity.sent_bytes_per_second(id));
            self.sent.insert((id, arrived_ms), sent);
            self.rows.topics.push(row);
        }
    }
}

/// Counts the stored messages that were dead-lettered in the last hour. Blocks on the state store.
fn count_recent_dead_letters(node: &Node) -> u64 {
    let since = node.log_time().saturating_sub(RECENT_MS);
    let topics = node.state.filter_map_topics(|topic| {
        (topic.is_dead_letter_topic() && topic.is_local())
            .then(|| (topic.id(), topic.queues.clone()))
    });
    let store = node.raft.store();
    let mut count = 0;
    for (topic_id, queues) in topics {
        for (queue_id, queue) in QueueId::all().zip(queues) {
            let first = raftmq_state::offset_at(store, topic_id, queue_id, queue, since);
            count +=
                count_messages(store, TopicQueue::new(topic_id, queue_id), queue, first..queue.max);
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use raftmq_core::node::test_util::single_node_fixture;
    use raftmq_state::command::{Command, NewMessage, Send};

    /// If cancellation released the `latest` lock, each page reload would start another concurrent
    /// build.
    #[tokio::test(flavor = "multi_thread")]
    async fn snapshot_build_completes_after_its_request_is_cancelled() {
        let (node, raft, _directory) = single_node_fixture().await;
        let stats = Stats::default();
        let is_locked = {
            // Hold the state lock to block the build.
            let _state = node.state.write();
            assert!(stats.snapshot(&node).now_or_never().is_none());
            stats.latest.try_lock().is_err()
        };
        assert!(is_locked);
        assert!(stats.latest.lock().await.is_some());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_before_a_groups_start_do_not_count_as_received() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic = wire::CreateTopic { name: "t".into(), queue_count: 1, ..Default::default() };
        let group = wire::CreateGroup {
            name: "g".into(),
            settings: Some(wire::GroupSettings { max_attempts: Some(1), ..Default::default() }),
        };
        let message = |id: u8| NewMessage { message_id: vec![id].into(), ..Default::default() };
        let send = Send { topic_id: TopicId(1), messages: vec![message(0), message(1)] };
        for command in
            [Command::CreateTopic(topic), Command::CreateGroup(group), Command::Send(send)]
        {
            node.proposer.propose(&command).await.unwrap();
        }
        let mut before = StatsSnapshot::build(&node, None, None);
        // The first pop creates the group's cursor, which is not in the baseline, so only the
        // second pop counts as received.
        for (offset, is_received) in [(0, false), (1, true)] {
            let part = wire::QueuePop {
                from_offset: offset,
                next_offset: offset + 1,
                taken: vec![offset],
                ..Default::default()
            };
            let pop =
                wire::Pop { group_id: 1, topic_id: 1, queues: vec![part], ..Default::default() };
            node.proposer.propose(&Command::Pop(pop)).await.unwrap();
            let now = StatsSnapshot::build(&node, Some(&before), None);
            assert_eq!(now.rows.groups[0].received_per_second > 0.0, is_received);
            before = now;
        }
        raft.shutdown().await;
    }
}

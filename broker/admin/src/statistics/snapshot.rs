//! Statistics about topics and consumer groups for the console.
//!
//! Requests search and sort a snapshot instead of the replicated state, whose lock would stall the
//! applying of sends. A snapshot is built on demand if the cached one is too old for the request,
//! and once a minute for rates and to find the busiest topics and groups. It reflects what this node
//! has applied, even if it is not the leader.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::Leadership;

use super::activity::Activity;
use super::sampler::{BUSY_MAX, Sampler, Subject};
use raftmq_core::gauges::Lag;
use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_raft_store::clock::system_ms;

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
    /// The Unix time in milliseconds at which this node learned of the current leader, or 0 if
    /// there is no leader.
    leader_since_ms: u64,
}

/// A snapshot of the statistics of all topics and consumer groups, sorted by name.
pub(super) struct StatsSnapshot {
    /// The time at which the build started.
    taken_at: Instant,
    build_time: Duration,
    pub(super) topics: Vec<Row<TopicId, wire::TopicSummary>>,
    pub(super) groups: Vec<Row<GroupId, wire::GroupSummary>>,
    /// The number of stored messages that were dead-lettered in the last hour.
    pub(super) recent_dead_letter_count: u64,
    passed: PassedCounts,
}

/// The sum of each consumer group's cursor offsets in each of its topics. Its growth is the number
/// of messages that the group has received or skipped.
type PassedCounts = HashMap<GroupTopic, u64>;

/// The statistics of one topic or consumer group.
#[derive(Clone)]
pub(super) struct Row<Id, T> {
    id: Id,
    /// The sum of the end offsets of the topic's queues, which counts all messages ever stored in
    /// them. Zero for a consumer group.
    total: u64,
    pub(super) stats: T,
}

impl Stats {
    /// Records a sample every minute and tracks leader changes, until Raft shuts down.
    pub(super) async fn run(&self, node: &Node) {
        let mut leadership = node.leadership.clone();
        let mut minutes = tokio::time::interval(MINUTE);
        loop {
            let has_leader = *leadership.borrow_and_update() != Leadership::None;
            self.history.lock().leader_since_ms = if has_leader { system_ms() } else { 0 };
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
        let topics = largest(&snapshot.topics, |topic| topic.sent_per_second).map(Subject::Topic);
        let groups = largest(&snapshot.groups, |group| group.lag_count as f64).map(Subject::Group);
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
            let mut snapshot = StatsSnapshot::build(node, baseline.as_deref());
            if let Some(activity) = activity {
                snapshot.add_activity(&activity);
            }
            let snapshot = Arc::new(snapshot);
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
        self.history.lock().leader_since_ms
    }
}

/// Returns the IDs of up to [`BUSY_MAX`] rows with the largest positive `value`.
fn largest<Id: Copy, T>(rows: &[Row<Id, T>], value: fn(&T) -> f64) -> impl Iterator<Item = Id> {
    let mut found: Vec<_> = rows.iter().filter(|row| value(&row.stats) > 0.0).collect();
    found.sort_by(|left, right| value(&right.stats).total_cmp(&value(&left.stats)));
    found.into_iter().take(BUSY_MAX).map(|row| row.id)
}

impl StatsSnapshot {
    /// Returns the rows that a caller sees. Their counts of topics and consumer groups omit hidden ones.
    pub(super) fn visible_part(&self, visibility: &Visibility) -> Self {
        let topics = self.topics.iter().filter(|row| visibility.sees_topic(&row.stats.name));
        let groups = self.groups.iter().filter(|row| visibility.sees_group(&row.stats.name));
        let mut topics: Vec<_> = topics.cloned().collect();
        let mut groups: Vec<_> = groups.cloned().collect();
        let mut group_counts: HashMap<TopicId, u32> =
            topics.iter().map(|row| (row.id, 0)).collect();
        let mut topic_counts: HashMap<GroupId, u32> =
            groups.iter().map(|row| (row.id, 0)).collect();
        for ids in self.passed.keys() {
            if let Some(group_count) = group_counts.get_mut(&ids.topic)
                && let Some(topic_count) = topic_counts.get_mut(&ids.group)
            {
                *group_count += 1;
                *topic_count += 1;
            }
        }
        for row in &mut topics {
            row.stats.group_count = group_counts[&row.id];
        }
        for row in &mut groups {
            row.stats.topic_count = topic_counts[&row.id];
        }
        Self {
            taken_at: self.taken_at,
            build_time: self.build_time,
            topics,
            groups,
            recent_dead_letter_count: 0,
            passed: PassedCounts::new(),
        }
    }

    fn add_activity(&mut self, activity: &Activity) {
        for row in &mut self.topics {
            row.stats.sent_bytes_per_second = Some(activity.sent_bytes_per_second(row.id));
        }
        for row in &mut self.groups {
            row.stats.member_count = Some(activity.member_count(&row.stats.name));
        }
    }

    /// Builds a snapshot, with rates relative to `baseline`. Blocks on the state store.
    fn build(node: &Node, baseline: Option<&Self>) -> Self {
        let at = Instant::now();
        // Without a baseline, an infinite interval makes all rates zero.
        let seconds =
            baseline.map_or(f64::INFINITY, |baseline| (at - baseline.taken_at).as_secs_f64());
        let (groups, passed) = group_rows(node, baseline, seconds);
        let topics = topic_rows(node, baseline, seconds, &passed);
        let recent_dead_letter_count = count_recent_dead_letters(node);
        let build_time = at.elapsed();
        Self { taken_at: at, build_time, topics, groups, recent_dead_letter_count, passed }
    }
}

/// Returns a row for each consumer group, and the sum of its cursor offsets in each of its topics.
fn group_rows(
    node: &Node,
    baseline: Option<&StatsSnapshot>,
    seconds: f64,
) -> (Vec<Row<GroupId, wire::GroupSummary>>, PassedCounts) {
    let mut groups = BTreeMap::from_iter(node.state.map_groups(|group| {
        let stats = wire::GroupSummary {
            name: group.name.clone(),
            paused: group.settings().paused(),
            ..Default::default()
        };
        (group.id(), Row { id: group.id(), total: 0, stats })
    }));
    let now = node.log_time();
    // A broadcasting client counts for its broadcasting group.
    groups.retain(|id, _| node.broadcast_member(*id).is_none());
    let mut subscriptions = BTreeSet::new();
    let mut passed = HashMap::new();
    for ids in node.consumed_ids() {
        let Some(lag) = Lag::compute(node, ids) else { continue };
        passed.insert(ids, lag.passed);
        let Some(row) = groups.get_mut(&lag.group_id) else { continue };
        // Count nothing if the baseline lacks this group and topic: the group may have just started
        // at the end of the topic, skipping millions of messages.
        let previous = baseline.and_then(|baseline| baseline.passed.get(&ids));
        let new = previous.map_or(0, |previous| lag.passed.saturating_sub(*previous));
        row.stats.received_per_second += new as f64 / seconds;
        row.stats.topic_count += u32::from(subscriptions.insert((lag.group_id, ids.topic)));
        row.stats.lag_count += lag.total();
        row.stats.inflight_count += lag.inflight;
        row.stats.lag_ms = row.stats.lag_ms.max(lag.oldest_age_ms(node, ids.topic, now));
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by(|left, right| left.stats.name.cmp(&right.stats.name));
    (groups, passed)
}

/// Counts the stored messages that were dead-lettered in the last hour. Blocks on the state store.
fn count_recent_dead_letters(node: &Node) -> u64 {
    let since_ms = node.log_time().saturating_sub(RECENT_MS).get();
    let topics = node.state.filter_map_topics(|topic| {
        (topic.is_dead_letter_topic() && topic.is_local())
            .then(|| (topic.id(), topic.queues.clone()))
    });
    let store = node.raft.store();
    let mut count = 0;
    for (topic_id, queues) in topics {
        for (queue_id, queue) in QueueId::all().zip(queues) {
            let first = raftmq_state::offset_at(store, topic_id, queue_id, queue, since_ms);
            // Redriven and purged messages leave holes, so only the rest of the queue needs no scan.
            let holes_end = queue.holes_end.max(first);
            if first < holes_end {
                raftmq_state::index_entries(store, topic_id, queue_id, first, holes_end, |_, _| {
                    count += 1;
                    true
                });
            }
            count += queue.count_from(holes_end);
        }
    }
    count
}

/// Returns a row for each topic.
fn topic_rows(
    node: &Node,
    baseline: Option<&StatsSnapshot>,
    seconds: f64,
    passed: &PassedCounts,
) -> Vec<Row<TopicId, wire::TopicSummary>> {
    let mut consumers = HashMap::<TopicId, u32>::new();
    for ids in passed.keys() {
        *consumers.entry(ids.topic).or_default() += 1;
    }
    let rows = baseline.into_iter().flat_map(|baseline| &baseline.topics);
    let totals = rows.map(|row| (row.id, row.total)).collect::<HashMap<TopicId, u64>>();
    let mut topics = node.state.filter_map_topics(|topic| {
        let record = &topic.record;
        let queues = &topic.queues;
        let total = queues.iter().map(|queue| queue.max.get()).sum::<u64>();
        if !topic.is_local() {
            return None;
        }
        let message_count: u64 = queues.iter().map(|queue| queue.count_from(queue.min)).sum();
        // If the topic is not in the baseline, all its messages are new.
        let new = totals
            .get(&record.id())
            .map_or(message_count, |previous| total.saturating_sub(*previous));
        let stats = wire::TopicSummary {
            name: record.name.clone(),
            message_types: record.settings().message_types.clone(),
            queue_count: record.queue_count,
            message_count,
            sent_per_second: new as f64 / seconds,
            group_count: consumers.get(&record.id()).copied().unwrap_or_default(),
            lite_topic_count: topic.lite.len() as u64,
            permission: record.settings().permission().into(),
            compacted: record.settings().compacted(),
            destination_kind: record.settings().destination_kind().into(),
            stored_bytes: topic.stored_bytes(),
            ..Default::default()
        };
        Some(Row { id: record.id(), total, stats })
    });
    topics.sort_by(|left, right| left.stats.name.cmp(&right.stats.name));
    topics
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
        let mut before = StatsSnapshot::build(&node, None);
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
            let now = StatsSnapshot::build(&node, Some(&before));
            assert_eq!(now.groups[0].stats.received_per_second > 0.0, is_received);
            before = now;
        }
        raft.shutdown().await;
    }
}

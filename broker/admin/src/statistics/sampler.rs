//! Records the time series of the console: the traffic of the broker group and of topics, and the
//! lag of consumer groups.
//!
//! Every node reads its own replicated state, so a series continues across a leader change. The
//! cost does not depend on the number of topics, because only [`SUBJECTS_MAX`] topics and as many
//! consumer groups are sampled: all of them if there are no more, and otherwise the busiest and the
//! most recently requested. An idle node repeats its last readings.
//!
//! With access control, the series of a topic or consumer group also has one *part* for each subscription. A user
//! who may not see all of them gets the sum of the visible ones.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, TopicId};
use raftmq_proto::raftmq::SeriesSpan as Span;
use raftmq_raft_store::timer::sleep_aligned;

use super::series::{self, Kind, RANGE_MAX_MS};
use raftmq_core::node::Node;
use raftmq_core::node::progress::Epoch;
use raftmq_core::remote::visibility::Visibility;
use raftmq_proto::names;
use raftmq_raft_store::clock::system_ms;
use raftmq_state::Topic;

/// The time between two readings.
const INTERVAL: Duration = Duration::from_secs(2);
/// The time between two wake-ups beyond which the process has stalled or its clock has jumped.
const STALL_MS: u64 = 20_000;
/// The maximum number of sampled topics, and of sampled consumer groups.
const SUBJECTS_MAX: usize = 100;
/// The number of the busiest topics, and of the most lagging groups, that requests cannot evict.
pub(super) const BUSY_MAX: usize = SUBJECTS_MAX / 2;
/// The maximum number of parts of one series that keep their history.
const PARTS_MAX: usize = 16;
/// The name of the part of all ephemeral subscriptions, which no policy reveals.
const EPHEMERAL_PART: &str = "";
/// The pause after reading the topics and groups, as a multiple of the time that it took. It limits
/// the sampler to 2% of a CPU core even if they have millions of queues.
const PAUSE_FACTOR: u32 = 50;
/// The interval at which the leader adds its deliveries to the broker group's replicated total.
const REPORT_INTERVAL_MS: u64 = 10_000;
/// The time without such a report after which there have been no deliveries.
const REPORT_TIMEOUT_MS: u64 = 16_000;
/// The period over which a current rate is averaged.
const RATE_WINDOW_MS: u64 = 10_000;
/// The age of the last span beyond which the current rate is unknown.
const RATE_AGE_MAX_MS: u64 = 60_000;

/// What a series describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    BrokerGroup,
    Topic(TopicId),
    Group(GroupId),
}

#[derive(Clone)]
enum Reading {
    /// The cumulative numbers of sent messages, and of received messages by consumer group.
    /// If `is_reported`, the received messages grow only with the leader's periodic reports.
    /// Two readings are comparable only if no move has added queues in between, which changes `arrived_ms`.
    Totals {
        sent: u64,
        received: BTreeMap<(GroupId, Epoch), u64>,
        is_reported: bool,
        arrived_ms: u64,
    },
    /// The number of unconsumed messages, and the store time of the oldest.
    Lag { count: u64, oldest_ms: Option<u64> },
}

/// The reading of a subject, and those of its parts by the name of their consumer group or topic.
type Sample = (Reading, BTreeMap<String, Reading>);

impl Reading {
    fn arrived_ms(&self) -> u64 {
        match self {
            Self::Totals { arrived_ms, .. } => *arrived_ms,
            Self::Lag { .. } => 0,
        }
    }

    /// Adds the reading of another subscription.
    fn add(&mut self, other: Self) {
        match (self, other) {
            (Self::Totals { received, .. }, Self::Totals { received: more, .. }) => {
                received.extend(more);
            }
            (Self::Lag { count, oldest_ms }, Self::Lag { count: more, oldest_ms: other }) => {
                *count += more;
                *oldest_ms = oldest_ms.iter().copied().chain(other).min();
            }
            _ => unreachable!("the readings of one subject have the same type"),
        }
    }
}

/// The series of one subscription.
#[derive(Default)]
struct Part {
    series: Tracked,
    /// Whether the series keeps more than its last reading.
    has_history: bool,
    /// The time of the last reading.
    read_ms: u64,
}

#[derive(Default)]
struct Tracked {
    parts: BTreeMap<String, Part>,
    spans: Vec<Span>,
    /// The last reading and its time, or `None` after a gap.
    last: Option<(u64, Reading)>,
    /// The time of the last report of deliveries, and the rate that it gave.
    report: Option<(u64, f32)>,
    is_busy: bool,
    requested_at: Option<Instant>,
}

impl Tracked {
    fn record_sample(&mut self, to_ms: u64, (total, mut readings): Sample) {
        let is_continued = self.last.is_some();
        self.record(to_ms, total);
        for name in readings.keys() {
            let has_history = self.parts.len() < PARTS_MAX;
            self.parts.entry(name.clone()).or_insert(Part { has_history, ..Part::default() });
        }
        self.parts.retain(|name, part| {
            let reading = readings.remove(name);
            part.series.last.take_if(|_| !is_continued || reading.is_none());
            if let Some(reading) = reading {
                part.series.record(to_ms, reading);
                part.read_ms = to_ms;
            }
            if !part.has_history {
                part.series.spans.clear();
            }
            part.read_ms + RANGE_MAX_MS > to_ms
        });
    }

    fn last_sample(&self) -> Option<Sample> {
        let last =
            |(name, part): (&String, &Part)| Some((name.clone(), part.series.last.clone()?.1));
        Some((self.last.clone()?.1, self.parts.iter().filter_map(last).collect()))
    }

    /// Returns the spans that end after `from_ms`, without the parts that `is_visible` rejects. There are none if
    /// that needs a part without a history.
    fn visible_spans(
        &self,
        from_ms: u64,
        kind: Kind,
        is_visible: impl Fn(&str) -> bool,
    ) -> Vec<Span> {
        let spans = &self.spans[self.spans.partition_point(|span| span.to_ms <= from_ms)..];
        let visible: Vec<_> = self.parts.iter().filter(|(name, _)| is_visible(name)).collect();
        if visible.len() == self.parts.len() {
            return spans.to_vec();
        }
        if visible.iter().any(|(_, part)| !part.has_history) {
            return Vec::new();
        }
        let sum_up = |span: &Span| {
            // The sends of a topic belong to no subscription.
            let first = if kind == Kind::Rates { span.first } else { 0.0 };
            let mut sum = Span { first, second: 0.0, ..*span };
            for (_, part) in &visible {
                let values = series::over(&part.series.spans, span.from_ms, span.to_ms, kind);
                let [first, second] = values.unwrap_or_default().map(|value| value as f32);
                sum.first += first;
                sum.second =
                    if kind == Kind::Lag { sum.second.max(second) } else { sum.second + second };
            }
            sum
        };
        spans.iter().map(sum_up).collect()
    }

    fn record(&mut self, to_ms: u64, reading: Reading) {
        let previous = self.last.take().filter(|(from_ms, previous)| {
            *from_ms < to_ms && previous.arrived_ms() == reading.arrived_ms()
        });
        if let Some((from_ms, previous)) = previous {
            let rate = |count: u64| count as f32 * 1000.0 / (to_ms - from_ms) as f32;
            let (kind, first, second) = match (&reading, previous) {
                (
                    Reading::Totals { sent, received, .. },
                    Reading::Totals { sent: sent_before, received: before, .. },
                ) => {
                    // A group that has just started may have skipped millions of messages.
                    let growth = |(id, count): (_, &u64)| {
                        before.get(id).map_or(0, |before| count.saturating_sub(*before))
                    };
                    let received = received.iter().map(growth).sum();
                    (Kind::Rates, rate(sent.saturating_sub(sent_before)), rate(received))
                }
                (Reading::Lag { count, oldest_ms }, _) => {
                    let age_ms = oldest_ms.map_or(0, |oldest_ms| to_ms.saturating_sub(oldest_ms));
                    (Kind::Lag, *count as f32, age_ms as f32)
                }
                _ => unreachable!("the readings of one subject have the same type"),
            };
            series::push(&mut self.spans, Span { from_ms, to_ms, first, second }, kind);
            if matches!(reading, Reading::Totals { is_reported: true, .. }) {
                self.spread_report(from_ms, to_ms, second);
            }
        }
        self.last = Some((to_ms, reading));
    }

    /// Spreads the deliveries in the last span over the time that their report covers. Until the
    /// next report arrives or is overdue, the receive rate stays at that of the previous one.
    fn spread_report(&mut self, from_ms: u64, to_ms: u64, span_rate: f32) {
        let mut set_rate = |since_ms: u64, rate: f32| {
            let recent = self.spans.iter_mut().rev().take_while(|span| span.to_ms > since_ms);
            recent.for_each(|span| span.second = rate);
        };
        let overdue = self.report.take_if(|(at_ms, _)| to_ms.abs_diff(*at_ms) > REPORT_TIMEOUT_MS);
        if let Some((at_ms, _)) = overdue {
            set_rate(at_ms, 0.0);
        }
        if span_rate > 0.0 {
            let unreported_ms = to_ms.saturating_sub(REPORT_INTERVAL_MS);
            let since_ms = self.report.map_or(unreported_ms, |(at_ms, _)| at_ms).min(from_ms);
            let rate = span_rate * (to_ms - from_ms) as f32 / (to_ms - since_ms) as f32;
            set_rate(since_ms, rate);
            self.report = Some((to_ms, rate));
        } else if let Some((_, rate)) = self.report {
            set_rate(from_ms, rate);
        }
    }
}

type Subjects = BTreeMap<Subject, Tracked>;

/// Returns the series of `subject`. At the limit, a new series replaces the least recently
/// requested one of its type that is not busy.
fn track(subjects: &mut Subjects, subject: Subject) -> &mut Tracked {
    if !subjects.contains_key(&subject) {
        let peers =
            subjects.iter().filter(|(other, _)| discriminant(*other) == discriminant(&subject));
        if peers.clone().count() >= SUBJECTS_MAX
            && let Some((&evicted, _)) =
                peers.min_by_key(|(_, peer)| (peer.is_busy, peer.requested_at))
        {
            subjects.remove(&evicted);
        }
    }
    subjects.entry(subject).or_default()
}

/// The time series of one node.
#[derive(Default)]
pub(super) struct Sampler {
    subjects: Mutex<Subjects>,
}

impl Sampler {
    /// Takes a reading every [`INTERVAL`]. Never returns.
    pub(super) async fn run(&self, node: &Node) {
        let mut woke_ms = 0;
        let mut read_index = None;
        let mut pause_end = Instant::now();
        loop {
            sleep_aligned(INTERVAL).await;
            // After a late wake-up, the next one can be too close for a meaningful rate.
            if system_ms().abs_diff(woke_ms) < INTERVAL.as_millis() as u64 / 2 {
                continue;
            }
            let status = node.raft.status();
            let time_ms = system_ms();
            let has_stalled = time_ms.abs_diff(std::mem::replace(&mut woke_ms, time_ms)) > STALL_MS;
            // A node that is cut off would report no traffic, and one that catches up too much.
            if has_stalled || !status.not_ready.is_empty() {
                self.subjects.lock().values_mut().for_each(|tracked| tracked.last = None);
                continue;
            }
            if read_index == Some(status.applied_index) && self.repeat_readings(time_ms) {
                continue;
            }
            let totals = read(node, Subject::BrokerGroup);
            self.record(vec![(Subject::BrokerGroup, time_ms, totals)]);
            if Instant::now() < pause_end {
                read_index = None;
                continue;
            }
            let subjects = self.select(node);
            let read_all = move |node: &Node| {
                let started_at = Instant::now();
                let read = |subject| (subject, system_ms(), read(node, subject));
                (subjects.into_iter().map(read).collect(), started_at.elapsed())
            };
            if let Some((readings, duration)) = node.spawn_blocking(read_all).await {
                self.record(readings);
                pause_end = Instant::now() + duration * PAUSE_FACTOR;
                read_index = Some(status.applied_index);
            }
        }
    }

    /// Records the last readings again. Returns `false` if a series has none.
    fn repeat_readings(&self, time_ms: u64) -> bool {
        let mut subjects = self.subjects.lock();
        if subjects.values().any(|tracked| tracked.last.is_none()) {
            return false;
        }
        for tracked in subjects.values_mut() {
            if let Some(sample) = tracked.last_sample() {
                tracked.record_sample(time_ms, sample);
            }
        }
        true
    }

    /// Records readings with their times, and drops the series of subjects that no longer exist.
    fn record(&self, readings: Vec<(Subject, u64, Option<Sample>)>) {
        let mut subjects = self.subjects.lock();
        subjects.entry(Subject::BrokerGroup).or_default();
        for (subject, time_ms, reading) in readings {
            match (reading, subjects.get_mut(&subject)) {
                (Some(reading), Some(tracked)) => tracked.record_sample(time_ms, reading),
                _ => drop(subjects.remove(&subject)),
            }
        }
    }

    /// Returns the topics and consumer groups to read, after adding all of them if they fit.
    fn select(&self, node: &Node) -> Vec<Subject> {
        let state = node.state.read();
        let mut subjects = self.subjects.lock();
        subjects.retain(|subject, _| match subject {
            Subject::BrokerGroup => true,
            Subject::Topic(id) => state.topics.contains_key(id),
            Subject::Group(id) => state.groups.contains_key(id),
        });
        let fitting = |count| if count <= SUBJECTS_MAX { count } else { 0 };
        let topics = state.topics.keys().take(fitting(state.topics.len()));
        let groups = state.groups.keys().take(fitting(state.groups.len()));
        let topics = topics.copied().map(Subject::Topic);
        for subject in topics.chain(groups.copied().map(Subject::Group)) {
            track(&mut subjects, subject);
        }
        subjects.keys().copied().filter(|subject| *subject != Subject::BrokerGroup).collect()
    }

    /// Replaces the busy subjects, of which there must be at most [`BUSY_MAX`] of each type.
    pub(super) fn set_busy(&self, busy: &[Subject]) {
        let mut subjects = self.subjects.lock();
        for (subject, tracked) in subjects.iter_mut() {
            tracked.is_busy = busy.contains(subject);
        }
        for subject in busy {
            track(&mut subjects, *subject).is_busy = true;
        }
    }

    /// Returns what `viewer` may see of the spans of `subject` that end after `from_ms`, and samples it from now on.
    pub(super) fn spans(&self, subject: Subject, from_ms: u64, viewer: &Visibility) -> Vec<Span> {
        let mut subjects = self.subjects.lock();
        let tracked = track(&mut subjects, subject);
        tracked.requested_at = Some(Instant::now());
        let is_group = matches!(subject, Subject::Group(_));
        let kind = if is_group { Kind::Lag } else { Kind::Rates };
        tracked.visible_spans(from_ms, kind, |name| match name {
            EPHEMERAL_PART => viewer.sees_all_names(),
            topic if is_group => viewer.sees_topic(topic),
            group => viewer.sees_group(group),
        })
    }

    /// Returns the current send and receive rates of a topic, and samples it from now on.
    pub(super) fn rates(&self, topic_id: TopicId, viewer: &Visibility) -> Option<[f64; 2]> {
        let from_ms = system_ms().saturating_sub(RATE_AGE_MAX_MS);
        let spans = self.spans(Subject::Topic(topic_id), from_ms, viewer);
        let to_ms = spans.last()?.to_ms;
        series::over(&spans, to_ms.saturating_sub(RATE_WINDOW_MS), to_ms, Kind::Rates)
    }
}

/// Reads the state of `subject`, or returns `None` if it does not exist. Blocks on the state store
/// for a topic or a consumer group.
fn read(node: &Node, subject: Subject) -> Option<Sample> {
    let mut subscriptions = Vec::new();
    let mut total = match subject {
        Subject::BrokerGroup => {
            let state = node.state.read();
            let [sent, received] = state.totals(state.time().log_ms).map(|total| total.current);
            let received = [(Default::default(), received)].into();
            Reading::Totals { sent, received, is_reported: true, arrived_ms: 0 }
        }
        Subject::Topic(topic_id) => {
            let (sent, arrived_ms) = stored_count(node, topic_id)?;
            let totals =
                |sent, received| Reading::Totals { sent, received, is_reported: false, arrived_ms };
            let all: Vec<_> = node.state.read().consumer_states.ids_for_topic(topic_id).collect();
            subscriptions.extend(all.into_iter().filter_map(|ids: GroupTopic| {
                let progress = node.progress(ids)?;
                Some((
                    progress.subscription.group,
                    totals(0, [((ids.group, progress.epoch), progress.passed)].into()),
                ))
            }));
            totals(sent, BTreeMap::new())
        }
        Subject::Group(group_id) => {
            node.state.read().groups.get(&group_id)?;
            let time_ms = system_ms();
            let all = node.subscriptions(Some(group_id), None).into_iter();
            subscriptions.extend(all.filter_map(|ids| node.progress(ids)).map(|progress| {
                let oldest_ms = (progress.lag.lag_ms > 0).then(|| time_ms - progress.lag.lag_ms);
                let count = progress.lag.lag_count;
                (progress.subscription.topic, Reading::Lag { count, oldest_ms })
            }));
            Reading::Lag { count: 0, oldest_ms: None }
        }
    };
    let has_viewers = node.settings().require_auth();
    let mut parts = BTreeMap::<String, Reading>::new();
    for (name, reading) in subscriptions {
        if has_viewers {
            let name = if names::is_ephemeral(&name) { EPHEMERAL_PART.to_owned() } else { name };
            parts.entry(name).and_modify(|sum| sum.add(reading.clone())).or_insert(reading.clone());
        }
        total.add(reading);
    }
    Some((total, parts))
}

/// Returns the log time at which a move last added queues to a topic, or 0.
pub(super) fn arrived_ms(topic: &Topic) -> u64 {
    topic.record.origins.iter().map(|origin| origin.arrived_ms).max().unwrap_or(0)
}

/// Returns the number of messages ever added to the open queues of a topic, including its lite topics, and the
/// [`arrived_ms`] of these queues.
fn stored_count(node: &Node, topic_id: TopicId) -> Option<(u64, u64)> {
    let mut count = 0;
    let mut from = QueueId(0);
    loop {
        let state = node.state.read();
        let topic = state.topics.get(&topic_id)?;
        let is_complete = state.step(topic.queues_from(from), |(queue_id, queue)| {
            from = queue_id.next();
            count += if topic.is_incoming(queue_id) { 0 } else { queue.max.get() };
        });
        if is_complete {
            return Some((count, arrived_ms(topic)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_evict_neither_busy_topics_nor_groups() {
        let sampler = Sampler::default();
        let busy = Subject::Topic(TopicId(1));
        let group = Subject::Group(GroupId(1));
        sampler.set_busy(&[busy]);
        let viewer = Visibility::unrestricted();
        sampler.spans(group, 0, &viewer);
        for id in 2..1000 {
            sampler.spans(Subject::Topic(TopicId(id)), 0, &viewer);
        }
        let subjects = sampler.subjects.lock();
        assert_eq!(subjects.len(), SUBJECTS_MAX + 1);
        for kept in [busy, group, Subject::Topic(TopicId(999))] {
            assert!(subjects.contains_key(&kept), "{kept:?}");
        }
    }

    #[test]
    fn periodic_reports_of_deliveries_give_a_steady_rate_until_they_end() {
        let mut tracked = Tracked::default();
        for second in (0..=60).step_by(2) {
            let received = [(Default::default(), second.min(30) / 10 * 50)].into();
            tracked.record(
                second * 1000,
                Reading::Totals { sent: 0, received, is_reported: true, arrived_ms: 0 },
            );
            if (10..=40).contains(&second) {
                assert!(tracked.spans.iter().all(|span| span.second == 5.0), "{second}");
            }
        }
        let rates: Vec<_> = tracked.spans.iter().map(|span| span.second).collect();
        assert_eq!(rates, [[5.0; 15], [0.0; 15]].concat());
    }

    #[test]
    fn series_omits_the_subscriptions_that_its_viewer_may_not_see() {
        let lag = |count| Reading::Lag { count, oldest_ms: None };
        let mut tracked = Tracked::default();
        for time_ms in [1000, 3000] {
            let parts = [("own".to_owned(), lag(3)), ("hidden".to_owned(), lag(40))];
            tracked.record_sample(time_ms, (lag(43), parts.into()));
        }
        tracked.record_sample(5000, (lag(5), [("own".to_owned(), lag(5))].into()));
        let counts = |is_visible: fn(&str) -> bool| {
            Vec::from_iter(
                tracked.visible_spans(0, Kind::Lag, is_visible).iter().map(|span| span.first),
            )
        };
        assert_eq!(counts(|_| true), [43.0, 5.0]);
        assert_eq!(counts(|name| name == "own"), [3.0, 5.0]);
    }

    #[test]
    fn rates_omit_a_groups_start_position_and_the_time_of_a_gap() {
        let totals = |sent, received: &[(u32, u64)]| {
            let received = received
                .iter()
                .map(|(id, count)| ((GroupId(*id), Epoch::default()), *count))
                .collect();
            Reading::Totals { sent, received, is_reported: false, arrived_ms: 0 }
        };
        let mut tracked = Tracked::default();
        tracked.record(1000, totals(100, &[(1, 50)]));
        tracked.record(3000, totals(120, &[(1, 56), (2, 120)]));
        tracked.last = None;
        tracked.record(9000, totals(900, &[(1, 56)]));
        assert_eq!(tracked.spans, [Span { from_ms: 1000, to_ms: 3000, first: 10.0, second: 3.0 }]);
    }
}

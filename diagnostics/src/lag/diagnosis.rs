//! Diagnoses why a consumer group lags, for `raftmq doctor lag` and the console.
//!
//! The age of the oldest unconsumed message decides whether a group is behind. The trend between two
//! samples then tells slow consumers from those that keep pace or catch up.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_proto::names::{self, command_line, shell_option};
use raftmq_proto::raftmq::{
    ConsumerLag, DescribeGroupResponse, ExpiredMessages, GroupClient, GroupSettings, LagDiagnosis,
    QueueProgress,
};

use crate::text::{self, counted, plural};

/// The age up to which an unconsumed message is no backlog.
const RECENT_MS: u64 = 5_000;
/// That age for consumers that commit offsets. They do so 10 s after their start, and then every 5 s.
const COMMITTED_RECENT_MS: u64 = 15_000;
/// The time between two samples.
const INTERVAL: Duration = Duration::from_secs(2);
/// The time between two samples of consumers that commit offsets, which spans two commits.
const COMMITTED_INTERVAL: Duration = Duration::from_secs(10);
/// The factor by which two rates must differ to show a trend.
const TREND_FACTOR: f64 = 1.2;
/// If a group is not behind, messages that expired before it consumed them are reported as its
/// problem for this long after the last such expiry.
const EXPIRY_REPORT_WINDOW_MS: u64 = 3_600_000;

/// Two samples of a consumer group's progress in all broker groups.
#[derive(Debug, Default)]
pub struct Samples {
    /// The first sample.
    pub before: DescribeGroupResponse,
    /// The second sample.
    pub after: DescribeGroupResponse,
    /// The time between them.
    pub interval: Duration,
}

impl Samples {
    /// Returns the time for which to wait between the sample `first` and the second one.
    pub fn interval_after(first: &DescribeGroupResponse) -> Duration {
        let lag_ms = ConsumerLag::total(&first.progress).lag_ms;
        let may_be_behind = lag_ms + INTERVAL.as_millis() as u64 >= COMMITTED_RECENT_MS;
        if commits_offsets(first) && may_be_behind { COMMITTED_INTERVAL } else { INTERVAL }
    }

    /// Returns the most likely cause of the group's lag.
    pub fn diagnose(&self) -> LagDiagnosis {
        let case = Case::new(self);
        // Figures that lack a broker group would be no evidence.
        if let Some(outage) = case.outage() {
            return outage;
        }
        let found = (case.restriction())
            .or_else(|| case.absence())
            .or_else(|| case.throttling())
            .or_else(|| case.dead_letters())
            .or_else(|| case.failures())
            .or_else(|| case.no_backlog())
            .or_else(|| case.obstruction())
            .or_else(|| case.stall())
            .unwrap_or_else(|| case.trend());
        LagDiagnosis { evidence: case.evidence(), ..found }
    }

    /// Returns the rates in the queues that match `predicate`, apart from those of retry topics.
    fn rates(&self, predicate: impl Fn(&QueueProgress) -> bool) -> Rates {
        fn key(queue: &QueueProgress) -> (&str, &str, &str, u32) {
            (&queue.broker_group, &queue.topic, &queue.client_id, queue.queue_id)
        }
        let before: BTreeMap<_, _> =
            self.before.progress.iter().map(|queue| (key(queue), queue)).collect();
        let mut rates = Rates::default();
        let per_second = |count: u64| count as f64 / self.interval.as_secs_f64().max(0.001);
        for queue in self.after.progress.iter().filter(|queue| predicate(queue)) {
            let Some(earlier) = before.get(&key(queue)) else { continue };
            rates.failed += per_second(queue.retry_count.saturating_sub(earlier.retry_count));
            if !names::is_retry_topic(&queue.topic) {
                let arrived = queue.max_offset.saturating_sub(earlier.max_offset);
                let available = ConsumerLag::from(*earlier).lag_count + arrived;
                let consumed = available.saturating_sub(ConsumerLag::from(queue).lag_count);
                rates.arrived += per_second(arrived);
                rates.consumed += per_second(consumed);
            }
        }
        rates
    }
}

/// Message rates between two samples, per second.
#[derive(Default)]
struct Rates {
    arrived: f64,
    consumed: f64,
    /// The growth of the waiting retries.
    failed: f64,
}

/// Returns whether a live client pulls by offset instead of using pop. The broker then knows the
/// committed offsets, but not which messages are in flight.
fn commits_offsets(described: &DescribeGroupResponse) -> bool {
    let uses_offsets =
        |client: &GroupClient| matches!(&*client.client_type, "REMOTING" | "PULL_CONSUMER");
    described.clients.iter().any(|client| client.alive && uses_offsets(client))
}

/// Returns whether a sampled `rate` has reached 80% of `limit`, which suggests throttling. A
/// `limit` of 0 means unlimited.
pub fn is_at_rate_limit(rate: f64, limit: u32) -> bool {
    limit > 0 && rate >= 0.8 * f64::from(limit)
}

fn problem(cause: String, next: String) -> LagDiagnosis {
    LagDiagnosis { cause, next, evidence: Vec::new(), is_healthy: false }
}

/// The figures from which the checks find a cause. Each check assumes that the earlier ones have found none.
struct Case<'a> {
    samples: &'a Samples,
    described: &'a DescribeGroupResponse,
    name: String,
    settings: GroupSettings,
    lag: ConsumerLag,
    rates: Rates,
    alive_count: usize,
    /// The age up to which an unconsumed message of these consumers is no backlog.
    recent_ms: u64,
}

impl<'a> Case<'a> {
    fn new(samples: &'a Samples) -> Self {
        let described = &samples.after;
        let group = described.group.clone().unwrap_or_default();
        Self {
            samples,
            described,
            name: group.name,
            settings: group.settings.unwrap_or_default(),
            lag: ConsumerLag::total(&described.progress),
            rates: samples.rates(|_| true),
            alive_count: described.clients.iter().filter(|client| client.alive).count(),
            recent_ms: if commits_offsets(described) { COMMITTED_RECENT_MS } else { RECENT_MS },
        }
    }

    fn is_behind(&self) -> bool {
        self.lag.lag_ms >= self.recent_ms
    }

    fn describe(&self) -> String {
        command_line("group describe", &self.name, "")
    }

    fn healthy(&self, cause: String) -> LagDiagnosis {
        LagDiagnosis { is_healthy: true, ..problem(cause, self.describe()) }
    }

    /// Returns the command that shows the oldest unconsumed message in the matching queues or, if that
    /// message's topic has lite topics, lists them.
    fn peek(&self, predicate: fn(&QueueProgress) -> bool) -> String {
        let queues = self.described.progress.iter().filter(|queue| predicate(queue));
        // A retry that was sent back enters its queue only when it is due.
        let queues = queues
            .filter(|queue| queue.commit_offset < queue.max_offset || queue.lite_topic_count > 0);
        let Some(queue) = queues.max_by_key(|queue| queue.lag_ms) else { return self.describe() };
        let QueueProgress { queue_id, commit_offset, .. } = queue;
        let topic = &queue.topic;
        let scope = match &*queue.broker_group {
            "" => String::new(),
            name => format!(" {}", shell_option("--broker-group", name)),
        };
        if queue.lite_topic_count > 0 {
            return command_line("lite-topic list", topic, scope.trim_start());
        }
        let position = format!("--queue {queue_id} --offset {commit_offset} --count 1{scope}");
        command_line("message peek", topic, &position)
    }

    /// Checks whether the lag of a broker group is unknown.
    fn outage(&self) -> Option<LagDiagnosis> {
        let missing = self.described.missing_broker_groups.first()?;
        let cause = format!("broker group {} does not respond: {}", missing.name, missing.reason);
        Some(problem(cause, "raftmq cluster status".to_owned()))
    }

    /// Checks whether an operator has stopped the delivery.
    fn restriction(&self) -> Option<LagDiagnosis> {
        let Self { described, name, .. } = self;
        if self.settings.paused() {
            let resume = command_line("group update", name, "--paused false");
            return Some(problem(format!("{name} is paused"), resume));
        }
        let has_lag = |topic: &&String| {
            let mut queues = described.progress.iter().filter(|queue| queue.topic == **topic);
            queues.any(|queue| ConsumerLag::from(queue).lag_count > 0)
        };
        let topic = described.unreadable_topics.iter().find(has_lag)?;
        let allow = command_line("topic update", topic, "--permission read-write");
        Some(problem(format!("the permission of {topic} does not allow receives"), allow))
    }

    /// Checks whether consumers or subscriptions are missing.
    fn absence(&self) -> Option<LagDiagnosis> {
        let name = &self.name;
        let is_unused = self.described.progress.is_empty();
        if self.alive_count == 0 && (self.lag.lag_count > 0 || is_unused) {
            let cause = format!("no consumer of {name} is running: start one");
            return Some(problem(cause, self.describe()));
        }
        let cause = format!(
            "consumers of {name} are running, but have received nothing yet: check which topic \
             they subscribe to, and after its move restart those that keep their first list of queues"
        );
        is_unused.then(|| problem(cause, "raftmq topic list".to_owned()))
    }

    /// Checks whether the broker holds messages back.
    fn throttling(&self) -> Option<LagDiagnosis> {
        let Self { described, name, .. } = self;
        if self.lag.lag_count > 0 && !described.block_reason.is_empty() {
            let cause = format!("messages are not delivered: {}", described.block_reason);
            return Some(problem(cause, "raftmq cluster status".to_owned()));
        }
        // The limit applies to each broker group.
        let limit = self.settings.receive_rate_max();
        let waiting = described.progress.iter().max_by_key(|queue| queue.ready_count)?;
        let rates = self.samples.rates(|queue| queue.broker_group == waiting.broker_group);
        if waiting.ready_count == 0 || !is_at_rate_limit(rates.consumed, limit) {
            return None;
        }
        let doubled = limit.saturating_mul(2);
        Some(problem(
            format!("{name} has reached its receive rate limit of {limit} messages/s"),
            command_line("group update", name, &format!("--max-receive-rate {doubled}")),
        ))
    }

    /// Checks whether most messages leave the lag as dead letters, which happens at once without a backoff.
    fn dead_letters(&self) -> Option<LagDiagnosis> {
        let Samples { before, after, interval } = self.samples;
        let count = after.dead_lettered_count.saturating_sub(before.dead_lettered_count);
        let cause = format!(
            "{} dead-lettered in {}: consumers fail to process messages; check their logs",
            counted(count, "message was", "messages were"),
            text::duration(*interval)
        );
        let is_most = count as f64 * 2.0 > self.rates.consumed * interval.as_secs_f64();
        is_most.then(|| problem(cause, command_line("dlq peek", &self.name, "")))
    }

    /// Checks whether failed messages are the lag, or are added to it faster than anything else.
    fn failures(&self) -> Option<LagDiagnosis> {
        let Self { lag, rates, name, .. } = self;
        let is_current = lag.queueing_ms < self.recent_ms;
        let fails_most = rates.failed * 2.0 > rates.consumed;
        let are_few = lag.retry_count as f64 <= rates.consumed * self.recent_ms as f64 / 1000.0;
        if lag.retry_count > 0 && is_current && are_few && !fails_most {
            let waiting = counted(lag.retry_count, "message waits", "messages wait");
            return Some(self.healthy(format!("{name} is not behind, but {waiting} for a retry")));
        }
        let is_main_cause =
            lag.retry_count > lag.inflight_count + lag.ready_count || is_current || fails_most;
        if lag.retry_count > 0 && is_main_cause {
            let cause = format!(
                "{} for a retry: consumers fail to process messages; check their logs",
                counted(lag.retry_count, "message waits", "messages wait")
            );
            return Some(problem(cause, self.peek(|queue| queue.retry_count > 0)));
        }
        if lag.redelivered_count == 0 || lag.redelivered_count * 2 < lag.inflight_count {
            return None;
        }
        let cause = format!(
            "{} of {} in flight {}: consumers fail to process messages, or take longer than the \
             invisible time",
            lag.redelivered_count,
            plural(lag.inflight_count, "message"),
            if lag.redelivered_count == 1 { "is a redelivery" } else { "are redeliveries" }
        );
        Some(problem(cause, self.peek(|queue| queue.redelivered_count > 0)))
    }

    /// Checks whether the group is current, which it also is after retention has deleted its backlog.
    fn no_backlog(&self) -> Option<LagDiagnosis> {
        let Self { described, name, .. } = self;
        if self.is_behind() {
            return None;
        }
        let expired = described.expired.iter();
        let expired = expired.filter(|messages| messages.last_ms_ago < EXPIRY_REPORT_WINDOW_MS);
        if let Some(ExpiredMessages { topic, count, .. }) =
            expired.max_by_key(|messages| messages.count)
        {
            let cause = format!(
                "{name} is not behind, but {} before consumption: the topic's retention time was \
                 exceeded, the disk was full, or the topic was purged",
                deletions(*count, topic)
            );
            return Some(problem(cause, command_line("topic describe", topic, "")));
        }
        let skipped = match filters(described).next() {
            Some(_) => ": messages that its filters do not match count as consumed",
            None => "",
        };
        Some(self.healthy(format!("{name} is not behind{skipped}")))
    }

    /// Checks whether most messages wait for another filter, for one consumer, or for an earlier message.
    fn obstruction(&self) -> Option<LagDiagnosis> {
        let Self { described, lag, .. } = self;
        // In FIFO consumer groups and lite topics, the broker defers messages to preserve order. Elsewhere,
        // it defers only those that match the filter of another consumer in the group.
        let has_fifo_topic = described.progress.iter().any(|queue| queue.is_fifo_topic);
        let in_order = self.settings.keeps_order(has_fifo_topic)
            || described.progress.iter().any(|queue| queue.lite_topic_count > 0);
        let is_deferred = lag.held_count * 2 >= lag.lag_count;
        let deferred = counted(lag.held_count, "message waits", "messages wait");
        if is_deferred && !in_order {
            let cause = format!(
                "{deferred} for consumers with another filter: start a consumer for each of the \
                 group's filters, or give all consumers the same filter"
            );
            return Some(problem(cause, self.describe()));
        }
        // A single consumer is blamed only if few messages wait for delivery, which shows that the
        // others are keeping up. A single message in flight may be a long job.
        let others_idle = self.alive_count > 1 && lag.ready_count <= lag.inflight_count;
        if others_idle
            && let Some((client, inflight)) = busiest_client(&described.clients)
            && inflight > 1
            && client.kept_count * 5 >= inflight * 4
        {
            let cause = format!(
                "one slow consumer, {}, has {} of {} and does not acknowledge: restart it, so \
                 that the other consumers take over",
                client.client_id,
                client.kept_count,
                plural(inflight, "message")
            );
            return Some(problem(cause, self.describe()));
        }
        let cause = format!(
            "{deferred} behind an earlier one in the same message group, which is not acknowledged"
        );
        is_deferred.then(|| problem(cause, self.peek(|queue| queue.held_count > 0)))
    }

    /// Checks whether the topic with the oldest message makes no progress, which the total rates would hide
    /// if other topics do. Consumers that pull by offset can be stuck in a single queue.
    fn stall(&self) -> Option<LagDiagnosis> {
        let progress = &self.described.progress;
        let uses_offsets = commits_offsets(self.described);
        let oldest = progress.iter().max_by_key(|queue| queue.lag_ms)?;
        let QueueProgress { topic, queue_id, broker_group, .. } = oldest;
        let is_affected = |queue: &QueueProgress| {
            let is_same_queue = queue.queue_id == *queue_id && queue.broker_group == *broker_group;
            queue.topic == *topic && (!uses_offsets || is_same_queue)
        };
        let mut affected = progress.iter().filter(|queue| is_affected(queue));
        if affected.any(|queue| queue.inflight_count > 0)
            || self.samples.rates(is_affected).consumed > 0.0
        {
            return None;
        }
        if !uses_offsets {
            let cause = format!("consumers are running, but none receives from {topic}");
            return Some(problem(cause, self.describe()));
        }
        let may_choose = |client: &GroupClient| client.alive && client.may_choose_queues;
        if oldest.has_moved && self.described.clients.iter().any(may_choose) {
            let cause = format!(
                "queue {queue_id} of {topic} has moved to another broker group, and no pull consumer \
                 makes progress in it: restart those that keep their first list of queues, as \
                 Flink's source does"
            );
            return Some(problem(cause, self.describe()));
        }
        let cause = format!(
            "consumers are running, but none makes progress in queue {queue_id} of {topic}: they \
             do not subscribe to the topic, or one is stuck on a message"
        );
        Some(problem(cause, self.peek(|_| true)))
    }

    /// Compares the rates at which messages arrive and are consumed.
    fn trend(&self) -> LagDiagnosis {
        let Self { name, lag, rates, .. } = self;
        let age = text::duration_ms(lag.lag_ms);
        // Consumers that have received every message may only have long jobs.
        let is_queueing = lag.queueing_ms >= self.recent_ms;
        let cause = if rates.consumed == 0.0 {
            format!(
                "its consumers have {} and acknowledge none: unless processing takes {age}, find \
                 out what blocks them, and restart them",
                plural(lag.inflight_count, "message")
            )
        } else if rates.consumed > rates.arrived * TREND_FACTOR {
            let remaining = lag.lag_count as f64 / (rates.consumed - rates.arrived);
            let remaining = text::duration(Duration::from_secs_f64(remaining.min(1e9)));
            return self.healthy(format!("{name} is catching up: about {remaining} remaining"));
        } else if rates.arrived > rates.consumed * TREND_FACTOR + 1.0 {
            format!(
                "its consumers are too slow: {} per second, and they acknowledge {:.0}; start \
                 more consumers",
                self.arrivals(),
                rates.consumed
            )
        } else if is_queueing {
            format!("its consumers keep pace, but stay {age} behind: start more to catch up")
        } else {
            return self.healthy(format!(
                "{name} keeps pace: no message waits for delivery, and the oldest in flight is {age} old"
            ));
        };
        problem(cause, self.describe())
    }

    fn arrivals(&self) -> String {
        counted(format!("{:.0}", self.rates.arrived), "message arrives", "messages arrive")
    }

    fn evidence(&self) -> Vec<String> {
        let Self { described, alive_count, .. } = *self;
        let consumed = counted(format!("{:.0}", self.rates.consumed), "is", "are");
        let mut evidence = vec![
            super::summary(&self.lag),
            format!("{} per second, {consumed} consumed", self.arrivals()),
            format!(
                "{alive_count} of {} {} running",
                plural(described.clients.len(), "known client"),
                if alive_count == 1 { "is" } else { "are" }
            ),
        ];
        evidence.extend(busiest_client(&described.clients).map(|(client, inflight)| {
            let GroupClient { client_id, kept_count, .. } = client;
            let all = plural(inflight, "message");
            format!("client {client_id} has {kept_count} of {all} in flight")
        }));
        evidence.extend(slowest_member(&described.progress));
        evidence.extend(filters(described));
        for ExpiredMessages { topic, count, .. } in &described.expired {
            evidence.push(format!(
                "{} before consumption (counted since the last leader election)",
                deletions(*count, topic)
            ));
        }
        evidence
    }
}

/// Names the member of a broadcasting group that has the highest lag.
fn slowest_member(progress: &[QueueProgress]) -> Option<String> {
    let mut lags = BTreeMap::<&str, u64>::new();
    for queue in progress.iter().filter(|queue| !queue.client_id.is_empty()) {
        *lags.entry(&queue.client_id).or_default() += ConsumerLag::from(queue).lag_count;
    }
    let (member, count) = lags.into_iter().max_by_key(|(_, count)| *count)?;
    (count > 0)
        .then(|| format!("the slowest member, {member}, is {} behind", plural(count, "message")))
}

fn deletions(count: u64, topic: &str) -> String {
    format!(
        "{} of {topic} {} deleted",
        plural(count, "message"),
        if count == 1 { "was" } else { "were" }
    )
}

/// Describes the filters of each topic from which the group does not receive every message.
fn filters(described: &DescribeGroupResponse) -> impl Iterator<Item = String> {
    let filtered = described.filters.iter().filter(|topic| {
        !topic.expressions.is_empty() && topic.expressions.iter().all(|filter| filter != "*")
    });
    filtered
        .map(|topic| format!("filters on {}: {}", topic.topic, topic.expressions.join(", and ")))
}

/// Returns the push consumer with the most in-flight messages, and the total across all push
/// consumers.
fn busiest_client(clients: &[GroupClient]) -> Option<(&GroupClient, u64)> {
    let inflight = clients.iter().map(|client| client.kept_count).sum::<u64>();
    let client = clients.iter().max_by_key(|client| client.kept_count)?;
    (inflight > 0).then_some((client, inflight))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftmq_proto::raftmq::{ConsumerGroup, TopicFilters};

    /// Builds a queue with the given numbers of ready (waiting for delivery), in-flight,
    /// redelivered and deferred messages.
    fn queue(max_offset: u64, [ready, inflight, retry, deferred]: [u64; 4]) -> QueueProgress {
        QueueProgress {
            topic: "orders".to_owned(),
            max_offset,
            commit_offset: 700,
            ready_count: ready,
            inflight_count: inflight,
            redelivered_count: retry,
            held_count: deferred,
            lag_ms: if ready + inflight + deferred > 0 { 90_000 } else { 0 },
            queueing_ms: if ready > 0 { 80_000 } else { 0 },
            ..QueueProgress::default()
        }
    }

    fn client(client_id: &str, alive: bool, kept_count: u64) -> GroupClient {
        GroupClient { client_id: client_id.to_owned(), alive, kept_count, ..GroupClient::default() }
    }

    /// Returns samples recorded 2 s apart from a group with two consumers: 100 messages arrived,
    /// and 40 were consumed.
    fn recorded() -> Samples {
        let described = |queue| DescribeGroupResponse {
            group: Some(ConsumerGroup { name: "readers".to_owned(), ..ConsumerGroup::default() }),
            progress: vec![queue],
            clients: vec![client("a", true, 20), client("b", true, 12)],
            ..DescribeGroupResponse::default()
        };
        Samples {
            before: described(queue(1000, [268, 32, 0, 0])),
            after: described(queue(1100, [328, 32, 1, 0])),
            interval: Duration::from_secs(2),
        }
    }

    fn diagnose_after(change: impl Fn(&mut DescribeGroupResponse)) -> LagDiagnosis {
        let mut samples = recorded();
        change(&mut samples.after);
        samples.diagnose()
    }

    #[test]
    fn slow_consumers_are_diagnosed() {
        let found = recorded().diagnose();
        assert!(found.cause.contains("50 messages arrive per second, and they acknowledge 20"));
        assert_eq!(found.next, "raftmq group describe readers");
        assert!(found.evidence[0].starts_with("360 messages behind"), "{found:?}");
    }

    #[test]
    fn restrictions_are_diagnosed() {
        let paused = diagnose_after(|described| {
            described.group.as_mut().unwrap().settings_mut().paused = Some(true)
        });
        assert_eq!(paused.next, "raftmq group update readers --paused false");
        let unreadable =
            diagnose_after(|group| group.unreadable_topics = vec!["orders".to_owned()]);
        assert_eq!(unreadable.next, "raftmq topic update orders --permission read-write");
    }

    #[test]
    fn absence_of_consumers_is_diagnosed() {
        let found = diagnose_after(|group| {
            group.clients.iter_mut().for_each(|client| client.alive = false)
        });
        assert_eq!(found.cause, "no consumer of readers is running: start one");
        let found = diagnose_after(|group| *group = DescribeGroupResponse::default());
        assert!(found.cause.contains("start one"), "{found:?}");
    }

    #[test]
    fn failures_count_only_if_they_are_frequent() {
        let retrying = |retry_count| {
            let mut samples = recorded();
            samples.before.progress = vec![QueueProgress { retry_count, ..queue(1000, [0; 4]) }];
            samples.after.progress = vec![QueueProgress { retry_count, ..queue(1100, [0; 4]) }];
            samples
        };
        assert!(retrying(20).diagnose().is_healthy);
        assert!(retrying(2000).diagnose().cause.starts_with("2000 messages wait for a retry"));
        let mut samples = retrying(0);
        samples.after.dead_lettered_count = 2;
        assert!(samples.diagnose().is_healthy);
        samples.after.dead_lettered_count = 90;
        assert!(samples.diagnose().cause.starts_with("90 messages were dead-lettered in 2"));
    }

    #[test]
    fn single_slow_consumer_is_identified() {
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0, 33, 0, 0])];
            group.clients = vec![client("a", true, 32), client("b", true, 1)];
        });
        assert!(
            found.cause.starts_with("one slow consumer, a, has 32 of 33 messages"),
            "{found:?}"
        );
    }

    #[test]
    fn redelivered_and_deferred_messages_are_diagnosed() {
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0, 2, 2, 0])];
            group.clients = vec![client("a", true, 0)];
        });
        assert!(found.cause.starts_with("2 of 2 messages in flight are redeliveries"));
        assert_eq!(found.next, "raftmq message peek orders --queue 0 --offset 700 --count 1");
        // A single in-flight message does not indicate a slow consumer.
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0, 1, 1, 0])];
            group.clients = vec![client("a", true, 1), client("b", true, 0)];
        });
        assert!(found.cause.starts_with("1 of 1 message in flight is a redelivery"), "{found:?}");
        let deferred = |fifo| {
            diagnose_after(|group| {
                group.group.as_mut().unwrap().settings_mut().fifo = Some(fifo);
                group.progress = vec![queue(1100, [10, 1, 0, 90])];
            })
        };
        let found = deferred(true);
        assert!(found.cause.starts_with("90 messages wait behind an earlier one"), "{found:?}");
        let found = deferred(false);
        assert!(found.cause.starts_with("90 messages wait for consumers with another filter"));
    }

    #[test]
    fn suggested_command_names_the_broker_group() {
        let next = |lite_topic_count| {
            let mut samples = recorded();
            let broker_group = "b".to_owned();
            let queue =
                QueueProgress { lite_topic_count, broker_group, ..queue(1100, [0, 2, 2, 0]) };
            samples.after.progress = vec![queue];
            samples.diagnose().next
        };
        assert!(next(0).ends_with("--offset 700 --count 1 --broker-group b"), "{}", next(0));
        assert_eq!(next(1), "raftmq lite-topic list orders --broker-group b");
    }

    #[test]
    fn abandoned_topic_is_diagnosed() {
        let old = || QueueProgress {
            topic: "old".to_owned(),
            lag_ms: 900_000,
            ..queue(1000, [50, 0, 0, 0])
        };
        let mut samples = recorded();
        samples.before.progress.push(old());
        samples.after.progress.push(old());
        let found = samples.diagnose();
        assert_eq!(found.cause, "consumers are running, but none receives from old");

        samples.after.clients[0].client_type = "REMOTING".to_owned();
        let found = samples.diagnose();
        assert!(found.cause.contains("none makes progress in queue 0 of old"), "{found:?}");
        assert_eq!(found.next, "raftmq message peek old --queue 0 --offset 700 --count 1");
    }

    #[test]
    fn no_progress_is_distinguished_from_filtered_messages() {
        let found = diagnose_after(|group| group.progress.clear());
        assert_eq!(found.next, "raftmq topic list");
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0; 4])];
            let topic = "orders".to_owned();
            let expressions = vec!["nobodys".to_owned()];
            group.filters = vec![TopicFilters { topic, expressions }];
        });
        assert!(found.cause.contains("its filters do not match"), "{found:?}");
        assert!(found.evidence.contains(&"filters on orders: nobodys".to_owned()), "{found:?}");
    }

    #[test]
    fn uncommitted_recent_messages_are_no_backlog() {
        let cause = |client_type: &str| {
            let found = diagnose_after(|group| {
                group.clients[0].client_type = client_type.to_owned();
                group.progress[0].lag_ms = 9_000;
            });
            found.cause
        };
        assert_eq!(cause("REMOTING"), "readers is not behind");
        assert!(cause("PUSH_CONSUMER").contains("too slow"));
    }

    #[test]
    fn consumers_with_long_jobs_keep_pace() {
        let mut samples = recorded();
        samples.before.progress = vec![queue(1000, [0, 900, 0, 0])];
        samples.after.progress = vec![queue(1100, [0, 905, 0, 0])];
        assert!(samples.diagnose().is_healthy, "{:?}", samples.diagnose());
        samples.after.progress[0].queueing_ms = 60_000;
        assert!(samples.diagnose().cause.contains("keep pace, but stay 90.0 s behind"));
    }

    #[test]
    fn growing_retries_explain_a_backlog() {
        let retries = |retry_count| QueueProgress {
            topic: names::retry_topic("readers"),
            retry_count,
            ..QueueProgress::default()
        };
        let cause = |growth: u64| {
            let mut samples = recorded();
            samples.before.progress.push(retries(10));
            samples.after.progress.push(retries(10 + growth));
            samples.diagnose().cause
        };
        assert!(cause(35).starts_with("45 messages wait for a retry"), "{}", cause(35));
        assert!(cause(1).contains("too slow"), "{}", cause(1));
    }

    #[test]
    fn hung_consumers_are_diagnosed() {
        let found = diagnose_after(|group| group.progress = vec![queue(1100, [368, 32, 0, 0])]);
        assert!(found.cause.starts_with("its consumers have 32 messages and acknowledge none"));
    }

    #[test]
    fn rate_limit_and_full_disk_are_diagnosed() {
        let found = diagnose_after(|group| {
            group.group.as_mut().unwrap().settings_mut().receive_rate_max = Some(21)
        });
        assert_eq!(found.next, "raftmq group update readers --max-receive-rate 42");
        let found = diagnose_after(|group| {
            group.block_reason = "the disk of node 1 is nearly full".to_owned()
        });
        assert!(found.cause.ends_with("the disk of node 1 is nearly full"), "{found:?}");
    }

    #[test]
    fn pull_consumer_that_stalls_in_a_moved_queue_is_told_to_restart() {
        let cause = |has_moved| {
            let found = diagnose_after(|group| {
                group.progress = vec![QueueProgress { has_moved, ..queue(1000, [300, 0, 0, 0]) }];
                let client_type = "REMOTING".to_owned();
                let puller = client("a", true, 0);
                group.clients =
                    vec![GroupClient { client_type, may_choose_queues: true, ..puller }];
            });
            found.cause
        };
        assert!(cause(true).starts_with("queue 0 of orders has moved"), "{}", cause(true));
        assert!(cause(false).starts_with("consumers are running"), "{}", cause(false));
    }

    #[test]
    fn group_that_is_catching_up_is_not_diagnosed_as_stuck() {
        let found = diagnose_after(|group| group.progress = vec![queue(1100, [100, 32, 0, 0])]);
        assert_eq!(found.cause, "readers is catching up: about 1.6 s remaining");
        let found = diagnose_after(|group| group.progress = vec![queue(1100, [0; 4])]);
        assert_eq!(found.cause, "readers is not behind");
        let expired = |last_ms_ago| {
            diagnose_after(|group| {
                let topic = "orders".to_owned();
                group.progress = vec![queue(1100, [0; 4])];
                group.expired = vec![ExpiredMessages { topic, count: 7, last_ms_ago }];
            })
        };
        let found = expired(60_000);
        assert!(found.cause.contains("7 messages of orders were deleted"), "{found:?}");
        assert_eq!(found.next, "raftmq topic describe orders");
        assert_eq!(expired(EXPIRY_REPORT_WINDOW_MS).cause, "readers is not behind");
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1000, [300, 0, 0, 0])];
            group.clients = vec![client("a", true, 0)];
        });
        assert_eq!(found.cause, "consumers are running, but none receives from orders");
    }
}

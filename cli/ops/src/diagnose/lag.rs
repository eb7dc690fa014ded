//! Diagnoses why a consumer group is lagging.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq::{
    ClusterStatusResponse, ConsumerLag, DescribeGroupResponse, ExpiredMessages, GroupClient,
    QueueProgress,
};

use super::{Finding, is_at_rate_limit, per_second};
use crate::text::{counted, plural};
use crate::{status, text};

/// In-flight messages younger than this are not a sign of a slow consumer.
const RECENT_MS: u64 = 5_000;
/// If a group is not behind, messages that expired before it consumed them are reported as its
/// problem for this long after the last such expiry.
const EXPIRY_REPORT_WINDOW_MS: u64 = 3_600_000;

/// Two samples of a consumer group's progress.
#[derive(Debug, Default)]
pub struct Observations {
    /// A broker group without a leader. If this is set, the other fields have default values.
    pub leaderless: Option<ClusterStatusResponse>,
    /// The broker group in which the lag is largest, or empty if the cluster has only one.
    pub broker_group: String,
    pub before: DescribeGroupResponse,
    pub after: DescribeGroupResponse,
    pub interval: Duration,
}

/// Message rates between the two samples, per second.
struct Rates {
    arrived: f64,
    consumed: f64,
}

impl Rates {
    /// Computes the rates over the queues that match `predicate`.
    fn new(observations: &Observations, predicate: impl Fn(&QueueProgress) -> bool) -> Self {
        let matching = |described: &DescribeGroupResponse| -> Vec<QueueProgress> {
            described.progress.iter().filter(|queue| predicate(queue)).cloned().collect()
        };
        let before = matching(&observations.before);
        let after = matching(&observations.after);
        let end = |queue: &QueueProgress| ((queue.topic.clone(), queue.queue_id), queue.max_offset);
        let ends: BTreeMap<_, _> = before.iter().map(end).collect();
        let arrived = after.iter().map(end).map(|(key, end)| {
            // A queue that is absent from the first sample contributes no arrivals.
            end.saturating_sub(ends.get(&key).copied().unwrap_or(end))
        });
        let arrived = arrived.sum::<u64>();
        let lag_count = ConsumerLag::total(&after).lag_count;
        let consumed = (ConsumerLag::total(&before).lag_count + arrived).saturating_sub(lag_count);
        let rate = |count| per_second(count, observations.interval);
        Self { arrived: rate(arrived), consumed: rate(consumed) }
    }
}

/// Returns whether a live client pulls by offset instead of using pop. The broker then knows the
/// committed offsets, but not which messages are in flight.
pub fn has_offset_consumer(described: &DescribeGroupResponse) -> bool {
    let uses_offsets =
        |client: &GroupClient| matches!(&*client.client_type, "REMOTING" | "PULL_CONSUMER");
    described.clients.iter().any(|client| client.alive && uses_offsets(client))
}

pub fn diagnose(observations: &Observations) -> Finding {
    if let Some(broker_group) = &observations.leaderless {
        let count = broker_group.statuses().count();
        let all = broker_group.members.len();
        let problem = format!("messages are not delivered: {}", broker_group.no_leader_text());
        let evidence = vec![format!("reachable nodes: {count} of {all}")];
        return Finding { evidence, ..Finding::new(problem, "raftmq cluster status") };
    }
    let lag = ConsumerLag::total(&observations.after.progress);
    let rates = Rates::new(observations, |_| true);
    let clients = &observations.after.clients;
    let alive_count = clients.iter().filter(|client| client.alive).count();
    let mut evidence = vec![
        status::lag_text(&lag),
        format!(
            "{} per second, {} consumed",
            arrivals(&rates),
            counted(format!("{:.0}", rates.consumed), "is", "are")
        ),
        format!(
            "{alive_count} of {} {} running",
            plural(clients.len(), "known client"),
            if alive_count == 1 { "is" } else { "are" }
        ),
    ];
    evidence.extend(busiest_client(clients).map(|(client, inflight)| {
        format!(
            "client {} has {} of {} in flight",
            client.client_id,
            client.kept_count,
            plural(inflight, "message")
        )
    }));
    evidence.extend(slowest_member(&observations.after.progress));
    evidence.extend(filters(&observations.after));
    for ExpiredMessages { topic, count, .. } in &observations.after.expired {
        evidence.push(format!(
            "{} before consumption (counted since the last leader election)",
            deletions(*count, topic)
        ));
    }
    Finding { evidence, ..find_cause(observations, lag, &rates) }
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

fn arrivals(rates: &Rates) -> String {
    counted(format!("{:.0}", rates.arrived), "message arrives", "messages arrive")
}

fn deletions(count: u64, topic: &str) -> String {
    format!(
        "{} of {topic} {} deleted",
        plural(count, "message"),
        if count == 1 { "was" } else { "were" }
    )
}

fn find_cause(observations: &Observations, lag: ConsumerLag, rates: &Rates) -> Finding {
    let described = &observations.after;
    let group = described.group.clone().unwrap_or_default();
    let name = &group.name;
    let describe = format!("raftmq group describe {}", shell_quote(name));
    let alive_count = described.clients.iter().filter(|client| client.alive).count();
    let broker_group_flag = match &*observations.broker_group {
        "" => String::new(),
        name => format!(" --broker-group {}", shell_quote(name)),
    };
    // Builds the command that shows the oldest unconsumed message in the matching queues or, if
    // that message's topic has lite topics, lists them.
    let peek = |predicate: fn(&QueueProgress) -> bool| {
        let queues = described.progress.iter().filter(|queue| predicate(queue));
        let Some(queue) = queues.max_by_key(|queue| queue.lag_ms) else { return describe.clone() };
        let QueueProgress { topic, queue_id, commit_offset, lite_topic_count, .. } = queue;
        let topic = shell_quote(topic);
        if *lite_topic_count > 0 {
            return format!("raftmq lite-topic list {topic}{broker_group_flag}");
        }
        format!(
            "raftmq message peek {topic} --queue {queue_id} --offset {commit_offset} --count 1{broker_group_flag}"
        )
    };
    if group.settings().paused() {
        let resume = format!("raftmq group update {} --paused false", shell_quote(name));
        return Finding::new(format!("{name} is paused"), resume);
    }
    let has_lag = |topic: &&String| {
        let mut queues = described.progress.iter().filter(|queue| queue.topic == **topic);
        queues.any(|queue| ConsumerLag::from(queue).lag_count > 0)
    };
    if let Some(topic) = described.unreadable_topics.iter().find(has_lag) {
        let allow = format!("raftmq topic update {} --permission read-write", shell_quote(topic));
        return Finding::new(format!("the permission of {topic} does not allow receives"), allow);
    }
    if alive_count == 0 && (lag.lag_count > 0 || described.progress.is_empty()) {
        return Finding::new(format!("no consumer of {name} is running: start one"), describe);
    }
    if described.progress.is_empty() {
        let cause = format!(
            "consumers of {name} are running, but have received nothing yet: check which topic \
             they subscribe to"
        );
        return Finding::new(cause, "raftmq topic list");
    }
    // Recently sent messages that are in flight are not a backlog. An age of 0 does not count as
    // recent, because lite topics always report 0.
    let is_recent = lag.ready_count == 0 && (1..RECENT_MS).contains(&lag.lag_ms);
    if lag.lag_count == 0 || is_recent {
        let expired = described.expired.iter();
        let expired = expired.filter(|messages| messages.last_ms_ago < EXPIRY_REPORT_WINDOW_MS);
        if let Some(ExpiredMessages { topic, count, .. }) =
            expired.max_by_key(|messages| messages.count)
        {
            let cause = format!(
                "{name} is not behind, but {} before consumption: the topic's retention time was \
                 exceeded, or the disk was full",
                deletions(*count, topic)
            );
            return Finding::new(cause, format!("raftmq topic describe {}", shell_quote(topic)));
        }
        let skipped = match filters(described).next() {
            Some(_) => ": messages that its filters do not match count as consumed",
            None => "",
        };
        return Finding::new(format!("{name} is not behind{skipped}"), describe);
    }
    if !described.block_reason.is_empty() {
        let cause = format!("messages are not delivered: {}", described.block_reason);
        return Finding::new(cause, "raftmq cluster status");
    }
    let limit = group.settings().receive_rate_max();
    if is_at_rate_limit(rates.consumed, limit) {
        return Finding::new(
            format!("{name} has reached its receive rate limit of {limit} messages/s"),
            format!(
                "raftmq group update {} --max-receive-rate {}",
                shell_quote(name),
                limit.saturating_mul(2)
            ),
        );
    }
    if lag.retry_count > lag.inflight_count + lag.ready_count {
        let cause = format!(
            "{} for a retry: consumers fail to process messages; check their logs",
            counted(lag.retry_count, "message waits", "messages wait")
        );
        return Finding::new(cause, peek(|queue| queue.retry_count > 0));
    }
    // `held_count` counts deferred messages, which the broker has skipped and will deliver later.
    // In FIFO consumer groups and lite topics, it defers messages to preserve order. Elsewhere, it
    // defers only those that match the filter of another consumer in the group.
    let in_order =
        group.settings().keeps_order(described.progress.iter().any(|queue| queue.is_fifo_topic))
            || described.progress.iter().any(|queue| queue.lite_topic_count > 0);
    if !in_order && lag.held_count * 2 >= lag.lag_count {
        let cause = format!(
            "{} for consumers with another filter: start a consumer for each of the group's \
             filters, or give all consumers the same filter",
            counted(lag.held_count, "message waits", "messages wait")
        );
        return Finding::new(cause, describe);
    }
    if lag.redelivered_count > 0 && lag.redelivered_count * 2 >= lag.inflight_count {
        return Finding::new(
            format!(
                "{} of {} in flight {}: consumers fail to process messages, or take longer than \
                 the invisible time",
                lag.redelivered_count,
                plural(lag.inflight_count, "message"),
                if lag.redelivered_count == 1 { "is a redelivery" } else { "are redeliveries" }
            ),
            peek(|queue| queue.redelivered_count > 0),
        );
    }
    // A single consumer is blamed only if few messages wait for delivery, which shows that the
    // others are keeping up.
    let others_idle = alive_count > 1 && lag.ready_count <= lag.inflight_count;
    if others_idle
        && let Some((client, inflight)) = busiest_client(&described.clients)
        && client.kept_count * 5 >= inflight * 4
    {
        return Finding::new(
            format!(
                "one slow consumer, {}, has {} of {} and does not acknowledge: restart it, so \
                 that the other consumers take over",
                client.client_id,
                client.kept_count,
                plural(inflight, "message")
            ),
            describe,
        );
    }
    if lag.held_count * 2 >= lag.lag_count {
        return Finding::new(
            format!(
                "{} behind an earlier one in the same message group, which is not acknowledged",
                counted(lag.held_count, "message waits", "messages wait")
            ),
            peek(|queue| queue.held_count > 0),
        );
    }
    // Check whether the topic with the oldest message makes no progress, which the total rates
    // would hide if other topics do. Consumers that pull by offset can be stuck in a single queue,
    // so for them check only the queue of that message.
    let uses_offsets = has_offset_consumer(described);
    let oldest = described.progress.iter().max_by_key(|queue| queue.lag_ms);
    let stuck = oldest.filter(|oldest| {
        let is_affected = |queue: &QueueProgress| {
            queue.topic == oldest.topic && (!uses_offsets || queue.queue_id == oldest.queue_id)
        };
        let mut queues = described.progress.iter().filter(|queue| is_affected(queue));
        queues.all(|queue| queue.inflight_count == 0)
            && Rates::new(observations, is_affected).consumed == 0.0
    });
    if let Some(QueueProgress { topic, queue_id, .. }) = stuck {
        return if uses_offsets {
            Finding::new(
                format!(
                    "consumers are running, but none makes progress in queue {queue_id} of \
                     {topic}: they do not subscribe to the topic, or one is stuck on a message"
                ),
                peek(|_| true),
            )
        } else {
            Finding::new(format!("consumers are running, but none receives from {topic}"), describe)
        };
    }
    if rates.consumed == 0.0 {
        return Finding::new(
            format!(
                "its consumers have {} and acknowledge none: find out what blocks them, and \
                 restart them",
                plural(lag.inflight_count, "message")
            ),
            describe,
        );
    }
    if rates.consumed <= rates.arrived {
        return Finding::new(
            format!(
                "its consumers are too slow: {} per second, and they acknowledge {:.0}; start \
                 more consumers",
                arrivals(rates),
                rates.consumed
            ),
            describe,
        );
    }
    let remaining = lag.lag_count as f64 / (rates.consumed - rates.arrived);
    let remaining = text::duration(Duration::from_secs_f64(remaining.min(1e9)));
    Finding::new(format!("{name} is catching up: about {remaining} remaining"), describe)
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
    use raftmq_proto::raftmq::{ConsumerGroup, TopicFilters};

    use super::*;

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
            lag_ms: 90_000,
            ..QueueProgress::default()
        }
    }

    fn client(client_id: &str, alive: bool, kept_count: u64) -> GroupClient {
        GroupClient { client_id: client_id.to_owned(), alive, kept_count, ..GroupClient::default() }
    }

    /// Returns samples recorded 2 s apart from a group with two consumers: 100 messages arrived,
    /// and 40 were consumed.
    fn recorded() -> Observations {
        let described = |queue| DescribeGroupResponse {
            group: Some(ConsumerGroup { name: "readers".to_owned(), ..ConsumerGroup::default() }),
            progress: vec![queue],
            clients: vec![client("a", true, 20), client("b", true, 12)],
            ..DescribeGroupResponse::default()
        };
        Observations {
            before: described(queue(1000, [268, 32, 0, 0])),
            after: described(queue(1100, [328, 32, 1, 0])),
            interval: Duration::from_secs(2),
            leaderless: None,
            broker_group: String::new(),
        }
    }

    fn diagnose_after(change: impl Fn(&mut DescribeGroupResponse)) -> Finding {
        let mut observations = recorded();
        change(&mut observations.after);
        diagnose(&observations)
    }

    #[test]
    fn slow_consumers_are_diagnosed() {
        let found = diagnose(&recorded());
        assert!(found.problem.contains("50 messages arrive per second, and they acknowledge 20"));
        assert_eq!(found.fix, "raftmq group describe readers");
        assert!(found.evidence[0].starts_with("360 messages behind"), "{found:?}");
    }

    #[test]
    fn restrictions_are_diagnosed() {
        let paused = diagnose_after(|described| {
            described.group.as_mut().unwrap().settings_mut().paused = Some(true)
        });
        assert_eq!(paused.fix, "raftmq group update readers --paused false");
        let unreadable =
            diagnose_after(|group| group.unreadable_topics = vec!["orders".to_owned()]);
        assert_eq!(unreadable.fix, "raftmq topic update orders --permission read-write");
    }

    #[test]
    fn absence_of_consumers_is_diagnosed() {
        let found = diagnose_after(|group| {
            group.clients.iter_mut().for_each(|client| client.alive = false)
        });
        assert_eq!(found.problem, "no consumer of readers is running: start one");
        let found = diagnose_after(|group| *group = DescribeGroupResponse::default());
        assert!(found.problem.contains("start one"), "{found:?}");
    }

    #[test]
    fn single_slow_consumer_is_identified() {
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0, 33, 0, 0])];
            group.clients = vec![client("a", true, 32), client("b", true, 1)];
        });
        assert!(
            found.problem.starts_with("one slow consumer, a, has 32 of 33 messages"),
            "{found:?}"
        );
    }

    #[test]
    fn redelivered_and_deferred_messages_are_diagnosed() {
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0, 2, 2, 0])];
            group.clients = vec![client("a", true, 0)];
        });
        assert!(found.problem.starts_with("2 of 2 messages in flight are redeliveries"));
        assert_eq!(found.fix, "raftmq message peek orders --queue 0 --offset 700 --count 1");
        // A single in-flight message does not indicate a slow consumer.
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0, 1, 1, 0])];
            group.clients = vec![client("a", true, 1), client("b", true, 0)];
        });
        assert!(found.problem.starts_with("1 of 1 message in flight is a redelivery"), "{found:?}");
        let deferred = |fifo| {
            diagnose_after(|group| {
                group.group.as_mut().unwrap().settings_mut().fifo = Some(fifo);
                group.progress = vec![queue(1100, [10, 1, 0, 90])];
            })
        };
        let found = deferred(true);
        assert!(found.problem.starts_with("90 messages wait behind an earlier one"), "{found:?}");
        let found = deferred(false);
        assert!(found.problem.starts_with("90 messages wait for consumers with another filter"));
    }

    #[test]
    fn suggested_command_names_the_broker_group() {
        let next = |lite_topic_count| {
            let mut observations = recorded();
            let queue = QueueProgress { lite_topic_count, ..queue(1100, [0, 2, 2, 0]) };
            observations.broker_group = "b".to_owned();
            observations.after.progress = vec![queue];
            diagnose(&observations).fix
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
        let mut observations = recorded();
        observations.before.progress.push(old());
        observations.after.progress.push(old());
        let found = diagnose(&observations);
        assert_eq!(found.problem, "consumers are running, but none receives from old");

        observations.after.clients[0].client_type = "REMOTING".to_owned();
        let found = diagnose(&observations);
        assert!(found.problem.contains("none makes progress in queue 0 of old"), "{found:?}");
        assert_eq!(found.fix, "raftmq message peek old --queue 0 --offset 700 --count 1");
    }

    #[test]
    fn no_progress_is_distinguished_from_filtered_messages() {
        let found = diagnose_after(|group| group.progress.clear());
        assert_eq!(found.fix, "raftmq topic list");
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1100, [0; 4])];
            let topic = "orders".to_owned();
            let expressions = vec!["nobodys".to_owned()];
            group.filters = vec![TopicFilters { topic, expressions }];
        });
        assert!(found.problem.contains("its filters do not match"), "{found:?}");
        assert!(found.evidence.contains(&"filters on orders: nobodys".to_owned()), "{found:?}");
    }

    #[test]
    fn missing_leader_is_diagnosed() {
        let broker_group =
            ClusterStatusResponse { voter_count: 3, ..ClusterStatusResponse::default() };
        let found =
            diagnose(&Observations { leaderless: Some(broker_group), ..Observations::default() });
        assert!(found.problem.contains("has no leader"), "{found:?}");
        assert_eq!(found.fix, "raftmq cluster status");
    }

    #[test]
    fn hung_consumers_are_diagnosed() {
        let found = diagnose_after(|group| group.progress = vec![queue(1100, [368, 32, 0, 0])]);
        assert!(found.problem.starts_with("its consumers have 32 messages and acknowledge none"));
    }

    #[test]
    fn rate_limit_and_full_disk_are_diagnosed() {
        let found = diagnose_after(|group| {
            group.group.as_mut().unwrap().settings_mut().receive_rate_max = Some(21)
        });
        assert_eq!(found.fix, "raftmq group update readers --max-receive-rate 42");
        let found = diagnose_after(|group| {
            group.block_reason = "the disk of node 1 is nearly full".to_owned()
        });
        assert!(found.problem.ends_with("the disk of node 1 is nearly full"), "{found:?}");
    }

    #[test]
    fn group_that_is_catching_up_is_not_diagnosed_as_stuck() {
        let found = diagnose_after(|group| group.progress = vec![queue(1100, [100, 32, 0, 0])]);
        assert_eq!(found.problem, "readers is catching up: about 1.6 s remaining");
        let found = diagnose_after(|group| group.progress = vec![queue(1100, [0; 4])]);
        assert_eq!(found.problem, "readers is not behind");
        let expired = |last_ms_ago| {
            diagnose_after(|group| {
                let topic = "orders".to_owned();
                group.progress = vec![queue(1100, [0; 4])];
                group.expired = vec![ExpiredMessages { topic, count: 7, last_ms_ago }];
            })
        };
        let found = expired(60_000);
        assert!(found.problem.contains("7 messages of orders were deleted"), "{found:?}");
        assert_eq!(found.fix, "raftmq topic describe orders");
        assert_eq!(expired(EXPIRY_REPORT_WINDOW_MS).problem, "readers is not behind");
        let found = diagnose_after(|group| {
            group.progress = vec![queue(1000, [300, 0, 0, 0])];
            group.clients = vec![client("a", true, 0)];
        });
        assert_eq!(found.problem, "consumers are running, but none receives from orders");
    }
}

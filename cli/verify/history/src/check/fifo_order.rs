//! Checks that the messages of a message group are delivered in send order, and that a message
//! group that is blocked by one of its in-flight messages does not block other message groups.
//!
//! **Order.** A producer sends the messages of a message group sequentially, so the send order is
//! the order of their first invocations. When a `receive` completes, every earlier message of the
//! message group must either precede the delivery in the same response or be consumed, meaning that
//! an acknowledgement or a dead-letter request has been invoked and was not rejected. A message
//! that is redelivered afterwards was not consumed, whatever the outcome of its acknowledgement.
//!
//! **Progress.** A message is *eligible* once its send is acknowledged and its predecessors were
//! successfully acknowledged or dead-lettered. It must then be delivered promptly. Waiting counts
//! only while a receive is pending that later succeeds, so busy consumers do not cause violations.
//! A receive that returns as many messages as it requested does not count, because it had no room
//! for another message.
//!
//! A lite topic is treated as a message group with a dedicated queue. Its messages are not eligible
//! until a client subscribes, and a blocked lite topic must not block others in the same parent
//! topic.
//!
//! Consumer groups without the FIFO flag in their `group` event consume concurrently and are not
//! checked.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::operation::{Operation, Outcome};
use super::view::{HistoryView, Positions, ReceiveOp};
use super::window::{RECOVERY_GRACE_NS, Window, is_fault_free, recovery_time};
use super::{Checker, Expectations, Finding};
use crate::event::{Action, Deletion, MessageKind};

/// The minimum time between two deliveries of a message for its message group to count as blocked.
const BLOCKED_NS_MIN: u64 = 4_000_000_000;
/// The assumed maximum duration of a receive that has no completion event.
const RECEIVE_NS_MAX: u64 = 10_000_000_000;
/// The time that a consumer needs to retry a receive whose response was lost.
const RECEIVE_RETRY_NS: u64 = 1_000_000_000;
/// The maximum time that an eligible message may wait. It is shorter than the invisible time of the
/// workloads' receives, so waiting for an unrelated message to expire exceeds it. A typical wait is
/// 100 ms.
const ELIGIBLE_WAIT_MS_MAX: u64 = 6000;

/// Checks that each message group is stored in order in a single queue, and that no message is
/// delivered before its predecessors are consumed. While no fault is active, an eligible message
/// must also be delivered within `ELIGIBLE_WAIT_MS_MAX`, even if other message groups are blocked.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::FifoOrder);
    let sequences = MessageSequence::from_history(view);
    let messages: usize = sequences.values().map(|sequence| sequence.messages.len()).sum();
    let positions = view.positions();
    for ((topic, message_group), sequence) in &sequences {
        check_storage_order(message_group, topic, sequence, positions, &mut report);
    }
    let mut eligible_while_blocked = 0;
    let fifo = view.groups().filter(|(.., fifo)| *fifo);
    let groups: BTreeSet<&str> = fifo.map(|(group, ..)| group).collect();
    for group in &groups {
        let consumed = ConsumptionTimes::for_group(view, group);
        check_delivery_order(view, group, &sequences, positions, &consumed, &mut report);
        if expect.records_faults {
            eligible_while_blocked += check_wait_times(
                view,
                expect,
                group,
                &sequences,
                positions,
                &consumed,
                &mut report,
            );
        }
    }
    if messages == 0 {
        report.unknown("no message has a message group");
    }
    if groups.is_empty() {
        report.unknown("no consumer group is FIFO");
    } else if expect.records_faults && eligible_while_blocked == 0 {
        report.unknown("no message was eligible while another message group was blocked");
    }
    let mut summary = format!("{messages} messages in {} message groups", sequences.len());
    if expect.records_faults {
        summary += &format!(", {eligible_while_blocked} eligible while another was blocked");
    }
    report.finish(summary)
}

/// A topic, paired with either a message group or a message value.
type TopicKey<'a> = (&'a str, &'a str);

/// The messages of a message group.
#[derive(Default)]
struct MessageSequence<'a> {
    /// The message values, in send order.
    messages: Vec<&'a str>,
    /// Whether the message group is a lite topic.
    is_lite: bool,
}

impl<'a> MessageSequence<'a> {
    fn from_history(view: &HistoryView<'a>) -> BTreeMap<TopicKey<'a>, Self> {
        let mut sequences: BTreeMap<TopicKey<'_>, MessageSequence<'_>> = BTreeMap::new();
        let mut sends: Vec<_> = view.messages.values().map(|message| message.send).collect();
        sends.sort_by_key(|send| send.operation.invoke.index);
        for send in sends {
            let (message_group, is_lite) = match send.kind {
                MessageKind::Fifo { message_group } => (message_group, false),
                MessageKind::Lite { lite_topic } => (lite_topic, true),
                _ => continue,
            };
            if view.is_topic_deleted(send.topic) {
                continue;
            }
            let sequence = sequences.entry((send.topic, message_group)).or_default();
            sequence.is_lite = is_lite;
            sequence.messages.push(send.value);
        }
        sequences
    }
}

impl MessageSequence<'_> {
    /// Returns the key shared by the message groups of a topic that could wrongly block each other:
    /// the queue ID, or one common key for all lite topics.
    fn blocking_key(&self, queue_id: u32) -> u32 {
        if self.is_lite { u32::MAX } else { queue_id }
    }
}

fn check_storage_order(
    message_group: &str,
    topic: &str,
    sequence: &MessageSequence<'_>,
    positions: &Positions<'_>,
    report: &mut FindingBuilder,
) {
    let stored = sequence
        .messages
        .iter()
        .filter_map(|value| Some((value, positions.get(&(topic, *value))?)));
    let stored: Vec<_> = stored.collect();
    for pair in stored.windows(2) {
        let (before, (before_position, event_index)) = pair[0];
        let (after, (after_position, other_event_index)) = pair[1];
        let relation = match before_position.queue_id == after_position.queue_id {
            false => "in a different queue from",
            true if after_position.offset < before_position.offset => "before",
            true => continue,
        };
        let text = format!(
            "message group {message_group}: {after} is stored {relation} {before}, which was sent \
             earlier: {after_position} and {before_position}"
        );
        report.violation(text, [*event_index, *other_event_index]);
    }
}

/// The times at which a consumer group consumed each message, keyed by topic and value.
struct ConsumptionTimes<'a> {
    /// The earliest invocation of an acknowledgement or dead-letter request that was not rejected.
    begun_ns: HashMap<TopicKey<'a>, u64>,
    /// The earliest successful completion of an acknowledgement or dead-letter request.
    ok_ns: HashMap<TopicKey<'a>, u64>,
    /// The latest invocation of a receive that returned the message.
    received_ns: HashMap<TopicKey<'a>, u64>,
}

impl<'a> ConsumptionTimes<'a> {
    fn for_group(view: &HistoryView<'a>, consumer_group: &str) -> Self {
        let begun_ns = HashMap::new();
        let ok_ns = HashMap::new();
        let received_ns = HashMap::new();
        let mut consumed = Self { begun_ns, ok_ns, received_ns };
        for ((_, topic, value), chain) in
            view.chains.iter().filter(|((group, ..), _)| *group == consumer_group)
        {
            let key = (*topic, *value);
            let completions =
                || chain.acks.iter().map(|ack| &ack.operation).chain(&chain.dead_letter_requests);
            consumed
                .begun_ns
                .extend(completions().map(Operation::invoke_ns).min().map(|ns| (key, ns)));
            consumed
                .ok_ns
                .extend(completions().filter_map(Operation::ok_ns).min().map(|ns| (key, ns)));
            let received_ns = chain.deliveries.iter().map(|delivery| delivery.invoke_ns).max();
            consumed.received_ns.extend(received_ns.map(|ns| (key, ns)));
        }
        // A message that was found in the dead-letter topic without any request to consume it was
        // moved there by the broker. The history does not record when, so assume the earliest time.
        let dead_letters = &view.dead_letters;
        for send in view
            .sends
            .iter()
            .filter(|send| dead_letters.contains_key(&(consumer_group, send.value)))
        {
            consumed.begun_ns.entry((send.topic, send.value)).or_insert(0);
        }
        // A deleted message stops blocking its successors at an unknown time too.
        for (key, reason) in &view.deleted {
            if *reason != Deletion::Consumed {
                consumed.begun_ns.entry(*key).or_insert(0);
            }
        }
        consumed
    }
}

fn check_delivery_order(
    view: &HistoryView<'_>,
    group: &str,
    sequences: &BTreeMap<TopicKey<'_>, MessageSequence<'_>>,
    positions: &Positions<'_>,
    consumed: &ConsumptionTimes<'_>,
    report: &mut FindingBuilder,
) {
    let mut sequence_indexes: HashMap<TopicKey<'_>, (&TopicKey<'_>, usize)> = HashMap::new();
    let mut unblocked_times: HashMap<&TopicKey<'_>, Vec<u64>> = HashMap::new();
    for (name, sequence) in sequences {
        let mut unblocked_ns = 0;
        let unblocked_times = unblocked_times.entry(name).or_default();
        for (sequence_index, value) in sequence.messages.iter().enumerate() {
            sequence_indexes.insert((name.0, value), (name, sequence_index));
            unblocked_times.push(unblocked_ns);
            // A message that was never observed in a queue cannot block its successors.
            if positions.contains_key(&(name.0, *value)) {
                unblocked_ns = unblocked_ns.max(earliest_consumed_ns(consumed, (name.0, value)));
            }
        }
    }
    for receive in view.receives.iter().filter(|receive| receive.group == group) {
        let Some(end) = receive.operation.end else { continue };
        let mut earlier_in_response: HashSet<&str> = HashSet::new();
        for delivery in receive.deliveries {
            if let Some((name, sequence_index)) =
                sequence_indexes.get(&(receive.topic, &*delivery.value))
            {
                let is_unblocked = unblocked_times[*name][*sequence_index] <= end.time_ns;
                let earlier = if is_unblocked {
                    &[][..]
                } else {
                    &sequences[*name].messages[..*sequence_index]
                };
                let blocker = earlier.iter().find(|value| {
                    positions.contains_key(&(receive.topic, **value))
                        && !earlier_in_response.contains(**value)
                        && earliest_consumed_ns(consumed, (receive.topic, value)) > end.time_ns
                });
                if let Some(blocker) = blocker {
                    let value = &delivery.value;
                    let attempt = delivery.attempt;
                    let message_group = name.1;
                    let text = format!(
                        "message group {message_group}, group {group}: {value} (attempt {attempt}) \
                         was delivered before its predecessor {blocker} was consumed"
                    );
                    let (_, event_index) = positions[&(receive.topic, *blocker)];
                    report.violation(text, receive.operation.event_indexes().chain([event_index]));
                }
            }
            earlier_in_response.insert(&delivery.value);
        }
    }
}

/// Returns the earliest time at which a message may have been consumed, or `u64::MAX` if it never
/// was. That is not before the last receive that returned the message was invoked.
fn earliest_consumed_ns(consumed: &ConsumptionTimes<'_>, message: TopicKey<'_>) -> u64 {
    let begun_ns = consumed.begun_ns.get(&message).copied().unwrap_or(u64::MAX);
    begun_ns.max(consumed.received_ns.get(&message).copied().unwrap_or(0))
}

/// Reports eligible messages that waited too long. Returns the number of messages whose wait began
/// while a message group other than their own, with the same `blocking_key`, was blocked. If there
/// are none, the run did not test whether message groups block each other.
fn check_wait_times(
    view: &HistoryView<'_>,
    expect: &Expectations,
    group: &str,
    sequences: &BTreeMap<TopicKey<'_>, MessageSequence<'_>>,
    positions: &Positions<'_>,
    consumed: &ConsumptionTimes<'_>,
    report: &mut FindingBuilder,
) -> usize {
    let mut eligible_while_blocked = 0;
    let receives = || view.receives.iter().filter(|receive| receive.group == group);
    let lost = receives().filter(|receive| receive.operation.outcome() == Outcome::Unknown);
    let lost: Vec<(u64, u64)> = lost.map(lost_response_interval).collect();
    let polling = PollingIntervals::new(receives().filter(|receive| !is_full_batch(receive)));
    let blocked = blocked_intervals(view, group, sequences, positions);
    let subscribed = subscription_times(view, group);
    let max_ns = ELIGIBLE_WAIT_MS_MAX * 1_000_000;
    // If the run allows latency some time to recover after a fault, such as an overload that leaves
    // a backlog, extend the grace period after each fault by that time.
    let overload_grace_ns = expect.latency_recovery_max_ms.unwrap_or(0).saturating_mul(1_000_000);
    let grace_ns = RECOVERY_GRACE_NS.saturating_add(overload_grace_ns);
    for (name, sequence) in sequences {
        let mut unblocked_ns =
            if sequence.is_lite { subscribed.get(name).copied().unwrap_or(u64::MAX) } else { 0 };
        for value in &sequence.messages {
            let key = (name.0, *value);
            let position = positions.get(&key);
            let eligible_ns = view.messages[&key].ok_ns.map(|ok_ns| unblocked_ns.max(ok_ns));
            let eligible_ns = eligible_ns.filter(|eligible_ns| *eligible_ns < u64::MAX);
            if position.is_some() {
                unblocked_ns =
                    unblocked_ns.max(consumed.ok_ns.get(&key).copied().unwrap_or(u64::MAX));
            }
            let chain = view.chains.get(&(group, name.0, *value));
            let first = chain.and_then(|chain| chain.deliveries.first());
            let first = first.filter(|delivery| delivery.attempt == 1);
            let (Some(eligible_ns), Some(first), Some((position, _))) =
                (eligible_ns, first, position)
            else {
                continue;
            };
            let wait = (eligible_ns, first.end_ns);
            let Some(wait_start_ns) = wait_start(&view.windows, wait, max_ns, grace_ns) else {
                continue;
            };
            let waited_ns = polling.time_ns(wait_start_ns, first.end_ns);
            // The deadline for the delivery, counting only time with a pending receive.
            let deadline_ns = polling.time_after_polling(wait_start_ns, max_ns);
            let interval = (wait_start_ns.min(first.end_ns), first.end_ns.min(deadline_ns));
            let response_lost =
                lost.iter().any(|(from, until)| *from < interval.1 && *until > interval.0);
            if response_lost || !is_fault_free(&view.windows, interval, grace_ns) {
                continue;
            }
            let wait_ms = ns_to_ms(waited_ns);
            let other_blocked = blocked
                .get(&(name.0, sequence.blocking_key(position.queue_id)))
                .into_iter()
                .flatten()
                .find(|blocked_group| {
                    blocked_group.message_group != name.1
                        && (blocked_group.from_ns..blocked_group.until_ns).contains(&wait_start_ns)
                });
            eligible_while_blocked += usize::from(other_blocked.is_some());
            if wait_ms > ELIGIBLE_WAIT_MS_MAX {
                let message_group = name.1;
                let suffix = other_blocked.map_or_else(String::new, |blocked_group| {
                    format!(", while message group {} was blocked", blocked_group.message_group)
                });
                let text = format!(
                    "message group {message_group}, group {group}: {value} waited {wait_ms} ms \
                     after becoming eligible, limit {ELIGIBLE_WAIT_MS_MAX} ms{suffix}"
                );
                report.violation(text, [first.event_index]);
            }
        }
    }
    eligible_while_blocked
}

/// Returns whether a receive returned as many messages as it requested. This shows that the
/// consumers have a backlog, not that the broker withholds a message. A batch whose requested size
/// is unknown is never full.
fn is_full_batch(receive: &ReceiveOp<'_>) -> bool {
    receive.batch_size.is_some_and(|size| receive.deliveries.len() >= size as usize)
}

/// The sorted, disjoint intervals during which at least one successful receive was pending.
struct PollingIntervals(Vec<(u64, u64)>);

impl PollingIntervals {
    fn new<'v>(receives: impl Iterator<Item = &'v ReceiveOp<'v>>) -> Self {
        let successful = receives.filter(|receive| receive.operation.outcome() == Outcome::Ok);
        let times = successful.filter_map(|receive| {
            Some((receive.operation.invoke_ns(), receive.operation.end?.time_ns))
        });
        let mut times: Vec<(u64, u64)> = times.collect();
        times.sort_unstable();
        let mut merged: Vec<(u64, u64)> = Vec::new();
        for (begin, end) in times {
            match merged.last_mut() {
                Some((_, until)) if begin <= *until => *until = end.max(*until),
                _ => merged.push((begin, end)),
            }
        }
        Self(merged)
    }

    /// Returns the total polling time between `from_ns` and `until_ns`.
    fn time_ns(&self, from_ns: u64, until_ns: u64) -> u64 {
        let first = self.0.partition_point(|(_, end)| *end <= from_ns);
        let overlapping = self.0[first..].iter().take_while(|(begin, _)| *begin < until_ns);
        overlapping
            .map(|(begin, end)| (*end).min(until_ns).saturating_sub((*begin).max(from_ns)))
            .sum()
    }

    /// Returns the time at which `length_ns` of polling has accumulated since `from_ns`, or
    /// `u64::MAX` if it never does.
    fn time_after_polling(&self, from_ns: u64, mut length_ns: u64) -> u64 {
        let first = self.0.partition_point(|(_, end)| *end <= from_ns);
        for (begin, end) in &self.0[first..] {
            let begin_ns = (*begin).max(from_ns);
            let polled_ns = end.saturating_sub(begin_ns);
            if polled_ns >= length_ns {
                return begin_ns.saturating_add(length_ns);
            }
            length_ns -= polled_ns;
        }
        u64::MAX
    }
}

/// Returns the time from which a message's wait is measured: the start of the first fault-free
/// period at or after `eligible_ns` that lasts for `max_ns` or until the delivery. Faults are
/// extended by `grace_ns`. Returns `None` if faults lasted until the delivery.
fn wait_start(
    windows: &[Window<'_>],
    (eligible_ns, delivered_ns): (u64, u64),
    max_ns: u64,
    grace_ns: u64,
) -> Option<u64> {
    let mut wait_start_ns = eligible_ns;
    loop {
        let until_ns = delivered_ns.min(wait_start_ns.saturating_add(max_ns));
        match recovery_time(windows, (wait_start_ns.min(delivered_ns), until_ns), grace_ns) {
            None => return Some(wait_start_ns),
            Some(recovered_ns) if recovered_ns >= delivered_ns => return None,
            Some(recovered_ns) => wait_start_ns = recovered_ns,
        }
    }
}

/// Returns the interval in which a receive with a lost response may have held a message, until a
/// retry of the receive returned it, still as attempt 1. Such a wait is not the broker's fault.
/// Without a retry, the message arrives as attempt 2, and its wait is not checked.
fn lost_response_interval(receive: &ReceiveOp<'_>) -> (u64, u64) {
    let begin_ns = receive.operation.invoke_ns();
    let end_ns = receive.operation.end.map(|end| end.time_ns.saturating_add(RECEIVE_RETRY_NS));
    (begin_ns, end_ns.unwrap_or_else(|| begin_ns.saturating_add(RECEIVE_NS_MAX)))
}

/// An interval in which a message group was blocked because one of its messages was in flight.
struct BlockedInterval<'a> {
    message_group: &'a str,
    from_ns: u64,
    until_ns: u64,
}

/// Returns the time of the consumer group's first successful subscription, keyed by topic and lite
/// topic.
fn subscription_times<'a>(view: &HistoryView<'a>, group_name: &str) -> HashMap<TopicKey<'a>, u64> {
    let mut first_ns = HashMap::new();
    for operation in &view.operations {
        let Action::Subscribe { group, topic, lite_topics } = operation.action() else { continue };
        if group != group_name {
            continue;
        }
        let Some(ok_ns) = operation.ok_ns() else { continue };
        for lite_topic in lite_topics {
            let first_ns = first_ns.entry((topic.as_str(), lite_topic.as_str())).or_insert(ok_ns);
            *first_ns = ok_ns.min(*first_ns);
        }
    }
    first_ns
}

/// Returns the intervals in which message groups were blocked, keyed by topic and
/// [`MessageSequence::blocking_key`].
fn blocked_intervals<'a>(
    view: &HistoryView<'a>,
    group: &str,
    sequences: &BTreeMap<TopicKey<'a>, MessageSequence<'a>>,
    positions: &Positions<'a>,
) -> HashMap<(&'a str, u32), Vec<BlockedInterval<'a>>> {
    let mut blocked: HashMap<(&str, u32), Vec<BlockedInterval<'_>>> = HashMap::new();
    for ((topic, message_group), sequence) in sequences {
        for value in &sequence.messages {
            let chain = view.chains.get(&(group, *topic, *value));
            let (Some(chain), Some((position, _))) = (chain, positions.get(&(*topic, *value)))
            else {
                continue;
            };
            let intervals =
                blocked.entry((*topic, sequence.blocking_key(position.queue_id))).or_default();
            for pair in chain.deliveries.windows(2) {
                let from_ns = pair[0].end_ns;
                let until_ns = pair[1].end_ns;
                if until_ns.saturating_sub(from_ns) >= BLOCKED_NS_MIN {
                    intervals.push(BlockedInterval { message_group, from_ns, until_ns });
                }
            }
        }
    }
    blocked
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::FifoOrder;
    use crate::event::{Action, Phase};

    /// Returns a history with three messages of message group `x` and one of `y`, all in one queue.
    fn sent() -> History {
        let mut history = History::new();
        history.group("g", 17, true);
        history.sent_fifo("x", "x1").sent_fifo("x", "x2").sent_fifo("x", "x3").sent_fifo("y", "y1");
        for (offset, value) in (0..).zip(["x1", "x2", "x3", "y1"]) {
            history.stored("n1", 0, offset, value);
        }
        history
    }

    #[test]
    fn sequential_or_batched_delivery_is_in_order() {
        let mut history = sent();
        history.received("g", &[("x1", 1), ("y1", 1)], 10_000).acked("g", "x1", 1);
        history.received("g", &[("x2", 1), ("x3", 1)], 10_000);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn delivery_while_predecessor_is_in_flight_is_a_violation() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).received("g", &[("x2", 1)], 10_000);
        let text = "message group x, group g: x2 (attempt 1) was delivered before its predecessor \
                    x1 was consumed";
        assert_eq!(history.violation_texts(FifoOrder), [text]);
        // A consumer group that is not FIFO may receive out of order.
        let mut history = sent();
        history.received("h", &[("x1", 1)], 10_000).received("h", &[("x2", 1)], 10_000);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn unknown_ack_may_unblock_the_message_group() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).ack_begins(4, "g", "x1", 1);
        history.ack_ends(4, Phase::Unknown, "g", "x1", 1).received("g", &[("x2", 1)], 10);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
        // The redelivery proves that the acknowledgement had no effect.
        history.at(5_000).received("g", &[("x1", 2)], 10);
        assert_eq!(history.violation_texts(FifoOrder).len(), 1);
    }

    #[test]
    fn rejected_ack_does_not_unblock_the_message_group() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).ack_begins(4, "g", "x1", 1);
        history.ack_ends(4, Phase::Fail, "g", "x1", 1).received("g", &[("x2", 1)], 10);
        assert_eq!(history.violation_texts(FifoOrder).len(), 1);
    }

    #[test]
    fn out_of_order_redelivery_is_a_violation() {
        let mut history = sent();
        history.received("g", &[("x1", 1), ("x2", 1)], 10);
        history.at(5_000).received("g", &[("x2", 2)], 10);
        assert_eq!(history.violation_texts(FifoOrder).len(), 1);
        let mut history = sent();
        history.received("g", &[("x1", 1), ("x2", 1)], 10);
        history.at(5_000).received("g", &[("x1", 2), ("x2", 2)], 10);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
        // The order is also checked within one response.
        let mut history = sent();
        history.received("g", &[("x2", 1), ("x1", 1)], 10);
        assert_eq!(history.violation_texts(FifoOrder).len(), 1);
    }

    #[test]
    fn dead_lettered_message_does_not_block_successors() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).dead_lettered("g", "x1", 1).received(
            "g",
            &[("x2", 1)],
            10,
        );
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).received("g", &[("x2", 1)], 10);
        history.stored_in("%DLQ%g", "n1", 0, 0, "x1");
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn message_group_must_be_stored_in_order_in_one_queue() {
        let mut history = History::new();
        history.group("g", 17, true).sent_fifo("x", "x1").sent_fifo("x", "x2").sent_fifo("x", "x3");
        history.stored("n1", 0, 5, "x1").stored("n1", 0, 4, "x2").stored("n1", 1, 9, "x3");
        let texts = history.violation_texts(FifoOrder);
        assert!(texts[0].starts_with("message group x: x2 is stored before x1"), "{texts:?}");
        assert!(texts[1].starts_with("message group x: x3 is stored in a different queue from x2"));
    }

    #[test]
    fn unstored_message_does_not_block_successors() {
        let mut history = History::new();
        history.group("g", 17, true).fifo_send_begins(1, "x", "x1").sent_fifo("x", "x2");
        history.stored("n1", 0, 0, "x2").received("g", &[("x2", 1)], 10);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn blocked_message_group_must_not_block_others() {
        let waiting = |poll_start_ms: u64, until_ms: u64| {
            let mut history = sent();
            history.received("g", &[("x1", 1)], 10_000).at(2_000).sent_fifo("y", "y2");
            history.received("g", &[("y1", 1)], 10_000).acked("g", "y1", 1);
            history.stored("n1", 0, 4, "y2").at(poll_start_ms).receive_begins(7, "g");
            history.at(until_ms).receive_ends(7, "g", &[], 0);
            history.received("g", &[("y2", 1)], 10_000);
            history.at(until_ms + 10_000).received("g", &[("x1", 2)], 10_000);
            history.check(FifoOrder)
        };
        assert_eq!(waiting(2_100, 2_500).verdict, Verdict::Pass);
        assert_eq!(waiting(12_000, 15_000).verdict, Verdict::Pass, "no receive was pending");
        let finding = waiting(2_100, 15_000);
        let text = "message group y, group g: y2 waited 12901 ms after becoming eligible, limit \
                    6000 ms, while message group x was blocked";
        assert_eq!(finding.violations[0].text, text);
    }

    #[test]
    fn short_batch_withholds_a_message_but_full_batch_does_not() {
        // A receive is pending for 10 s and returns four messages, but not the eligible `y1`.
        let violations = |requested: Option<u32>| {
            let mut history = sent();
            history.sent_fifo("x", "x4").stored("n1", 0, 4, "x4");
            history.at(1_000).receive_begins(7, "g").at(11_000);
            history.receive_ends(7, "g", &[("x1", 1), ("x2", 1), ("x3", 1), ("x4", 1)], 10_000);
            history.received("g", &[("y1", 1)], 10_000);
            for event in &mut history.events {
                if let Action::Receive { batch_size, .. } = &mut event.action {
                    *batch_size = requested;
                }
            }
            history.violation_texts(FifoOrder)
        };
        assert_eq!(violations(Some(4)), [""; 0]);
        // With five messages requested, the batch of four is not full, so the wait counts.
        let withheld = "message group y, group g: y1 waited 10001 ms after becoming eligible, \
                        limit 6000 ms";
        assert!(violations(Some(5)).iter().any(|text| text == withheld));
        assert_eq!(violations(None), violations(Some(5)));
    }

    #[test]
    fn delay_from_fault_or_lost_response_is_ignored() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).fault_begins("kill", "n1");
        history.at(20_000).fault_ends("kill", "n1", true).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
        // A delivery 12 s after the fault is not a violation either, as no receive was pending.
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).fault_begins("kill", "n1");
        history.at(20_000).fault_ends("kill", "n1", true);
        history.at(32_000).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
        let mut history = sent();
        history.at(5_000).receive_begins(8, "g").at(12_000).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.violation_texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn wait_time_is_measured_again_after_recovery() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).fault_begins("kill", "n1");
        history.at(20_000).fault_ends("kill", "n1", true).receive_begins(7, "g");
        // A later fault does not excuse a delivery that was overdue before the fault began.
        history.at(34_000).fault_begins("kill", "n2").at(36_000).fault_ends("kill", "n2", true);
        history.receive_ends(7, "g", &[], 0).at(37_000).received("g", &[("y1", 1)], 10_000);
        let texts = history.violation_texts(FifoOrder);
        assert!(texts[0].starts_with("message group y, group g: y1 waited 11"), "{texts:?}");
        assert_eq!(texts.len(), 1);
    }
}

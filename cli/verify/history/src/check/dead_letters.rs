//! Checks that an unacknowledged message is delivered as many times as its group allows before it
//! is dead-lettered.
//!
//! The attempt limits come from the `group` events of the recorded history, in which a message is
//! identified by its value (a unique body). A consumer may also dead-letter a message early with a
//! `dead_letter` operation.
//!
//! An attempt can be used up without appearing in the history. This happens if the response to a
//! `receive` is lost on its way to the client, or between brokers, in which case the forwarding
//! broker retries with the next leader and the receive still succeeds.
//!
//! The `lost` checker verifies that every message is either acknowledged or dead-lettered, and the
//! `duplicate` checker that each dead letter is stored once.

use std::collections::{BTreeMap, HashMap};

use super::chain::{DeliveryChain, TimedDelivery};
use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::operation::Outcome;
use super::view::HistoryView;
use super::window::{RECOVERY_GRACE_NS, is_fault_free};
use super::{Checker, Finding};

/// Checks that no delivery exceeds the attempt limit of its group, and that each dead letter used
/// all attempts and was not acknowledged within its invisible time.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::DeadLetters);
    let groups: BTreeMap<&str, u32> = view.groups().map(|(name, max, _)| (name, max)).collect();
    let mut dead_letter_count = 0;
    let mut messages = 0;
    for (group, max_attempts) in &groups {
        let group = Group::new(view, group, *max_attempts);
        dead_letter_count += group.dead_letters.len();
        messages += group.chains.values().filter(|chain| !chain.deliveries.is_empty()).count();
        group.check_attempt_limit(&mut report);
        group.check_dead_letters(&mut report);
    }
    if dead_letter_count == 0 {
        report.unknown("no message was dead-lettered");
    }
    if view.drained().is_none() {
        report.unknown("the final read is incomplete");
    }
    report.finish(format!(
        "{dead_letter_count} dead letters of {messages} messages that were delivered in {} groups",
        groups.len()
    ))
}

/// The maximum time between consecutive deliveries of a message. It exceeds the invisible times in
/// these workloads.
const REDELIVERY_INTERVAL_NS_MAX: u64 = 25_000_000_000;

/// The deliveries and dead letters of one consumer group.
struct Group<'v> {
    name: &'v str,
    max_attempts: u32,
    /// The operations on each message, keyed by topic and value.
    chains: BTreeMap<(&'v str, &'v str), &'v DeliveryChain<'v>>,
    /// The history index of the first event that shows each dead letter on a replica, keyed by
    /// value.
    dead_letters: BTreeMap<&'v str, u64>,
    /// The topic to which each value was sent.
    topics: HashMap<&'v str, &'v str>,
    /// The start and end times of the receives whose response may have been lost: those with an
    /// unknown outcome, and those during or shortly after a fault.
    lost_response_intervals: Vec<(u64, u64)>,
}

impl<'v> Group<'v> {
    fn new(view: &'v HistoryView<'v>, name: &'v str, max_attempts: u32) -> Self {
        let chains = view.chains.iter().filter(|((group, ..), _)| *group == name);
        let dead_letters = view.dead_letters.iter().filter(|((group, _), _)| *group == name);
        let mut group = Self {
            name,
            max_attempts,
            chains: chains.map(|((_, topic, value), chain)| ((*topic, *value), chain)).collect(),
            dead_letters: dead_letters
                .map(|((_, value), event_index)| (*value, *event_index))
                .collect(),
            topics: view.sends.iter().map(|send| (send.value, send.topic)).collect(),
            lost_response_intervals: Vec::new(),
        };
        for receive in view.receives.iter().filter(|receive| receive.group == name) {
            let begin_ns = receive.operation.invoke_ns();
            let end_ns = receive.operation.end.map_or(u64::MAX, |end| end.time_ns);
            let is_unknown = receive.operation.outcome() == Outcome::Unknown;
            if is_unknown || !is_fault_free(&view.windows, (begin_ns, end_ns), RECOVERY_GRACE_NS) {
                group.lost_response_intervals.push((begin_ns, end_ns));
            }
        }
        group
    }

    fn check_attempt_limit(&self, report: &mut FindingBuilder) {
        let name = self.name;
        let max = self.max_attempts;
        for ((topic, value), chain) in &self.chains {
            if let Some(excess) = chain.deliveries.iter().find(|delivery| delivery.attempt > max) {
                let attempt = excess.attempt;
                let text = format!(
                    "{value} of topic {topic} in group {name}: attempt {attempt}, limit {max}"
                );
                report.violation(text, [excess.event_index]);
            }
        }
    }

    fn check_dead_letters(&self, report: &mut FindingBuilder) {
        for (value, event_index) in &self.dead_letters {
            let Some(topic) = self.topics.get(value) else { continue };
            let subject = format!("{value}, a dead letter of group {}", self.name);
            self.check_cause(&subject, &(topic, value), *event_index, report);
        }
    }

    /// Checks that a dead letter was not acknowledged in time, and that it either used all attempts
    /// or was dead-lettered on request.
    fn check_cause(
        &self,
        subject: &str,
        key: &(&str, &str),
        event_index: u64,
        report: &mut FindingBuilder,
    ) {
        let chain = self.chains.get(key);
        for ack in chain.into_iter().flat_map(|chain| &chain.acks) {
            if let Some(ok_ns) = ack.operation.ok_ns()
                && let Some(delivery) =
                    chain.and_then(|chain| chain.in_flight_at(ack.attempt, ok_ns))
            {
                let text = format!("{subject}, was acknowledged at {} ms", ns_to_ms(ok_ns));
                let event_indexes = [delivery.event_index, ack.operation.invoke.index, event_index];
                report.violation(text, event_indexes);
            }
        }
        if chain.is_some_and(|chain| !chain.dead_letter_requests.is_empty()) {
            return;
        }
        let deliveries = chain.map_or(&[][..], |chain| chain.deliveries.as_slice());
        let seen = deliveries.last().map_or(0, |delivery| delivery.attempt);
        let last_begin_ns = deliveries.last().map_or(0, |delivery| delivery.invoke_ns);
        let next_ns = last_begin_ns.saturating_add(REDELIVERY_INTERVAL_NS_MAX);
        let may_have_missed_attempts = self
            .lost_response_intervals
            .iter()
            .any(|(from, until)| *from < next_ns && *until > last_begin_ns);
        if seen < self.max_attempts && !may_have_missed_attempts {
            let max = self.max_attempts;
            let text = format!("{subject}, was delivered only {seen} of {max} times");
            let event_indexes = deliveries.iter().map(|delivery| delivery.event_index);
            report.violation(text, event_indexes.chain([event_index]));
        }
    }
}

impl<'a> DeliveryChain<'a> {
    /// Returns the delivery with this attempt number if it was definitely in flight at `time_ns`.
    fn in_flight_at(&self, attempt: u32, time_ns: u64) -> Option<&TimedDelivery<'a>> {
        let delivery = self.deliveries.iter().find(|delivery| delivery.attempt == attempt)?;
        let invisible_ns = delivery.invisible_ms.saturating_mul(1_000_000);
        let changes = self.changes.iter().filter(|change| change.attempt == attempt);
        // A change may have shortened the invisible time at any point after its invocation.
        let is_changed = changes.map(|change| change.operation.invoke_ns()).any(|ns| ns <= time_ns);
        (!is_changed && time_ns < delivery.invoke_ns.saturating_add(invisible_ns))
            .then_some(delivery)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::Checker::DeadLetters;

    /// Returns a history in which a message is dead-lettered after `attempts` deliveries to a group
    /// that allows two.
    fn dead_lettered_after(attempts: u32) -> History {
        let mut history = History::new();
        history.group("g", 2, false).sent_at("a", 0);
        for attempt in 1..=attempts {
            history.at(u64::from(attempt) * 20_000).received("g", &[("a", attempt)], 10_000);
        }
        history.mark("drained").stored_in("%DLQ%g", "n1", 0, 0, "a").mark("end");
        history
    }

    #[test]
    fn delivery_beyond_attempt_limit_is_a_violation() {
        let text = "a of topic t in group g: attempt 3, limit 2";
        assert_eq!(dead_lettered_after(3).violation_texts(DeadLetters), [text]);
    }

    #[test]
    fn dead_letter_must_have_used_all_attempts() {
        let text = "a, a dead letter of group g, was delivered only 1 of 2 times";
        assert_eq!(dead_lettered_after(1).violation_texts(DeadLetters), [text]);
        let mut history = History::new();
        history.group("g", 2, false).sent_at("a", 0).received("g", &[("a", 1)], 10);
        // A receive that never completed may have used up the second attempt.
        history.at(1_000).receive_begins(8, "g").mark("drained");
        history.stored_in("%DLQ%g", "n1", 0, 0, "a").mark("end");
        assert_eq!(history.violation_texts(DeadLetters), [""; 0]);
        // The response may also be lost between brokers when a leader dies. That explains a missing
        // attempt only if the fault is close to the last delivery.
        for (at_ms, is_excused) in [(5_000, true), (60_000, false)] {
            let mut history = dead_lettered_after(1);
            let end = history.events.split_off(history.events.len() - 3);
            history.at(at_ms + 15_000).receive_begins(8, "g").fault_begins("kill", "n1");
            history.fault_ends("kill", "n1", true).receive_ends(8, "g", &[], 10);
            history.events.extend(end);
            assert_eq!(history.violation_texts(DeadLetters).is_empty(), is_excused, "{at_ms}");
        }
        // A consumer may dead-letter the message early.
        let mut history = History::new();
        history.group("g", 2, false).sent_at("a", 0).received("g", &[("a", 1)], 10);
        history.dead_lettered("g", "a", 1).mark("drained");
        history.stored_in("%DLQ%g", "n1", 0, 0, "a").mark("end");
        assert_eq!(history.violation_texts(DeadLetters), [""; 0]);
    }

    #[test]
    fn message_acked_in_time_must_not_be_dead_lettered() {
        let acked_at = |at_ms: u64| {
            let mut history = dead_lettered_after(2);
            let end = history.events.split_off(history.events.len() - 3);
            history.at(at_ms).acked("g", "a", 2);
            history.events.extend(end);
            for (index, event) in (0..).zip(&mut history.events) {
                event.index = index;
            }
            history.violation_texts(DeadLetters)
        };
        let text = "a, a dead letter of group g, was acknowledged at 45001 ms";
        assert_eq!(acked_at(45_000), [text]);
        // The invisible time had already expired.
        assert_eq!(acked_at(55_000), [""; 0]);
    }
}

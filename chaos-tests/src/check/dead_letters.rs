//! Checks that an unacknowledged message is delivered as many times as its group allows before it
//! is dead-lettered.
//!
//! The attempt limits come from the `group` events. A consumer may also dead-letter a message early
//! with a `dead_letter` operation.
//!
//! An attempt can be used up without appearing in the history. This happens if the response to a
//! `receive` is lost on its way to the client, or between brokers, in which case the forwarding
//! broker retries with the next leader and the receive still succeeds.
//!
//! The `lost` checker verifies that unacknowledged messages are dead-lettered, and the `duplicate`
//! checker that each dead letter is stored once.

use std::collections::{BTreeMap, HashMap};

use super::chain::{Chain, Handed};
use super::judge::{Judge, ms};
use super::operation::Outcome;
use super::view::View;
use super::window::{SETTLING_NS, is_calm};
use super::{Checker, Finding};

/// Checks that no delivery exceeds the attempt limit of its group, and that each dead letter used
/// all attempts and was not acknowledged within its invisible time.
pub fn check(view: &View<'_>) -> Finding {
    let mut judge = Judge::new(Checker::DeadLetters);
    let groups: BTreeMap<&str, u32> = view.groups().map(|(name, max, _)| (name, max)).collect();
    let (mut letters, mut messages) = (0, 0);
    for (group, max_attempts) in &groups {
        let group = Group::of(view, group, *max_attempts);
        letters += group.letters.len();
        messages += group.chains.values().filter(|chain| !chain.handed.is_empty()).count();
        group.judge_attempts(&mut judge);
        group.judge_letters(&mut judge);
    }
    if letters == 0 {
        judge.unknown("no message was dead-lettered");
    }
    if view.drained().is_none() {
        judge.unknown("the final read is incomplete");
    }
    judge.finish(format!(
        "{letters} dead letters of {messages} messages that were delivered in {} groups",
        groups.len()
    ))
}

/// The maximum time between consecutive deliveries of a message. It exceeds the invisible times in
/// these workloads.
const NEXT_NS_MAX: u64 = 25_000_000_000;

/// The deliveries and dead letters of one consumer group.
struct Group<'v> {
    name: &'v str,
    max_attempts: u32,
    /// The operations on each message, keyed by topic and value.
    chains: BTreeMap<(&'v str, &'v str), &'v Chain<'v>>,
    /// The index of the first `stored` event of each dead letter, keyed by value.
    letters: BTreeMap<&'v str, u64>,
    /// The topic to which each value was sent.
    topics: HashMap<&'v str, &'v str>,
    /// The intervals of receives that may have used up attempts without returning the messages.
    lost_ns: Vec<(u64, u64)>,
}

impl<'v> Group<'v> {
    fn of(view: &'v View<'v>, name: &'v str, max_attempts: u32) -> Self {
        let own = view.chains.iter().filter(|((group, ..), _)| *group == name);
        let letters = view.dead_letters.iter().filter(|((group, _), _)| *group == name);
        let mut group = Self {
            name,
            max_attempts,
            chains: own.map(|((_, topic, value), chain)| ((*topic, *value), chain)).collect(),
            letters: letters.map(|((_, value), line)| (*value, *line)).collect(),
            topics: view.sends.iter().map(|send| (send.value, send.topic)).collect(),
            lost_ns: Vec::new(),
        };
        for receive in view.receives.iter().filter(|receive| receive.group == name) {
            let begin_ns = receive.operation.invoke_ns();
            let end_ns = receive.operation.end.map_or(u64::MAX, |end| end.time_ns);
            let is_unknown = receive.operation.outcome() == Outcome::Unknown;
            if is_unknown || !is_calm(&view.windows, (begin_ns, end_ns), SETTLING_NS) {
                group.lost_ns.push((begin_ns, end_ns));
            }
        }
        group
    }

    fn judge_attempts(&self, judge: &mut Judge) {
        let (name, max) = (self.name, self.max_attempts);
        for ((topic, value), chain) in &self.chains {
            if let Some(beyond) = chain.handed.iter().find(|handed| handed.attempt > max) {
                let attempt = beyond.attempt;
                let text = format!(
                    "{value} of topic {topic} in group {name}: attempt {attempt}, limit {max}"
                );
                judge.violation(text, [beyond.line]);
            }
        }
    }

    fn judge_letters(&self, judge: &mut Judge) {
        for (value, line) in &self.letters {
            let Some(topic) = self.topics.get(value) else { continue };
            let who = format!("{value}, a dead letter of group {}", self.name);
            self.judge_cause(&who, &(topic, value), *line, judge);
        }
    }

    /// Checks that a dead letter was not acknowledged in time, and that it either used all attempts
    /// or was dead-lettered on request.
    fn judge_cause(&self, who: &str, key: &(&str, &str), line: u64, judge: &mut Judge) {
        let chain = self.chains.get(key);
        for ack in chain.into_iter().flat_map(|chain| &chain.acks) {
            if let Some(ok_ns) = ack.operation.ok_ns()
                && let Some(handed) = chain.and_then(|chain| chain.held_at(ack.attempt, ok_ns))
            {
                let text = format!("{who}, was acknowledged at {} ms", ms(ok_ns));
                let lines = [handed.line, ack.operation.invoke.index, line];
                judge.violation(text, lines);
            }
        }
        if chain.is_some_and(|chain| !chain.given_up.is_empty()) {
            return;
        }
        let handed = chain.map_or(&[][..], |chain| chain.handed.as_slice());
        let seen = handed.last().map_or(0, |handed| handed.attempt);
        let last_begin_ns = handed.last().map_or(0, |handed| handed.invoke_ns);
        let next_ns = last_begin_ns.saturating_add(NEXT_NS_MAX);
        let may_have_seen_less =
            self.lost_ns.iter().any(|(from, until)| *from < next_ns && *until > last_begin_ns);
        if seen < self.max_attempts && !may_have_seen_less {
            let max = self.max_attempts;
            let text = format!("{who}, was delivered only {seen} of {max} times");
            let lines = handed.iter().map(|handed| handed.line);
            judge.violation(text, lines.chain([line]));
        }
    }
}

impl<'a> Chain<'a> {
    /// Returns the delivery with this attempt number if it was definitely in flight at `time_ns`.
    fn held_at(&self, attempt: u32, time_ns: u64) -> Option<&Handed<'a>> {
        let handed = self.handed.iter().find(|handed| handed.attempt == attempt)?;
        let invisible_ns = handed.invisible_ms.saturating_mul(1_000_000);
        let changes = self.changes.iter().filter(|change| change.attempt == attempt);
        // A change may have shortened the invisible time at any point after its invocation.
        let is_changed = changes.map(|change| change.operation.invoke_ns()).any(|ns| ns <= time_ns);
        (!is_changed && time_ns < handed.invoke_ns.saturating_add(invisible_ns)).then_some(handed)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::Checker::DeadLetters;

    /// Returns a history in which a message is dead-lettered after `attempts` deliveries to a group
    /// that allows two.
    fn dead(attempts: u32) -> History {
        let mut history = History::new();
        history.group("g", 2, false).sent_at("a", 0);
        for attempt in 1..=attempts {
            history.at(u64::from(attempt) * 20_000).received("g", &[("a", attempt)], 10_000);
        }
        history.mark("drained").stored_in("%DLQ%g", "n1", 0, 0, "a").mark("end");
        history
    }

    #[test]
    fn no_delivery_goes_beyond_the_attempts() {
        let text = "a of topic t in group g: attempt 3, limit 2";
        assert_eq!(dead(3).texts(DeadLetters), [text]);
    }

    #[test]
    fn a_dead_letter_had_all_its_attempts() {
        let text = "a, a dead letter of group g, was delivered only 1 of 2 times";
        assert_eq!(dead(1).texts(DeadLetters), [text]);
        let mut history = History::new();
        history.group("g", 2, false).sent_at("a", 0).received("g", &[("a", 1)], 10);
        // A receive that never completed may have used up the second attempt.
        history.at(1_000).receive_begins(8, "g").mark("drained");
        history.stored_in("%DLQ%g", "n1", 0, 0, "a").mark("end");
        assert_eq!(history.texts(DeadLetters), [""; 0]);
        // The response may also be lost between brokers when a leader dies, but only a fault close
        // to the last delivery is an excuse.
        for (at_ms, is_excused) in [(5_000, true), (60_000, false)] {
            let mut history = dead(1);
            let end = history.events.split_off(history.events.len() - 3);
            history.at(at_ms + 15_000).receive_begins(8, "g").fault_begins("kill", "n1");
            history.fault_ends("kill", "n1", true).receive_ends(8, "g", &[], 10);
            history.events.extend(end);
            assert_eq!(history.texts(DeadLetters).is_empty(), is_excused, "{at_ms}");
        }
        // A consumer may dead-letter the message early.
        let mut history = History::new();
        history.group("g", 2, false).sent_at("a", 0).received("g", &[("a", 1)], 10);
        history.gave_up("g", "a", 1).mark("drained");
        history.stored_in("%DLQ%g", "n1", 0, 0, "a").mark("end");
        assert_eq!(history.texts(DeadLetters), [""; 0]);
    }

    #[test]
    fn what_was_acknowledged_in_time_is_no_dead_letter() {
        let acked_at = |at_ms: u64| {
            let mut history = dead(2);
            let end = history.events.split_off(history.events.len() - 3);
            history.at(at_ms).acked("g", "a", 2);
            history.events.extend(end);
            for (index, event) in (0..).zip(&mut history.events) {
                event.index = index;
            }
            history.texts(DeadLetters)
        };
        let text = "a, a dead letter of group g, was acknowledged at 45001 ms";
        assert_eq!(acked_at(45_000), [text]);
        // The invisible time had already expired.
        assert_eq!(acked_at(55_000), [""; 0]);
    }
}

//! Checks that no message is stored twice or redelivered without cause.
//!
//! A retried send has the same message ID, so the broker must store the message once. A dead letter
//! is a copy in another topic and is counted separately. A retried receive with the same attempt ID
//! may return the same deliveries again.
//!
//! The broker decides on a delivery at some point between the invocation and the completion of the
//! `receive`, so the checker reports only definite violations:
//!
//! - A redelivery is too early if its receive completed before the earliest possible end of the
//!   previous invisible time. A change of that time counts from the change's invocation at the
//!   earliest, and a change with an unknown outcome may or may not have taken effect.
//! - A delivery follows an acknowledgement if its receive was invoked after the acknowledgement
//!   completed, or if its attempt is higher than every acknowledged attempt.

use std::collections::{HashMap, HashSet};

use super::chain::{Ack, Chain, Handed, Key};
use super::judge::{Judge, ms};
use super::operation::Outcome;
use super::view::{MessagePosition, View, dead_letters_of};
use super::{Checker, Expectations, Finding};

/// Checks that no value or message ID is stored at two positions, that no invisible or acknowledged
/// message is delivered, and that attempt numbers increase.
///
/// The invisible time of a `receive` with an `invisible_ms` of 0 is unknown and is not checked.
pub fn check(view: &View<'_>, expect: &Expectations) -> Finding {
    let mut judge = Judge::new(Checker::Duplicate);
    let stored = stored_twice(view, &mut judge);
    let (mut delivered, mut again) = (0, 0);
    for (key, chain) in &view.chains {
        // A deleted group or topic loses its consumption state when it is re-created.
        if view.is_group_deleted(key.0) || view.is_topic_deleted(key.1) {
            continue;
        }
        delivered += chain.handed.len();
        again += chain.handed.len().saturating_sub(1);
        chain.judge(key, expect.clock_slack_ms.saturating_mul(1_000_000), &mut judge);
    }
    if stored == 0 && delivered == 0 {
        judge.unknown("nothing was stored or received");
    }
    judge.finish(format!("{stored} stored values, {delivered} deliveries, {again} redeliveries"))
}

/// The positions at which each value or message ID was observed, each with an event index. The
/// first part of the key is the dead-letter group or `""`, because a dead letter is legitimately in
/// two topics.
type Places<'a> = HashMap<(&'a str, &'a str), Vec<(MessagePosition<'a>, u64)>>;

/// Reports values and message IDs that are stored at several positions. Returns the number of
/// values with a known position.
fn stored_twice(view: &View<'_>, judge: &mut Judge) -> usize {
    let (mut values, mut ids) = (Places::new(), Places::new());
    for seen in view.sightings() {
        let kind = dead_letters_of(seen.place.topic).unwrap_or_default();
        for (all, what) in [(&mut values, seen.value), (&mut ids, seen.message_id)] {
            // Some clients do not expose message IDs.
            if what.is_empty() {
                continue;
            }
            let places = all.entry((kind, what)).or_default();
            if !places.iter().any(|(place, _)| *place == seen.place) {
                places.push((seen.place, seen.line));
            }
        }
    }
    let count = values.len();
    let mut told = HashSet::new();
    for (value, names, lines) in twice(values) {
        judge.violation(format!("{value} is stored at {names}"), lines);
        told.insert(names);
    }
    for (id, names, lines) in twice(ids) {
        if !told.contains(&names) {
            judge.violation(format!("message ID {id} is stored at {names}"), lines);
        }
    }
    count
}

/// Returns each key that has several positions, with the formatted positions and the event indexes.
fn twice<'a>(all: Places<'a>) -> impl Iterator<Item = (&'a str, String, Vec<u64>)> {
    let twice = all.into_iter().filter(|(_, places)| places.len() > 1);
    twice.map(|((_, what), places)| {
        let names: Vec<String> = places.iter().map(|(place, _)| place.to_string()).collect();
        let lines: Vec<u64> = places.into_iter().map(|(_, line)| line).collect();
        (what, names.join(" and "), lines)
    })
}

impl<'a> Chain<'a> {
    fn judge(&self, key: &Key<'_>, slack_ns: u64, judge: &mut Judge) {
        let (group, topic, value) = key;
        let who = format!("{value} of topic {topic} in group {group}");
        let mut latest = self.handed.first();
        for pair in self.handed.windows(2) {
            let (before, handed) = (&pair[0], &pair[1]);
            latest = latest.into_iter().chain([before]).max_by_key(|one| one.invoke_ns);
            let going_back = latest.filter(|latest| latest.invoke_ns > handed.end_ns);
            let (what, before) = match (self.wrong_after(before, handed, slack_ns), going_back) {
                (_, Some(latest)) => {
                    let (later, earlier) = (handed.attempt, latest.attempt);
                    (format!("attempt {later} came before attempt {earlier}"), latest)
                }
                (Some(what), None) => (what, before),
                (None, None) => continue,
            };
            judge.violation(format!("{who}: {what}"), [before.line, handed.line]);
        }
        for (handed, ack) in self.old_receipts() {
            let (attempt, acked) = (handed.attempt, ack.attempt);
            let text = format!(
                "{who}: the receipt handle of attempt {acked} was accepted for attempt {attempt}"
            );
            judge.violation(text, ack.operation.lines().chain([handed.line]));
        }
        for (handed, ack) in self.after_acks() {
            let (attempt, acked) = (handed.attempt, ack.attempt);
            let text = format!("{who}: attempt {attempt} came after the ack of attempt {acked}");
            judge.violation(text, ack.operation.lines().chain([handed.line]));
        }
    }

    /// Describes the violation, if any, between a delivery and the preceding delivery `before`.
    fn wrong_after(
        &self,
        before: &Handed<'_>,
        handed: &Handed<'_>,
        slack_ns: u64,
    ) -> Option<String> {
        let attempt = handed.attempt;
        if before.attempt == attempt
            && before.attempt_id.is_some_and(|id| Some(id) == handed.attempt_id)
        {
            return None;
        }
        if before.attempt == attempt {
            return Some(format!("attempt {attempt} was delivered twice"));
        }
        let (visible_ns, invisible_ms) = self.visible_again(before)?;
        let early_ns = visible_ns.saturating_sub(handed.end_ns).saturating_sub(slack_ns);
        (early_ns > 0).then(|| {
            let (early_ms, before) = (ms(visible_ns - handed.end_ns), before.attempt);
            format!(
                "attempt {attempt} came {early_ms} ms before the {invisible_ms} ms invisible time \
                 of attempt {before} expired"
            )
        })
    }

    /// Returns the earliest time at which a delivered message became visible again, and the
    /// invisible time in milliseconds that applied. Returns `None` if the invisible time is
    /// unknown.
    fn visible_again(&self, handed: &Handed<'_>) -> Option<(u64, u64)> {
        let until = |begin_ns: u64, invisible_ms: u64| {
            (begin_ns.saturating_add(invisible_ms.saturating_mul(1_000_000)), invisible_ms)
        };
        let known = handed.invisible_ms > 0;
        let mut visible = known.then(|| until(handed.invoke_ns, handed.invisible_ms));
        for change in self.changes.iter().filter(|change| change.attempt == handed.attempt) {
            let changed = until(change.operation.invoke_ns(), change.invisible_ms);
            visible = match change.operation.outcome() {
                Outcome::Ok => Some(changed),
                _ => visible.map(|before| before.min(changed)),
            };
        }
        visible
    }

    /// Returns the acknowledgements that succeeded although a later delivery was in flight, each
    /// with that delivery. An acknowledgement is exempt if a later attempt may already have been
    /// acknowledged, because acknowledging a consumed message is idempotent.
    fn old_receipts(&self) -> Vec<(&Handed<'a>, &Ack<'a>)> {
        let out_by_then = |ack: &Ack<'_>| {
            let by = ack.operation.invoke_ns();
            let later = self.handed.iter().filter(move |handed| handed.end_ns < by);
            later.max_by_key(|handed| handed.attempt).filter(|last| last.attempt > ack.attempt)
        };
        let accepted = self.acks.iter().filter_map(|ack| {
            let (ok_ns, handed) = (ack.operation.ok_ns()?, out_by_then(ack)?);
            let consumed = self
                .acks
                .iter()
                .any(|other| other.attempt > ack.attempt && other.operation.invoke_ns() < ok_ns);
            (!consumed).then_some((handed, ack))
        });
        accepted.collect()
    }

    /// Returns the deliveries of an already consumed message, each with the first successful
    /// acknowledgement.
    fn after_acks(&self) -> Vec<(&Handed<'a>, &Ack<'a>)> {
        let ok = |ack: &&Ack<'_>| ack.operation.ok_ns().is_some();
        let Some(first) = self.acks.iter().filter(ok).min_by_key(|ack| ack.operation.ok_ns())
        else {
            return Vec::new();
        };
        let acked_ns = first.operation.ok_ns().unwrap_or(u64::MAX);
        let highest = self.acks.iter().map(|ack| ack.attempt).max().unwrap_or(u32::MAX);
        let late = |handed: &&Handed<'_>| handed.invoke_ns > acked_ns || handed.attempt > highest;
        self.handed.iter().filter(late).map(|handed| (handed, first)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Duplicate;
    use super::*;
    use crate::history::Phase;

    #[test]
    fn an_old_receipt_speaks_for_no_later_delivery() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(5000).received("g", &[("a", 2)], 60_000);
        history.at(6000).acked("g", "a", 1).acked("g", "a", 2);
        let texts = history.texts(Duplicate);
        let text =
            "a of topic t in group g: the receipt handle of attempt 1 was accepted for attempt 2";
        assert_eq!(texts, [text]);
        // The message is already consumed, so the stale acknowledgement may succeed.
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(5000).received("g", &[("a", 2)], 60_000);
        history.acked("g", "a", 2).at(6000).acked("g", "a", 1);
        assert_eq!(history.texts(Duplicate), [""; 0]);
    }

    #[test]
    fn a_value_at_two_places_is_a_violation_even_on_different_nodes() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").stored("n2", 0, 0, "a").stored("n2", 1, 7, "a");
        let text = "a is stored at topic t queue 0 offset 0 and topic t queue 1 offset 7";
        assert_eq!(history.texts(Duplicate), [text]);
        assert_eq!(history.judged(Duplicate).violations[0].events, [0, 2]);
    }

    #[test]
    fn a_delivery_is_invisible_for_as_long_as_it_was_changed_to() {
        let again = |changes: &[(u64, Phase)]| {
            let mut history = History::new();
            history.received("g", &[("a", 1)], 100);
            for (invisible_ms, phase) in changes {
                history.change_invisible(*phase, "g", "a", 1, *invisible_ms);
            }
            history.at(250).received("g", &[("a", 2)], 100);
            history.texts(Duplicate)
        };
        let early =
            ["a of topic t in group g: attempt 2 came 51 ms before the 300 ms invisible time of \
              attempt 1 expired"];
        assert_eq!(again(&[]), [""; 0]);
        assert_eq!(again(&[(300, Phase::Ok)]), early);
        assert_eq!(again(&[(300, Phase::Fail)]), [""; 0]);
        // A change with an unknown outcome may have had no effect.
        assert_eq!(again(&[(300, Phase::Unknown)]), [""; 0]);
        // The last change wins.
        assert_eq!(again(&[(300, Phase::Ok), (10, Phase::Ok)]), [""; 0]);
        assert_eq!(again(&[(300, Phase::Ok), (10, Phase::Unknown)]), [""; 0]);
    }

    #[test]
    fn a_message_given_back_may_come_at_once() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1000).change_invisible(Phase::Ok, "g", "a", 1, 0);
        history.received("g", &[("a", 2)], 1000);
        assert_eq!(history.texts(Duplicate), [""; 0]);
    }

    #[test]
    fn a_message_id_at_two_places_is_a_violation_even_with_different_values() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").stored("n1", 0, 1, "b");
        for event in &mut history.events {
            if let crate::history::Action::Stored { message_id, .. } = &mut event.action {
                *message_id = "same".into();
            }
        }
        let places = "topic t queue 0 offset 0 and topic t queue 0 offset 1";
        assert_eq!(history.texts(Duplicate), [format!("message ID same is stored at {places}")]);
    }

    #[test]
    fn a_dead_letter_is_no_duplicate_unless_there_are_two() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").stored_in("%DLQ%g", "n1", 0, 0, "a");
        assert_eq!(history.texts(Duplicate), [""; 0]);
        history.stored_in("%DLQ%g", "n1", 0, 1, "a");
        assert_eq!(history.texts(Duplicate).len(), 1);
    }

    #[test]
    fn a_delivery_before_the_invisible_time_is_over_has_no_cause() {
        let mut history = History::new();
        history.at(100).received("g", &[("a", 1)], 1000).at(1090).received("g", &[("a", 2)], 1000);
        let early = "attempt 2 came 9 ms before the 1000 ms invisible time of attempt 1 expired";
        assert_eq!(history.texts(Duplicate), [format!("a of topic t in group g: {early}")]);
        let tolerant = Expectations { clock_slack_ms: 10, ..Expectations::default() };
        assert_eq!(check(&View::new(&history.events), &tolerant).verdict, Verdict::Pass);
    }

    #[test]
    fn a_delivery_after_the_invisible_time_is_right_also_from_a_call_that_waited() {
        let mut history = History::new();
        history.at(100).received("g", &[("a", 1)], 1000);
        history.receive_begins(3, "g").at(1100).receive_ends(3, "g", &[("a", 2)], 1000);
        // Groups are independent, and an invisible time of 0 means unknown.
        history.received("h", &[("a", 1)], 0).received("h", &[("a", 2)], 0);
        assert_eq!(history.texts(Duplicate), [""; 0]);
    }

    #[test]
    fn a_delivery_after_its_acknowledgement_has_no_cause() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).acked("g", "a", 1);
        history.at(100).received("g", &[("a", 2)], 1).acked("g", "a", 2);
        let text = "a of topic t in group g: attempt 2 came after the ack of attempt 1";
        assert_eq!(history.texts(Duplicate), [text]);
    }

    #[test]
    fn a_call_that_waited_must_not_bring_an_attempt_above_all_acknowledged_ones() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).receive_begins(5, "g").acked("g", "a", 1);
        history.at(100).receive_ends(5, "g", &[("a", 2)], 1);
        assert_eq!(history.texts(Duplicate).len(), 1);
        // The ack of attempt 2 may have consumed the message, making the ack of attempt 1 a no-op.
        history.ack_begins(6, "g", "a", 2);
        assert_eq!(history.texts(Duplicate), [""; 0]);
    }

    #[test]
    fn an_acknowledgement_that_failed_or_is_unknown_ends_nothing() {
        let mut history = History::new();
        history.received("g", &[("a", 1), ("b", 1)], 1);
        history.ack_begins(4, "g", "a", 1).ack_ends(4, Phase::Unknown, "g", "a", 1);
        history.ack_begins(4, "g", "b", 1).ack_ends(4, Phase::Fail, "g", "b", 1);
        history.at(100).received("g", &[("a", 2), ("b", 2)], 1);
        assert_eq!(history.texts(Duplicate), [""; 0]);
    }

    #[test]
    fn attempts_neither_repeat_nor_go_back() {
        let mut history = History::new();
        history.received("g", &[("a", 2)], 0).received("g", &[("a", 1)], 0);
        assert_eq!(
            history.texts(Duplicate),
            ["a of topic t in group g: attempt 2 came before attempt 1"]
        );
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(100).received("g", &[("a", 1)], 1);
        assert_eq!(
            history.texts(Duplicate),
            ["a of topic t in group g: attempt 1 was delivered twice"]
        );
        // Attempt 2 overlaps both other receives, but attempts 1 and 3 are still out of order.
        let mut history = History::new();
        history.receive_begins(5, "g").received("g", &[("a", 3)], 0);
        history.received("g", &[("a", 1)], 0).receive_ends(5, "g", &[("a", 2)], 0);
        assert_eq!(
            history.texts(Duplicate),
            ["a of topic t in group g: attempt 3 came before attempt 1"]
        );
    }

    #[test]
    fn a_receive_that_is_repeated_may_bring_the_same() {
        let repeated = |ids: [&str; 2]| {
            let mut history = History::new();
            history.received("g", &[("a", 1)], 1000).received("g", &[("a", 1)], 1000);
            let mut ids = ids.into_iter();
            for event in &mut history.events {
                if let crate::history::Action::Receive { attempt_id, .. } = &mut event.action
                    && event.phase == Phase::Ok
                {
                    *attempt_id = ids.next().map(str::to_owned);
                }
            }
            history.texts(Duplicate)
        };
        assert_eq!(repeated(["one", "one"]), [""; 0]);
        assert_eq!(
            repeated(["one", "other"]),
            ["a of topic t in group g: attempt 1 was delivered twice"]
        );
    }
}

//! Checks that no message is stored twice or redelivered without cause.
//!
//! A retried send has the same message ID, so the broker must store the message once. The exception is a
//! topic with a `retries` event. A dead letter is a copy in another topic and is counted separately.
//! A retried receive with the same attempt ID may return the same deliveries again.
//! A gRPC push consumer may also get an attempt again, because a shutdown or an unconfirmed
//! response costs no attempt.
//!
//! The broker decides on a delivery at some point between the invocation and the completion of the
//! `receive`, so the checker reports only definite violations:
//!
//! - A redelivery is too early if its receive completed before the earliest possible end of the
//!   previous invisible time. A changed invisible time starts no earlier than the invocation of the
//!   change, and a change with an unknown outcome may or may not have taken effect.
//! - A delivery follows a successful acknowledgement if its receive was invoked after that
//!   acknowledgement completed, or if its attempt is higher than every attempt that was or may have
//!   been acknowledged.

use std::collections::{HashMap, HashSet};

use super::chain::{Ack, ChainKey, DeliveryChain, TimedDelivery};
use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::operation::Outcome;
use super::view::{HistoryView, MessagePosition, dead_letter_group};
use super::{Checker, Expectations, Finding};
use crate::event::Action;

/// Checks that no value (message body) or message ID is stored at two positions, that no invisible
/// or acknowledged message is delivered, that attempt numbers increase, and that the receipt handle
/// of an earlier attempt cannot acknowledge a later one.
///
/// The invisible time of a `receive` with an `invisible_ms` of 0 is unknown and is not checked.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::Duplicate);
    let repeated = view.repeated_sends();
    let stored = check_stored_once(view, &repeated, &mut report);
    let mut delivered = 0;
    let mut redelivered = 0;
    let dead_letters: HashSet<(&str, &str)> = view
        .sightings()
        .filter_map(|seen| Some((dead_letter_group(seen.position.topic)?, seen.value)))
        .collect();
    for (key, chain) in &view.chains {
        // A deleted group or topic loses its consumption state when it is re-created.
        if view.is_group_deleted(key.0) || view.is_topic_deleted(key.1) {
            continue;
        }
        if repeated.contains(&(key.1, key.2)) {
            continue;
        }
        delivered += chain.deliveries.len();
        redelivered += chain.deliveries.len().saturating_sub(1);
        chain.report(
            key,
            dead_letters.contains(&(key.0, key.2)),
            // A push consumer of a topic with a `retries` event is a remoting client.
            view.send_attempts_max.contains_key(key.1),
            expect.clock_slack_ms.saturating_mul(1_000_000),
            &mut report,
        );
    }
    if stored == 0 && delivered == 0 {
        report.unknown("nothing was stored or received");
    }
    report.finish(format!(
        "{stored} stored values, {delivered} deliveries, {redelivered} redeliveries"
    ))
}

/// The positions at which each value or message ID was observed, each with an event index. The
/// first part of the key is the consumer group if the position is in its dead-letter topic, and
/// otherwise `""`, because a dead letter is legitimately in two topics.
type PositionsByKey<'a> = HashMap<(&'a str, &'a str), Vec<(MessagePosition<'a>, u64)>>;

/// Reports values and message IDs that are stored at several positions. Returns the number of
/// values with a known position. `exempt` holds the topic and value of each message to skip.
fn check_stored_once(
    view: &HistoryView<'_>,
    exempt: &HashSet<(&str, &str)>,
    report: &mut FindingBuilder,
) -> usize {
    let mut values = PositionsByKey::new();
    let mut ids = PositionsByKey::new();
    for seen in view.sightings() {
        if exempt.contains(&(seen.position.topic, seen.value)) {
            continue;
        }
        let namespace = dead_letter_group(seen.position.topic).unwrap_or_default();
        for (positions_by_key, key) in [(&mut values, seen.value), (&mut ids, seen.message_id)] {
            // Some clients do not expose message IDs.
            if key.is_empty() {
                continue;
            }
            let positions = positions_by_key.entry((namespace, key)).or_default();
            if !positions.iter().any(|(position, _)| *position == seen.position) {
                positions.push((seen.position, seen.event_index));
            }
        }
    }
    let count = values.len();
    let mut reported = HashSet::new();
    for (value, names, event_indexes) in duplicates(values) {
        report.violation(format!("{value} is stored at {names}"), event_indexes);
        reported.insert(names);
    }
    for (id, names, event_indexes) in duplicates(ids) {
        if !reported.contains(&names) {
            report.violation(format!("message ID {id} is stored at {names}"), event_indexes);
        }
    }
    count
}

/// Returns each key that has several positions, with the formatted positions and the event indexes.
fn duplicates<'a>(
    positions_by_key: PositionsByKey<'a>,
) -> impl Iterator<Item = (&'a str, String, Vec<u64>)> {
    let duplicated = positions_by_key.into_iter().filter(|(_, positions)| positions.len() > 1);
    duplicated.map(|((_, key), positions)| {
        let names: Vec<String> =
            positions.iter().map(|(position, _)| position.to_string()).collect();
        let event_indexes: Vec<u64> =
            positions.into_iter().map(|(_, event_index)| event_index).collect();
        (key, names.join(" and "), event_indexes)
    })
}

impl<'a> DeliveryChain<'a> {
    fn report(
        &self,
        key: &ChainKey<'_>,
        is_dead_lettered: bool,
        is_remoting: bool,
        slack_ns: u64,
        report: &mut FindingBuilder,
    ) {
        let (group, topic, value) = key;
        let subject = format!("{value} of topic {topic} in group {group}");
        let mut latest = self.deliveries.first();
        for pair in self.deliveries.windows(2) {
            let previous = &pair[0];
            let delivery = &pair[1];
            latest = latest.into_iter().chain([previous]).max_by_key(|delivery| delivery.invoke_ns);
            // Only push consumers have no known invisible time.
            if !is_remoting && previous.invisible_ms == 0 && previous.attempt == delivery.attempt {
                continue;
            }
            let out_of_order = latest.filter(|latest| latest.invoke_ns > delivery.end_ns);
            let (problem, previous) =
                match (self.redelivery_violation(previous, delivery, slack_ns), out_of_order) {
                    (_, Some(latest)) => {
                        let later = delivery.attempt;
                        let earlier = latest.attempt;
                        (format!("attempt {later} came before attempt {earlier}"), latest)
                    }
                    (Some(problem), None) => (problem, previous),
                    (None, None) => continue,
                };
            report.violation(
                format!("{subject}: {problem}"),
                [previous.event_index, delivery.event_index],
            );
        }
        for (delivery, ack) in self.accepted_stale_acks(is_dead_lettered) {
            let attempt = delivery.attempt;
            let acked = ack.attempt;
            let text = format!(
                "{subject}: the receipt handle of attempt {acked} was accepted for attempt {attempt}"
            );
            report.violation(text, ack.operation.event_indexes().chain([delivery.event_index]));
        }
        for (delivery, ack) in self.deliveries_after_ack() {
            let attempt = delivery.attempt;
            let acked = ack.attempt;
            let text =
                format!("{subject}: attempt {attempt} came after the ack of attempt {acked}");
            report.violation(text, ack.operation.event_indexes().chain([delivery.event_index]));
        }
    }

    /// Describes the violation, if any, between `delivery` and the preceding delivery `previous`.
    fn redelivery_violation(
        &self,
        previous: &TimedDelivery<'_>,
        delivery: &TimedDelivery<'_>,
        slack_ns: u64,
    ) -> Option<String> {
        let attempt = delivery.attempt;
        if previous.attempt == attempt
            && previous.attempt_id.is_some_and(|id| Some(id) == delivery.attempt_id)
        {
            return None;
        }
        if previous.attempt == attempt {
            return Some(format!("attempt {attempt} was delivered twice"));
        }
        let (visible_ns, invisible_ms) = self.earliest_visible(previous)?;
        let early_ns = visible_ns.saturating_sub(delivery.end_ns).saturating_sub(slack_ns);
        (early_ns > 0).then(|| {
            let early_ms = ns_to_ms(visible_ns - delivery.end_ns);
            let previous_attempt = previous.attempt;
            format!(
                "attempt {attempt} came {early_ms} ms before the {invisible_ms} ms invisible time \
                 of attempt {previous_attempt} expired"
            )
        })
    }

    /// Returns the earliest time at which a delivered message became visible again, and the
    /// invisible time in milliseconds that applied. Returns `None` if the invisible time is
    /// unknown.
    fn earliest_visible(&self, delivery: &TimedDelivery<'_>) -> Option<(u64, u64)> {
        let expiry = |begin_ns: u64, invisible_ms: u64| {
            (begin_ns.saturating_add(invisible_ms.saturating_mul(1_000_000)), invisible_ms)
        };
        let known = delivery.invisible_ms > 0;
        let mut visible = known.then(|| expiry(delivery.invoke_ns, delivery.invisible_ms));
        for change in self.changes.iter().filter(|change| change.attempt == delivery.attempt) {
            let changed = expiry(change.operation.invoke_ns(), change.invisible_ms);
            visible = match change.operation.outcome() {
                Outcome::Ok => Some(changed),
                _ => visible.map(|current| current.min(changed)),
            };
        }
        visible
    }

    /// Returns the acknowledgements that succeeded although a later delivery was in flight, each
    /// with that delivery. An acknowledgement is exempt if a later attempt may already have been
    /// acknowledged or dead-lettered, because acknowledging a consumed message is idempotent.
    fn accepted_stale_acks(&self, is_dead_lettered: bool) -> Vec<(&TimedDelivery<'a>, &Ack<'a>)> {
        let later_delivery_in_flight = |ack: &Ack<'_>| {
            let invoke_ns = ack.operation.invoke_ns();
            let completed =
                self.deliveries.iter().filter(move |delivery| delivery.end_ns < invoke_ns);
            completed
                .max_by_key(|delivery| delivery.attempt)
                .filter(|last| last.attempt > ack.attempt)
        };
        let accepted = self.acks.iter().filter_map(|ack| {
            let ok_ns = ack.operation.ok_ns()?;
            let delivery = later_delivery_in_flight(ack)?;
            let consumed = self
                .acks
                .iter()
                .any(|other| other.attempt > ack.attempt && other.operation.invoke_ns() < ok_ns);
            let has_expired = |(visible_ns, _)| visible_ns <= ok_ns;
            let dead_lettered = is_dead_lettered
                && self
                    .deliveries
                    .last()
                    .and_then(|last| self.earliest_visible(last))
                    .is_some_and(has_expired);
            let was_forwarded =
                self.dead_letter_requests.iter().any(|request| request.invoke_ns() < ok_ns);
            (!consumed && !dead_lettered && !was_forwarded).then_some((delivery, ack))
        });
        accepted.collect()
    }

    /// Returns the deliveries of an already consumed message, each with the first successful
    /// acknowledgement.
    fn deliveries_after_ack(&self) -> Vec<(&TimedDelivery<'a>, &Ack<'a>)> {
        let ok = |ack: &&Ack<'_>| ack.operation.ok_ns().is_some();
        let Some(first) = self.acks.iter().filter(ok).min_by_key(|ack| ack.operation.ok_ns())
        else {
            return Vec::new();
        };
        let acked_ns = first.operation.ok_ns().unwrap_or(u64::MAX);
        let dead_lettered =
            self.dead_letter_requests.iter().filter_map(|request| match request.action() {
                Action::DeadLetter { attempt, .. } => Some(*attempt),
                _ => None,
            });
        let highest =
            self.acks.iter().map(|ack| ack.attempt).chain(dead_lettered).max().unwrap_or(u32::MAX);
        let late = |delivery: &&TimedDelivery<'_>| {
            delivery.invoke_ns > acked_ns || delivery.attempt > highest
        };
        self.deliveries.iter().filter(late).map(|delivery| (delivery, first)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Duplicate;
    use super::*;
    use crate::event::{MessageKind, Phase};

    #[test]
    fn remoting_send_may_be_stored_again_only_if_it_may_have_been_retried() {
        const TOPIC: &str = "classic-java-normal";
        let is_reported = |begin_ms: u64, duration_ms: u64, phase: Phase, copies: u64| {
            let send = || Action::Send {
                topic: TOPIC.into(),
                value: "a".into(),
                message_id: None,
                offset: None,
                kind: MessageKind::Normal,
            };
            let mut history = History::new();
            history.observe(Action::Retries { topic: TOPIC.into(), attempts_max: 3 });
            history.fault_begins("kill", "n1").at(1000).fault_ends("kill", "n1", true);
            history.at(begin_ms).push(1, Phase::Invoke, send(), None);
            history.at(begin_ms + duration_ms).push(1, phase, send(), None);
            for offset in 0..copies {
                history.stored_in(TOPIC, "n1", 0, offset, "a");
            }
            !history.violation_texts(Duplicate).is_empty()
        };
        assert!(is_reported(60_000, 5, Phase::Ok, 2), "a fast send in a quiet period");
        assert!(!is_reported(60_000, 2500, Phase::Ok, 2), "a slow send");
        assert!(!is_reported(60_000, 5, Phase::Unknown, 2), "a failed send");
        assert!(!is_reported(2000, 5, Phase::Ok, 3), "a send during the recovery from a fault");
        assert!(is_reported(2000, 5, Phase::Ok, 4), "more copies than attempts");
    }

    #[test]
    fn stale_ack_may_succeed_after_a_later_delivery_was_dead_lettered() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(5000).received("g", &[("a", 2)], 60_000);
        history.dead_lettered("g", "a", 2).acked("g", "a", 1);
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
    }

    #[test]
    fn stale_receipt_handle_must_not_ack_a_later_delivery() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(5000).received("g", &[("a", 2)], 60_000);
        history.at(6000).acked("g", "a", 1).acked("g", "a", 2);
        let texts = history.violation_texts(Duplicate);
        let text =
            "a of topic t in group g: the receipt handle of attempt 1 was accepted for attempt 2";
        assert_eq!(texts, [text]);
        // The last attempt has expired. The stale acknowledgement may then succeed, but only if the
        // message has moved to the dead-letter topic.
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(5000).received("g", &[("a", 2)], 1);
        history.at(9000).acked("g", "a", 1).acked("g", "a", 2);
        assert_eq!(history.violation_texts(Duplicate), [text]);
        history.stored_in("%DLQ%g", "n1", 0, 0, "a");
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
        // The message is already consumed, so the stale acknowledgement may succeed.
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(5000).received("g", &[("a", 2)], 60_000);
        history.acked("g", "a", 2).at(6000).acked("g", "a", 1);
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
    }

    #[test]
    fn value_at_two_positions_is_a_violation_across_nodes() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").stored("n2", 0, 0, "a").stored("n2", 1, 7, "a");
        let text = "a is stored at topic t queue 0 offset 0 and topic t queue 1 offset 7";
        assert_eq!(history.violation_texts(Duplicate), [text]);
        assert_eq!(history.check(Duplicate).violations[0].events, [0, 2]);
    }

    #[test]
    fn changed_invisible_time_replaces_the_original() {
        let redeliver_after = |changes: &[(u64, Phase)]| {
            let mut history = History::new();
            history.received("g", &[("a", 1)], 100);
            for (invisible_ms, phase) in changes {
                history.change_invisible(*phase, "g", "a", 1, *invisible_ms);
            }
            history.at(250).received("g", &[("a", 2)], 100);
            history.violation_texts(Duplicate)
        };
        let early =
            ["a of topic t in group g: attempt 2 came 51 ms before the 300 ms invisible time of \
              attempt 1 expired"];
        assert_eq!(redeliver_after(&[]), [""; 0]);
        assert_eq!(redeliver_after(&[(300, Phase::Ok)]), early);
        assert_eq!(redeliver_after(&[(300, Phase::Fail)]), [""; 0]);
        // A change with an unknown outcome may have had no effect.
        assert_eq!(redeliver_after(&[(300, Phase::Unknown)]), [""; 0]);
        // The last change wins.
        assert_eq!(redeliver_after(&[(300, Phase::Ok), (10, Phase::Ok)]), [""; 0]);
        assert_eq!(redeliver_after(&[(300, Phase::Ok), (10, Phase::Unknown)]), [""; 0]);
    }

    #[test]
    fn only_a_grpc_push_consumer_may_get_an_attempt_again() {
        let is_reported = |group: &str, invisible_ms: u64| {
            let mut history = History::new();
            if group.starts_with("classic") {
                history.observe(Action::Retries { topic: "t".into(), attempts_max: 3 });
            }
            history.received(group, &[("a", 1)], invisible_ms);
            history.at(60_000).received(group, &[("a", 1)], invisible_ms);
            !history.violation_texts(Duplicate).is_empty()
        };
        assert!(!is_reported("java-push", 0));
        assert!(is_reported("java-simple", 30_000));
        assert!(is_reported("classic-java-push", 0));
    }

    #[test]
    fn zero_invisible_time_allows_immediate_redelivery() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1000).change_invisible(Phase::Ok, "g", "a", 1, 0);
        history.received("g", &[("a", 2)], 1000);
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
    }

    #[test]
    fn message_id_at_two_positions_is_a_violation() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").stored("n1", 0, 1, "b");
        for event in &mut history.events {
            if let crate::event::Action::Stored { message_id, .. } = &mut event.action {
                *message_id = "same".into();
            }
        }
        let positions = "topic t queue 0 offset 0 and topic t queue 0 offset 1";
        assert_eq!(
            history.violation_texts(Duplicate),
            [format!("message ID same is stored at {positions}")]
        );
    }

    #[test]
    fn only_a_second_dead_letter_counts_as_a_duplicate() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").stored_in("%DLQ%g", "n1", 0, 0, "a");
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
        history.stored_in("%DLQ%g", "n1", 0, 1, "a");
        assert_eq!(history.violation_texts(Duplicate).len(), 1);
    }

    #[test]
    fn redelivery_before_invisible_time_expires_is_a_violation() {
        let mut history = History::new();
        history.at(100).received("g", &[("a", 1)], 1000).at(1090).received("g", &[("a", 2)], 1000);
        let early = "attempt 2 came 9 ms before the 1000 ms invisible time of attempt 1 expired";
        assert_eq!(
            history.violation_texts(Duplicate),
            [format!("a of topic t in group g: {early}")]
        );
        let tolerant = Expectations { clock_slack_ms: 10, ..Expectations::default() };
        assert_eq!(check(&HistoryView::new(&history.events), &tolerant).verdict, Verdict::Pass);
    }

    #[test]
    fn long_poll_may_redeliver_after_invisible_time_expires() {
        let mut history = History::new();
        history.at(100).received("g", &[("a", 1)], 1000);
        history.receive_begins(3, "g").at(1100).receive_ends(3, "g", &[("a", 2)], 1000);
        // Groups are independent, and an invisible time of 0 means unknown.
        history.received("h", &[("a", 1)], 0).received("h", &[("a", 2)], 0);
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
    }

    #[test]
    fn redelivery_after_ack_is_a_violation() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).acked("g", "a", 1);
        history.at(100).received("g", &[("a", 2)], 1).acked("g", "a", 2);
        let text = "a of topic t in group g: attempt 2 came after the ack of attempt 1";
        assert_eq!(history.violation_texts(Duplicate), [text]);
    }

    #[test]
    fn long_poll_must_not_return_attempt_above_all_acked_attempts() {
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).receive_begins(5, "g").acked("g", "a", 1);
        history.at(100).receive_ends(5, "g", &[("a", 2)], 1);
        assert_eq!(history.violation_texts(Duplicate).len(), 1);
        // The ack of attempt 2 may have consumed the message, making the ack of attempt 1 a no-op.
        history.ack_begins(6, "g", "a", 2);
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
    }

    #[test]
    fn failed_or_unknown_ack_allows_redelivery() {
        let mut history = History::new();
        history.received("g", &[("a", 1), ("b", 1)], 1);
        history.ack_begins(4, "g", "a", 1).ack_ends(4, Phase::Unknown, "g", "a", 1);
        history.ack_begins(4, "g", "b", 1).ack_ends(4, Phase::Fail, "g", "b", 1);
        history.at(100).received("g", &[("a", 2), ("b", 2)], 1);
        assert_eq!(history.violation_texts(Duplicate), [""; 0]);
    }

    #[test]
    fn attempts_must_strictly_increase() {
        let mut history = History::new();
        history.received("g", &[("a", 2)], 0).received("g", &[("a", 1)], 0);
        assert_eq!(
            history.violation_texts(Duplicate),
            ["a of topic t in group g: attempt 2 came before attempt 1"]
        );
        let mut history = History::new();
        history.received("g", &[("a", 1)], 1).at(100).received("g", &[("a", 1)], 1);
        assert_eq!(
            history.violation_texts(Duplicate),
            ["a of topic t in group g: attempt 1 was delivered twice"]
        );
        // Attempt 2 overlaps both other receives, but attempts 1 and 3 are still out of order.
        let mut history = History::new();
        history.receive_begins(5, "g").received("g", &[("a", 3)], 0);
        history.received("g", &[("a", 1)], 0).receive_ends(5, "g", &[("a", 2)], 0);
        assert_eq!(
            history.violation_texts(Duplicate),
            ["a of topic t in group g: attempt 3 came before attempt 1"]
        );
    }

    #[test]
    fn retried_receive_may_return_the_same_deliveries() {
        let repeated = |ids: [&str; 2]| {
            let mut history = History::new();
            history.received("g", &[("a", 1)], 1000).received("g", &[("a", 1)], 1000);
            let mut ids = ids.into_iter();
            for event in &mut history.events {
                if let crate::event::Action::Receive { attempt_id, .. } = &mut event.action
                    && event.phase == Phase::Ok
                {
                    *attempt_id = ids.next().map(str::to_owned);
                }
            }
            history.violation_texts(Duplicate)
        };
        assert_eq!(repeated(["one", "one"]), [""; 0]);
        assert_eq!(
            repeated(["one", "other"]),
            ["a of topic t in group g: attempt 1 was delivered twice"]
        );
    }
}

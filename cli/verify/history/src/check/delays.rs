//! Checks that delayed messages are delivered on time: never early, rarely late, and never after a
//! recall.
//!
//! The broker decides on a delivery before the `receive` completes, so a delivery is early only if
//! the completion precedes the due time by more than [`Expectations::clock_slack_ms`].
//!
//! The lateness of a first delivery is reported in every run, but its limit applies only in
//! benchmark runs and while no fault is active. If a send took longer than its delay, lateness is
//! measured from its acknowledgement.
//!
//! The `lost` checker verifies that every due message is delivered at all.

use std::collections::{BTreeMap, HashMap};

use super::chain::TimedDelivery;
use super::deliverable::due_ns;
use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::operation::{Operation, Outcome};
use super::view::{HistoryView, Message, SendOp};
use super::window::{RECOVERY_GRACE_NS, is_fault_free};
use super::{Checker, Expectations, Finding};
use crate::event::ALL_CLOCKS_AHEAD;

/// The time within which a broker group's wall time follows a jump of all clocks.
const WALL_TIME_CONVERGENCE_NS: u64 = 60_000_000_000;

/// Checks that no message is delivered before it is due, that no message is both delivered and
/// successfully recalled, and, in benchmark runs, that lateness is at most
/// [`Expectations::late_max_ms`] while no fault is active.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::Delays);
    let delayed = delayed(view);
    let observations = Observations::new(view);
    let mut delivered = 0;
    let mut recalled = 0;
    let mut late_ms = 0_u64;
    for (key, message) in &delayed {
        let deliveries = observations.delivered.get(key).map_or(&[][..], Vec::as_slice);
        let recalls = message.recalls;
        delivered += usize::from(!deliveries.is_empty());
        recalled += usize::from(recalls.iter().any(|recall| recall.outcome() == Outcome::Ok));
        message.check_not_early(view, deliveries, expect, &mut report);
        message.check_recalls(deliveries, &observations, key, &mut report);
        if let Some(first) = deliveries.first() {
            late_ms =
                late_ms.max(message.check_lateness(view, first, expect, &mut report).unwrap_or(0));
        }
    }
    if delivered == 0 {
        report.unknown("no delayed message was delivered");
    }
    report.finish(format!(
        "{} delayed messages, {delivered} delivered, {recalled} recalled; \
         at most {late_ms} ms late, faults included",
        delayed.len()
    ))
}

/// Returns whether a jump of all clocks may have been in effect at `time_ns`. Absolute delivery
/// times follow such a jump (decision 0029).
fn wall_time_may_be_ahead(view: &HistoryView<'_>, time_ns: u64) -> bool {
    let from_ns = time_ns.saturating_sub(WALL_TIME_CONVERGENCE_NS);
    let mut jumps = view.windows.iter().filter(|window| window.name == ALL_CLOCKS_AHEAD);
    jumps.any(|window| window.overlaps(from_ns, time_ns))
}

/// The topic and value of a message.
type Key<'a> = (&'a str, &'a str);

/// A delayed message with its send and its recalls.
struct Delayed<'v> {
    value: &'v str,
    due_ns: u64,
    /// The time at which the send was first acknowledged.
    ok_ns: Option<u64>,
    send: &'v SendOp<'v>,
    recalls: &'v [Operation<'v>],
}

fn delayed<'v>(view: &'v HistoryView<'v>) -> BTreeMap<Key<'v>, Delayed<'v>> {
    let all = view.messages.iter().filter_map(|(key, message)| {
        let Message { send, ok_ns, recalls, .. } = message;
        let due_ns = due_ns(send)?;
        Some((*key, Delayed { value: send.value, due_ns, ok_ns: *ok_ns, send, recalls }))
    });
    all.collect()
}

/// The deliveries and stored copies of all messages.
struct Observations<'a> {
    /// The deliveries of each message, in completion order.
    delivered: HashMap<Key<'a>, Vec<TimedDelivery<'a>>>,
    /// For each message that was found in a node's queue, the history index of an event that
    /// records this.
    stored: HashMap<Key<'a>, u64>,
}

impl<'a> Observations<'a> {
    fn new(view: &'a HistoryView<'a>) -> Self {
        let mut delivered: HashMap<Key<'_>, Vec<TimedDelivery<'_>>> = HashMap::new();
        for ((_, topic, value), chain) in &view.chains {
            delivered.entry((*topic, *value)).or_default().extend(&chain.deliveries);
        }
        delivered.values_mut().for_each(|deliveries| {
            deliveries.sort_by_key(|delivery| (delivery.end_ns, delivery.event_index))
        });
        let stored = view.stored.iter();
        let stored = stored
            .map(|stored| ((stored.position.topic, stored.value), stored.event.index))
            .collect();
        Self { delivered, stored }
    }
}

impl Delayed<'_> {
    fn check_not_early(
        &self,
        view: &HistoryView<'_>,
        deliveries: &[TimedDelivery<'_>],
        expect: &Expectations,
        report: &mut FindingBuilder,
    ) {
        let slack_ns = expect.clock_slack_ms.saturating_mul(1_000_000);
        let early = deliveries
            .iter()
            .filter(|delivery| !wall_time_may_be_ahead(view, delivery.end_ns))
            .find(|delivery| delivery.end_ns.saturating_add(slack_ns) < self.due_ns);
        if let Some(early) = early {
            let early_ms = ns_to_ms(self.due_ns - early.end_ns);
            let text = format!("{} came {early_ms} ms before it was due", self.value);
            report.violation(text, self.send.operation.event_indexes().chain([early.event_index]));
        }
    }

    fn check_recalls(
        &self,
        deliveries: &[TimedDelivery<'_>],
        observations: &Observations<'_>,
        key: &Key<'_>,
        report: &mut FindingBuilder,
    ) {
        let ok = self.recalls.iter().find(|recall| recall.outcome() == Outcome::Ok);
        let Some(recall) = ok else { return };
        let before = deliveries.iter().find(|delivery| delivery.end_ns < recall.invoke_ns());
        let text = match (before, deliveries.first(), observations.stored.get(key)) {
            (Some(_), _, _) => "was recalled after it had been delivered",
            (None, Some(_), _) => "was delivered although it was recalled",
            (None, None, Some(_)) => "is in its queue although it was recalled",
            (None, None, None) => return,
        };
        let delivery_event = before.or(deliveries.first()).map(|delivery| delivery.event_index);
        let event_index = delivery_event.or(observations.stored.get(key).copied());
        report
            .violation(format!("{} {text}", self.value), recall.event_indexes().chain(event_index));
    }

    /// Reports a late delivery. Returns the lateness in milliseconds, or `None` if the delivery is
    /// not attempt 1 or the send was never acknowledged.
    fn check_lateness(
        &self,
        view: &HistoryView<'_>,
        first: &TimedDelivery<'_>,
        expect: &Expectations,
        report: &mut FindingBuilder,
    ) -> Option<u64> {
        if first.attempt != 1 {
            return None;
        }
        let expected_ns = self.due_ns.max(self.ok_ns?);
        let late_ms = ns_to_ms(first.end_ns.saturating_sub(expected_ns));
        // The lateness is not the broker's fault if the receive was invoked after the due time.
        let polled_late = first.invoke_ns > expected_ns;
        // A fault that begins after this deadline does not excuse the lateness.
        let deadline_ns = expected_ns.saturating_add(expect.late_max_ms.saturating_mul(1_000_000));
        let interval = (expected_ns.min(first.end_ns), first.end_ns.min(deadline_ns));
        let limit_applies =
            !polled_late && is_fault_free(&view.windows, interval, RECOVERY_GRACE_NS);
        if expect.benchmark && limit_applies && late_ms > expect.late_max_ms {
            let max_ms = expect.late_max_ms;
            let text =
                format!("{} came {late_ms} ms after it was due, limit {max_ms} ms", self.value);
            report.violation(text, self.send.operation.event_indexes().chain([first.event_index]));
        }
        Some(late_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Delays;
    use super::*;
    use crate::event::Phase;

    #[test]
    fn delivery_before_due_time_is_a_violation() {
        let mut history = History::new();
        history.sent_delayed("a", 5_000).at(4_990).received("g", &[("a", 1)], 10);
        assert_eq!(history.violation_texts(Delays), ["a came 9 ms before it was due"]);
        let slack = Expectations { clock_slack_ms: 10, ..Expectations::default() };
        assert_eq!(check(&HistoryView::new(&history.events), &slack).verdict, Verdict::Pass);
    }

    #[test]
    fn early_delivery_is_allowed_only_during_a_jump_of_all_clocks() {
        let verdict = |fault: &str, delivery_ms| {
            let mut history = History::new();
            history.sent_delayed("a", 100_000);
            history.at(1_000).fault_begins(fault, "n1").at(2_000).fault_ends(fault, "n1", true);
            history.at(delivery_ms).received("g", &[("a", 1)], 10);
            history.check(Delays).verdict
        };
        assert_eq!(verdict(ALL_CLOCKS_AHEAD, 3_000), Verdict::Pass);
        assert_eq!(verdict(ALL_CLOCKS_AHEAD, 70_000), Verdict::Fail);
        assert_eq!(verdict("clock-ahead", 3_000), Verdict::Fail);
    }

    #[test]
    fn lateness_is_checked_only_without_faults() {
        let late = |has_fault: bool| {
            let mut history = History::new();
            history.sent_delayed("a", 1_000).receive_begins(3, "g");
            if has_fault {
                history.at(900).fault_begins("kill", "n1").at(1_100).fault_ends("kill", "n1", true);
            }
            history.at(9_000).receive_ends(3, "g", &[("a", 1)], 10);
            history.check(Delays)
        };
        let text = "a came 8000 ms after it was due, limit 3000 ms";
        assert_eq!(late(false).violations[0].text, text);
        assert_eq!(late(true).verdict, Verdict::Pass);
        // No receive was pending when the message became due.
        let mut history = History::new();
        history.sent_delayed("a", 1_000).at(9_000).received("g", &[("a", 1)], 10);
        assert_eq!(history.violation_texts(Delays), [""; 0]);
    }

    #[test]
    fn recalled_message_must_not_be_delivered() {
        let mut history = History::new();
        history.sent_delayed("a", 1_000).recall(Phase::Ok, "a");
        history.at(2_000).received("g", &[("a", 1)], 10);
        assert_eq!(history.violation_texts(Delays), ["a was delivered although it was recalled"]);
        let mut history = History::new();
        history.sent_delayed("a", 1_000).recall(Phase::Ok, "a").stored("n1", 0, 0, "a");
        assert_eq!(history.violation_texts(Delays), ["a is in its queue although it was recalled"]);
        for phase in [Phase::Fail, Phase::Unknown] {
            let mut history = History::new();
            history.sent_delayed("a", 1_000).recall(phase, "a");
            history.at(2_000).received("g", &[("a", 1)], 10);
            assert_eq!(history.violation_texts(Delays), [""; 0]);
        }
    }

    #[test]
    fn recall_of_delivered_message_must_not_succeed() {
        let mut history = History::new();
        history.sent_delayed("a", 1_000).at(2_000).received("g", &[("a", 1)], 10);
        history.recall(Phase::Fail, "a");
        assert_eq!(history.violation_texts(Delays), [""; 0]);
        history.recall(Phase::Ok, "a");
        assert_eq!(history.violation_texts(Delays), ["a was recalled after it had been delivered"]);
    }
}

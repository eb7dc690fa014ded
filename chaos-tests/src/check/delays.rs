//! Checks that delayed messages are delivered on time: never early, rarely late, and never after a
//! recall.
//!
//! The broker decides on a delivery before the `receive` completes, so a delivery is early only if
//! the completion precedes the due time by more than [`Expectations::clock_slack_ms`].
//!
//! The lateness of each first delivery is always measured, but its limit applies only in benchmarks
//! and while no fault is active. If a send took longer than its delay, lateness is measured from
//! its acknowledgement.
//!
//! The `lost` checker verifies that every due message is delivered at all.

use std::collections::{BTreeMap, HashMap};

use super::chain::Handed;
use super::judge::{Judge, ms};
use super::later::due_ns;
use super::operation::{Operation, Outcome};
use super::view::{Message, Send, View};
use super::window::{SETTLING_NS, is_calm};
use super::{Checker, Expectations, Finding};

/// Checks that no message is delivered before it is due, that no message is both delivered and
/// successfully recalled, and that lateness is at most [`Expectations::late_max_ms`] while no fault
/// is active.
pub fn check(view: &View<'_>, expect: &Expectations) -> Finding {
    let mut judge = Judge::new(Checker::Delays);
    let delayed = delayed(view);
    let seen = Seen::of(view);
    let (mut delivered, mut recalled, mut late_ms) = (0, 0, 0_u64);
    for (key, message) in &delayed {
        let deliveries = seen.delivered.get(key).map_or(&[][..], Vec::as_slice);
        let recalls = message.recalls;
        delivered += usize::from(!deliveries.is_empty());
        recalled += usize::from(recalls.iter().any(|recall| recall.outcome() == Outcome::Ok));
        message.judge_early(deliveries, expect, &mut judge);
        message.judge_recalls(deliveries, &seen, key, &mut judge);
        if let Some(first) = deliveries.first() {
            late_ms = late_ms.max(message.judge_late(view, first, expect, &mut judge).unwrap_or(0));
        }
    }
    if delivered == 0 {
        judge.unknown("no delayed message was delivered");
    }
    judge.finish(format!(
        "{} delayed messages, {delivered} delivered, {recalled} recalled; \
         at most {late_ms} ms late, faults included",
        delayed.len()
    ))
}

/// The topic and value of a message.
type Key<'a> = (&'a str, &'a str);

/// A delayed message with its send and its recalls.
struct Delayed<'v> {
    value: &'v str,
    due_ns: u64,
    /// The time at which the send was first acknowledged.
    ok_ns: Option<u64>,
    send: &'v Send<'v>,
    recalls: &'v [Operation<'v>],
}

fn delayed<'v>(view: &'v View<'v>) -> BTreeMap<Key<'v>, Delayed<'v>> {
    let all = view.messages.iter().filter_map(|(key, message)| {
        let Message { send, ok_ns, recalls, .. } = message;
        let due_ns = due_ns(send)?;
        Some((*key, Delayed { value: send.value, due_ns, ok_ns: *ok_ns, send, recalls }))
    });
    all.collect()
}

/// The deliveries and stored copies of all messages.
struct Seen<'a> {
    /// The deliveries of each message, in completion order.
    delivered: HashMap<Key<'a>, Vec<Handed<'a>>>,
    /// The index of a `stored` event of each message.
    stored: HashMap<Key<'a>, u64>,
}

impl<'a> Seen<'a> {
    fn of(view: &'a View<'a>) -> Self {
        let mut delivered: HashMap<Key<'_>, Vec<Handed<'_>>> = HashMap::new();
        for ((_, topic, value), chain) in &view.chains {
            delivered.entry((*topic, *value)).or_default().extend(&chain.handed);
        }
        delivered.values_mut().for_each(|all| all.sort_by_key(|one| (one.end_ns, one.line)));
        let stored = view.stored.iter();
        let stored = stored.map(|one| ((one.place.topic, one.value), one.event.index)).collect();
        Self { delivered, stored }
    }
}

impl Delayed<'_> {
    fn judge_early(&self, deliveries: &[Handed<'_>], expect: &Expectations, judge: &mut Judge) {
        let slack_ns = expect.clock_slack_ms.saturating_mul(1_000_000);
        let early = deliveries.iter().find(|one| one.end_ns.saturating_add(slack_ns) < self.due_ns);
        if let Some(early) = early {
            let early_ms = ms(self.due_ns - early.end_ns);
            let text = format!("{} came {early_ms} ms before it was due", self.value);
            judge.violation(text, self.send.operation.lines().chain([early.line]));
        }
    }

    fn judge_recalls(
        &self,
        deliveries: &[Handed<'_>],
        seen: &Seen<'_>,
        key: &Key<'_>,
        judge: &mut Judge,
    ) {
        let ok = self.recalls.iter().find(|recall| recall.outcome() == Outcome::Ok);
        let Some(recall) = ok else { return };
        let before = deliveries.iter().find(|one| one.end_ns < recall.invoke_ns());
        let text = match (before, deliveries.first(), seen.stored.get(key)) {
            (Some(_), _, _) => "was recalled after it had been delivered",
            (None, Some(_), _) => "was delivered although it was recalled",
            (None, None, Some(_)) => "is in its queue although it was recalled",
            (None, None, None) => return,
        };
        let shown = before.or(deliveries.first()).map(|one| one.line);
        let line = shown.or(seen.stored.get(key).copied());
        judge.violation(format!("{} {text}", self.value), recall.lines().chain(line));
    }

    /// Reports a late delivery. Returns the lateness in milliseconds, or `None` if the delivery is
    /// not attempt 1 or the send was never acknowledged.
    fn judge_late(
        &self,
        view: &View<'_>,
        first: &Handed<'_>,
        expect: &Expectations,
        judge: &mut Judge,
    ) -> Option<u64> {
        if first.attempt != 1 {
            return None;
        }
        let wanted_ns = self.due_ns.max(self.ok_ns?);
        let late_ms = ms(first.end_ns.saturating_sub(wanted_ns));
        // The lateness is not the broker's fault if the receive was invoked after the due time.
        let asked_late = first.invoke_ns > wanted_ns;
        // The deadline for the delivery.
        let latest_ns = wanted_ns.saturating_add(expect.late_max_ms.saturating_mul(1_000_000));
        let between = (wanted_ns.min(first.end_ns), first.end_ns.min(latest_ns));
        let judged = !asked_late && is_calm(&view.windows, between, SETTLING_NS);
        if expect.benchmark && judged && late_ms > expect.late_max_ms {
            let max_ms = expect.late_max_ms;
            let text = format!(
                "{} came {late_ms} ms after it was due, limit {max_ms} ms",
                self.value
            );
            judge.violation(text, self.send.operation.lines().chain([first.line]));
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
    use crate::history::Phase;

    #[test]
    fn nothing_comes_early_also_not_again() {
        let mut history = History::new();
        history.sent_later("a", 5_000).at(4_990).received("g", &[("a", 1)], 10);
        assert_eq!(history.texts(Delays), ["a came 9 ms before it was due"]);
        let slack = Expectations { clock_slack_ms: 10, ..Expectations::default() };
        assert_eq!(check(&View::new(&history.events), &slack).verdict, Verdict::Pass);
    }

    #[test]
    fn lateness_is_judged_where_nothing_is_broken() {
        let late = |broken: bool| {
            let mut history = History::new();
            history.sent_later("a", 1_000).receive_begins(3, "g");
            if broken {
                history.at(900).fault_begins("kill", "n1").at(1_100).fault_ends("kill", "n1", true);
            }
            history.at(9_000).receive_ends(3, "g", &[("a", 1)], 10);
            history.judged(Delays)
        };
        let text = "a came 8000 ms after it was due, limit 3000 ms";
        assert_eq!(late(false).violations[0].text, text);
        assert_eq!(late(true).verdict, Verdict::Pass);
        // No receive was pending when the message became due.
        let mut history = History::new();
        history.sent_later("a", 1_000).at(9_000).received("g", &[("a", 1)], 10);
        assert_eq!(history.texts(Delays), [""; 0]);
    }

    #[test]
    fn what_was_recalled_never_comes() {
        let mut history = History::new();
        history.sent_later("a", 1_000).recall(Phase::Ok, "a");
        history.at(2_000).received("g", &[("a", 1)], 10);
        assert_eq!(history.texts(Delays), ["a was delivered although it was recalled"]);
        let mut history = History::new();
        history.sent_later("a", 1_000).recall(Phase::Ok, "a").stored("n1", 0, 0, "a");
        assert_eq!(history.texts(Delays), ["a is in its queue although it was recalled"]);
        for phase in [Phase::Fail, Phase::Unknown] {
            let mut history = History::new();
            history.sent_later("a", 1_000).recall(phase, "a");
            history.at(2_000).received("g", &[("a", 1)], 10);
            assert_eq!(history.texts(Delays), [""; 0]);
        }
    }

    #[test]
    fn what_was_delivered_is_not_recalled() {
        let mut history = History::new();
        history.sent_later("a", 1_000).at(2_000).received("g", &[("a", 1)], 10);
        history.recall(Phase::Fail, "a");
        assert_eq!(history.texts(Delays), [""; 0]);
        history.recall(Phase::Ok, "a");
        assert_eq!(history.texts(Delays), ["a was recalled after it had been delivered"]);
    }
}

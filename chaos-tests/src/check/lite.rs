//! Checks that the messages of a lite topic are delivered only to its subscribers.
//!
//! Each client is one process that updates its subscriptions sequentially. Its last acknowledged
//! update is in effect, and any update with an unknown outcome may be as well. A delivery may have
//! been decided at any time since the first invocation with the same attempt ID, because a retry
//! repeats a lost response even if the subscription has since ended.
//!
//! Subscriptions must survive faults: clients resume receiving soon after a fault without
//! resubscribing.
//!
//! The `fifo_order` checker covers the order and wait times within a lite topic, and the `lost`
//! checker verifies that every message is delivered.

use std::collections::{BTreeSet, HashMap};

use super::judge::{Judge, ms};
use super::operation::{Operation, Outcome};
use super::view::{Receive, View};
use super::window::Window;
use super::{Checker, Finding};
use crate::history::{Action, Kind};

/// The maximum time from the end of a fault to the next lite topic delivery.
const GAP_NS_MAX: u64 = 5_000_000_000;

/// Checks that each delivery went to a subscriber of its lite topic, and that deliveries resume
/// soon after each fault. The verdict is unknown unless some client resumed without resubscribing.
pub fn check(view: &View<'_>) -> Finding {
    let mut judge = Judge::new(Checker::Lite);
    let subscriptions = Subscriptions::of(view);
    let mut deliveries = Vec::new();
    let mut first_asked_ns: HashMap<&str, u64> = HashMap::new();
    for receive in &view.receives {
        let mut asked_ns = receive.operation.invoke_ns();
        if let Some(attempt_id) = receive.attempt_id {
            asked_ns = *first_asked_ns.entry(attempt_id).or_insert(asked_ns);
        }
        let Some(end) = receive.operation.end else { continue };
        for delivery in receive.deliveries {
            let message = view.messages.get(&(receive.topic, &*delivery.value));
            let Some(Kind::Lite { lite_topic }) = message.map(|message| message.send.kind) else {
                continue;
            };
            let process = receive.operation.invoke.process;
            deliveries.push((end.time_ns, process));
            let between = (asked_ns, end.time_ns);
            if !subscriptions.may_have(receive, process, lite_topic, between) {
                let (value, group) = (&delivery.value, receive.group);
                let text = format!(
                    "group {group}: {value} came to process {process}, which does not subscribe to \
                     {lite_topic}"
                );
                judge.violation(text, receive.operation.lines());
            }
        }
    }
    let mut kept = 0;
    for window in &view.windows {
        judge_gap(view, window, &deliveries, &mut judge);
        kept += subscriptions.kept(window, &deliveries);
    }
    if deliveries.is_empty() {
        judge.unknown("no lite topic message was delivered");
    } else if kept == 0 {
        judge.unknown("no client resumed receiving after a fault without resubscribing");
    }
    judge.finish(format!(
        "{} deliveries; clients resumed after a fault without resubscribing {kept} times",
        deliveries.len()
    ))
}

/// The subscription updates of each process, in invocation order.
struct Subscriptions<'a>(HashMap<u32, Vec<(Operation<'a>, BTreeSet<&'a str>)>>);

impl<'a> Subscriptions<'a> {
    fn of(view: &View<'a>) -> Self {
        let mut said: HashMap<u32, Vec<_>> = HashMap::new();
        for operation in &view.operations {
            let Action::Subscribe { lite_topics, .. } = operation.action() else { continue };
            let all = lite_topics.iter().map(String::as_str).collect();
            said.entry(operation.invoke.process).or_default().push((*operation, all));
        }
        Self(said)
    }

    /// Returns whether `process` may have been subscribed to `lite_topic` at any time in the
    /// interval.
    fn may_have(
        &self,
        receive: &Receive<'_>,
        process: u32,
        lite_topic: &str,
        (from_ns, until_ns): (u64, u64),
    ) -> bool {
        let of_group = |operation: &Operation<'_>| match operation.action() {
            Action::Subscribe { group, topic, .. } => {
                group == receive.group && topic == receive.topic
            }
            _ => false,
        };
        // Consider the last update acknowledged before the interval, all later updates, and all
        // updates with an unknown outcome.
        let said = self.0.get(&process).into_iter().flatten();
        let said: Vec<_> = said.filter(|(operation, _)| of_group(operation)).collect();
        let counted =
            |operation: &Operation<'_>| operation.ok_ns().is_some_and(|ok_ns| ok_ns < from_ns);
        let last = said.iter().rposition(|(operation, _)| counted(operation)).unwrap_or(0);
        said.iter().enumerate().any(|(position, (operation, all))| {
            let may_count = match operation.outcome() {
                Outcome::Ok => position >= last,
                Outcome::Unknown => true,
                Outcome::Fail => false,
            };
            may_count && operation.invoke_ns() <= until_ns && all.contains(lite_topic)
        })
    }

    /// Counts the processes that received a message soon after the fault without having
    /// resubscribed since the fault began.
    fn kept(&self, window: &Window<'_>, deliveries: &[(u64, u32)]) -> usize {
        let Some(end) = window.end else { return 0 };
        let until_ns = end.time_ns.saturating_add(GAP_NS_MAX);
        let begin_ns = window.begin.time_ns;
        let silent = |(at_ns, process): &&(u64, u32)| {
            let said = self.0.get(process).into_iter().flatten();
            let mut times_ns = said.map(|(operation, _)| operation.invoke_ns());
            times_ns.all(|said_ns| said_ns < begin_ns || said_ns > *at_ns)
        };
        let soon = deliveries.iter().filter(|(at_ns, _)| (end.time_ns..until_ns).contains(at_ns));
        soon.filter(silent).map(|(_, process)| process).collect::<BTreeSet<_>>().len()
    }
}

/// Reports a violation if deliveries do not resume soon after a fault, provided that a message was
/// sent.
fn judge_gap(view: &View<'_>, window: &Window<'_>, deliveries: &[(u64, u32)], judge: &mut Judge) {
    let Some(end) = window.end else { return };
    let end_ns = end.time_ns;
    let until_ns = end_ns.saturating_add(GAP_NS_MAX);
    // Skip the check if another fault begins within the allowed gap.
    let mut others = view.windows.iter().map(|other| other.begin.time_ns);
    if others.any(|begin_ns| (end_ns..until_ns).contains(&begin_ns)) {
        return;
    }
    let lite = |kind: &Kind| matches!(kind, Kind::Lite { .. });
    let mut sends = view.sends.iter().filter(|send| lite(send.kind));
    let is_sent = sends.any(|send| {
        let ok_ns = send.operation.ok_ns().unwrap_or(0);
        // The send must be in the first half of the gap, to leave time for its delivery.
        (end_ns..end_ns.saturating_add(GAP_NS_MAX / 2)).contains(&ok_ns)
    });
    let after = deliveries.iter().map(|(at_ns, _)| *at_ns).filter(|at_ns| *at_ns >= end_ns);
    let gap_ns = after.min().map_or(u64::MAX, |at_ns| at_ns - end_ns);
    if is_sent && gap_ns > GAP_NS_MAX {
        let text = format!(
            "no lite topic message was delivered for {} ms after {}",
            ms(GAP_NS_MAX),
            window.title()
        );
        judge.violation(text, window.lines());
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Lite;
    use crate::history::Phase;

    /// Returns a history in which process 3 subscribes to `x`, and `x1` and `y1` are sent.
    fn sent() -> History {
        let mut history = History::new();
        history.subscribed(Phase::Ok, "g", &["x"]).sent_lite("x", "x1").sent_lite("y", "y1");
        history
    }

    #[test]
    fn what_nobody_subscribed_to_must_not_come() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000);
        assert_eq!(history.texts(Lite), [""; 0]);
        history.received("g", &[("y1", 1)], 10_000);
        assert_eq!(
            history.texts(Lite),
            ["group g: y1 came to process 3, which does not subscribe to y"]
        );
        // The subscription does not apply to another group.
        let mut history = sent();
        history.received("h", &[("x1", 1)], 10_000);
        assert_eq!(history.texts(Lite).len(), 1);
    }

    #[test]
    fn what_was_given_up_must_not_come_any_more() {
        let mut history = sent();
        history.subscribed(Phase::Ok, "g", &["y"]).received("g", &[("x1", 1)], 10_000);
        assert_eq!(history.texts(Lite).len(), 1);
        // After an update with an unknown outcome, either subscription may be in effect.
        let mut history = sent();
        history.subscribed(Phase::Unknown, "g", &["y"]);
        history.received("g", &[("x1", 1), ("y1", 1)], 10_000);
        assert_eq!(history.texts(Lite), [""; 0]);
        let mut history = sent();
        history.subscribed(Phase::Fail, "g", &["y"]).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.texts(Lite).len(), 1);
    }

    #[test]
    fn deliveries_go_on_after_a_fault() {
        let after = |ms: u64| {
            let mut history = sent();
            history.at(1_000).fault_begins("kill", "n1").fault_ends("kill", "n1", true);
            history.sent_lite("x", "x2").at(ms).received("g", &[("x1", 1)], 10_000);
            history.judged(Lite)
        };
        assert_eq!(after(2_000).verdict, Verdict::Pass);
        let finding = after(9_000);
        assert_eq!(
            finding.violations[0].text,
            "no lite topic message was delivered for 5000 ms after kill of n1"
        );
    }
}

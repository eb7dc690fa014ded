//! Checks that the messages of a lite topic are delivered only to its subscribers.
//!
//! Each client is one process that updates its subscriptions sequentially. Its last acknowledged
//! update is in effect, and any update with an unknown outcome may be as well. A client retries a
//! receive with the same attempt ID, and the broker then repeats the lost response even if the
//! subscription has since ended. A subscription at any time since the first receive with that ID
//! therefore justifies a delivery.
//!
//! Subscriptions must survive faults: clients resume receiving soon after a fault without
//! resubscribing.
//!
//! The `fifo_order` checker covers the order and wait times within a lite topic, and the `lost`
//! checker verifies that every message is delivered.

use std::collections::{BTreeSet, HashMap};

use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::operation::{Operation, Outcome};
use super::view::{HistoryView, ReceiveOp};
use super::window::Window;
use super::{Checker, Finding};
use crate::event::{Action, MessageKind};

/// The maximum time from the end of a fault to the next lite topic delivery.
const GAP_NS_MAX: u64 = 5_000_000_000;

/// Checks that each delivery went to a subscriber of its lite topic, and that deliveries resume
/// soon after each fault. The verdict is unknown unless some client resumed without resubscribing.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::Lite);
    let subscriptions = Subscriptions::new(view);
    let mut deliveries = Vec::new();
    let mut first_invoke_ns: HashMap<&str, u64> = HashMap::new();
    for receive in &view.receives {
        let mut invoke_ns = receive.operation.invoke_ns();
        if let Some(attempt_id) = receive.attempt_id {
            invoke_ns = *first_invoke_ns.entry(attempt_id).or_insert(invoke_ns);
        }
        let Some(end) = receive.operation.end else { continue };
        for delivery in receive.deliveries {
            let message = view.messages.get(&(receive.topic, &*delivery.value));
            let Some(MessageKind::Lite { lite_topic }) = message.map(|message| message.send.kind)
            else {
                continue;
            };
            let process = receive.operation.invoke.process;
            deliveries.push((end.time_ns, process));
            let interval = (invoke_ns, end.time_ns);
            if !subscriptions.may_be_subscribed(receive, process, lite_topic, interval) {
                let value = &delivery.value;
                let group = receive.group;
                let text = format!(
                    "group {group}: {value} came to process {process}, which does not subscribe to \
                     {lite_topic}"
                );
                report.violation(text, receive.operation.event_indexes());
            }
        }
    }
    let mut resumed = 0;
    for window in &view.windows {
        check_delivery_gap(view, window, &deliveries, &mut report);
        resumed += subscriptions.count_resumed(window, &deliveries);
    }
    if deliveries.is_empty() {
        report.unknown("no lite topic message was delivered");
    } else if resumed == 0 {
        report.unknown("no client resumed receiving after a fault without resubscribing");
    }
    report.finish(format!(
        "{} deliveries; clients resumed after a fault without resubscribing {resumed} times",
        deliveries.len()
    ))
}

/// The subscription updates of each process, in invocation order.
struct Subscriptions<'a>(HashMap<u32, Vec<(Operation<'a>, BTreeSet<&'a str>)>>);

impl<'a> Subscriptions<'a> {
    fn new(view: &HistoryView<'a>) -> Self {
        let mut updates: HashMap<u32, Vec<_>> = HashMap::new();
        for operation in &view.operations {
            let Action::Subscribe { lite_topics, .. } = operation.action() else { continue };
            let subscribed = lite_topics.iter().map(String::as_str).collect();
            updates.entry(operation.invoke.process).or_default().push((*operation, subscribed));
        }
        Self(updates)
    }

    /// Returns whether `process` may have been subscribed to `lite_topic` at any time in the
    /// interval.
    fn may_be_subscribed(
        &self,
        receive: &ReceiveOp<'_>,
        process: u32,
        lite_topic: &str,
        (from_ns, until_ns): (u64, u64),
    ) -> bool {
        let matches_receive = |operation: &Operation<'_>| match operation.action() {
            Action::Subscribe { group, topic, .. } => {
                group == receive.group && topic == receive.topic
            }
            _ => false,
        };
        // Consider the last update acknowledged before the interval, all later updates, and all
        // updates with an unknown outcome.
        let updates = self.0.get(&process).into_iter().flatten();
        let updates: Vec<_> = updates.filter(|(operation, _)| matches_receive(operation)).collect();
        let acknowledged_before =
            |operation: &Operation<'_>| operation.ok_ns().is_some_and(|ok_ns| ok_ns < from_ns);
        let last =
            updates.iter().rposition(|(operation, _)| acknowledged_before(operation)).unwrap_or(0);
        updates.iter().enumerate().any(|(position, (operation, subscribed))| {
            let may_apply = match operation.outcome() {
                Outcome::Ok => position >= last,
                Outcome::Unknown => true,
                Outcome::Fail => false,
            };
            may_apply && operation.invoke_ns() <= until_ns && subscribed.contains(lite_topic)
        })
    }

    /// Counts the processes that received a message soon after the fault without having
    /// resubscribed since the fault began.
    fn count_resumed(&self, window: &Window<'_>, deliveries: &[(u64, u32)]) -> usize {
        let Some(end) = window.end else { return 0 };
        let until_ns = end.time_ns.saturating_add(GAP_NS_MAX);
        let begin_ns = window.begin.time_ns;
        let did_not_resubscribe = |(at_ns, process): &&(u64, u32)| {
            let updates = self.0.get(process).into_iter().flatten();
            let mut times_ns = updates.map(|(operation, _)| operation.invoke_ns());
            times_ns.all(|update_ns| update_ns < begin_ns || update_ns > *at_ns)
        };
        let soon = deliveries.iter().filter(|(at_ns, _)| (end.time_ns..until_ns).contains(at_ns));
        soon.filter(did_not_resubscribe).map(|(_, process)| process).collect::<BTreeSet<_>>().len()
    }
}

/// Reports a violation if deliveries do not resume soon after a fault, provided that a send to a
/// lite topic was acknowledged shortly after the fault ended.
fn check_delivery_gap(
    view: &HistoryView<'_>,
    window: &Window<'_>,
    deliveries: &[(u64, u32)],
    report: &mut FindingBuilder,
) {
    let Some(end) = window.end else { return };
    let end_ns = end.time_ns;
    let until_ns = end_ns.saturating_add(GAP_NS_MAX);
    // Skip the check if another fault begins within the allowed gap.
    let mut others = view.windows.iter().map(|other| other.begin.time_ns);
    if others.any(|begin_ns| (end_ns..until_ns).contains(&begin_ns)) {
        return;
    }
    let lite = |kind: &MessageKind| matches!(kind, MessageKind::Lite { .. });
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
            ns_to_ms(GAP_NS_MAX),
            window.title()
        );
        report.violation(text, window.event_indexes());
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Lite;
    use crate::event::Phase;

    /// Returns a history in which process 3 subscribes to `x`, and `x1` and `y1` are sent.
    fn sent() -> History {
        let mut history = History::new();
        history.subscribed(Phase::Ok, "g", &["x"]).sent_lite("x", "x1").sent_lite("y", "y1");
        history
    }

    #[test]
    fn delivery_without_subscription_is_a_violation() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000);
        assert_eq!(history.violation_texts(Lite), [""; 0]);
        history.received("g", &[("y1", 1)], 10_000);
        assert_eq!(
            history.violation_texts(Lite),
            ["group g: y1 came to process 3, which does not subscribe to y"]
        );
        // The subscription does not apply to another group.
        let mut history = sent();
        history.received("h", &[("x1", 1)], 10_000);
        assert_eq!(history.violation_texts(Lite).len(), 1);
    }

    #[test]
    fn delivery_after_unsubscribe_is_a_violation() {
        let mut history = sent();
        history.subscribed(Phase::Ok, "g", &["y"]).received("g", &[("x1", 1)], 10_000);
        assert_eq!(history.violation_texts(Lite).len(), 1);
        // After an update with an unknown outcome, either subscription may be in effect.
        let mut history = sent();
        history.subscribed(Phase::Unknown, "g", &["y"]);
        history.received("g", &[("x1", 1), ("y1", 1)], 10_000);
        assert_eq!(history.violation_texts(Lite), [""; 0]);
        let mut history = sent();
        history.subscribed(Phase::Fail, "g", &["y"]).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.violation_texts(Lite).len(), 1);
    }

    #[test]
    fn deliveries_must_resume_after_a_fault() {
        let after = |ms: u64| {
            let mut history = sent();
            history.at(1_000).fault_begins("kill", "n1").fault_ends("kill", "n1", true);
            history.sent_lite("x", "x2").at(ms).received("g", &[("x1", 1)], 10_000);
            history.check(Lite)
        };
        assert_eq!(after(2_000).verdict, Verdict::Pass);
        let finding = after(9_000);
        assert_eq!(
            finding.violations[0].text,
            "no lite topic message was delivered for 5000 ms after kill of n1"
        );
    }
}

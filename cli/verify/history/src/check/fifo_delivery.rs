//! Checks the order in which a consumer group first receives the messages of a message group.
//!
//! Unlike [`super::fifo_order`], this checker needs neither offsets nor acknowledgements, so it also
//! applies to the push consumers of official clients, which may repeat messages after a rebalance.

use std::collections::{HashMap, HashSet};

use super::finding_builder::FindingBuilder;
use super::view::{HistoryView, SendOp};
use super::{Checker, Finding};
use crate::event::MessageKind;

/// Checks that no message first arrives after one that was sent after its acknowledgement. Consumer
/// groups whose `group` event lacks the FIFO flag are exempt.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::FifoDelivery);
    let unordered: HashSet<&str> =
        view.groups().filter(|(.., fifo)| !fifo).map(|(group, ..)| group).collect();
    let mut receives: Vec<_> =
        view.receives.iter().filter(|receive| !unordered.contains(receive.group)).collect();
    receives.sort_by_key(|receive| receive.operation.end.map(|end| end.index));
    let mut seen = HashSet::new();
    // The latest send that each consumer group has received from each message group.
    let mut latest: HashMap<_, &SendOp<'_>> = HashMap::new();
    for receive in receives {
        let group = receive.group;
        for value in receive.deliveries.iter().map(|delivery| delivery.value.as_str()) {
            let Some(message) = view.messages.get(&(receive.topic, value)) else { continue };
            let MessageKind::Fifo { message_group } = message.send.kind else { continue };
            if !seen.insert((group, receive.topic, value)) {
                continue;
            }
            let latest =
                latest.entry((group, receive.topic, message_group)).or_insert(&message.send);
            let latest_ns = latest.operation.invoke_ns();
            if message.ok_ns.is_some_and(|ok_ns| ok_ns < latest_ns) {
                let text = format!(
                    "group {group} received {} before {value}, which was sent earlier",
                    latest.value
                );
                report.violation(text, receive.operation.event_indexes());
            } else if message.send.operation.invoke_ns() > latest_ns {
                *latest = &message.send;
            }
        }
    }
    if seen.is_empty() {
        report.unknown("no FIFO message was delivered");
    }
    report.finish(format!("{} first deliveries", seen.len()))
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    #[test]
    fn messages_may_repeat_but_not_overtake() {
        for (delivered, expected) in [("abc", 0), ("ababc", 0), ("acb", 1), ("cab", 2)] {
            let mut history = History::new();
            history.sent_fifo("key", "a").sent_fifo("key", "b").sent_fifo("key", "c");
            for value in delivered.chars() {
                history.received("g", &[(&value.to_string(), 1)], 0);
            }
            assert_eq!(
                history.check(Checker::FifoDelivery).violation_count,
                expected,
                "{delivered}"
            );
        }
    }
}

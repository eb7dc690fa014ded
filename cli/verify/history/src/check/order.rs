//! Checks that the offsets in each queue follow the real-time order of the sends.
//!
//! The server chooses the queue of each message, so only messages that ended up in the same queue
//! can be compared.

use std::collections::BTreeMap;

use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::view::{HistoryView, MessagePosition, SendOp};
use super::{Checker, Finding};
use crate::event::MessageKind;

/// Checks that, within each queue, A has a lower offset than B if send A was acknowledged before
/// send B was invoked. This applies to every stored B, even if its send was not acknowledged.
/// Delayed messages, transactional messages and deleted topics are excluded.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::Order);
    let queues = queues(view);
    let messages: usize = queues.values().map(Vec::len).sum();
    queues.values().for_each(|queue| check_queue(queue, &mut report));
    if messages == 0 {
        report.unknown("no sent message has a known position");
    }
    report.finish(format!("{messages} messages in {} queues", queues.len()))
}

struct QueuedSend<'v> {
    send: &'v SendOp<'v>,
    position: MessagePosition<'v>,
    event_index: u64,
}

/// Returns the messages of each queue in offset order, keyed by topic and queue ID.
fn queues<'v>(view: &'v HistoryView<'_>) -> BTreeMap<(&'v str, u32), Vec<QueuedSend<'v>>> {
    let mut queues: BTreeMap<(&str, u32), Vec<QueuedSend<'_>>> = BTreeMap::new();
    // Delayed and half messages are appended to their queue at an unknown time after the send.
    let is_immediate = |send: &&SendOp<'_>| {
        matches!(
            send.kind,
            MessageKind::Normal | MessageKind::Fifo { .. } | MessageKind::Lite { .. }
        )
    };
    // The acknowledgement of a message that is stored twice gives the position of neither copy.
    let repeated = view.repeated_sends();
    // A retry with the same message ID is deduplicated, so only the first send counts.
    for send in view.messages.values().map(|message| &message.send).filter(is_immediate) {
        if repeated.contains(&(send.topic, send.value)) {
            continue;
        }
        if let Some((position, event_index)) = view.positions().get(&(send.topic, send.value)) {
            let queue = queues.entry((position.topic, position.queue_id)).or_default();
            queue.push(QueuedSend { send, position: *position, event_index: *event_index });
        }
    }
    for queue in queues.values_mut() {
        queue.sort_by_key(|queued| (queued.position.offset, queued.send.operation.invoke.index));
    }
    queues
}

fn check_queue(queue: &[QueuedSend<'_>], report: &mut FindingBuilder) {
    // Among the messages at higher offsets, the one that was acknowledged first, with that time.
    let mut first: Option<(u64, &QueuedSend<'_>)> = None;
    for late in queue.iter().rev() {
        let began_ns = late.send.operation.invoke_ns();
        if let Some((ok_ns, early)) = first.filter(|(ok_ns, _)| *ok_ns < began_ns)
            && early.position.offset > late.position.offset
        {
            report.violation(violation_text(early, ok_ns, late), cited_events(early, late));
        }
        if let Some(ok_ns) = late.send.operation.ok_ns()
            && first.is_none_or(|(first_ns, _)| ok_ns < first_ns)
        {
            first = Some((ok_ns, late));
        }
    }
}

fn violation_text(early: &QueuedSend<'_>, ok_ns: u64, late: &QueuedSend<'_>) -> String {
    let ok_ms = ns_to_ms(ok_ns);
    let began_ms = ns_to_ms(late.send.operation.invoke_ns());
    let early_position = early.position;
    let late_offset = late.position.offset;
    let early = early.send.value;
    let late = late.send.value;
    format!(
        "{early} at {early_position}, acknowledged at {ok_ms} ms, is stored after {late} at offset \
         {late_offset}, whose send began at {began_ms} ms"
    )
}

fn cited_events(early: &QueuedSend<'_>, late: &QueuedSend<'_>) -> Vec<u64> {
    let sends = early.send.operation.event_indexes().chain(late.send.operation.event_indexes());
    sends.chain([early.event_index, late.event_index]).collect()
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Order;

    #[test]
    fn later_send_at_lower_offset_is_a_violation() {
        let mut history = History::new();
        history.sent("a").sent("b").stored("n1", 0, 0, "b").stored("n1", 0, 1, "a");
        let finding = history.check(Order);
        assert_eq!(finding.verdict, Verdict::Fail);
        assert_eq!(
            finding.violations[0].text,
            "a at topic t queue 0 offset 1, acknowledged at 1 ms, is stored after b at offset 0, \
             whose send began at 2 ms"
        );
        assert_eq!(finding.violations[0].events, [0, 1, 2, 3, 5, 4]);
    }

    #[test]
    fn later_unknown_send_at_lower_offset_is_a_violation() {
        let mut history = History::new();
        history.sent("a").send_begins(2, "b").send_unknown(2, "b");
        history.stored("n1", 0, 0, "b").stored("n1", 0, 1, "a");
        assert_eq!(history.check(Order).violation_count, 1);
    }

    #[test]
    fn retried_send_is_ordered_by_its_first_attempt() {
        let mut history = History::new();
        history.sent("a").sent("b").sent("a");
        history.stored("n1", 0, 0, "a").stored("n1", 0, 1, "b");
        assert_eq!(history.check(Order).verdict, Verdict::Pass);
    }

    #[test]
    fn concurrent_sends_and_other_queues_have_no_order() {
        let mut history = History::new();
        history.send_begins(1, "a").send_begins(2, "b").send_ok(1, "a", 1).send_ok(2, "b", 0);
        history.sent("c").send_begins(1, "d").send_unknown(1, "d").sent("e");
        history.stored("n1", 0, 0, "b").stored("n1", 0, 1, "a").stored("n1", 1, 0, "c");
        // "d" took effect after its send had timed out.
        history.stored("n1", 1, 1, "e").stored("n1", 1, 2, "d");
        assert_eq!(history.check(Order).verdict, Verdict::Pass);
    }

    #[test]
    fn early_send_at_much_higher_offset_is_detected() {
        let mut history = History::new();
        for value in 0..100 {
            history.sent(&value.to_string());
        }
        history.stored("n1", 0, 100, "0");
        for value in 1..100 {
            history.stored("n1", 0, value, &value.to_string());
        }
        assert_eq!(history.check(Order).violation_count, 99);
    }
}

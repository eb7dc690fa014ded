//! Checks that the offsets in each queue follow the real-time order of the sends.
//!
//! The server chooses the queue of each message, so only messages that ended up in the same queue
//! can be compared.

use std::collections::BTreeMap;

use super::judge::{Judge, ms};
use super::view::{MessagePosition, Send, View};
use super::{Checker, Finding};
use crate::history::Kind;

/// Checks that, within each queue, A has a lower offset than B if send A was acknowledged before
/// send B was invoked. The outcome of B is irrelevant once B is stored. Deleted topics are
/// excluded.
pub fn check(view: &View<'_>) -> Finding {
    let mut judge = Judge::new(Checker::Order);
    let queues = queues(view);
    let messages: usize = queues.values().map(Vec::len).sum();
    queues.values().for_each(|queue| judge_queue(queue, &mut judge));
    if messages == 0 {
        judge.unknown("no sent message has a known position");
    }
    judge.finish(format!("{messages} messages in {} queues", queues.len()))
}

struct Placed<'v> {
    send: &'v Send<'v>,
    place: MessagePosition<'v>,
    line: u64,
}

/// Returns the messages of each queue in offset order, keyed by topic and queue ID.
fn queues<'v>(view: &'v View<'_>) -> BTreeMap<(&'v str, u32), Vec<Placed<'v>>> {
    let mut queues: BTreeMap<(&str, u32), Vec<Placed<'_>>> = BTreeMap::new();
    // Delayed and half messages are appended to their queue at an unknown time after the send.
    let at_once = |send: &&Send<'_>| {
        matches!(send.kind, Kind::Normal | Kind::Fifo { .. } | Kind::Lite { .. })
    };
    // A retry with the same message ID is deduplicated, so only the first send counts.
    for send in view.messages.values().map(|message| &message.send).filter(at_once) {
        if let Some((place, line)) = view.places().get(&(send.topic, send.value)) {
            let queue = queues.entry((place.topic, place.queue_id)).or_default();
            queue.push(Placed { send, place: *place, line: *line });
        }
    }
    for queue in queues.values_mut() {
        queue.sort_by_key(|one| (one.place.offset, one.send.operation.invoke.index));
    }
    queues
}

fn judge_queue(queue: &[Placed<'_>], judge: &mut Judge) {
    // The earliest acknowledged message among the messages at higher offsets.
    let mut first: Option<(u64, &Placed<'_>)> = None;
    for late in queue.iter().rev() {
        let began_ns = late.send.operation.invoke_ns();
        if let Some((ok_ns, early)) = first.filter(|(ok_ns, _)| *ok_ns < began_ns)
            && early.place.offset > late.place.offset
        {
            judge.violation(sentence(early, ok_ns, late), lines(early, late));
        }
        if let Some(ok_ns) = late.send.operation.ok_ns()
            && first.is_none_or(|(first_ns, _)| ok_ns < first_ns)
        {
            first = Some((ok_ns, late));
        }
    }
}

fn sentence(early: &Placed<'_>, ok_ns: u64, late: &Placed<'_>) -> String {
    let (ok_ms, began_ms) = (ms(ok_ns), ms(late.send.operation.invoke_ns()));
    let (early_place, late_offset) = (early.place, late.place.offset);
    let (early, late) = (early.send.value, late.send.value);
    format!(
        "{early} at {early_place}, acknowledged at {ok_ms} ms, is stored after {late} at offset \
         {late_offset}, whose send began at {began_ms} ms"
    )
}

fn lines(early: &Placed<'_>, late: &Placed<'_>) -> Vec<u64> {
    let sends = early.send.operation.lines().chain(late.send.operation.lines());
    sends.chain([early.line, late.line]).collect()
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Order;

    #[test]
    fn a_later_send_must_not_lie_before_an_earlier_one() {
        let mut history = History::new();
        history.sent("a").sent("b").stored("n1", 0, 0, "b").stored("n1", 0, 1, "a");
        let finding = history.judged(Order);
        assert_eq!(finding.verdict, Verdict::Fail);
        assert_eq!(
            finding.violations[0].text,
            "a at topic t queue 0 offset 1, acknowledged at 1 ms, is stored after b at offset 0, \
             whose send began at 2 ms"
        );
        assert_eq!(finding.violations[0].events, [0, 1, 2, 3, 5, 4]);
    }

    #[test]
    fn a_later_send_without_known_outcome_must_not_lie_before_either() {
        let mut history = History::new();
        history.sent("a").send_begins(2, "b").send_unknown(2, "b");
        history.stored("n1", 0, 0, "b").stored("n1", 0, 1, "a");
        assert_eq!(history.judged(Order).violation_count, 1);
    }

    #[test]
    fn a_repeated_send_lies_where_the_first_one_does() {
        let mut history = History::new();
        history.sent("a").sent("b").sent("a");
        history.stored("n1", 0, 0, "a").stored("n1", 0, 1, "b");
        assert_eq!(history.judged(Order).verdict, Verdict::Pass);
    }

    #[test]
    fn concurrent_sends_and_other_queues_have_no_order() {
        let mut history = History::new();
        history.send_begins(1, "a").send_begins(2, "b").send_ok(1, "a", 1).send_ok(2, "b", 0);
        history.sent("c").send_begins(1, "d").send_unknown(1, "d").sent("e");
        history.stored("n1", 0, 0, "b").stored("n1", 0, 1, "a").stored("n1", 1, 0, "c");
        // "d" took effect after its send had timed out.
        history.stored("n1", 1, 1, "e").stored("n1", 1, 2, "d");
        assert_eq!(history.judged(Order).verdict, Verdict::Pass);
    }

    #[test]
    fn an_early_send_far_behind_is_found() {
        let mut history = History::new();
        for value in 0..100 {
            history.sent(&value.to_string());
        }
        history.stored("n1", 0, 100, "0");
        for value in 1..100 {
            history.stored("n1", 0, value, &value.to_string());
        }
        assert_eq!(history.judged(Order).violation_count, 99);
    }
}

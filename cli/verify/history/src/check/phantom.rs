//! Checks that every observed message was sent, and that its send did not definitely fail. A
//! message is identified by its *value*, which is its unique body.

use std::collections::{BTreeMap, HashMap};

use super::finding_builder::FindingBuilder;
use super::operation::Outcome;
use super::view::{HistoryView, SendOp, dead_letter_group};
use super::{Checker, Finding};

/// Checks that every stored or delivered value has a send that was invoked earlier and did not
/// fail. The value must be in the topic of that send or in a dead-letter topic. If it was sent only
/// once, its message ID must match the send response.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::Phantom);
    let sent = sends_by_value(view);
    let mut seen_count = 0;
    let mut phantoms: BTreeMap<(&str, String), Vec<u64>> = BTreeMap::new();
    for seen in observed(view) {
        seen_count += 1;
        if let Some(reason) = phantom_reason(&sent, &seen) {
            phantoms.entry((seen.value, reason)).or_default().push(seen.event_index);
        }
    }
    for ((value, reason), mut event_indexes) in phantoms {
        event_indexes.sort_unstable();
        let invocations =
            sent.get(value).into_iter().flatten().map(|send| send.operation.invoke.index);
        let times = match event_indexes.len() {
            1 => String::new(),
            more => format!(" ({more} times)"),
        };
        report.violation(
            format!("{value} {reason}{times}"),
            event_indexes.into_iter().chain(invocations),
        );
    }
    if seen_count == 0 {
        report.unknown("nothing was stored or received");
    }
    report.finish(format!("{seen_count} observations of {} sent values", sent.len()))
}

/// A value that was stored or delivered, and therefore must have been sent.
struct Observed<'a> {
    topic: &'a str,
    value: &'a str,
    message_id: &'a str,
    time_ns: u64,
    event_index: u64,
}

fn observed<'v>(view: &'v HistoryView<'_>) -> impl Iterator<Item = Observed<'v>> {
    let stored = view.stored.iter().map(|stored| Observed {
        topic: stored.position.topic,
        value: stored.value,
        message_id: stored.message_id,
        time_ns: stored.event.time_ns,
        event_index: stored.event.index,
    });
    let delivered = view.receives.iter().flat_map(|receive| {
        receive.deliveries.iter().map(|delivery| Observed {
            topic: receive.topic,
            value: &delivery.value,
            message_id: &delivery.message_id,
            time_ns: receive.operation.end.map_or(u64::MAX, |end| end.time_ns),
            event_index: receive.operation.end.map_or(0, |end| end.index),
        })
    });
    stored.chain(delivered)
}

fn sends_by_value<'a, 'v>(view: &'v HistoryView<'a>) -> HashMap<&'a str, Vec<&'v SendOp<'a>>> {
    let mut sent: HashMap<&str, Vec<&SendOp<'_>>> = HashMap::with_capacity(view.sends.len());
    for send in &view.sends {
        sent.entry(send.value).or_default().push(send);
    }
    sent
}

/// Returns the reason why an observed value is a phantom, or `None` if a send explains it.
fn phantom_reason(sent: &HashMap<&str, Vec<&SendOp<'_>>>, seen: &Observed<'_>) -> Option<String> {
    let topic = seen.topic;
    let Some(sends) = sent.get(seen.value) else {
        return Some(format!("is in topic {topic} but was never sent"));
    };
    let invoked = sends.iter().filter(|send| send.operation.invoke_ns() <= seen.time_ns);
    let invoked: Vec<&&SendOp<'_>> = invoked.collect();
    if invoked.is_empty() {
        return Some(format!("is in topic {topic} before it was sent"));
    }
    let matches_topic =
        |send: &&&&SendOp<'_>| send.topic == topic || dead_letter_group(topic).is_some();
    let Some(first) = invoked.iter().find(matches_topic) else {
        return Some(format!("is in topic {topic} but was sent to {}", invoked[0].topic));
    };
    if invoked.iter().filter(matches_topic).all(|send| send.operation.outcome() == Outcome::Fail) {
        return Some(format!("is in topic {topic} but its send failed"));
    }
    if sends.len() != 1 || seen.message_id.is_empty() {
        return None;
    }
    let returned_id = first.message_id.filter(|returned_id| *returned_id != seen.message_id)?;
    Some(format!("has ID {} in topic {topic} but its send returned {returned_id}", seen.message_id))
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::Checker::Phantom;

    #[test]
    fn unsent_value_is_a_phantom_whether_stored_or_delivered() {
        let mut history = History::new();
        history.sent("a").stored("n1", 0, 0, "x").stored("n2", 0, 0, "x");
        history.received("g", &[("y", 1)], 10);
        let x = "x is in topic t but was never sent (2 times)";
        assert_eq!(history.violation_texts(Phantom), [x, "y is in topic t but was never sent"]);
        assert_eq!(history.check(Phantom).violations[0].events, [2, 3]);
    }

    #[test]
    fn failed_send_must_not_be_stored_but_unknown_send_may() {
        let mut history = History::new();
        history.send_begins(1, "a").send_fails(1, "a").send_begins(1, "b").send_unknown(1, "b");
        history.send_begins(1, "c").stored("n1", 0, 0, "a").stored("n1", 0, 1, "b");
        history.stored("n1", 0, 2, "c");
        assert_eq!(history.violation_texts(Phantom), ["a is in topic t but its send failed"]);
    }

    #[test]
    fn value_observed_before_its_send_is_a_phantom() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").sent("a");
        assert_eq!(history.violation_texts(Phantom), ["a is in topic t before it was sent"]);
    }

    #[test]
    fn a_message_stays_in_its_topic_or_becomes_a_dead_letter() {
        let mut history = History::new();
        history.sent("a").stored_in("%DLQ%g", "n1", 0, 0, "a").stored_in("other", "n1", 0, 0, "a");
        assert_eq!(history.violation_texts(Phantom), ["a is in topic other but was sent to t"]);
    }

    #[test]
    fn a_message_keeps_its_id() {
        let mut history = History::new();
        history.sent_at("a", 0).stored("n1", 0, 0, "a");
        if let crate::event::Action::Stored { message_id, .. } = &mut history.events[2].action {
            *message_id = "other".into();
        }
        let text = "a has ID other in topic t but its send returned id-a";
        assert_eq!(history.violation_texts(Phantom), [text]);
    }
}

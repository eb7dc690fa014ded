//! Checks that a queue position holds the same message on all nodes and at all times.

use std::collections::{BTreeMap, HashMap};

use super::finding_builder::FindingBuilder;
use super::operation::Outcome;
use super::view::{HistoryView, MessagePosition, Sighting};
use super::{Checker, Finding};

/// Checks that all replicas and deliveries agree on the message at each topic, queue and offset,
/// and that each message is stored at the offset in its send response. Deleted topics are excluded.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::OneValue);
    let mut first: HashMap<MessagePosition<'_>, Sighting<'_>> = HashMap::new();
    // Each conflicting message is reported once per position, however often it is observed.
    let mut conflicts: BTreeMap<(MessagePosition<'_>, &str, &str), Sighting<'_>> = BTreeMap::new();
    let mut seen_count = 0;
    for seen in view.sightings() {
        seen_count += 1;
        match first.get(&seen.position) {
            None => _ = first.insert(seen.position, seen),
            Some(first) if is_same_message(first, &seen) => (),
            Some(_) => {
                _ = conflicts.entry((seen.position, seen.value, seen.message_id)).or_insert(seen);
            }
        }
    }
    for ((position, ..), conflict) in &conflicts {
        if let Some(original) = first.get(position) {
            let text = format!("{position} is {} and {}", describe(original), describe(conflict));
            report.violation(text, [original.event_index, conflict.event_index]);
        }
    }
    check_acknowledged_offsets(view, &mut report);
    if first.is_empty() {
        report.unknown("no message has a known position");
    }
    report.finish(format!("{} positions, {seen_count} observations", first.len()))
}

/// Returns whether two observations, on a replica or in a delivery, have the same body (`value`)
/// and ID. An empty ID matches any ID, because some clients do not expose IDs.
fn is_same_message(left: &Sighting<'_>, right: &Sighting<'_>) -> bool {
    let ids = [left.message_id, right.message_id];
    left.value == right.value && (ids[0] == ids[1] || ids.contains(&""))
}

fn describe(seen: &Sighting<'_>) -> String {
    let source = seen.node.map_or_else(|| "to a consumer".to_owned(), |node| format!("at {node}"));
    format!("{} (id {}) {source}", seen.value, seen.message_id)
}

fn check_acknowledged_offsets(view: &HistoryView<'_>, report: &mut FindingBuilder) {
    let positions = view.positions();
    for send in view.sends.iter().filter(|send| send.operation.outcome() == Outcome::Ok) {
        let Some(returned_offset) = send.offset else { continue };
        let Some((position, event_index)) = positions.get(&(send.topic, send.value)) else {
            continue;
        };
        if position.offset != returned_offset {
            let text = format!(
                "{} is stored at {position} but its send returned offset {returned_offset}",
                send.value
            );
            report.violation(text, send.operation.event_indexes().chain([*event_index]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::OneValue;

    #[test]
    fn replicas_that_disagree_on_a_position_are_detected() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").stored("n2", 0, 0, "b").stored("n3", 0, 0, "b");
        history.stored("n1", 1, 0, "b");
        let finding = history.check(OneValue);
        let text = "topic t queue 0 offset 0 is a (id id-a) at n1 and b (id id-b) at n2";
        assert_eq!(finding.violation_count, 1);
        assert_eq!(finding.violations[0].text, text);
        assert_eq!(finding.violations[0].events, [0, 1]);
    }

    #[test]
    fn position_that_changes_on_one_node_is_detected() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").fault_begins("kill", "n1").stored("n1", 0, 0, "b");
        assert_eq!(history.check(OneValue).violation_count, 1);
    }

    #[test]
    fn delivery_that_differs_from_the_replica_is_detected() {
        let mut history = History::new();
        history.received_at("g", "a", 0, 0).received_at("h", "a", 0, 0).stored("n1", 0, 0, "b");
        let finding = history.check(OneValue);
        assert_eq!(finding.violation_count, 1);
        assert!(finding.violations[0].text.ends_with("a (id id-a) to a consumer"));
    }

    #[test]
    fn stored_offset_must_match_the_send_response() {
        let mut history = History::new();
        history.sent_at("a", 4).stored("n1", 0, 5, "a");
        let text = "a is stored at topic t queue 0 offset 5 but its send returned offset 4";
        assert_eq!(history.check(OneValue).violations[0].text, text);
    }

    #[test]
    fn deleted_topic_may_reuse_offsets() {
        let mut history = History::new();
        history.stored("n1", 0, 0, "a").admin(1, "topic", "t", "delete", Some(true));
        history.stored("n1", 0, 0, "b");
        assert_eq!(history.check(OneValue).verdict, Verdict::Unknown);
    }
}

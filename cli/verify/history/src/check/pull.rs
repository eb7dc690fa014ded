//! Checks that pull consumers read every message in order, and that their committed offsets
//! persist.
//!
//! An unfiltered pull returns consecutive messages starting at the requested offset. An offset
//! query returns the last offset committed with `update_offset`; a commit with an unknown outcome
//! may take effect at any later time. Retention may advance a committed offset to the start of the
//! queue, but no further.

use std::collections::BTreeMap;

use super::finding_builder::FindingBuilder;
use super::operation::{Operation, Outcome};
use super::view::{HistoryView, MessagePosition};
use super::{Checker, Finding};
use crate::event::{Action, Delivery};

/// Checks that no pull has gaps, that offset queries return the committed offsets, and that every
/// message of a pulled queue was pulled. The *final read*, which lists the contents of each replica
/// at the end of the run, determines which messages a queue has.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::Pull);
    let mut queues: BTreeMap<Key<'_>, QueueOperations<'_>> = BTreeMap::new();
    let mut pulls = 0;
    let mut pulled = 0;
    let mut commits = 0;
    let mut queries = 0;
    for operation in &view.operations {
        match operation.action() {
            Action::Pull { group, topic, queue_id, from_offset, deliveries, next_offset } => {
                let queue = queues.entry((group, topic, *queue_id)).or_default();
                if let (Outcome::Ok, Some(next)) = (operation.outcome(), next_offset) {
                    pulls += 1;
                    pulled += deliveries.len();
                    let pull = Pull { from: *from_offset, next: *next, deliveries, operation };
                    pull.report(&mut report);
                    queue.pulls.push(pull);
                }
            }
            Action::UpdateOffset { group, topic, queue_id, .. } => {
                commits += usize::from(operation.outcome() == Outcome::Ok);
                let queue = queues.entry((group, topic, *queue_id)).or_default();
                queue.offset_operations.push(operation);
            }
            Action::GetOffset { group, topic, queue_id, .. } => {
                queries += usize::from(operation.outcome() == Outcome::Ok);
                let queue = queues.entry((group, topic, *queue_id)).or_default();
                queue.offset_operations.push(operation);
            }
            _ => (),
        }
    }
    for (key, queue) in &queues {
        queue.check_offsets(key, view, &mut report);
        queue.check_all_pulled(key, view, &mut report);
    }
    if pulled == 0 {
        report.unknown("nothing was pulled");
    }
    report.finish(format!(
        "{pulled} messages in {pulls} pulls of {} queues, {commits} offset commits, {queries} queries",
        queues.len()
    ))
}

/// The consumer group, topic and queue ID.
type Key<'a> = (&'a str, &'a str, u32);

struct Pull<'a> {
    from: u64,
    next: u64,
    deliveries: &'a [Delivery],
    operation: &'a Operation<'a>,
}

impl Pull<'_> {
    fn report(&self, report: &mut FindingBuilder) {
        let offsets: Vec<u64> =
            self.deliveries.iter().filter_map(|delivery| delivery.offset).collect();
        let expected = (self.from..).take(self.deliveries.len());
        let next = self.from + self.deliveries.len() as u64;
        if offsets.len() < self.deliveries.len() || !offsets.iter().copied().eq(expected) {
            let text = format!("a pull from offset {} returned offsets {offsets:?}", self.from);
            report.violation(text, self.operation.event_indexes());
        } else if self.next != next {
            let from = self.from;
            let returned_next = self.next;
            let text = format!(
                "a pull from offset {from} returned {} messages and next offset {returned_next}",
                offsets.len()
            );
            report.violation(text, self.operation.event_indexes());
        }
    }
}

/// The operations of one consumer group on one queue.
#[derive(Default)]
struct QueueOperations<'a> {
    pulls: Vec<Pull<'a>>,
    /// The offset commits and queries, in invocation order.
    offset_operations: Vec<&'a Operation<'a>>,
}

impl QueueOperations<'_> {
    /// Checks offset queries against earlier commits. Only one client at a time owns a queue, so
    /// these operations are totally ordered.
    fn check_offsets(
        &self,
        (group, topic, queue_id): &Key<'_>,
        view: &HistoryView<'_>,
        report: &mut FindingBuilder,
    ) {
        let is_trimmed_to = |offset: Option<u64>, query: &Operation<'_>| {
            let end = query.event_indexes().max().unwrap_or(0);
            view.events.iter().take_while(|event| event.index < end).any(|event| {
                matches!(&event.action, Action::Trimmed { topic: trimmed_topic, queue_id: id, min_offset }
                    if trimmed_topic == topic && id == queue_id && Some(*min_offset) >= offset)
            })
        };
        let mut certain: (Option<u64>, Option<&Operation<'_>>) = (None, None);
        let mut possible: Vec<u64> = Vec::new();
        for operation in &self.offset_operations {
            match (operation.action(), operation.outcome()) {
                (Action::UpdateOffset { offset, .. }, Outcome::Ok) => {
                    certain = (Some(*offset), Some(operation));
                }
                (Action::UpdateOffset { offset, .. }, Outcome::Unknown) => possible.push(*offset),
                (Action::GetOffset { offset, .. }, Outcome::Ok) => {
                    // A queue without a commit may report 0 instead of no offset. The broker does
                    // so once the group has committed an offset in another queue of the topic.
                    let at_queue_start = certain.0.is_none() && *offset == Some(0);
                    let is_possible = offset.is_some_and(|offset| possible.contains(&offset));
                    let advanced_by_retention =
                        *offset > certain.0 && is_trimmed_to(*offset, operation);
                    if *offset != certain.0
                        && !is_possible
                        && !at_queue_start
                        && !advanced_by_retention
                    {
                        let name = |offset: Option<u64>| {
                            offset.map_or_else(|| "none".to_owned(), |offset| offset.to_string())
                        };
                        let text = format!(
                            "group {group}, topic {topic} queue {queue_id}: the offset is {} but \
                             {} was committed",
                            name(*offset),
                            name(certain.0)
                        );
                        let before =
                            certain.1.into_iter().flat_map(|before| before.event_indexes());
                        report.violation(text, before.chain(operation.event_indexes()));
                    }
                    certain = (*offset, Some(operation));
                }
                _ => (),
            }
        }
    }

    /// Checks that every message in the final read of the queue was pulled.
    fn check_all_pulled(
        &self,
        (group, topic, queue_id): &Key<'_>,
        view: &HistoryView<'_>,
        report: &mut FindingBuilder,
    ) {
        let Some(drained) = view.drained() else { return };
        let in_queue = |position: &MessagePosition<'_>| {
            position.topic == *topic && position.queue_id == *queue_id
        };
        let stored = view.stored.iter().filter(|stored| stored.event.index > drained.index);
        let final_read = stored.filter(|stored| in_queue(&stored.position));
        let final_read: BTreeMap<u64, u64> =
            final_read.map(|stored| (stored.position.offset, stored.event.index)).collect();
        let mut ranges: Vec<(u64, u64)> =
            self.pulls.iter().map(|pull| (pull.from, pull.next)).collect();
        ranges.sort_unstable();
        let mut ranges = ranges.into_iter().peekable();
        let mut reached = 0;
        let mut missed = Vec::new();
        for (offset, event_index) in final_read {
            while let Some((_, next)) = ranges.next_if(|(from, _)| *from <= offset) {
                reached = reached.max(next);
            }
            if offset >= reached {
                missed.push((offset, event_index));
            }
        }
        if let (Some(first), Some(last)) = (missed.first(), missed.last()) {
            let count = missed.len();
            let first = *first;
            let last = last.0;
            let text = format!(
                "group {group}, topic {topic} queue {queue_id}: {count} messages were never \
                 pulled, from offset {} to {last}",
                first.0
            );
            report.violation(text, [first.1]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::Checker::Pull;
    use crate::event::Phase;

    #[test]
    fn pull_must_have_no_gaps_or_duplicates() {
        let mut history = History::new();
        history.pulled(3, &[("a", 3), ("b", 4)], 5);
        assert_eq!(history.violation_texts(Pull), [""; 0]);
        history.pulled(5, &[("c", 6)], 7).pulled(7, &[("d", 7), ("d", 7)], 9);
        history.pulled(9, &[("e", 9)], 11);
        let texts = history.violation_texts(Pull);
        assert_eq!(texts[0], "a pull from offset 5 returned offsets [6]");
        assert_eq!(texts[1], "a pull from offset 7 returned offsets [7, 7]");
        assert_eq!(texts[2], "a pull from offset 9 returned 1 messages and next offset 11");
    }

    #[test]
    fn query_must_return_the_committed_offset() {
        let mut history = History::new();
        history
            .query_offset(None)
            .query_offset(Some(0))
            .commit_offset(Phase::Ok, 5)
            .query_offset(Some(5));
        history.commit_offset(Phase::Unknown, 9).query_offset(Some(5)).query_offset(Some(9));
        history.commit_offset(Phase::Fail, 12).query_offset(Some(9));
        assert_eq!(history.violation_texts(Pull), [""; 0]);
        history.query_offset(Some(12)).commit_offset(Phase::Ok, 20).query_offset(None);
        let prefix = "group g, topic t queue 0: the offset is";
        assert_eq!(
            history.violation_texts(Pull),
            [
                format!("{prefix} 12 but 9 was committed"),
                format!("{prefix} none but 20 was committed"),
            ]
        );
    }

    #[test]
    fn retention_may_advance_the_offset_to_the_queue_start() {
        let mut history = History::new();
        history.commit_offset(Phase::Ok, 5).trimmed(8).query_offset(Some(8));
        assert_eq!(history.violation_texts(Pull), [""; 0]);
        history.query_offset(Some(9)).trimmed(20).query_offset(Some(3));
        assert_eq!(
            history.violation_texts(Pull).len(),
            2,
            "the offset must not pass min_offset or decrease"
        );
    }

    #[test]
    fn every_stored_message_must_be_pulled() {
        let mut history = History::new();
        history.pulled(0, &[("a", 0)], 1).pulled(2, &[("c", 2)], 3).mark("drained");
        for (offset, value) in (0..).zip(["a", "b", "c", "d"]) {
            history.stored("n1", 0, offset, value);
        }
        history.stored("n1", 1, 0, "of another queue").mark("end");
        let text = "group g, topic t queue 0: 2 messages were never pulled, from offset 1 to 3";
        assert_eq!(history.violation_texts(Pull), [text]);
    }
}

//! Checks that pull consumers read every message in order, and that their committed offsets
//! persist.
//!
//! An unfiltered pull returns consecutive messages starting at the requested offset. An offset
//! query returns the last offset committed with `update_offset`; a commit with an unknown outcome
//! may take effect at any later time. Retention may advance a committed offset to the start of the
//! queue, but no further.

use std::collections::BTreeMap;

use super::judge::Judge;
use super::operation::{Operation, Outcome};
use super::view::{MessagePosition, View};
use super::{Checker, Finding};
use crate::history::{Action, Delivery};

/// Checks that no pull has gaps, that offset queries return the committed offsets, and that every
/// message in the final read of a pulled queue was pulled.
pub fn check(view: &View<'_>) -> Finding {
    let mut judge = Judge::new(Checker::Pull);
    let mut readings: BTreeMap<Key<'_>, Reading<'_>> = BTreeMap::new();
    let (mut pulls, mut pulled, mut kept, mut told) = (0, 0, 0, 0);
    for operation in &view.operations {
        match operation.action() {
            Action::Pull { group, topic, queue_id, from_offset, deliveries, next_offset } => {
                let reading = readings.entry((group, topic, *queue_id)).or_default();
                if let (Outcome::Ok, Some(next)) = (operation.outcome(), next_offset) {
                    (pulls, pulled) = (pulls + 1, pulled + deliveries.len());
                    let pull = Pull { from: *from_offset, next: *next, deliveries, operation };
                    pull.judge(&mut judge);
                    reading.pulls.push(pull);
                }
            }
            Action::UpdateOffset { group, topic, queue_id, .. } => {
                kept += usize::from(operation.outcome() == Outcome::Ok);
                let reading = readings.entry((group, topic, *queue_id)).or_default();
                reading.places.push(operation);
            }
            Action::GetOffset { group, topic, queue_id, .. } => {
                told += usize::from(operation.outcome() == Outcome::Ok);
                let reading = readings.entry((group, topic, *queue_id)).or_default();
                reading.places.push(operation);
            }
            _ => (),
        }
    }
    for (key, reading) in &readings {
        reading.judge_places(key, view, &mut judge);
        reading.judge_whole(key, view, &mut judge);
    }
    if pulled == 0 {
        judge.unknown("nothing was pulled");
    }
    judge.finish(format!(
        "{pulled} messages in {pulls} pulls of {} queues, {kept} offset commits, {told} queries",
        readings.len()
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
    fn judge(&self, judge: &mut Judge) {
        let offsets: Vec<u64> = self.deliveries.iter().filter_map(|one| one.offset).collect();
        let expected = (self.from..).take(self.deliveries.len());
        let next = self.from + self.deliveries.len() as u64;
        if offsets.len() < self.deliveries.len() || !offsets.iter().copied().eq(expected) {
            let text = format!("a pull from offset {} returned offsets {offsets:?}", self.from);
            judge.violation(text, self.operation.lines());
        } else if self.next != next {
            let (from, told) = (self.from, self.next);
            let text = format!(
                "a pull from offset {from} returned {} messages and next offset {told}",
                offsets.len()
            );
            judge.violation(text, self.operation.lines());
        }
    }
}

/// The operations of one consumer group on one queue.
#[derive(Default)]
struct Reading<'a> {
    pulls: Vec<Pull<'a>>,
    /// The offset commits and queries, in invocation order.
    places: Vec<&'a Operation<'a>>,
}

impl Reading<'_> {
    /// Checks offset queries against earlier commits. Only one client at a time owns a queue, so
    /// these operations are totally ordered.
    fn judge_places(&self, (group, topic, queue_id): &Key<'_>, view: &View<'_>, judge: &mut Judge) {
        let is_trimmed_to = |offset: Option<u64>, asked: &Operation<'_>| {
            let end = asked.lines().max().unwrap_or(0);
            view.events.iter().take_while(|event| event.index < end).any(|event| {
                matches!(&event.action, Action::Trimmed { topic: of, queue_id: id, min_offset }
                    if of == topic && id == queue_id && Some(*min_offset) >= offset)
            })
        };
        let mut certain: (Option<u64>, Option<&Operation<'_>>) = (None, None);
        let mut possible: Vec<u64> = Vec::new();
        for operation in &self.places {
            match (operation.action(), operation.outcome()) {
                (Action::UpdateOffset { offset, .. }, Outcome::Ok) => {
                    certain = (Some(*offset), Some(operation));
                }
                (Action::UpdateOffset { offset, .. }, Outcome::Unknown) => possible.push(*offset),
                (Action::GetOffset { offset, .. }, Outcome::Ok) => {
                    // Once a group has committed an offset in one queue, its other queues report 0.
                    let at_begin = certain.0.is_none() && *offset == Some(0);
                    let may_be = offset.is_some_and(|offset| possible.contains(&offset));
                    let is_overtaken = *offset > certain.0 && is_trimmed_to(*offset, operation);
                    if *offset != certain.0 && !may_be && !at_begin && !is_overtaken {
                        let name = |offset: Option<u64>| {
                            offset.map_or_else(|| "none".to_owned(), |offset| offset.to_string())
                        };
                        let text = format!(
                            "group {group}, topic {topic} queue {queue_id}: the offset is {} but \
                             {} was committed",
                            name(*offset),
                            name(certain.0)
                        );
                        let before = certain.1.into_iter().flat_map(|before| before.lines());
                        judge.violation(text, before.chain(operation.lines()));
                    }
                    certain = (*offset, Some(operation));
                }
                _ => (),
            }
        }
    }

    /// Checks that every message in the final read of the queue was pulled.
    fn judge_whole(&self, (group, topic, queue_id): &Key<'_>, view: &View<'_>, judge: &mut Judge) {
        let Some(drained) = view.drained() else { return };
        let in_queue =
            |place: &MessagePosition<'_>| place.topic == *topic && place.queue_id == *queue_id;
        let stored = view.stored.iter().filter(|one| one.event.index > drained.index);
        let there = stored.filter(|one| in_queue(&one.place));
        let there: BTreeMap<u64, u64> =
            there.map(|one| (one.place.offset, one.event.index)).collect();
        let mut ranges: Vec<(u64, u64)> =
            self.pulls.iter().map(|pull| (pull.from, pull.next)).collect();
        ranges.sort_unstable();
        let mut ranges = ranges.into_iter().peekable();
        let mut reached = 0;
        let mut missed = Vec::new();
        for (offset, line) in there {
            while let Some((_, next)) = ranges.next_if(|(from, _)| *from <= offset) {
                reached = reached.max(next);
            }
            if offset >= reached {
                missed.push((offset, line));
            }
        }
        if let (Some(first), Some(last)) = (missed.first(), missed.last()) {
            let (count, first, last) = (missed.len(), *first, last.0);
            let text = format!(
                "group {group}, topic {topic} queue {queue_id}: {count} messages were never \
                 pulled, from offset {} to {last}",
                first.0
            );
            judge.violation(text, [first.1]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::Checker::Pull;
    use crate::history::Phase;

    #[test]
    fn a_pull_has_no_hole_and_no_message_twice() {
        let mut history = History::new();
        history.pulled(3, &[("a", 3), ("b", 4)], 5);
        assert_eq!(history.texts(Pull), [""; 0]);
        history.pulled(5, &[("c", 6)], 7).pulled(7, &[("d", 7), ("d", 7)], 9);
        history.pulled(9, &[("e", 9)], 11);
        let texts = history.texts(Pull);
        assert_eq!(texts[0], "a pull from offset 5 returned offsets [6]");
        assert_eq!(texts[1], "a pull from offset 7 returned offsets [7, 7]");
        assert_eq!(texts[2], "a pull from offset 9 returned 1 messages and next offset 11");
    }

    #[test]
    fn a_place_that_was_kept_is_found_again() {
        let mut history = History::new();
        history.got_offset(None).got_offset(Some(0)).kept_offset(Phase::Ok, 5).got_offset(Some(5));
        history.kept_offset(Phase::Unknown, 9).got_offset(Some(5)).got_offset(Some(9));
        history.kept_offset(Phase::Fail, 12).got_offset(Some(9));
        assert_eq!(history.texts(Pull), [""; 0]);
        history.got_offset(Some(12)).kept_offset(Phase::Ok, 20).got_offset(None);
        let who = "group g, topic t queue 0: the offset is";
        assert_eq!(
            history.texts(Pull),
            [format!("{who} 12 but 9 was committed"), format!("{who} none but 20 was committed"),]
        );
    }

    #[test]
    fn retention_moves_a_place_to_the_beginning_of_its_queue() {
        let mut history = History::new();
        history.kept_offset(Phase::Ok, 5).trimmed(8).got_offset(Some(8));
        assert_eq!(history.texts(Pull), [""; 0]);
        history.got_offset(Some(9)).trimmed(20).got_offset(Some(3));
        assert_eq!(history.texts(Pull).len(), 2, "the offset must not pass min_offset or decrease");
    }

    #[test]
    fn everything_is_pulled_in_the_end() {
        let mut history = History::new();
        history.pulled(0, &[("a", 0)], 1).pulled(2, &[("c", 2)], 3).mark("drained");
        for (offset, value) in (0..).zip(["a", "b", "c", "d"]) {
            history.stored("n1", 0, offset, value);
        }
        history.stored("n1", 1, 0, "of another queue").mark("end");
        let text = "group g, topic t queue 0: 2 messages were never pulled, from offset 1 to 3";
        assert_eq!(history.texts(Pull), [text]);
    }
}

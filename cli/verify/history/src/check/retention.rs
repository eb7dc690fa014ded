//! Decides whether retention was entitled to delete a message that is missing from its queue.
//!
//! No run lasts until a message expires, so only a lack of space can justify a deletion.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::operation::Operation;
use super::view::{HistoryView, MessagePosition, SendOp};
use crate::event::{Action, Delivery};

/// The messages that the brokers of a run may delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// No message may be deleted.
    #[default]
    KeepsAll,
    /// The disks are small, so consumed messages may be deleted.
    FreesConsumed,
    /// `retention_size` is set, which also deletes messages that a consumer group has not received.
    Evicts {
        /// The number of messages by which the group must be behind for that. An older message counts
        /// until its last acknowledgement, because the brokers keep it while it is in flight, and a lost
        /// response can hide when that began.
        backlog_min: usize,
    },
}

/// The deliveries of one topic to one consumer group.
#[derive(Default)]
struct Reader<'a> {
    values: HashSet<&'a str>,
    /// The offset and the event index of each delivery, keyed by queue ID.
    queues: HashMap<u32, Vec<(u64, u64)>>,
}

impl<'a> Reader<'a> {
    fn add(&mut self, delivery: &'a Delivery, queue_id: Option<u32>, event_index: u64) {
        self.values.insert(&delivery.value);
        if let Some((queue_id, offset)) = queue_id.zip(delivery.offset) {
            self.queues.entry(queue_id).or_default().push((offset, event_index));
        }
    }

    /// Returns the index of the event in which the group first read beyond `position`.
    fn passed_at(&self, position: MessagePosition<'_>) -> u64 {
        let deliveries = self.queues.get(&position.queue_id).into_iter().flatten();
        let later = deliveries.filter(|(offset, _)| *offset > position.offset);
        later.map(|(_, event_index)| *event_index).min().unwrap_or(u64::MAX)
    }
}

/// The offsets that the brokers have deleted, and the progress of the consumer groups.
pub(super) struct Trimmed<'a> {
    view: &'a HistoryView<'a>,
    retention: Retention,
    /// The highest observed `min_offset` of each queue, keyed by topic and queue ID.
    min_offsets: HashMap<&'a str, BTreeMap<u32, u64>>,
    /// The positions at which some message was observed.
    occupied: HashSet<MessagePosition<'a>>,
    /// The readers, keyed by topic and consumer group.
    readers: HashMap<&'a str, BTreeMap<&'a str, Reader<'a>>>,
    /// The result of [`completion_indexes`].
    completions: Vec<u64>,
}

/// Returns, in ascending order, the event index at which each send and all acknowledgements of its
/// message had ended. From then on, the message cannot displace one that is sent later.
fn completion_indexes(view: &HistoryView<'_>) -> Vec<u64> {
    let end_index = |operation: Operation<'_>| operation.end.map_or(u64::MAX, |end| end.index);
    let mut last_acks = HashMap::<_, u64>::new();
    for (&(_, topic, value), chain) in &view.chains {
        for ack in &chain.acks {
            let last = last_acks.entry((topic, value)).or_default();
            *last = (*last).max(end_index(ack.operation));
        }
    }
    let completions = view.sends.iter().map(|send| {
        let last_ack = last_acks.get(&(send.topic, send.value)).copied().unwrap_or_default();
        end_index(send.operation).max(last_ack)
    });
    let mut completions: Vec<_> = completions.collect();
    completions.sort_unstable();
    completions
}

impl<'a> Trimmed<'a> {
    pub(super) fn new(view: &'a HistoryView<'a>, retention: Retention) -> Self {
        let mut min_offsets = HashMap::<_, BTreeMap<_, u64>>::new();
        for event in view.events {
            let Action::Trimmed { topic, queue_id, min_offset } = &event.action else { continue };
            let highest = min_offsets.entry(&**topic).or_default().entry(*queue_id).or_default();
            *highest = (*highest).max(*min_offset);
        }
        let mut readers = HashMap::<_, BTreeMap<_, Reader<'_>>>::new();
        for operation in &view.operations {
            let (group, topic, deliveries, queue_id) = match operation.action() {
                Action::Receive { group, topic, deliveries, .. } => {
                    (group, topic, deliveries, None)
                }
                Action::Pull { group, topic, deliveries, queue_id, .. } => {
                    (group, topic, deliveries, Some(*queue_id))
                }
                _ => continue,
            };
            let reader = readers.entry(&**topic).or_default().entry(&**group).or_default();
            let event_index = operation.end.map_or(0, |end| end.index);
            for delivery in deliveries {
                reader.add(delivery, queue_id.or(delivery.queue_id), event_index);
            }
        }
        let occupied = view.sightings().map(|sighting| sighting.position).collect();
        let completions = completion_indexes(view);
        Self { view, retention, min_offsets, occupied, readers, completions }
    }

    /// Returns the deleted positions that the message can have had. The response to a send has no queue
    /// ID, so a message that nobody has observed can be in any queue in which its offset is vacant.
    fn deleted_positions(&self, send: &SendOp<'a>) -> Vec<MessagePosition<'a>> {
        let observed = self.view.positions().get(&(send.topic, send.value));
        let queues = self.min_offsets.get(send.topic).into_iter().flatten();
        let positions = queues.filter_map(|(&queue_id, &min_offset)| {
            let at = |offset| MessagePosition { topic: send.topic, queue_id, offset };
            let is_vacant = |position: &MessagePosition<'_>| !self.occupied.contains(position);
            let position = match (observed, send.offset) {
                (Some((known, _)), _) => Some(*known).filter(|known| known.queue_id == queue_id),
                (None, Some(offset)) => Some(at(offset)).filter(is_vacant),
                (None, None) => (0..min_offset).rev().map(at).find(is_vacant),
            };
            position.filter(|position| position.offset < min_offset)
        });
        positions.collect()
    }

    /// Returns whether retention has deleted the message, in a run that permits deletions.
    pub(super) fn includes(&self, send: &SendOp<'a>) -> bool {
        self.retention != Retention::KeepsAll && !self.deleted_positions(send).is_empty()
    }

    /// Describes each consumer group for which retention should have kept a message that it [`Self::includes`].
    pub(super) fn describe_premature(&self, send: &SendOp<'a>) -> Vec<String> {
        let readers = self.readers.get(send.topic).into_iter().flatten();
        let deprived = readers.filter(|(group, reader)| {
            !reader.values.contains(send.value)
                && self.view.is_subscribed(group, send)
                && !self.may_evict(send, reader)
        });
        deprived.map(|(group, _)| format!("deleted before group {group} received it")).collect()
    }

    fn may_evict(&self, send: &SendOp<'a>, reader: &Reader<'_>) -> bool {
        let Retention::Evicts { backlog_min } = self.retention else { return false };
        let sends_before =
            |index| self.view.sends.partition_point(|other| other.operation.invoke.index < index);
        let completed =
            self.completions.partition_point(|index| *index < send.operation.invoke.index);
        let backlog = |position| sends_before(reader.passed_at(position)).saturating_sub(completed);
        self.deleted_positions(send).into_iter().any(|position| backlog(position) >= backlog_min)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::super::{Expectations, HistoryView, lost};
    use super::Retention::{self, Evicts, FreesConsumed, KeepsAll};

    /// Returns the first letter of each lost message.
    fn lost(history: &History, retention: Retention) -> String {
        let expect = Expectations { retention, ..Expectations::default() };
        let finding = lost::check(&HistoryView::new(&history.events), &expect);
        finding.violations.iter().map(|violation| &violation.text[..1]).collect()
    }

    #[test]
    fn consumed_message_may_be_deleted_only_for_lack_of_space() {
        let mut history = History::new();
        history.sent_at("a", 0).sent_at("b", 1).pulled(0, &[("a", 0), ("b", 1)], 2).trimmed(1);
        history.mark("drained").stored("n1", 0, 9, "x").mark("end");
        assert_eq!(lost(&history, KeepsAll), "ab");
        assert_eq!(lost(&history, FreesConsumed), "b");
    }

    #[test]
    fn unconsumed_message_may_be_deleted_only_from_a_large_backlog() {
        let mut history = History::new();
        history.sent_at("a", 0).sent_at("b", 1).pulled(1, &[("b", 1)], 2);
        history.sent_at("c", 2).pulled(2, &[("c", 2)], 3).trimmed(3);
        history.mark("drained").stored("n1", 0, 9, "x").mark("end");
        assert_eq!(lost(&history, FreesConsumed), "a");
        assert_eq!(lost(&history, Evicts { backlog_min: 3 }), "a");
        assert_eq!(lost(&history, Evicts { backlog_min: 2 }), "");
    }

    #[test]
    fn older_message_counts_towards_the_backlog_only_while_it_is_in_flight() {
        for (is_in_flight, expected) in [(true, ""), (false, "b")] {
            let mut history = History::new();
            history.sent_at("a", 0).received_at("g", "a", 0, 0);
            if is_in_flight {
                history.sent_at("b", 1).acked("g", "a", 1);
            } else {
                history.acked("g", "a", 1).sent_at("b", 1);
            }
            history.trimmed(2).mark("drained").stored("n1", 0, 9, "x").mark("end");
            assert_eq!(lost(&history, Evicts { backlog_min: 2 }), expected);
        }
    }

    #[test]
    fn trimmed_queue_excuses_no_gap_in_another_queue() {
        let mut history = History::new();
        // Offset 0 of the trimmed queue has "a", so "b" was in another queue.
        history.sent_at("a", 0).sent_at("b", 0).pulled(0, &[("a", 0)], 1).trimmed(1);
        history.sent_at("c", 0).stored("n1", 5, 0, "c");
        history.mark("drained").stored("n1", 0, 9, "x").mark("end");
        assert_eq!(lost(&history, Evicts { backlog_min: 0 }), "bc");
    }

    #[test]
    fn message_in_flight_must_be_kept() {
        let mut history = History::new();
        history.sent_at("a", 0).sent_at("b", 1).sent_at("c", 2).trimmed(3);
        history.received("g", &[("a", 1), ("b", 1)], 10).acked("g", "a", 1);
        history.mark("drained").stored("n1", 0, 9, "x").mark("end");
        assert_eq!(lost(&history, Evicts { backlog_min: 0 }), "b");
    }
}

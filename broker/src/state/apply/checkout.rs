//! The pop command, which records the deliveries that the leader selected, provided that they are
//! still valid.

use std::iter;

use prost::Message;
use raftmq_proto::raftmq as wire;

use super::CommandReply;
use super::Granted;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state;
use crate::state::Delivery;
use crate::state::Handover;
use crate::state::Out;
use crate::state::Queue;

impl Step<'_> {
    pub(super) fn checkout(&mut self, state: &mut State, command: &wire::Checkout) -> Outcome {
        let ids = (command.group_id, command.topic_id);
        if !state.topics.contains_key(&ids.1) {
            return Err(Rejection::TopicNotFound);
        }
        if !state.groups.contains_key(&ids.0) {
            return Err(Rejection::GroupNotFound);
        }
        self.begin_consumption(state, ids, false);
        let handover = &Handover::new(command, self.nonce(), self.time_ms);
        let mut granted = Vec::new();
        for part in &command.queues {
            let own = state.consumptions.get(&ids).and_then(|it| it.progress(part.queue_id));
            if own.is_none() {
                continue;
            }
            for offset in &part.dropped {
                let delivery = state.consumption(ids).delivery(part.queue_id, *offset);
                if delivery.is_some_and(|it| it.is_free(self.time_ms)) {
                    self.remove_delivery(state, ids, part.queue_id, *offset);
                }
            }
            self.check_out_again(state, handover, part, &mut granted);
            self.check_out_new(state, handover, part, &mut granted);
        }
        Ok(CommandReply::CheckedOut(granted))
    }

    /// Creates a group's missing cursors in a topic, at the group's configured start position or,
    /// with `from_first`, at the first message. The cursors are persisted immediately, so that
    /// later retention cannot change the start position.
    pub(super) fn begin_consumption(
        &mut self,
        state: &mut State,
        ids: (u32, u32),
        from_first: bool,
    ) {
        // A lite topic's cursor is created when a client subscribes to it.
        let topic = state.topics.get(&ids.1).filter(|topic| !topic.is_lite());
        let queues = topic.map_or(&[][..], |topic| &topic.queues);
        let begun = state.consumptions.get(&ids).map_or(0, |it| it.queues.len());
        if begun == queues.len() {
            return;
        }
        let start = state.groups.get(&ids.0).and_then(|group| group.start);
        let start = start.filter(|_| !from_first).unwrap_or_default();
        for (queue_id, queue) in (0..).zip(queues.to_vec()) {
            if state.consumption(ids).progress(queue_id).is_some() {
                continue;
            }
            let offset = self.start_offset(ids.1, queue_id, queue, &start);
            state.consumption(ids).queue(queue_id).next_offset = offset;
            self.put_progress(state, ids, queue_id);
        }
    }

    /// Resolves a start position to an offset in a queue.
    pub(super) fn start_offset(
        &self,
        topic_id: u32,
        queue_id: u32,
        queue: Queue,
        start: &wire::Start,
    ) -> u64 {
        match start.kind() {
            wire::start::Kind::First => queue.min,
            wire::start::Kind::Last => queue.max,
            // This entry's messages are not in the store yet, but no message has a future
            // timestamp.
            wire::start::Kind::Timestamp if start.timestamp_ms > self.time_ms => queue.max,
            wire::start::Kind::Timestamp => {
                let first = |from, to| self.first_index_entry(topic_id, queue_id, from, to);
                state::first_where(queue, first, |entry| entry.stored_ms >= start.timestamp_ms)
            }
        }
    }

    /// Pops messages that the cursor has already passed. First come in-flight messages for a
    /// request that is retried after a lost response; these keep their attempt number. Then come
    /// expired and deferred messages.
    fn check_out_again(
        &mut self,
        state: &mut State,
        handover: &Handover<'_>,
        part: &wire::QueueCheckout,
        granted: &mut Vec<Granted>,
    ) {
        let ids = handover.ids();
        let reread = part.reread.iter().map(|offset| (*offset, true));
        let again = part.again.iter().map(|offset| (*offset, false));
        for (offset, is_reread) in reread.chain(again) {
            let consumption = state.consumptions.get(&ids);
            let delivery = consumption.and_then(|it| it.delivery(part.queue_id, offset));
            let record = delivery.and_then(|it| match is_reread {
                true => handover.repeated(it),
                false => handover.again(it),
            });
            let Some(record) = record else { continue };
            // Its predecessor in the message group may have been delivered to another consumer
            // since.
            if self.is_its_turn(state, ids, part.queue_id, offset, record.message_group_hash) {
                self.grant(state, ids, (part.queue_id, offset), record, granted);
            }
        }
    }

    /// Pops messages that were never delivered. The leader reserves them in order, so a pop that
    /// does not start at the cursor was superseded by a leader change and delivers nothing.
    fn check_out_new(
        &mut self,
        state: &mut State,
        handover: &Handover<'_>,
        part: &wire::QueueCheckout,
        granted: &mut Vec<Granted>,
    ) {
        let ids = handover.ids();
        if part.next_offset == part.from_offset {
            return;
        }
        let progress = state.consumption(ids).queue(part.queue_id);
        if progress.next_offset != part.from_offset {
            return;
        }
        assert!(part.next_offset > part.from_offset, "a pop must not move the cursor back: {part:?}");
        progress.next_offset = part.next_offset;
        self.wake_after_split(state, ids.1, (part.queue_id, part.from_offset));
        // Skip messages that were removed after the leader selected them.
        let queue = state.topics.get(&ids.1).and_then(|it| it.queue(part.queue_id));
        let holes = queue.is_some_and(|queue| queue.holes);
        let key_of = |offset| keys::offset_key(table::INDEX, &[ids.1, part.queue_id], offset);
        for (offset, message_group_hash, is_taken) in passed(part) {
            if holes && self.get(&key_of(offset)).is_none() {
                continue;
            }
            if is_taken && self.is_its_turn(state, ids, part.queue_id, offset, message_group_hash) {
                let record = handover.first(message_group_hash);
                self.grant(state, ids, (part.queue_id, offset), record, granted);
            } else {
                self.hold_back(state, ids, (part.queue_id, offset), message_group_hash);
            }
        }
        self.put_progress(state, ids, part.queue_id);
    }

    /// Returns whether all earlier messages of the message group are consumed or delivered by this
    /// same pop. The leader's own check is not sufficient, because other consumer commands may have
    /// been applied since.
    fn is_its_turn(
        &self,
        state: &State,
        ids: (u32, u32),
        queue_id: u32,
        offset: u64,
        message_group_hash: u64,
    ) -> bool {
        let Some(consumption) = state.consumptions.get(&ids) else { return true };
        let Some(progress) = consumption.progress(queue_id) else { return true };
        progress.before_in_message_group(message_group_hash, offset).all(|before| {
            let record = progress.inflight.get(&before).and_then(Delivery::out);
            record.is_some_and(|record| record.nonce == self.nonce())
        })
    }

    fn grant(
        &mut self,
        state: &mut State,
        ids: (u32, u32),
        (queue_id, offset): (u32, u64),
        record: Out,
        granted: &mut Vec<Granted>,
    ) {
        let (attempt, nonce) = (record.attempt, record.nonce);
        granted.push(Granted { queue_id, offset, attempt, nonce });
        let before = state.consumption(ids).delivery(queue_id, offset);
        let was_held_back = before.is_some_and(Delivery::is_held_back);
        let message_group_hash = record.message_group_hash;
        self.put_delivery(state, ids, queue_id, offset, record.into());
        if was_held_back {
            self.next_held_back(state, ids, (queue_id, offset), message_group_hash);
        }
    }

    pub(super) fn put_delivery(
        &mut self,
        state: &mut State,
        ids: (u32, u32),
        queue_id: u32,
        offset: u64,
        delivery: Delivery,
    ) {
        let key = keys::offset_key(table::INFLIGHT, &[ids.0, ids.1, queue_id], offset);
        self.batch.put(&key, &delivery.record().encode_to_vec());
        state.put_delivery(ids, queue_id, offset, delivery);
    }

    pub(super) fn remove_delivery(
        &mut self,
        state: &mut State,
        ids: (u32, u32),
        queue_id: u32,
        offset: u64,
    ) {
        let removed = state.consumptions.remove_delivery(ids, queue_id, offset);
        let Some((delivery, next)) = removed else { return };
        self.batch.delete(&keys::offset_key(table::INFLIGHT, &[ids.0, ids.1, queue_id], offset));
        let (was_held_back, message_group_hash) =
            (delivery.is_held_back(), delivery.message_group_hash());
        let has_next = next.is_some()
            || (was_held_back
                && self.next_held_back(state, ids, (queue_id, offset), message_group_hash));
        if state::is_lite(queue_id) {
            self.lite.push((ids.1, queue_id));
        } else if has_next {
            // A consumer may be waiting for the next message of the message group.
            self.stored.push((ids.1, queue_id));
        } else {
            self.wake_after_split(state, ids.1, (queue_id, offset));
        }
    }
}

/// Returns the new messages that a pop delivers or defers, in queue order, as (offset, message
/// group hash, whether to deliver).
fn passed(part: &wire::QueueCheckout) -> Vec<(u64, u64, bool)> {
    let held = (&part.held, &part.held_message_groups, false);
    let taken = (&part.taken, &part.taken_message_groups, true);
    let mut passed = Vec::with_capacity(part.held.len() + part.taken.len());
    for (offsets, groups, is_taken) in [held, taken] {
        // The list of hashes may be shorter than the list of offsets if there are no message
        // groups.
        let groups = groups.iter().copied().chain(iter::repeat(0));
        passed.extend(offsets.iter().zip(groups).map(|(offset, group)| (*offset, group, is_taken)));
    }
    passed.sort_unstable();
    passed
}

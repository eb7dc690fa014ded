//! Compacted topics, which keep only the latest message for each key.
//!
//! Each live message has a timer, like a delayed message, so retention relocates its record before
//! deleting the segment. The timer of a tombstone fires after a grace period and removes the key.
//! All other timers never fire.
//!
//! A consumer may still acknowledge a message that was replaced while in flight. Otherwise the
//! delivery ends with its invisible time, because removing it on replacement would take time
//! proportional to the number of consumer groups.
//!
//! `produce::send` rejects messages without a key before they reach the state machine.

use raftmq_proto::raftmq as wire;

use super::IndexEntry;
use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state::DELETION_KEPT_MS;

impl Step<'_> {
    /// Appends a message and removes the previous message with the same key. Returns the new queue
    /// ID and offset.
    pub(super) fn store_newest(
        &mut self,
        state: &mut State,
        topic_id: u32,
        queue_id: u32,
        entry: IndexEntry,
        (key_hash, deletes): (u64, bool),
    ) -> Option<(u32, u64)> {
        let key = keys::newest_key(topic_id, [entry.message_group_hash, key_hash]);
        if let Some(timer) = self.get(&key).map(|value| keys::timer_at(&value, 0))
            && let Some(older) = self.any_timer(&timer)
        {
            self.remove_timer(&timer, &IndexEntry::decode(&older.entry));
            self.remove_newest(state, &older);
        }
        let (queue_id, offset) = self.append_index_entry(state, topic_id, queue_id, entry)?;
        let record = wire::TimerRecord {
            topic_id,
            queue_id,
            entry: entry.encode().into(),
            newest: Some(wire::Newest { queue_offset: offset, key_hash }),
            ..Default::default()
        };
        let due_ms = if deletes { self.time_ms + DELETION_KEPT_MS } else { u64::MAX };
        let timer = self.set_timer(state, due_ms, &entry, &record);
        let mut value = Vec::with_capacity(keys::TIMER_BYTES);
        keys::put_timer(&mut value, &timer);
        self.set(key, value);
        self.count_newest(state, &record, true);
        Some((queue_id, offset))
    }

    /// Removes a key and its latest message, for example when its tombstone expires. Does nothing
    /// if the timer does not belong to a compacted topic.
    pub(super) fn forget_key(&mut self, state: &mut State, record: &wire::TimerRecord) {
        let Some(newest) = record.newest else { return };
        let message_group_hash = IndexEntry::decode(&record.entry).message_group_hash;
        self.unset(keys::newest_key(record.topic_id, [message_group_hash, newest.key_hash]));
        self.remove_newest(state, record);
    }

    /// Removes a compacted message from its queue.
    fn remove_newest(&mut self, state: &mut State, record: &wire::TimerRecord) {
        let Some(newest) = record.newest else { return };
        let place = [record.topic_id, record.queue_id];
        self.unset(keys::offset_key(table::INDEX, &place, newest.queue_offset));
        self.count_newest(state, record, false);
    }

    /// Updates the queue's statistics for an added or removed message.
    fn count_newest(&mut self, state: &mut State, record: &wire::TimerRecord, comes: bool) {
        let topic = state.kept_topic_mut(record.topic_id);
        let Some(queue) = topic.and_then(|topic| topic.queue_mut(record.queue_id)) else { return };
        let Some(newest) = &mut queue.newest else { return };
        let bytes = u64::from(IndexEntry::decode(&record.entry).length);
        if comes {
            newest.count += 1;
            newest.bytes += bytes;
        } else {
            newest.count -= 1;
            newest.bytes -= bytes;
            queue.holes = true;
        }
        let queue = *queue;
        self.put_queue(record.topic_id, record.queue_id, queue);
    }

    /// Drops the deferred message of a message group (here, a key) if compaction has replaced it.
    /// Call this before deferring a newer message with the same key.
    pub(super) fn forget_replaced(
        &mut self,
        state: &mut State,
        ids: (u32, u32),
        queue_id: u32,
        message_group_hash: u64,
    ) {
        let queue = state.topics.get(&ids.1).and_then(|topic| topic.queue(queue_id));
        if queue.is_none_or(|queue| queue.newest.is_none()) {
            return;
        }
        let progress = state.consumptions.get(&ids).and_then(|it| it.progress(queue_id));
        let progress = progress.filter(|progress| progress.holds_back(message_group_hash));
        let held =
            progress.and_then(|it| it.message_groups.get(&message_group_hash)?.last().copied());
        let is_replaced = |offset: &u64| {
            self.get(&keys::offset_key(table::INDEX, &[ids.1, queue_id], *offset)).is_none()
        };
        if let Some(offset) = held.filter(is_replaced) {
            self.remove_delivery(state, ids, queue_id, offset);
        }
    }
}

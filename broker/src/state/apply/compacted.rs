//! Compacted topics: of each key they keep the newest message.
//!
//! Such a message has a timer, as what waits has, and so retention rewrites its record before deleting its segment. The
//! timer of a deletion is due some time later, and then the key is forgotten; all others are never due.
//!
//! A consumer that has a message when it is replaced may still acknowledge it. Otherwise the delivery ends with its
//! invisible time: looking for it here would take longer the more groups there are.
//!
//! Not here: a message without a key is refused when it is sent (`produce::send`).

use raftmq_proto::raftmq as wire;

use super::IndexEntry;
use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state::DELETION_KEPT_MS;

impl Step<'_> {
    /// Stores a message in place of the older one with its key.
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

    /// The time of a deletion is over.
    pub(super) fn forget_key(&mut self, state: &mut State, record: &wire::TimerRecord) {
        let Some(newest) = record.newest else { return };
        let message_group_hash = IndexEntry::decode(&record.entry).message_group_hash;
        self.unset(keys::newest_key(record.topic_id, [message_group_hash, newest.key_hash]));
        self.remove_newest(state, record);
    }

    /// A message goes that was the newest of its key.
    fn remove_newest(&mut self, state: &mut State, record: &wire::TimerRecord) {
        let Some(newest) = record.newest else { return };
        let place = [record.topic_id, record.queue_id];
        self.unset(keys::offset_key(table::INDEX, &place, newest.queue_offset));
        self.count_newest(state, record, false);
    }

    /// Counts a message that comes, or one that goes.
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

    /// A message of this message group, which is a key here, is to be held back for a group of consumers. What is held
    /// back already may have been replaced by it, and goes.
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

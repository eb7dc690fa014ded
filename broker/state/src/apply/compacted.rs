//! Compacted topics, which keep only the latest message for each key.
//!
//! Each live message has a timer, like a delayed message, because retention copies every record
//! that has a timer to the tail of the log before it deletes the segment. The timer of a tombstone
//! fires after a grace period, and removes the key once every subscription has consumed it. All
//! other timers never fire.
//!
//! A message that is replaced while in flight stays in flight until it is acknowledged or its
//! invisible time ends. Ending its deliveries on replacement would take time proportional to the
//! number of consumer groups.
//!
//! The send handler rejects messages without a key before they reach the state machine.

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;

use super::{ApplyContext, IndexEntry, keys};
use crate::TOMBSTONE_TTL_MS;
use crate::liveness::Liveness;

impl ApplyContext<'_> {
    /// Appends a message and removes the previous message with the same key. Returns the queue ID
    /// and offset of the new message.
    pub(super) fn store_compacted(
        &mut self,
        topic_id: TopicId,
        queue_id: QueueId,
        entry: IndexEntry,
        (key_hash, is_tombstone): (u64, bool),
    ) -> Option<(QueueId, QueueOffset)> {
        let key = keys::compacted_key(topic_id, [entry.message_group_hash, key_hash]);
        if let Some(timer) = self.get(&key).map(|value| keys::timer_at(&value, 0))
            && let Some(older) = self.timer_record(&timer)
        {
            self.remove_timer(&timer, &IndexEntry::decode(&older.entry));
            self.remove_compacted_message(&older);
        }
        let (queue_id, offset) = self.append_to_queue(topic_id, queue_id, entry)?;
        let record = wire::TimerRecord {
            topic_id: topic_id.get(),
            queue_id: queue_id.get(),
            entry: entry.encode().into(),
            newest: Some(wire::CompactedKey { queue_offset: offset.get(), key_hash }),
            ..Default::default()
        };
        let due_at = if is_tombstone { self.now + TOMBSTONE_TTL_MS } else { LogTime::MAX };
        self.set_compacted_timer(key_hash, due_at.get(), &entry, &record);
        self.update_compacted_stats(&record, true);
        Some((queue_id, offset))
    }

    /// Sets the timer of a key's latest message, and points the key at it.
    fn set_compacted_timer(
        &mut self,
        key_hash: u64,
        due_ms: u64,
        entry: &IndexEntry,
        record: &wire::TimerRecord,
    ) {
        let timer = self.set_timer(due_ms, entry, record);
        let mut value = Vec::with_capacity(keys::TIMER_BYTES);
        keys::put_timer(&mut value, &timer);
        self.set(
            keys::compacted_key(record.topic_id(), [entry.message_group_hash, key_hash]),
            value,
        );
    }

    /// Handles the timer of a tombstone. Sets it again if an unconfirmed downtime has made it fire early, or if
    /// a subscription may still need the tombstone.
    pub(super) fn expire_tombstone(
        &mut self,
        command: &wire::FireTimers,
        record: &wire::TimerRecord,
        entry: &IndexEntry,
    ) {
        let Some(newest) = record.newest else { return };
        let ids = TopicQueue::new(record.topic_id(), record.queue_id());
        let has_topic = self.state.topic_including_deleted(ids.topic).is_some();
        // The subscriptions of a deleted topic are hidden until it is restored.
        let is_awaited = self.keeps_unconsumed(command)
            && (self.state.deleted_topics.contains_key(&ids.topic)
                || self.is_live(ids, newest.queue_offset(), entry, &Liveness::BACKLOG));
        let kept_until = self.state.clock.kept_until(entry.stored_at, self.now, TOMBSTONE_TTL_MS);
        match kept_until.or(is_awaited.then(|| self.now + TOMBSTONE_TTL_MS)) {
            Some(until) if has_topic => {
                self.set_compacted_timer(newest.key_hash, until.get(), entry, record)
            }
            _ => self.remove_compacted_key(record),
        }
    }

    /// Removes a key and its latest message, for example when its tombstone expires. Does nothing
    /// if the timer does not belong to a compacted topic.
    pub(super) fn remove_compacted_key(&mut self, record: &wire::TimerRecord) {
        let Some(newest) = record.newest else { return };
        let message_group_hash = IndexEntry::decode(&record.entry).message_group_hash;
        self.unset(keys::compacted_key(record.topic_id(), [message_group_hash, newest.key_hash]));
        self.remove_compacted_message(record);
    }

    /// Removes a compacted message from its queue.
    fn remove_compacted_message(&mut self, record: &wire::TimerRecord) {
        let Some(newest) = record.newest else { return };
        self.replace_index_entry(record.topic_id(), record.queue_id(), newest.queue_offset(), None);
        self.update_compacted_stats(record, false);
    }

    /// Updates the queue's statistics for an added or removed message.
    fn update_compacted_stats(&mut self, record: &wire::TimerRecord, is_added: bool) {
        let removed_bytes =
            if is_added { 0 } else { IndexEntry::decode(&record.entry).length.into() };
        let topic = self.state.topic_including_deleted_mut(record.topic_id());
        let Some(queue) =
            topic.and_then(|topic| topic.remove_bytes(record.queue_id(), removed_bytes))
        else {
            return;
        };
        let Some(count) = &mut queue.compacted_count else { return };
        if is_added {
            *count += 1;
        } else {
            *count -= 1;
            queue.add_hole(record.newest.unwrap_or_default().queue_offset());
        }
        let queue = *queue;
        self.put_queue(record.topic_id(), record.queue_id(), queue);
    }

    /// Makes a consumer group forget the message that it has deferred (skipped for now, to be
    /// delivered later) for a key, if compaction has replaced that message. In a compacted topic,
    /// the key serves as the message group. Call this before deferring a newer message with the
    /// same key.
    pub(super) fn drop_replaced_deferred(
        &mut self,
        ids: GroupTopic,
        queue_id: QueueId,
        message_group_hash: u64,
    ) {
        if self.state.queue(ids.topic, queue_id).is_none_or(|queue| queue.compacted_count.is_none())
        {
            return;
        }
        let cursor = self
            .state
            .cursor(ids, queue_id)
            .filter(|cursor| cursor.has_deferred(message_group_hash));
        let deferred = cursor
            .and_then(|cursor| cursor.message_groups.get(&message_group_hash)?.last().copied());
        let is_replaced =
            |offset: &QueueOffset| self.index_entry(ids.topic, queue_id, *offset).is_none();
        if let Some(offset) = deferred.filter(is_replaced) {
            self.remove_delivery(ids, queue_id, offset);
        }
    }
}

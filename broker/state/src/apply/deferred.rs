//! Deferred messages: a consumer group's cursor has passed them, but they are not delivered yet,
//! because of FIFO order or because they match only another group member's filter.
//!
//! Only the first deferred message of each message group is tracked in memory, as a `Delivery`.
//! Later ones are *blocked*: they exist only in the state store and are promoted to deliveries one
//! at a time. The memory that a stalled message group needs therefore does not grow with its
//! backlog.
//!
//! Invariant: within a message group, deferred messages follow all delivered messages.
//!
//! Lite topics (named queues of a parent topic) defer few messages and track all of them as
//! deliveries.

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;

use super::retention::delete_keys;
use super::{ApplyContext, keys};
use crate::Delivery;

impl ApplyContext<'_> {
    /// Defers a message that the cursor is passing.
    pub(super) fn defer(
        &mut self,
        ids: GroupTopic,
        (queue_id, offset): (QueueId, QueueOffset),
        message_group_hash: u64,
    ) {
        self.drop_replaced_deferred(ids, queue_id, message_group_hash);
        let cursor = self.state.consumer_state(ids).cursor_or_insert(queue_id);
        if cursor.has_deferred(message_group_hash) && !crate::is_lite(queue_id) {
            cursor.blocked_count += 1;
            self.set(keys::blocked_key(ids, queue_id, message_group_hash, offset), Vec::new());
        } else {
            self.put_delivery(ids, queue_id, offset, Delivery::Deferred { message_group_hash });
        }
    }

    /// Promotes the next blocked message of a message group after the message at `offset` has
    /// stopped being deferred. Returns whether there was a message to promote.
    pub(super) fn promote_blocked(
        &mut self,
        ids: GroupTopic,
        (queue_id, offset): (QueueId, QueueOffset),
        message_group_hash: u64,
    ) -> bool {
        let queue = self.state.queue(ids.topic, queue_id);
        let min = queue.map_or(QueueOffset(0), |queue| queue.min);
        let cursor = self.state.consumer_state(ids).cursor_or_insert(queue_id);
        if message_group_hash == 0 || cursor.blocked_count == 0 {
            return false;
        }
        let key = |offset| keys::blocked_key(ids, queue_id, message_group_hash, offset);
        let mut trimmed = Vec::new();
        let mut next = None;
        self.scan(&key(offset + 1), &key(QueueOffset::MAX), |key| {
            match keys::blocked_key_offset(key) {
                blocked if blocked < min => trimmed.push(blocked),
                blocked => next = Some(blocked),
            }
            next.is_none()
        });
        delete_keys(self.batch, trimmed.iter().copied().map(key), key(offset + 1)..key(min));
        let cursor = self.state.consumer_state(ids).cursor_or_insert(queue_id);
        let count = trimmed.len() as u64 + u64::from(next.is_some());
        assert!(
            count <= cursor.blocked_count,
            "a cursor must count its blocked messages: found {count} of {} in {ids:?}",
            cursor.blocked_count
        );
        cursor.blocked_count -= count;
        if let Some(next) = next {
            self.unset(key(next));
            self.put_delivery(ids, queue_id, next, Delivery::Deferred { message_group_hash });
        }
        self.put_cursor(ids, queue_id);
        next.is_some()
    }

    /// Returns whether the message of a receipt is blocked. A delivered message becomes blocked if
    /// an offset reset rewinds the cursor and the message is then deferred.
    pub(super) fn is_blocked(&self, receipt: &wire::Receipt) -> bool {
        let ids = receipt.ids();
        let queue_id = receipt.queue_id();
        let offset = receipt.offset();
        if self.state.cursor(ids, queue_id).is_none_or(|cursor| cursor.blocked_count == 0) {
            return false;
        }
        let Some(entry) = self.index_entry(ids.topic, queue_id, offset) else { return false };
        self.get(&keys::blocked_key(ids, queue_id, entry.message_group_hash, offset)).is_some()
    }

    /// Deletes the key that marks a message as blocked, if there is one. The caller is removing the
    /// message from its queue.
    pub(super) fn remove_blocked(
        &mut self,
        ids: GroupTopic,
        (queue_id, offset): (QueueId, QueueOffset),
        message_group_hash: u64,
    ) {
        let Some(cursor) = self.state.consumer_state(ids).cursor(queue_id) else { return };
        let key = keys::blocked_key(ids, queue_id, message_group_hash, offset);
        if cursor.blocked_count > 0 && self.get(&key).is_some() {
            self.state.consumer_state(ids).cursor_or_insert(queue_id).blocked_count -= 1;
            self.unset(key);
            self.put_cursor(ids, queue_id);
        }
    }
}

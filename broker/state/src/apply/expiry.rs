//! Removes the unconsumed messages whose time to live has ended, even if no consumer receives them.
//!
//! The expiry table lists the index blocks in which a message expires, by second. A consumed message stays,
//! so a queue whose consumers keep up gets no holes.

use raftmq_proto::ids::{QueueOffset, TopicQueue};
use raftmq_proto::time::WallTime;

use super::{ApplyContext, CommandReply, IndexEntry, table};
use crate::command::CHANGES_MAX;
use crate::keys::ExpiryKey;
use crate::liveness::Liveness;
use crate::moves::MoveRole;
use crate::queue_index::{block_end, block_start};

/// The maximum number of index blocks that one command reads.
const BLOCKS_MAX: usize = 64;
/// The time after which an expired message that could not be removed is examined again.
const RETRY_MS: u64 = 30_000;

impl ApplyContext<'_> {
    /// Has the message at `offset` examined at `time`.
    pub(super) fn schedule_expiry(&mut self, ids: TopicQueue, offset: QueueOffset, time: WallTime) {
        let time_s = time.get().div_ceil(1000);
        let key = ExpiryKey { time_s, ids, block_start: block_start(offset) };
        self.set(key.encode(), Vec::new());
        self.state.next_expiry_s =
            Some(self.state.next_expiry_s.map_or(time_s, |next| next.min(time_s)));
    }

    /// Replies with `Processed` if more messages may have expired.
    pub(super) fn expire_messages(&mut self) -> CommandReply {
        let now = self.state.time().wall_time();
        let Some(first_s) = self.state.next_expiry_s else { return CommandReply::Done };
        let rest = || ExpiryKey::first_at(first_s)..vec![table::EXPIRY + 1];
        let rows = self.first_keys(rest(), BLOCKS_MAX);
        let mut count = 0;
        for key in rows {
            let ExpiryKey { time_s, ids, block_start } = ExpiryKey::decode(&key);
            if time_s > now.get() / 1000 || count >= CHANGES_MAX {
                break;
            }
            self.unset(key);
            count += self.expire_block(ids, block_start, now);
        }
        self.state.next_expiry_s =
            self.first_keys(rest(), 1).first().map(|key| ExpiryKey::decode(key).time_s);
        if self.state.next_expiry_s.is_some_and(|next_s| next_s <= now.get() / 1000) {
            CommandReply::Processed { count: count as u64 }
        } else {
            CommandReply::Done
        }
    }

    /// Removes the expired messages of one index block, and returns their number.
    fn expire_block(&mut self, ids: TopicQueue, start: QueueOffset, now: WallTime) -> usize {
        let Some(queue) = self.state.queue(ids.topic, ids.queue) else { return 0 };
        let role = self.state.move_role(ids.topic);
        if queue.compacted_count.is_some() || role.is_fenced() {
            return 0;
        }
        let is_expired = |entry: &IndexEntry| {
            (WallTime(1)..=now).contains(&entry.expires_at) && !entry.dead_letter
        };
        let mut expired = Vec::new();
        let from = start.max(queue.min);
        self.index_entries(ids.topic, ids.queue, from, block_end(start), |offset, entry| {
            if is_expired(&entry) {
                expired.push((offset, entry));
            }
            true
        });
        let mut count = 0;
        for (offset, entry) in expired {
            // Only a confirmed clock deletes messages.
            let confirmed_at =
                entry.expires_at.saturating_add(self.state.clock.unconfirmed_ms(entry.stored_at));
            if confirmed_at > now || role != MoveRole::None || self.is_in_flight(ids, offset) {
                self.schedule_expiry(ids, offset, confirmed_at.max(now + RETRY_MS));
            } else if self.is_live(ids, offset, &entry, &Liveness::UNCONSUMED) {
                self.drop_message(ids, offset);
                count += 1;
            }
        }
        if count > 0 {
            self.skip_holes(ids);
        }
        count
    }

    /// Returns whether a consumer is processing a message. Its transaction would fail without the message.
    fn is_in_flight(&self, ids: TopicQueue, offset: QueueOffset) -> bool {
        let cursors = self.state.subscribers(ids).filter_map(|(_, cursor)| cursor);
        let mut deliveries = cursors.filter_map(|cursor| cursor.inflight.get(&offset)?.inflight());
        deliveries.any(|inflight| inflight.is_held(self.now))
    }
}

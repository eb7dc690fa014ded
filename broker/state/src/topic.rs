//! A topic and its queues, as the state caches them.

use std::sync::Arc;

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;

use crate::moves::MoveRole;
use crate::{IndexEntry, LiteTopics, is_lite, keys};

/// A topic and its queues.
#[derive(Clone, Debug)]
pub struct Topic {
    /// The topic's configuration. The `Arc` lets a reader copy all records without holding the lock
    /// for long.
    pub record: Arc<wire::TopicRecord>,
    /// The regular queues, indexed by queue ID.
    pub queues: Vec<Queue>,
    /// The lite topics of this topic. Each is backed by one queue.
    pub lite: LiteTopics,
    /// The queues that a move is filling, whose IDs follow the IDs of `queues`.
    pub incoming: Vec<Queue>,
    /// The part that the topic plays in a move.
    pub move_role: MoveRole,
    /// The sum of [`Queue::stored_bytes`] over all queues, including the queues of lite topics.
    pub queued_bytes: u64,
    /// The size of the delayed and half messages, which are in no queue yet.
    pub pending_bytes: u64,
    /// The number of those messages.
    pub pending_count: u64,
}

impl Topic {
    /// Returns the topic's ID.
    pub fn id(&self) -> TopicId {
        self.record.id()
    }

    /// Returns whether routes and listings show the topic in this broker group. A fenced topic is shown
    /// until its target serves it, and the audit trail never is.
    pub fn is_local(&self) -> bool {
        !self.queues.is_empty()
            && self.move_role != MoveRole::Source(wire::MovePhase::Readable)
            && self.record.name != raftmq_proto::names::AUDIT_TOPIC
    }

    /// Returns whether a move is still filling this queue, so that clients must not see it.
    pub fn is_incoming(&self, queue_id: QueueId) -> bool {
        self.queues.is_empty()
            || queue_id
                .index()
                .checked_sub(self.queues.len())
                .is_some_and(|index| index < self.incoming.len())
    }

    /// Returns the queue that stores a new message for `queue_id`, unless no queue is open yet. A regular
    /// ID is taken modulo the queue count, because it may come from a topic that had more queues.
    pub(crate) fn open_queue_id(&self, queue_id: QueueId) -> Option<QueueId> {
        let regular = queue_id.get().checked_rem(self.queues.len() as u32)?;
        Some(if is_lite(queue_id) { queue_id } else { QueueId(regular) })
    }

    /// Returns the size of the topic's message records, including delayed and half messages.
    pub fn stored_bytes(&self) -> u64 {
        self.queued_bytes + self.pending_bytes
    }

    /// Subtracts the size of removed messages from a queue, and returns that queue.
    pub(crate) fn remove_bytes(&mut self, queue_id: QueueId, bytes: u64) -> Option<&mut Queue> {
        self.queue(queue_id)?;
        self.queued_bytes -= bytes;
        let queue = self.queue_mut(queue_id)?;
        queue.removed_bytes += bytes;
        assert!(
            queue.removed_bytes <= queue.appended_bytes,
            "a queue must not lose more than it has: {queue:?}"
        );
        Some(queue)
    }

    /// Returns the regular queue or lite topic queue with this ID.
    pub fn queue(&self, queue_id: QueueId) -> Option<&Queue> {
        if is_lite(queue_id) {
            self.lite.get(queue_id).map(|lite| &lite.queue)
        } else {
            self.queues.iter().chain(&self.incoming).nth(queue_id.index())
        }
    }

    /// Returns a mutable reference to the regular queue or lite topic queue with this ID.
    pub(crate) fn queue_mut(&mut self, queue_id: QueueId) -> Option<&mut Queue> {
        if is_lite(queue_id) {
            self.lite.queue_mut(queue_id)
        } else {
            self.queues.iter_mut().chain(&mut self.incoming).nth(queue_id.index())
        }
    }

    /// Iterates over all queues, including lite topic queues, in ID order, starting at `queue_id`.
    pub fn queues_from(&self, queue_id: QueueId) -> impl Iterator<Item = (QueueId, &Queue)> {
        let lite = self.lite.iter_from(queue_id).map(|(queue_id, lite)| (queue_id, &lite.queue));
        QueueId::all()
            .zip(self.queues.iter().chain(&self.incoming))
            .skip(queue_id.index())
            .chain(lite)
    }

    /// Returns whether this topic is a parent of lite topics.
    pub fn is_lite(&self) -> bool {
        self.accepts(MessageType::Lite)
    }

    /// Returns whether the topic accepts messages of this type.
    pub fn accepts(&self, message_type: MessageType) -> bool {
        self.record.settings().message_types.contains(&message_type.into())
    }

    /// Returns whether all messages of the topic are ordered. An ordered topic exists in only one
    /// broker group.
    pub fn is_ordered(&self) -> bool {
        self.record.settings().is_ordered()
    }

    /// Returns whether this is the dead-letter topic of a consumer group.
    pub fn is_dead_letter_topic(&self) -> bool {
        !self.record.dead_letters_of.is_empty()
    }
}

/// The bounds of a queue. Offsets in `min..max` are readable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    /// The offset of the first message that retention has not deleted.
    pub min: QueueOffset,
    /// The offset that the next message will get.
    pub max: QueueOffset,
    /// The offset after the last message that was removed individually, which leaves a *hole*.
    pub holes_end: QueueOffset,
    /// The number of live messages (one per key) if the topic is compacted. Retention never trims a
    /// compacted queue.
    pub compacted_count: Option<u64>,
    /// The age of the first message, which retention uses to find the queues to trim.
    pub head: QueueHead,
    /// The offset after the last message whose record was relocated.
    pub relocated_end: QueueOffset,
    /// The messages before this offset have outlived the segments that enqueued them; see [`crate::liveness`].
    pub cleaned_end: QueueOffset,
    /// The size of all records that were ever appended.
    pub appended_bytes: u64,
    /// A lower bound on the size of the records that were removed. It is exact unless a trim has stopped
    /// before a hole.
    pub removed_bytes: u64,
}

impl Queue {
    /// Creates an empty queue for `topic`.
    pub(crate) fn new(topic: &wire::TopicRecord) -> Self {
        Self { compacted_count: topic.settings().compacted().then_some(0), ..Self::default() }
    }

    /// Decodes a stored queue record. Messages may have been appended since it was written, so
    /// `max` and `appended_bytes` can be out of date.
    pub(crate) fn decode(value: &[u8]) -> Self {
        Self {
            min: keys::offset_at(value, 0),
            max: keys::offset_at(value, 8),
            holes_end: keys::offset_at(value, 16),
            relocated_end: keys::offset_at(value, 24),
            cleaned_end: keys::offset_at(value, 32),
            appended_bytes: keys::u64_at(value, 40),
            removed_bytes: keys::u64_at(value, 48),
            compacted_count: (value.len() > 56).then(|| keys::u64_at(value, 56)),
            head: QueueHead::default(),
        }
    }

    /// Encodes the stored queue record.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let offsets = [self.min, self.max, self.holes_end, self.relocated_end, self.cleaned_end];
        let sizes = [self.appended_bytes, self.removed_bytes];
        let numbers = offsets.map(QueueOffset::get).into_iter().chain(sizes);
        numbers.chain(self.compacted_count).flat_map(u64::to_be_bytes).collect()
    }

    /// Returns whether some offsets in `min..max` may be empty.
    pub fn has_holes(&self) -> bool {
        self.min < self.holes_end
    }

    /// Records that the message at `offset` no longer exists.
    pub(crate) fn add_hole(&mut self, offset: QueueOffset) {
        self.holes_end = self.holes_end.max(offset + 1);
    }

    /// Returns whether `offset` is in `min..max`. Its message may have been removed individually.
    pub fn contains(&self, offset: QueueOffset) -> bool {
        (self.min..self.max).contains(&offset)
    }

    /// Returns whether every offset in `min..max` has its original index entry, so that a cached entry is
    /// still valid.
    pub fn is_contiguous(&self) -> bool {
        !self.has_holes() && self.compacted_count.is_none() && !self.has_relocated()
    }

    /// Returns whether the queue may have relocated messages.
    pub fn has_relocated(&self) -> bool {
        self.min < self.relocated_end
    }

    /// Returns the first offset whose message the cleaner has not passed.
    pub fn first_uncleaned(&self) -> QueueOffset {
        self.min.max(self.cleaned_end)
    }

    /// Returns the size of the queue's message records.
    pub fn stored_bytes(&self) -> u64 {
        self.appended_bytes - self.removed_bytes
    }

    /// Returns an upper bound on the number of messages at or after `offset`. Some offsets may be
    /// empty.
    pub fn count_from(&self, offset: QueueOffset) -> u64 {
        let count = self.max.distance_from(offset);
        self.compacted_count.map_or(count, |live| live.min(count))
    }
}

/// Lower bounds on the log index and the time at which the first message of a queue was enqueued.
/// The log index disregards the messages before [`Queue::cleaned_end`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueHead {
    pub(crate) enqueued_index: LogIndex,
    pub(crate) stored_at: LogTime,
}

impl QueueHead {
    pub(crate) fn from_entry(entry: &IndexEntry) -> Self {
        Self { enqueued_index: entry.enqueued_index(), stored_at: entry.stored_at }
    }

    /// Returns the time at which the first message expires under the given retention period.
    pub(crate) fn expires_at(self, retention_ms: u64) -> LogTime {
        self.stored_at.saturating_add(retention_ms)
    }
}

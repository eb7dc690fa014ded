//! The messages that a topic keeps when retention deletes their segment.
//!
//! All topics share one log, whose segments follow the cluster's retention. A queue with a [`Rule`]
//! never holds up that deletion. The leader trims it up to the first message that the rule keeps, and
//! *relocates* (copies) the rest of the segment's messages to the tail of the log
//! (`docs/decisions/0032-topic-retention.md`).
//!
//! # Invariants
//!
//! - The relocated messages of a queue are a prefix of it, which ends at [`Queue::relocated_end`].
//! - Each relocated message has a row in the table of requeued entries, which protects its segment.
//! - Relocation changes neither the offset, the store time nor the enqueue index of a message.

use std::ops::Range;

use raftmq_proto::ids::{GroupTopic, QueueOffset, TopicQueue};
use raftmq_proto::time::LogTime;
use raftmq_proto::v2::MessageType;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;

use crate::keys::{self, table};
use crate::{IndexEntry, Queue, QueueCursor, State, Topic};

/// The messages that a queue keeps beyond the lifetime of their segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The queue keeps the messages that are younger than this many milliseconds.
    Unexpired(u64),
    /// The queue keeps the unconsumed messages.
    Unconsumed,
    /// The queue keeps the unconsumed messages that are younger than this many milliseconds. This
    /// matters only if segments are deleted early to free space.
    UnconsumedAndUnexpired(u64),
}

impl Rule {
    /// Returns the rule of a regular queue, or `None` if its messages are deleted with their segments.
    /// `default_ms` is the cluster's retention, or 0 if that has no limit.
    pub fn of(state: &State, topic: &Topic, queue: &Queue, default_ms: u64) -> Option<Self> {
        let settings = topic.record.settings();
        if settings.compacted() || topic.is_lite() && !topic.record.is_quarantined {
            None
        } else if topic.record.is_quarantined || state.has_retries_to_keep(topic) {
            Some(Self::Unconsumed)
        } else {
            Self::of_settings(settings, default_ms, queue.has_relocated())
        }
    }

    /// Returns the rule that the settings of a topic select, unless it is a lite or compacted topic.
    fn of_settings(
        settings: &wire::TopicSettings,
        default_ms: u64,
        has_relocated: bool,
    ) -> Option<Self> {
        let retention_ms = settings.effective_retention_ms(default_ms);
        if settings.until_consumed() {
            Some(Self::Unconsumed)
        } else if default_ms > 0 && settings.retention_ms() >= default_ms {
            Some(Self::Unexpired(retention_ms))
        } else if settings.unconsumed_bytes_max() > 0 || has_relocated {
            Some(Self::UnconsumedAndUnexpired(retention_ms))
        } else {
            None
        }
    }
}

/// The unexpired messages that the cluster's size limit cannot delete, in ascending order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    Nothing,
    Unconsumed,
    All,
}

impl Protection {
    fn of(settings: &wire::TopicSettings, default_ms: u64) -> Self {
        match Rule::of_settings(settings, default_ms, false) {
            None => Self::Nothing,
            Some(Rule::Unconsumed | Rule::UnconsumedAndUnexpired(_)) => Self::Unconsumed,
            Some(Rule::Unexpired(_)) => Self::All,
        }
    }
}

/// A change of the cluster's retention time or size.
#[derive(Clone, Copy, Debug)]
pub struct LimitsChange {
    /// The limits before the change.
    pub previous: wire::RetentionLimits,
    /// The limits after the change.
    pub next: wire::RetentionLimits,
}

/// Returns whether the cluster's size limit can delete messages that the `previous` settings protect.
pub fn loses_protection(
    settings: &wire::TopicSettings,
    previous: &wire::TopicSettings,
    limits: LimitsChange,
) -> bool {
    let is_lite = previous.message_types().any(|kind| kind == MessageType::Lite);
    limits.next.size_bytes > 0
        && !is_lite
        && !previous.compacted()
        && Protection::of(settings, limits.next.time_ms)
            < Protection::of(previous, limits.previous.time_ms)
}

/// The messages that a queue's [`Rule`] keeps at one moment. It can be used without the state lock.
#[derive(Clone, Copy, Debug)]
pub struct Kept {
    /// The bounds of the queue at that moment.
    pub queue: Queue,
    from: QueueOffset,
    stored_since_ms: u64,
}

impl Kept {
    /// Returns the offset of the first kept message, or the end of the queue. `first_in_range` returns
    /// the first index entry in an offset range.
    pub fn first_offset(
        &self,
        first_in_range: impl Fn(QueueOffset, QueueOffset) -> Option<(QueueOffset, IndexEntry)>,
    ) -> QueueOffset {
        if self.stored_since_ms == 0 {
            return self.from;
        }
        let rest = Queue { min: self.from, ..self.queue };
        crate::search_queue(rest, first_in_range, |entry| entry.stored_ms >= self.stored_since_ms)
    }
}

impl State {
    /// Returns whether a queue has a [`Rule`].
    pub fn has_retention_rule(&self, ids: TopicQueue, default_ms: u64) -> bool {
        let Some(topic) = self.topics.get(&ids.topic) else { return false };
        topic
            .queue(ids.queue)
            .is_some_and(|queue| Rule::of(self, topic, queue, default_ms).is_some())
    }

    /// Returns what a queue keeps at `now`, or `None` if it has no [`Rule`].
    pub fn kept(&self, ids: TopicQueue, default_ms: u64, now: LogTime) -> Option<Kept> {
        let topic = self.topics.get(&ids.topic)?;
        let queue = *topic.queue(ids.queue)?;
        let (from, age_max_ms) = match Rule::of(self, topic, &queue, default_ms)? {
            Rule::Unexpired(age_max_ms) => (queue.min, age_max_ms),
            Rule::Unconsumed => (self.unconsumed_offsets(ids).start, u64::MAX),
            Rule::UnconsumedAndUnexpired(age_max_ms) => {
                (self.unconsumed_offsets(ids).start, age_max_ms)
            }
        };
        Some(Kept { queue, from, stored_since_ms: self.clock.cutoff_ms(now, age_max_ms).get() })
    }

    /// Returns whether `topic` is the retry topic of a group that consumes an `until_consumed` or
    /// quarantined topic. The group has not finished the messages that it has sent back.
    fn has_retries_to_keep(&self, topic: &Topic) -> bool {
        let name = topic.record.name.strip_prefix(names::RETRY_PREFIX);
        let Some(group) = name.and_then(|name| self.group(name)) else { return false };
        let mut consumed = self
            .consumer_states
            .ids_for_group(group.id())
            .filter_map(|ids| self.topics.get(&ids.topic));
        consumed.any(|topic| topic.record.settings().until_consumed())
            || self.quarantined_topics().any(|topic| {
                let ids = GroupTopic::new(group.id(), topic.id());
                self.consumer_states.has_consumed(ids)
            })
    }

    /// Returns the consumer group with the lowest commit offset in a regular queue, and that offset.
    pub fn slowest_consumer(&self, ids: TopicQueue) -> Option<(&wire::GroupRecord, QueueOffset)> {
        if crate::is_lite(ids.queue) {
            return None;
        }
        let offsets = self.consumer_states.for_topic(ids.topic).map(|(pair, consumer)| {
            (
                consumer.cursor(ids.queue).map_or(QueueOffset(0), QueueCursor::commit_offset),
                pair.group,
            )
        });
        let (offset, group_id) = offsets.min()?;
        Some((self.groups.get(&group_id)?, offset))
    }

    /// Returns the offsets of a queue from the first one that some consumer group has not consumed. In a
    /// lite topic, and in a topic without a consumer group, all messages count as unconsumed.
    pub fn unconsumed_offsets(&self, ids: TopicQueue) -> Range<QueueOffset> {
        let queue = self.queue(ids.topic, ids.queue).copied().unwrap_or_default();
        let first = self.slowest_consumer(ids).map_or(queue.min, |(_, offset)| offset);
        first.clamp(queue.min, queue.max)..queue.max
    }
}

impl Queue {
    /// Returns an upper bound on the size of the records from `first` on. It is exact without holes.
    pub fn bytes_from(&self, first: &IndexEntry) -> u64 {
        self.appended_bytes.saturating_sub(first.bytes_before).min(self.stored_bytes())
    }

    /// Returns whether a message that is not relocated may have been enqueued before `log_index`.
    pub fn may_precede(&self, log_index: LogIndex) -> bool {
        self.first_in_place() < self.max && self.head.enqueued_index < log_index
    }
}

/// Calls `visit`, in log order, for each relocated message whose record is in `entries`, until it
/// returns `false`.
pub fn relocated_in(
    store: &StateStore,
    entries: Range<LogIndex>,
    mut visit: impl FnMut(TopicQueue, QueueOffset, IndexEntry) -> bool,
) {
    let bound = |index| keys::log_index_key(table::REQUEUED, index);
    store.scan(&bound(entries.start), &bound(entries.end), |key, value| {
        if keys::log_index_at(key, 1) <= keys::log_index_at(value, 0) {
            return true;
        }
        // A row outlives its message until the next trim.
        let (topic_id, queue_id, offset) = keys::requeued_position(key);
        let entry = crate::index_entry(store, topic_id, queue_id, offset);
        entry.is_none_or(|entry| visit(TopicQueue::new(topic_id, queue_id), offset, entry))
    });
}

//! Typed identifiers of topics, consumer groups and queues, and typed queue offsets.
//!
//! The generated protobuf types contain plain integers. This module gives them accessors that are
//! named after the field and return the typed value, such as [`wire::Pop::topic_id()`].

use std::ops::{Add, AddAssign, Range, RangeInclusive, Sub};

use crate::raftmq as wire;

/// Defines a wrapper that is ordered, hashed, formatted and serialized like its integer.
///
/// The calling crate must depend on `serde`.
#[macro_export]
macro_rules! integer_newtype {
    ($(#[$doc:meta])* $name:ident($integer:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $integer);

        impl $name {
            /// The largest value.
            pub const MAX: Self = Self(<$integer>::MAX);

            /// Returns the plain integer.
            #[inline]
            pub const fn get(self) -> $integer {
                self.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(&self.0, f)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Debug::fmt(&self.0, f)
            }
        }
    };
}

integer_newtype! {
    /// The ID of a topic within one broker group (Raft group). IDs start at 1 and are never reused.
    TopicId(u32)
}

integer_newtype! {
    /// The ID of a consumer group within one broker group. IDs start at 1 and are never reused.
    GroupId(u32)
}

integer_newtype! {
    /// The ID of a queue within its topic. Regular queues are numbered from 0, and the queues of
    /// lite topics have higher IDs than all of them.
    QueueId(u32)
}

impl QueueId {
    /// Iterates over the IDs in ascending order, starting at 0.
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        (0..).map(Self)
    }

    /// Returns the position of a regular queue in the list of its topic's queues.
    #[inline]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns the following ID, saturating at [`Self::MAX`].
    #[inline]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

integer_newtype! {
    /// The position of a message in its queue. The first message has offset 0.
    QueueOffset(u64)
}

impl QueueOffset {
    /// Iterates over the offsets in `range`.
    pub fn range(range: Range<Self>) -> impl DoubleEndedIterator<Item = Self> {
        (range.start.0..range.end.0).map(Self)
    }

    /// Returns the number of offsets in `start..self`, which is 0 if `start` is greater.
    #[inline]
    pub const fn distance_from(self, start: Self) -> u64 {
        self.0.saturating_sub(start.0)
    }

    /// Returns the offset that precedes this one by `count`, saturating at 0.
    #[inline]
    pub const fn saturating_sub(self, count: u64) -> Self {
        Self(self.0.saturating_sub(count))
    }
}

impl Add<u64> for QueueOffset {
    type Output = Self;

    #[inline]
    fn add(self, count: u64) -> Self {
        Self(self.0 + count)
    }
}

impl AddAssign<u64> for QueueOffset {
    #[inline]
    fn add_assign(&mut self, count: u64) {
        self.0 += count;
    }
}

impl Sub for QueueOffset {
    type Output = u64;

    #[inline]
    fn sub(self, start: Self) -> u64 {
        self.0 - start.0
    }
}

/// A consumer group and a topic that it consumes. Ordered by group, then by topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupTopic {
    /// The consumer group.
    pub group: GroupId,
    /// The topic.
    pub topic: TopicId,
}

impl GroupTopic {
    /// Creates the pair.
    #[inline]
    pub const fn new(group: GroupId, topic: TopicId) -> Self {
        Self { group, topic }
    }

    /// Returns the range that contains exactly the pairs of one consumer group.
    pub const fn all_in_group(group: GroupId) -> RangeInclusive<Self> {
        Self::new(group, TopicId(0))..=Self::new(group, TopicId::MAX)
    }
}

/// A topic and one of its queues. Ordered by topic, then by queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicQueue {
    /// The topic.
    pub topic: TopicId,
    /// The queue.
    pub queue: QueueId,
}

impl TopicQueue {
    /// Creates the pair.
    #[inline]
    pub const fn new(topic: TopicId, queue: QueueId) -> Self {
        Self { topic, queue }
    }
}

/// Defines typed accessors for integer fields of generated messages.
macro_rules! accessors {
    ($($message:ident { $($field:ident: $name:ident),+ })+) => {$(
        impl wire::$message {$(
            #[doc = concat!("Returns `", stringify!($field), "` as a typed value.")]
            #[inline]
            pub const fn $field(&self) -> $name {
                $name(self.$field)
            }
        )+}
    )+};
}

accessors! {
    CompactedKey { queue_offset: QueueOffset }
    CreateLiteTopics { topic_id: TopicId }
    Discard { topic_id: TopicId }
    TrimThrough { topic_id: TopicId }
    EndTransaction { topic_id: TopicId }
    ExpireLiteTopics { topic_id: TopicId }
    GroupRecord { id: GroupId }
    HalfMessageRecord { queue_id: QueueId }
    LockQueues { group_id: GroupId }
    MessageHistoryRequest { queue_id: QueueId, offset: QueueOffset }
    Pop { group_id: GroupId, topic_id: TopicId }
    PurgeTopic { topic_id: TopicId }
    QueueId { topic_id: TopicId, queue_id: QueueId }
    QueueOffset { queue_id: QueueId, offset: QueueOffset }
    QueuePop { queue_id: QueueId, from_offset: QueueOffset, next_offset: QueueOffset }
    QueueProgress { queue_id: QueueId, commit_offset: QueueOffset, max_offset: QueueOffset }
    Recall { topic_id: TopicId }
    Receipt { group_id: GroupId, topic_id: TopicId, queue_id: QueueId, offset: QueueOffset }
    Redrive { topic_id: TopicId }
    RedrivenMessage {
        queue_id: QueueId, offset: QueueOffset, to_topic_id: TopicId, to_queue_id: QueueId
    }
    ResetQueue { queue_id: QueueId, to_offset: QueueOffset }
    SplitQueues { topic_id: TopicId }
    TimerRecord { topic_id: TopicId, queue_id: QueueId }
    TopicRecord { id: TopicId }
    UndeleteTopic { topic_id: TopicId }
}

/// Defines `ids` for generated messages that have the fields `group_id` and `topic_id`.
macro_rules! group_topic_accessors {
    ($($message:ident),+) => {$(
        impl wire::$message {
            /// Returns the consumer group and the topic.
            #[inline]
            pub const fn ids(&self) -> GroupTopic {
                GroupTopic::new(GroupId(self.group_id), TopicId(self.topic_id))
            }
        }
    )+};
}

group_topic_accessors! {
    AddFilter, CommitOffsets, CreateSubscription, DeleteSubscription, Pop, Receipt, RemoveFilter,
    SetOffsets, SubscribeLite
}

impl wire::Release {
    /// Iterates over the receipts, each with whether its delivery counts as a failed attempt.
    pub fn outcomes(&self) -> impl Iterator<Item = (&wire::Receipt, bool)> {
        let unprocessed = self.unprocessed.iter().map(|receipt| (receipt, false));
        unprocessed.chain(self.failed.iter().map(|receipt| (receipt, true)))
    }
}

impl wire::Receipt {
    /// Creates the receipt for one delivery of the message at `offset`. `nonce` distinguishes it
    /// from other deliveries of that message.
    pub const fn new(ids: GroupTopic, queue_id: QueueId, offset: QueueOffset, nonce: u64) -> Self {
        Self {
            group_id: ids.group.0,
            topic_id: ids.topic.0,
            queue_id: queue_id.0,
            offset: offset.0,
            nonce,
        }
    }
}

impl wire::QueueOffset {
    /// Creates the message from typed values.
    pub const fn new(queue_id: QueueId, offset: QueueOffset) -> Self {
        Self { queue_id: queue_id.0, offset: offset.0 }
    }
}

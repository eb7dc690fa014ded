//! Synthetic physical offsets.
//!
//! Remoting clients refer to a message by a single number, which in RocketMQ is its commit log
//! offset. RaftMQ packs the message's queue position into that number instead, most significant
//! bits first:
//!
//! | bits | content |
//! |---|---|
//! | 11 | low bits of the topic ID |
//! | 1 | whether the message was read from a retry topic |
//! | 10 | queue ID |
//! | 41 | queue offset |
//!
//! The sign bit is always 0. The low bits of the topic ID do not identify a topic, but most
//! requests also name it. For the others, every topic whose ID has the same low bits is a
//! candidate.

use raftmq_core::service::Service;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};

const OFFSET_BITS: u32 = 41;
const QUEUE_BITS: u32 = 10;
const TOPIC_BITS: u32 = 11;

/// The queue position that a physical offset encodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PhysicalOffset {
    pub(super) topic_bits: u32,
    pub(super) is_retry: bool,
    pub(super) queue_id: QueueId,
    pub(super) offset: QueueOffset,
}

impl PhysicalOffset {
    pub(super) fn new(topic_id: TopicId, queue_id: QueueId, offset: QueueOffset) -> Self {
        // A message that is not in a queue yet, such as a delayed message, has a placeholder
        // offset. Masking keeps it from overwriting the other fields.
        let offset = QueueOffset(offset.get() & ((1 << OFFSET_BITS) - 1));
        let topic_bits = topic_id.get() & ((1 << TOPIC_BITS) - 1);
        Self { topic_bits, is_retry: false, queue_id, offset }
    }

    pub(super) fn encode(self) -> i64 {
        let topic = u64::from(self.topic_bits << 1 | u32::from(self.is_retry));
        (topic << (OFFSET_BITS + QUEUE_BITS)
            | u64::from(self.queue_id.get()) << OFFSET_BITS
            | self.offset.get()) as i64
    }

    /// Decodes the result of [`Self::encode`]. Returns `None` for a negative number.
    pub(super) fn decode(physical_offset: i64) -> Option<Self> {
        let number = u64::try_from(physical_offset).ok()?;
        let topic = (number >> (OFFSET_BITS + QUEUE_BITS)) as u32;
        let queue_id = (number >> OFFSET_BITS) as u32 & ((1 << QUEUE_BITS) - 1);
        Some(Self {
            is_retry: topic & 1 == 1,
            ..Self::new(TopicId(topic >> 1), QueueId(queue_id), QueueOffset(number))
        })
    }

    /// Returns the names of all topics whose IDs match `topic_bits`.
    pub(super) fn candidate_topics(self, service: &Service) -> Vec<String> {
        service.topic_names_from(TopicId(self.topic_bits), 1 << TOPIC_BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_offset_round_trips() {
        let last = (1 << OFFSET_BITS) - 1;
        let positions = [(1, 0, 0, false), (5000, 1023, last, true), (2047, 7, 1 << 40, true)];
        for (topic_id, queue_id, offset, is_retry) in positions {
            let topic_id = TopicId(topic_id);
            let queue_id = QueueId(queue_id);
            let offset = QueueOffset(offset);
            let position =
                PhysicalOffset { is_retry, ..PhysicalOffset::new(topic_id, queue_id, offset) };
            let number = position.encode();
            assert!(number >= 0);
            assert_eq!(PhysicalOffset::decode(number), Some(position));
            assert_eq!((position.queue_id, position.offset), (queue_id, offset));
        }
        assert_eq!(PhysicalOffset::decode(-1), None);
    }
}

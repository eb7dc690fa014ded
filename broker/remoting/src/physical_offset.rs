//! Synthetic physical offsets.
//!
//! Remoting clients refer to a message by a single number, which in RocketMQ is its commit log offset. It
//! must be unique, and below 2^53, because JavaScript clients keep it in a double. RaftMQ packs the message's
//! position into that number, most significant bits first:
//!
//! | bits | content |
//! |---|---|
//! | 3 | the index in [`TOPIC_BITS`] of the narrowest width that fits the topic ID |
//! | 6 to 32 | the topic ID |
//! | 2 | the index in [`QUEUE_BITS`] for the queue ID, or [`PENDING`] |
//! | 0 to 10 | the queue ID |
//! | the rest | the low bits of the queue offset, or of the serial number of a pending message |
//!
//! The offset has 39 bits in the first 8 queues of the first 63 topics, and at least 30 bits in the first 64
//! queues of the first 4,095 topics.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_state::NO_OFFSET;

const BITS: u32 = 53;
const TOPIC_BITS: [u32; 8] = [6, 8, 10, 12, 14, 17, 20, 32];
const QUEUE_BITS: [u32; 3] = [3, 6, 10];
/// The width index of a message that is in no queue yet, because it is delayed or a half message.
const PENDING: u64 = 3;

/// The serial number of the next pending message. Its random start separates the numbers of different nodes.
static NEXT_PENDING: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(rand::random()));

/// Returns the physical offset of a message. Each call with [`NO_OFFSET`] returns another one.
pub(super) fn encode(topic_id: TopicId, queue_id: QueueId, offset: QueueOffset) -> i64 {
    let mut number = Writer::default();
    number.put_sized(3, &TOPIC_BITS, topic_id.get());
    if offset == NO_OFFSET {
        number.put(2, PENDING);
        return number.finish(NEXT_PENDING.fetch_add(1, Ordering::Relaxed));
    }
    number.put_sized(2, &QUEUE_BITS, queue_id.get());
    number.finish(offset.get())
}

/// The content of a physical offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PhysicalOffset {
    pub(super) topic_id: TopicId,
    /// Absent for a pending message.
    pub(super) position: Option<Position>,
}

/// A queue, and the low bits of an offset in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) queue_id: QueueId,
    pub(super) low_offset: QueueOffset,
    pub(super) offset_bits: u32,
}

impl PhysicalOffset {
    /// Returns `None` for a number that [`encode`] cannot have returned.
    pub(super) fn decode(physical_offset: i64) -> Option<Self> {
        let number = u64::try_from(physical_offset).ok().filter(|number| number >> BITS == 0)?;
        let mut rest = Reader { number, bits: BITS };
        let width = rest.take(3);
        let topic_id = TopicId(rest.take_sized(&TOPIC_BITS, width)?);
        let width = rest.take(2);
        if width == PENDING {
            return Some(Self { topic_id, position: None });
        }
        let queue_id = QueueId(rest.take_sized(&QUEUE_BITS, width)?);
        let offset_bits = rest.bits;
        let low_offset = QueueOffset(rest.take(offset_bits));
        Some(Self { topic_id, position: Some(Position { queue_id, low_offset, offset_bits }) })
    }
}

/// Returns the offset nearest to `near` whose low `bits` are `low_offset`.
pub(super) fn nearest_offset(low_offset: QueueOffset, bits: u32, near: QueueOffset) -> QueueOffset {
    let Some(period) = 1_u64.checked_shl(bits) else { return low_offset };
    let first = near.get().saturating_sub(period / 2);
    QueueOffset(first + low_offset.get().wrapping_sub(first) % period)
}

fn low_bits(value: u64, bits: u32) -> u64 {
    value & ((1 << bits) - 1)
}

/// Returns the index of the narrowest width that fits `value`, or else of the widest.
fn width_index(widths: &[u32], value: u32) -> usize {
    widths.partition_point(|bits| u64::from(value) >> bits > 0).min(widths.len() - 1)
}

#[derive(Default)]
struct Writer {
    number: u64,
    bits: u32,
}

impl Writer {
    fn put(&mut self, bits: u32, value: u64) {
        self.number = self.number << bits | low_bits(value, bits);
        self.bits += bits;
    }

    fn put_sized(&mut self, index_bits: u32, widths: &[u32], value: u32) {
        let index = width_index(widths, value);
        self.put(index_bits, index as u64);
        self.put(widths[index], value.into());
    }

    fn finish(mut self, value: u64) -> i64 {
        self.put(BITS - self.bits, value);
        self.number as i64
    }
}

struct Reader {
    number: u64,
    /// The number of low bits that remain.
    bits: u32,
}

impl Reader {
    fn take(&mut self, bits: u32) -> u64 {
        self.bits -= bits;
        low_bits(self.number >> self.bits, bits)
    }

    /// Returns `None` if a narrower width would have fitted the value.
    fn take_sized(&mut self, widths: &[u32], index: u64) -> Option<u32> {
        let value = self.take(widths[index as usize]) as u32;
        (width_index(widths, value) as u64 == index).then_some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_position_has_its_own_number_that_a_double_holds() {
        let mut seen = BTreeSet::new();
        for topic_id in [1, 2, 63, 64, 1023, 1024, 5000, 131_072, (1 << 20) - 1].map(TopicId) {
            for queue_id in [0, 7, 8, 63, 64, 1023].map(QueueId) {
                for offset in [0, 1, 100_000, (1 << 45) + 5].map(QueueOffset) {
                    let number = encode(topic_id, queue_id, offset);
                    assert_eq!(number as f64 as i64, number);
                    assert!(number < 1 << 53 && seen.insert(number));
                    let decoded = PhysicalOffset::decode(number).unwrap();
                    let Position { queue_id: queue, low_offset, offset_bits } =
                        decoded.position.unwrap();
                    assert_eq!((decoded.topic_id, queue), (topic_id, queue_id));
                    for near in [offset.saturating_sub(50_000), offset, offset + 50_000] {
                        assert_eq!(nearest_offset(low_offset, offset_bits, near), offset);
                    }
                }
            }
            for _ in 0..100 {
                let number = encode(topic_id, QueueId(0), NO_OFFSET);
                assert!(seen.insert(number));
                let pending = PhysicalOffset { topic_id, position: None };
                assert_eq!(PhysicalOffset::decode(number), Some(pending));
            }
        }
    }

    /// A consumer may hold such a number during a rolling upgrade. It then sends its own copy of the message.
    #[test]
    fn numbers_of_the_previous_release_name_no_message() {
        for (topic_id, is_retry, queue_id) in [(1, 0, 0), (1, 0, 7), (1, 1, 0), (2, 0, 3)] {
            let number = topic_id << 52 | is_retry << 51 | queue_id << 41 | 12_345;
            assert_eq!(PhysicalOffset::decode(number), None);
        }
        assert_eq!(PhysicalOffset::decode(-1), None);
    }
}

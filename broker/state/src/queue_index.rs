//! The queue index, which maps each offset of a queue to the location of a message record.
//!
//! One key of the state store holds a *block*: the index entries of up to [`BLOCK_OFFSETS`]
//! consecutive offsets. A block has exactly the messages that exist, so it is rewritten when one is
//! removed and deleted when none is left. `broker/state/FORMAT.md` specifies the encoding.

use std::iter;
use std::ops::Range;

use bytes::Buf;
use raftmq_proto::ids::{GroupId, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_raft_store::state::StateStore;
use raftmq_raft_store::{LogIndex, RecordHint, RecordLocation};

use crate::keys::{self, put_varint, table, take_varint};

/// The number of offsets that one block covers. Reading one index entry decodes half a block on
/// average, and removing one rewrites a block.
const BLOCK_OFFSETS: u64 = 64;

/// The bits of an encoded entry's first byte. The lower six hold its position in the block.
const SAME_LOG_ENTRY: u8 = 0x40;
const HAS_FLAGS: u8 = 0x80;
/// The bits of the optional flags, which follow as a variable-length integer.
const DEAD_LETTER: u64 = 1;
const HAS_MESSAGE_GROUP: u64 = 2;
const HAS_ENQUEUED_INDEX: u64 = 4;
const HAS_TAG: u64 = 8;
const SAME_TAG: u64 = 16;
const HAS_EXPANSION: u64 = 32;
const HAS_BYTES_BEFORE: u64 = 64;
const HAS_RECIPIENT: u64 = 128;
const HAS_EXPIRY: u64 = 256;
const HAS_HINT: u64 = 512;
const SAME_FRAME_OFFSET: u64 = 1024;
const HAS_HEAD: u64 = 2048;

/// The part of a large record that precedes its body. It is a valid record with all other fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHead {
    pub(crate) length: u32,
    pub(crate) crc32c: u32,
}

impl RecordHead {
    /// Returns the head of a record that is large, and has its body after other fields.
    pub(crate) fn of(record: &[u8]) -> Option<Self> {
        if record.len() < raftmq_proto::view::LARGE_BODY_BYTES {
            return None;
        }
        let head = raftmq_proto::view::head_of(record)?;
        Some(Self { length: head.len() as u32, crc32c: crc32c::crc32c(head) })
    }
}

/// An element of a queue: the location of a message record in the log, and the hashes needed for
/// filtering and ordering. It corresponds to a `ConsumeQueue` entry in RocketMQ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexEntry {
    /// The index of the log entry that contains the record.
    pub log_index: LogIndex,
    /// The byte offset of the record in the entry body.
    pub offset: u32,
    /// The length of the record in bytes.
    pub length: u32,
    /// The means to read the record without its log entry.
    /// STORED BY 0.3.0: The entries of that version have none.
    pub hint: Option<RecordHint>,
    /// The means to evaluate a filter without reading the body.
    pub head: Option<RecordHead>,
    /// The memory in bytes that the message needs beyond its record once it is decoded and its body
    /// is decompressed. It is 0 for a typical uncompressed message.
    pub expansion_bytes: u32,
    /// The hash of the tag, or 0; see `raftmq_filter::tag_hash`.
    pub tag_hash: u64,
    /// The hash of the FIFO message group, or 0; see [`crate::command::message_group_hash`].
    pub message_group_hash: u64,
    /// The log time in milliseconds at which the message was enqueued.
    pub stored_at: LogTime,
    /// The end of the message's time to live, or 0 if it has none.
    pub expires_at: WallTime,
    /// Whether the message is a dead letter, in which case its record names the original topic.
    pub dead_letter: bool,
    /// The index of the log entry that enqueued the message, if it was enqueued separately from its
    /// record because it was delayed, transactional or dead-lettered, or if its record was relocated.
    /// Retention judges the age of the message by this index instead of `log_index`.
    pub requeued_index: Option<LogIndex>,
    /// The only consumer group that receives the message, if it is a redriven dead letter.
    pub recipient: Option<GroupId>,
    /// The total size of the records that were appended to the queue before this record.
    pub bytes_before: u64,
}

impl IndexEntry {
    /// Returns whether the message is meant for a consumer group. Any other group skips it.
    pub fn is_for(&self, group_id: GroupId) -> bool {
        self.recipient.is_none_or(|recipient| recipient == group_id)
    }

    /// Returns the index of the log entry that enqueued the message.
    pub fn enqueued_index(&self) -> LogIndex {
        self.requeued_index.unwrap_or(self.log_index)
    }

    /// Returns whether retention has copied the record to a later log entry since it was enqueued.
    pub fn is_relocated(&self) -> bool {
        self.log_index > self.enqueued_index()
    }

    /// Returns the `bytes_before` of the next message in the queue.
    pub(crate) fn end_bytes(&self) -> u64 {
        self.bytes_before + u64::from(self.length)
    }

    /// Returns the size in bytes with which the message counts against the limits of a response.
    pub fn decoded_bytes(&self) -> usize {
        self.length as usize + self.expansion_bytes as usize
    }

    /// Returns the location of the message record in the log.
    pub fn record(&self) -> RecordLocation {
        let Self { log_index: index, offset, length, hint, .. } = *self;
        RecordLocation { index, offset, length, hint }
    }

    /// Returns the location of the record without its body, if that can be read on its own.
    pub fn head_record(&self) -> Option<RecordLocation> {
        let RecordHead { length, crc32c } = self.head?;
        let hint = Some(RecordHint { crc32c, ..self.hint? });
        Some(RecordLocation { length, hint, ..self.record() })
    }

    /// Encodes the entry on its own, for the record of a timer or half message.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(48);
        self.write(&mut bytes, 0, None);
        bytes
    }

    /// Decodes the result of [`Self::encode`].
    pub(crate) fn decode(mut bytes: &[u8]) -> Self {
        Self::default().read_next(&mut bytes).1
    }

    /// Appends the entry to `bytes`, and omits the fields that it shares with `previous`.
    fn write(&self, bytes: &mut Vec<u8>, position: u8, previous: Option<&Self>) {
        let is_same_log_entry = previous.is_some_and(|previous| {
            previous.log_index == self.log_index && previous.stored_at == self.stored_at
        });
        let bit = |bit: u64, is_set: bool| if is_set { bit } else { 0 };
        let is_same_tag = previous.is_some_and(|previous| previous.tag_hash == self.tag_hash);
        let frame_offset = |entry: &Self| Some(entry.hint?.frame_offset);
        let is_same_frame =
            self.hint.is_some() && previous.and_then(frame_offset) == frame_offset(self);
        let flags = bit(DEAD_LETTER, self.dead_letter)
            | bit(HAS_HINT, self.hint.is_some())
            | bit(HAS_HEAD, self.head.is_some())
            | bit(SAME_FRAME_OFFSET, is_same_frame)
            | bit(HAS_MESSAGE_GROUP, self.message_group_hash != 0)
            | bit(HAS_ENQUEUED_INDEX, self.requeued_index.is_some())
            | bit(HAS_RECIPIENT, self.recipient.is_some())
            | bit(HAS_BYTES_BEFORE, previous.map(Self::end_bytes) != Some(self.bytes_before))
            | bit(HAS_EXPIRY, self.expires_at != WallTime(0))
            | bit(HAS_EXPANSION, self.expansion_bytes != 0)
            | bit(if is_same_tag { SAME_TAG } else { HAS_TAG }, self.tag_hash != 0);
        let head = position | if is_same_log_entry { SAME_LOG_ENTRY } else { 0 };
        if flags == 0 {
            bytes.push(head);
        } else {
            bytes.push(head | HAS_FLAGS);
            put_varint(bytes, flags);
        }
        if !is_same_log_entry {
            put_varint(bytes, self.log_index.get());
            put_varint(bytes, self.stored_at.get());
        }
        put_varint(bytes, self.offset.into());
        put_varint(bytes, self.length.into());
        if flags & HAS_EXPANSION != 0 {
            put_varint(bytes, self.expansion_bytes.into());
        }
        if flags & HAS_TAG != 0 {
            bytes.extend_from_slice(&self.tag_hash.to_be_bytes());
        }
        if flags & HAS_MESSAGE_GROUP != 0 {
            bytes.extend_from_slice(&self.message_group_hash.to_be_bytes());
        }
        if let Some(index) = self.requeued_index {
            put_varint(bytes, index.get());
        }
        if let Some(group_id) = self.recipient {
            put_varint(bytes, group_id.get().into());
        }
        if flags & HAS_BYTES_BEFORE != 0 {
            put_varint(bytes, self.bytes_before);
        }
        if flags & HAS_EXPIRY != 0 {
            put_varint(bytes, self.expires_at.get());
        }
        if let Some(hint) = self.hint {
            if !is_same_frame {
                put_varint(bytes, hint.frame_offset.into());
            }
            bytes.extend_from_slice(&hint.crc32c.to_be_bytes());
        }
        if let Some(head) = self.head {
            put_varint(bytes, head.length.into());
            bytes.extend_from_slice(&head.crc32c.to_be_bytes());
        }
    }

    /// Consumes the entry that follows this one, and returns it with its position in the block.
    fn read_next(&self, bytes: &mut &[u8]) -> (u64, Self) {
        let head = bytes.get_u8();
        let flags = if head & HAS_FLAGS != 0 { take_varint(bytes) } else { 0 };
        let (log_index, stored_at) = if head & SAME_LOG_ENTRY != 0 {
            (self.log_index, self.stored_at)
        } else {
            (LogIndex(take_varint(bytes)), LogTime(take_varint(bytes)))
        };
        // The fields are evaluated in the order of the encoding.
        let entry = Self {
            log_index,
            stored_at,
            offset: take_varint(bytes) as u32,
            length: take_varint(bytes) as u32,
            expansion_bytes: if flags & HAS_EXPANSION != 0 { take_varint(bytes) as u32 } else { 0 },
            tag_hash: match flags & (HAS_TAG | SAME_TAG) {
                0 => 0,
                SAME_TAG => self.tag_hash,
                _ => bytes.get_u64(),
            },
            message_group_hash: if flags & HAS_MESSAGE_GROUP != 0 { bytes.get_u64() } else { 0 },
            requeued_index: (flags & HAS_ENQUEUED_INDEX != 0).then(|| LogIndex(take_varint(bytes))),
            recipient: (flags & HAS_RECIPIENT != 0).then(|| GroupId(take_varint(bytes) as u32)),
            bytes_before: if flags & HAS_BYTES_BEFORE != 0 {
                take_varint(bytes)
            } else {
                self.end_bytes()
            },
            expires_at: WallTime(if flags & HAS_EXPIRY != 0 { take_varint(bytes) } else { 0 }),
            hint: (flags & HAS_HINT != 0).then(|| RecordHint {
                frame_offset: match self.hint {
                    Some(previous) if flags & SAME_FRAME_OFFSET != 0 => previous.frame_offset,
                    _ => take_varint(bytes) as u32,
                },
                crc32c: bytes.get_u32(),
            }),
            head: (flags & HAS_HEAD != 0)
                .then(|| RecordHead { length: take_varint(bytes) as u32, crc32c: bytes.get_u32() }),
            dead_letter: flags & DEAD_LETTER != 0,
        };
        (u64::from(head) % BLOCK_OFFSETS, entry)
    }
}

/// Returns the first offset of the block that covers `offset`.
pub(crate) fn block_start(offset: QueueOffset) -> QueueOffset {
    QueueOffset(offset.get() - offset.get() % BLOCK_OFFSETS)
}

/// Returns the first offset after the block that covers `offset`.
pub(crate) fn block_end(offset: QueueOffset) -> QueueOffset {
    QueueOffset(block_start(offset).get().saturating_add(BLOCK_OFFSETS))
}

/// Returns the key of the block that covers `offset`.
pub(crate) fn block_key(ids: TopicQueue, offset: QueueOffset) -> [u8; 17] {
    keys::index_key(ids, block_start(offset))
}

/// Iterates over the keys of the blocks from the one that covers `offsets.start` to the last one
/// that starts before `offsets.end`.
pub(crate) fn block_keys(
    ids: TopicQueue,
    offsets: Range<QueueOffset>,
) -> impl Iterator<Item = Vec<u8>> {
    let starts =
        (block_start(offsets.start).get()..offsets.end.get()).step_by(BLOCK_OFFSETS as usize);
    starts.map(move |start| block_key(ids, QueueOffset(start)).to_vec())
}

/// Replaces `bytes` with the encoding of `entries`, which must be sorted and belong to one block.
/// The result refers to no earlier entry, so it can be appended to the stored block.
pub(crate) fn encode_block(bytes: &mut Vec<u8>, entries: &[(QueueOffset, IndexEntry)]) {
    bytes.clear();
    let mut previous = None;
    for (offset, entry) in entries {
        entry.write(bytes, (offset.get() % BLOCK_OFFSETS) as u8, previous);
        previous = Some(entry);
    }
}

/// Iterates over the offsets and index entries of the block that has this key and value.
pub(crate) fn decode_block<'a>(
    key: &[u8],
    mut value: &'a [u8],
) -> impl Iterator<Item = (QueueOffset, IndexEntry)> + use<'a> {
    let start = keys::index_key_start(key);
    let mut previous = IndexEntry::default();
    iter::from_fn(move || {
        let (position, entry) = (!value.is_empty()).then(|| previous.read_next(&mut value))?;
        previous = entry;
        Some((start + position, entry))
    })
}

/// Returns the index entry at `offset` in a queue.
pub fn index_entry(
    store: &StateStore,
    topic_id: TopicId,
    queue_id: QueueId,
    offset: QueueOffset,
) -> Option<IndexEntry> {
    let key = block_key(TopicQueue::new(topic_id, queue_id), offset);
    let value = store.get(&key)?;
    let (found, entry) = decode_block(&key, &value).find(|(found, _)| *found >= offset)?;
    (found == offset).then_some(entry)
}

/// Calls `visit` for each index entry in `from..to` until it returns `false`.
pub fn index_entries(
    store: &StateStore,
    topic_id: TopicId,
    queue_id: QueueId,
    from: QueueOffset,
    to: QueueOffset,
    mut visit: impl FnMut(QueueOffset, IndexEntry) -> bool,
) {
    let mut visit_block = |key: &[u8], value: &[u8]| {
        decode_block(key, value)
            .all(|(offset, entry)| offset < from || offset < to && visit(offset, entry))
    };
    let ids = TopicQueue::new(topic_id, queue_id);
    let mut next = from;
    // Most readers stop within two blocks, and a lookup costs a fraction of a scan.
    for _ in 0..2 {
        let key = block_key(ids, next);
        if next >= to || store.get(&key).is_some_and(|value| !visit_block(&key, &value)) {
            return;
        }
        next = block_end(next);
    }
    if next < to {
        store.scan(&block_key(ids, next), &keys::offset_key(table::INDEX, ids, to), visit_block);
    }
}

/// Calls `visit` for the index entries in `offsets` until it returns `false`, as far as that needs no disk access.
/// Returns the offset before which it has visited all entries.
pub fn resident_index_entries(
    store: &StateStore,
    ids: TopicQueue,
    offsets: Range<QueueOffset>,
    mut visit: impl FnMut(QueueOffset, IndexEntry) -> bool,
) -> QueueOffset {
    let mut next = offsets.start;
    while next < offsets.end {
        let key = block_key(ids, next);
        let Some(value) = store.get_resident(&key) else { break };
        for (offset, entry) in decode_block(&key, &value) {
            if offset >= offsets.end {
                break;
            }
            if offset >= next && !visit(offset, entry) {
                return offset + 1;
            }
        }
        next = block_end(next).min(offsets.end);
    }
    next
}

/// Returns the first index entry in `from..to`, skipping the offsets of removed messages.
pub fn first_index_entry(
    store: &StateStore,
    topic_id: TopicId,
    queue_id: QueueId,
    from: QueueOffset,
    to: QueueOffset,
) -> Option<(QueueOffset, IndexEntry)> {
    first_entry(from, to, |from, to, visit| {
        index_entries(store, topic_id, queue_id, from, to, visit);
    })
}

/// Returns the first index entry in `from..to`. `read` visits the index entries in an offset range
/// until its callback returns `false`.
pub(crate) fn first_entry(
    from: QueueOffset,
    to: QueueOffset,
    read: impl Fn(QueueOffset, QueueOffset, &mut dyn FnMut(QueueOffset, IndexEntry) -> bool),
) -> Option<(QueueOffset, IndexEntry)> {
    let first_before = |to| {
        let mut first = None;
        read(from, to, &mut |offset, entry| {
            first = Some((offset, entry));
            false
        });
        first
    };
    // Try the first block alone: it usually has the entry, and a scan must seek in every file of
    // the store.
    let end = block_end(from);
    first_before(to.min(end)).or_else(|| if end < to { first_before(to) } else { None })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry() -> impl Strategy<Value = IndexEntry> {
        // Small values make neighbouring entries share fields.
        let number = || prop_oneof![3 => 0..2u64, 1 => any::<u64>()];
        let numbers = (number(), number(), number(), number(), prop::option::of(number()));
        (numbers, any::<(u32, u32, bool)>()).prop_map(
            |((index, stored_at, tag_hash, group, requeued), (offset, length, dead_letter))| {
                IndexEntry {
                    recipient: None,
                    head: (offset % 5 == 0).then_some(RecordHead { length, crc32c: offset }),
                    hint: (offset % 3 > 0)
                        .then_some(RecordHint { frame_offset: index as u32, crc32c: length }),
                    bytes_before: group / 2,
                    expires_at: WallTime(tag_hash / 2),
                    log_index: LogIndex(index),
                    offset,
                    length,
                    expansion_bytes: if length % 2 == 0 { 0 } else { offset },
                    tag_hash,
                    message_group_hash: group,
                    stored_at: LogTime(stored_at),
                    dead_letter,
                    requeued_index: requeued.map(LogIndex),
                }
            },
        )
    }

    proptest! {
        #[test]
        fn block_that_was_appended_in_parts_decodes_to_its_entries(
            entries in prop::collection::btree_map(128..192u64, entry(), 0..20),
            part_entries in 1..8usize,
        ) {
            let entries: Vec<_> =
                entries.into_iter().map(|(offset, entry)| (QueueOffset(offset), entry)).collect();
            let mut value = Vec::new();
            let mut part = Vec::new();
            for entries in entries.chunks(part_entries) {
                encode_block(&mut part, entries);
                value.extend_from_slice(&part);
            }
            for (_, entry) in &entries {
                prop_assert_eq!(IndexEntry::decode(&entry.encode()), *entry);
            }
            let key = block_key(TopicQueue::default(), QueueOffset(130));
            prop_assert_eq!(decode_block(&key, &value).collect::<Vec<_>>(), entries);
        }
    }
}

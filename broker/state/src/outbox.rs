//! The *outbox*: the sends of committed transactions to topics in other broker groups
//! (`DESIGN.md#outbox`), and the sequence numbers by which a target deduplicates
//! them.
//!
//! The records are in the state store, so they hold up no segment of the log. A record's sequence
//! number is the position of its commit in the log.

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::state::StateStore;

use crate::keys::{self, OutboxKey, table};

/// The maximum size of a broker group's outbox in bytes.
pub const BYTES_MAX: u64 = 512 << 20;
/// The maximum size of one stream in bytes, so that a blocked topic leaves room for the others.
pub const STREAM_BYTES_MAX: u64 = 64 << 20;
/// The bytes that a record counts in addition to its size, which bounds the number of records.
const RECORD_OVERHEAD_BYTES: u64 = 512;

/// Returns the size with which a record counts against the limits.
pub fn charged_bytes(record: &wire::OutboxRecord) -> u64 {
    record.encoded_len() as u64 + RECORD_OVERHEAD_BYTES
}

/// The location of a record in the state store.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The sequence number, which increases within a stream.
    pub sequence: u64,
    /// The position of the record among the records of its commit.
    pub(crate) part: u32,
    /// See [`charged_bytes`].
    pub bytes: u64,
}

impl Entry {
    pub(crate) fn key(self) -> Vec<u8> {
        OutboxKey { sequence: self.sequence, part: self.part }.encode()
    }

    /// Reads the record, unless it has been removed. Blocks on the state store.
    pub fn read(self, store: &StateStore) -> Option<wire::OutboxRecord> {
        store.get(&self.key()).map(|value| crate::decode(&value))
    }
}

/// The records for one destination.
#[derive(Debug, Default)]
pub struct Stream {
    /// The records in commit order. There is at least one.
    pub entries: VecDeque<Entry>,
    /// The sum of their sizes.
    pub bytes: u64,
}

/// The index of the outbox, and the sequence numbers that the local topics have received.
#[derive(Debug, Default)]
pub struct Outbox {
    streams: BTreeMap<wire::OutboxStream, Stream>,
    bytes: u64,
    /// The highest sequence number by topic, source ID and slot.
    received: BTreeMap<(TopicId, u64, u32), u64>,
}

impl Outbox {
    /// Returns the size of all records; see [`charged_bytes`].
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the streams that have records.
    pub fn streams(&self) -> &BTreeMap<wire::OutboxStream, Stream> {
        &self.streams
    }

    /// Returns whether a topic has stored the record with this sequence number.
    pub fn has_received(&self, topic_id: TopicId, record: &wire::OutboxSequence) -> bool {
        self.received.get(&(topic_id, record.source_id, record.slot)) >= Some(&record.sequence)
    }

    /// Returns the highest sequence numbers that a topic has stored.
    pub fn received_by(&self, topic_id: TopicId) -> Vec<wire::OutboxSequence> {
        let rows = self.received.range((topic_id, 0, 0)..=(topic_id, u64::MAX, u32::MAX));
        rows.map(|(&(_, source_id, slot), &sequence)| wire::OutboxSequence {
            source_id,
            slot,
            sequence,
        })
        .collect()
    }

    pub(crate) fn set_received(&mut self, topic_id: TopicId, record: &wire::OutboxSequence) {
        self.received.insert((topic_id, record.source_id, record.slot), record.sequence);
    }

    pub(crate) fn remove_received(&mut self, topic_id: TopicId, record: &wire::OutboxSequence) {
        self.received.remove(&(topic_id, record.source_id, record.slot));
    }

    pub(crate) fn push(&mut self, sequence: u64, part: u32, record: &wire::OutboxRecord) -> Entry {
        let entry = Entry { sequence, part, bytes: charged_bytes(record) };
        let stream = self.streams.entry(record.stream.clone().unwrap_or_default()).or_default();
        stream.entries.push_back(entry);
        stream.bytes += entry.bytes;
        self.bytes += entry.bytes;
        entry
    }

    /// Removes the first record of a stream if its sequence number is at most `sequence`.
    pub(crate) fn pop(&mut self, id: &wire::OutboxStream, sequence: u64) -> Option<Entry> {
        let stream = self.streams.get_mut(id)?;
        let entry = *stream.entries.front().filter(|entry| entry.sequence <= sequence)?;
        stream.entries.pop_front();
        stream.bytes -= entry.bytes;
        self.bytes -= entry.bytes;
        if stream.entries.is_empty() {
            self.streams.remove(id);
        }
        Some(entry)
    }

    pub(crate) fn load(store: &StateStore) -> Self {
        let mut outbox = Self::default();
        crate::scan(store, table::OUTBOX, |key, value| {
            let OutboxKey { sequence, part } = OutboxKey::decode(key);
            outbox.push(sequence, part, &crate::decode(value));
        });
        crate::scan(store, table::OUTBOX_SEQUENCE, |key, value| {
            outbox.set_received(keys::topic(key), &crate::decode(value));
        });
        outbox
    }
}

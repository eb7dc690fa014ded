//! State machine commands and their encoding in the body of a log entry.
//!
//! One entry holds a batch of commands that were proposed at about the same time. All integers are
//! little-endian. `docs/internals/formats.md` also documents these layouts.
//!
//! An entry body is a 32-byte header followed by the commands:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 1 | version, 6 |
//! | 1 | 1 | feature level minus 1 |
//! | 2 | 2 | zero |
//! | 4 | 4 | number of commands |
//! | 8 | 8 | log time in milliseconds |
//! | 16 | 8 | wall time minus log time in milliseconds, signed |
//! | 24 | 8 | sum of the unconfirmed downtimes in milliseconds |
//!
//! A command is an 8-byte header followed by its body. The header holds the kind (1 byte), zeros
//! (3) and the body length (4). Send commands and relocate commands, which copy records to the tail
//! of the log, have the layouts below. All other bodies are protobuf messages from
//! `raftmq/v1/command.proto`.
//!
//! A send body holds the topic ID (4) and the number of messages (4), then for each message:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | queue ID |
//! | 4 | 4 | record length |
//! | 8 | 8 | tag hash, or 0 |
//! | 16 | 8 | message group hash, or 0; in a compacted topic, the first key hash |
//! | 24 | 8 | due time or first check time; in a compacted topic, the second key hash |
//! | 32 | 2 | message ID length |
//! | 34 | 1 | visibility: 0 immediate, 1 delayed, 2 on commit, 3 compacted, 4 tombstone |
//! | 35 | 1 or 2 | number of key hashes (LEB128) |
//! | … | … | key hashes (8 each), message ID, record (an encoded `raftmq.v1.Message`) |
//!
//! The visibility has 0x10 added for [`IdRule::MustBeNew`], and 0x20 for [`IdRule::Reused`], whose
//! send ID (8) precedes the key hashes. It has 0x40 added if a nonzero
//! [`NewMessage::expansion_bytes`] (4) directly precedes the key hashes.
//! It has 0x80 added if a [`NewMessage::deduplication_key`] and, before it, its length (2) directly
//! follow the number of key hashes.
//!
//! A timer is the schedule entry of a delayed or half message, and references the message's record.
//! A relocate body holds the number of records (4), then for each: topic ID (4), queue ID (4), queue
//! offset (8), previous log index (8), previous offset (4), record length (4) and the record. For a
//! timer, both IDs are 0, and its three fields follow them.
//!
//! A commit body is a `CommitHeader` followed by send bodies. Its length (4) precedes each of these parts.
//!
//! A queue's index locates a record by log index, offset in the entry body and length.

mod parts;
mod records;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
pub use raftmq_raft_store::clock::Time;

use self::parts::{Parts, PartsBuilder};
use self::records::{
    decode_commit, decode_relocate, decode_send, encode_commit, encode_relocate, encode_send,
};

const VERSION: u8 = 6;
/// The highest command kind of each feature level (format version), starting with level 1. A
/// release that adds kinds adds a level. The leader refuses to propose a command until the broker
/// group has reached the command's level (docs/internals/formats.md).
const LAST_KINDS: [u8; 2] = [53, 53];
/// The highest feature level that this build supports.
pub const FEATURE_LEVEL: u32 = LAST_KINDS.len() as u32;
/// The name and version of this build, for error messages.
const THIS_VERSION: &str = concat!("raftmq ", env!("CARGO_PKG_VERSION"));
/// The command kind of a send. In a busy broker group, sends make up most of the log.
pub const SEND: u8 = 1;
const POP: u8 = 6;
const ACK: u8 = 7;
const CHANGE_INVISIBLE: u8 = 8;
const DEAD_LETTER: u8 = 9;
const RENEW: u8 = 10;
const FIRE_TIMERS: u8 = 16;
const END_TRANSACTION: u8 = 18;
const REDRIVE: u8 = 19;
const LOCK_QUEUES: u8 = 27;
const COMMIT_OFFSETS: u8 = 32;
/// The command kind of a [`Commit`].
pub const COMMIT: u8 = 45;
const RELEASE: u8 = 46;
/// The size of the header of an entry body.
const ENTRY_HEADER_BYTES: usize = 32;
const COMMAND_HEADER_BYTES: usize = 8;
/// The bytes that a relocate command needs for each record, in addition to the record itself.
pub const RELOCATED_HEADER_BYTES: usize = 32;

/// The maximum number of commands in a log entry. The nonce in a delivery's receipt is the log
/// index times this limit plus the command's position, so more commands would repeat nonces.
pub const COMMANDS_MAX: usize = 1024;
/// The cost, in bytes, of each message, delivery or name that a command changes. Applying one
/// change takes about as long as writing this many bytes, regardless of its encoded size.
const CHANGE_COST_BYTES: usize = 1024;
/// The maximum number of changes per command when the leader can split the work. Each change takes
/// up to 10 µs to apply and blocks all other requests.
pub const CHANGES_MAX: usize = 500;
/// The number of changes charged for deleting a topic or consumer group, which scans several
/// tables.
const DELETION_CHANGES: usize = 20;

/// A state change that the leader has decided on and replicates through the log.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "command.proto documents the message of each variant")]
pub enum Command {
    Send(Send),
    CreateTopic(wire::CreateTopic),
    DeleteTopic(wire::DeleteTopic),
    CreateGroup(wire::CreateGroup),
    DeleteGroup(wire::DeleteGroup),
    Pop(wire::Pop),
    Ack(wire::Ack),
    ChangeInvisible(wire::ChangeInvisible),
    DeadLetter(wire::DeadLetter),
    Renew(wire::Renew),
    ReleaseClient(wire::ReleaseClient),
    Trim(wire::Trim),
    TrimQueues(wire::TrimQueues),
    TrimThrough(wire::TrimThrough),
    ExpireMessages(wire::ExpireMessages),
    SetOffsets(wire::SetOffsets),
    CommitOffsets(wire::CommitOffsets),
    AddFilter(wire::AddFilter),
    RemoveFilter(wire::RemoveFilter),
    CreateSubscription(wire::CreateSubscription),
    DeleteSubscription(wire::DeleteSubscription),
    FireTimers(wire::FireTimers),
    Recall(wire::Recall),
    EndTransaction(wire::EndTransaction),
    Redrive(wire::Redrive),
    Discard(wire::Discard),
    Relocate(Relocate),
    UpdateTopic(wire::UpdateTopic),
    UpdateGroup(wire::UpdateGroup),
    CreateLiteTopics(wire::CreateLiteTopics),
    SubscribeLite(wire::SubscribeLite),
    ExpireLiteTopics(wire::ExpireLiteTopics),
    LockQueues(wire::LockQueues),
    RecordBackup(wire::RecordBackup),
    PutUser(wire::PutUser),
    DeleteUser(wire::DeleteUser),
    ExportTopic(wire::ExportTopic),
    ImportTopic(Box<wire::ImportTopic>),
    AppendMoved(wire::AppendMoved),
    UpdateManifest(wire::UpdateManifest),
    SplitQueues(wire::SplitQueues),
    AcceptLoss(wire::AcceptLoss),
    UpdateCatalog(Box<wire::UpdateCatalog>),
    Tick(wire::Tick),
    Handover(wire::Handover),
    UndeleteTopic(wire::UndeleteTopic),
    PurgeTopic(wire::PurgeTopic),
    CountChecks(wire::CountChecks),
    /// Loads due retries into memory.
    LoadRetries(wire::LoadRetries),
    Commit(Commit),
    Release(wire::Release),
    AcquireClaim(Box<wire::AcquireClaim>),
    ReleaseClaim(wire::ReleaseClaim),
}

impl Command {
    /// Returns the command that an effect of a catalog update contains.
    pub fn from_effect(effect: wire::CatalogEffect) -> Option<Self> {
        use wire::catalog_effect::Command as Effect;
        Some(match effect.command? {
            Effect::CreateTopic(command) => Self::CreateTopic(command),
            Effect::UpdateTopic(command) => Self::UpdateTopic(command),
            Effect::SplitQueues(command) => Self::SplitQueues(command),
            Effect::DeleteTopic(command) => Self::DeleteTopic(command),
            Effect::UndeleteTopic(command) => Self::UndeleteTopic(command),
            Effect::CreateGroup(command) => Self::CreateGroup(command),
            Effect::UpdateGroup(command) => Self::UpdateGroup(command),
            Effect::DeleteGroup(command) => Self::DeleteGroup(command),
            Effect::PutUser(command) => Self::PutUser(command),
            Effect::DeleteUser(command) => Self::DeleteUser(command),
        })
    }

    /// Returns the total size of the message records in this command.
    pub fn record_bytes(&self) -> usize {
        let messages = self.sends().iter().flat_map(|send| &send.messages);
        let sent_bytes = || messages.map(|message| message.record.len()).sum::<usize>();
        match self {
            Self::Send(_) => sent_bytes(),
            Self::Commit(commit) => {
                let outbox = commit.header.outbox.iter().flat_map(|record| &record.messages);
                sent_bytes() + outbox.map(Bytes::len).sum::<usize>()
            }
            Self::ImportTopic(import) => import.records.len(),
            Self::AppendMoved(append) => append.records.len(),
            Self::Relocate(relocate) => {
                relocate.records.iter().map(|relocated| relocated.record.len()).sum()
            }
            _ => 0,
        }
    }

    /// Returns the sends that the command contains.
    pub fn sends(&self) -> &[Send] {
        match self {
            Self::Send(send) => std::slice::from_ref(send),
            Self::Commit(commit) => &commit.sends,
            _ => &[],
        }
    }

    /// Returns the messages of [`Self::sends`].
    pub fn into_messages(self) -> Vec<NewMessage> {
        match self {
            Self::Send(send) => send.messages,
            Self::Commit(commit) => {
                commit.sends.into_iter().flat_map(|send| send.messages).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// A batch of messages for one topic. It is stored atomically unless [`IdRule::MustBeNew`] ends it
/// early.
#[derive(Clone, Debug, PartialEq)]
pub struct Send {
    /// The ID of the destination topic.
    pub topic_id: TopicId,
    /// The messages to store. Never empty.
    pub messages: Vec<NewMessage>,
}

/// A transaction, whose acknowledgements and sends take effect together or not at all.
#[derive(Clone, Debug, PartialEq)]
pub struct Commit {
    /// The ID of the transaction, and its acknowledgements.
    pub header: wire::CommitHeader,
    /// The messages to store, all with [`IdRule::Unique`].
    pub sends: Vec<Send>,
}

/// A message to be stored.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NewMessage {
    /// The ID of the queue that the leader chose.
    pub queue_id: QueueId,
    /// The hash of the message's tag; see `raftmq_filter::tag_hash`.
    pub tag_hash: u64,
    /// The hash of the message's FIFO message group; see [`message_group_hash`].
    pub message_group_hash: u64,
    /// The hashes of the message's keys; see [`key_hashes`].
    pub key_hashes: Vec<u64>,
    /// The condition under which the message becomes visible to consumers.
    pub visibility: Visibility,
    /// The client-assigned message ID, at most 65,535 bytes.
    pub message_id: Bytes,
    /// The way in which the message is deduplicated by its ID.
    pub id_rule: IdRule,
    /// The key by which the topic also deduplicates the message, or empty; see [`deduplication_key`].
    pub deduplication_key: Bytes,
    /// The memory in bytes that the decoded message needs beyond its record; see
    /// [`crate::IndexEntry::expansion_bytes`].
    pub expansion_bytes: u32,
    /// See [`crate::IndexEntry::expires_ms`].
    pub expires_ms: u64,
    /// The encoded message.
    pub record: Bytes,
    /// The byte offset of the record in the entry body. Only set by decoding.
    pub record_offset: u32,
}

/// The way in which a message is deduplicated against the message IDs of the deduplication window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdRule {
    /// The message is a duplicate if its ID is known.
    #[default]
    Unique,
    /// If the ID is known, the command stores neither this message nor the following ones, and its
    /// reply ends before this message. The leader then determines whether the send is a retry.
    MustBeNew,
    /// The ID belongs to an earlier message. This message is stored and deduplicated under the
    /// [`replacement_id`] for the given send ID, and is recorded as the latest send of its own ID.
    Reused(u64),
}

/// Returns the ID under which the state machine knows a message whose own ID belongs to an earlier
/// message. Consumers still see the message's own ID.
pub fn replacement_id(message_id: &str, send_id: u64) -> String {
    format!("{message_id}-{send_id:x}")
}

/// Returns the key of a message whose topic deduplicates by `property`, if that has this `value`.
///
/// The message ID table lists the key like an ID. It cannot equal one, because IDs are UTF-8, which
/// never contains the byte 0xff. The key is not hashed, so no collision can drop a message. It includes
/// the property's name, so that the values of an earlier setting match nothing.
pub fn deduplication_key(property: &str, value: &str) -> Bytes {
    let parts: [&[u8]; 3] = [property.as_bytes(), &[0xff], value.as_bytes()];
    parts.concat().into()
}

/// The condition under which a message becomes visible to consumers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    /// The message is visible as soon as it is stored.
    #[default]
    Immediate,
    /// The message becomes visible at the given due time; see [`crate::TimeScale`].
    Delayed(u64),
    /// The message becomes visible when its transaction commits. The value is the time of the first
    /// transaction check, as log time.
    OnCommit(u64),
    /// The message is visible immediately and replaces the previous message with the same key. Only
    /// valid for compacted topics.
    Compacted {
        /// The [`second_key_hash`] of the key. The message's `message_group_hash` holds the first
        /// hash.
        key_hash: u64,
        /// Whether the message is a tombstone, which removes its key after a grace period.
        is_tombstone: bool,
    },
}

/// Rewrites message records at the tail of the log, because their messages outlive the segments that
/// contain them.
#[derive(Clone, Debug, PartialEq)]
pub struct Relocate {
    /// The records to relocate. Never empty.
    pub records: Vec<RelocatedRecord>,
}

/// A message record that is rewritten at the tail of the log.
#[derive(Clone, Debug, PartialEq)]
pub struct RelocatedRecord {
    /// The timer or index entry that references the record.
    pub reference: Reference,
    /// The encoded message. If it shares its memory with the previous record, the log stores it once.
    pub record: Bytes,
    /// The byte offset of the record in the entry body. Only set by decoding.
    pub record_offset: u32,
}

/// The row of the state store that points to a message record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reference {
    /// The timer of a delayed message, a half message or a message of a compacted topic.
    Timer(wire::Timer),
    /// The index entry of a queued message.
    Queued {
        /// The queue of the message.
        ids: TopicQueue,
        /// The offset of the message in that queue.
        offset: QueueOffset,
        /// The log index and the byte offset from which the record was copied.
        source: (LogIndex, u32),
    },
}

impl Reference {
    /// Returns the log index and the byte offset of an earlier copy of the record.
    pub fn source(&self) -> (LogIndex, u32) {
        match self {
            Self::Timer(timer) => (LogIndex(timer.log_index), timer.offset),
            Self::Queued { source, .. } => *source,
        }
    }

    fn encode(&self, bytes: &mut BytesMut) {
        let (ids, number) = match *self {
            Self::Timer(timer) => (TopicQueue::default(), timer.due_ms),
            Self::Queued { ids, offset, .. } => (ids, offset.get()),
        };
        let (log_index, offset) = self.source();
        bytes.put_u32_le(ids.topic.get());
        bytes.put_u32_le(ids.queue.get());
        bytes.put_u64_le(number);
        bytes.put_u64_le(log_index.get());
        bytes.put_u32_le(offset);
    }

    fn decode(bytes: &mut Bytes) -> Self {
        let ids = TopicQueue::new(TopicId(bytes.get_u32_le()), QueueId(bytes.get_u32_le()));
        let number = bytes.get_u64_le();
        let log_index = bytes.get_u64_le();
        let offset = bytes.get_u32_le();
        if ids == TopicQueue::default() {
            Self::Timer(wire::Timer { due_ms: number, log_index, offset })
        } else {
            Self::Queued { ids, offset: QueueOffset(number), source: (LogIndex(log_index), offset) }
        }
    }
}

/// Returns the hash of a FIFO message group, which selects the queue. Returns 0 only if the name is
/// absent or empty.
pub fn message_group_hash(name: Option<&str>) -> u64 {
    match name {
        None | Some("") => 0,
        Some(name) => xxhash_rust::xxh3::xxh3_64(name.as_bytes()).max(1),
    }
}

/// Returns the hash of a message key, for the key index.
pub fn key_hash(key: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key.as_bytes())
}

/// Returns a second hash of a message key. A compacted topic identifies a key by two hashes,
/// because a single 64-bit hash could collide among many millions of keys.
pub fn second_key_hash(key: &str) -> u64 {
    (xxhash_rust::xxh3::xxh3_128(key.as_bytes()) >> 64) as u64
}

/// Returns a hash of the fields that the application sets. It excludes the fields that may differ
/// between the attempts of one send, such as the hosts and the creation time.
pub fn content_hash(message: &wire::Message) -> u64 {
    let properties: BTreeMap<_, _> = message.properties.iter().collect();
    // With a relative delay, each retry of the send has a different absolute delivery time.
    let deliver_at_ms = if message.deliver_after_ms == 0 { message.deliver_at_ms } else { None };
    let kind = (message.message_type, deliver_at_ms, message.deliver_after_ms);
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    (&message.body[..], &message.tag, &message.keys, &message.message_group, properties, kind)
        .hash(&mut hasher);
    (&message.lite_topic, message.priority, message.flag).hash(&mut hasher);
    hasher.finish()
}

/// Returns the distinct hashes of the non-empty keys of a message, in ascending order.
pub fn key_hashes(keys: &[String]) -> Vec<u64> {
    let mut hashes: Vec<_> =
        keys.iter().filter(|key| !key.is_empty()).map(|key| key_hash(key)).collect();
    hashes.sort_unstable();
    hashes.dedup();
    hashes
}

/// An error from decoding an entry body. If the entry is committed, the process exits.
#[derive(Debug, thiserror::Error)]
#[error("invalid log entry body: {0}")]
pub struct DecodeError(String);

/// An encoded command body. [`encode_entry`] writes the command header, which avoids copying a
/// large body just to prepend it.
#[derive(Debug)]
pub struct EncodedCommand {
    /// The number that identifies the [`Command`] variant in the log.
    pub kind: u8,
    /// The encoded command, without its header.
    body: Parts,
    /// The number of messages, deliveries or names that the command changes. It estimates the time
    /// to apply the command; see [`Self::cost`].
    pub changes: usize,
}

impl EncodedCommand {
    /// Wraps a `body` that is already encoded. It is not validated.
    pub fn new(kind: u8, body: Vec<u8>, changes: usize) -> Self {
        Self { kind, body: body.into(), changes }
    }

    /// Returns the size of the command in an entry, including its header.
    pub fn size(&self) -> usize {
        COMMAND_HEADER_BYTES + self.body.len()
    }

    /// Returns the cost in bytes that the command adds to an entry: its size or the cost of its
    /// changes, whichever is greater.
    pub fn cost(&self) -> usize {
        self.size().max(self.changes * CHANGE_COST_BYTES)
    }

    /// Overrides the number of changes, for a command whose contents do not reveal it.
    pub fn with_changes(self, changes: usize) -> Self {
        Self { changes, ..self }
    }

    /// Returns whether the command only records the progress of consumers: it acknowledges or
    /// renews deliveries, or commits offsets.
    pub fn is_progress(&self) -> bool {
        matches!(self.kind, ACK | RENEW | COMMIT_OFFSETS)
    }

    /// Returns whether the command may append messages to a queue, although it is not a send.
    pub fn may_requeue(&self) -> bool {
        matches!(self.kind, DEAD_LETTER | FIRE_TIMERS | END_TRANSACTION | REDRIVE | COMMIT)
    }

    /// Decodes the command if it is a send whose topic satisfies `filter`. The record offsets are
    /// relative to the command's body.
    pub fn decode_send_if(&self, filter: impl FnOnce(TopicId) -> bool) -> Option<Send> {
        if self.kind != SEND
            || !filter(TopicId(u32::from_le_bytes(*self.body.iter().next()?.first_chunk()?)))
        {
            return None;
        }
        decode_send(self.body.to_bytes(), 0).ok()
    }

    /// Decodes the command if it is a pop.
    pub fn decode_pop(&self) -> Option<wire::Pop> {
        if self.kind == POP { message(self.body.to_bytes()).ok() } else { None }
    }

    /// Returns the feature level that introduced this kind of command.
    pub fn feature_level(&self) -> u32 {
        LAST_KINDS.partition_point(|last| *last < self.kind) as u32 + 1
    }
}

/// Encodes one command.
pub fn encode(command: &Command) -> EncodedCommand {
    let (kind, body) = match command {
        Command::Send(send) => (SEND, encode_send(send)),
        Command::Commit(commit) => (COMMIT, encode_commit(commit)),
        Command::Release(message) => (RELEASE, message.encode_to_vec().into()),
        Command::AcquireClaim(message) => (47, message.encode_to_vec().into()),
        Command::ReleaseClaim(message) => (48, message.encode_to_vec().into()),
        Command::TrimThrough(message) => (49, message.encode_to_vec().into()),
        Command::ExpireMessages(message) => (53, message.encode_to_vec().into()),
        Command::CreateTopic(message) => (2, message.encode_to_vec().into()),
        Command::DeleteTopic(message) => (3, message.encode_to_vec().into()),
        Command::CreateGroup(message) => (4, message.encode_to_vec().into()),
        Command::DeleteGroup(message) => (5, message.encode_to_vec().into()),
        Command::Pop(message) => (POP, message.encode_to_vec().into()),
        Command::Ack(message) => (ACK, message.encode_to_vec().into()),
        Command::ChangeInvisible(message) => (CHANGE_INVISIBLE, message.encode_to_vec().into()),
        Command::DeadLetter(message) => (DEAD_LETTER, message.encode_to_vec().into()),
        Command::Renew(message) => (RENEW, message.encode_to_vec().into()),
        Command::ReleaseClient(message) => (11, message.encode_to_vec().into()),
        Command::Trim(message) => (12, message.encode_to_vec().into()),
        Command::SetOffsets(message) => (13, message.encode_to_vec().into()),
        Command::AddFilter(message) => (14, message.encode_to_vec().into()),
        Command::RemoveFilter(message) => (15, message.encode_to_vec().into()),
        Command::CreateSubscription(message) => (51, message.encode_to_vec().into()),
        Command::DeleteSubscription(message) => (52, message.encode_to_vec().into()),
        Command::FireTimers(message) => (FIRE_TIMERS, message.encode_to_vec().into()),
        Command::Recall(message) => (17, message.encode_to_vec().into()),
        Command::EndTransaction(message) => (END_TRANSACTION, message.encode_to_vec().into()),
        Command::Redrive(message) => (REDRIVE, message.encode_to_vec().into()),
        Command::Discard(message) => (20, message.encode_to_vec().into()),
        Command::Relocate(relocate) => (21, encode_relocate(relocate)),
        Command::UpdateTopic(message) => (22, message.encode_to_vec().into()),
        Command::UpdateGroup(message) => (23, message.encode_to_vec().into()),
        Command::CreateLiteTopics(message) => (24, message.encode_to_vec().into()),
        Command::SubscribeLite(message) => (25, message.encode_to_vec().into()),
        Command::ExpireLiteTopics(message) => (26, message.encode_to_vec().into()),
        Command::LockQueues(message) => (LOCK_QUEUES, message.encode_to_vec().into()),
        Command::RecordBackup(message) => (28, message.encode_to_vec().into()),
        Command::PutUser(message) => (29, message.encode_to_vec().into()),
        Command::DeleteUser(message) => (30, message.encode_to_vec().into()),
        Command::ExportTopic(message) => (31, message.encode_to_vec().into()),
        Command::CommitOffsets(message) => (COMMIT_OFFSETS, message.encode_to_vec().into()),
        Command::TrimQueues(message) => (33, message.encode_to_vec().into()),
        Command::UpdateManifest(message) => (34, message.encode_to_vec().into()),
        Command::SplitQueues(message) => (35, message.encode_to_vec().into()),
        Command::AcceptLoss(message) => (36, message.encode_to_vec().into()),
        Command::UpdateCatalog(message) => (37, message.encode_to_vec().into()),
        Command::AppendMoved(message) => (44, message.encode_to_vec().into()),
        Command::ImportTopic(message) => (41, message.encode_to_vec().into()),
        Command::UndeleteTopic(message) => (38, message.encode_to_vec().into()),
        Command::PurgeTopic(message) => (39, message.encode_to_vec().into()),
        Command::CountChecks(message) => (40, message.encode_to_vec().into()),
        Command::LoadRetries(message) => (43, message.encode_to_vec().into()),
        Command::Handover(message) => (50, message.encode_to_vec().into()),
        Command::Tick(message) => (42, message.encode_to_vec().into()),
    };
    EncodedCommand { kind, body, changes: estimate_changes(command) }
}

/// Estimates the number of messages, deliveries and names that a command changes. A rare command
/// whose count is known only at apply time is charged `CHANGES_MAX`, which nearly fills an entry.
fn estimate_changes(command: &Command) -> usize {
    match command {
        Command::Send(send) => send.messages.len(),
        Command::Commit(commit) => {
            commit.header.receipts.len()
                + commit.header.outbox.len()
                + commit.sends.iter().map(|send| send.messages.len()).sum::<usize>()
        }
        Command::Release(release) => release.unprocessed.len() + release.failed.len(),
        Command::Pop(pop) => {
            let counts = pop.queues.iter().map(|queue| {
                let new = queue.taken.len() + queue.held.len();
                new + queue.again.len() + queue.reread.len() + queue.dropped.len()
            });
            counts.sum()
        }
        Command::Renew(renew) => renew.receipts.len() + renew.abandoned.len(),
        Command::SetOffsets(set) => set.queues.len(),
        Command::CommitOffsets(commit) => commit.queues.len(),
        Command::Trim(_) | Command::TrimQueues(_) | Command::ExpireLiteTopics(_) => CHANGES_MAX,
        Command::UpdateTopic(update) if update.queue_count.is_some() => CHANGES_MAX,
        Command::ExportTopic(_)
        | Command::ImportTopic(_)
        | Command::AppendMoved(_)
        | Command::Handover(_) => CHANGES_MAX,
        Command::CreateSubscription(_) | Command::DeleteSubscription(_) => CHANGES_MAX,
        Command::SplitQueues(_) | Command::UndeleteTopic(_) => CHANGES_MAX,
        Command::ReleaseClaim(_)
        | Command::DeleteTopic(_)
        | Command::PurgeTopic(_)
        | Command::DeleteGroup(_) => DELETION_CHANGES,
        // This command takes effect only as the first of its entry. A charge above the limit of an
        // entry keeps it from being batched with others.
        Command::AcceptLoss(_) => COMMANDS_MAX,
        Command::CreateTopic(create) => 1 + create.consumers.len() * create.queue_count as usize,
        Command::UpdateCatalog(update) => {
            update.entries.len() + update.effects.iter().map(effect_changes).sum::<usize>()
        }
        Command::Relocate(relocate) => relocate.records.len(),
        // Each message is removed from one queue and appended to another.
        Command::Redrive(redrive) => 2 * redrive.messages.len(),
        Command::TrimThrough(_) | Command::ExpireMessages(_) => CHANGES_MAX,
        Command::Discard(discard) => discard.messages.len(),
        Command::CreateLiteTopics(create) => create.names.len(),
        Command::SubscribeLite(subscribe) => subscribe.added.len() + subscribe.removed.len(),
        Command::FireTimers(fire) => fire.count as usize,
        Command::LoadRetries(load) => load.count as usize,
        Command::CountChecks(count) => count.transactions.len(),
        Command::LockQueues(lock) => lock.queues.len(),
        _ => 1,
    }
}

/// Estimates the work of applying one effect of a catalog update, as a number of changes.
pub fn effect_changes(effect: &wire::CatalogEffect) -> usize {
    Command::from_effect(effect.clone()).map_or(0, |command| estimate_changes(&command))
}

/// Builds an entry body of feature level 1 from the leader's timestamp and encoded commands.
///
/// # Panics
/// Panics if there are more than [`COMMANDS_MAX`] commands.
pub fn encode_entry(time: Time, commands: &[EncodedCommand]) -> Bytes {
    encode_entry_parts(time, 1, commands).concat().into()
}

/// Like [`encode_entry`], but returns the body in parts, which share the memory of large records.
/// Every replica applies the commands with the effects that they have at the feature level `level`.
pub fn encode_entry_parts(time: Time, level: u32, commands: &[EncodedCommand]) -> Vec<Bytes> {
    assert!(commands.len() <= COMMANDS_MAX, "too many commands in one entry: {}", commands.len());
    let header_bytes = ENTRY_HEADER_BYTES + commands.len() * COMMAND_HEADER_BYTES;
    let mut parts =
        PartsBuilder::new(header_bytes, commands.iter().flat_map(|command| command.body.iter()));
    let header = &mut parts.buffer;
    header.put_u8(VERSION);
    header.put_slice(&[(level - 1) as u8, 0, 0]);
    header.put_u32_le(commands.len() as u32);
    header.put_u64_le(time.log_ms.get());
    header.put_i64_le(time.offset_ms);
    header.put_u64_le(time.downtime_ms);
    for EncodedCommand { kind, body, .. } in commands {
        parts.buffer.put_slice(&[*kind, 0, 0, 0]);
        parts.buffer.put_u32_le(body.len() as u32);
        body.iter().for_each(|piece| parts.push(piece));
    }
    parts.finish().iter().cloned().collect()
}

/// Returns the leader's timestamp in an entry body, without decoding the commands. Returns `None` if
/// the header is truncated or has another version.
pub fn entry_time(body: &[u8]) -> Option<Time> {
    let header = body.first_chunk::<ENTRY_HEADER_BYTES>()?;
    let mut time = &header[8..];
    (header[0] == VERSION).then(|| Time {
        log_ms: LogTime(time.get_u64_le()),
        offset_ms: time.get_i64_le(),
        downtime_ms: time.get_u64_le(),
    })
}

/// Returns the feature level of an entry body that [`decode_entry`] has accepted.
pub(crate) fn entry_level(body: &[u8]) -> u32 {
    u32::from(body[1]) + 1
}

/// Returns whether an entry body has only the frequent commands that send and consume messages.
/// They are short, and read the disk only for old messages.
pub(crate) fn has_only_message_commands(body: &[u8]) -> bool {
    let mut rest = body.get(ENTRY_HEADER_BYTES..).unwrap_or_default();
    while let Some((&[kind, _, _, _, length @ ..], after)) =
        rest.split_first_chunk::<COMMAND_HEADER_BYTES>()
    {
        if !matches!(
            kind,
            SEND | POP
                | ACK
                | RENEW
                | COMMIT_OFFSETS
                | END_TRANSACTION
                | CHANGE_INVISIBLE
                | LOCK_QUEUES
                | COMMIT
                | RELEASE
        ) {
            return false;
        }
        rest = after.get(u32::from_le_bytes(length) as usize..).unwrap_or_default();
    }
    true
}

/// Decodes an entry body into its log time and its commands.
///
/// # Errors
/// Returns [`DecodeError`] if the body is truncated or malformed, or uses a format version or
/// command kind that this build does not support.
pub fn decode_entry(body: &Bytes) -> Result<(u64, Vec<Command>), DecodeError> {
    let (time_ms, commands) = decode_entry_filtered(body, |_| true)?;
    Ok((time_ms, commands.into_iter().map(|(_, command)| command).collect()))
}

/// Like [`decode_entry`], but decodes only the commands whose kind satisfies `filter`, and returns
/// each with its position in the entry.
pub fn decode_entry_filtered(
    body: &Bytes,
    filter: impl Fn(u8) -> bool,
) -> Result<(u64, Vec<(u64, Command)>), DecodeError> {
    let mut rest = body.clone();
    let truncated = || DecodeError("unexpected end of input".to_owned());
    if rest.len() < ENTRY_HEADER_BYTES {
        return Err(truncated());
    }
    let version = rest.get_u8();
    if version != VERSION {
        let text = format!(
            "unsupported format version {version} ({THIS_VERSION} supports {VERSION}); \
             run the release that wrote the entry"
        );
        return Err(DecodeError(text));
    }
    rest.advance(3);
    let count = rest.get_u32_le() as usize;
    let time_ms = rest.get_u64_le();
    rest.advance(16);
    let mut commands = Vec::with_capacity(count.min(COMMANDS_MAX));
    for ordinal in 0..count {
        if rest.len() < COMMAND_HEADER_BYTES {
            return Err(truncated());
        }
        let kind = rest.get_u8();
        rest.advance(3);
        let length = rest.get_u32_le() as usize;
        if rest.len() < length {
            return Err(truncated());
        }
        let offset = body.len() - rest.len();
        let body = rest.split_to(length);
        if filter(kind) {
            commands.push((ordinal as u64, decode(kind, body, offset)?));
        }
    }
    Ok((time_ms, commands))
}

fn message<M: Message + Default>(body: Bytes) -> Result<M, DecodeError> {
    M::decode(body).map_err(|error| DecodeError(error.to_string()))
}

fn decode(kind: u8, body: Bytes, offset: usize) -> Result<Command, DecodeError> {
    let end = offset + body.len();
    Ok(match kind {
        SEND => Command::Send(decode_send(body, offset)?),
        COMMIT => Command::Commit(decode_commit(body, offset)?),
        RELEASE => Command::Release(message(body)?),
        47 => Command::AcquireClaim(message(body)?),
        48 => Command::ReleaseClaim(message(body)?),
        49 => Command::TrimThrough(message(body)?),
        53 => Command::ExpireMessages(message(body)?),
        2 => Command::CreateTopic(message(body)?),
        3 => Command::DeleteTopic(message(body)?),
        4 => Command::CreateGroup(message(body)?),
        5 => Command::DeleteGroup(message(body)?),
        POP => Command::Pop(message(body)?),
        ACK => Command::Ack(message(body)?),
        CHANGE_INVISIBLE => Command::ChangeInvisible(message(body)?),
        DEAD_LETTER => Command::DeadLetter(message(body)?),
        RENEW => Command::Renew(message(body)?),
        11 => Command::ReleaseClient(message(body)?),
        12 => Command::Trim(message(body)?),
        13 => Command::SetOffsets(message(body)?),
        14 => Command::AddFilter(message(body)?),
        15 => Command::RemoveFilter(message(body)?),
        51 => Command::CreateSubscription(message(body)?),
        52 => Command::DeleteSubscription(message(body)?),
        FIRE_TIMERS => Command::FireTimers(message(body)?),
        17 => Command::Recall(message(body)?),
        END_TRANSACTION => Command::EndTransaction(message(body)?),
        REDRIVE => Command::Redrive(message(body)?),
        20 => Command::Discard(message(body)?),
        21 => Command::Relocate(decode_relocate(body, offset)?),
        22 => Command::UpdateTopic(message(body)?),
        23 => Command::UpdateGroup(message(body)?),
        24 => Command::CreateLiteTopics(message(body)?),
        25 => Command::SubscribeLite(message(body)?),
        26 => Command::ExpireLiteTopics(message(body)?),
        LOCK_QUEUES => Command::LockQueues(message(body)?),
        28 => Command::RecordBackup(message(body)?),
        29 => Command::PutUser(message(body)?),
        30 => Command::DeleteUser(message(body)?),
        31 => Command::ExportTopic(message(body)?),
        COMMIT_OFFSETS => Command::CommitOffsets(message(body)?),
        33 => Command::TrimQueues(message(body)?),
        34 => Command::UpdateManifest(message(body)?),
        35 => Command::SplitQueues(message(body)?),
        36 => Command::AcceptLoss(message(body)?),
        37 => Command::UpdateCatalog(message(body)?),
        38 => Command::UndeleteTopic(message(body)?),
        39 => Command::PurgeTopic(message(body)?),
        43 => Command::LoadRetries(message(body)?),
        40 => Command::CountChecks(message(body)?),
        41 => {
            let mut import: Box<wire::ImportTopic> = message(body)?;
            import.records_offset = (end - import.records.len()) as u32;
            Command::ImportTopic(import)
        }
        44 => {
            let mut append: wire::AppendMoved = message(body)?;
            append.records_offset = (end - append.records.len()) as u32;
            Command::AppendMoved(append)
        }
        50 => Command::Handover(message(body)?),
        42 => Command::Tick(message(body)?),
        other => {
            let text = format!(
                "command kind {other} is not known to {THIS_VERSION}; \
                 upgrade to the release that wrote the entry"
            );
            return Err(DecodeError(text));
        }
    })
}

#[cfg(test)]
mod tests;

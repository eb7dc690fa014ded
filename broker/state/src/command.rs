//! State machine commands and their encoding in the body of a log entry.
//!
//! One entry holds a batch of commands that were proposed at about the same time. All integers are
//! little-endian. `broker/state/FORMAT.md` also documents these layouts.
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
//! The highest bit of the number of messages marks a [`Prepared`] send. Each message ID is then preceded by the
//! record's CRC32C (4), by twice the length of its head plus 1 for a packed ID (LEB128), and by the CRC32C of a
//! head that is not empty (4).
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
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_raft_store::LogIndex;
pub use raftmq_raft_store::clock::Time;

use self::parts::{Parts, PartsBuilder};
use self::records::{
    decode_commit, decode_relocate, decode_send, encode_commit, encode_prepared_send,
    encode_relocate, encode_send,
};
use crate::Rules;

const VERSION: u8 = 6;
/// The name and version of this build, for error messages.
const THIS_VERSION: &str = concat!("raftmq ", env!("CARGO_PKG_VERSION"));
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

/// Defines [`Command`] with its encoding. Each row has the number of a kind in the log, optionally a constant for that
/// number, and the variant. It may end with these clauses:
///
/// - `with`: the functions that encode and decode a body that is not a plain protobuf message.
/// - `changes`: an estimate of the changes that applying the command makes. The default is 1.
macro_rules! commands {
    ($(
        $kind:literal $(as $constant:ident)? => $variant:ident($body:ty) $(with ($encode:ident, $decode:ident))?
        $(, changes |$argument:pat_param| $changes:expr)?;
    )+) => {
        $($(
            #[doc = concat!("The kind of [`Command::", stringify!($variant), "`].")]
            pub const $constant: u8 = $kind;
        )?)+

        /// A state change that the leader has decided on and replicates through the log.
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs, reason = "command.proto documents the message of each variant")]
        pub enum Command {
            $($variant($body),)+
        }

        /// Encodes a command for a log entry.
        pub fn encode(command: &Command) -> EncodedCommand {
            let (kind, body) = match command {
                $(Command::$variant(body) => ($kind, first!($($encode,)? encode_message)(body)),)+
            };
            EncodedCommand { kind, body, changes: estimate_changes(command) }
        }

        /// Decodes the body of a command, which starts at `offset` in its entry.
        fn decode(kind: u8, body: Bytes, offset: usize) -> Result<Command, DecodeError> {
            match kind {
                $($kind => first!($($decode,)? decode_message)(body, offset).map(Command::$variant),)+
                other => Err(DecodeError(format!(
                    "command kind {other} is not known to {THIS_VERSION}; upgrade to the release that wrote the entry"
                ))),
            }
        }

        fn estimate_changes(command: &Command) -> usize {
            match command {
                $(Command::$variant(_body) => first!($({ let $argument = _body; $changes },)? 1),)+
            }
        }
    };
}

/// Expands to its first argument, so that an optional clause can precede its default.
macro_rules! first {
    ($first:expr $(, $default:expr)?) => {
        $first
    };
}

commands! {
    1 as SEND => Send(Send) with (encode_send, decode_send), changes |send| send.messages.len();
    2 => CreateTopic(wire::CreateTopic), changes |create| 1 + create.consumers.len() * create.queue_count as usize;
    3 => DeleteTopic(wire::DeleteTopic), changes |_| DELETION_CHANGES;
    4 => CreateGroup(wire::CreateGroup);
    5 => DeleteGroup(wire::DeleteGroup), changes |_| DELETION_CHANGES;
    6 as POP => Pop(wire::Pop), changes |pop| pop.queues.iter().map(popped_count).sum();
    7 as ACK => Ack(wire::Ack);
    8 as CHANGE_INVISIBLE => ChangeInvisible(wire::ChangeInvisible);
    9 as DEAD_LETTER => DeadLetter(wire::DeadLetter);
    10 as RENEW => Renew(wire::Renew), changes |renew| renew.receipts.len() + renew.abandoned.len();
    11 => ReleaseClient(wire::ReleaseClient);
    12 => Trim(wire::Trim), changes |_| CHANGES_MAX;
    13 => SetOffsets(wire::SetOffsets), changes |set| set.queues.len();
    14 => AddFilter(wire::AddFilter);
    15 => RemoveFilter(wire::RemoveFilter);
    16 as FIRE_TIMERS => FireTimers(wire::FireTimers), changes |fire| fire.count as usize + fire.turns.len();
    17 => Recall(wire::Recall);
    18 as END_TRANSACTION => EndTransaction(wire::EndTransaction);
    // Each message is removed from one queue and appended to another.
    19 as REDRIVE => Redrive(wire::Redrive), changes |redrive| 2 * redrive.messages.len();
    20 => Discard(wire::Discard), changes |discard| discard.messages.len();
    21 => Relocate(Relocate) with (encode_relocate, decode_relocate), changes |relocate| relocate.records.len();
    22 => UpdateTopic(wire::UpdateTopic), changes |update| update.queue_count.map_or(1, |_| CHANGES_MAX);
    23 => UpdateGroup(wire::UpdateGroup);
    24 => CreateLiteTopics(wire::CreateLiteTopics), changes |create| create.names.len();
    25 => SubscribeLite(wire::SubscribeLite), changes |subscribe| subscribe.added.len() + subscribe.removed.len();
    26 => ExpireLiteTopics(wire::ExpireLiteTopics), changes |_| CHANGES_MAX;
    27 as LOCK_QUEUES => LockQueues(wire::LockQueues), changes |lock| lock.queues.len();
    28 => RecordBackup(wire::RecordBackup);
    29 => PutUser(wire::PutUser);
    30 => DeleteUser(wire::DeleteUser);
    31 => ExportTopic(wire::ExportTopic), changes |_| CHANGES_MAX;
    32 as COMMIT_OFFSETS => CommitOffsets(wire::CommitOffsets), changes |commit| commit.queues.len();
    33 => TrimQueues(wire::TrimQueues), changes |_| CHANGES_MAX;
    34 => UpdateManifest(wire::UpdateManifest);
    35 => SplitQueues(wire::SplitQueues), changes |_| CHANGES_MAX;
    // This command takes effect only as the first of its entry, so it is charged more than an entry's limit.
    36 => AcceptLoss(wire::AcceptLoss), changes |_| COMMANDS_MAX;
    37 => UpdateCatalog(Box<wire::UpdateCatalog>), changes |update| update.entries.len() + update.effects.iter().map(effect_changes).sum::<usize>();
    38 => UndeleteTopic(wire::UndeleteTopic), changes |_| CHANGES_MAX;
    39 => PurgeTopic(wire::PurgeTopic), changes |_| DELETION_CHANGES;
    40 => CountChecks(wire::CountChecks), changes |count| count.transactions.len();
    41 => ImportTopic(Box<wire::ImportTopic>) with (encode_message, decode_import), changes |_| CHANGES_MAX;
    42 => Tick(wire::Tick);
    43 => LoadRetries(wire::LoadRetries), changes |load| load.count as usize;
    44 => AppendMoved(wire::AppendMoved) with (encode_message, decode_append), changes |_| CHANGES_MAX;
    45 as COMMIT => Commit(Commit) with (encode_commit, decode_commit), changes |commit| commit.changes();
    46 as RELEASE => Release(wire::Release), changes |release| release.unprocessed.len() + release.failed.len();
    47 => AcquireClaim(Box<wire::AcquireClaim>);
    48 => ReleaseClaim(wire::ReleaseClaim), changes |_| DELETION_CHANGES;
    49 => TrimThrough(wire::TrimThrough), changes |_| CHANGES_MAX;
    50 => Handover(wire::Handover), changes |_| CHANGES_MAX;
    51 => CreateSubscription(wire::CreateSubscription), changes |_| CHANGES_MAX;
    52 => DeleteSubscription(wire::DeleteSubscription), changes |_| CHANGES_MAX;
    53 => ExpireMessages(wire::ExpireMessages), changes |_| CHANGES_MAX;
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
    /// See [`crate::IndexEntry::expires_at`].
    pub expires_at: WallTime,
    /// The encoded message.
    pub record: Bytes,
    /// The byte offset of the record in the entry body. Only set by decoding.
    pub record_offset: u32,
    /// What the proposer has computed for the replicas. Only set by decoding.
    pub prepared: Option<Prepared>,
}

/// The results that each replica would otherwise compute for a message, on the one thread that applies entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// The CRC32C of the record.
    pub crc32c: u32,
    /// See [`crate::IndexEntry::head`].
    pub head: Option<crate::RecordHead>,
    /// Whether [`NewMessage::message_id`] has the bytes that the hexadecimal ID stands for, as the index does.
    pub is_id_packed: bool,
}

/// Like [`encode`], but prepares the messages of a send if all replicas with these `rules` can read that.
pub fn encode_for(command: &Command, rules: &Rules) -> EncodedCommand {
    match command {
        Command::Send(send) if rules.has_prepared_sends => EncodedCommand {
            kind: SEND,
            body: encode_prepared_send(send),
            changes: estimate_changes(command),
        },
        _ => encode(command),
    }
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
        if self.kind == POP { decode_message(self.body.to_bytes(), 0).ok() } else { None }
    }

    /// Returns the feature level that introduced this kind of command.
    pub fn feature_level(&self) -> u32 {
        Rules::first_level_with(self.kind)
    }
}

fn popped_count(queue: &wire::QueuePop) -> usize {
    // Messages without a message group are stored as ranges, which costs a fraction.
    let grouped = queue.held_message_groups.iter().filter(|hash| **hash != 0).count();
    let new = queue.taken.len() + grouped + queue.held.len().saturating_sub(grouped).div_ceil(16);
    new + queue.again.len() + queue.reread.len() + queue.dropped.len()
}

impl Commit {
    fn changes(&self) -> usize {
        let sent: usize = self.sends.iter().map(|send| send.messages.len()).sum();
        self.header.receipts.len() + self.header.outbox.len() + sent
    }
}

/// Estimates the work of applying one effect of a catalog update, as a number of changes.
pub fn effect_changes(effect: &wire::CatalogEffect) -> usize {
    Command::from_effect(effect.clone()).map_or(0, |command| estimate_changes(&command))
}

/// Builds an entry body of the current feature level from the leader's timestamp and encoded commands.
///
/// # Panics
/// Panics if there are more than [`COMMANDS_MAX`] commands.
pub fn encode_entry(time: Time, commands: &[EncodedCommand]) -> Bytes {
    encode_entry_parts(time, Rules::CURRENT, commands).concat().into()
}

/// Like [`encode_entry`], but returns the body in parts, which share the memory of large records.
/// Every replica applies the commands with `rules`.
pub fn encode_entry_parts(time: Time, rules: &Rules, commands: &[EncodedCommand]) -> Vec<Bytes> {
    assert!(commands.len() <= COMMANDS_MAX, "too many commands in one entry: {}", commands.len());
    let header_bytes = ENTRY_HEADER_BYTES + commands.len() * COMMAND_HEADER_BYTES;
    let mut parts =
        PartsBuilder::new(header_bytes, commands.iter().flat_map(|command| command.body.iter()));
    let header = &mut parts.buffer;
    header.put_u8(VERSION);
    header.put_slice(&[(rules.level - 1) as u8, 0, 0]);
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

/// The header of an entry body.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Header {
    /// The rules of the entry's feature level.
    pub rules: &'static Rules,
    /// The leader's timestamp.
    pub time: Time,
    command_count: usize,
}

impl Header {
    /// Decodes the header of an entry body, without its commands.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the body is truncated, or if another release has written it.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut rest = body.get(..ENTRY_HEADER_BYTES).ok_or_else(truncated)?;
        let version = rest.get_u8();
        if version != VERSION {
            return Err(DecodeError(format!(
                "unsupported format version {version} ({THIS_VERSION} supports {VERSION}); \
                 run the release that wrote the entry"
            )));
        }
        let level = u32::from(rest.get_u8()) + 1;
        let rules = Rules::of(level).ok_or_else(|| {
            DecodeError(format!(
                "unsupported feature level {level} ({THIS_VERSION} supports up to {}); \
                 upgrade to the release that wrote the entry",
                Rules::CURRENT.level
            ))
        })?;
        rest.advance(2);
        let command_count = rest.get_u32_le() as usize;
        let time = Time {
            log_ms: LogTime(rest.get_u64_le()),
            offset_ms: rest.get_i64_le(),
            downtime_ms: rest.get_u64_le(),
        };
        Ok(Self { rules, time, command_count })
    }
}

fn truncated() -> DecodeError {
    DecodeError("unexpected end of input".to_owned())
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

/// Decodes an entry body into its header and its commands.
///
/// # Errors
/// Returns [`DecodeError`] if the body is truncated or malformed, or uses a format version or
/// command kind that this build does not support.
pub fn decode_entry(body: &Bytes) -> Result<(Header, Vec<Command>), DecodeError> {
    let (header, commands) = decode_entry_filtered(body, |_| true)?;
    Ok((header, commands.into_iter().map(|(_, command)| command).collect()))
}

/// Like [`decode_entry`], but decodes only the commands whose kind satisfies `filter`, and returns
/// each with its position in the entry.
pub fn decode_entry_filtered(
    body: &Bytes,
    filter: impl Fn(u8) -> bool,
) -> Result<(Header, Vec<(u64, Command)>), DecodeError> {
    let header = Header::decode(body)?;
    let count = header.command_count;
    let mut rest = body.slice(ENTRY_HEADER_BYTES..);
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
    Ok((header, commands))
}

fn encode_message(message: &impl Message) -> Parts {
    message.encode_to_vec().into()
}

fn decode_message<M: Message + Default>(body: Bytes, _offset: usize) -> Result<M, DecodeError> {
    M::decode(body).map_err(|error| DecodeError(error.to_string()))
}

fn decode_import(body: Bytes, offset: usize) -> Result<Box<wire::ImportTopic>, DecodeError> {
    let end = offset + body.len();
    let mut import: Box<wire::ImportTopic> = decode_message(body, offset)?;
    import.records_offset = (end - import.records.len()) as u32;
    Ok(import)
}

fn decode_append(body: Bytes, offset: usize) -> Result<wire::AppendMoved, DecodeError> {
    let end = offset + body.len();
    let mut append: wire::AppendMoved = decode_message(body, offset)?;
    append.records_offset = (end - append.records.len()) as u32;
    Ok(append)
}

#[cfg(test)]
mod tests;

//! The moves in which this broker group is the source or the target
//! (`DESIGN.md#moves`), and the reads with which a source exports a topic.
//!
//! # Invariants
//!
//! - A fenced topic gets no new message, delivery or timer, and its timers do not fire.
//! - Clients do not see the incoming queues of a topic. A topic with no other queues has no name.
//! - An unfinished export or import exists only while the catalog lists its move.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use raftmq_proto::ids::{GroupId, GroupTopic, QueueOffset, TopicId};
use raftmq_proto::raftmq::moved_consumer_row::Value;
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_raft_store::state::StateStore;

use crate::claims::Field;
use crate::keys::{self, table};
use crate::{IndexEntry, Queue, State, decode};

/// The maximum number of queues that a topic has in one broker group, which routes can represent.
pub const QUEUES_MAX: u32 = 1024;
/// The suffix that a quarantined copy adds to the name of its topic.
pub const QUARANTINE_SUFFIX: &str = "-quarantined";

/// The tables of a consumer group's state from which the others are derived, in key order.
const CONSUMER_TABLES: [u8; 8] = [
    table::CURSOR,
    table::INFLIGHT,
    table::SUBSCRIPTIONS,
    table::LITE_SUBSCRIPTION,
    table::LOCK,
    table::BLOCKED,
    table::RETRY,
    table::SKIPPED,
];

/// The records of the moves, by topic name.
#[derive(Debug, Default)]
pub struct Moves {
    exports: BTreeMap<String, wire::ExportTopic>,
    /// The keys of `exports`, by the ID that each topic has had.
    exported_names: BTreeMap<TopicId, String>,
    /// The keys of the exports that are not complete.
    fenced: BTreeSet<String>,
    imports: BTreeMap<String, wire::ImportRecord>,
}

/// The part that a topic of this broker group plays in a move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MoveRole {
    /// No move restricts the topic.
    #[default]
    None,
    /// The topic is fenced.
    Source(MovePhase),
    /// The topic is receiving queues.
    Target(MovePhase),
}

impl MoveRole {
    /// Returns whether the topic is leaving this broker group, and accepts no sends.
    pub fn is_fenced(self) -> bool {
        matches!(self, Self::Source(_))
    }

    /// Returns whether a trim could change a consumer state that is being copied.
    pub(crate) fn is_switching_over(self) -> bool {
        matches!(
            self,
            Self::Source(MovePhase::Fenced | MovePhase::Writable)
                | Self::Target(MovePhase::Writable)
        )
    }

    /// Returns whether consumers must not change their state in the topic.
    pub fn holds_consumers(self) -> bool {
        matches!(self, Self::Source(_) | Self::Target(MovePhase::Writable))
    }
}

impl Moves {
    /// Returns the record of a topic that is fenced or has moved away.
    pub fn export(&self, topic: &str) -> Option<&wire::ExportTopic> {
        self.exports.get(topic)
    }

    /// Returns the phase of a move out of this broker group, or `None` while it can be cancelled.
    pub fn committed_phase(&self, topic: &str, move_id: u64) -> Option<MovePhase> {
        let export = self.export(topic).filter(|export| export.move_id == move_id);
        export.map(wire::ExportTopic::phase)
    }

    /// Returns the name of the topic that has had this ID, if it is fenced or has moved away.
    pub fn exported_name(&self, topic_id: TopicId) -> Option<&String> {
        self.exported_names.get(&topic_id)
    }

    /// Iterates over the names of the fenced topics.
    pub fn fenced(&self) -> impl Iterator<Item = &String> {
        self.fenced.iter()
    }

    /// Returns the record of a topic that is moving to this broker group.
    pub fn import(&self, topic: &str) -> Option<&wire::ImportRecord> {
        self.imports.get(topic)
    }

    /// Iterates over the imports whose queues are not open yet.
    pub fn copies(&self) -> impl Iterator<Item = &wire::ImportRecord> {
        self.imports.values().filter(|import| import.phase() == MovePhase::Copying)
    }

    /// Returns whether any move is copying the state of consumers.
    pub fn is_switching_over(&self) -> bool {
        let mut exports = self.fenced.iter().map(|topic| &self.exports[topic]);
        exports.any(|export| export.phase() < MovePhase::Readable)
            || self.imports.values().any(|import| import.phase() == MovePhase::Writable)
    }
}

impl State {
    /// Returns the part that a topic plays in a move.
    pub fn move_role(&self, topic_id: TopicId) -> MoveRole {
        self.topics.get(&topic_id).map_or(MoveRole::None, |topic| topic.move_role)
    }

    /// Returns the commands that recreate the leases and the ephemeral consumer groups of a topic's
    /// broadcasting clients in another broker group.
    pub fn client_leases(&self, topic_id: TopicId) -> Vec<wire::AcquireClaim> {
        let leases = self.consumer_states.ids_for_topic(topic_id).filter_map(|ids| {
            let group = self.groups.get(&ids.group)?;
            let claim = self.claims.get(self.claims.first(Field::Group, &group.name)?)?;
            (!claim.renewed_by.is_empty()).then(|| wire::AcquireClaim {
                claim: Some(claim.clone()),
                group_settings: Some(group.settings().clone()),
                topic_settings: None,
            })
        });
        leases.collect()
    }

    /// Returns whether the catalog lists this broker group as the source of the topic's running move.
    pub(crate) fn is_moving_away(&self, topic_id: TopicId) -> bool {
        let topic = self.topics.get(&topic_id);
        let running = topic.and_then(|topic| self.catalog.running_move(&topic.record.name));
        running.is_some_and(|running| running.source_member_id == self.catalog.local_member_id)
    }

    fn set_move_role(&mut self, topic_id: u32, role: MoveRole) {
        if let Some(topic) = self.topics.get_mut(&TopicId(topic_id)) {
            topic.move_role = role;
        }
    }

    pub(crate) fn insert_export(&mut self, export: wire::ExportTopic) {
        self.remove_export(&export.topic);
        self.set_move_role(export.topic_id, MoveRole::Source(export.phase()));
        if export.phase() != MovePhase::Complete {
            self.moves.fenced.insert(export.topic.clone());
        }
        self.moves.exported_names.insert(TopicId(export.topic_id), export.topic.clone());
        self.moves.exports.insert(export.topic.clone(), export);
    }

    pub(crate) fn remove_export(&mut self, topic: &str) -> Option<wire::ExportTopic> {
        let export = self.moves.exports.remove(topic)?;
        self.moves.fenced.remove(topic);
        self.moves.exported_names.remove(&TopicId(export.topic_id));
        self.set_move_role(export.topic_id, MoveRole::None);
        Some(export)
    }

    pub(crate) fn insert_import(&mut self, import: wire::ImportRecord) {
        if let Some(topic) = self.topics.get_mut(&TopicId(import.topic_id)) {
            topic.move_role = MoveRole::Target(import.phase());
            if import.phase() == MovePhase::Copying {
                let count = import.source.as_ref().map_or(0, |source| source.queue_count);
                topic.incoming.resize(count as usize, Queue::new(&topic.record));
            }
        }
        self.moves.imports.insert(import.topic.clone(), import);
    }

    pub(crate) fn remove_import(&mut self, topic: &str) -> Option<wire::ImportRecord> {
        let import = self.moves.imports.remove(topic)?;
        self.set_move_role(import.topic_id, MoveRole::None);
        Some(import)
    }
}

/// Returns the ID of the step of an import that follows `step_id`. The source can therefore send a step
/// before the target has applied its predecessor.
pub fn next_step_id(step_id: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&step_id.to_le_bytes())
}

/// Returns the hash under which the key index lists a moved delayed message by its old recall handle.
pub fn recall_hash(topic_id: TopicId, timer: &wire::Timer) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&keys::timer_key(timer), topic_id.get().into())
}

/// A delayed or half message.
#[derive(Debug)]
pub struct PendingMessage {
    /// The timer of its delivery or of its next transaction check.
    pub timer: wire::Timer,
    /// The location of its record.
    pub entry: IndexEntry,
    /// The fields that are not derived from `entry` or from the record.
    pub message: wire::MovedMessage,
}

/// Consecutive rows of a topic in the state store.
#[derive(Debug, Default)]
pub struct Page {
    /// The rows of the consumer groups.
    pub consumer_rows: Vec<wire::MovedConsumerRow>,
    /// The delayed or half messages.
    pub pending: Vec<PendingMessage>,
    /// The key at which the next page starts, or `None` if this is the last one.
    pub next: Option<Vec<u8>>,
    bytes: usize,
}

impl Page {
    const ROWS_MAX: usize = crate::command::CHANGES_MAX;
    const BYTES_MAX: usize = 1 << 20;

    /// Reads the half messages of a topic and the state of its consumer `groups`, from the key
    /// `from` on. Blocks on the state store.
    pub fn of_consumers(
        store: &StateStore,
        topic_id: TopicId,
        groups: &BTreeMap<GroupId, String>,
        from: &[u8],
    ) -> Self {
        let mut prefixes = BTreeSet::from([keys::key(table::HALF_MESSAGE, topic_id)]);
        for group_id in groups.keys() {
            let ids = GroupTopic::new(*group_id, topic_id);
            prefixes.extend(CONSUMER_TABLES.map(|table| keys::key(table, ids)));
        }
        let mut page = Self::default();
        for prefix in prefixes {
            page.scan(store, from.max(&prefix)..&keys::prefix_end(&prefix), |page, key, value| {
                if keys::table_of(key) == table::HALF_MESSAGE {
                    page.push(half_message(
                        keys::HalfMessageKey::decode(key).transaction_id,
                        decode(value),
                    ));
                } else if keys::table_of(key) == table::SKIPPED {
                    page.push_skipped(&groups[&keys::group_topic(key).group], key, value, from);
                } else {
                    let group = &groups[&keys::group_topic(key).group];
                    page.bytes += value.len();
                    page.consumer_rows.push(consumer_row(group, key, value));
                }
            });
        }
        page
    }

    /// Reads the delayed messages of a topic from the key `from` on. Blocks on the state store.
    pub fn of_delayed(store: &StateStore, topic_id: TopicId, from: &[u8]) -> Self {
        let end = keys::timer_key(&wire::Timer { due_ms: u64::MAX, ..Default::default() });
        let mut page = Self::default();
        page.scan(store, from.max(&[table::TIMER])..&end, |page, key, value| {
            let (record, entry) = crate::decode_timer_record(value);
            if record.topic_id() != topic_id || record.check || record.newest.is_some() {
                return;
            }
            let timer = keys::timer(key);
            let mut message = wire::MovedMessage {
                queue_id: record.queue_id,
                due_ms: timer.due_ms,
                message_id: record.message_id,
                key_hashes: record.key_hashes,
                ..Default::default()
            };
            message.key_hashes.push(recall_hash(topic_id, &timer));
            page.push(PendingMessage { timer, entry, message });
        });
        page
    }

    /// Calls `add` for each row in `range` until the page is full.
    fn scan(
        &mut self,
        store: &StateStore,
        range: Range<&[u8]>,
        add: impl Fn(&mut Self, &[u8], &[u8]),
    ) {
        if self.next.is_some() || range.is_empty() {
            return;
        }
        store.scan(range.start, range.end, |key, value| {
            let count = self.consumer_rows.len() + self.pending.len();
            if count >= Self::ROWS_MAX || self.bytes >= Self::BYTES_MAX {
                self.next = Some(key.to_vec());
                return false;
            }
            add(self, key, value);
            self.next.is_none()
        });
    }

    /// Adds a deferred delivery for each offset of a skipped range, which a target at any feature level
    /// can store. The page that starts at the key `from` may continue within the range.
    fn push_skipped(&mut self, group: &str, key: &[u8], value: &[u8], from: &[u8]) {
        let ids = keys::group_topic(key);
        let queue_id = keys::consumer_queue(key);
        let mut range = keys::skipped_range(key, value);
        if from.starts_with(&keys::key(table::SKIPPED, (ids, queue_id))) {
            range.start = range.start.max(keys::delivery_offset(from));
        }
        for offset in QueueOffset::range(range) {
            if self.consumer_rows.len() >= Self::ROWS_MAX {
                self.next = Some(keys::skipped_key(ids, queue_id, offset));
                return;
            }
            self.consumer_rows.push(wire::MovedConsumerRow {
                consumer_group: group.to_owned(),
                queue_id: queue_id.get(),
                offset: offset.get(),
                value: Some(Value::Delivery(wire::InflightRecord::default())),
            });
        }
    }

    fn push(&mut self, pending: PendingMessage) {
        self.bytes += pending.entry.length as usize;
        self.pending.push(pending);
    }
}

fn half_message(transaction_id: &[u8], half: wire::HalfMessageRecord) -> PendingMessage {
    let timer = half.timer.unwrap_or_default();
    let message = wire::MovedMessage {
        queue_id: half.queue_id,
        due_ms: timer.due_ms,
        message_id: transaction_id.to_vec().into(),
        key_hashes: half.key_hashes,
        is_transactional: true,
        checks: half.checks,
        is_expired: half.is_expired,
        ..Default::default()
    };
    PendingMessage { timer, entry: IndexEntry::decode(&half.entry), message }
}

/// Converts a row of one of the [`CONSUMER_TABLES`], whose layouts `keys` describes.
fn consumer_row(group: &str, key: &[u8], value: &[u8]) -> wire::MovedConsumerRow {
    let table = keys::table_of(key);
    let (offset, value) = match table {
        table::CURSOR => (keys::u64_at(value, 0), Value::Cursor(value.get(40) == Some(&1))),
        table::INFLIGHT => (keys::delivery_offset(key).get(), Value::Delivery(decode(value))),
        table::RETRY => (keys::delivery_offset(key).get(), Value::WaitingRetry(decode(value))),
        table::BLOCKED => {
            (keys::blocked_key_offset(key).get(), Value::Blocked(keys::blocked_key_hash(key)))
        }
        table::SUBSCRIPTIONS => (0, Value::Subscriptions(decode(value))),
        table::LOCK => (0, Value::Lock(decode(value))),
        table::LITE_SUBSCRIPTION => {
            (0, Value::LiteSubscriber(keys::lite_subscriber(key).into_owned()))
        }
        other => unreachable!("table {other} holds no consumer state"),
    };
    wire::MovedConsumerRow {
        consumer_group: group.to_owned(),
        queue_id: if table == table::SUBSCRIPTIONS { 0 } else { keys::consumer_queue(key).get() },
        offset,
        value: Some(value),
    }
}

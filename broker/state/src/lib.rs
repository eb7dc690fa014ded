//! The replicated state machine of a broker group: topics, queue indexes, consumer groups,
//! in-flight messages, timers, transactions and users.
//!
//! The leader makes every decision that depends on a clock or on clients, and proposes it as a
//! [`command::Command`]. On each replica, [`Applier`] applies the committed commands in log order
//! and returns a [`CommandReply`] for each. Message bodies stay in the commit log; a queue is a
//! sequence of [`IndexEntry`] values that point into the log. A *trim* is the command with which
//! retention removes old messages from the front of queues. A *lite topic* is a named queue of a
//! parent topic that is created on first use.
//!
//! The state store (RocksDB) persists the state. [`State`] caches the small parts that every
//! request needs, and is loaded from the store at startup. Queue indexes, message IDs, timers and
//! half messages are read from the store. [`View`] exposes both parts to tests and tools.
//!
//! # Invariants
//!
//! - Only [`Applier`] modifies the state.
//! - The same commands produce the same state on every replica. The only clock is the leader's
//!   timestamp in each log entry. A few in-memory indexes and caches may differ between replicas,
//!   but never affect the result of a command.
//! - A log entry is applied with the [`Rules`] of its own feature level, in every later release too.
//! - Topic IDs and consumer group IDs are never reused, except for ephemeral ones.
//!
//! # Locking
//!
//! [`SharedState`] wraps [`State`] in a read-write lock. The applier holds the write lock for one
//! log entry and writes to the store before it unlocks, so memory is never ahead of the store. A
//! slow reader stalls the applier, so readers must keep their critical sections short.

pub mod acl;
mod apply;
pub mod catalog;
pub mod claims;
pub mod command;
mod consumer_state;
mod consumer_states;
mod counter;
mod deleted_topics;
mod delivery;
mod index_cache;
pub mod key_index;
mod keys;
mod lite;
pub mod liveness;
mod lookup_table;
pub mod moves;
pub mod outbox;
mod pop_reader;
mod proposal;
mod queries;
mod queue_index;
pub mod retention;
mod route_changes;
mod rules;
mod shared;
mod skipped;
mod splits;
pub mod teams;
mod time;
mod topic;
mod view;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use prost::Message;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;

use self::acl::AccessControl;
pub use self::apply::{
    Applier, ApplyError, CommandReply, FiredTimers, PinHint, Popped, RELEASE_BATCH_MAX,
    RETRY_DELAY_MIN_MS, Restore, Sent, TransactionCheck, TrimBudget, TrimCandidate, WakeFn,
    has_expired_messages, prefetch_candidates, trim_candidates,
};
use self::catalog::Catalog;
pub use self::consumer_state::{ConsumerState, CursorReset, QueueCursor, RENEWAL_LEAD_MS};
pub use self::consumer_states::{ConsumerStates, Counts};
pub use self::counter::MessageCounter;
pub use self::delivery::{Audience, Delivery, Inflight, PopContext, RENEWAL_MS, Renewal};
pub use self::index_cache::TailIndexCache;
use self::keys::table;
pub use self::lite::{
    EMPTY_LITE_TOPIC_TTL_MS, FIRST_LITE_QUEUE_ID, LITE_SUBSCRIPTIONS_DEFAULT, LiteTopic,
    LiteTopics, WILDCARD_SUBSCRIBER, is_lite, lite_subscriptions_max, lite_topics_max,
};
use self::lookup_table::{Kind, LookupTable};
use self::moves::{MoveRole, Moves};
pub use self::pop_reader::{Assignee, Candidate, CursorSnapshot, DeliveryStatus, Lane, PopReader};
pub use self::proposal::{Completion, Decision, Proposal};
use self::queries::decode_timer_record;
pub use self::queries::{
    blocked_offsets, count_blocked_before, count_messages, half_messages, losses, offset_at,
    requeued_in, search_queue, timer, timers_from, timers_in_log, timers_starting_at,
    waiting_retries,
};
pub use self::queue_index::{
    IndexEntry, RecordHead, first_index_entry, index_entries, index_entry, resident_index_entries,
};
pub use self::route_changes::RouteChanges;
pub use self::rules::Rules;
pub use self::shared::{LONG_READS, SharedState, StateGuard};
pub use self::skipped::SkippedRanges;
pub use self::splits::Splits;
pub use self::time::{ClockHistory, NextDue, TimeScale};
pub use self::topic::{Queue, QueueHead, Topic};
pub use self::view::{ConsumerStateView, LiteView, QueueCursorView, QueueView, View};

/// The time for which the broker deduplicates sends by message ID. It affects the result of a send,
/// so it must be equal on all replicas.
pub const DEDUP_WINDOW_MS: u64 = 600_000;
/// The number of newer message IDs after which an ID may leave the deduplication window early. It covers
/// the whole window at 20,000 messages per second, and limits the Bloom filters of message IDs to 40 MiB.
const DEDUP_WINDOW_IDS: usize = 12_000_000;

/// The time for which the outcome of an ended transaction is retained. It affects the reply to a
/// duplicate commit or rollback, so it must be equal on all replicas.
pub const TRANSACTION_OUTCOME_TTL_MS: u64 = 24 * 3_600_000;

/// The time after its last check at which `expire_unconsumed` rolls a half message back.
pub const EXPIRED_HALF_MESSAGE_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// The minimum time for which a compacted topic retains a tombstone. It affects the contents of the topic, so it must be equal on all replicas.
pub const TOMBSTONE_TTL_MS: u64 = 72 * 3_600_000;

/// The time for which a deleted topic can be restored before the leader purges it.
pub const DELETED_TOPIC_TTL_MS: u64 = 24 * 3_600_000;

/// The offset reported for a delayed message or half message that is not enqueued yet.
pub const NO_OFFSET: QueueOffset = QueueOffset::MAX;

/// The maximum number of queues that [`State::oldest_message_at`] scans under the state lock.
const OLDEST_QUEUES_SCAN_MAX: usize = 1000;
/// The number of index blocks to read sequentially before seeking instead. Reading this many costs
/// about as much as one seek.
const SEQUENTIAL_BLOCKS_MAX: usize = 4;

/// The in-memory part of the replicated state.
#[derive(Debug, Default)]
pub struct State {
    /// The topics by ID, excluding deleted ones.
    pub topics: BTreeMap<TopicId, Topic>,
    topic_ids: BTreeMap<String, TopicId>,
    /// Deleted topics that can still be restored, by ID. Their data stays in the state store.
    /// Retention skips them, so their queues may start with messages that are no longer in the log;
    /// restoring a topic trims those messages.
    pub deleted_topics: BTreeMap<TopicId, Topic>,
    deleted_index: deleted_topics::DeletedIndex,
    /// Queues of topics with per-topic retention, ordered by a lower bound on the expiry of their
    /// first message: (log time, topic ID, queue ID). May differ between replicas.
    expiring: BTreeSet<(LogTime, TopicId, QueueId)>,
    /// Queues that a trim has moved out of `expiring` because their expiry had passed, and that
    /// remain to be trimmed. They are ordered by ID, so that all replicas trim in the same order.
    overdue: BTreeSet<TopicQueue>,

    /// The consumer groups by ID.
    pub groups: BTreeMap<GroupId, wire::GroupRecord>,
    group_ids: BTreeMap<String, GroupId>,
    /// Users and their policies. Copied on write, so that readers can keep a snapshot.
    pub acl: Arc<AccessControl>,
    /// This broker group's copy of the cluster's catalog.
    pub catalog: Catalog,
    /// The topics whose routes have recently changed.
    pub route_changes: RouteChanges,
    /// The moves of topics from and to this broker group.
    pub moves: Moves,
    /// The leases of the nodes, and the claims of their clients.
    pub claims: claims::Claims,
    /// The progress of every consumer group in every topic.
    pub consumer_states: ConsumerStates,
    /// All queues that retention may trim, ordered by a lower bound on the log index that enqueued
    /// their first message: (log index, topic ID, queue ID). May differ between replicas.
    queues_by_age: BTreeSet<(LogIndex, TopicId, QueueId)>,
    /// The newest index entries, which can be read without accessing the state store.
    pub index_cache: TailIndexCache,
    /// The in-memory parts of the indexes that find messages by message ID and by key.
    message_id_index: LookupTable,
    key_index: LookupTable,
    idempotency_keys: LookupTable,
    /// The log time at which the last trimmed segment was closed.
    trimmed_until: LogTime,
    next_topic_id: TopicId,
    next_group_id: GroupId,
    /// The most recently assigned lite topic queue ID across all parent topics, or 0 if none.
    last_lite_id: QueueId,
    /// The log time of the last applied entry, in milliseconds. Never decreases.
    pub log_time: LogTime,
    /// The rules of the last applied entry. They are not stored, because applying sets them first.
    rules: &'static Rules,
    /// Converts between log time and wall time.
    pub clock: Arc<ClockHistory>,
    /// The number of messages sent by producers, as of `log_time`.
    messages_in: MessageCounter,
    /// The number of messages delivered to consumers, as of `log_time`.
    messages_out: MessageCounter,
    /// The log index of the last change to a topic, a consumer group or the catalog.
    pub revision: u64,
    /// No message needs the log before this index.
    pub trimmed_before: LogIndex,
    /// A lower bound on the Unix time in seconds at which the time to live of a message ends, if any does.
    pub next_expiry_s: Option<u64>,
    /// Lower bounds on the due times of the timers.
    pub next_due: NextDue,
    /// The last restore or recovery, if there was one.
    pub restore: Option<Restore>,
    /// The most recently recorded complete backup.
    pub backup: wire::RecordBackup,
    /// The sends of committed transactions to other broker groups.
    pub outbox: outbox::Outbox,
    /// Other broker groups have confirmed all data that this broker group has handed over to them
    /// before it applied any entry after this index. A backup of the cluster must begin later.
    pub handover_index: u64,
    /// The number of messages removed since the broker group was created because an operator
    /// accepted the loss of their log entries.
    pub lost_messages: u64,
    /// The topics whose records may list foreign redrives.
    redriven_topics: BTreeSet<TopicId>,
    /// Purged topics whose lite topics are still listed in `queues_by_age`. These are removed in
    /// batches, so each topic is paired with the queue ID at which its next batch starts.
    purged_lite_parents: Vec<(Topic, QueueId)>,
    /// Deleted values that are expensive to drop. The applier drops them after it releases the
    /// lock.
    pending_drops: Vec<Box<dyn Any + Send + Sync>>,
}

impl State {
    /// Returns the topic with this name.
    pub fn topic(&self, name: &str) -> Option<&Topic> {
        self.topics.get(self.topic_ids.get(name)?)
    }

    /// Iterates over the topics whose names start with `prefix`, without visiting the others.
    pub fn topics_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &Topic> {
        let from_prefix = self.topic_ids.range(prefix.to_owned()..);
        let matching = from_prefix.take_while(move |(name, _)| name.starts_with(prefix));
        matching.filter_map(|(_, topic_id)| self.topics.get(topic_id))
    }

    /// Returns the ID that the next topic will get.
    pub fn next_topic_id(&self) -> TopicId {
        self.next_topic_id
    }

    /// Returns the consumer group with this name.
    pub fn group(&self, name: &str) -> Option<&wire::GroupRecord> {
        self.groups.get(self.group_ids.get(name)?)
    }

    /// Returns the names of the consumer groups that have consumed from a topic.
    pub fn consumers(&self, topic_id: TopicId) -> Vec<String> {
        let ids = self.consumer_states.ids_for_topic(topic_id);
        ids.filter_map(|ids| Some(self.groups.get(&ids.group)?.name.clone())).collect()
    }

    fn queue(&self, topic_id: TopicId, queue_id: QueueId) -> Option<&Queue> {
        self.topics.get(&topic_id)?.queue(queue_id)
    }

    /// Returns the cursor of a consumer group in a queue, if the group has started to consume it.
    pub fn cursor(&self, ids: GroupTopic, queue_id: QueueId) -> Option<&QueueCursor> {
        self.consumer_states.get(&ids)?.cursor(queue_id)
    }

    /// Returns whether a consumer group receives each message group of a topic in order.
    pub fn keeps_order(&self, ids: GroupTopic) -> bool {
        let is_fifo_topic =
            self.topics.get(&ids.topic).is_some_and(|topic| topic.record.settings().is_fifo());
        self.groups.get(&ids.group).is_some_and(|group| group.settings().keeps_order(is_fifo_topic))
    }

    /// Returns the queue count in a topic's definition. A move can add further queues, and in a priority
    /// topic, each queue's priority is its ID modulo this number.
    pub fn defined_queue_count(&self, topic: &wire::TopicRecord) -> u32 {
        let entry = self.catalog.get(catalog::Kind::Topic, &topic.name);
        let defined =
            entry.and_then(|entry| entry.topic()).map(|defined| defined.queue_count.max(1));
        defined.unwrap_or(u32::MAX).min(topic.queue_count)
    }

    /// Returns the number of priorities of a topic, if it has any.
    pub fn priority_levels(&self, topic_id: TopicId) -> Option<usize> {
        let topic = &self.topics.get(&topic_id)?.record;
        topic.settings().has_priorities().then(|| self.defined_queue_count(topic) as usize)
    }

    /// Returns the counters of sent and delivered messages, in that order, as of `now`.
    pub fn totals(&self, now: LogTime) -> [MessageCounter; 2] {
        [self.messages_in, self.messages_out].map(|total| {
            let [updated_ms, now_ms] =
                [self.log_time, now].map(|time| self.clock.to_wall(time).get());
            total.advanced(updated_ms, now_ms)
        })
    }

    /// Returns the timestamp of the last applied entry.
    pub fn time(&self) -> command::Time {
        command::Time {
            log_ms: self.log_time,
            offset_ms: self.clock.offset_ms(),
            downtime_ms: self.clock.downtime_ms(),
        }
    }

    /// Returns a lower bound on the log time at which the next timer fires, or `u64::MAX` if none does.
    pub fn next_due_at(&self) -> LogTime {
        let [on_log_scale, on_wall_scale] =
            TimeScale::ALL.map(|scale| self.clock.fires_at(self.next_due.get(scale).due_ms));
        on_log_scale.min(on_wall_scale)
    }

    /// Returns the delivery at the queue and offset in `receipt`, without checking whether the
    /// receipt belongs to an earlier delivery of the message.
    pub fn delivery(&self, receipt: &wire::Receipt) -> Option<&Delivery> {
        self.cursor(receipt.ids(), receipt.queue_id())?.inflight.get(&receipt.offset())
    }

    /// Iterates over the queues that may contain messages enqueued before `log_index`, oldest
    /// first, as (log index, topic ID, queue ID). The result may include false positives.
    ///
    /// Iteration resumes after `last`; pass the default value to start from the beginning.
    pub fn queues_older_than(
        &self,
        log_index: LogIndex,
        last: (LogIndex, TopicId, QueueId),
    ) -> impl Iterator<Item = (LogIndex, TopicId, QueueId)> + '_ {
        let rest = self.queues_by_age.range((Bound::Excluded(last), Bound::Unbounded)).copied();
        rest.take_while(move |(first_index, ..)| *first_index < log_index)
    }

    /// Returns a lower bound on the time at which the oldest message was enqueued, or 0 if unknown. It
    /// disregards queues with relocated messages, which are older than the log.
    pub fn oldest_message_at(&self) -> LogTime {
        let oldest = self.queues_by_age.iter().take(OLDEST_QUEUES_SCAN_MAX);
        let mut queues =
            oldest.filter_map(|(_, topic_id, queue_id)| self.queue(*topic_id, *queue_id));
        queues
            .find(|queue| queue.cleaned_end <= queue.min)
            .map_or(LogTime(0), |queue| queue.head.stored_at)
    }

    /// Returns the most recently deleted topic that satisfies `predicate`.
    pub fn last_deleted(
        &self,
        predicate: impl Fn(&wire::TopicRecord) -> bool,
    ) -> Option<Arc<wire::TopicRecord>> {
        let matching = self.deleted_topics.values().filter(|topic| predicate(&topic.record));
        matching.max_by_key(|topic| topic.record.deleted_ms).map(|topic| topic.record.clone())
    }

    /// Returns whether the group has consumed from a deleted topic of this name that can still be
    /// restored.
    pub fn has_consumed_deleted(&self, group_id: GroupId, name: &str) -> bool {
        self.deleted_topics.values().any(|topic| {
            topic.record.name == name
                && self.consumer_states.has_consumed(GroupTopic::new(group_id, topic.id()))
        })
    }

    /// Returns the topic with this ID, even if it is deleted, as long as it can be restored.
    pub fn topic_including_deleted(&self, topic_id: TopicId) -> Option<&Topic> {
        self.topics.get(&topic_id).or_else(|| self.deleted_topics.get(&topic_id))
    }

    /// Returns a queue, even if its topic is deleted, as long as the topic can be restored.
    pub fn queue_including_deleted(&self, ids: TopicQueue) -> Option<&Queue> {
        self.topic_including_deleted(ids.topic)?.queue(ids.queue)
    }

    /// Returns a mutable reference to the topic with this ID, even if it is deleted but restorable.
    fn topic_including_deleted_mut(&mut self, topic_id: TopicId) -> Option<&mut Topic> {
        self.topics.get_mut(&topic_id).or_else(|| self.deleted_topics.get_mut(&topic_id))
    }

    /// Moves a topic to `deleted_topics`, which hides it from clients and from retention. The
    /// caller must already have removed its name from `topic_ids`.
    fn hide_topic(&mut self, topic_id: TopicId) {
        let Some(topic) = self.topics.get(&topic_id) else { return };
        // A topic may have millions of lite topics. Remove a bounded number from `queues_by_age`
        // now; later trims drop the rest as they encounter them.
        let queues = topic
            .queues_from(QueueId(0))
            .take(topic.queues.len() + topic.incoming.len() + RELEASE_BATCH_MAX);
        for queue_id in queues.map(|(queue_id, _)| queue_id).collect::<Vec<_>>() {
            self.set_queue_head(topic_id, queue_id, None);
        }

        self.consumer_states.hide_topic(topic_id);
        if let Some(topic) = self.topics.remove(&topic_id) {
            self.insert_deleted(topic);
        }
    }

    fn insert_topic(&mut self, record: wire::TopicRecord) {
        if record.deleted_ms == 0 && record.queue_count > 0 {
            self.topic_ids.insert(record.name.clone(), record.id());
        }

        if !record.foreign_redrives.is_empty() {
            self.redriven_topics.insert(record.id());
        }
        let queues = vec![Queue::new(&record); record.queue_count as usize];
        let lite = LiteTopics::default();
        let topic = Topic {
            record: Arc::new(record),
            queues,
            lite,
            incoming: Vec::new(),
            move_role: MoveRole::None,
            queued_bytes: 0,
            pending_bytes: 0,
            pending_count: 0,
        };
        self.topics.insert(topic.id(), topic);
    }

    /// Records the head of a queue and updates the retention indexes. `None` removes the queue from
    /// those indexes.
    fn set_queue_head(&mut self, topic_id: TopicId, queue_id: QueueId, head: Option<QueueHead>) {
        let Some(topic) = self.topics.get_mut(&topic_id) else { return };
        let retention_ms = topic.record.settings().retention_ms();
        let Some(queue) = topic.queue_mut(queue_id) else { return };
        self.queues_by_age.remove(&(queue.head.enqueued_index, topic_id, queue_id));
        self.expiring.remove(&(queue.head.expires_at(retention_ms), topic_id, queue_id));
        self.overdue.remove(&TopicQueue::new(topic_id, queue_id));
        if let Some(head) = head
            && queue.compacted_count.is_none()
        {
            queue.head = head;
            self.queues_by_age.insert((head.enqueued_index, topic_id, queue_id));
            // Lite topics expire when they are idle, not by per-topic retention.
            if retention_ms > 0 && !is_lite(queue_id) {
                self.expiring.insert((head.expires_at(retention_ms), topic_id, queue_id));
            }
        }
    }

    /// Changes the retention period of a topic.
    fn set_retention(&mut self, topic_id: TopicId, retention_ms: u64) {
        let queues = self
            .topics
            .get(&topic_id)
            .map_or_else(Vec::new, |topic| [&topic.queues[..], &topic.incoming].concat());
        // The keys in `expiring` depend on the retention period, so remove them before changing it.
        for queue_id in QueueId::all().take(queues.len()) {
            self.set_queue_head(topic_id, queue_id, None);
        }
        if let Some(topic) = self.topics.get_mut(&topic_id) {
            Arc::make_mut(&mut topic.record).settings_mut().retention_ms = Some(retention_ms);
        }
        for (queue_id, queue) in QueueId::all().zip(&queues) {
            let head = (queue.min < queue.max).then_some(queue.head);
            self.set_queue_head(topic_id, queue_id, head);
        }
    }

    /// Moves the queues that have expired by `time` to `overdue`, so that
    /// [`Self::expired_queues`] yields them in ID order. They stay there until they are trimmed,
    /// which avoids sorting a large backlog of expired queues again for every trim.
    fn mark_overdue(&mut self, time: LogTime) {
        while let Some((expires_at, topic_id, queue_id)) = self.expiring.first().copied()
            && expires_at < time
        {
            self.expiring.pop_first();
            self.overdue.insert(TopicQueue::new(topic_id, queue_id));
        }
    }

    /// Iterates over the queues that may contain a message older than their topic's retention
    /// period. The result may include false positives.
    pub fn expired_queues(&self, time: LogTime) -> impl Iterator<Item = TopicQueue> + '_ {
        let newly_expired = self.expiring.range(..(time, TopicId(0), QueueId(0)));
        let newly_expired =
            newly_expired.map(|(_, topic_id, queue_id)| TopicQueue::new(*topic_id, *queue_id));
        self.overdue.iter().copied().chain(newly_expired)
    }

    /// Loads the in-memory state from the state store.
    pub fn load(store: &StateStore) -> Self {
        let mut state =
            Self { next_topic_id: TopicId(1), next_group_id: GroupId(1), ..Self::default() };
        state.load_counters(store);
        state.message_id_index = LookupTable::load(store, Kind::MessageId, state.log_time);
        state.key_index = LookupTable::load(store, Kind::Key, state.log_time);
        state.idempotency_keys = LookupTable::load(store, Kind::IdempotencyKey, state.log_time);
        state.trimmed_until = store
            .get(&keys::TRIMMED_MS)
            .map_or(LogTime(0), |value| LogTime(keys::u64_at(&value, 0)));
        scan(store, table::TOPIC, |_, value| state.insert_topic(decode(value)));
        scan(store, table::LITE, |key, value| {
            let TopicQueue { topic: topic_id, queue: queue_id } = keys::topic_queue(key);
            let record: wire::LiteTopicRecord = decode(value);
            let Some(topic) = state.topics.get_mut(&topic_id) else { return };
            topic.lite.insert(queue_id, &record.name, LogTime(record.touched_ms));
        });
        scan(store, table::EXPORT, |_, value| state.insert_export(decode(value)));
        scan(store, table::IMPORT, |_, value| state.insert_import(decode(value)));
        state.load_queues(store);
        state.load_sizes(store);
        scan(store, table::GROUP, |_, value| {
            let record: wire::GroupRecord = decode(value);
            state.group_ids.insert(record.name.clone(), record.id());
            state.groups.insert(record.id(), record);
        });
        scan(store, table::USER, |_, value| {
            Arc::make_mut(&mut state.acl).put(decode(value));
        });
        scan(store, table::CLAIM, |_, value| state.claims.insert(decode(value)));
        scan(store, table::ASSIGNMENT, |key, value| {
            let id =
                wire::ClaimId { lease_id: keys::u64_at(value, 0), number: keys::u64_at(value, 8) };
            state.claims.assign(keys::assigned_message_group(key), id, keys::u64_at(value, 16));
        });
        state.catalog = Catalog::load(store);
        for entry in state.catalog.with_prefix(catalog::Kind::Team, "") {
            Arc::make_mut(&mut state.acl).set_team(&entry.name, entry.team());
        }
        state.route_changes = RouteChanges::new(state.revision);

        let loaded_at = LogIndex(store.applied().position.map_or(0, |position| position.index));
        scan(store, table::CURSOR, |key, value| {
            let ids = keys::group_topic(key);
            let queue_id = keys::consumer_queue(key);
            let consumer_state = state.consumer_state(ids);
            consumer_state.last_reset_index = loaded_at;
            let cursor = consumer_state.cursor_or_insert(queue_id);
            cursor.next_offset = keys::offset_at(value, 0);
            if value.len() > 8 {
                cursor.blocked_count = keys::u64_at(value, 8);
            }
            cursor.last_reset_index = (value.len() > 16).then(|| keys::log_index_at(value, 16));
            cursor.reset = value.get(40).map(|is_pending| CursorReset {
                index: keys::log_index_at(value, 24),
                offset: keys::offset_at(value, 32),
                is_pending: *is_pending != 0,
            });
        });
        scan(store, table::INFLIGHT, |key, value| {
            let ids = keys::group_topic(key);
            let queue_id = keys::consumer_queue(key);
            let offset = keys::delivery_offset(key);
            let record: wire::InflightRecord = decode(value);
            state.put_delivery(ids, queue_id, offset, record.into());
        });
        scan(store, table::SKIPPED, |key, value| {
            let insert =
                |skipped: &mut SkippedRanges| skipped.insert(keys::skipped_range(key, value));
            state.consumer_states.update_skipped(
                keys::group_topic(key),
                keys::consumer_queue(key),
                insert,
            );
        });
        scan(store, table::RETRY_SUMMARY, |key, value| {
            state.consumer_states.set_retries(
                keys::group_topic(key),
                keys::consumer_queue(key),
                decode(value),
            );
        });
        scan(store, table::SUBSCRIPTIONS, |key, value| {
            let record: wire::SubscriptionRecord = decode(value);
            let consumer_state = state.consumer_state(keys::group_topic(key));
            consumer_state.subscriptions = record.subscriptions;
            consumer_state.absent_filters = record.absent_filters;
            consumer_state.start = record.start;
        });
        scan(store, table::LOCK, |key, value| {
            let ids = keys::group_topic(key);
            state.consumer_state(ids).locks.insert(keys::consumer_queue(key), decode(value));
        });
        scan(store, table::LITE_SUBSCRIPTION, |key, _| {
            let ids = keys::group_topic(key);
            let client_id = keys::lite_subscriber(key);
            state.consumer_state(ids);
            state.consumer_states.subscribe_lite(ids, &client_id, keys::consumer_queue(key));
        });
        state.mark_orphaned_states();
        let deleted = state.topics.values().filter(|topic| topic.record.deleted_ms > 0);
        for topic_id in deleted.map(|topic| topic.id()).collect::<Vec<_>>() {
            state.hide_topic(topic_id);
        }
        store.scan(&[table::EXPIRY], &[table::EXPIRY + 1], |key, _| {
            state.next_expiry_s = Some(keys::ExpiryKey::decode(key).time_s);
            false
        });
        for scale in TimeScale::ALL {
            let first = wire::Timer { due_ms: scale.due_at(0), ..Default::default() };
            timers_starting_at(store, &first, |timer, _, _| {
                state.next_due.include(timer);
                false
            });
        }
        state
    }

    fn load_counters(&mut self, store: &StateStore) {
        if let Some(value) = store.get(&keys::NEXT_IDS) {
            self.next_topic_id = keys::topic_id_at(&value, 0);
            self.next_group_id = GroupId(keys::u32_at(&value, 4));
            self.revision = keys::u64_at(&value, 8);
            self.trimmed_before = keys::log_index_at(&value, 16);
        }
        if let Some(value) = store.get(&keys::TIME_AND_TOTALS) {
            self.log_time = LogTime(keys::u64_at(&value, 0));
            let total = |start| MessageCounter {
                current: keys::u64_at(&value, start),
                at_day_start: [keys::u64_at(&value, start + 8), keys::u64_at(&value, start + 16)],
            };
            self.messages_in = total(8);
            self.messages_out = total(32);
        }
        if let Some(value) = store.get(&keys::LAST_LITE_ID) {
            self.last_lite_id = keys::queue_id_at(&value, 0);
        }
        if let Some(value) = store.get(&keys::CLOCK_RECORD) {
            self.clock = Arc::new(ClockHistory(decode(&value)));
        }
        if let Some(value) = store.get(&keys::BACKUP) {
            self.backup = decode(&value);
        }
        self.restore = Restore::load(store);
        self.outbox = outbox::Outbox::load(store);
        self.handover_index =
            store.get(&keys::HANDOVER_INDEX).map_or(0, |value| keys::u64_at(&value, 0));
        self.claims.last_ephemeral_id =
            store.get(&keys::LAST_EPHEMERAL_ID).map_or(0, |value| keys::u32_at(&value, 0));
        self.lost_messages =
            store.get(&keys::LOST_MESSAGES).map_or(0, |value| keys::u64_at(&value, 0));
    }

    fn load_sizes(&mut self, store: &StateStore) {
        for topic in self.topics.values_mut() {
            topic.queued_bytes =
                topic.queues_from(QueueId(0)).map(|(_, queue)| queue.stored_bytes()).sum();
        }
        scan(store, table::PENDING_BYTES, |key, value| {
            if let Some(topic) = self.topics.get_mut(&keys::topic(key)) {
                topic.pending_bytes = keys::u64_at(value, 0);
                topic.pending_count = keys::u64_at(value, 8);
            }
        });
    }

    /// Loads the bounds of all queues. Only a queue from which messages were removed has a record
    /// in the queue table; the bounds of the others follow from their index entries. These may be
    /// very many short lite topics, so all queues between two recorded ones are scanned
    /// sequentially.
    fn load_queues(&mut self, store: &StateStore) {
        let mut recorded = Vec::new();
        scan(store, table::QUEUE, |key, value| {
            recorded.push((keys::topic_queue(key), Queue::decode(value)));
        });
        let mut from = vec![table::INDEX];
        for (ids, queue) in recorded {
            let prefix = keys::key(table::INDEX, ids);
            self.load_untrimmed_queues(store, from, &prefix);
            self.load_queue(store, ids, queue);
            from = keys::prefix_end(&prefix);
        }
        self.load_untrimmed_queues(store, from, &[table::INDEX + 1]);
    }

    /// Loads the queues in a key range of the index table. These queues have no queue record,
    /// because no message was ever removed from them.
    fn load_untrimmed_queues(&mut self, store: &StateStore, mut from: Vec<u8>, to: &[u8]) {
        while from.as_slice() < to {
            let mut last = TopicQueue::default();
            let mut count = 0;
            store.scan(&from, to, |key, value| {
                let ids = keys::topic_queue(key);
                count = if ids == last { count + 1 } else { 1 };
                last = ids;
                self.load_block(ids, key, value);
                count < SEQUENTIAL_BLOCKS_MAX
            });
            if count < SEQUENTIAL_BLOCKS_MAX {
                return;
            }
            let prefix = keys::key(table::INDEX, last);
            from = keys::prefix_end(&prefix);
            if let Some((key, value)) = store.last(&prefix, &from) {
                self.load_block(last, &key, &value);
            }
        }
    }

    /// Loads a queue that has a queue record, because it was trimmed or had messages removed.
    fn load_queue(&mut self, store: &StateStore, ids: TopicQueue, recorded: Queue) {
        let queue = self.topics.get_mut(&ids.topic).and_then(|topic| topic.queue_mut(ids.queue));
        let Some(queue) = queue else { return };
        let compacted_count = recorded.compacted_count.or(queue.compacted_count);
        *queue = Queue { max: recorded.min, compacted_count, ..recorded };
        // Start at `min`, because all earlier keys have been deleted.
        let from = queue_index::block_key(ids, recorded.min);
        let end = keys::prefix_end(&keys::key(table::INDEX, ids));
        // Finding the first message of a compacted queue can be slow, because very many deleted
        // keys may precede it.
        let mut has_first = compacted_count.is_some();
        if !has_first {
            store.scan(&from, &end, |key, value| {
                self.load_block(ids, key, value);
                has_first = true;
                false
            });
        }
        if has_first && let Some((key, value)) = store.last(&from, &end) {
            self.load_block(ids, &key, &value);
        }
        let queue = self.topics.get_mut(&ids.topic).and_then(|topic| topic.queue_mut(ids.queue));
        let Some(queue) = queue else { return };
        queue.max = queue.max.max(recorded.max);
        if !has_first && queue.min < queue.max {
            // All messages were removed individually, so `min < max`. An append sets the head only
            // if `min == max`, so set it here, or retention would never visit the queue.
            self.set_queue_head(ids.topic, ids.queue, Some(QueueHead::default()));
        }
    }

    /// Extends a queue that is being loaded with one block of its index. Callers must pass the
    /// queue's first block first and its last block last.
    fn load_block(&mut self, ids: TopicQueue, key: &[u8], value: &[u8]) {
        let TopicQueue { topic: topic_id, queue: queue_id } = ids;
        let Some(topic) = self.topics.get_mut(&topic_id) else { return };
        let Some(queue) = topic.queue_mut(queue_id) else { return };
        let mut entries = queue_index::decode_block(key, value);
        let Some(first) = entries.next() else { return };
        let (last_offset, last) = entries.last().unwrap_or(first);
        let is_first = queue.min == queue.max;
        queue.max = last_offset + 1;
        queue.appended_bytes = queue.appended_bytes.max(last.end_bytes());
        topic.lite.touch(queue_id, last.stored_at);
        if is_first {
            self.set_queue_head(topic_id, queue_id, Some(QueueHead::from_entry(&first.1)));
        }
    }

    fn put_delivery(
        &mut self,
        ids: GroupTopic,
        queue_id: QueueId,
        offset: QueueOffset,
        delivery: Delivery,
    ) {
        self.consumer_state(ids);
        self.consumer_states.insert_delivery(ids, queue_id, offset, delivery);
    }

    fn has_queue(&self, topic_id: TopicId, queue_id: QueueId) -> bool {
        self.queue_including_deleted(TopicQueue::new(topic_id, queue_id)).is_some()
    }

    fn encode_counters(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(24);
        value.extend_from_slice(&self.next_topic_id.get().to_be_bytes());
        value.extend_from_slice(&self.next_group_id.get().to_be_bytes());
        value.extend_from_slice(&self.revision.to_be_bytes());
        value.extend_from_slice(&self.trimmed_before.get().to_be_bytes());
        value
    }

    /// Encodes the timestamp and the message counters, which every log entry updates.
    fn encode_time_and_totals(&self) -> [[u8; 8]; 7] {
        let [sent, delivered] = [self.messages_in, self.messages_out]
            .map(|total| [total.current, total.at_day_start[0], total.at_day_start[1]]);
        [self.log_time.get(), sent[0], sent[1], sent[2], delivered[0], delivered[1], delivered[2]]
            .map(u64::to_be_bytes)
    }

    /// Returns the consumer state for `ids`, creating it without cursors if absent.
    fn consumer_state(&mut self, ids: GroupTopic) -> &mut ConsumerState {
        self.consumer_states.get_or_insert(ids)
    }
}

fn scan(store: &StateStore, table: u8, mut visit: impl FnMut(&[u8], &[u8])) {
    store.scan(&[table], &[table + 1], |key, value| {
        visit(key, value);
        true
    });
}

fn decode<M: Message + Default>(value: &[u8]) -> M {
    M::decode(value)
        .unwrap_or_else(|error| panic!("failed to decode a state store record: {error}"))
}

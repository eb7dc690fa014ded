//! The replicated state of a broker group: topics, queues, groups, progress.
//!
//! What is small and needed for each decision is held in memory, and all of it also lies in the
//! tables, from which it is loaded at start. Index entries and message ids are in the tables only.
//!
//! Invariants: changed by `apply` alone; the same commands give the same state on every replica.
//!
//! Not here: deciding (the leader does, `receive` and `send`), clocks, bodies.

mod apply;
pub mod command;
mod consumption;
pub(crate) mod definitions;
mod delivery;
pub(crate) mod finding;
mod keys;
mod lite;
mod receivable;
mod recent;
pub(crate) mod rules;
mod shared;
mod splits;
mod total;
mod view;

use std::any::Any;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::ops::Range;
use std::sync::Arc;

use prost::Message;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::route;
use raftmq_raft_store::state::StateStore;

pub use self::apply::Applier;
pub use self::apply::Check;
pub use self::apply::CommandReply;
pub use self::apply::Fired;
pub use self::apply::Granted;
pub(crate) use self::apply::LastHolder;
pub(crate) use self::apply::Look;
pub use self::apply::NO_OFFSET;
pub(crate) use self::apply::RELEASED_MAX;
pub use self::apply::Rejection;
pub use self::apply::Sent;
pub(crate) use self::apply::TrimWork;
pub use self::apply::Wake;
pub(crate) use self::apply::is_expired;
pub(crate) use self::apply::looks_at;
pub(crate) use self::apply::looks_by_index;
pub(crate) use self::apply::read_ahead;
pub use self::consumption::Consumption;
pub(crate) use self::consumption::Consumptions;
pub use self::consumption::Progress;
pub(crate) use self::consumption::RENEW_BEFORE_MS;
use self::definitions::Definitions;
pub(crate) use self::delivery::Delivery;
pub(crate) use self::delivery::Handover;
pub(crate) use self::delivery::Out;
pub(crate) use self::delivery::RENEWAL_MS;
pub use self::keys::IndexEntry;
use self::keys::table;
pub use self::lite::LITE_EMPTY_KEPT_MS;
pub use self::lite::LITE_QUEUES_FROM;
pub use self::lite::LITE_SUBSCRIPTIONS_DEFAULT;
pub(crate) use self::lite::LiteTopic;
pub use self::lite::LiteTopics;
pub(crate) use self::lite::is_lite;
pub(crate) use self::lite::lite_subscriptions_max;
pub(crate) use self::lite::lite_topics_max;
pub(crate) use self::receivable::Candidate;
pub(crate) use self::receivable::Cursors;
pub(crate) use self::receivable::Receivable;
pub(crate) use self::receivable::Status;
pub(crate) use self::recent::RecentIndex;
use self::rules::Rules;
#[cfg(test)]
pub(crate) use self::shared::LONG_READS;
pub use self::shared::SharedState;
pub use self::shared::StateGuard;
pub(crate) use self::splits::Splits;
pub use self::total::Total;
pub use self::view::ConsumptionView;
pub use self::view::LiteView;
pub use self::view::ProgressView;
pub use self::view::QueueView;
pub use self::view::View;

/// How long message ids are remembered to recognize a repeated send. The same on every node, since
/// it decides what a send does.
pub const DEDUP_WINDOW_MS: u64 = 600_000;

/// How long it is remembered how a transaction ended. The same on every node, since it decides what a
/// repeated decision is answered.
pub const ENDED_WINDOW_MS: u64 = 24 * 3_600_000;

/// How long the deletion of a key stays in a compacted topic, for consumers that are behind. The same on every node,
/// since it decides what is in the topic.
pub const DELETION_KEPT_MS: u64 = 72 * 3_600_000;

/// How long a deleted topic can be restored. The leader purges it afterwards.
pub(crate) const UNDELETE_WITHIN_MS: u64 = 24 * 3_600_000;

/// How many moved index entries are read at most while the state is locked.
const MOVED_LOOKED_AT_MAX: usize = 1000;
/// How many messages of a queue are read one after the other, which takes as long as one search, before others are passed
/// over.
const READ_ON_MAX: usize = 16;

/// The whole replicated state, as far as it is in memory.
#[derive(Debug)]
pub struct State {
    pub(crate) topics: BTreeMap<u32, Topic>,
    topic_ids: BTreeMap<String, u32>,
    /// Deleted topics that can be restored, by id. Their keys stay in the tables. Retention ignores them, so their queues may
    /// begin with messages that are gone: restoring trims those.
    pub(crate) deleted_topics: BTreeMap<u32, Topic>,
    /// Queues of topics with a retention of their own, by when their first message is too old or before that:
    /// (milliseconds since 1970, topic id, queue id). Replicas may differ here.
    expiring: BTreeSet<(u64, u32, u32)>,
    /// Those for which that time had come at the last trim, in the order in which trims look at them: (topic id, queue id).
    overdue: BTreeSet<(u32, u32)>,
    /// Topics that keep the newest message of each key.
    pub(crate) compacted: BTreeSet<u32>,
    pub(crate) groups: BTreeMap<u32, wire::GroupRecord>,
    group_ids: BTreeMap<String, u32>,
    /// Replaced when they change.
    pub(crate) rules: Arc<Rules>,
    pub(crate) definitions: Definitions,
    /// The id of the cluster to which this group belongs. 0: none yet.
    pub(crate) cluster_id: u64,
    /// Producers are to send to other broker groups.
    pub(crate) is_draining: bool,
    pub(crate) consumptions: Consumptions,
    /// Every queue from which retention may take messages, by where the first of them came into it or before that:
    /// (log index, topic id, queue id). Replicas may differ here.
    oldest: BTreeSet<(u64, u32, u32)>,
    pub(crate) recent: RecentIndex,
    next_topic_id: u32,
    next_group_id: u32,
    /// The newest id of a lite topic of any parent.
    last_lite_id: u32,
    /// Leader's time of the last entry; never goes back.
    pub(crate) time_ms: u64,
    /// Messages that were sent, and messages that were delivered to consumers, as of that time.
    messages_in: Total,
    messages_out: Total,
    /// Log index of the last change of a topic or group.
    pub(crate) revision: u64,
    /// Retention has deleted everything before this log index.
    pub(crate) trimmed_before: u64,
    /// No timer is due before this time; `u64::MAX` without one.
    pub(crate) next_due_ms: u64,
    /// The newest complete backup that is on record.
    pub(crate) backup: wire::NoteBackup,
    /// The number of messages that accepted losses have removed since the group was created.
    pub(crate) lost_messages: u64,
    /// Purged topics whose lite topics are still in `oldest`, from this queue id on.
    deleted_parents: Vec<(Topic, u32)>,
    /// What was deleted and takes long to free: not while the state is locked.
    gone: Vec<Box<dyn Any + Send + Sync>>,
}

/// Stands for the id of the group to which a topic has moved, until that one has taken it. No group has this id.
pub(crate) const MOVING: u64 = u64::MAX;

/// A topic and its queues.
#[derive(Clone, Debug)]
pub struct Topic {
    /// Shared: a copy of all of them takes the lock for a moment only.
    pub(crate) record: Arc<wire::TopicRecord>,
    /// By queue id.
    pub(crate) queues: Vec<Queue>,
    /// Its lite topics, each a queue of its own.
    pub(crate) lite: LiteTopics,
    /// Id of the broker group that stores its messages now. 0: this one. [`MOVING`]: none.
    pub(crate) moved_to: u64,
}

impl Topic {
    /// Whether it is in this broker group. So it is while it moves to another one, which may not have it yet.
    pub(crate) fn is_here(&self) -> bool {
        matches!(self.moved_to, 0 | MOVING)
    }

    /// The queue with this id, of a lite topic or not.
    pub(crate) fn queue(&self, queue_id: u32) -> Option<&Queue> {
        match is_lite(queue_id) {
            true => self.lite.get(queue_id).map(|lite| &lite.queue),
            false => self.queues.get(queue_id as usize),
        }
    }

    /// See [`Self::queue`].
    pub(crate) fn queue_mut(&mut self, queue_id: u32) -> Option<&mut Queue> {
        match is_lite(queue_id) {
            true => self.lite.queue_mut(queue_id),
            false => self.queues.get_mut(queue_id as usize),
        }
    }

    /// Its queues from `queue_id` on, including those of its lite topics, in the order of their ids.
    pub(crate) fn queues_from(&self, queue_id: u32) -> impl Iterator<Item = (u32, &Queue)> {
        let lite = self.lite.each_from(queue_id).map(|(queue_id, lite)| (queue_id, &lite.queue));
        (0_u32..).zip(&self.queues).skip(queue_id as usize).chain(lite)
    }

    /// Whether its messages belong to lite topics.
    pub(crate) fn is_lite(&self) -> bool {
        self.takes(MessageType::Lite)
    }

    /// Whether it takes messages of this type.
    pub(crate) fn takes(&self, message_type: MessageType) -> bool {
        self.record.message_types.contains(&message_type.into())
    }

    /// Whether all its messages have an order: then it is in one broker group only.
    pub(crate) fn is_ordered(&self) -> bool {
        route::is_ordered(&self.record.message_types, self.record.compacted)
    }

    /// Whether it holds the dead letters of a group.
    pub(crate) fn is_of_dead_letters(&self) -> bool {
        !self.record.dead_letters_of.is_empty()
    }

    /// Whether messages in queues with higher numbers go first.
    pub(crate) fn is_by_priority(&self) -> bool {
        self.takes(MessageType::Priority)
    }
}

/// Readable offsets of a queue: `min` inclusive, `max` exclusive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    pub(crate) min: u64,
    pub(crate) max: u64,
    /// Messages were taken out of it: an offset in between may have none.
    pub(crate) holes: bool,
    /// Set for a compacted topic, from which retention takes nothing.
    pub(crate) newest: Option<Newest>,
    pub(crate) first: First,
}

/// The messages of a queue of a compacted topic, each the newest of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Newest {
    pub(crate) count: u64,
    /// Of their records.
    pub(crate) bytes: u64,
}

impl Queue {
    /// A new queue of this topic.
    fn of(topic: &wire::TopicRecord) -> Self {
        Self { newest: topic.compacted.then(Newest::default), ..Self::default() }
    }

    /// As its record tells, which may be older than its last messages.
    fn decode(value: &[u8]) -> Self {
        Self {
            min: keys::u64_at(value, 0),
            max: keys::u64_at(value, 8),
            holes: value.get(16).is_some_and(|holes| *holes != 0),
            newest: (value.len() > 17)
                .then(|| Newest { count: keys::u64_at(value, 17), bytes: keys::u64_at(value, 25) }),
            first: First::default(),
        }
    }

    /// Whether it has lost messages from its front only: then the index entry at an offset never changes.
    pub(crate) fn is_whole(&self) -> bool {
        !self.holes && self.newest.is_none()
    }

    /// How many messages it has from `offset` on, at most: an offset may have none.
    pub(crate) fn count_from(&self, offset: u64) -> u64 {
        let count = self.max.saturating_sub(offset);
        self.newest.map_or(count, |newest| newest.count.min(count))
    }
}

/// When the first message of a queue came into it, or a time before that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct First {
    enqueued_index: u64,
    stored_ms: u64,
}

impl First {
    fn of(entry: &IndexEntry) -> Self {
        Self { enqueued_index: entry.enqueued_index(), stored_ms: entry.stored_ms }
    }

    /// When it is too old for a topic that keeps its messages for this time.
    fn expires_ms(self, retention_ms: u64) -> u64 {
        self.stored_ms.saturating_add(retention_ms)
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            topics: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            deleted_topics: BTreeMap::new(),
            expiring: BTreeSet::new(),
            overdue: BTreeSet::new(),
            compacted: BTreeSet::new(),
            groups: BTreeMap::new(),
            group_ids: BTreeMap::new(),
            rules: Arc::default(),
            definitions: Definitions::default(),
            cluster_id: 0,
            is_draining: false,
            consumptions: Consumptions::default(),
            oldest: BTreeSet::new(),
            recent: RecentIndex::default(),
            next_topic_id: 0,
            next_group_id: 0,
            last_lite_id: LITE_QUEUES_FROM - 1,
            time_ms: 0,
            messages_in: Total::default(),
            messages_out: Total::default(),
            revision: 0,
            trimmed_before: 0,
            next_due_ms: u64::MAX,
            backup: wire::NoteBackup::default(),
            lost_messages: 0,
            deleted_parents: Vec::new(),
            gone: Vec::new(),
        }
    }
}

impl State {
    /// The topic called `name`.
    pub fn topic(&self, name: &str) -> Option<&Topic> {
        self.topics.get(self.topic_ids.get(name)?)
    }

    /// The consumer group called `name`.
    pub fn group(&self, name: &str) -> Option<&wire::GroupRecord> {
        self.groups.get(self.group_ids.get(name)?)
    }

    /// Messages that were sent, and messages that were delivered to consumers, as of `now_ms`.
    pub fn totals(&self, now_ms: u64) -> [Total; 2] {
        [self.messages_in, self.messages_out].map(|total| total.at(self.time_ms, now_ms))
    }

    /// The delivery that `receipt` speaks of, whatever its nonce.
    pub(crate) fn delivery(&self, receipt: &wire::Receipt) -> Option<&Delivery> {
        let consumption = self.consumptions.get(&(receipt.group_id, receipt.topic_id))?;
        consumption.delivery(receipt.queue_id, receipt.offset)
    }

    /// Messages of a topic that a consumer group has not consumed, counted for each group; all messages, if none consumes
    /// from it.
    pub(crate) fn unconsumed_count(&self, topic_id: u32) -> u64 {
        let Some(topic) = self.topics.get(&topic_id) else { return 0 };
        let mut consumptions = self.consumptions.of_topic(topic_id).peekable();
        if consumptions.peek().is_none() {
            return topic.queues_from(0).map(|(_, queue)| queue.max - queue.min).sum();
        }
        let mut count = 0;
        for (_, own) in consumptions {
            for (queue_id, queue) in topic.queues_from(0) {
                count += match own.progress(queue_id) {
                    Some(it) => queue.max.saturating_sub(it.next_offset) + it.unconsumed_count(),
                    None => queue.max - queue.min,
                };
            }
        }
        count
    }

    /// Queues with messages that came into them before this log index, and perhaps some others, the oldest first:
    /// (log index, topic id, queue id). Begins after `last`; with (0, 0, 0) at the first one.
    pub(crate) fn older_than(
        &self,
        log_index: u64,
        last: (u64, u32, u32),
    ) -> impl Iterator<Item = (u64, u32, u32)> + '_ {
        let rest = self.oldest.range((Bound::Excluded(last), Bound::Unbounded)).copied();
        rest.take_while(move |(first_index, ..)| *first_index < log_index)
    }

    /// When the oldest message came into its queue, or a time before that. 0: not known.
    pub(crate) fn oldest_ms(&self) -> u64 {
        let (_, topic_id, queue_id) = self.oldest.first().copied().unwrap_or_default();
        let queue = self.topics.get(&topic_id).and_then(|topic| topic.queue(queue_id));
        queue.map_or(0, |queue| queue.first.stored_ms)
    }

    /// Of the deleted topics for which `is_wanted` holds, the one that was deleted last.
    pub(crate) fn last_deleted(
        &self,
        is_wanted: impl Fn(&wire::TopicRecord) -> bool,
    ) -> Option<Arc<wire::TopicRecord>> {
        let wanted = self.deleted_topics.values().filter(|topic| is_wanted(&topic.record));
        wanted.max_by_key(|topic| topic.record.deleted_ms).map(|topic| topic.record.clone())
    }

    /// A topic that exists, or that is deleted and can be restored.
    pub(crate) fn kept_topic(&self, topic_id: u32) -> Option<&Topic> {
        self.topics.get(&topic_id).or_else(|| self.deleted_topics.get(&topic_id))
    }

    /// See [`Self::kept_topic`].
    fn kept_topic_mut(&mut self, topic_id: u32) -> Option<&mut Topic> {
        match self.topics.get_mut(&topic_id) {
            Some(topic) => Some(topic),
            None => self.deleted_topics.get_mut(&topic_id),
        }
    }

    /// Moves a topic that no longer has its name to the deleted ones, where neither clients nor retention find it.
    fn hide_topic(&mut self, topic_id: u32) {
        let Some(topic) = self.topics.get(&topic_id) else { return };
        // There may be millions of lite topics: trims drop the rest when they come to them.
        let queues = topic.queues_from(0).take(topic.queues.len() + RELEASED_MAX);
        for queue_id in Vec::from_iter(queues.map(|(queue_id, _)| queue_id)) {
            self.set_first(topic_id, queue_id, None);
        }
        self.compacted.remove(&topic_id);
        self.consumptions.hide_of_topic(topic_id);
        if let Some(topic) = self.topics.remove(&topic_id) {
            self.deleted_topics.insert(topic_id, topic);
        }
    }

    fn insert_topic(&mut self, record: wire::TopicRecord) {
        if record.deleted_ms == 0 {
            self.topic_ids.insert(record.name.clone(), record.id);
        }
        if record.compacted {
            self.compacted.insert(record.id);
        }
        let queues = vec![Queue::of(&record); record.queue_count as usize];
        let lite = LiteTopics::default();
        let topic = Topic { record: Arc::new(record), queues, lite, moved_to: 0 };
        self.topics.insert(topic.record.id, topic);
    }

    /// Notes which message is the first of a queue.
    fn set_first(&mut self, topic_id: u32, queue_id: u32, first: Option<First>) {
        let Some(topic) = self.topics.get_mut(&topic_id) else { return };
        let retention_ms = topic.record.retention_ms;
        let Some(queue) = topic.queue_mut(queue_id) else { return };
        self.oldest.remove(&(queue.first.enqueued_index, topic_id, queue_id));
        self.expiring.remove(&(queue.first.expires_ms(retention_ms), topic_id, queue_id));
        self.overdue.remove(&(topic_id, queue_id));
        if let Some(first) = first.filter(|_| queue.newest.is_none()) {
            queue.first = first;
            self.oldest.insert((first.enqueued_index, topic_id, queue_id));
            // Lite topics go when they are idle.
            if retention_ms > 0 && !is_lite(queue_id) {
                self.expiring.insert((first.expires_ms(retention_ms), topic_id, queue_id));
            }
        }
    }

    /// A topic keeps its messages for another time from now on.
    fn set_retention(&mut self, topic_id: u32, retention_ms: u64) {
        let queues = self.topics.get(&topic_id).map_or_else(Vec::new, |it| it.queues.clone());
        // Their places depend on it.
        (0..).zip(&queues).for_each(|(queue_id, _)| self.set_first(topic_id, queue_id, None));
        if let Some(topic) = self.topics.get_mut(&topic_id) {
            Arc::make_mut(&mut topic.record).retention_ms = retention_ms;
        }
        for (queue_id, queue) in (0..).zip(&queues) {
            let first = (queue.min < queue.max).then_some(queue.first);
            self.set_first(topic_id, queue_id, first);
        }
    }

    /// Brings queues in order that [`Self::expired`] has at this time. There may be very many all the time: each once.
    fn note_expired(&mut self, time_ms: u64) {
        while let Some((expires_ms, topic_id, queue_id)) = self.expiring.first().copied()
            && expires_ms < time_ms
        {
            self.expiring.pop_first();
            self.overdue.insert((topic_id, queue_id));
        }
    }

    /// Queues with a message that is older than their topic keeps it, and perhaps some others: (topic id, queue id).
    pub(crate) fn expired(&self, time_ms: u64) -> impl Iterator<Item = (u32, u32)> + '_ {
        let since = self.expiring.range(..(time_ms, 0, 0));
        let since = since.map(|(_, topic_id, queue_id)| (*topic_id, *queue_id));
        self.overdue.iter().copied().chain(since)
    }

    /// Reads everything from the tables.
    pub(crate) fn load(store: &StateStore) -> Self {
        let mut state = Self { next_topic_id: 1, next_group_id: 1, ..Self::default() };
        state.load_counters(store);
        scan(store, table::TOPIC, |_, value| {
            state.insert_topic(decode(value));
        });
        scan(store, table::LITE, |key, value| {
            let (topic_id, queue_id) = (keys::u32_at(key, 1), keys::u32_at(key, 5));
            let record: wire::LiteTopicRecord = decode(value);
            let Some(topic) = state.topics.get_mut(&topic_id) else { return };
            topic.lite.insert(queue_id, &record.name, record.touched_ms);
        });
        state.load_queues(store);
        scan(store, table::GROUP, |_, value| {
            let record: wire::GroupRecord = decode(value);
            state.group_ids.insert(record.name.clone(), record.id);
            state.groups.insert(record.id, record);
        });
        let mut rules = Rules::default();
        scan(store, table::USER, |_, value| {
            rules.put(decode(value));
        });
        state.rules = Arc::new(rules);
        state.load_definitions(store);
        scan(store, table::MOVED_TOPIC, |key, value| {
            if let Some(topic) = state.topics.get_mut(&keys::u32_at(key, 1)) {
                topic.moved_to = keys::u64_at(value, 0);
            }
        });
        let loaded_at = store.applied().position.map_or(0, |it| it.index);
        scan(store, table::PROGRESS, |key, value| {
            let ids = (keys::u32_at(key, 1), keys::u32_at(key, 5));
            let queue_id = keys::u32_at(key, 9);
            let consumption = state.consumption(ids);
            consumption.reset_at = loaded_at;
            let progress = consumption.queue(queue_id);
            progress.next_offset = keys::u64_at(value, 0);
            if value.len() > 8 {
                progress.behind_count = keys::u64_at(value, 8);
            }
        });
        scan(store, table::INFLIGHT, |key, value| {
            let ids = (keys::u32_at(key, 1), keys::u32_at(key, 5));
            let (queue_id, offset) = (keys::u32_at(key, 9), keys::u64_at(key, 13));
            let record: wire::InflightRecord = decode(value);
            state.put_delivery(ids, queue_id, offset, record.into());
        });
        scan(store, table::SUBSCRIPTIONS, |key, value| {
            let ids = (keys::u32_at(key, 1), keys::u32_at(key, 5));
            let record: wire::SubscriptionRecord = decode(value);
            state.consumption(ids).subscriptions = record.subscriptions;
        });
        scan(store, table::LOCK, |key, value| {
            let ids = (keys::u32_at(key, 1), keys::u32_at(key, 5));
            state.consumption(ids).locks.insert(keys::u32_at(key, 9), decode(value));
        });
        scan(store, table::LITE_SUBSCRIPTION, |key, _| {
            let ids = (keys::u32_at(key, 1), keys::u32_at(key, 5));
            let client_id = String::from_utf8_lossy(&key[13..]);
            state.consumption(ids);
            state.consumptions.subscribe_lite(ids, &client_id, keys::u32_at(key, 9));
        });
        state.find_deleted();
        let deleted = state.topics.values().filter(|topic| topic.record.deleted_ms > 0);
        for topic_id in Vec::from_iter(deleted.map(|topic| topic.record.id)) {
            state.hide_topic(topic_id);
        }
        store.scan(&[table::TIMER], &[table::TIMER + 1], |key, _| {
            state.next_due_ms = keys::timer_at(key, 1).due_ms;
            false
        });
        state
    }

    fn load_counters(&mut self, store: &StateStore) {
        if let Some(value) = store.get(&[table::COUNTERS]) {
            self.next_topic_id = keys::u32_at(&value, 0);
            self.next_group_id = keys::u32_at(&value, 4);
            self.revision = keys::u64_at(&value, 8);
            self.trimmed_before = keys::u64_at(&value, 16);
        }
        if let Some(value) = store.get(&[table::COUNTERS, 1]) {
            self.time_ms = keys::u64_at(&value, 0);
            let total = |at| Total {
                now: keys::u64_at(&value, at),
                day_begins: [keys::u64_at(&value, at + 8), keys::u64_at(&value, at + 16)],
            };
            (self.messages_in, self.messages_out) = (total(8), total(32));
        }
        if let Some(value) = store.get(&[table::COUNTERS, 2]) {
            self.last_lite_id = keys::u32_at(&value, 0);
        }
        if let Some(value) = store.get(&[table::COUNTERS, 3]) {
            self.backup = decode(&value);
        }
        self.lost_messages = store.get(&[table::COUNTERS, 5]).map_or(0, |it| keys::u64_at(&it, 0));
        self.cluster_id = store.get(&[table::COUNTERS, 6]).map_or(0, |it| keys::u64_at(&it, 0));
        self.is_draining = store.get(&[table::COUNTERS, 4]).is_some_and(|value| value == [1]);
    }

    /// Reads which messages the queues have. There may be very many short queues, of lite topics: those between two that
    /// have a record are read one after the other.
    fn load_queues(&mut self, store: &StateStore) {
        let mut recorded = Vec::new();
        scan(store, table::QUEUE, |key, value| {
            recorded.push(((keys::u32_at(key, 1), keys::u32_at(key, 5)), Queue::decode(value)));
        });
        let mut from = vec![table::INDEX];
        for (ids, queue) in recorded {
            let prefix = keys::key(table::INDEX, &[ids.0, ids.1]);
            self.load_whole_queues(store, from, &prefix);
            self.load_queue(store, ids, queue);
            from = keys::end_of(&prefix);
        }
        self.load_whole_queues(store, from, &[table::INDEX + 1]);
    }

    /// Reads queues that have lost no message, in a range of the tables.
    fn load_whole_queues(&mut self, store: &StateStore, mut from: Vec<u8>, to: &[u8]) {
        while from.as_slice() < to {
            let (mut last, mut count) = ((0, 0), 0);
            store.scan(&from, to, |key, value| {
                let ids = (keys::u32_at(key, 1), keys::u32_at(key, 5));
                count = if ids == last { count + 1 } else { 1 };
                last = ids;
                self.note_entry(ids, key, value);
                count < READ_ON_MAX
            });
            if count < READ_ON_MAX {
                return;
            }
            let prefix = keys::key(table::INDEX, &[last.0, last.1]);
            from = keys::end_of(&prefix);
            if let Some((key, value)) = store.last(&prefix, &from) {
                self.note_entry(last, &key, &value);
            }
        }
    }

    /// Reads a queue with this record: messages went from its front, or were taken out.
    fn load_queue(&mut self, store: &StateStore, ids: (u32, u32), recorded: Queue) {
        let queue = self.topics.get_mut(&ids.0).and_then(|topic| topic.queue_mut(ids.1));
        let Some(queue) = queue else { return };
        let newest = recorded.newest.or(queue.newest);
        *queue = Queue { max: recorded.min, newest, ..recorded };
        // Before it lies only what was deleted.
        let from = keys::offset_key(table::INDEX, &[ids.0, ids.1], recorded.min);
        let end = keys::end_of(&keys::key(table::INDEX, &[ids.0, ids.1]));
        // To find the first message of a compacted topic could take long: very many may have been taken out before it.
        let mut has_first = newest.is_some();
        if !has_first {
            store.scan(&from, &end, |key, value| {
                self.note_entry(ids, key, value);
                has_first = true;
                false
            });
        }
        if has_first && let Some((key, value)) = store.last(&from, &end) {
            self.note_entry(ids, &key, &value);
        }
        let queue = self.topics.get_mut(&ids.0).and_then(|topic| topic.queue_mut(ids.1));
        let Some(queue) = queue else { return };
        queue.max = queue.max.max(recorded.max);
        if !has_first && queue.min < queue.max {
            // When all were taken out, the next message is not the first of an empty queue.
            self.set_first(ids.0, ids.1, Some(First::default()));
        }
    }

    /// Notes a message of a queue that is being loaded. The first one comes first, and the last one last.
    fn note_entry(&mut self, (topic_id, queue_id): (u32, u32), key: &[u8], value: &[u8]) {
        let Some(topic) = self.topics.get_mut(&topic_id) else { return };
        let Some(queue) = topic.queue_mut(queue_id) else { return };
        let (entry, is_first) = (IndexEntry::decode(value), queue.min == queue.max);
        queue.max = keys::u64_at(key, 9) + 1;
        topic.lite.touch(queue_id, entry.stored_ms);
        if is_first {
            self.set_first(topic_id, queue_id, Some(First::of(&entry)));
        }
    }

    fn put_delivery(&mut self, ids: (u32, u32), queue_id: u32, offset: u64, delivery: Delivery) {
        self.consumption(ids);
        self.consumptions.insert_delivery(ids, queue_id, offset, delivery);
    }

    fn has_queue(&self, topic_id: u32, queue_id: u32) -> bool {
        self.kept_topic(topic_id).is_some_and(|topic| topic.queue(queue_id).is_some())
    }

    /// Whether a moved index entry is gone when everything has gone that came into its queue before entry `before`.
    fn is_gone(&self, moved: &Moved, before: u64) -> bool {
        moved.enqueued_index < before || !self.has_queue(moved.topic_id, moved.queue_id)
    }

    /// Log index of the first record that a queue still has: before [`Self::trimmed_before`] only those of
    /// index entries that were moved later. Reads the tables with the state locked: without the lock it could miss an
    /// index entry that is moved meanwhile, in its old place and in its new one.
    pub(crate) fn needed_from(&self, store: &StateStore) -> u64 {
        let (mut needed, mut looked_at) = (self.trimmed_before, 0);
        moved_before(store, needed, |_, moved| {
            looked_at += 1;
            // The next trim forgets those that are gone. When there are very many, their records stay until then.
            let stays =
                looked_at >= MOVED_LOOKED_AT_MAX || !self.is_gone(&moved, self.trimmed_before);
            if stays {
                needed = moved.log_index;
            }
            !stays
        });
        needed
    }

    fn counters(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(24);
        value.extend_from_slice(&self.next_topic_id.to_be_bytes());
        value.extend_from_slice(&self.next_group_id.to_be_bytes());
        value.extend_from_slice(&self.revision.to_be_bytes());
        value.extend_from_slice(&self.trimmed_before.to_be_bytes());
        value
    }

    /// The counters that every entry changes, as they lie in the tables.
    fn time_and_totals(&self) -> Vec<u8> {
        let totals = [self.messages_in, self.messages_out];
        let totals = totals.into_iter().flat_map(|it| [it.now, it.day_begins[0], it.day_begins[1]]);
        std::iter::once(self.time_ms).chain(totals).flat_map(u64::to_be_bytes).collect()
    }

    /// The consumption of (group, topic), made if missing: then it has begun in no queue.
    fn consumption(&mut self, ids: (u32, u32)) -> &mut Consumption {
        self.consumptions.get_or_insert(ids)
    }
}

/// The index entry at `offset` of a queue.
pub(crate) fn index_entry(
    store: &StateStore,
    topic_id: u32,
    queue_id: u32,
    offset: u64,
) -> Option<IndexEntry> {
    let key = keys::offset_key(table::INDEX, &[topic_id, queue_id], offset);
    store.get(&key).map(|value| IndexEntry::decode(&value))
}

/// Calls `visit` with each index entry in `from..to` (`to` exclusive) until it says `false`.
pub(crate) fn index_entries(
    store: &StateStore,
    topic_id: u32,
    queue_id: u32,
    from: u64,
    to: u64,
    mut visit: impl FnMut(u64, IndexEntry) -> bool,
) {
    let start = keys::offset_key(table::INDEX, &[topic_id, queue_id], from);
    let end = keys::offset_key(table::INDEX, &[topic_id, queue_id], to);
    store.scan(&start, &end, |key, value| visit(keys::u64_at(key, 9), IndexEntry::decode(value)));
}

/// The first `count` offsets, from `from` on, of messages that are held behind another one of this message group.
pub(crate) fn held_behind(
    store: &StateStore,
    ids: (u32, u32),
    queue_id: u32,
    message_group_hash: u64,
    from: u64,
    count: usize,
) -> Vec<u64> {
    let key = |offset| keys::behind_key(ids, queue_id, message_group_hash, offset);
    let mut behind = Vec::new();
    store.scan(&key(from), &key(u64::MAX), |key, _| {
        behind.push(keys::behind_at(key));
        behind.len() < count
    });
    behind
}

/// The first index entry in `from..to` (`to` exclusive): messages may have been taken out.
pub(crate) fn first_index_entry(
    store: &StateStore,
    topic_id: u32,
    queue_id: u32,
    from: u64,
    to: u64,
) -> Option<(u64, IndexEntry)> {
    // Usually it is there, and a scan has to seek in every file of the tables.
    let key = keys::offset_key(table::INDEX, &[topic_id, queue_id], from);
    if from < to
        && let Some(value) = store.get(&key)
    {
        return Some((from, IndexEntry::decode(&value)));
    }
    let mut first = None;
    index_entries(store, topic_id, queue_id, from, to, |offset, entry| {
        first = Some((offset, entry));
        false
    });
    first
}

/// First offset of a queue whose message satisfies `wanted`, or its end. Messages that do not come
/// before all that do, so this is a binary search. `first` finds the first index entry of a range.
pub(crate) fn first_where(
    queue: Queue,
    first: impl Fn(u64, u64) -> Option<(u64, IndexEntry)>,
    wanted: impl Fn(&IndexEntry) -> bool,
) -> u64 {
    let (mut low, mut high) = (queue.min, queue.max);
    while low < high {
        let middle = low + (high - low) / 2;
        match first(middle, high) {
            Some((offset, entry)) if !wanted(&entry) => low = offset + 1,
            // None: taken out, or stored by the entry being applied and so not in the tables yet.
            _ => high = middle,
        }
    }
    low
}

/// First offset of a queue whose message was stored at `timestamp_ms` or later.
pub(crate) fn offset_at(
    store: &StateStore,
    topic_id: u32,
    queue_id: u32,
    queue: Queue,
    timestamp_ms: u64,
) -> u64 {
    let first = |from, to| first_index_entry(store, topic_id, queue_id, from, to);
    first_where(queue, first, |entry| entry.stored_ms >= timestamp_ms)
}

/// Calls `visit` with the topic id, the transaction id and the record of each half message, of one
/// topic or of all, until it says `false`.
pub(crate) fn halves(
    store: &StateStore,
    topic_id: Option<u32>,
    mut visit: impl FnMut(u32, &[u8], wire::HalfRecord) -> bool,
) {
    let prefix = topic_id.map_or(vec![table::HALF], |id| keys::key(table::HALF, &[id]));
    store.scan(&prefix, &keys::end_of(&prefix), |key, value| {
        visit(keys::u32_at(key, 1), &key[5..], decode(value))
    });
}

/// Calls `visit` with each timer whose record lies in these entries, the oldest entry first, until it says `false`.
pub(crate) fn timers_in_log(
    store: &StateStore,
    entries: Range<u64>,
    mut visit: impl FnMut(wire::Timer) -> bool,
) {
    let key = |index| keys::log_index_key(table::TIMER_BY_LOG, index);
    store.scan(&key(entries.start), &key(entries.end), |key, _| visit(keys::timer_at(key, 13)));
}

/// The record of a timer, and where its message lies.
pub(crate) fn timer(
    store: &StateStore,
    timer: &wire::Timer,
) -> Option<(wire::TimerRecord, IndexEntry)> {
    store.get(&keys::timer_key(timer)).map(|value| timer_record(&value))
}

/// Calls `visit` with each timer that is due at `from_ms` or later, but not with those that never are, its record, and where
/// its message lies, until it says `false`. The one that is due first comes first.
pub(crate) fn timers_from(
    store: &StateStore,
    from_ms: u64,
    visit: impl FnMut(wire::Timer, wire::TimerRecord, IndexEntry) -> bool,
) {
    timers_from_timer(store, &wire::Timer { due_ms: from_ms, ..Default::default() }, visit);
}

/// The same from one timer on: very many may be due in the same millisecond.
pub(crate) fn timers_from_timer(
    store: &StateStore,
    from: &wire::Timer,
    mut visit: impl FnMut(wire::Timer, wire::TimerRecord, IndexEntry) -> bool,
) {
    let from = keys::timer_key(from);
    let never = keys::timer_key(&wire::Timer { due_ms: u64::MAX, ..Default::default() });
    store.scan(&from, &never, |key, value| {
        let (record, entry) = timer_record(value);
        visit(keys::timer_at(key, 1), record, entry)
    });
}

fn timer_record(value: &[u8]) -> (wire::TimerRecord, IndexEntry) {
    let record: wire::TimerRecord = decode(value);
    let entry = IndexEntry::decode(&record.entry);
    (record, entry)
}

/// An index entry whose record was stored before it came into its queue.
pub(crate) struct Moved {
    pub(crate) topic_id: u32,
    pub(crate) queue_id: u32,
    /// Log index of the record.
    pub(crate) log_index: u64,
    /// Log index of the entry that put it into its queue.
    pub(crate) enqueued_index: u64,
}

impl Moved {
    fn of(key: &[u8], value: &[u8]) -> Self {
        Self {
            log_index: keys::u64_at(key, 1),
            topic_id: keys::u32_at(key, 9),
            queue_id: keys::u32_at(key, 13),
            enqueued_index: keys::u64_at(value, 0),
        }
    }
}

/// Calls `visit` with every moved index entry whose record lies in an entry before `log_index`, until
/// it says `false`. Some may be gone, see [`State::is_gone`].
pub(crate) fn moved_before(
    store: &StateStore,
    log_index: u64,
    mut visit: impl FnMut(&[u8], Moved) -> bool,
) {
    let end = keys::log_index_key(table::MOVED, log_index);
    store.scan(&[table::MOVED], &end, |key, value| visit(key, Moved::of(key, value)));
}

/// Returns the first `count` records of the losses that the entry at `log_index` and later ones accepted.
pub(crate) fn losses(store: &StateStore, log_index: u64, count: usize) -> Vec<wire::LossRecord> {
    let mut losses = Vec::new();
    store.scan(&keys::log_index_key(table::LOSS, log_index), &[table::LOSS + 1], |_, value| {
        losses.push(decode(value));
        losses.len() < count
    });
    losses
}

fn scan(store: &StateStore, table: u8, mut visit: impl FnMut(&[u8], &[u8])) {
    store.scan(&[table], &[table + 1], |key, value| {
        visit(key, value);
        true
    });
}

fn decode<M: Message + Default>(value: &[u8]) -> M {
    match M::decode(value) {
        Ok(message) => message,
        Err(error) => panic!("a record of the state tables does not decode: {error}"),
    }
}

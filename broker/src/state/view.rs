//! What the state holds, for tests and tools that compare it.
//!
//! Not here: anything that serves clients; reading everything is slow.

use std::collections::BTreeMap;

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::state::StateStore;

use super::Queue;
use super::State;
use super::keys;
use super::keys::IndexEntry;
use super::keys::table;

/// A look at the state, in memory and in the tables.
#[derive(Clone, Copy)]
pub struct View<'a> {
    state: &'a State,
    store: &'a StateStore,
}

/// A queue and what can be read in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueView {
    /// First offset that may have a message.
    pub min: u64,
    /// The offset of the next message.
    pub max: u64,
    /// The messages by offset, in order.
    pub messages: Vec<(u64, IndexEntry)>,
}

/// A lite topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiteView {
    /// Its queue id.
    pub queue_id: u32,
    /// What it is called.
    pub name: String,
    /// When it was made or last sent to.
    pub touched_ms: u64,
    /// Its messages.
    pub queue: QueueView,
}

/// How far a group is in one queue.
#[derive(Clone, Debug, PartialEq)]
pub struct ProgressView {
    /// Next offset that was neither handed out nor held back.
    pub next_offset: u64,
    /// Every offset below this one is consumed.
    pub commit_offset: u64,
    /// What is out or held back, by offset, in order.
    pub inflight: Vec<(u64, wire::InflightRecord)>,
}

/// How far a group is in a topic.
#[derive(Clone, Debug, PartialEq)]
pub struct ConsumptionView {
    /// By queue id, as far as the group has begun to consume them.
    pub queues: Vec<(u32, ProgressView)>,
    /// What was handed out, by (when it becomes visible, queue id, offset).
    pub due: Vec<(u64, u32, u64)>,
    /// What was held back and may be handed out now: (queue id, offset).
    pub ready: Vec<(u32, u64)>,
    /// What can be read again: (hash of the attempt id, queue id, offset).
    pub attempts: Vec<(u64, u32, u64)>,
    /// With which filters members receive.
    pub subscriptions: Vec<wire::Subscription>,
    /// Which client has a queue for itself, by queue id.
    pub locks: Vec<(u32, wire::LockRecord)>,
    /// How far the group is in lite topics, by queue id.
    pub lite: Vec<(u32, ProgressView)>,
    /// Which client subscribes to which lite topics, by queue id.
    pub lite_members: Vec<(String, Vec<u32>)>,
}

impl State {
    /// A look at this state, whose tables are `store`.
    pub fn view<'a>(&'a self, store: &'a StateStore) -> View<'a> {
        View { state: self, store }
    }
}

impl View<'_> {
    /// Leader's time of the last entry.
    pub fn time_ms(&self) -> u64 {
        self.state.time_ms
    }

    /// Retention has deleted everything that came into its queue before this log index.
    pub fn trimmed_before(&self) -> u64 {
        self.state.trimmed_before
    }

    /// The first log index of which a record is still in a queue, as far as retention has deleted them.
    pub fn needed_from(&self) -> u64 {
        self.state.needed_from(self.store)
    }

    /// No timer is due before this time; `u64::MAX` without one.
    pub fn next_due_ms(&self) -> u64 {
        self.state.next_due_ms
    }

    /// The topics, by id.
    pub fn topics(&self) -> Vec<wire::TopicRecord> {
        self.state.topics.values().map(|topic| (*topic.record).clone()).collect()
    }

    /// The consumer groups, by id.
    pub fn groups(&self) -> Vec<wire::GroupRecord> {
        self.state.groups.values().cloned().collect()
    }

    /// The users with their policies, by name.
    pub fn users(&self) -> Vec<wire::UserRecord> {
        self.state.rules.users().map(|user| (**user).clone()).collect()
    }

    /// The queues of a topic, by id.
    pub fn queues(&self, topic_id: u32) -> Vec<QueueView> {
        let queues = self.state.topics.get(&topic_id).map_or(&[][..], |topic| &topic.queues);
        (0..).zip(queues).map(|(queue_id, queue)| self.queue(topic_id, queue_id, *queue)).collect()
    }

    /// The lite topics of a topic, by queue id.
    pub fn lite_topics(&self, topic_id: u32) -> Vec<LiteView> {
        let Some(topic) = self.state.topics.get(&topic_id) else { return Vec::new() };
        let view = |(queue_id, lite): (u32, &super::lite::LiteTopic)| LiteView {
            queue_id,
            name: lite.name.to_string(),
            touched_ms: lite.touched_ms,
            queue: self.queue(topic_id, queue_id, lite.queue),
        };
        topic.lite.each_from(0).map(view).collect()
    }

    fn queue(&self, topic_id: u32, queue_id: u32, Queue { min, max, .. }: Queue) -> QueueView {
        let mut messages = Vec::new();
        super::index_entries(self.store, topic_id, queue_id, 0, u64::MAX, |offset, entry| {
            messages.push((offset, entry));
            true
        });
        QueueView { min, max, messages }
    }

    /// How far each group is in each topic it consumes, by (group id, topic id).
    pub fn consumptions(&self) -> Vec<((u32, u32), ConsumptionView)> {
        let view = |ids: (u32, u32), consumption: &super::Consumption| ConsumptionView {
            queues: self.progress(ids, &consumption.queues),
            due: {
                let mut due: Vec<_> = consumption.by_time().flatten().copied().collect();
                due.sort_unstable();
                due
            },
            ready: consumption.ready.iter().collect(),
            attempts: consumption
                .attempts
                .iter()
                .flat_map(|(hash, places)| places.iter().map(|place| (*hash, place.0, place.1)))
                .collect(),
            subscriptions: consumption.subscriptions.clone(),
            locks: consumption.locks.clone().into_iter().collect(),
            lite: self.progress(ids, &consumption.lite.progress),
            lite_members: consumption
                .lite
                .members()
                .map(|(client_id, own)| (client_id.to_string(), own.iter().copied().collect()))
                .collect(),
        };
        let mut all: Vec<_> =
            self.state.consumptions.iter().map(|(ids, it)| (ids, view(ids, it))).collect();
        all.sort_unstable_by_key(|(ids, _)| *ids);
        all
    }

    fn progress(
        &self,
        ids: (u32, u32),
        queues: &BTreeMap<u32, super::Progress>,
    ) -> Vec<(u32, ProgressView)> {
        let view = |(queue_id, progress): (&u32, &super::Progress)| {
            let mut view = ProgressView::of(progress);
            let prefix = keys::key(table::BEHIND, &[ids.0, ids.1, *queue_id]);
            self.store.scan(&prefix, &keys::end_of(&prefix), |key, _| {
                let message_group_hash = keys::u64_at(key, 13);
                let record = wire::InflightRecord { message_group_hash, ..Default::default() };
                view.inflight.push((keys::behind_at(key), record));
                true
            });
            view.inflight.sort_unstable_by_key(|(offset, _)| *offset);
            (*queue_id, view)
        };
        queues.iter().map(view).collect()
    }

    /// What is to happen at a time, in the order in which it will, and where its message lies.
    pub fn timers(&self) -> Vec<(wire::Timer, wire::TimerRecord, IndexEntry)> {
        let mut timers = Vec::new();
        super::scan(self.store, table::TIMER, |key, value| {
            let record: wire::TimerRecord = super::decode(value);
            let entry = IndexEntry::decode(&record.entry);
            timers.push((keys::timer_at(key, 1), record, entry));
        });
        timers
    }

    /// Half messages: topic id, transaction id, record, and where the message lies.
    pub fn halves(&self) -> Vec<(u32, Vec<u8>, wire::HalfRecord, IndexEntry)> {
        let mut halves = Vec::new();
        super::halves(self.store, None, |topic_id, transaction_id, record| {
            let entry = IndexEntry::decode(&record.entry);
            halves.push((topic_id, transaction_id.to_vec(), record, entry));
            true
        });
        halves
    }

    /// Records of timers that lie before `log_index`, as retention finds them: the oldest first.
    pub fn timers_in_log_before(&self, log_index: u64) -> Vec<wire::Timer> {
        let mut timers = Vec::new();
        super::timers_in_log(self.store, 0..log_index, |timer| {
            timers.push(timer);
            true
        });
        timers
    }
}

impl ProgressView {
    fn of(progress: &super::Progress) -> Self {
        Self {
            next_offset: progress.next_offset,
            commit_offset: progress.commit_offset(),
            inflight: progress.inflight.iter().map(|(at, it)| (*at, it.record())).collect(),
        }
    }
}

//! Read-only dumps of the state, for tests and tools that compare states.
//!
//! These methods read whole tables and are too slow for serving clients.

use std::collections::BTreeMap;

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;

use crate::keys::table;
use crate::{IndexEntry, Queue, State, keys};

/// A read-only view of both the in-memory state and the state store.
#[derive(Clone, Copy)]
pub struct View<'a> {
    state: &'a State,
    store: &'a StateStore,
}

/// The bounds and messages of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueView {
    /// The first offset that may hold a message.
    pub min: QueueOffset,
    /// The offset that the next message will get.
    pub max: QueueOffset,
    /// The offset and index entry of each message, in offset order.
    pub messages: Vec<(QueueOffset, IndexEntry)>,
}

/// A lite topic (a small named queue within a parent topic) and its messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiteView {
    /// The ID of the queue that backs the lite topic.
    pub queue_id: QueueId,
    /// The name of the lite topic.
    pub name: String,
    /// The time of its creation or last message.
    pub touched_at: LogTime,
    /// The contents of the backing queue.
    pub queue: QueueView,
}

/// The position of a consumer group in one queue.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueCursorView {
    /// The first offset that has been neither delivered nor deferred (skipped for now, to be
    /// delivered later).
    pub next_offset: QueueOffset,
    /// The offset below which all messages are consumed.
    pub commit_offset: QueueOffset,
    /// The in-flight and deferred messages, in offset order.
    pub inflight: Vec<(QueueOffset, wire::InflightRecord)>,
}

/// The state of a consumer group in one topic.
#[derive(Clone, Debug, PartialEq)]
pub struct ConsumerStateView {
    /// The cursors of the regular queues that the group has started to consume, by queue ID.
    pub queues: Vec<(QueueId, QueueCursorView)>,
    /// The in-flight messages, as sorted (end of invisible time, queue ID, offset) tuples.
    pub due: Vec<(LogTime, QueueId, QueueOffset)>,
    /// The deferred messages that can now be delivered, as (queue ID, offset).
    pub ready: Vec<(QueueId, QueueOffset)>,
    /// The messages that a retried receive request can read again, as (attempt ID hash, queue ID,
    /// offset). A client repeats the attempt ID when it retries a request.
    pub attempts: Vec<(u64, QueueId, QueueOffset)>,
    /// The filters that members of the group use.
    pub subscriptions: Vec<wire::FilterExpression>,
    /// The exclusive queue locks held by clients, by queue ID.
    pub locks: Vec<(QueueId, wire::LockRecord)>,
    /// The group's cursors in lite topics, by queue ID.
    pub lite: Vec<(QueueId, QueueCursorView)>,
    /// The ID of each subscribed client, with the queue IDs of its lite topics.
    pub lite_members: Vec<(String, Vec<QueueId>)>,
}

impl State {
    /// Returns a view of this state and of `store`, which must be its state store.
    pub fn view<'a>(&'a self, store: &'a StateStore) -> View<'a> {
        View { state: self, store }
    }
}

impl View<'_> {
    /// Returns the leader's timestamp in the last applied entry.
    pub fn log_time(&self) -> LogTime {
        self.state.log_time
    }

    /// Returns the log index before which no message needs the log.
    pub fn trimmed_before(&self) -> LogIndex {
        self.state.trimmed_before
    }

    /// Returns a lower bound on the due time of the next timer, or the maximum if there are no
    /// timers. Timers schedule work such as enqueuing a delayed message.
    pub fn next_due_at(&self) -> LogTime {
        self.state.next_due_at()
    }

    /// Returns all topics, ordered by ID.
    pub fn topics(&self) -> Vec<wire::TopicRecord> {
        self.state.topics.values().map(|topic| (*topic.record).clone()).collect()
    }

    /// Returns all consumer groups, ordered by ID.
    pub fn groups(&self) -> Vec<wire::GroupRecord> {
        self.state.groups.values().cloned().collect()
    }

    /// Returns all users with their policies, ordered by name.
    pub fn users(&self) -> Vec<wire::UserRecord> {
        self.state.acl.principals().map(|user| (**user).clone()).collect()
    }

    /// Returns the regular queues of a topic, ordered by ID.
    pub fn queues(&self, topic_id: TopicId) -> Vec<QueueView> {
        let queues = self.state.topics.get(&topic_id).map_or(&[][..], |topic| &topic.queues);
        QueueId::all()
            .zip(queues)
            .map(|(queue_id, queue)| self.queue(topic_id, queue_id, *queue))
            .collect()
    }

    /// Returns the lite topics of a topic, ordered by queue ID.
    pub fn lite_topics(&self, topic_id: TopicId) -> Vec<LiteView> {
        let Some(topic) = self.state.topics.get(&topic_id) else { return Vec::new() };
        let view = |(queue_id, lite): (QueueId, &crate::lite::LiteTopic)| LiteView {
            queue_id,
            name: lite.name.to_string(),
            touched_at: lite.touched_at,
            queue: self.queue(topic_id, queue_id, lite.queue),
        };
        topic.lite.iter_from(QueueId(0)).map(view).collect()
    }

    fn queue(&self, topic_id: TopicId, queue_id: QueueId, queue: Queue) -> QueueView {
        let mut messages = Vec::new();
        let from = QueueOffset(0);
        let to = QueueOffset::MAX;
        crate::index_entries(self.store, topic_id, queue_id, from, to, |offset, entry| {
            messages.push((offset, entry));
            true
        });
        QueueView { min: queue.min, max: queue.max, messages }
    }

    /// Returns the state of each consumer group in each topic that it consumes, ordered by (group
    /// ID, topic ID).
    pub fn consumer_states(&self) -> Vec<(GroupTopic, ConsumerStateView)> {
        let view = |ids: GroupTopic, consumer_state: &crate::ConsumerState| ConsumerStateView {
            queues: self.cursors(ids, &consumer_state.queues),
            due: {
                let mut due: Vec<_> =
                    consumer_state.deadline_indexes().flatten().copied().collect();
                let prefix = keys::key(table::RETRY_BY_TIME, ids);
                self.store.scan(&prefix, &keys::prefix_end(&prefix), |key, _| {
                    let retry = keys::RetryByTimeKey::decode(key);
                    due.push((retry.due_at, retry.queue_id, retry.offset));
                    true
                });
                due.sort_unstable();
                due
            },
            ready: {
                let skipped = consumer_state.queues.iter().flat_map(|(queue_id, cursor)| {
                    cursor.skipped.offsets_from(QueueOffset(0)).map(|offset| (*queue_id, offset))
                });
                let mut ready: Vec<_> = consumer_state.ready.iter().chain(skipped).collect();
                ready.sort_unstable();
                ready
            },
            attempts: consumer_state
                .by_attempt_id
                .iter()
                .flat_map(|(hash, positions)| {
                    positions.iter().map(|position| (*hash, position.0, position.1))
                })
                .collect(),
            subscriptions: consumer_state.subscriptions.clone(),
            locks: consumer_state.locks.clone().into_iter().collect(),
            lite: self.cursors(ids, &consumer_state.lite.cursors),
            lite_members: consumer_state
                .lite
                .members()
                .map(|(client_id, queue_ids)| {
                    (client_id.to_string(), queue_ids.iter().copied().collect())
                })
                .collect(),
        };
        let mut all: Vec<_> =
            self.state.consumer_states.iter().map(|(ids, state)| (ids, view(ids, state))).collect();
        all.sort_unstable_by_key(|(ids, _)| *ids);
        all
    }

    fn cursors(
        &self,
        ids: GroupTopic,
        queues: &BTreeMap<QueueId, crate::QueueCursor>,
    ) -> Vec<(QueueId, QueueCursorView)> {
        let view = |(queue_id, cursor): (&QueueId, &crate::QueueCursor)| {
            let deliveries = cursor.inflight.iter();
            let mut inflight: Vec<_> =
                deliveries.map(|(offset, delivery)| (*offset, delivery.to_record())).collect();
            let skipped = cursor.skipped.offsets_from(QueueOffset(0));
            inflight.extend(skipped.map(|offset| (offset, wire::InflightRecord::default())));
            keys::scan_blocked(self.store, ids, *queue_id, |message_group_hash, offset| {
                let record = wire::InflightRecord { message_group_hash, ..Default::default() };
                inflight.push((offset, record));
            });
            crate::waiting_retries(
                self.store,
                ids,
                *queue_id,
                QueueOffset(0)..QueueOffset::MAX,
                |offset, delivery| {
                    inflight.push((offset, delivery.to_record()));
                    true
                },
            );
            inflight.sort_unstable_by_key(|(offset, _)| *offset);
            let next_offset = cursor.next_offset;
            let commit_offset = cursor.commit_offset();
            (*queue_id, QueueCursorView { next_offset, commit_offset, inflight })
        };
        queues.iter().map(view).collect()
    }

    /// Returns all timers in firing order, each with its record and the index entry of its message.
    pub fn timers(&self) -> Vec<(wire::Timer, wire::TimerRecord, IndexEntry)> {
        let mut timers = Vec::new();
        crate::scan(self.store, table::TIMER, |key, value| {
            let (record, entry) = crate::decode_timer_record(value);
            timers.push((keys::timer(key), record, entry));
        });
        timers
    }

    /// Returns all half messages as (topic ID, transaction ID, record, index entry).
    pub fn half_messages(&self) -> Vec<(TopicId, Vec<u8>, wire::HalfMessageRecord, IndexEntry)> {
        let mut half_messages = Vec::new();
        crate::half_messages(self.store, None, |topic_id, transaction_id, record| {
            let entry = IndexEntry::decode(&record.entry);
            half_messages.push((topic_id, transaction_id.to_vec(), record, entry));
            true
        });
        half_messages
    }

    /// Returns the timers whose message records precede `log_index`, in the order in which
    /// retention finds them: oldest record first.
    pub fn timers_in_log_before(&self, log_index: LogIndex) -> Vec<wire::Timer> {
        let mut timers = Vec::new();
        crate::timers_in_log(self.store, LogIndex(0)..log_index, |timer| {
            timers.push(timer);
            true
        });
        timers
    }
}

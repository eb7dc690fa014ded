//! Reads of this node's replica, for a protocol that formats its own admin responses.
//!
//! A [`Replica`] neither authorizes nor forwards. Its caller authorizes the request first, and calls
//! [`Service::catch_up`] if the result must be current. Every result is a copy, so the caller never
//! holds the state lock.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use raftmq_core::admission::memory::ResponsePermit;
use raftmq_core::consume::QueuedMessage;
use raftmq_core::node::Node;
use raftmq_core::request::RequestError;
use raftmq_core::service::Service;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::state::StateStore;
use raftmq_state as state;
use raftmq_state::acl::AccessControl;
use raftmq_state::{Queue, QueueCursor, Topic};
use tonic::Status;

use crate::handlers::{run_blocking, topic_to_wire};
use crate::service::{AdminOrigin, AdminService};

/// The maximum number of messages that are sampled to estimate the mean message size.
const SIZE_SAMPLES_MAX: u64 = 128;
/// The maximum number of retries that are read to count them or to find one by its ID.
const RETRIES_MAX: usize = 1000;
/// The maximum size of the retries that are counted. All of them are in memory at once.
const COUNTED_BYTES_MAX: usize = 16 << 20;
/// The maximum size of the retries that are read, one at a time, to find one by its ID.
const SCANNED_BYTES_MAX: usize = 64 << 20;

/// Read access to the state and the messages of this node. A method that blocks on the disk says
/// so, and must be called within [`Self::run_blocking`].
#[derive(Clone)]
pub struct Replica {
    pub(crate) node: Node,
}

/// A copy of a topic's definition and of the offset ranges of its queues.
#[derive(Clone, Debug)]
pub struct TopicQueues {
    /// The topic's ID in this broker group.
    pub id: TopicId,
    /// The topic's definition.
    pub record: Arc<wire::TopicRecord>,
    /// The queues, in the order of their IDs.
    pub queues: Vec<Queue>,
}

impl TopicQueues {
    fn new(topic: &Topic) -> Self {
        Self { id: topic.id(), record: topic.record.clone(), queues: topic.queues.clone() }
    }
}

/// A consumer group's committed offset in one queue.
#[derive(Clone, Debug)]
pub struct QueueProgress {
    /// The ID of the queue's topic.
    pub topic_id: TopicId,
    /// The name of the queue's topic.
    pub topic: String,
    /// The queue's ID within the topic.
    pub queue_id: QueueId,
    /// The queue's offset range.
    pub queue: Queue,
    /// The committed offset, or the queue's first offset if the group has none.
    pub offset: QueueOffset,
}

impl Replica {
    /// Returns the replica of the node on which `service` runs.
    #[allow(clippy::disallowed_methods, reason = "this is the admin API's way to the node")]
    pub fn new(service: &Service) -> Self {
        Self { node: service.node_for_admin().clone() }
    }

    /// Returns the admin API of this node for requests from `origin`.
    pub fn into_admin_service(self, origin: AdminOrigin) -> AdminService {
        AdminService::new(self.node, origin)
    }

    /// Runs `work` on a blocking thread.
    ///
    /// # Errors
    /// Returns the error of `work`, or `INTERNAL` if the node is stopping.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        run_blocking(&self.node, move |node| work(&Self { node: node.clone() })).await
    }

    /// Returns the name of this node's broker group.
    pub fn broker_group(&self) -> &str {
        &self.node.config.broker_group
    }

    /// Returns the ID that the cluster has had since it was founded.
    pub fn cluster_id(&self) -> u64 {
        self.node.catalog().original_cluster_id
    }

    /// Returns whether this node's TLS settings allow requests to other broker groups.
    pub fn trusts_broker_groups(&self) -> bool {
        self.node.trusts_broker_groups()
    }

    /// Queries all name servers concurrently for what they know about this cluster.
    pub async fn name_server_statuses(&self) -> Vec<wire::NameServerStatus> {
        self.node.name_server_statuses().await
    }

    /// Returns the status of this node's Raft replica and disk.
    pub fn raft_status(&self) -> wire::NodeStatusResponse {
        self.node.raft.status()
    }

    /// Returns the time at which this node started, as Unix time in milliseconds.
    pub fn started_ms(&self) -> u64 {
        self.node.clients.started_ms()
    }

    /// Returns the wall time of the broker group, as Unix time in milliseconds.
    pub fn wall_ms(&self) -> u64 {
        self.node.wall_time().get()
    }

    /// Estimates the store time of the oldest message, as Unix time in milliseconds. Compacted
    /// topics, topics with a longer retention and segments that await deletion may hold older messages.
    pub fn oldest_message_ms(&self) -> u64 {
        let retention_ms = match self.node.settings().retention_ms() {
            0 => u64::MAX,
            retention_ms => retention_ms,
        };
        let state = self.node.state.read();
        let first =
            state.topics.first_key_value().map(|(_, topic)| LogTime(topic.record.created_ms));
        let now = self.node.log_time();
        self.node.to_wall(first.unwrap_or(now).max(now.saturating_sub(retention_ms))).get()
    }

    /// Returns the users and policies.
    pub fn access_control(&self) -> Arc<AccessControl> {
        self.node.state.read().acl.clone()
    }

    /// Returns the version of the topics and consumer groups. Read it before them: if they change
    /// in between, a tool then sees an outdated revision and fetches them again.
    pub fn revision(&self) -> u64 {
        self.node.state.read().revision
    }

    /// Returns a topic and its queues.
    ///
    /// # Errors
    /// Returns [`RequestError::TopicNotFound`] if the topic does not exist.
    pub fn topic(&self, name: &str) -> Result<TopicQueues, RequestError> {
        let topic = self.node.state.read().topic(name).map(TopicQueues::new);
        topic.ok_or_else(|| RequestError::TopicNotFound(name.to_owned()))
    }

    /// Returns a topic in the form of the admin API, or `None` if it does not exist.
    pub fn describe_topic(&self, name: &str) -> Option<wire::Topic> {
        self.node.state.read().topic(name).map(|topic| topic_to_wire(&self.node, topic))
    }

    /// Returns the definition and the number of queues of every topic.
    pub fn topics(&self) -> Vec<(Arc<wire::TopicRecord>, usize)> {
        self.node.state.filter_map_topics(|topic| {
            let is_listed = topic.record.name != names::AUDIT_TOPIC;
            is_listed.then(|| (topic.record.clone(), topic.queues.len()))
        })
    }

    /// Returns the number of delayed and half messages in all topics.
    pub fn pending_count(&self) -> u64 {
        let counts =
            self.node.state.filter_map_topics(|topic| NonZeroU64::new(topic.pending_count));
        counts.into_iter().map(NonZeroU64::get).sum()
    }

    /// Returns the names of the system topics.
    pub fn system_topic_names(&self) -> Vec<String> {
        self.node.state.filter_map_topics(|topic| {
            let name = &topic.record.name;
            names::is_system_topic(name).then(|| name.clone())
        })
    }

    /// Returns the name of the other broker group that stores `topic`, or `None` if this group has
    /// the topic or no group does. A FIFO or compacted topic exists in only one broker group.
    pub fn remote_owner(&self, topic: &str) -> Option<String> {
        self.node.state.read().catalog.remote_placement(topic).map(|member| member.name.clone())
    }

    /// Returns the definitions of all consumer groups.
    pub fn groups(&self) -> Vec<wire::GroupRecord> {
        self.node.state.map_groups(Clone::clone)
    }

    /// Returns the names of all consumer groups.
    pub fn group_names(&self) -> Vec<String> {
        self.node.state.map_groups(|group| group.name.clone())
    }

    /// Returns the names of the topics that a consumer group has consumed.
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the group does not exist.
    pub fn consumed_topic_names(&self, group: &str) -> Result<Vec<String>, RequestError> {
        Ok(self.node.state.flat_map_in_steps(&self.node.consumed_topics(group)?, |state, ids| {
            state.topics.get(&ids.topic).map(|topic| topic.record.name.clone())
        }))
    }

    /// Returns a group's progress in the queues of `topics` or, if that is empty, of all
    /// topics that the group has consumed. Unknown topics are skipped, and an unknown group has no
    /// offsets.
    pub fn queue_progress(&self, group: &str, topics: &[String]) -> Vec<QueueProgress> {
        let node = &self.node;
        let group_id = node.group_id(group).ok();
        let topic_ids: Vec<TopicId> = match topics {
            [] => node
                .consumed_topics(group)
                .unwrap_or_default()
                .iter()
                .map(|ids| ids.topic)
                .collect(),
            topics => topics.iter().filter_map(|topic| node.topic_id(topic).ok()).collect(),
        };
        node.state.flat_map_in_steps(&topic_ids, |state, topic_id| {
            let Some(topic) = state.topics.get(topic_id) else { return Vec::new() };
            let consumer =
                group_id.and_then(|id| state.consumer_states.get(&GroupTopic::new(id, *topic_id)));
            let row = |(queue_id, queue): (QueueId, Queue)| {
                let cursor = consumer.and_then(|consumer| consumer.cursor(queue_id));
                QueueProgress {
                    topic_id: *topic_id,
                    topic: topic.record.name.clone(),
                    queue_id,
                    queue,
                    offset: cursor.map_or(queue.min, QueueCursor::commit_offset),
                }
            };
            QueueId::all().zip(topic.queues.iter().copied()).map(row).collect()
        })
    }

    /// Returns the store time of a queue's first message as Unix time in milliseconds, or `None` if
    /// the queue is empty or does not exist.
    pub async fn earliest_store_time(&self, topic: &str, queue_id: QueueId) -> Option<u64> {
        let topic = self.topic(topic).ok()?;
        let queue = topic.queues.get(queue_id.index()).filter(|queue| queue.min < queue.max)?;
        let first = self.node.index_entry(topic.id, queue_id, queue.min).await?;
        Some(self.node.to_wall(first.stored_at).get())
    }

    /// Returns the store time of the first message at or after `from` in the queue of `progress`,
    /// as Unix time in milliseconds. It blocks.
    pub fn store_time_from(&self, progress: &QueueProgress, from: QueueOffset) -> Option<u64> {
        let QueueProgress { topic_id, queue_id, queue, .. } = *progress;
        let store = self.node.raft.store();
        let first =
            state::first_index_entry(store, topic_id, queue_id, from.max(queue.min), queue.max);
        first.map(|(_, entry)| self.node.to_wall(entry.stored_at).get())
    }

    /// Returns the store time of the message before `offset` as Unix time in milliseconds, or 0 if
    /// there is no such message. It blocks.
    pub fn store_time_before(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        offset: QueueOffset,
    ) -> u64 {
        let store = self.node.raft.store();
        let last = offset.get().checked_sub(1).map(QueueOffset);
        let entry = last.and_then(|last| state::index_entry(store, topic_id, queue_id, last));
        entry.map_or(0, |entry| self.node.to_wall(entry.stored_at).get())
    }

    /// Counts the messages before offset `end` that were stored within the last `period`. It blocks.
    pub fn count_recent(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        queue: Queue,
        end: QueueOffset,
        period: Duration,
    ) -> u64 {
        let since = self.node.log_time().saturating_sub(period.as_millis() as u64);
        // An idle queue costs only a single index lookup.
        if self.store_time_before(topic_id, queue_id, queue.max) < self.node.to_wall(since).get() {
            return 0;
        }
        let begin = state::offset_at(self.node.raft.store(), topic_id, queue_id, queue, since);
        end.distance_from(begin)
    }

    /// Estimates the mean message size in bytes by sampling the `count` messages before offset
    /// `end`. It blocks.
    pub fn mean_bytes(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        end: QueueOffset,
        count: u64,
    ) -> f64 {
        let store = self.node.raft.store();
        let step = count.div_ceil(SIZE_SAMPLES_MAX).max(1) as usize;
        let offsets = (end.saturating_sub(count).get()..end.get()).step_by(step).map(QueueOffset);
        let sizes = offsets.filter_map(|offset| {
            state::index_entry(store, topic_id, queue_id, offset).map(|entry| entry.length)
        });
        let (seen, bytes) =
            sizes.fold((0, 0.0), |(seen, sum), size| (seen + 1, sum + f64::from(size)));
        if seen == 0 { 0.0 } else { bytes / f64::from(seen) }
    }

    /// Counts the messages of `topic` that entered a group's retry topic within the last `period`.
    /// The scan is bounded, so the result is a lower bound.
    pub async fn count_retries(&self, topic: &str, group: &str, period: Duration) -> usize {
        let Some((topic_id, queue)) = self.retry_queue(&names::retry_topic(group)) else {
            return 0;
        };
        let since = self.node.log_time().saturating_sub(period.as_millis() as u64);
        let read_entries = move |store: &StateStore| {
            let begin = state::offset_at(store, topic_id, QueueId(0), queue, since);
            let mut entries = Vec::new();
            let mut bytes = 0;
            state::index_entries(store, topic_id, QueueId(0), begin, queue.max, |_, entry| {
                bytes += entry.length as usize;
                entries.push(entry);
                entries.len() < RETRIES_MAX && bytes < COUNTED_BYTES_MAX
            });
            entries
        };
        let entries = self.node.raft.query_state(read_entries).await;
        let messages = self.node.read_all(entries.iter()).await;
        messages.iter().flatten().filter(|message| message.view().topic == topic).count()
    }

    /// Scans a retry topic backwards for a message ID, and returns the queue ID and offset of the
    /// newest match.
    ///
    /// Clients identify these messages by the ID of the original message, but the index maps that ID
    /// only to the original.
    pub async fn find_retry(&self, topic: &str, id: &str) -> Option<(QueueId, QueueOffset)> {
        let node = &self.node;
        let (topic_id, queue) = self.retry_queue(topic)?;
        let begin = queue.max.saturating_sub(RETRIES_MAX as u64).max(queue.min);
        let mut bytes = 0;
        for offset in QueueOffset::range(begin..queue.max).rev() {
            let Some(entry) = node.index_entry(topic_id, QueueId(0), offset).await else {
                continue;
            };
            bytes += entry.length as usize;
            if bytes > SCANNED_BYTES_MAX {
                break;
            }
            if node.read_one(&entry).await.is_ok_and(|message| message.view().message_id == id) {
                return Some((QueueId(0), offset));
            }
        }
        None
    }

    /// Returns the ID and the only queue of a retry topic, or `None` if `topic` is not one.
    fn retry_queue(&self, topic: &str) -> Option<(TopicId, Queue)> {
        topic.strip_prefix(names::RETRY_PREFIX)?;
        let topic = self.topic(topic).ok()?;
        Some((topic.id, topic.queues.first().copied()?))
    }

    /// Finds messages by key or ID until they reach `bytes_max`. A delayed message or half message that is not
    /// in a queue yet has [`raftmq_state::NO_OFFSET`].
    ///
    /// # Errors
    /// Fails if the request is invalid, or if a message cannot be read.
    pub async fn find(
        &self,
        request: wire::FindMessagesRequest,
        bytes_max: usize,
        permit: &Arc<ResponsePermit>,
    ) -> Result<Vec<QueuedMessage>, Status> {
        crate::handlers::find::find_stored(&self.node, request, permit, bytes_max).await
    }

    /// Returns the offset that the next message of a queue will get.
    pub fn queue_end(&self, topic: &str, queue_id: QueueId) -> Option<QueueOffset> {
        Some(self.node.state.read().topic(topic)?.queue(queue_id)?.max)
    }

    /// Reads the message at an offset, if this node can. Its size replaces the charge of `permit`.
    pub async fn read_at(
        &self,
        topic: &str,
        (queue_id, offset): (QueueId, QueueOffset),
        permit: &ResponsePermit,
    ) -> Option<QueuedMessage> {
        let node = &self.node;
        let entry = node.index_entry(node.topic_id(topic).ok()?, queue_id, offset).await?;
        permit.resize(0);
        permit.reserve(entry.decoded_bytes()).await;
        Some(QueuedMessage::new(node, node.read_one(&entry).await.ok()?, queue_id, offset, &entry))
    }
}

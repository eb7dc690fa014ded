//! A queue in a remote cluster: its bounds, its messages and the offsets of its consumer groups.

use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::remoting::record::{self, Record};
use raftmq_proto::remoting::{Frame, codes};

use super::{Cluster, Queue, RemotingError};

/// Bits of a pull's `sysFlag`: the request commits an offset, uses long polling, and carries its
/// filter.
const FLAG_COMMIT_OFFSET: i64 = 1;
const FLAG_SUSPEND: i64 = 2;
const FLAG_SUBSCRIPTION: i64 = 4;

/// The parameters of a pull.
#[derive(Clone, Copy, Debug, Default)]
pub struct PullRequest<'a> {
    /// The consumer group.
    pub group: &'a str,
    /// The offset of the first message.
    pub offset: i64,
    /// The maximum number of messages.
    pub count_max: u32,
    /// The time for which the broker waits for a message.
    pub wait: Duration,
    /// Whether the request also commits `offset` for the consumer group.
    pub commits: bool,
    /// Whether the filter is the one that a heartbeat has reported. Otherwise all messages match.
    pub is_subscribed: bool,
    /// Whether that filter is an SQL92 condition.
    pub is_sql: bool,
    /// Whether RaftMQ returns the messages of AMQP senders in their stored form.
    pub wants_stored_form: bool,
}

/// The result of one pull.
pub struct Batch {
    /// The requested offset.
    pub offset: i64,
    /// The offset at which to continue. It skips offsets that were deleted or have no message.
    pub next: Option<i64>,
    /// The end offset of the queue.
    pub end: Option<i64>,
    /// Whether the requested offset was outside the queue.
    pub is_out_of_range: bool,
    /// The messages, in the order of their offsets.
    pub records: Vec<Record>,
}

impl Batch {
    /// Returns the offset of the next pull.
    pub fn next_offset(&self) -> i64 {
        self.next.unwrap_or(self.offset)
    }
}

/// One queue of a topic, with the client of the cluster that stores it.
#[derive(Clone)]
pub struct RemoteQueue {
    /// The client of the cluster.
    pub cluster: Arc<Cluster>,
    /// The name of the topic.
    pub topic: String,
    /// The broker name and the queue ID.
    pub queue: Queue,
}

impl RemoteQueue {
    /// Refers to `queue` of `topic`, without contacting the cluster.
    pub fn new(cluster: &Arc<Cluster>, topic: &str, queue: Queue) -> Self {
        Self { cluster: cluster.clone(), topic: topic.to_owned(), queue }
    }

    /// Sends `request` to the queue's broker.
    pub async fn call(&self, request: Frame) -> Result<Frame, RemotingError> {
        self.cluster.call_broker(&self.queue.broker, request).await
    }

    /// Returns the offset of the oldest message that the queue retains.
    pub async fn start_offset(&self) -> Result<i64, RemotingError> {
        self.bound(codes::GET_MIN_OFFSET).await
    }

    /// Returns the offset that the next message in the queue will have.
    pub async fn end_offset(&self) -> Result<i64, RemotingError> {
        self.bound(codes::GET_MAX_OFFSET).await
    }

    async fn bound(&self, code: i32) -> Result<i64, RemotingError> {
        let request =
            Frame::request(code).with("topic", &self.topic).with("queueId", self.queue.id);
        let offset = self.call(request).await?.int_field("offset");
        offset.ok_or_else(|| RemotingError::Malformed(self.queue.broker.clone()))
    }

    /// Returns the offset at which a consumer group would resume, or `None` if the broker has none.
    pub async fn group_offset(&self, group: &str) -> Result<Option<i64>, RemotingError> {
        self.query_offset(self.group_request(codes::QUERY_CONSUMER_OFFSET, group)).await
    }

    /// Like [`Self::group_offset`], but returns only a committed offset. Without one,
    /// `group_offset` may still return 0, as it does for a young queue.
    pub async fn committed_offset(&self, group: &str) -> Result<Option<i64>, RemotingError> {
        let request = self.group_request(codes::QUERY_CONSUMER_OFFSET, group);
        self.query_offset(request.with("setZeroIfNotFound", false)).await
    }

    async fn query_offset(&self, request: Frame) -> Result<Option<i64>, RemotingError> {
        match self.call(request).await {
            Err(error) if error.has_code(codes::QUERY_NOT_FOUND) => Ok(None),
            response => Ok(response?.int_field("offset")),
        }
    }

    /// Stores the offset at which a consumer group resumes.
    pub async fn commit_offset(&self, group: &str, offset: i64) -> Result<(), RemotingError> {
        let request = self.group_request(codes::UPDATE_CONSUMER_OFFSET, group);
        self.call(request.with("commitOffset", offset)).await.map(drop)
    }

    /// Pulls once. An offset outside the queue is no error; see [`Batch::is_out_of_range`].
    pub async fn pull(&self, pull: PullRequest<'_>) -> Result<Batch, RemotingError> {
        let commit_flag = if pull.commits { FLAG_COMMIT_OFFSET } else { 0 };
        let suspend_flag = if pull.wait.is_zero() { 0 } else { FLAG_SUSPEND };
        let filter_flag = if pull.is_subscribed { 0 } else { FLAG_SUBSCRIPTION };
        let request = self
            .group_request(codes::PULL_MESSAGE, pull.group)
            .with("queueOffset", pull.offset)
            .with("maxMsgNums", pull.count_max)
            .with("sysFlag", filter_flag | commit_flag | suspend_flag)
            .with("commitOffset", if pull.commits { pull.offset } else { 0 })
            .with("suspendTimeoutMillis", pull.wait.as_millis())
            .with("subscription", "*")
            .with("subVersion", 0)
            .with("expressionType", if pull.is_sql { "SQL92" } else { "TAG" })
            .with(record::STORED_FORM_FIELD, pull.wants_stored_form);
        let mut response = self.call(request).await?;
        let records = match response.code {
            codes::SUCCESS => Record::decode_all(std::mem::take(&mut response.body)),
            _ => Some(Vec::new()),
        };
        let malformed = || RemotingError::Malformed(self.queue.broker.clone());
        let mut records = records.ok_or_else(malformed)?;
        if records.iter().any(Record::is_packed) {
            // The requested offset can be inside a stored batch.
            let is_requested = |record: &Record| record.queue_offset >= pull.offset;
            records = records.into_iter().flat_map(Record::unpack).filter(is_requested).collect();
        }
        let after_last = records.last().map(|last| last.queue_offset + 1);
        Ok(Batch {
            offset: pull.offset,
            next: response.int_field("nextBeginOffset").or(after_last),
            end: response.int_field("maxOffset"),
            is_out_of_range: response.code == codes::PULL_OFFSET_MOVED,
            records,
        })
    }

    /// Starts a request that concerns the consumer group `group` in this queue.
    pub fn group_request(&self, code: i32, group: &str) -> Frame {
        let request = Frame::request(code).with("consumerGroup", group);
        request.with("topic", &self.topic).with("queueId", self.queue.id)
    }
}

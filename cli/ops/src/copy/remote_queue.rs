//! A queue in a remote cluster: its bounds and the offsets of its consumer groups.

use std::sync::Arc;

use raftmq_client::remoting::{Cluster, Queue, RemotingError};
use raftmq_proto::remoting::{Frame, codes};

/// One queue of a topic, with the client of the cluster that stores it.
#[derive(Clone)]
pub struct RemoteQueue {
    pub cluster: Arc<Cluster>,
    pub topic: String,
    pub queue: Queue,
}

impl RemoteQueue {
    pub fn new(cluster: &Arc<Cluster>, topic: &str, queue: Queue) -> Self {
        Self { cluster: cluster.clone(), topic: topic.to_owned(), queue }
    }

    /// Sends `request` to the queue's broker.
    pub(crate) async fn call(&self, request: Frame) -> Result<Frame, RemotingError> {
        self.cluster.call_broker(&self.queue.broker, request).await
    }

    /// Returns the offset of the oldest message that the queue retains.
    pub(crate) async fn start_offset(&self) -> Result<i64, RemotingError> {
        self.bound(codes::GET_MIN_OFFSET).await
    }

    /// Returns the offset that the next message in the queue will have.
    pub(crate) async fn end_offset(&self) -> Result<i64, RemotingError> {
        self.bound(codes::GET_MAX_OFFSET).await
    }

    async fn bound(&self, code: i32) -> Result<i64, RemotingError> {
        let request =
            Frame::request(code).with("topic", &self.topic).with("queueId", self.queue.id);
        let offset = self.call(request).await?.int_field("offset");
        offset.ok_or_else(|| RemotingError::Malformed(self.queue.broker.clone()))
    }

    /// Returns the offset at which a consumer group would resume, or `None` if the broker has none.
    pub(crate) async fn group_offset(&self, group: &str) -> Result<Option<i64>, RemotingError> {
        self.query_offset(self.group_request(codes::QUERY_CONSUMER_OFFSET, group)).await
    }

    /// Like [`Self::group_offset`], but returns only a committed offset. Without one,
    /// `group_offset` may still return 0, as it does for a young queue.
    pub(crate) async fn committed_offset(&self, group: &str) -> Result<Option<i64>, RemotingError> {
        let request = self.group_request(codes::QUERY_CONSUMER_OFFSET, group);
        self.query_offset(request.with("setZeroIfNotFound", false)).await
    }

    async fn query_offset(&self, request: Frame) -> Result<Option<i64>, RemotingError> {
        match self.call(request).await {
            Err(error) if error.has_code(codes::QUERY_NOT_FOUND) => Ok(None),
            response => Ok(response?.int_field("offset")),
        }
    }

    pub(crate) async fn commit_offset(
        &self,
        group: &str,
        offset: i64,
    ) -> Result<(), RemotingError> {
        let request = self.group_request(codes::UPDATE_CONSUMER_OFFSET, group);
        self.call(request.with("commitOffset", offset)).await.map(drop)
    }

    /// Starts a request that concerns the consumer group `group` in this queue.
    pub fn group_request(&self, code: i32, group: &str) -> Frame {
        let request = Frame::request(code).with("consumerGroup", group);
        request.with("topic", &self.topic).with("queueId", self.queue.id)
    }
}

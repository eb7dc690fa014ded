//! Reads the bounds of a queue, and reads and commits consumer offsets.

use raftmq_client::remoting::{Cluster, Queue, RemotingError};
use raftmq_proto::remoting::{Frame, codes};

/// Returns the offset of the oldest message that a queue retains.
pub async fn start(cluster: &Cluster, topic: &str, queue: &Queue) -> Result<i64, RemotingError> {
    bound(cluster, topic, queue, codes::GET_MIN_OFFSET).await
}

/// Returns the offset that the next message in a queue will have.
pub async fn end(cluster: &Cluster, topic: &str, queue: &Queue) -> Result<i64, RemotingError> {
    bound(cluster, topic, queue, codes::GET_MAX_OFFSET).await
}

async fn bound(
    cluster: &Cluster,
    topic: &str,
    queue: &Queue,
    code: i32,
) -> Result<i64, RemotingError> {
    let request = Frame::request(code).with("topic", topic).with("queueId", queue.id);
    let response = cluster.call_broker(&queue.broker, request).await?;
    response.int_field("offset").ok_or_else(|| RemotingError::Malformed(queue.broker.clone()))
}

/// Returns a group's offset in a queue, or `None` if the group has not consumed the queue yet.
pub async fn get(
    cluster: &Cluster,
    topic: &str,
    group: &str,
    queue: &Queue,
) -> Result<Option<i64>, RemotingError> {
    query(cluster, queue, offset_request(codes::QUERY_CONSUMER_OFFSET, topic, group, queue)).await
}

/// Like [`get`], but returns only a committed offset. By default, brokers report 0 for a topic that
/// is newer than the group.
pub async fn committed(
    cluster: &Cluster,
    topic: &str,
    group: &str,
    queue: &Queue,
) -> Result<Option<i64>, RemotingError> {
    let request = offset_request(codes::QUERY_CONSUMER_OFFSET, topic, group, queue);
    query(cluster, queue, request.with("setZeroIfNotFound", false)).await
}

async fn query(
    cluster: &Cluster,
    queue: &Queue,
    request: Frame,
) -> Result<Option<i64>, RemotingError> {
    match cluster.call_broker(&queue.broker, request).await {
        Ok(response) => Ok(response.int_field("offset")),
        Err(error) if error.has_code(codes::QUERY_NOT_FOUND) => Ok(None),
        Err(error) => Err(error),
    }
}

pub async fn set(
    cluster: &Cluster,
    topic: &str,
    group: &str,
    queue: &Queue,
    offset: i64,
) -> Result<(), RemotingError> {
    let set = offset_request(codes::UPDATE_CONSUMER_OFFSET, topic, group, queue);
    cluster.call_broker(&queue.broker, set.with("commitOffset", offset)).await.map(drop)
}

fn offset_request(code: i32, topic: &str, group: &str, queue: &Queue) -> Frame {
    Frame::request(code).with("consumerGroup", group).with("topic", topic).with("queueId", queue.id)
}

//! Handlers that find messages by key or ID (`QueryMessageProcessor` in RocketMQ) and report the
//! age of a queue.

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::remoting::Frame;
use tonic::Code;

use super::{RemotingError, is_spare};
use crate::request::ClientRequest;
use crate::{codes, consume};
use raftmq_raft_store::clock;

const MESSAGES_MAX: i64 = 100;
/// The decoded size in bytes at which no more messages are added to a response.
const FOUND_BYTES_MAX: usize = 8 << 20;

/// Handles `QUERY_MESSAGE` (`QueryMessageRequestHeader`).
pub(crate) async fn query_messages(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    if is_spare(request) {
        let text = "this node is a follower, and only the leader reports the results of a query";
        return Err(RemotingError::new(codes::QUERY_NOT_FOUND, text.to_owned()));
    }
    let topic = request.field("topic");
    let key = request.field("key").to_owned();
    // A query by ID ignores the time range. The tools derive the range from the ID, but gRPC
    // clients use a different ID format.
    let is_id = request.bool_field("_UNIQUE_KEY_QUERY");
    let time = |name, default| {
        if is_id { default } else { request.int_field(name).map_or(default, |ms| ms.max(0) as u64) }
    };
    let times = time("beginTimestamp", 0)..=time("endTimestamp", u64::MAX);
    let count = request.int_field("maxNum").unwrap_or(MESSAGES_MAX).clamp(1, MESSAGES_MAX) as u32;
    let by = Some(if is_id { By::MessageId(key.clone()) } else { By::Key(key.clone()) });
    let find = wire::FindMessagesRequest {
        topic: topic.to_owned(),
        by,
        count,
        since_ms: *times.start(),
        until_ms: Some(*times.end()),
        ..Default::default()
    };
    let replica = request.replica();
    let permit = &request.caller.response_permit;
    let mut found = match replica.find(find, FOUND_BYTES_MAX, permit).await {
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        found => found?,
    };
    found.retain(|message| times.contains(&message.stored_at.get()));
    if is_id
        && found.is_empty()
        && let Some(position) = replica.find_retry(topic, &key).await
    {
        found.extend(replica.read_at(topic, position, permit).await);
    }
    let body = consume::encode_found(request, topic, found).await?;
    if body.is_empty() {
        let text = format!("no message with key or ID {key} was found in topic {topic}");
        return Err(RemotingError::new(codes::QUERY_NOT_FOUND, text));
    }
    let response =
        request.response(codes::SUCCESS).with("indexLastUpdateTimestamp", clock::system_ms());
    Ok(response.with("indexLastUpdatePhyoffset", 0).with_body(body))
}

/// Handles `GET_EARLIEST_MSG_STORETIME` (`GetEarliestMsgStoretimeRequestHeader`). For a queue that
/// is empty or does not exist, it returns -1, as RocketMQ does.
pub(crate) async fn earliest_store_time(
    request: &ClientRequest<'_>,
) -> Result<Frame, RemotingError> {
    let name = request.field("topic");
    let queue_id = request.queue_id()?;
    let stored_ms = request.replica().earliest_store_time(name, queue_id).await;
    let stored_ms = stored_ms.map_or(-1, |time_ms| time_ms as i64);
    Ok(request.response(codes::SUCCESS).with("timestamp", stored_ms))
}

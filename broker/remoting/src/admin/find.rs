//! Handlers that find messages by key or ID (`QueryMessageProcessor` in RocketMQ) and report the
//! age of a queue.
//!
//! A broker group appears to the admin tools as several brokers, each with its own broker name and
//! a share of every topic's queues.

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::remoting::Frame;
use raftmq_proto::route::RemotingQueue;
use raftmq_proto::{names, raftmq as wire};
use tonic::{Code, Request};

use super::{RemotingError, TargetBroker, admin_service};
use crate::request::ClientRequest;
use crate::{codes, consume};
use raftmq_core::consume::QueuedMessage;
use raftmq_core::log::clock;
use raftmq_core::node::Node;
use raftmq_state::key_index;

const MESSAGES_MAX: i64 = 100;
/// The maximum number of retries or dead letters that are scanned to find one by its ID.
const SCAN_MESSAGES_MAX: u64 = 1000;
const SCAN_BYTES_MAX: usize = 64 << 20;

/// Handles `QUERY_MESSAGE` (`QueryMessageRequestHeader`). It returns only messages in the addressed
/// broker name's queues, because the tools query every broker name and merge the results.
pub(crate) async fn query_messages(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let target = TargetBroker::from_request(request)?;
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
        omit_bodies: true,
        ..Default::default()
    };
    let found = match admin_service(request).find_messages(Request::new(find)).await {
        Err(status) if status.code() == Code::NotFound => wire::FindMessagesResponse::default(),
        found => found?.into_inner(),
    };
    let found = found.messages.iter().filter(|message| times.contains(&message.since_ms));
    // Skip messages that are not currently in a queue.
    let mut positions: Vec<_> = found
        .filter_map(|message| message.queue_id.map(QueueId).zip(message.offset.map(QueueOffset)))
        .collect();
    if is_id && positions.is_empty() && target.index == 0 {
        positions.extend(find_retry(request.node(), topic, &key).await);
    }
    let is_addressed =
        |queue_id| RemotingQueue::from_queue_id(queue_id).broker_index == target.index;
    let mut body = Vec::new();
    if !positions.is_empty() {
        positions.retain(|(queue_id, _)| is_addressed(*queue_id));
        body = consume::encode_at(request, topic, positions).await?;
    } else if is_id
        && let Some((topic_id, queued)) = find_pending(request.node(), topic, &key).await
        && is_addressed(queued.queue_id)
    {
        for queued in consume::transcode(request, vec![queued], |one| &mut one.message).await? {
            let mut record = consume::to_record(request.session, topic, topic_id, &queued);
            crate::message::mark_pending(&mut record, &queued.message);
            record.encode(&mut body);
        }
    }
    if body.is_empty() {
        let text = format!("no message with key or ID {key} was found in topic {topic}");
        return Err(RemotingError::new(codes::QUERY_NOT_FOUND, text));
    }
    let response =
        request.response(codes::SUCCESS).with("indexLastUpdateTimestamp", clock::now_ms());
    Ok(response.with("indexLastUpdatePhyoffset", 0).with_body(body))
}

/// Scans a retry topic backwards for a message ID, and returns the queue ID and
/// offset of the newest match.
///
/// Clients identify these messages by the ID of the original message, but the index maps that ID
/// only to the original.
async fn find_retry(node: &Node, topic: &str, id: &str) -> Option<(QueueId, QueueOffset)> {
    topic.strip_prefix(names::RETRY_PREFIX)?;
    let (topic_id, queue) = {
        let state = node.state.read();
        let topic = state.topic(topic)?;
        // A retry topic has a single queue.
        (topic.id(), topic.queues.first().copied()?)
    };
    let begin = queue.max.saturating_sub(SCAN_MESSAGES_MAX).max(queue.min);
    let mut bytes = 0;
    for offset in QueueOffset::range(begin..queue.max).rev() {
        let Some(entry) = node.index_entry(topic_id, QueueId(0), offset).await else { continue };
        bytes += entry.length as usize;
        if bytes > SCAN_BYTES_MAX {
            break;
        }
        if node.read_one(&entry).await.is_ok_and(|message| message.message_id == id) {
            return Some((QueueId(0), offset));
        }
    }
    None
}

/// Finds a delayed message or half message that is not in a queue yet, and returns it with its
/// topic ID. RocketMQ also finds these messages, in internal topics.
async fn find_pending(node: &Node, topic: &str, id: &str) -> Option<(TopicId, QueuedMessage)> {
    /// An offset beyond every committed offset, so that the tools show the message as not yet
    /// consumed.
    const OFFSET: QueueOffset = QueueOffset(i64::MAX as u64);
    let topic_id = node.topic_id(topic).ok()?;
    let id = id.as_bytes().to_vec();
    let read = move |node: &Node| {
        let (timer, entry) =
            key_index::pending_message(&node.state, node.raft.store(), topic_id, &id)?;
        let message = node.read(&entry).ok()?;
        Some((topic_id, QueuedMessage::new(message, timer.queue_id(), OFFSET, &entry)))
    };
    node.spawn_blocking(read).await?
}

/// Handles `GET_EARLIEST_MSG_STORETIME` (`GetEarliestMsgStoretimeRequestHeader`). For a queue that
/// is empty or does not exist, it returns -1, as RocketMQ does.
pub(crate) async fn earliest_store_time(
    request: &ClientRequest<'_>,
) -> Result<Frame, RemotingError> {
    let node = request.node();
    let name = request.field("topic");
    let queue_id = request.queue()?.queue_id();
    let found = node.state.read().topic(name).and_then(|topic| {
        let queue = topic.queues.get(queue_id.index()).filter(|queue| queue.min < queue.max)?;
        Some((topic.id(), queue.min))
    });
    let entry = match found {
        Some((topic_id, first)) => node.index_entry(topic_id, queue_id, first).await,
        None => None,
    };
    let stored_ms = entry.map_or(-1, |entry| entry.stored_ms as i64);
    Ok(request.response(codes::SUCCESS).with("timestamp", stored_ms))
}

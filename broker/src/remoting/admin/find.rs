//! Handlers that find messages by key or ID (`QueryMessageProcessor` in RocketMQ) and report the
//! age of a queue.

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::remoting::Frame;
use raftmq_proto::route::ClientQueue;
use tonic::Request;

use super::Asked;
use super::Refused;
use super::Session;
use super::admin;
use crate::call::Caller;
use crate::call::Refusal;
use crate::consume::Placed;
use crate::log::clock;
use crate::node::Node;
use crate::remoting::codes;
use crate::remoting::codes::malformed;
use crate::remoting::consume;
use crate::state::finding;

const MESSAGES_MAX: i64 = 100;
/// The body size in bytes above which no more messages are added to a response.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The maximum number of retries or dead letters that are scanned to find one by its ID.
const GIVEN_BACK_MAX: u64 = 1000;
const GIVEN_BACK_BYTES_MAX: usize = 64 << 20;

/// Handles `QUERY_MESSAGE` (`QueryMessageRequestHeader`). It returns only messages in the addressed
/// broker name's queues, because the tools query every broker name and merge the results.
pub(in crate::remoting) async fn messages(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let asked = Asked::of(session, request)?;
    let (topic, key) = (request.text("topic"), request.text("key").to_owned());
    // A query by ID ignores the time range. The tools derive the range from the ID, but gRPC
    // clients use a different ID format.
    let is_id = request.is("_UNIQUE_KEY_QUERY");
    let time = |name, otherwise| match is_id {
        true => otherwise,
        false => request.number(name).map_or(otherwise, |ms| ms.max(0) as u64),
    };
    let times = time("beginTimestamp", 0)..=time("endTimestamp", u64::MAX);
    let count = request.number("maxNum").unwrap_or(MESSAGES_MAX).clamp(1, MESSAGES_MAX) as u32;
    let text = format!("no message with key or ID {key} was found in topic {topic}");
    let by = Some(if is_id { By::MessageId(key.clone()) } else { By::Key(key.clone()) });
    let find =
        wire::FindMessagesRequest { topic: topic.to_owned(), by, count, ..Default::default() };
    let found =
        admin(session, caller).find_messages(Request::new(find)).await?.into_inner().messages;
    let found = found.iter().filter(|message| times.contains(&message.since_ms));
    // Skip messages that are not currently in a queue.
    let mut positions = Vec::from_iter(found.filter_map(|it| it.queue_id.zip(it.offset)));
    if is_id && positions.is_empty() && asked.number == 0 {
        positions.extend(given_back(&session.service.node, topic, &key).await);
    }
    let mut body = Vec::new();
    if is_id
        && positions.is_empty()
        && let Some((topic_id, placed)) = waiting(&session.service.node, topic, &key).await
        && ClientQueue::of(placed.queue_id).name == asked.number
    {
        consume::encode(session, topic, topic_id, &placed, &mut body);
    }
    for position in positions {
        if body.len() < ANSWER_BYTES_MAX && ClientQueue::of(position.0).name == asked.number {
            consume::encode_at(session, topic, position, &mut body).await;
        }
    }
    match body.is_empty() {
        true => Err(Refused::new(codes::QUERY_NOT_FOUND, text)),
        false => Ok(request
            .response(codes::SUCCESS)
            .with("indexLastUpdateTimestamp", clock::now_ms())
            .with("indexLastUpdatePhyoffset", 0)
            .with_body(body)),
    }
}

/// Scans a retry or dead-letter topic backwards for a message ID, and returns the queue ID and
/// offset of the newest match.
///
/// Clients identify these messages by the ID of the original message, but the index maps that ID
/// only to the original.
async fn given_back(node: &Node, topic: &str, id: &str) -> Option<(u32, u64)> {
    names::group_of_topic(topic)?;
    let (topic_id, queue) = {
        let state = node.state.read();
        let topic = state.topic(topic)?;
        // Retry and dead-letter topics have a single queue.
        (topic.record.id, topic.queues.first().copied()?)
    };
    let (begin, mut bytes) = (queue.max.saturating_sub(GIVEN_BACK_MAX).max(queue.min), 0);
    for offset in (begin..queue.max).rev() {
        let Some(entry) = node.index_entry(topic_id, 0, offset).await else { continue };
        bytes += entry.length as usize;
        if bytes > GIVEN_BACK_BYTES_MAX {
            break;
        }
        if node.read_one(&entry).await.is_ok_and(|message| message.message_id == id) {
            return Some((0, offset));
        }
    }
    None
}

/// Finds a delayed message or half message that is not in a queue yet, and returns it with its
/// topic ID. RocketMQ also finds these messages, in internal topics.
async fn waiting(node: &Node, topic: &str, id: &str) -> Option<(u32, Placed)> {
    /// An offset beyond every committed offset, so that the tools show the message as not yet
    /// consumed.
    const OFFSET: u64 = i64::MAX as u64;
    let topic_id = node.topic_id(topic).ok()?;
    let id = id.as_bytes().to_vec();
    let read = move |node: &Node| {
        let (timer, entry) = finding::waiting(node.raft.store(), topic_id, &id)?;
        let message = node.read(&entry).ok()?;
        Some((topic_id, Placed::new(message, timer.queue_id, OFFSET, &entry)))
    };
    node.reading(read).await?
}

/// Handles `GET_EARLIEST_MSG_STORETIME` (`GetEarliestMsgStoretimeRequestHeader`). For an empty
/// queue, it returns the current time.
pub(in crate::remoting) async fn earliest(
    session: &Session,
    request: &Frame,
) -> Result<Frame, Refused> {
    let (node, name) = (&session.service.node, request.text("topic"));
    let queue_id = session.queue(request)?.number();
    let (topic_id, queue) = {
        let state = node.state.read();
        let topic = state.topic(name).ok_or_else(|| Refusal::TopicNotFound(name.to_owned()))?;
        let queue = topic.queues.get(queue_id as usize).copied();
        (
            topic.record.id,
            queue.ok_or_else(|| malformed(format!("topic {name} has no such queue")))?,
        )
    };
    let stored_ms = match queue.min < queue.max {
        true => {
            let entry = node.index_entry(topic_id, queue_id, queue.min).await;
            entry.map_or(0, |entry| entry.stored_ms)
        }
        false => clock::now_ms(),
    };
    Ok(request.response(codes::SUCCESS).with("timestamp", stored_ms))
}

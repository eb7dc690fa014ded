//! Handlers for producer requests: sends, transactions, recalls and replies.
//!
//! They mirror RocketMQ's `SendMessageProcessor`, `EndTransactionProcessor`,
//! `RecallMessageProcessor` and `ReplyMessageProcessor`.

use std::iter::Peekable;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use raftmq_proto::ids::QueueId;
use raftmq_proto::limits::{KEYS_MAX, MESSAGES_MAX, PROPERTY_BYTES_MAX, USER_PROPERTIES_MAX};
use raftmq_proto::raftmq::{Message, MessageType};
use raftmq_proto::remoting::record::BatchMessage;
use raftmq_proto::remoting::{Frame, record};
use raftmq_proto::time::WallTime;
use raftmq_proto::{ClientKey, names};

use crate::codes::{RemotingError, bad_request};
use crate::message::REPLY_TO_CLIENT;
use crate::physical_offset::{self, PhysicalOffset};
use crate::request::ClientRequest;
use crate::session::Session;
use crate::{codes, members, message};
use raftmq_core::admission::memory::{MESSAGE_OVERHEAD_BYTES, response_budget_exceeded};
use raftmq_core::api_types::RESERVED_PROPERTIES;
use raftmq_core::clients::notification::{Notification, Recipient};
use raftmq_core::log::Record;
use raftmq_core::produce::{EndTransaction, Recall, Resolution, SendMessages, SendOptions, Stored};
use raftmq_core::request::{InvalidMessage, RequestError, Resources};
use raftmq_raft_store::clock;
use raftmq_state::NO_OFFSET;

/// The `commitOrRollback` value for a commit (`MessageSysFlag.TRANSACTION_COMMIT_TYPE`).
const COMMIT: i64 = 8;
/// The `commitOrRollback` value for a rollback (`MessageSysFlag.TRANSACTION_ROLLBACK_TYPE`).
const ROLLBACK: i64 = 12;

/// The maximum number of messages in a batch. The response header lists all message IDs, and its
/// length must fit in 24 bits.
const BATCH_MESSAGES_MAX: usize = 1 << 18;
/// The maximum number of messages in a batch that is accepted even if responses that the client has
/// not read yet exceed its memory budget.
const SMALL_BATCH_MAX: usize = 128;
/// The size up to which a body costs less than the task of its send.
const LIGHT_BODY_BYTES_MAX: usize = 8 << 10;

/// Remoting clients are unaware of topic types, and their sends wait at a rate limit before they are
/// stored. A message for a retry topic names its original topic.
const SEND_OPTIONS: SendOptions = SendOptions {
    checks_message_type: false,
    charges_rate_limit: false,
    checks_labels: false,
    requires_same_topic: false,
    has_independent_fields: false,
};

/// A view of a send request's header: `SendMessageRequestHeader`, or `SendMessageRequestHeaderV2`
/// with its one-letter field names.
struct SendHeader<'a> {
    request: &'a Frame,
    is_v2: bool,
}

impl<'a> SendHeader<'a> {
    fn new(request: &'a Frame) -> Self {
        let v1_codes = [codes::SEND_MESSAGE, codes::SEND_REPLY_MESSAGE];
        Self { request, is_v2: !v1_codes.contains(&request.code) }
    }

    #[inline]
    fn field(&self, name: &str, v2_name: &str) -> &'a str {
        self.request.field(if self.is_v2 { v2_name } else { name })
    }

    fn int_field(&self, name: &str, v2_name: &str) -> i64 {
        self.field(name, v2_name).parse().unwrap_or(0)
    }

    /// Returns the queue that the client has chosen. The leader takes the ID modulo the queue count,
    /// because Java retries an asynchronous send unchanged in a broker group that may have fewer.
    fn queue_id(&self) -> Result<QueueId, RemotingError> {
        match self.field("queueId", "e") {
            "" => Ok(QueueId(0)),
            // As in RocketMQ, a negative ID selects a random queue.
            text if text.starts_with('-') && text.parse::<i32>().is_ok() => {
                Ok(QueueId(rand::random()))
            }
            text => crate::request::parse_queue_id(text),
        }
    }

    fn is_batch(&self) -> bool {
        matches!(self.request.code, codes::SEND_BATCH_MESSAGE | codes::SEND_COPIES)
            || self.field("batch", "m").eq_ignore_ascii_case("true")
    }

    /// Returns the message of a single-message send.
    fn message(&self) -> BatchMessage {
        BatchMessage {
            flag: self.int_field("flag", "h") as i32,
            body: self.request.body.clone(),
            properties: self.field("properties", "i").to_owned(),
        }
    }
}

/// Returns the send ID of the first message of a request. Its further messages get consecutive IDs.
/// The ID is random, so that it is unique across nodes and restarts.
fn first_send_id() -> u64 {
    // The ID 0 means "none", and the upper half of the range leaves room to count.
    (rand::random::<u64>() >> 1) + 1
}

/// Returns whether the request sends messages to a topic, as opposed to a reply to a client.
pub(super) fn stores_messages(request: &Frame) -> bool {
    matches!(
        request.code,
        codes::SEND_MESSAGE
            | codes::SEND_MESSAGE_V2
            | codes::SEND_BATCH_MESSAGE
            | codes::SEND_COPIES
    )
}

/// Returns the number of messages in a send.
pub(super) fn message_count(request: &Frame) -> usize {
    if SendHeader::new(request).is_batch() { record::count_batch(&request.body) } else { 1 }
}

/// Estimates the memory in bytes that the decoded messages of a send need in addition to the
/// request itself.
pub(super) fn overhead_bytes(request: &Frame) -> usize {
    let count = message_count(request);
    let decoded_bytes = match request.code {
        codes::SEND_COPIES => size_of::<record::Record>(),
        _ => size_of::<BatchMessage>(),
    };
    // A batch is decoded all at once, but converted and stored in chunks.
    count.min(MESSAGES_MAX) * MESSAGE_OVERHEAD_BYTES + count * decoded_bytes
}

/// Handles each request that [`stores_messages`].
pub(super) async fn send(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    if request.code == codes::SEND_COPIES {
        return Box::pin(send_copies(request)).await;
    }
    let header = SendHeader::new(request);
    let sent = if header.is_batch() { decode_batch(request)? } else { vec![header.message()] };
    // The response holds one ID per message, so a large batch would add much to the memory that
    // unread responses occupy.
    if sent.len() > SMALL_BATCH_MAX && !request.caller.response_permit.has_capacity() {
        return Err(response_budget_exceeded().into());
    }
    if sent.len() > 1 {
        // Each message of a batch gets a copy of the name, so reject an invalid one first.
        request.session.service.validate_names(Resources::topic(header.field("topic", "b")))?;
    }
    let topic = destination_topic(request.session, &header);
    let is_dead_letter = topic.starts_with(names::DEAD_LETTER_PREFIX);
    let user = request.caller.access.user.as_deref();
    let first_send_id = first_send_id();
    let mut messages = sent
        .into_iter()
        .enumerate()
        .map(|(index, message)| {
            from_client(
                request.session,
                user,
                &header,
                message,
                first_send_id + index as u64,
                is_dead_letter,
            )
        })
        .peekable();
    if let Some(requester) = messages.peek().and_then(|first| first.properties.get(REPLY_TO_CLIENT))
        && ClientKey::user_of(requester) == user
    {
        let client_id = ClientKey::id_of(requester);
        members::register_requester(request, client_id, header.field("producerGroup", "a"))?;
    }
    if let Some(first) = messages.peek() {
        members::register_half_message_sender(request, first);
    }
    let queue_id = Some(header.queue_id()?);
    let chunk = next_chunk(&mut messages);
    if chunk.is_empty() {
        return Err(RequestError::from(InvalidMessage::NoMessage).into());
    }
    let first = to_send(request, topic, chunk, queue_id).await?;
    let queues = u32::try_from(header.int_field("defaultTopicQueueNums", "d")).unwrap_or(0);
    let service = request.service();
    service.create_from_template(request.caller, &first.topic, queues).await?;
    let mut stored = service.send(request.caller, &first).await?;
    while messages.peek().is_some() {
        let send =
            to_send(request, first.topic.clone(), next_chunk(&mut messages), queue_id).await?;
        stored.extend(request.call(&send).await?);
    }
    Ok(send_response(request.session, request, first.messages.first(), &stored))
}

/// Handles `SEND_COPIES`. The response has only the offset of the first message.
async fn send_copies(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let ClientRequest { session, caller, .. } = *request;
    let header = SendHeader::new(request);
    let topic = header.field("topic", "b");
    session.service.validate_names(Resources::topic(topic))?;
    let queue_id = Some(header.queue_id()?);
    let sent = record::Record::decode_all(request.body.clone());
    let sent = sent.ok_or_else(|| bad_request("the body is not a valid list of records"))?;
    let store_host = &session.local_address_text;
    let mut remaining = &sent[..];
    let mut first_offset = None;
    while !remaining.is_empty() {
        let messages = remaining
            .iter()
            .map_while(|sent| message::from_copy(sent, topic, store_host, first_send_id()));
        let chunk = next_chunk(&mut messages.peekable());
        if chunk.is_empty() {
            return Err(bad_request("a body is not a valid stored message"));
        }
        remaining = &remaining[chunk.len()..];
        let chunk = session.service.encode_messages(caller, topic, chunk).await?;
        let send = SendMessages {
            options: SEND_OPTIONS,
            ..SendMessages::new(topic.to_owned(), chunk, queue_id)
        };
        let stored = request.call(&send).await?;
        first_offset = first_offset.or(stored.first().map(|first| first.offset));
    }
    let offset = first_offset.ok_or(RequestError::from(InvalidMessage::NoMessage))?;
    Ok(request.response(codes::SUCCESS).with("queueOffset", offset))
}

/// Returns whether the request is a send whose client waits for the response, and so needs it only while connected.
pub(super) fn is_awaited(request: &Frame) -> bool {
    stores_messages(request) && !request.is_one_way()
}

/// Returns whether the request sends one small message that needs no decompression.
pub(super) fn is_light(request: &Frame) -> bool {
    let header = SendHeader::new(request);
    stores_messages(request)
        && request.body.len() <= LIGHT_BODY_BYTES_MAX
        && !header.is_batch()
        && !message::is_compressed(header.int_field("sysFlag", "f") as i32)
}

/// Returns the topic of a send and its limit in messages per second, if it has a send rate limit.
/// Returns `None` for any other request.
pub(super) fn rate_limit<'a>(session: &Session, request: &'a Frame) -> Option<(&'a str, u32)> {
    if !stores_messages(request) {
        return None;
    }
    let name = SendHeader::new(request).field("topic", "b");
    let rate_max = session.service.send_rate_max(name)?;
    (rate_max != 0).then_some((name, rate_max))
}

fn decode_batch(request: &Frame) -> Result<Vec<BatchMessage>, RemotingError> {
    let count = record::count_batch(&request.body);
    if count > BATCH_MESSAGES_MAX {
        let text =
            format!("the batch has {count} messages; at most {BATCH_MESSAGES_MAX} are allowed");
        return Err(RemotingError::new(codes::MESSAGE_ILLEGAL, text));
    }
    let messages = record::decode_batch(request.body.clone());
    messages.ok_or_else(|| bad_request("the body is not a valid batch of messages"))
}

/// Validates the delays and the compressed bodies of `messages`, and encodes them.
async fn to_send(
    request: &ClientRequest<'_>,
    topic: String,
    messages: Vec<Message>,
    queue_id: Option<QueueId>,
) -> Result<SendMessages, RemotingError> {
    if let Some((name, value)) = messages.iter().find_map(message::invalid_delay) {
        let text = format!("the property {name} must be an integer, not {value:?}");
        return Err(RemotingError::new(codes::MESSAGE_ILLEGAL, text));
    }
    // A retry must be accepted if its original was.
    if names::group_of_topic(&topic).is_none() {
        messages.iter().try_for_each(check_property_count)?;
    }
    let messages = request.service().encode_messages(request.caller, &topic, messages).await?;
    Ok(SendMessages { options: SEND_OPTIONS, ..SendMessages::new(topic, messages, queue_id) })
}

fn check_property_count(message: &Message) -> Result<(), RemotingError> {
    if message.properties.len() <= USER_PROPERTIES_MAX {
        return Ok(());
    }
    let is_own = |name: &&String| !RESERVED_PROPERTIES.contains(&name.as_str());
    let count = message.properties.keys().filter(is_own).count();
    if count <= USER_PROPERTIES_MAX {
        return Ok(());
    }
    let text = format!(
        "the message has {count} user properties; the limit is {USER_PROPERTIES_MAX}, so move some \
         into the body"
    );
    Err(RemotingError::new(codes::MESSAGE_ILLEGAL, text))
}

/// Takes the next chunk of a batch, limited to the messages and keys that fit in one log entry.
///
/// Other requests wait while an entry is applied, so entries must be small. Converting all messages
/// at once would also take many times their encoded size in memory. If a batch fails midway, its
/// retry may store the first chunks again.
fn next_chunk(messages: &mut Peekable<impl Iterator<Item = Message>>) -> Vec<Message> {
    let mut chunk = Vec::with_capacity(messages.size_hint().0.min(MESSAGES_MAX));
    let mut keys = 0;
    while let Some(message) = messages.next_if(|next| {
        chunk.is_empty() || chunk.len() < MESSAGES_MAX && keys + next.keys.len() <= KEYS_MAX
    }) {
        keys += message.keys.len();
        chunk.push(message);
    }
    chunk
}

fn from_client(
    session: &Session,
    requesting_user: Option<&str>,
    header: &SendHeader<'_>,
    sent: BatchMessage,
    send_id: u64,
    is_dead_letter: bool,
) -> Message {
    session.record_send();
    let born_ms = header.int_field("bornTimestamp", "g");
    let client = &session.peer_address_text;
    let node = &session.local_address_text;
    message::from_client(message::IncomingMessage {
        delay_levels_ms: &session.service.settings().delay_levels_ms,
        topic: header.field("topic", "b"),
        body: sent.body,
        properties: &sent.properties,
        flag: sent.flag,
        system_flag: header.int_field("sysFlag", "f") as i32,
        born_ms: u64::try_from(born_ms).ok(),
        retries: u32::try_from(header.int_field("reconsumeTimes", "j")).unwrap_or(0),
        is_dead_letter,
        requesting_user,
        born_host: client,
        store_host: node,
        send_id,
    })
}

/// Returns the destination topic. A retry that has exhausted its attempts goes to the dead-letter
/// topic instead (`SendMessageProcessor.handleRetryAndDLQ` in RocketMQ).
fn destination_topic(session: &Session, header: &SendHeader<'_>) -> String {
    let topic = header.field("topic", "b");
    let Some(group) = topic.strip_prefix(names::RETRY_PREFIX) else { return topic.to_owned() };
    let group_retries_max = || {
        session
            .service
            .group(group)
            .map_or(u32::MAX, |group| group.settings().max_attempts().saturating_sub(1))
            .into()
    };
    let retries_max =
        header.field("maxReconsumeTimes", "l").parse().unwrap_or_else(|_| group_retries_max());
    let retries = header.int_field("reconsumeTimes", "j");
    // Orderly consumers, which lock their queues, do not count the last failed attempt.
    if retries > retries_max || retries == retries_max && session.service.has_queue_locks(group) {
        names::dead_letter_topic(group)
    } else {
        topic.to_owned()
    }
}

/// Builds the response to a send (`SendMessageResponseHeader`). `message` is the first message of
/// the request.
fn send_response(
    session: &Session,
    request: &Frame,
    message: Option<&Record>,
    stored: &[Stored],
) -> Frame {
    let mut ids = String::new();
    for stored in stored {
        let number = physical_offset::encode(stored.topic_id, stored.queue_id, stored.offset);
        if !ids.is_empty() {
            ids.push(',');
        }
        record::push_offset_message_id(&mut ids, session.local_address, number);
    }
    let first = stored.first();
    // The message may have been stored in a different queue than the client chose.
    let queue_id = first.map_or(QueueId(0), |first| first.queue_id);
    let offset =
        first.map(|first| first.offset).filter(|offset| *offset != NO_OFFSET).unwrap_or_default();
    let mut frame = request
        .response(codes::SUCCESS)
        .with_text("msgId", &ids)
        .with("queueId", queue_id)
        .with("queueOffset", offset)
        // Go producers write message traces only if this field is set.
        .with_text("TRACE_ON", "true")
        .with_text(message::REGION, message::DEFAULT_REGION);
    if let Some(half) = message.filter(|message| message.message_type() == MessageType::Transaction)
    {
        let new_id = first.map(|first| &first.new_id).filter(|id| !id.is_empty());
        frame = frame.with("transactionId", new_id.unwrap_or(&half.message_id));
    } else if let Some(message) = message
        && !SendHeader::new(request).is_batch()
    {
        // RocketMQ returns the message ID in this field even outside a transaction.
        frame = frame.with_text("transactionId", &message.message_id);
    }
    if let (Some(first), Some(message)) =
        (first.filter(|stored| !stored.recall_handle.is_empty()), message)
    {
        frame = frame.with("recallHandle", recall_handle(session, message, &first.recall_handle));
    }
    frame
}

/// Wraps a recall handle in the format of RocketMQ's `RecallMessageHandle`, which clients parse to
/// find the broker and to trace the message ID. They ignore the appended `handle`.
fn recall_handle(session: &Session, message: &Record, handle: &str) -> String {
    let name = &session.service.config().broker_group;
    let due_ms = message.deliver_at_ms.unwrap_or(0);
    URL_SAFE.encode(format!("v1 {} {name} {due_ms} {} {handle}", message.topic, message.message_id))
}

/// Handles `RECALL_MESSAGE` (`RecallMessageRequestHeader`), which cancels a delayed message.
pub(super) async fn recall(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let topic = request.field("topic").to_owned();
    let handle = URL_SAFE.decode(request.field("recallHandle")).ok();
    let handle = handle.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let recall_handle = handle.rsplit(' ').next().unwrap_or("").to_owned();
    let message_id = request.call(&Recall { topic, recall_handle }).await?;
    Ok(request
        .response(codes::SUCCESS)
        .with("msgId", message_id)
        .with(message::REGION, message::DEFAULT_REGION))
}

/// Handles `END_TRANSACTION` (`EndTransactionRequestHeader`), which clients send as a one-way
/// request.
pub(super) async fn end_transaction(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let is_check_response = request.bool_field("fromTransactionCheck");
    let resolution = match request.int_field("commitOrRollback") {
        Some(COMMIT) => Resolution::Commit,
        Some(ROLLBACK) => Resolution::Rollback,
        _ if is_check_response => Resolution::Unknown,
        // The producer does not know the outcome yet, so the transaction stays pending.
        _ => return Ok(request.response(codes::SUCCESS)),
    };
    // Clients before 5.0 send no topic.
    let position = request.int_field("commitLogOffset").and_then(PhysicalOffset::decode);
    let by_offset = position.and_then(|position| request.service().topic_name(position.topic_id));
    let mut topics = Vec::from_iter(by_offset.filter(|topic| request.may_access(topic)));
    let topic = request.field("topic").to_owned();
    if !topic.is_empty() && !topics.contains(&topic) {
        topics.push(topic);
    }
    // Prefer the transaction ID. It differs from the message ID if the broker assigned a new ID
    // because the original belonged to an earlier message. Some clients send only the message ID.
    let ids = ["transactionId", "msgId"].map(|name| request.field(name));
    let transaction_id = ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default();
    let mut outcome = Err(bad_request("the half message was not found in any topic"));
    for topic in topics {
        let end = EndTransaction {
            topic,
            transaction_id: transaction_id.to_owned(),
            resolution,
            is_check_response,
        };
        match request.call(&end).await {
            Ok(()) => return Ok(request.response(codes::SUCCESS)),
            Err(error) => outcome = Err(error.into()),
        }
    }
    outcome
}

/// Handles `SEND_REPLY_MESSAGE` and `SEND_REPLY_MESSAGE_V2` by pushing the reply to the client that
/// waits for it. The responder sends the reply to any broker group, whereas the requester may be
/// connected only to the one that stored the request.
pub(super) async fn reply(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let header = SendHeader::new(request);
    let reply = from_client(request.session, None, &header, header.message(), 0, false);
    // Replies are not stored, so they bypass `Service::call`, which checks other sends. A reply can
    // reach any client, so it needs the permission for the reply topic whichever topic it names.
    let reply_topic =
        format!("{}{}", request.service().config().cluster, names::REPLY_TOPIC_SUFFIX);
    for topic in [&reply.topic, &reply_topic] {
        request.service().authorize(&request.caller.access, Resources::topic(topic))?;
    }
    let property_bytes = header.field("properties", "i").len();
    for (part, bytes, max) in [
        ("body", reply.body.len(), request.service().settings().message_bytes_max() as usize),
        ("properties", property_bytes, PROPERTY_BYTES_MAX),
    ] {
        if bytes > max {
            let text =
                format!("the reply has {bytes} bytes in its {part}; at most {max} are allowed");
            return Err(RemotingError::new(codes::MESSAGE_ILLEGAL, text));
        }
    }
    let reply = request
        .service()
        .encode_messages(request.caller, &reply_topic, vec![reply])
        .await?
        .remove(0);
    let client = reply.properties.get(REPLY_TO_CLIENT).cloned();
    let client = client.ok_or_else(|| bad_request("the reply has no REPLY_TO_CLIENT property"))?;
    let notification =
        Notification::Reply { reply: reply.into(), sent_at: WallTime(clock::system_ms()) };
    let recipient = match ClientKey::user_of(&client) {
        Some(_) => Recipient::Client(client.clone()),
        None => Recipient::WithId { id: client.clone(), group: None },
    };
    let client = ClientKey::id_of(&client).to_owned();
    let delivered = request.service().notify_client(&recipient, &notification);
    let timed_out = |_| RequestError::Unavailable(format!("timed out locating client {client}"));
    if !tokio::time::timeout_at(request.caller.deadline, delivered).await.map_err(timed_out)? {
        return Err(RequestError::UnknownClient(client).into());
    }
    Ok(request.response(codes::SUCCESS).with("msgId", "").with("queueId", 0).with("queueOffset", 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_overhead_includes_every_message_of_a_batch() {
        let sent = BatchMessage { flag: 0, body: "x".into(), properties: String::new() };
        let batch = record::encode_batch(&vec![sent; 100_000]);
        let request = Frame::request(codes::SEND_BATCH_MESSAGE).with_body(batch);
        assert!(overhead_bytes(&request) >= 100_000 * size_of::<BatchMessage>());
    }

    #[test]
    fn non_numeric_queue_id_is_rejected() {
        let queue_id = |request: Frame| SendHeader::new(&request).queue_id().ok();
        let request = Frame::request(codes::SEND_MESSAGE);
        assert_eq!(queue_id(request.clone()), Some(QueueId(0)));
        assert_eq!(queue_id(request.clone().with("queueId", 7)), Some(QueueId(7)));
        assert!(queue_id(request.clone().with("queueId", -2)).is_some());
        assert_eq!(queue_id(request.with("queueId", "x")), None);
    }

    #[test]
    fn batch_limit_keeps_all_ids_within_the_response_header() {
        let id = record::offset_message_id("[2001:db8::1]:8080".parse().unwrap(), 0);
        assert!(BATCH_MESSAGES_MAX * (id.len() + 1) < (1 << 24) - (64 << 10));
        let sent = BatchMessage { flag: 0, body: "x".into(), properties: String::new() };
        let body = record::encode_batch(&vec![sent; BATCH_MESSAGES_MAX + 1]);
        let result = decode_batch(&Frame::request(codes::SEND_BATCH_MESSAGE).with_body(body));
        assert_eq!(result.unwrap_err().code, codes::MESSAGE_ILLEGAL);
    }
}

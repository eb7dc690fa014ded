//! Handlers for producer requests: sends, transactions, recalls and replies.
//!
//! They mirror RocketMQ's `SendMessageProcessor`, `EndTransactionProcessor`,
//! `RecallMessageProcessor` and `ReplyMessageProcessor`.

use std::fmt::Write;
use std::iter;
use std::iter::Peekable;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use raftmq_proto::limits::KEYS_MAX;
use raftmq_proto::limits::MESSAGES_MAX;
use raftmq_proto::names;
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::record;
use raftmq_proto::remoting::record::Batched;
use raftmq_proto::remoting::route::broker_name;
use raftmq_proto::route::ClientQueue;
use raftmq_proto::signature::ACCESS_KEY;

use super::codes;
use super::codes::Refused;
use super::codes::malformed;
use super::consume;
use super::members;
use super::message;
use super::permissions::request_name;
use super::physical_offset::PhysicalOffset;
use super::session::Session;
use crate::call::Access;
use crate::call::Caller;
use crate::call::Fault;
use crate::call::Refusal;
use crate::call::Subject;
use crate::call::compression;
use crate::log::Record;
use crate::log::clock;
use crate::node::memory::MESSAGE_BYTES;
use crate::node::memory::too_many_answers;
use crate::node::notices::Notice;
use crate::node::notices::Recipient;
use crate::produce::EndTransaction;
use crate::produce::Recall;
use crate::produce::SendMessages;
use crate::produce::Stored;
use crate::state::NO_OFFSET;

/// The `commitOrRollback` value for a commit (`MessageSysFlag.TRANSACTION_COMMIT_TYPE`).
const COMMIT: i64 = 8;
/// The `commitOrRollback` value for a rollback (`MessageSysFlag.TRANSACTION_ROLLBACK_TYPE`).
const ROLLBACK: i64 = 12;

/// The property that holds the ID of the client waiting for a reply
/// (`MessageConst.PROPERTY_MESSAGE_REPLY_TO_CLIENT`). Both the request message and the reply have
/// it.
const REPLY_TO_CLIENT: &str = "REPLY_TO_CLIENT";

/// The maximum number of messages in a batch. The response header lists all message IDs, and its
/// length must fit in 24 bits.
const BATCHED_MAX: usize = 1 << 18;
/// The maximum number of messages in a batch that is accepted even if the client has exhausted its
/// budget with unread responses.
const SMALL_BATCH_MAX: usize = 128;

/// A view of a send request's header: `SendMessageRequestHeader`, or `SendMessageRequestHeaderV2`
/// with its one-letter field names.
struct Header<'a> {
    request: &'a Frame,
    is_short: bool,
}

impl<'a> Header<'a> {
    fn of(request: &'a Frame) -> Self {
        let long = [codes::SEND_MESSAGE, codes::SEND_REPLY_MESSAGE];
        Self { request, is_short: !long.contains(&request.code) }
    }

    fn text(&self, name: &str, letter: &str) -> &'a str {
        self.request.text(if self.is_short { letter } else { name })
    }

    fn number(&self, name: &str, letter: &str) -> i64 {
        self.text(name, letter).parse().unwrap_or(0)
    }

    /// Returns the queue ID, or 0 if the field is absent.
    fn queue_id(&self) -> Result<u32, Refused> {
        match self.text("queueId", "e") {
            "" => Ok(0),
            text => consume::queue_id(text),
        }
    }

    fn is_batch(&self) -> bool {
        self.request.code == codes::SEND_BATCH_MESSAGE || self.text("batch", "m") == "true"
    }

    /// Returns the message of a single-message send.
    fn message(&self) -> Batched {
        Batched {
            flag: self.number("flag", "h") as i32,
            body: self.request.body.clone(),
            properties: self.text("properties", "i").to_owned(),
        }
    }
}

/// Estimates the memory in bytes that the decoded messages of a send need in addition to the
/// request itself.
pub(super) fn overhead_bytes(request: &Frame) -> usize {
    let count = match Header::of(request).is_batch() {
        true => record::count_batch(&request.body),
        false => 1,
    };
    // A batch is decoded all at once, but converted and stored in chunks.
    count.min(MESSAGES_MAX) * MESSAGE_BYTES + count * size_of::<Batched>()
}

/// Handles `SEND_MESSAGE`, `SEND_MESSAGE_V2` and `SEND_BATCH_MESSAGE`.
pub(super) async fn send(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let header = Header::of(request);
    let sent = match header.is_batch() {
        true => batch(request)?,
        false => vec![header.message()],
    };
    // The response holds one ID per message, so a large batch needs response budget.
    if sent.len() > SMALL_BATCH_MAX && !caller.answer.has_room() {
        return Err(too_many_answers().into());
    }
    let topic = topic(session, &header);
    let is_dead_letter = topic.starts_with(names::DEAD_LETTER_PREFIX);
    let mut messages = sent
        .into_iter()
        .enumerate()
        .map(|(at, one)| from_client(session, &header, one, at, is_dead_letter))
        .peekable();
    if let Some(client_id) = messages.peek().and_then(|it| it.properties.get(REPLY_TO_CLIENT)) {
        members::sender(session, caller, request, client_id, header.text("producerGroup", "a"))?;
    }
    let queue = queue(session, &header)?;
    let queue_id = Some(queue.number());
    let mut sends = iter::from_fn(|| {
        let messages = part(&mut messages);
        (!messages.is_empty()).then(|| SendMessages::new(topic.clone(), messages, queue_id))
    });
    let first = sends.next().ok_or(Refusal::from(Fault::NoMessage))?;
    check(session, caller, &first).await?;
    let mut stored = session.service.call(caller, &first).await?;
    for send in sends {
        check(session, caller, &send).await?;
        stored.extend(session.service.call(caller, &send).await?);
    }
    Ok(answer(session, request, first.messages.first(), queue, &stored))
}

/// Returns whether the request sends exactly one message.
pub(super) fn is_single(request: &Frame) -> bool {
    matches!(request.code, codes::SEND_MESSAGE | codes::SEND_MESSAGE_V2)
        && !Header::of(request).is_batch()
}

/// Returns whether two single-message sends have the same request code, user and topic, and
/// therefore need the same authorization.
pub(super) fn are_alike(one: &Frame, other: &Frame) -> bool {
    one.code == other.code
        && one.text(ACCESS_KEY) == other.text(ACCESS_KEY)
        && Header::of(one).text("topic", "b") == Header::of(other).text("topic", "b")
}

/// Returns whether the send can be merged with other sends to the same topic.
///
/// Retry topics are excluded because a retry may become a dead letter. Rate-limited topics are
/// excluded because the limiter accepts or rejects a request as a whole.
pub(super) fn can_merge(session: &Session, request: &Frame) -> bool {
    let (node, name) = (&session.service.node, Header::of(request).text("topic", "b"));
    !name.starts_with('%')
        && node.state.read().topic(name).is_some_and(|topic| topic.record.send_rate_max == 0)
}

/// Stores the messages of several single-message sends with one request to the leader, and returns
/// a result for each.
///
/// Returns `None` if the sends must be handled separately, for example because one of them is
/// rejected.
pub(super) async fn send_merged(
    session: &Session,
    caller: &Caller,
    requests: &[Frame],
) -> Option<Vec<Result<Frame, Refused>>> {
    let (mut messages, mut queues) = (Vec::<Record>::new(), Vec::new());
    for header in requests.iter().map(Header::of) {
        let message = from_client(session, &header, header.message(), 0, false);
        // The metrics attribute a request to the type of its first message, so all types must
        // match.
        let is_other_type =
            messages.first().is_some_and(|it| it.message_type != message.message_type);
        if is_other_type || message.properties.contains_key(REPLY_TO_CLIENT) {
            return None;
        }
        messages.push(message);
        queues.push(queue(session, &header).ok()?);
    }
    let topic = Header::of(requests.first()?).text("topic", "b").to_owned();
    let queue_ids = Vec::from_iter(queues.iter().map(|queue| queue.number()));
    let send = SendMessages { topic, messages, queue_id: queue_ids.first().copied(), queue_ids };
    check(session, caller, &send).await.ok()?;
    match session.service.call(caller, &send).await {
        Ok(stored) => {
            let each = requests.iter().zip(&send.messages).zip(queues).zip(stored.chunks(1));
            let answers = each.map(|(((request, message), queue), stored)| {
                Ok(answer(session, request, Some(message), queue, stored))
            });
            Some(answers.collect())
        }
        // No time is left to retry the sends separately.
        Err(refusal @ Refusal::Unavailable(_)) => Some(vec![Err(refusal.into()); requests.len()]),
        Err(_) => None,
    }
}

fn batch(request: &Frame) -> Result<Vec<Batched>, Refused> {
    let count = record::count_batch(&request.body);
    if count > BATCHED_MAX {
        let text = format!("the batch has {count} messages; at most {BATCHED_MAX} are allowed");
        return Err(Refused::new(codes::MESSAGE_ILLEGAL, text));
    }
    let messages = record::decode_batch(request.body.clone());
    messages.ok_or_else(|| malformed("the body is not a valid batch of messages"))
}

/// Validates compressed bodies and authorizes each message's original topic.
///
/// A message sent to a retry topic names its original topic, to which it can be redriven once it is
/// a dead letter. The consumer must have read permission for that topic.
async fn check(session: &Session, caller: &Caller, send: &SendMessages) -> Result<(), Refusal> {
    let mut others = send.messages.iter().filter(|message| message.topic != send.topic);
    others.try_for_each(|message| {
        let request = request_name(codes::PULL_MESSAGE);
        let access = Access { request, ..caller.access.clone() };
        session.service.node.allow(&access, Subject::topic(&message.topic))
    })?;
    compression::check(&send.messages, caller.deadline).await
}

/// Takes the next chunk of a batch, limited to the messages and keys that fit in one log entry.
///
/// A larger entry would block other requests, and converting all messages at once would take many
/// times their encoded size. If a batch fails midway, the stored chunks are deduplicated on retry.
fn part(messages: &mut Peekable<impl Iterator<Item = Record>>) -> Vec<Record> {
    let mut part: Vec<Record> = Vec::new();
    let mut keys = 0;
    while let Some(message) = messages.next_if(|next| {
        part.is_empty() || part.len() < MESSAGES_MAX && keys + next.keys.len() <= KEYS_MAX
    }) {
        keys += message.keys.len();
        part.push(message);
    }
    part
}

fn from_client(
    session: &Session,
    header: &Header<'_>,
    sent: Batched,
    at: usize,
    is_dead_letter: bool,
) -> Record {
    let (opaque, born_ms) = (header.request.opaque, header.number("bornTimestamp", "g"));
    let [client, node] = &session.address_texts;
    message::from_client(message::Sent {
        topic: header.text("topic", "b"),
        body: sent.body,
        properties: &sent.properties,
        flag: sent.flag,
        system_flag: header.number("sysFlag", "f") as i32,
        born_ms: u64::try_from(born_ms).ok(),
        retries: u32::try_from(header.number("reconsumeTimes", "j")).unwrap_or(0),
        is_dead_letter,
        client,
        node,
        id: &format_args!("{client}-{born_ms}-{opaque}-{at}"),
    })
}

/// Returns the queue that the client chose.
fn queue(session: &Session, header: &Header<'_>) -> Result<ClientQueue, Refused> {
    let id = header.queue_id()?;
    let name = if header.is_short { header.text("", "n") } else { header.request.text("bname") };
    // Any queue is acceptable, so an unknown broker name is not an error. Java clients retry an
    // asynchronous send unchanged on another broker, so it can name a broker of a different broker
    // group.
    Ok(ClientQueue { name: session.name_of(name).unwrap_or(0), id })
}

/// Returns the destination topic. A retry that has exhausted its attempts goes to the dead-letter
/// topic instead (`SendMessageProcessor.handleRetryAndDLQ` in RocketMQ).
fn topic(session: &Session, header: &Header<'_>) -> String {
    let topic = header.text("topic", "b");
    let Some(group) = topic.strip_prefix(names::RETRY_PREFIX) else { return topic.to_owned() };
    let own = || {
        let state = session.service.node.state.read();
        state.group(group).map_or(u32::MAX, |group| group.max_attempts.saturating_sub(1)).into()
    };
    let retries_max = header.text("maxReconsumeTimes", "l").parse().unwrap_or_else(|_| own());
    let retries = header.number("reconsumeTimes", "j");
    // Orderly consumers, which lock their queues, do not count the last failed attempt.
    match retries > retries_max || retries == retries_max && has_locks(session, group) {
        true => names::dead_letter_topic(group),
        false => topic.to_owned(),
    }
}

/// Returns whether any member of the group holds an unexpired queue lock.
fn has_locks(session: &Session, group: &str) -> bool {
    let node = &session.service.node;
    let consumed = node.consumed(group).unwrap_or_default();
    let locks = node.state.find_all(&consumed, |state, ids| {
        let locks = &state.consumptions.get(ids)?.locks;
        locks.values().any(|lock| lock.until_ms > state.time_ms).then_some(())
    });
    !locks.is_empty()
}

/// Builds the response to a send (`SendMessageResponseHeader`). `message` is the first message of
/// the request.
fn answer(
    session: &Session,
    request: &Frame,
    message: Option<&Record>,
    queue: ClientQueue,
    stored: &[Stored],
) -> Frame {
    let mut ids = String::new();
    for stored in stored {
        let position = PhysicalOffset::new(stored.topic_id, stored.queue_id, stored.offset);
        let separator = if ids.is_empty() { "" } else { "," };
        let id = record::offset_id(session.local_address, position.number());
        // Writing to a `String` cannot fail.
        let _ = write!(ids, "{separator}{id}");
    }
    let first = stored.first();
    // The message may have been stored in a different queue than the client chose.
    let queue_id = first.map_or(queue.id, |first| ClientQueue::of(first.queue_id).id);
    let offset = first.map_or(0, |first| if first.offset == NO_OFFSET { 0 } else { first.offset });
    let mut frame = request
        .response(codes::SUCCESS)
        .with("msgId", ids)
        .with("queueId", queue_id)
        .with("queueOffset", offset)
        // Go producers write message traces only if this field is set.
        .with("TRACE_ON", true);
    if let Some(half) = message.filter(|it| it.message_type() == MessageType::Transaction) {
        let new_id = first.map(|first| &first.new_id).filter(|id| !id.is_empty());
        frame = frame.with("transactionId", new_id.unwrap_or(&half.message_id));
    }
    if let (Some(first), Some(message)) = (first.filter(|it| !it.recall_handle.is_empty()), message)
    {
        frame = frame
            .with("recallHandle", recall_handle(session, queue, message, &first.recall_handle));
    }
    frame
}

/// Wraps a recall handle in the format of RocketMQ's `RecallMessageHandle`, which clients parse to
/// find the broker.
fn recall_handle(session: &Session, queue: ClientQueue, message: &Record, handle: &str) -> String {
    let name = broker_name(&session.service.node.config.broker_group, queue.name);
    let due_ms = message.deliver_at_ms.unwrap_or(0);
    URL_SAFE.encode(format!("v1 {} {name} {due_ms} {handle}", message.topic))
}

/// Handles `RECALL_MESSAGE` (`RecallMessageRequestHeader`), which cancels a delayed message.
pub(super) async fn recall(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let topic = request.text("topic").to_owned();
    let handle = URL_SAFE.decode(request.text("recallHandle")).ok();
    let handle = handle.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let recall_handle = handle.rsplit(' ').next().unwrap_or("").to_owned();
    let message_id = session.service.call(caller, &Recall { topic, recall_handle }).await?;
    Ok(request.response(codes::SUCCESS).with("msgId", message_id))
}

/// Handles `END_TRANSACTION` (`EndTransactionRequestHeader`), which clients send as a one-way
/// request.
pub(super) async fn end_transaction(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let commit = match request.number("commitOrRollback") {
        Some(COMMIT) => true,
        Some(ROLLBACK) => false,
        // The producer does not know the outcome yet, so the transaction stays pending.
        _ => return Ok(request.response(codes::SUCCESS)),
    };
    // Derive the topic from the physical offset: clients before 5.0 send no topic, and Java clients
    // omit its namespace.
    let position = request.number("commitLogOffset").and_then(PhysicalOffset::parse);
    let mut topics =
        position.map_or_else(Vec::new, |position| position.topics(&session.service.node));
    let topic = request.text("topic").to_owned();
    if !topic.is_empty() && !topics.contains(&topic) {
        topics.push(topic);
    }
    // Prefer the transaction ID, because the message ID may belong to an earlier message (see
    // `Stored::new_id`). Some clients send only the message ID.
    let ids = ["transactionId", "msgId"].map(|name| request.text(name));
    let transaction_id = ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default();
    let mut outcome = Err(malformed("the half message was not found in any topic"));
    for topic in topics {
        let end = EndTransaction { topic, transaction_id: transaction_id.to_owned(), commit };
        match session.service.call(caller, &end).await {
            Ok(()) => return Ok(request.response(codes::SUCCESS)),
            Err(refusal) => outcome = Err(refusal.into()),
        }
    }
    outcome
}

/// Handles `SEND_REPLY_MESSAGE` and `SEND_REPLY_MESSAGE_V2` by pushing the reply to the client that
/// waits for it.
pub(super) async fn reply(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let header = Header::of(request);
    let reply = from_client(session, &header, header.message(), 0, false);
    // Replies bypass `Service::call`, so they must be authorized here.
    session.service.node.allow(&caller.access, Subject::topic(&reply.topic))?;
    compression::check(std::slice::from_ref(&reply), caller.deadline).await?;
    let client = reply.properties.get(REPLY_TO_CLIENT).cloned();
    let client = client.ok_or_else(|| malformed("the reply has no REPLY_TO_CLIENT property"))?;
    let notice = Notice::Reply { reply: Box::new(reply), sent_ms: clock::now_ms() };
    let recipient = Recipient::Client(client.clone());
    let told = session.service.node.notify(&recipient, &notice);
    match tokio::time::timeout_at(caller.deadline, told).await {
        Ok(true) => Ok(request
            .response(codes::SUCCESS)
            .with("msgId", "")
            .with("queueId", 0)
            .with("queueOffset", 0)),
        Ok(false) => Err(Refusal::UnknownClient(client).into()),
        Err(_) => {
            Err(Refusal::Unavailable(format!("timed out locating client {client}")).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_of_a_batch_counts() {
        let sent = Batched { flag: 0, body: "x".into(), properties: String::new() };
        let batch = record::encode_batch(&vec![sent; 100_000]);
        let request = Frame::request(codes::SEND_BATCH_MESSAGE).with_body(batch);
        assert!(overhead_bytes(&request) >= 100_000 * size_of::<Batched>());
    }

    #[test]
    fn a_queue_id_that_is_no_number_does_not_stand_for_the_first_queue() {
        let queue_id = |request: Frame| Header::of(&request).queue_id().ok();
        let request = Frame::request(codes::SEND_MESSAGE);
        assert_eq!(queue_id(request.clone()), Some(0));
        assert_eq!(queue_id(request.clone().with("queueId", 7)), Some(7));
        assert_eq!(queue_id(request.with("queueId", "x")), None);
    }

    #[test]
    fn the_header_of_an_answer_has_room_for_the_ids_of_a_batch() {
        let id = record::offset_id("[2001:db8::1]:8080".parse().unwrap(), 0);
        assert!(BATCHED_MAX * (id.len() + 1) < (1 << 24) - (64 << 10));
        let sent = Batched { flag: 0, body: "x".into(), properties: String::new() };
        let body = record::encode_batch(&vec![sent; BATCHED_MAX + 1]);
        let refused = batch(&Frame::request(codes::SEND_BATCH_MESSAGE).with_body(body));
        assert_eq!(refused.unwrap_err().code, codes::MESSAGE_ILLEGAL);
    }
}

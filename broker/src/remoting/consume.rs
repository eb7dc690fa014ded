//! Handlers for pull consumers: pulls, offsets, send-backs and queue locks.
//!
//! RocketMQ implements most of these in `PullMessageProcessor`, `ConsumerManageProcessor` and
//! `AdminBrokerProcessor`.

use std::time::Duration;
use std::time::Instant;

use raftmq_proto::limits::EXPRESSION_BYTES_MAX;
use raftmq_proto::names;
use raftmq_proto::raftmq::FilterType;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::record;
use raftmq_proto::remoting::route::parse_broker_name;
use raftmq_proto::route::BROKER_NAMES;
use raftmq_proto::route::ClientQueue;
use serde::Deserialize;
use serde::Serialize;
use serde_json::json;

use super::codes;
use super::codes::Refused;
use super::codes::malformed;
use super::message;
use super::message::At;
use super::physical_offset::PhysicalOffset;
use super::session::Session;
use crate::call::Caller;
use crate::call::Refusal;
use crate::call::Subject;
use crate::consume::CommitOffset;
use crate::consume::GetOffset;
use crate::consume::GiveBack;
use crate::consume::LockQueues;
use crate::consume::Placed;
use crate::consume::Position;
use crate::consume::Pull;
use crate::consume::Pulled;
use crate::consume::QueryOffset;
use crate::lanes::Filter;
use crate::node::clients::TopicFilter;
use crate::service::members::GroupFilter;

/// The pull also commits an offset (`PullSysFlag.FLAG_COMMIT_OFFSET`).
const COMMITS: i64 = 1;
/// The pull uses long polling (`PullSysFlag.FLAG_SUSPEND`).
const WAITS: i64 = 2;
/// The pull includes its filter expression (`PullSysFlag.FLAG_SUBSCRIPTION`).
const HAS_FILTER: i64 = 4;

/// The maximum long polling time. Clients time out 10 s after the polling time that they request.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(20);
/// The time that a pull or pop may take in addition to its long polling time.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The maximum number of messages in one response.
const MESSAGES_MAX: usize = 256;
/// The body size in bytes above which no more messages are added to a response.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The approximate number of bytes by which a message is larger in a response than in the log.
const RECORD_ADDS_BYTES: usize = 128;
/// The encoding time after which no more messages are added to a response. Some bodies must be
/// recompressed, which delays other requests.
const ENCODING_MAX: Duration = Duration::from_millis(50);

impl Session {
    /// Returns the index of the broker name in `text`, falling back to the broker name of the
    /// connection's port.
    ///
    /// # Errors
    /// Returns an error if `text` is not a broker name of this broker group and the connection uses
    /// the shared gRPC port.
    pub(super) fn name_of(&self, text: &str) -> Result<u32, Refused> {
        let said = parse_broker_name(&self.service.node.config.broker_group, text);
        said.or(self.name).ok_or_else(|| {
            malformed(
                "the request has no broker name; clients older than 5.0 need the dedicated \
                 remoting ports, so set remoting_listen on the brokers",
            )
        })
    }

    /// Returns the queue that a request addresses.
    pub(super) fn queue(&self, request: &Frame) -> Result<ClientQueue, Refused> {
        let id = queue_id(request.text("queueId"))?;
        Ok(ClientQueue { name: self.name_of(request.text("bname"))?, id })
    }
}

/// Parses a queue ID within a broker name.
pub(super) fn queue_id(text: &str) -> Result<u32, Refused> {
    // The topic-wide queue ID, which counts the queues of all broker names, must fit in 32 bits.
    let end = u32::MAX / BROKER_NAMES;
    let id = text.parse::<u32>().ok().filter(|id| *id < end);
    id.ok_or_else(|| {
        malformed(format!("the queue ID must be a number from 0 to {}, not {text:?}", end - 1))
    })
}

/// Handles `PULL_MESSAGE` and `LITE_PULL_MESSAGE` (`PullMessageRequestHeader`).
pub(super) async fn pull(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let flags = request.number("sysFlag").unwrap_or(0);
    let number = |name| request.number(name).and_then(|number| u64::try_from(number).ok());
    let wait = number("suspendTimeoutMillis").filter(|_| flags & WAITS != 0).unwrap_or(0);
    let wait = Duration::from_millis(wait).min(WAIT_MAX);
    let caller =
        Caller { deadline: tokio::time::Instant::now() + wait + ANSWER_WITHIN, ..caller.clone() };
    let queue = session.queue(request)?;
    let (topic, group) =
        (request.text("topic").to_owned(), request.text("consumerGroup").to_owned());
    let mut offset = request.number("queueOffset").unwrap_or(0);
    if offset < 0 {
        // Orderly Java consumers before 5.0 pull with a negative offset if they failed to fetch the
        // committed offset.
        offset = match group_offset(session, &caller, request).await {
            Ok(known) => known as i64,
            Err(refused) if refused.code == codes::QUERY_NOT_FOUND => offset,
            Err(refused) => return Err(refused),
        };
    }
    let said = group_filter(session, &caller, request, flags).await?;
    let said_bytes = said.as_ref().map_or(0, |said| said.expression.len());
    let _held = session.service.node.memory.hold_decoded(&caller.address, said_bytes)?;
    let pull = Pull {
        filter: match &said {
            Some(said) => parse(said.is_sql, &said.expression).await?,
            None if flags & HAS_FILTER != 0 => {
                parse(request.text("expressionType") == SQL, request.text("subscription")).await?
            }
            // Messages in a retry topic have already passed the consumer's filter.
            None => Filter::All,
        },
        topic,
        group,
        queue_id: queue.number().into(),
        offset,
        count: number("maxMsgNums").map_or(1, |count| (count as usize).clamp(1, MESSAGES_MAX)),
        wait,
        commit: number("commitOffset").filter(|offset| flags & COMMITS != 0 && *offset > 0),
        commit_at: session.service.node.raft.applied().position.map(|it| it.index),
    };
    let changed = async {
        match &said {
            Some(said) => {
                let clients = &session.service.node.clients;
                clients.until_other_filter(&pull.group, &pull.topic, said).await;
            }
            None => std::future::pending().await,
        }
    };
    let pulled = tokio::select! {
        biased;
        // The subscription changed. Continuing with the old filter would skip messages that match
        // the new one.
        () = changed => {
            let offset = pull.offset.max(0) as u64;
            let frame = request.response(codes::PULL_RETRY_IMMEDIATELY);
            return Ok(with_offsets(frame, offset, offset, offset));
        }
        pulled = session.service.pull(&caller, &pull) => pulled,
    };
    match pulled {
        Ok(pulled) => Ok(pulled_frame(session, request, &pull, pulled)),
        Err(Refusal::OffsetOutside { offset, min, max }) => {
            // If the queue starts at 0 and ends before the consumer's offset, it was recreated, so
            // restart at the beginning.
            let next = if offset < min as i64 || min == 0 { min } else { max };
            Ok(with_offsets(request.response(codes::PULL_OFFSET_MOVED), next, min, max))
        }
        Err(refusal) => Err(refusal.into()),
    }
}

/// Returns the group's filter for the topic, as reported in heartbeats. Returns `None` if the pull
/// includes a filter or reads a retry topic.
async fn group_filter(
    session: &Session,
    caller: &Caller,
    request: &Frame,
    flags: i64,
) -> Result<Option<TopicFilter>, Refused> {
    let (topic, group) = (request.text("topic"), request.text("consumerGroup"));
    if flags & HAS_FILTER != 0 || topic.starts_with(names::RETRY_PREFIX) {
        return Ok(None);
    }
    let version = request.number("subVersion").unwrap_or(0);
    let is_new = |known: &TopicFilter| known.version >= version;
    if let Some(known) = session.service.node.clients.filter(group, topic).filter(is_new) {
        return Ok(Some(known));
    }
    let asked = GroupFilter { topic: topic.to_owned(), group: group.to_owned() };
    let known = session.service.call(caller, &asked).await?.ok_or_else(|| {
        let text =
            format!("no member of consumer group {group} has subscribed to topic {topic}");
        Refused::new(codes::SUBSCRIPTION_NOT_EXIST, text)
    })?;
    if !is_new(&known) {
        let text = format!("the latest subscription to topic {topic} has not been received yet");
        return Err(Refused::new(codes::SUBSCRIPTION_NOT_LATEST, text));
    }
    Ok(Some(known))
}

/// The expression type of SQL filters (`ExpressionType.SQL92` in RocketMQ).
pub(super) const SQL: &str = "SQL92";

pub(super) async fn parse(is_sql: bool, expression: &str) -> Result<Filter, Refused> {
    if expression.len() > EXPRESSION_BYTES_MAX {
        let text = format!("the filter expression exceeds {EXPRESSION_BYTES_MAX} bytes");
        return Err(Refusal::Filter(text).into());
    }
    let filter_type = if is_sql { FilterType::Sql } else { FilterType::Tag };
    let _turn = Filter::turn_to_parse(expression).await;
    Ok(Filter::parse(filter_type, expression)?)
}

fn pulled_frame(session: &Session, request: &Frame, pull: &Pull, pulled: Pulled) -> Frame {
    let Pulled { messages, mut next_offset, topic_id, min_offset, max_offset } = pulled;
    let bytes = messages.iter().map(|it| it.message.bytes().len() + RECORD_ADDS_BYTES).sum();
    let (mut body, begun) = (Vec::with_capacity(bytes), Instant::now());
    for placed in &messages {
        if body.len() > ANSWER_BYTES_MAX || !body.is_empty() && begun.elapsed() > ENCODING_MAX {
            next_offset = placed.offset;
            break;
        }
        encode(session, &pull.topic, topic_id, placed, &mut body);
    }
    let code = match messages.is_empty() {
        false => codes::SUCCESS,
        // Messages were scanned, but none matched the filter.
        true if next_offset as i64 > pull.offset => codes::PULL_RETRY_IMMEDIATELY,
        true => codes::PULL_NOT_FOUND,
    };
    let frame = with_offsets(request.response(code), next_offset, min_offset, max_offset);
    frame.with_body(body)
}

/// Appends a message to a response body.
pub(super) fn encode(
    session: &Session,
    topic: &str,
    topic_id: u32,
    placed: &Placed,
    body: &mut Vec<u8>,
) {
    record(session, topic, topic_id, placed).encode(body);
}

/// Converts a queued message to a remoting record with its physical offset.
pub(super) fn record(
    session: &Session,
    topic: &str,
    topic_id: u32,
    placed: &Placed,
) -> record::Record {
    let position = PhysicalOffset {
        is_retry: topic.starts_with(names::RETRY_PREFIX),
        ..PhysicalOffset::new(topic_id, placed.queue_id, placed.offset)
    };
    let at = At {
        topic,
        queue_id: ClientQueue::of(placed.queue_id).id,
        physical_offset: position.number(),
        node: session.local_address,
        cluster: &session.service.node.config.cluster,
    };
    message::to_client(placed, &at)
}

/// Adds the required fields of `PullMessageResponseHeader`.
fn with_offsets(frame: Frame, next: u64, min: u64, max: u64) -> Frame {
    let frame = frame.with("nextBeginOffset", next).with("minOffset", min).with("maxOffset", max);
    // Each broker name has a single address, with broker ID 0.
    frame.with("suggestWhichBrokerId", 0)
}

/// Handles `CONSUMER_SEND_MSG_BACK` (`ConsumerSendMsgBackRequestHeader`), which schedules a failed
/// message for a retry.
pub(super) async fn give_back(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let group = request.text("group").to_owned();
    let position = request.number("offset").and_then(PhysicalOffset::parse);
    let position = position.ok_or_else(|| malformed("the physical offset is missing or invalid"))?;
    let give_back = GiveBack {
        // For a message from the retry topic, clients send the original topic name instead.
        topic: match position.is_retry {
            true => names::retry_topic(&group),
            false => request.text("originTopic").to_owned(),
        },
        group,
        queue_id: position.queue_id,
        offset: position.offset,
        delay_level: request.number("delayLevel").unwrap_or(0) as i32,
        retries_max: request.number("maxReconsumeTimes").and_then(|max| u32::try_from(max).ok()),
    };
    // A topic that was deleted and recreated has different messages at the same offsets.
    if !position.topics(&session.service.node).contains(&give_back.topic) {
        return Err(Refusal::Unreadable(position.offset).into());
    }
    session.service.call(caller, &give_back).await?;
    Ok(request.response(codes::SUCCESS))
}

/// Handles `QUERY_CONSUMER_OFFSET` (`QueryConsumerOffsetRequestHeader`) and returns the group's
/// committed offset in a queue.
pub(super) async fn offset(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    match group_offset(session, caller, request).await {
        Ok(offset) => Ok(request.response(codes::SUCCESS).with("offset", offset)),
        Err(refused) => no_offset(request, refused),
    }
}

/// Converts a transient failure of an offset query into a response that makes the client retry
/// later.
///
/// Many clients interpret any error as "the group has no offset", and would then skip messages or
/// consume the queue from the start. They do retry after a successful response without a usable
/// offset.
fn no_offset(request: &Frame, refused: Refused) -> Result<Frame, Refused> {
    if refused.code != codes::SERVICE_NOT_AVAILABLE {
        return Err(refused);
    }
    match request.language.as_str() {
        // This targets Java clients before 5.0. The offset is omitted because lite pull consumers
        // would cache any number.
        "JAVA" => Ok(request.refusal(codes::SUCCESS, refused.text)),
        // This targets all C++ clients, and Go clients before 2.1.1.
        "CPP" | "GO" => Ok(request.refusal(codes::SUCCESS, refused.text).with("offset", -2)),
        _ => Err(refused),
    }
}

async fn group_offset(session: &Session, caller: &Caller, request: &Frame) -> Result<u64, Refused> {
    let get = GetOffset {
        topic: request.text("topic").to_owned(),
        group: request.text("consumerGroup").to_owned(),
        queue_id: session.queue(request)?.number().into(),
        whole_if_younger: request.text("setZeroIfNotFound") != "false",
    };
    Ok(session.service.call(caller, &get).await?)
}

/// Handles `UPDATE_CONSUMER_OFFSET` (`UpdateConsumerOffsetRequestHeader`).
pub(super) async fn commit(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let commit = CommitOffset {
        topic: request.text("topic").to_owned(),
        group: request.text("consumerGroup").to_owned(),
        queue_id: session.queue(request)?.number().into(),
        offset: request.number("commitOffset").unwrap_or(-1),
        has_joined: session.has_joined(request.text("consumerGroup")),
    };
    session.service.call(caller, &commit).await?;
    Ok(request.response(codes::SUCCESS))
}

/// Handles `GET_MIN_OFFSET`, `GET_MAX_OFFSET` and `SEARCH_OFFSET_BY_TIMESTAMP`
/// (`GetMinOffsetRequestHeader`, `GetMaxOffsetRequestHeader` and `SearchOffsetRequestHeader`).
pub(super) async fn query_offset(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let time_ms = request.number("timestamp").and_then(|time_ms| u64::try_from(time_ms).ok());
    let query = QueryOffset {
        topic: request.text("topic").to_owned(),
        queue_id: session.queue(request)?.number().into(),
        position: match request.code {
            codes::GET_MIN_OFFSET => Position::Begin,
            codes::GET_MAX_OFFSET => Position::End,
            _ => Position::Time(time_ms.unwrap_or(0)),
        },
    };
    let offset = session.service.call(caller, &query).await?;
    Ok(request.response(codes::SUCCESS).with("offset", offset))
}

/// Handles `VIEW_MESSAGE_BY_ID` (`ViewMessageRequestHeader`).
pub(super) async fn view(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let position = request.number("offset").and_then(PhysicalOffset::parse);
    let body = stored(session, caller, position, request.text("topic")).await?;
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Reads and encodes the message at a physical offset from this node's log. If `topic` is empty,
/// all candidate topics are tried.
pub(super) async fn stored(
    session: &Session,
    caller: &Caller,
    position: Option<PhysicalOffset>,
    topic: &str,
) -> Result<Vec<u8>, Refused> {
    let position = position.ok_or_else(|| malformed("the physical offset is missing or invalid"))?;
    let topics = match topic {
        "" => position.topics(&session.service.node),
        topic => vec![topic.to_owned()],
    };
    let node = &session.service.node;
    for topic in topics.into_iter().filter(|it| node.may(&caller.access, Subject::topic(it))) {
        let mut body = Vec::new();
        encode_at(session, &topic, (position.queue_id, position.offset), &mut body).await;
        if !body.is_empty() {
            return Ok(body);
        }
    }
    Err(malformed("no message exists at this physical offset"))
}

/// Appends the message at a queue ID and offset to `body`. Does nothing if this node cannot read
/// the message.
pub(super) async fn encode_at(
    session: &Session,
    topic: &str,
    (queue_id, offset): (u32, u64),
    body: &mut Vec<u8>,
) {
    let node = &session.service.node;
    let Ok(topic_id) = node.topic_id(topic) else { return };
    let Some(entry) = node.index_entry(topic_id, queue_id, offset).await else { return };
    if let Ok(record) = node.read_one(&entry).await {
        let placed = Placed::new(record, queue_id, offset, &entry);
        encode(session, topic, topic_id, &placed, body);
    }
}

/// A queue in a JSON body (`MessageQueue` in RocketMQ).
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct MessageQueue {
    topic: String,
    broker_name: String,
    queue_id: u32,
}

/// The body of a lock or unlock request (`LockBatchRequestBody` and `UnlockBatchRequestBody` in
/// RocketMQ).
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Lock {
    consumer_group: String,
    client_id: String,
    mq_set: Vec<MessageQueue>,
}

/// Handles `LOCK_BATCH_MQ` and `UNLOCK_BATCH_MQ`, and returns a `LockBatchResponseBody`.
pub(super) async fn lock(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let lock: Lock = super::json(&request.body)?;
    let of_broker = |queue: &MessageQueue| {
        let name = session.name_of(&queue.broker_name)?;
        Ok((queue.topic.clone(), ClientQueue { name, id: queue.queue_id }.number()))
    };
    let call = LockQueues {
        group: lock.consumer_group,
        client_id: lock.client_id,
        queues: lock.mq_set.iter().map(of_broker).collect::<Result<_, Refused>>()?,
        release: request.code == codes::UNLOCK_BATCH_MQ,
    };
    let locked = session.service.call(caller, &call).await?;
    let own = lock.mq_set.iter().zip(locked).filter(|(_, locked)| *locked);
    let own = Vec::from_iter(own.map(|(queue, _)| queue));
    let body = json!({ "lockOKMQSet": own }).to_string();
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Runs this module's JSON body parser on `body`, for [`crate::fuzzing::json_body`].
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn fuzz(body: &[u8]) {
    let _ = super::json::<Lock>(body);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit matters because every node stores the filters of pop consumers.
    #[tokio::test]
    async fn a_filter_is_no_longer_than_that_of_other_clients() {
        let is_taken = async |bytes: usize| parse(false, &"a".repeat(bytes)).await.is_ok();
        assert!(is_taken(EXPRESSION_BYTES_MAX).await && !is_taken(EXPRESSION_BYTES_MAX + 1).await);
    }

    #[test]
    fn who_names_no_queue_is_told_what_a_queue_id_is() {
        assert_eq!(queue_id("7"), Ok(7));
        for wrong in ["", "x", "-1", "2147483647", "9223372036854775807"] {
            let refused = queue_id(wrong).unwrap_err();
            assert!(refused.text.ends_with(&format!("not {wrong:?}")), "{refused:?}");
        }
    }

    #[test]
    fn consumers_do_not_begin_anew_because_there_is_no_leader() {
        let answer = |language: &str, refusal: Refusal| {
            let mut request = Frame::request(codes::QUERY_CONSUMER_OFFSET);
            request.language = language.to_owned();
            let answer = no_offset(&request, refusal.into());
            answer.map(|it| (it.code, it.number("offset"))).map_err(|refused| refused.code)
        };
        let no_leader = || Refusal::Unavailable(String::new());
        assert_eq!(answer("JAVA", no_leader()), Ok((codes::SUCCESS, None)));
        assert_eq!(answer("CPP", no_leader()), Ok((codes::SUCCESS, Some(-2))));
        assert_eq!(answer("OTHER", no_leader()), Err(codes::SERVICE_NOT_AVAILABLE));
        let none = Refusal::NoOffset { group: String::new(), topic: String::new(), queue_id: 0 };
        assert_eq!(answer("JAVA", none), Err(codes::QUERY_NOT_FOUND));
    }
}

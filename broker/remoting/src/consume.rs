//! Handlers for pull consumers: pulls, offsets, send-backs and queue locks.
//!
//! RocketMQ implements most of these in `PullMessageProcessor`, `ConsumerManageProcessor` and
//! `AdminBrokerProcessor`.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::limits::EXPRESSION_BYTES_MAX;
use raftmq_proto::names;
use raftmq_proto::raftmq::FilterType;
use raftmq_proto::remoting::{Frame, record, route};
use raftmq_proto::time::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::codes::{RemotingError, bad_request};
use crate::connection_table::QueueKey;
use crate::locks::{LockConnection, LockQueues};
use crate::message::ClientLocation;
use crate::physical_offset::{self, PhysicalOffset};
use crate::readers::ReaderKey;
use crate::request::ClientRequest;
use crate::send_back::SendBack;
use crate::session::Session;
use crate::{codes, message};
use raftmq_core::clients::{FilterLookup, TopicFilter};
use raftmq_core::compat::Progress;
use raftmq_core::consume::{
    CommitOffset, GetOffset, Position, Pull, Pulled, QueryOffset, QueuedMessage,
};
use raftmq_core::consume::{PullState, PullStep, PullWait};
use raftmq_core::log::StoredRecord;
use raftmq_core::request::compression::{self, Conversion};
use raftmq_core::request::{AutoCreation, RequestContext, RequestError, Resources, Restriction};
use raftmq_core::service::members::GetGroupFilter;
use raftmq_filter::Filter;

/// The pull also commits an offset (`PullSysFlag.FLAG_COMMIT_OFFSET`).
const FLAG_COMMIT_OFFSET: i64 = 1;
/// The pull uses long polling (`PullSysFlag.FLAG_SUSPEND`).
const FLAG_SUSPEND: i64 = 2;
/// The pull includes its filter expression (`PullSysFlag.FLAG_SUBSCRIPTION`).
const FLAG_SUBSCRIPTION: i64 = 4;

/// The version numbers of the Java clients 4.9.8 and 5.2.0 (`MQVersion`). Broadcasting consumers of
/// any other version before 5.2.0 forget the offset in `PULL_OFFSET_MOVED`, because
/// `LocalFileOffsetStore.persist` does nothing.
const JAVA_4_9_8: i32 = 409;
const JAVA_5_2_0: i32 = 453;

/// The maximum long polling time. Clients time out 10 s after the polling time that they request.
pub(super) const LONG_POLL_MAX: Duration = Duration::from_secs(20);
/// The time that a pull or pop may take in addition to its long polling time.
const LONG_POLL_GRACE: Duration = Duration::from_secs(3);
/// The maximum number of messages in one response.
const MESSAGES_MAX: usize = 256;
/// The approximate number of bytes by which a message is larger in a response than in the log.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// The state of a pull between two attempts, in addition to its request.
#[derive(Default)]
pub(super) struct LongPoll {
    state: PullState,
    /// The deadline of the first attempt.
    deadline: Option<tokio::time::Instant>,
    /// The hash of the filter of the first attempt.
    filter_hash: Option<u64>,
}

/// The outcome of one attempt of a pull.
pub(super) enum Attempt {
    Response(Frame),
    Wait(Wait),
}

/// The events after which a pull makes its next attempt.
pub(super) struct Wait {
    messages: PullWait,
    /// Absent if the filter matches every message, because no message then waits for a new filter.
    filter_change: Option<BoxFuture<'static, ()>>,
}

impl Wait {
    pub(super) async fn elapsed(&mut self) {
        tokio::select! {
            () = self.messages.elapsed() => (),
            Some(()) = OptionFuture::from(self.filter_change.as_mut()) => (),
        }
    }
}

/// Makes one attempt of `PULL_MESSAGE` or `LITE_PULL_MESSAGE` (`PullMessageRequestHeader`).
pub(super) async fn pull(
    request: &ClientRequest<'_>,
    poll: &mut LongPoll,
) -> Result<Attempt, RemotingError> {
    let flags = request.int_field("sysFlag").unwrap_or(0);
    let may_wait = flags & FLAG_SUSPEND != 0;
    let wait_ms = if may_wait { request.unsigned_field("suspendTimeoutMillis") } else { None };
    let wait = Duration::from_millis(wait_ms.unwrap_or(0)).min(LONG_POLL_MAX);
    let mut caller = long_poll_context(request.caller, wait);
    caller.deadline = *poll.deadline.get_or_insert(caller.deadline);
    let request = &ClientRequest { caller: &caller, ..*request };
    let queue_id = request.queue_id()?;
    let mut offset = request.int_field("queueOffset").unwrap_or(0);
    if offset < 0 {
        // Orderly Java consumers before 5.0 pull with a negative offset if they failed to fetch the
        // committed offset.
        offset = match group_offset(request).await {
            Ok(committed) => committed.get() as i64,
            Err(error) if error.code == codes::QUERY_NOT_FOUND => offset,
            Err(error) => return Err(error),
        };
    }
    let topic = request.field("topic");
    let group = request.field("consumerGroup");
    let service = request.service();
    let client_id = &*request.caller.client_key;
    let version = request.int_field("subVersion").unwrap_or(0);
    if flags & FLAG_SUBSCRIPTION == 0 {
        check_broadcasting(request, group).await?;
    }
    // The filter comes from a heartbeat, unless the pull includes one or reads a retry topic.
    let local_filter = (flags & FLAG_SUBSCRIPTION == 0 && !topic.starts_with(names::RETRY_PREFIX))
        .then(|| service.pull_filter(client_id, group, topic, version));
    let subscription = match &local_filter {
        Some(FilterLookup::Own(filter)) => Some(filter.clone()),
        Some(_) => Some(filter_from_leader(request, version).await?),
        None => None,
    };
    let key = ReaderKey { group, topic, queue_id };
    let reader = (group != names::TOOLS_GROUP).then(|| request.session.readers.begin_pull(key));
    let expression_bytes =
        subscription.as_ref().map_or(0, |subscription| subscription.expression.len());
    let _reservation = request.service().reserve_decoded(request.caller, expression_bytes)?;
    let pull = Pull {
        filter: match &subscription {
            Some(subscription) => {
                parse_filter(request, subscription.is_sql, &subscription.expression).await?
            }
            None if flags & FLAG_SUBSCRIPTION != 0 => {
                let is_sql = request.field("expressionType") == SQL;
                parse_filter(request, is_sql, request.field("subscription")).await?
            }
            // Messages in a retry topic have already passed the consumer's filter.
            None => Filter::All,
        },
        topic: topic.to_owned(),
        group: group.to_owned(),
        queue_id: queue_id.get().into(),
        offset,
        applied_index: 0,
        count: (request.unsigned_field("maxMsgNums").unwrap_or(1) as usize).clamp(1, MESSAGES_MAX),
        wait,
        commit: request
            .unsigned_field("commitOffset")
            .filter(|offset| flags & FLAG_COMMIT_OFFSET != 0 && *offset > 0)
            .map(QueueOffset),
        reader,
    };
    if let Some(first) = Box::pin(skipped_start(request, &pull)).await? {
        // The client has not stored an offset yet, so it can simply continue at another one.
        let end = QueueOffset(pull.offset as u64);
        let frame = request.response(codes::PULL_RETRY_IMMEDIATELY);
        return Ok(Attempt::Response(with_offsets(frame, first, first, end)));
    }
    // The client filters the response with its old subscription, which would skip messages that match the new one.
    let retry_with_new_filter = || {
        let offset = QueueOffset(pull.offset.max(0) as u64);
        let frame = request.response(codes::PULL_RETRY_IMMEDIATELY);
        Ok(Attempt::Response(with_offsets(frame, offset, offset, offset)))
    };
    if *poll.filter_hash.get_or_insert(pull.filter.hash()) != pull.filter.hash() {
        return retry_with_new_filter();
    }
    let mut filter_change = local_filter
        .map(|previous| service.filter_change((client_id, group, topic, version), previous));
    let step = tokio::select! {
        biased;
        step = service.attempt_pull(request.caller, &pull, &mut poll.state) => step,
        Some(()) = OptionFuture::from(filter_change.as_mut()) => return retry_with_new_filter(),
    };
    let record = |progress: Option<Progress>| {
        if let Some((before, progress)) = reader.zip(progress) {
            request.session.readers.record_pull(key, &before, progress);
        }
    };
    let response = match step {
        Ok(PullStep::Wait(messages, progress)) => {
            record(progress);
            if pull.filter == Filter::All {
                filter_change = None;
            }
            return Ok(Attempt::Wait(Wait { messages, filter_change }));
        }
        Ok(PullStep::Done(mut pulled)) => {
            let messages = std::mem::take(&mut pulled.messages);
            pulled.messages = transcode(request, messages, |queued| &mut queued.message).await?;
            record(pulled.progress);
            if pulled.is_moved {
                moved_response(request, &pulled)
            } else {
                pull_response(request, &pull, pulled)
            }
        }
        Err(RequestError::OffsetOutside { offset, min, max }) => {
            let next = if offset < min.get() as i64 { min } else { max };
            with_offsets(request.response(codes::PULL_OFFSET_MOVED), next, min, max)
        }
        Err(error) => return Err(error.into()),
    };
    Ok(Attempt::Response(response))
}

/// Rejects a broadcasting consumer of a group that does not allow it. RocketMQ checks only pulls
/// without a subscription, which come from push consumers (`PullMessageProcessor`).
async fn check_broadcasting(request: &ClientRequest<'_>, group: &str) -> Result<(), RequestError> {
    let service = request.service();
    let is_disabled = service.is_broadcasting_disabled(group);
    // The first pulls of the Go client precede its heartbeat.
    if is_disabled
        && let Some(client_id) = request.session.wait_for_member(group).await
        && service.is_broadcasting(&client_id, group)
    {
        return Err(Restriction::BroadcastingDisabled(group.to_owned()).into());
    }
    Ok(())
}

/// Returns a copy of `caller` whose deadline allows long polling for `wait`.
pub(super) fn long_poll_context(caller: &RequestContext, wait: Duration) -> RequestContext {
    let deadline = tokio::time::Instant::now() + wait + LONG_POLL_GRACE;
    RequestContext { deadline, ..caller.clone() }
}

/// Returns the offset at which a broadcasting consumer must start instead, if `pull` is its first
/// one and would skip messages of a new or moved queue.
///
/// These consumers never ask for a group's offset. The request for the end of a queue cannot be
/// answered differently, because it names no group and may precede the connection's heartbeat.
async fn skipped_start(
    request: &ClientRequest<'_>,
    pull: &Pull,
) -> Result<Option<QueueOffset>, RemotingError> {
    let follows_query = pull
        .reader
        .is_some_and(|reader| reader.progress.is_none() && reader.queried_topic.is_some());
    if !follows_query || pull.offset <= 0 {
        return Ok(None);
    }
    let service = &request.session.service;
    let (caller, start) = match request.session.wait_for_member(&pull.group).await {
        Some(id) if service.is_broadcasting(&id, &pull.group) => {
            (request.caller.with_client_id(id.id()), service.start_position(&id, &pull.group))
        }
        None if request.caller.is_unidentified() => (request.caller.clone(), None),
        _ => return Ok(None),
    };
    let oldest = service.broadcasting_start(&caller, pull, start).await?;
    Ok(oldest.filter(|oldest| oldest.get() < pull.offset as u64))
}

/// Builds the response that moves a consumer after an offset reset or the recreation of its topic.
fn moved_response(request: &ClientRequest<'_>, pulled: &Pulled) -> Frame {
    let group = request.field("consumerGroup");
    let would_forget = request.language == "JAVA"
        && request.version < JAVA_5_2_0
        && request.version != JAVA_4_9_8
        && request.service().is_broadcasting(&request.caller.client_key, group);
    let code = if would_forget {
        codes::PULL_RETRY_IMMEDIATELY
    } else {
        request.session.schedule_rebalance(request.caller, group);
        codes::PULL_OFFSET_MOVED
    };
    with_offsets(request.response(code), pulled.next_offset, pulled.min_offset, pulled.max_offset)
}

/// Asks the leader, which knows all members, for the filter of a client whose current subscription
/// has not arrived on this connection.
async fn filter_from_leader(
    request: &ClientRequest<'_>,
    version: i64,
) -> Result<TopicFilter, RemotingError> {
    let topic = request.field("topic");
    let group = request.field("consumerGroup");
    let query = GetGroupFilter { topic: topic.to_owned(), group: group.to_owned(), version };
    match request.call(&query).await? {
        FilterLookup::Own(filter) | FilterLookup::Inferred(filter) => Ok(filter),
        FilterLookup::Undetermined => {
            let text =
                format!("the latest subscription to topic {topic} has not been received yet");
            Err(RemotingError::new(codes::SUBSCRIPTION_NOT_LATEST, text))
        }
        FilterLookup::Missing => {
            let text =
                format!("no member of consumer group {group} has subscribed to topic {topic}");
            Err(RemotingError::new(codes::SUBSCRIPTION_NOT_EXIST, text))
        }
    }
}

/// The expression type of SQL filters (`ExpressionType.SQL92` in RocketMQ).
pub(super) const SQL: &str = "SQL92";

pub(super) async fn parse_filter(
    request: &ClientRequest<'_>,
    is_sql: bool,
    expression: &str,
) -> Result<Filter, RequestError> {
    check_filter_length(expression)?;
    let filter_type = if is_sql { FilterType::Sql } else { FilterType::Tag };
    request.service().parse_filter(request.caller, filter_type, expression).await
}

fn check_filter_length(expression: &str) -> Result<(), RequestError> {
    if expression.len() > EXPRESSION_BYTES_MAX {
        let text = format!("the filter expression exceeds {EXPRESSION_BYTES_MAX} bytes");
        return Err(RequestError::Filter(text));
    }
    Ok(())
}

/// Transcodes the gzip bodies of a response within the client's memory budget. `record` returns the
/// message of an item.
pub(super) async fn transcode<T: Send + 'static>(
    request: &ClientRequest<'_>,
    mut items: Vec<T>,
    record: fn(&mut T) -> &mut StoredRecord,
) -> Result<Vec<T>, RequestError> {
    let records = items.iter_mut().map(|item| &*record(item));
    let conversion = Conversion::new(message::CODECS, records);
    let convert = move || {
        items.iter_mut().map(record).for_each(compression::transcode_gzip);
        items
    };
    request
        .service()
        .reserve_and_convert(conversion, &request.caller.response_permit, convert)
        .await
}

fn pull_response(request: &ClientRequest<'_>, pull: &Pull, pulled: Pulled) -> Frame {
    let Pulled { messages, next_offset, topic_id, min_offset, max_offset, .. } = pulled;
    let body = encode_all(request, &pull.topic, topic_id, &messages, request.session.local_address);
    let code = match messages.is_empty() {
        false => codes::SUCCESS,
        // Messages were scanned, but none matched the filter.
        true if next_offset.get() as i64 > pull.offset => codes::PULL_RETRY_IMMEDIATELY,
        true => codes::PULL_NOT_FOUND,
    };
    let frame = with_offsets(request.response(code), next_offset, min_offset, max_offset);
    frame.with_body(body)
}

fn encode_all(
    request: &ClientRequest<'_>,
    topic: &str,
    topic_id: TopicId,
    messages: &[QueuedMessage],
    store_host: SocketAddr,
) -> Vec<u8> {
    let bytes = |queued: &QueuedMessage| queued.message.bytes().len() + RECORD_OVERHEAD_BYTES;
    let mut body = Vec::with_capacity(messages.iter().map(bytes).sum());
    let wants_stored_form = request.bool_field(record::STORED_FORM_FIELD);
    for queued in messages {
        let mut record = to_record(request.session, topic, topic_id, queued);
        record.fields.store_host = store_host;
        if queued.offset == raftmq_state::NO_OFFSET {
            record.mark_pending();
        }
        if wants_stored_form && queued.message.view().extension.is_some() {
            record.fields.system_flag = record::STORED_FORM;
            record.fields.body = queued.message.bytes();
        }
        record.write(&mut body, &[]);
    }
    body
}

/// Converts a queued message to a remoting record with its physical offset.
pub(super) fn to_record<'a>(
    session: &'a Session,
    topic: &'a str,
    topic_id: TopicId,
    queued: &'a QueuedMessage,
) -> message::ClientRecord<'a> {
    let location = ClientLocation {
        topic,
        queue_id: queued.queue_id.get(),
        physical_offset: physical_offset::encode(topic_id, queued.queue_id, queued.offset),
        store_host: session.local_address,
        cluster: &session.service.config().cluster,
    };
    message::ClientRecord::new(queued, &location)
}

/// Adds the required fields of `PullMessageResponseHeader`.
fn with_offsets(frame: Frame, next: QueueOffset, min: QueueOffset, max: QueueOffset) -> Frame {
    let frame = frame.with("nextBeginOffset", next).with("minOffset", min).with("maxOffset", max);
    // A broker has a single address, with broker ID 0.
    frame.with("suggestWhichBrokerId", 0)
}

/// Handles `CONSUMER_SEND_MSG_BACK` (`ConsumerSendMsgBackRequestHeader`), which schedules a failed
/// message for a retry.
pub(super) async fn send_back(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let (topic, position) = resolve_physical_offset(request, request.int_field("offset"))?;
    let send_back = SendBack {
        topic,
        group: request.field("group").to_owned(),
        queue_id: position.queue_id,
        offset: position.low_offset,
        offset_bits: Some(position.offset_bits),
        delay_level: request.int_field("delayLevel").unwrap_or(0) as i32,
        retries_max: request.int_field("maxReconsumeTimes").and_then(|max| u32::try_from(max).ok()),
    };
    request.call(&send_back).await?;
    Ok(request.response(codes::SUCCESS))
}

/// Handles `QUERY_CONSUMER_OFFSET` (`QueryConsumerOffsetRequestHeader`) and returns the group's
/// committed offset in a queue.
pub(super) async fn query_consumer_offset(
    request: &ClientRequest<'_>,
) -> Result<Frame, RemotingError> {
    match group_offset(request).await {
        Ok(offset) => Ok(request.response(codes::SUCCESS).with("offset", offset)),
        Err(error) => offset_error_response(request, error),
    }
}

/// Converts a transient failure of an offset query into a response that makes the client retry
/// later.
///
/// Many clients interpret any error as "the group has no offset", and would then skip messages or
/// consume the queue from the start. They do retry after a successful response without a usable
/// offset.
fn offset_error_response(request: &Frame, error: RemotingError) -> Result<Frame, RemotingError> {
    if error.code != codes::SERVICE_NOT_AVAILABLE {
        return Err(error);
    }
    match request.language.as_str() {
        // Java clients before 5.0 need this workaround. The offset is omitted because lite pull
        // consumers would cache any number.
        "JAVA" => Ok(request.response_with_remark(codes::SUCCESS, error.remark)),
        // All C++ clients, and Go clients before 2.1.1, need this workaround. A negative offset is
        // unusable, and -1 would mean that the group has no offset.
        "CPP" | "GO" => {
            Ok(request.response_with_remark(codes::SUCCESS, error.remark).with("offset", -2))
        }
        _ => Err(error),
    }
}

async fn group_offset(request: &ClientRequest<'_>) -> Result<QueueOffset, RemotingError> {
    let service = request.service();
    let group = request.field("consumerGroup");
    let mut get = GetOffset {
        topic: request.field("topic").to_owned(),
        group: group.to_owned(),
        queue_id: request.queue_id()?.get().into(),
        may_start_at_first: !request.field("setZeroIfNotFound").eq_ignore_ascii_case("false"),
        start: service.start_position(&request.caller.client_key, group),
    };
    // This is the first request of a consumer, also for its group's retry topic, so the topic and
    // the group may not exist yet.
    let resources = Resources::topic_and_group(&get.topic, group);
    if request.service().may_auto_create(&request.caller.access, resources) {
        let topic =
            resources.topic.filter(|topic| AutoCreation::ConsumerResources.includes_topic(topic));
        request
            .session
            .service
            .ensure_exists(request.caller, Resources { topic, ..resources })
            .await?;
    }
    let offset = service.group_offset(request.caller, &get).await?;
    // Offset 0 may be the default for a young queue, which a start time in the heartbeat overrides.
    if offset == QueueOffset(0)
        && get.start.is_none()
        && get.may_start_at_first
        && let Some(client_id) = request.session.wait_for_member(group).await
    {
        get.start = service.start_position(&client_id, group);
        return Ok(service.group_offset(request.caller, &get).await?);
    }
    Ok(offset)
}

/// Handles `UPDATE_CONSUMER_OFFSET` (`UpdateConsumerOffsetRequestHeader`).
pub(super) async fn commit(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let topic = request.field("topic");
    let group = request.field("consumerGroup");
    let queue_id = request.queue_id()?;
    let key = ReaderKey { group, topic, queue_id };
    crate::lost_pulls::restart_if_lost(request, key);
    let reader = request.session.readers.get(key);
    let has_joined = request.session.has_joined(group);
    // Only consumers commit one-way, which identifies them on a new connection without a heartbeat.
    let is_consumer = has_joined || reader.progress.is_some() || request.is_one_way();
    let commit = CommitOffset {
        topic: topic.to_owned(),
        group: group.to_owned(),
        queue_id: queue_id.get().into(),
        offset: request.int_field("commitOffset").unwrap_or(-1),
        has_joined,
        reader: is_consumer.then_some(reader),
        may_predate_restore: false,
    };
    request.service().commit_offset(request.caller, &commit).await?;
    Ok(request.response(codes::SUCCESS))
}

/// Handles `GET_MIN_OFFSET`, `GET_MAX_OFFSET` and `SEARCH_OFFSET_BY_TIMESTAMP`
/// (`GetMinOffsetRequestHeader`, `GetMaxOffsetRequestHeader` and `SearchOffsetRequestHeader`).
///
/// As in RocketMQ, a queue that does not exist counts as empty.
pub(super) async fn query_offset(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let time_ms = request.unsigned_field("timestamp").unwrap_or(0);
    let query = QueryOffset {
        topic: request.field("topic").to_owned(),
        queue_id: request.queue_id()?.get().into(),
        position: match request.code {
            codes::GET_MIN_OFFSET => Position::Begin,
            codes::GET_MAX_OFFSET => Position::End,
            _ if request.field("boundaryType").eq_ignore_ascii_case("upper") => {
                Position::LastUntil(WallTime(time_ms))
            }
            _ => Position::Time(WallTime(time_ms)),
        },
    };
    let offset = match request.call(&query).await {
        Err(RequestError::TopicNotFound(_) | RequestError::NoQueue { .. }) => QueueOffset(0),
        offset => offset?,
    };
    // A lagging follower may lack a new topic. A pull then counts as not preceded by this query.
    if let Ok(topic_id) = request.service().topic_id(&query.topic) {
        request.session.readers.record_query(&query.topic, request.queue_id()?, topic_id);
    }
    Ok(request.response(codes::SUCCESS).with("offset", offset))
}

/// Handles `VIEW_MESSAGE_BY_ID` (`ViewMessageRequestHeader`).
pub(super) async fn view_message(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let body = read_by_physical_offset(request, request.int_field("offset")).await?;
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Returns the topic and the position that a physical offset names. As in RocketMQ, the topic that the request
/// names does not matter, because an application may have changed it in the message object.
fn resolve_physical_offset(
    request: &ClientRequest<'_>,
    physical_offset: Option<i64>,
) -> Result<(String, physical_offset::Position), RemotingError> {
    let decoded = physical_offset.and_then(PhysicalOffset::decode);
    let PhysicalOffset { topic_id, position } =
        decoded.ok_or_else(|| bad_request("the physical offset is missing or invalid"))?;
    request.service().topic_name(topic_id).zip(position).ok_or_else(no_message)
}

fn no_message() -> RemotingError {
    bad_request("no message exists at this physical offset")
}

/// Reads and encodes the message at a physical offset from this node's log.
pub(super) async fn read_by_physical_offset(
    request: &ClientRequest<'_>,
    physical_offset: Option<i64>,
) -> Result<Vec<u8>, RemotingError> {
    let (topic, position) = resolve_physical_offset(request, physical_offset)?;
    if !request.may_access(&topic) {
        return Err(no_message());
    }
    let physical_offset::Position { queue_id, low_offset, offset_bits } = position;
    // The newest message with these low bits is the one nearest to the middle of the last period.
    let end = request.replica().queue_end(&topic, queue_id).unwrap_or_default();
    let middle = end.saturating_sub(1 << (offset_bits - 1));
    let offset = physical_offset::nearest_offset(low_offset, offset_bits, middle);
    let permit = &request.caller.response_permit;
    let message = request.replica().read_at(&topic, (queue_id, offset), permit).await;
    let body = encode_found(request, &topic, Vec::from_iter(message)).await?;
    if body.is_empty() { Err(no_message()) } else { Ok(body) }
}

/// Encodes the messages that a query has found.
pub(super) async fn encode_found(
    request: &ClientRequest<'_>,
    topic: &str,
    messages: Vec<QueuedMessage>,
) -> Result<Vec<u8>, RequestError> {
    let Ok(topic_id) = request.service().topic_id(topic) else { return Ok(Vec::new()) };
    let bytes = messages.iter().map(|queued| queued.message.bytes().len()).sum();
    request.caller.response_permit.resize(bytes);
    let messages = transcode(request, messages, |queued| &mut queued.message).await?;
    let _copy = request.service().working_permit(bytes);
    // The tools report a message as consumed only if its store host is the address of its broker.
    let broker = raftmq_transport::remember(&route::address(&request.session.route()?));
    let store_host = broker.unwrap_or(request.session.local_address);
    Ok(encode_all(request, topic, topic_id, &messages, store_host))
}

/// Records a pull or offset commit as a sign of life of the queue's lock holder, if the connection
/// has no client ID yet.
pub(super) fn record_anonymous_read(request: &ClientRequest<'_>) {
    if !request.session.is_identified()
        && let Ok(queue_id) = request.queue_id()
    {
        let group = request.field("consumerGroup");
        let topic = request.field("topic");
        let key = QueueKey::new(group, topic, queue_id);
        request.session.connections.record_anonymous_read(request.session.connection_id, key);
    }
}

/// A queue in a JSON body (`MessageQueue` in RocketMQ).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct MessageQueue {
    topic: String,
    broker_name: String,
    queue_id: u32,
}

/// The body of a lock or unlock request (`LockBatchRequestBody` and `UnlockBatchRequestBody` in
/// RocketMQ).
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LockBatchBody {
    consumer_group: String,
    client_id: String,
    #[serde(default)]
    mq_set: Vec<MessageQueue>,
}

/// Handles `LOCK_BATCH_MQ` and `UNLOCK_BATCH_MQ`, and returns a `LockBatchResponseBody`.
pub(super) async fn lock(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let lock: LockBatchBody = crate::parse_json(&request.body)?;
    let queues = lock.mq_set.iter().map(|queue| (queue.topic.clone(), QueueId(queue.queue_id)));
    let lock_queues = LockQueues {
        group: lock.consumer_group,
        client_id: request.caller.key_for(&lock.client_id).to_string(),
        connection: LockConnection {
            node_id: request.service().config().node_id,
            id: request.session.connection_id,
            request_number: request.opaque,
        },
        queues: queues.collect(),
        release: request.code == codes::UNLOCK_BATCH_MQ,
    };
    let locked = request.call(&lock_queues).await?;
    if !lock_queues.release && locked.contains(&true) {
        request.session.record_locked(lock_queues.group);
    }
    let acquired = lock.mq_set.iter().zip(locked).filter(|(_, locked)| *locked);
    let acquired = acquired.map(|(queue, _)| queue).collect::<Vec<_>>();
    let body = json!({ "lockOKMQSet": acquired }).to_string();
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Runs this module's JSON body parser on `body`, for `raftmq_broker::fuzzing::json_body`.
#[cfg(feature = "fuzzing")]
pub(super) fn fuzz(body: &[u8]) {
    let _ = crate::parse_json::<LockBatchBody>(body);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse_queue_id;

    /// Pop requests use the same parser, and their filters are stored in the replicated state, so
    /// the length must be bounded.
    #[test]
    fn filter_length_limit_matches_the_grpc_api() {
        let is_accepted = |bytes: usize| check_filter_length(&"a".repeat(bytes)).is_ok();
        assert!(is_accepted(EXPRESSION_BYTES_MAX) && !is_accepted(EXPRESSION_BYTES_MAX + 1));
    }

    #[test]
    fn invalid_queue_id_error_quotes_the_value() {
        assert_eq!(parse_queue_id("7"), Ok(QueueId(7)));
        for invalid in ["", "x", "-1", "2147483648", "9223372036854775807"] {
            let error = parse_queue_id(invalid).unwrap_err();
            assert!(error.remark.ends_with(&format!("not {invalid:?}")), "{error:?}");
        }
    }

    #[test]
    fn offset_query_without_a_leader_makes_consumers_retry() {
        let respond = |language: &str, error: RequestError| {
            let mut request = Frame::request(codes::QUERY_CONSUMER_OFFSET);
            request.language = language.to_owned();
            let response = offset_error_response(&request, error.into());
            response
                .map(|frame| (frame.code, frame.int_field("offset")))
                .map_err(|error| error.code)
        };
        let no_leader = || RequestError::Unavailable(String::new());
        assert_eq!(respond("JAVA", no_leader()), Ok((codes::SUCCESS, None)));
        assert_eq!(respond("CPP", no_leader()), Ok((codes::SUCCESS, Some(-2))));
        assert_eq!(respond("OTHER", no_leader()), Err(codes::SERVICE_NOT_AVAILABLE));
        let none = RequestError::NoOffset {
            group: String::new(),
            topic: String::new(),
            queue_id: QueueId(0),
        };
        assert_eq!(respond("JAVA", none), Err(codes::QUERY_NOT_FOUND));
    }
}

//! Admin handlers for consumer groups: configuration, offsets and connected clients.

use std::collections::BTreeMap;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::remoting::Frame;
use raftmq_proto::route::BROKER_NAMES;
use raftmq_proto::route::ClientQueue;
use raftmq_proto::signature::unsigned;
use serde::Deserialize;
use serde_json::Value;
use serde_json::json;
use tonic::Code;
use tonic::Request;

use super::APPLIED_WITHIN;
use super::Asked;
use super::MINUTE;
use super::Refused;
use super::Session;
use super::admin;
use super::deleted;
use super::queue;
use super::stored_ms;
use super::table;
use super::topics::version;
use crate::admin::reading;
use crate::call::Caller;
use crate::call::Refusal;
use crate::log::clock;
use crate::node::Node;
use crate::node::clients::ClientKind;
use crate::node::clients::Member;
use crate::node::clients::Profile;
use crate::node::clients::Start;
use crate::node::notices::Question;
use crate::node::traffic::Consumed;
use crate::remoting::codes;
use crate::remoting::codes::malformed;
use crate::remoting::consume::stored;
use crate::remoting::physical_offset::PhysicalOffset;
use crate::service::members::Connected;
use crate::service::operator::note;
use crate::service::traffic::GetConsumed;
use crate::state::Progress;
use crate::state::Queue;

/// The supported fields of RocketMQ's `SubscriptionGroupConfig`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    group_name: String,
    #[serde(default = "retries_default")]
    retry_max_times: u32,
    #[serde(default)]
    consume_message_orderly: bool,
    consume_enable: Option<bool>,
    group_retry_policy: Option<RetryPolicy>,
}

/// The backoff between delivery attempts (`GroupRetryPolicy` in RocketMQ 5).
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RetryPolicy {
    #[serde(rename = "type")]
    kind: String,
    customized_retry_policy: Option<Customized>,
    exponential_retry_policy: Option<Exponential>,
}

/// A list of delays in milliseconds (`CustomizedRetryPolicy` in RocketMQ).
#[derive(Deserialize)]
struct Customized {
    next: Vec<u64>,
}

/// An exponential backoff with delays in milliseconds (`ExponentialRetryPolicy` in RocketMQ).
#[derive(Deserialize)]
struct Exponential {
    initial: u64,
    max: u64,
    multiplier: f32,
}

impl RetryPolicy {
    /// Converts the policy. Returns `None` if it has no parameters, as when the tools update an
    /// unrelated setting.
    fn backoff(self) -> Option<wire::Backoff> {
        if self.kind == "EXPONENTIAL" {
            let Exponential { initial, max, multiplier } = self.exponential_retry_policy?;
            let delays_ms = Vec::new();
            return Some(wire::Backoff { delays_ms, initial_ms: initial, max_ms: max, multiplier });
        }
        let delays_ms = self.customized_retry_policy?.next;
        (!delays_ms.is_empty()).then(|| wire::Backoff { delays_ms, ..Default::default() })
    }
}

/// The size limit in bytes for the statistics of all groups. Clients reject responses larger than
/// 16 MiB.
const ALL_BYTES_MAX: usize = 8 << 20;

fn retries_default() -> u32 {
    16
}

/// Handles `UPDATE_AND_CREATE_SUBSCRIPTION_GROUP`. The tools send it to every broker name, so it
/// must be idempotent.
pub(super) async fn create(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let config: Config = crate::remoting::json(&request.body)?;
    if config.consume_enable == Some(false) {
        return Err(malformed("consumer groups cannot be disabled; stop the consumers instead"));
    }
    let max_attempts = config.retry_max_times.saturating_add(1);
    let backoff = config.group_retry_policy.and_then(RetryPolicy::backoff);
    let create = wire::CreateGroupRequest {
        name: config.group_name.clone(),
        max_attempts,
        fifo: config.consume_message_orderly,
        backoff: backoff.clone(),
        ..Default::default()
    };
    match admin(session, caller).create_group(Request::new(create)).await {
        Ok(_) => Ok(String::new()),
        Err(status) if status.code() == Code::AlreadyExists => {
            let known = session
                .service
                .node
                .until_applied(|state| state.group(&config.group_name).cloned());
            let Ok(known) = tokio::time::timeout(APPLIED_WITHIN, known).await else {
                return Err(status.into());
            };
            if known.fifo != config.consume_message_orderly {
                let name = config.group_name;
                return Err(malformed(format!(
                    "consumer group {name} already exists; consumeMessageOrderly cannot be changed"
                )));
            }
            // Skip a no-op update, because a user who may create groups is not necessarily allowed
            // to update them.
            if known.max_attempts != max_attempts || backoff.is_some() && known.backoff != backoff {
                let update = wire::UpdateGroupRequest {
                    name: config.group_name,
                    max_attempts: Some(max_attempts),
                    backoff,
                    ..Default::default()
                };
                admin(session, caller).update_group(Request::new(update)).await?;
            }
            Ok(String::new())
        }
        Err(status) => Err(status.into()),
    }
}

/// Handles `DELETE_SUBSCRIPTION_GROUP` (`DeleteSubscriptionGroupRequestHeader`).
pub(super) async fn delete(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let delete = wire::DeleteGroupRequest { name: request.text("groupName").to_owned() };
    deleted(admin(session, caller).delete_group(Request::new(delete)).await)
}

/// Handles `GET_ALL_SUBSCRIPTION_GROUP_CONFIG` and returns a `SubscriptionGroupWrapper`.
pub(super) async fn configs(session: &Session) -> Result<String, Refused> {
    let page = reading(&session.service.node, |node| {
        // Read the revision before the groups. If they change in between, the tool sees an outdated
        // revision and fetches them again.
        let revision = node.state.read().revision;
        let groups = node.state.in_groups(Clone::clone);
        let groups = groups.iter().map(|group| (group.name.clone(), of(group)));
        let groups: serde_json::Map<String, Value> = groups.collect();
        let page = json!({
            "dataVersion": version(revision),
            "forbiddenTable": {},
            "subscriptionGroupTable": groups,
        });
        Ok(page.to_string())
    });
    Ok(page.await?)
}

/// Handles `GET_SUBSCRIPTION_GROUP_CONFIG` and returns a `SubscriptionGroupConfig`.
pub(super) fn config(session: &Session, request: &Frame) -> Result<String, Refused> {
    let (state, name) = (session.service.node.state.read(), request.text("group"));
    let group = state.group(name).ok_or_else(|| Refusal::GroupNotFound(name.to_owned()))?;
    Ok(of(group).to_string())
}

fn of(group: &wire::GroupRecord) -> Value {
    let mut config = json!({
        "attributes": {},
        "brokerId": 0,
        "consumeBroadcastEnable": true,
        "consumeEnable": true,
        "consumeFromMinEnable": true,
        "consumeMessageOrderly": group.fifo,
        "consumeTimeoutMinute": 15,
        "groupName": group.name,
        "groupSysFlag": 0,
        "notifyConsumerIdsChangedEnable": true,
        "retryMaxTimes": group.max_attempts.saturating_sub(1),
        "retryQueueNums": 1,
        "whichBrokerWhenConsumeSlowly": 1,
    });
    if let Some(policy) = group.backoff.as_ref().and_then(retry_policy) {
        config["groupRetryPolicy"] = policy;
    }
    config
}

/// Converts a backoff to the JSON form of [`RetryPolicy`]. Returns `None` for a fractional
/// multiplier, because the tools support only integers and would write back a wrong value.
fn retry_policy(backoff: &wire::Backoff) -> Option<Value> {
    let wire::Backoff { delays_ms, initial_ms, max_ms, multiplier } = backoff;
    if !delays_ms.is_empty() {
        let policy = json!({ "next": delays_ms });
        return Some(json!({ "type": "CUSTOMIZED", "customizedRetryPolicy": policy }));
    }
    let whole = *multiplier as u64;
    let policy = json!({ "initial": initial_ms, "max": max_ms, "multiplier": whole });
    (whole as f32 == *multiplier)
        .then(|| json!({ "type": "EXPONENTIAL", "exponentialRetryPolicy": policy }))
}

/// A consumer group's committed offset in one queue.
struct Row {
    topic_id: u32,
    topic: String,
    queue_id: u32,
    queue: Queue,
    offset: u64,
}

/// Handles `GET_CONSUME_STATS` and returns a group's `ConsumeStats` for one topic or for all its
/// topics.
pub(super) async fn progress(
    session: &Session,
    caller: &Caller,
    asked: &Asked,
    request: &Frame,
) -> Result<String, Refused> {
    let (group, topic) = (request.text("consumerGroup"), request.text("topic"));
    let got = consumed(session, caller, group, topic).await?;
    let (asked, group, topic) = (asked.clone(), group.to_owned(), topic.to_owned());
    let read = reading(&session.service.node, move |node| {
        Ok(stats(node, &got, &rows(node, &asked, &group, &topic)))
    });
    Ok(read.await?)
}

/// Returns what a group consumed from a topic in the last minute. An empty `topic` selects all
/// topics.
pub(super) async fn consumed(
    session: &Session,
    caller: &Caller,
    group: &str,
    topic: &str,
) -> Result<Consumed, Refused> {
    let topic = (!topic.is_empty()).then(|| topic.to_owned());
    let call = GetConsumed { groups: vec![group.to_owned()], topic };
    Ok(session.service.call(caller, &call).await?.pop().unwrap_or_default())
}

/// Formats a `ConsumeStats` body. `got` is the group's consumption in the last minute. This blocks,
/// because it reads the state store once per queue.
fn stats(node: &Node, got: &Consumed, rows: &[Row]) -> String {
    let offsets = table(rows.iter().map(|row| {
        let offsets = json!({
            "brokerOffset": row.queue.max,
            "consumerOffset": row.offset,
            "lastTimestamp": stored_ms(node, row.topic_id, row.queue_id, row.offset),
            "pullOffset": row.offset,
        });
        (queue(node, &row.topic, row.queue_id), offsets)
    }));
    let per_second = got.messages / f64::from(BROKER_NAMES) / MINUTE.as_secs_f64();
    format!(r#"{{"consumeTps":{per_second},"offsetTable":{offsets}}}"#)
}

/// Handles `GET_BROKER_CONSUME_STATS` and returns a `ConsumeStatsList` with the offsets of all
/// groups and their total lag.
pub(super) async fn all_progress(
    session: &Session,
    caller: &Caller,
    asked: &Asked,
) -> Result<String, Refused> {
    let groups = session.service.node.state.in_groups(|group| group.name.clone());
    let call = GetConsumed { groups, topic: None };
    let got = session.service.call(caller, &call).await?;
    let (asked, address) = (asked.clone(), json!(session.local_address.to_string()));
    let read = reading(&session.service.node, move |node| {
        let (mut all, mut left, mut bytes) = (Vec::new(), 0, 0);
        for (group, got) in call.groups.into_iter().zip(got) {
            if bytes > ALL_BYTES_MAX {
                return Ok(None);
            }
            let rows = rows(node, &asked, &group, "");
            if rows.is_empty() {
                continue;
            }
            left += rows.iter().map(|row| row.queue.max.saturating_sub(row.offset)).sum::<u64>();
            all.push(format!("{{{}:[{}]}}", json!(group), stats(node, &got, &rows)));
            bytes += all.last().map_or(0, String::len);
        }
        let all = all.join(",");
        Ok(Some(format!(
            r#"{{"brokerAddr":{address},"consumeStatsList":[{all}],"totalDiff":{left}}}"#
        )))
    });
    let text = "too many consumer groups for one response; query one group with consumerProgress";
    read.await?.ok_or_else(|| malformed(text))
}

/// Returns a group's progress in the broker name's queues, for the topic `only` or, if that is
/// empty, for all topics.
///
/// An unknown group yields an empty list, because the tools query the brokers of all clusters and
/// abort at the first error.
fn rows(node: &Node, asked: &Asked, group: &str, only: &str) -> Vec<Row> {
    let consumed = match only {
        "" => node.consumed(group).unwrap_or_default(),
        topic => Vec::from_iter(node.group_id(group).ok().zip(node.topic_id(topic).ok())),
    };
    node.state.find_all(&consumed, |state, ids| {
        let known = state.consumptions.get(ids).zip(state.topics.get(&ids.1));
        let Some((consumption, topic)) = known else { return Vec::new() };
        let row = |(queue_id, queue): (u32, Queue)| Row {
            topic_id: ids.1,
            topic: topic.record.name.clone(),
            queue_id,
            queue,
            offset: consumption.progress(queue_id).map_or(queue.min, Progress::commit_offset),
        };
        asked.queues(topic).map(row).collect()
    })
}

/// Handles `QUERY_TOPICS_BY_CONSUMER` and returns the topics that a group consumes as a
/// `TopicList`.
pub(super) fn topics(session: &Session, request: &Frame) -> Result<String, Refused> {
    let node = &session.service.node;
    let topics = node.state.find_all(&node.consumed(request.text("group"))?, |state, ids| {
        state.topics.get(&ids.1).map(|topic| topic.record.name.clone())
    });
    Ok(json!({ "topicList": topics }).to_string())
}

/// Handles `INVOKE_BROKER_TO_RESET_OFFSET` (`ResetOffsetRequestHeader`), which moves a group's
/// offsets in a topic backward or forward. The members resume at the new offsets after a few
/// seconds.
///
/// The tools send the request to every broker name, and the first one resets all queues. The others
/// avoid repeating the reset, because members pause for 10 s on each notification.
pub(super) async fn reset(
    session: &Session,
    caller: &Caller,
    asked: &Asked,
    request: &Frame,
) -> Result<String, Refused> {
    let topic = request.text("topic").to_owned();
    let number = |name| request.number(name).and_then(|number| u64::try_from(number).ok());
    // `queueId` and `offset` reset a single queue. Otherwise both are -1 or absent.
    let one = number("queueId").and_then(|_| number("offset"));
    let to = match (one, request.number("timestamp").map(u64::try_from)) {
        (Some(offset), _) => To::Offset(offset),
        (None, None) => return Err(malformed("the timestamp is missing")),
        (None, Some(time_ms)) => To::Position(match time_ms {
            // A timestamp of -1 means the end of the queue.
            Err(_) => wire::Start { kind: Kind::Last.into(), timestamp_ms: 0 },
            Ok(0) => wire::Start { kind: Kind::First.into(), timestamp_ms: 0 },
            Ok(timestamp_ms) => wire::Start { kind: Kind::Timestamp.into(), timestamp_ms },
        }),
    };
    let queue_id = one.map(|_| session.queue(request)).transpose()?;
    let mut reset = wire::ResetOffsetRequest {
        group: request.text("group").to_owned(),
        topic: topic.clone(),
        queue_id: queue_id.map(|queue| queue.number()),
        to: Some(to),
        ..Default::default()
    };
    let only_back = request.text("isForce") == "false";
    if one.is_none() && (asked.number > 0 || only_back) {
        let look = wire::ResetOffsetRequest { dry_run: true, ..reset.clone() };
        let queues =
            admin(session, caller).reset_offset(Request::new(look)).await?.into_inner().queues;
        if only_back && queues.iter().any(|it| it.to_offset > it.from_offset) {
            return Err(malformed(
                "the reset would skip messages: choose an earlier time, or force it (-f true)",
            ));
        }
        let is_there =
            |it: &wire::ResetQueue| it.from_offset == it.to_offset && it.inflight_count == 0;
        reset.dry_run = asked.number > 0 && queues.iter().all(is_there);
    }
    let queues =
        admin(session, caller).reset_offset(Request::new(reset)).await?.into_inner().queues;
    let mut offsets = Vec::from_iter(queues.into_iter().map(|it| (it.queue_id, it.to_offset)));
    offsets.retain(|(queue_id, _)| ClientQueue::of(*queue_id).name == asked.number);
    Ok(offset_table(session, &topic, &offsets))
}

/// Formats offsets by queue as a `ResetOffsetBody`, which both the tools and the clients read.
fn offset_table(session: &Session, topic: &str, offsets: &[(u32, u64)]) -> String {
    let offsets = offsets
        .iter()
        .map(|(id, offset)| (queue(&session.service.node, topic, *id), json!(offset)));
    format!(r#"{{"offsetTable":{}}}"#, table(offsets))
}

/// Formats offsets as a `ResetOffsetBodyForC`. It uses a list, because C++ clients cannot parse
/// objects as map keys.
fn offset_list(session: &Session, topic: &str, offsets: &[(u32, u64)]) -> String {
    let offsets = offsets.iter().map(|(id, offset)| {
        let mut queue = queue(&session.service.node, topic, *id);
        queue["offset"] = json!(offset);
        queue
    });
    json!({ "offsetTable": Vec::from_iter(offsets) }).to_string()
}

/// Builds the `RESET_CONSUMER_CLIENT_OFFSET` request that notifies a member of its group's new
/// offsets.
pub(in crate::remoting) fn reset_notice(
    session: &Session,
    group: &str,
    topic: &str,
    offsets: &[(u32, u64)],
) -> Frame {
    let request = Frame::request(codes::RESET_CONSUMER_CLIENT_OFFSET)
        .with("topic", topic)
        .with("group", group)
        .with("timestamp", clock::now_ms())
        .with("isForce", true);
    let body = match session.is_cpp() {
        true => offset_list(session, topic, offsets),
        false => offset_table(session, topic, offsets),
    };
    request.one_way().with_body(body)
}

/// Forwards a request to the client in its `clientId` field, and returns that client's response.
pub(super) async fn ask_member(
    session: &Session,
    request: &Frame,
    body: Vec<u8>,
) -> Result<Frame, Refused> {
    let client_id = request.text("clientId");
    let question = Question { code: request.code, fields: unsigned(&request.fields), body };
    let answer = session.service.node.ask(client_id, &question).await.ok_or_else(|| {
        let text = format!(
            "client {client_id} did not respond: it is not connected, or uses the gRPC protocol"
        );
        Refused::new(codes::CONSUMER_NOT_ONLINE, text)
    })?;
    Ok(request.refusal(answer.code, answer.remark).with_body(answer.body))
}

/// Handles `CONSUME_MESSAGE_DIRECTLY` (`ConsumeMessageDirectlyResultRequestHeader`), which makes a
/// consumer process one message.
///
/// The admin service audits its own methods but has none for this request, so this handler writes
/// the audit log entry.
pub(super) async fn give(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let given = async {
        let message = message(session, caller, request).await?;
        ask_member(session, request, message).await
    };
    let given = given.await;
    let asked = format!("{:?}", unsigned(&request.fields));
    note(&caller.access, &asked, given.as_ref().err().map(|refused| refused.text.as_str()));
    given
}

/// Reads and encodes the message that the request's `msgId` field refers to.
async fn message(session: &Session, caller: &Caller, request: &Frame) -> Result<Vec<u8>, Refused> {
    // The last 16 hex digits of an offset message ID are the physical offset.
    let id = request.text("msgId");
    let digits = id.len().checked_sub(16).and_then(|begin| id.get(begin..));
    let offset = digits.and_then(|digits| i64::from_str_radix(digits, 16).ok());
    stored(session, caller, offset.and_then(PhysicalOffset::parse), request.text("topic")).await
}

/// Handles `SET_MESSAGE_REQUEST_MODE` (`SetMessageRequestModeRequestBody`). Each client chooses pop
/// or pull mode itself, so `POP` is a no-op and any other mode is rejected.
pub(super) fn set_mode(request: &Frame) -> Result<String, Refused> {
    #[derive(Deserialize)]
    struct Mode {
        mode: String,
    }
    match crate::remoting::json::<Mode>(&request.body)?.mode.as_str() {
        "POP" => Ok(String::new()),
        _ => Err(malformed(
            "the request mode is chosen by the client: consumers with setClientRebalance(false) \
             use pop mode, and all others pull",
        )),
    }
}

/// Handles `GET_CONSUMER_CONNECTION_LIST` and returns a group's members and subscriptions as a
/// `ConsumerConnection`.
pub(super) async fn consumers(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let group = request.text("consumerGroup").to_owned();
    let connected = Connected { group: group.clone(), producers: false };
    let clients = session.service.call(caller, &connected).await?;
    let members =
        clients.iter().filter_map(|(_, profile)| Some((profile.kind, profile.groups.get(&group)?)));
    let Some((kind, member)) = members.clone().next() else {
        let text = format!("consumer group {group} has no connected members");
        return Err(Refused::new(codes::CONSUMER_NOT_ONLINE, text));
    };
    let pushes = member.pushes || kind == ClientKind::PushConsumer;
    let subscriptions = members.flat_map(|(_, member)| subscriptions(member));
    let subscriptions: serde_json::Map<String, Value> = subscriptions.collect();
    let body = json!({
        "connectionSet": Vec::from_iter(clients.iter().map(connection)),
        "consumeFromWhere": match member.start {
            Start::First => "CONSUME_FROM_FIRST_OFFSET",
            Start::Last => "CONSUME_FROM_LAST_OFFSET",
            Start::Timestamp => "CONSUME_FROM_TIMESTAMP",
        },
        "consumeType": if pushes { "CONSUME_PASSIVELY" } else { "CONSUME_ACTIVELY" },
        "messageModel": if member.broadcasts { "BROADCASTING" } else { "CLUSTERING" },
        "subscriptionTable": subscriptions,
    });
    Ok(body.to_string())
}

fn subscriptions(member: &Member) -> impl Iterator<Item = (String, Value)> {
    member.filters.iter().map(|(topic, filter)| {
        // The tools use the tags to determine whether the group consumed a message or filtered it
        // out.
        let tags = match filter.is_sql || filter.expression == "*" {
            true => "",
            false => filter.expression.as_str(),
        };
        let tags = tags.split("||").map(str::trim).filter(|tag| !tag.is_empty());
        let subscription = json!({
            "classFilterMode": false,
            "codeSet": [],
            "expressionType": if filter.is_sql { "SQL92" } else { "TAG" },
            "subString": filter.expression,
            "subVersion": filter.version,
            "tagsSet": Vec::from_iter(tags),
            "topic": topic,
        });
        (topic.clone(), subscription)
    })
}

/// Handles `GET_PRODUCER_CONNECTION_LIST` and returns a group's producers as a
/// `ProducerConnection`.
pub(super) async fn producers(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let group = request.text("producerGroup").to_owned();
    if group.is_empty() {
        return Err(malformed("the producerGroup field is missing"));
    }
    let connected = Connected { group: group.clone(), producers: true };
    let clients = session.service.call(caller, &connected).await?;
    if clients.is_empty() {
        return Err(malformed(format!("producer group {group} has no connected producers")));
    }
    let connections = Vec::from_iter(clients.iter().map(connection));
    Ok(json!({ "connectionSet": connections }).to_string())
}

/// Handles `GET_ALL_PRODUCER_INFO` and returns all producers by group as a `ProducerTableInfo`.
pub(super) async fn all_producers(session: &Session, caller: &Caller) -> Result<String, Refused> {
    let connected = Connected { group: String::new(), producers: true };
    let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for client in session.service.call(caller, &connected).await? {
        let mut producer = connection(&client);
        producer["remoteIP"] = producer["clientAddr"].take();
        producer["lastUpdateTimestamp"] = json!(clock::now_ms());
        for producer_group in &client.1.producer_groups {
            groups.entry(producer_group.clone()).or_default().push(producer.clone());
        }
    }
    Ok(json!({ "data": groups }).to_string())
}

fn connection((id, profile): &(String, Profile)) -> Value {
    // The tools recognize only these languages.
    const LANGUAGES: [&str; 6] = ["JAVA", "CPP", "DOTNET", "PYTHON", "GO", "PHP"];
    let language = LANGUAGES.into_iter().find(|it| *it == profile.language).unwrap_or("OTHER");
    json!({
        "clientAddr": profile.address,
        "clientId": id,
        "language": language,
        "version": profile.version,
    })
}

/// Runs this module's JSON body parser on `body`, for [`crate::fuzzing::json_body`].
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn fuzz(body: &[u8]) {
    if let Ok(config) = crate::remoting::json::<Config>(body) {
        let _ = config.group_retry_policy.and_then(RetryPolicy::backoff);
    }
}

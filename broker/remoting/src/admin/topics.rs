//! Admin handlers for topics.
//!
//! By default, a topic created through the remoting protocol accepts normal, FIFO, delayed and
//! transactional messages.

use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq::TopicPermission;
use raftmq_proto::remoting::{Frame, SETTINGS_FIELD, encode_settings};
use raftmq_proto::route::{QUEUES_DEFAULT, is_ordered};
use raftmq_proto::v2::MessageType;
use raftmq_proto::{names, raftmq as wire};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use tonic::{Code, Request};

use super::{
    MINUTE, RemotingError, admin_service, catch_up, copied_settings, ignore_not_found, is_spare,
    message_queue_json, object_keyed_map, request_for,
};
use crate::codes::bad_request;
use crate::request::ClientRequest;
use raftmq_admin::service::AdminOrigin;
use raftmq_core::request::{RequestError, Resources};
use raftmq_state::Queue;

const TYPE_ATTRIBUTE: &str = "+message.type=";
/// The idle time in minutes after which a lite topic is deleted, or -1 for never.
const LITE_EXPIRATION_ATTRIBUTE: &str = "+lite.topic.expiration=";
/// The attributes other than the message type that a request may contain (`TopicAttributes` in
/// RocketMQ). The queue type only selects the format of RocketMQ's index files.
const SUPPORTED_ATTRIBUTES: [&str; 5] = [
    "+cleanup.policy=COMPACTION",
    DELETE_ATTRIBUTE,
    "+queue.type=SimpleCQ",
    "+queue.type=BatchCQ",
    "+reserve.time=-1",
];
const DELETE_ATTRIBUTE: &str = "+cleanup.policy=DELETE";

/// Handles `UPDATE_AND_CREATE_TOPIC` (`CreateTopicRequestHeader`). Each broker group
/// that gets the request for a new topic stores it, if its type can be spread.
pub(super) async fn create(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    // A tool has copied the entry of a spare name, which describes no queues of its own.
    if request.int_field("readQueueNums") == Some(0) && is_spare(request) {
        return Ok(String::new());
    }
    let name = request.field("topic").to_owned();
    let permission = parse_permission(request)?;
    check_supported(request)?;
    if names::group_of_topic(&name).is_some() {
        // `raftmq migrate` copies dead letters from another cluster, so it needs the topic before
        // any message has failed here. The Dashboard saves the form of a retry topic. The requested
        // queue count and attributes are ignored.
        request.session.service.ensure_exists(request.caller, Resources::topic(&name)).await?;
        return set_permission(request, None, &name, TopicPermission::ReadWrite, permission).await;
    }
    let queue_count = parse_queue_count(request)?;
    let attributes = request.field("attributes");
    // The queue of a message group depends on the queue count that the topic was created with. A
    // topic that is copied from another cluster is therefore created with the original's initial
    // count, and expanded below.
    let initial_count = request.field("messageGroupQueueCount").parse().unwrap_or(queue_count);
    let initial_count = initial_count.min(queue_count);
    let wants_order = request.bool_field("order");
    let message_types = message_types(attributes, wants_order)?;
    let compacted = is_compacted(attributes);
    let lite_expiration_ms = lite_expiration_ms(attributes)?;
    // The tools repeat the order flag of an existing compacted topic, but not its cleanup policy.
    if wants_order
        && !is_ordered(&message_types, compacted)
        && Box::pin(find_existing(request, &name)).await.is_err()
    {
        return Err(order_error(&name));
    }
    // `raftmq migrate` names the broker groups that it copies to.
    let broker_groups = request.field("brokerGroups").split_terminator(',');
    let settings =
        copied_settings(request.field(SETTINGS_FIELD))?.unwrap_or_else(|| wire::TopicSettings {
            message_types: message_types.clone(),
            compacted: Some(compacted),
            lite_expiration_ms,
            ..Default::default()
        });
    let create = wire::CreateTopicRequest {
        name: name.clone(),
        queue_count: initial_count,
        broker_groups: broker_groups.map(str::to_owned).collect(),
        per_broker_group: true,
        settings: Some(wire::TopicSettings { permission: Some(permission.into()), ..settings }),
        ..Default::default()
    };
    match admin_service(request)
        .expecting(Code::AlreadyExists)
        .create_topic(Request::new(create))
        .await
    {
        Ok(_) if initial_count == queue_count => return Ok(String::new()),
        Err(status) if status.code() != Code::AlreadyExists => return Err(status.into()),
        _ => (),
    }
    let (owner, existing) = find_existing(request, &name).await?;
    let owner = owner.as_deref();
    let specifies_type = attributes.contains(TYPE_ATTRIBUTE);
    if (specifies_type
        && message_type_name(&existing.settings().message_types)
            != message_type_name(&message_types))
        || (compacted && !existing.settings().compacted())
        || (existing.settings().compacted() && attributes.contains(DELETE_ATTRIBUTE))
    {
        return Err(bad_request(format!(
            "topic {name} already exists; its type cannot be changed"
        )));
    }
    if wants_order && !existing.settings().is_ordered() {
        return Err(order_error(&name));
    }
    if lite_expiration_ms.is_some_and(|time_ms| time_ms != existing.settings().lite_expiration_ms())
    {
        let settings = Some(wire::TopicSettings { lite_expiration_ms, ..Default::default() });
        let update = wire::UpdateTopicRequest {
            name: name.clone(),
            settings,
            execute: true,
            ..Default::default()
        };
        admin_service(request).update_topic(request_for(owner, update)).await?;
    }
    let is_lite = existing.settings().message_types.contains(&MessageType::Lite.into());
    if !is_lite && existing.queue_count != queue_count {
        let queue_count = Some(queue_count);
        let update =
            wire::UpdateTopicRequest { name: name.clone(), queue_count, ..Default::default() };
        admin_service(request).update_topic(request_for(owner, update)).await?;
    }
    set_permission(request, owner, &name, existing.settings().permission(), permission).await
}

fn order_error(name: &str) -> RemotingError {
    bad_request(format!(
        "topic {name} cannot have the order flag, because it is neither of type FIFO nor \
         compacted; omit -o, because a producer's queue selector keeps the order in any topic"
    ))
}

/// Returns a topic that is expected to exist, with the name of the broker group that stores it if that
/// is not this group.
async fn find_existing(
    request: &ClientRequest<'_>,
    name: &str,
) -> Result<(Option<String>, wire::Topic), RemotingError> {
    catch_up(request).await?;
    let Some(owner) = request.replica().remote_owner(name) else {
        let topic = request.replica().describe_topic(name);
        return Ok((None, topic.ok_or_else(|| RequestError::TopicNotFound(name.to_owned()))?));
    };
    // The user may be allowed to create the topic, but not to describe it.
    let internal = request.replica().into_admin_service(AdminOrigin::ThisNode);
    let describe = wire::DescribeTopicRequest { name: name.to_owned(), local: false };
    let described = internal.describe_topic(request_for(Some(&owner), describe)).await?;
    Ok((Some(owner), described.into_inner().topic.unwrap_or_default()))
}

fn parse_permission(request: &Frame) -> Result<TopicPermission, RemotingError> {
    match request.field("perm") {
        "" => Ok(TopicPermission::ReadWrite),
        text => text.parse().ok().and_then(TopicPermission::from_perm).ok_or_else(|| {
            bad_request(format!(
                "invalid perm {text:?}: expected 6 (read and write), 4 (read), 2 (write) or 0"
            ))
        }),
    }
}

/// Changes the permission of a topic in the broker group `owner`, or in this group if `None`. Skips
/// a no-op, because a user who may create topics is not necessarily allowed to update them.
async fn set_permission(
    request: &ClientRequest<'_>,
    owner: Option<&str>,
    name: &str,
    current: TopicPermission,
    requested: TopicPermission,
) -> Result<String, RemotingError> {
    if requested != current {
        let name = name.to_owned();
        let permission = Some(requested.into());
        let update = wire::UpdateTopicRequest {
            name,
            settings: Some(wire::TopicSettings { permission, ..Default::default() }),
            ..Default::default()
        };
        admin_service(request).update_topic(request_for(owner, update)).await?;
    }
    Ok(String::new())
}

/// Rejects the topic settings that would have no effect.
fn check_supported(request: &Frame) -> Result<(), RemotingError> {
    if let Some(flag) = request.int_field("topicSysFlag").filter(|flag| *flag != 0) {
        return Err(bad_request(format!(
            "topicSysFlag {flag} is not supported, because RaftMQ has no unit mode; omit -u and -s"
        )));
    }
    if !matches!(request.field("topicFilterType"), "" | "SINGLE_TAG") {
        return Err(bad_request("a message has at most one tag; use topicFilterType SINGLE_TAG"));
    }
    let is_supported = |attribute: &&str| {
        attribute.is_empty()
            || attribute.starts_with(TYPE_ATTRIBUTE)
            || attribute.starts_with(LITE_EXPIRATION_ATTRIBUTE)
            || SUPPORTED_ATTRIBUTES.contains(attribute)
    };
    let mut attributes = request.field("attributes").split(',').map(str::trim);
    match attributes.find(|attribute| !is_supported(attribute)) {
        None => Ok(()),
        Some(attribute) => Err(bad_request(format!(
            "topic attribute {attribute:?} is not supported: only +message.type, \
             +lite.topic.expiration, +queue.type and +cleanup.policy are; \
             change other settings with: raftmq topic update"
        ))),
    }
}

/// Returns the number of queues that a request specifies.
fn parse_queue_count(request: &Frame) -> Result<u32, RemotingError> {
    let read = request.int_field("readQueueNums");
    let write = request.int_field("writeQueueNums");
    let write = write.or(read).unwrap_or(QUEUES_DEFAULT.into());
    let read = read.unwrap_or(write);
    if read != write {
        return Err(bad_request(format!(
            "readQueueNums is {read} and writeQueueNums is {write}, but every queue is both readable \
             and writable; pass the same number to -r and -w"
        )));
    }
    let count = u32::try_from(read).ok().filter(|count| *count > 0);
    count.ok_or_else(|| {
        bad_request(format!("invalid number of queues: {read}; expected at least 1"))
    })
}

/// Returns whether the comma-separated attributes contain `+cleanup.policy=COMPACTION`.
fn is_compacted(attributes: &str) -> bool {
    attributes.split(',').any(|attribute| attribute.trim() == "+cleanup.policy=COMPACTION")
}

/// Returns the value of the attribute that starts with `prefix`.
fn attribute<'a>(attributes: &'a str, prefix: &str) -> Option<&'a str> {
    attributes.split(',').find_map(|attribute| attribute.trim().strip_prefix(prefix))
}

fn lite_expiration_ms(attributes: &str) -> Result<Option<u64>, RemotingError> {
    let Some(text) = attribute(attributes, LITE_EXPIRATION_ATTRIBUTE) else { return Ok(None) };
    let minutes: i32 = text.parse().map_err(|_| {
        bad_request(format!("invalid lite.topic.expiration {text:?}: expected minutes, or -1"))
    })?;
    Ok(Some(minutes.max(0) as u64 * 60_000))
}

/// Returns the message types for an attribute such as `+message.type=FIFO`. Without it, a compacted
/// topic accepts normal messages, a topic with the order flag is a FIFO topic, and any other topic
/// accepts all four types.
fn message_types(attributes: &str, wants_order: bool) -> Result<Vec<i32>, RemotingError> {
    use MessageType::{Delay, Fifo, Normal, Transaction};
    let types = match attribute(attributes, TYPE_ATTRIBUTE) {
        None | Some("UNSPECIFIED") if is_compacted(attributes) => vec![Normal],
        None | Some("UNSPECIFIED") if wants_order => vec![Fifo],
        None | Some("UNSPECIFIED" | "MIXED") => raftmq_proto::route::MIXED_TYPES.into(),
        Some("NORMAL") => vec![Normal],
        Some("FIFO") => vec![Fifo],
        Some("LITE") => vec![MessageType::Lite],
        Some("PRIORITY") => vec![MessageType::Priority],
        Some("DELAY") => vec![Delay],
        Some("TRANSACTION") => vec![Transaction],
        Some(other) => return Err(bad_request(format!("unknown message type {other}"))),
    };
    Ok(types.into_iter().map(i32::from).collect())
}

/// Handles `DELETE_TOPIC_IN_BROKER` (`DeleteTopicRequestHeader`).
pub(super) async fn delete(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let delete =
        wire::DeleteTopicRequest { name: request.field("topic").to_owned(), execute: true };
    let owner = request.replica().remote_owner(&delete.name);
    ignore_not_found(
        admin_service(request)
            .expecting(Code::NotFound)
            .delete_topic(request_for(owner.as_deref(), delete))
            .await,
    )
}

/// Handles `GET_ALL_TOPIC_CONFIG` and returns a `TopicConfigSerializeWrapper`.
pub(super) async fn configs(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    // `mqadmin exportMetadata` adds up the queue counts of all broker names.
    let is_spare = is_spare(request);
    let replica = request.replica();
    let body = replica.run_blocking(move |replica| {
        let revision = replica.revision();
        let topics = replica.topics();
        let configs = topics.iter().map(|(topic, count)| {
            (&topic.name, TopicConfig::new(topic, if is_spare { 0 } else { *count }))
        });
        let version = data_version(revision);
        let mut body = format!(r#"{{"dataVersion":{version},"topicConfigTable":"#).into_bytes();
        serde_json::Serializer::new(&mut body).collect_map(configs).expect("the keys are strings");
        body.push(b'}');
        // No budget would count spare capacity.
        body.shrink_to_fit();
        Ok(String::from_utf8(body).expect("JSON is UTF-8"))
    });
    Ok(body.await?)
}

/// Handles `GET_SYSTEM_TOPIC_LIST_FROM_BROKER` and returns a `TopicList`. The tools omit these
/// topics from exports.
pub(super) fn system_topics(request: &ClientRequest<'_>) -> String {
    let names = request.replica().system_topic_names();
    json!({ "topicList": names }).to_string()
}

/// Handles `GET_TOPIC_CONFIG` and returns a `TopicConfig`, with additions for `raftmq migrate`.
pub(super) fn config(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let topic = request.replica().topic(request.field("topic"))?;
    let mut config = json!(TopicConfig::new(&topic.record, topic.queues.len()));
    if let count @ 1.. = topic.record.message_group_queue_count {
        config["attributes"]["raftmq.messageGroupQueueCount"] = count.to_string().into();
    }
    if request.bool_field(SETTINGS_FIELD) {
        config[SETTINGS_FIELD] = encode_settings(topic.record.settings()).into();
    }
    Ok(config.to_string())
}

/// Returns the `message.type` attribute of a topic (`TopicMessageType` in RocketMQ). The tools send
/// this value back when they update the topic.
fn message_type_name(message_types: &[i32]) -> &'static str {
    match message_types {
        [only] => MessageType::try_from(*only).map_or("UNSPECIFIED", |known| known.as_str_name()),
        _ => "MIXED",
    }
}

/// A topic as the tools see it (`TopicConfig` in RocketMQ).
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TopicConfig<'a> {
    attributes: TopicAttributes,
    order: bool,
    perm: i64,
    read_queue_nums: usize,
    topic_filter_type: &'static str,
    topic_name: &'a str,
    topic_sys_flag: u32,
    write_queue_nums: usize,
}

#[derive(Serialize)]
struct TopicAttributes {
    #[serde(rename = "cleanup.policy", skip_serializing_if = "Option::is_none")]
    cleanup_policy: Option<&'static str>,
    #[serde(rename = "lite.topic.expiration", skip_serializing_if = "Option::is_none")]
    lite_expiration_minutes: Option<String>,
    #[serde(rename = "message.type")]
    message_type: &'static str,
}

impl<'a> TopicConfig<'a> {
    fn new(topic: &'a wire::TopicRecord, queue_count: usize) -> Self {
        let settings = topic.settings();
        let minutes = settings.lite_expiration_ms().div_ceil(60_000);
        Self {
            attributes: TopicAttributes {
                cleanup_policy: settings.compacted().then_some("COMPACTION"),
                lite_expiration_minutes: (minutes > 0).then(|| minutes.to_string()),
                message_type: message_type_name(&settings.message_types),
            },
            order: settings.is_ordered(),
            perm: settings.permission().perm(),
            read_queue_nums: queue_count,
            topic_filter_type: "SINGLE_TAG",
            topic_name: &topic.name,
            topic_sys_flag: 0,
            write_queue_nums: queue_count,
        }
    }
}

/// Returns the `DataVersion` of the broker group's topic list or consumer group list.
pub(super) fn data_version(revision: u64) -> Value {
    json!({ "counter": revision, "stateVersion": 0, "timestamp": 0 })
}

/// Handles `GET_TOPIC_STATS_INFO` and returns a `TopicStatsTable` with each queue's offset range
/// and last store time.
pub(super) async fn stats(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let name = request.field("topic").to_owned();
    let is_group = |group: &str| request.service().group_id(group).is_ok();
    let (topic_id, queues) = match request.replica().topic(&name) {
        Ok(topic) => (topic.id, topic.queues),
        // Name servers list a retry topic for every group even before it exists, and the tools
        // query all listed topics.
        Err(_) if name.strip_prefix(names::RETRY_PREFIX).is_some_and(is_group) => {
            (TopicId(0), vec![Queue::default()])
        }
        Err(error) => return Err(error.into()),
    };
    let is_spare = is_spare(request);
    let replica = request.replica();
    let read = replica.run_blocking(move |replica| {
        let mut recent = 0;
        let offsets = object_keyed_map(QueueId::all().zip(queues).map(|(queue_id, queue)| {
            if !is_spare {
                recent += replica.count_recent(topic_id, queue_id, queue, queue.max, MINUTE);
            }
            let range = json!({
                "lastUpdateTimestamp": replica.store_time_before(topic_id, queue_id, queue.max),
                "maxOffset": queue.max,
                "minOffset": queue.min,
            });
            (message_queue_json(replica.broker_group(), &name, queue_id), range)
        }));
        let per_second = recent as f64 / MINUTE.as_secs_f64();
        Ok(format!(r#"{{"offsetTable":{offsets},"topicPutTps":{per_second}}}"#))
    });
    Ok(read.await?)
}

/// Handles `QUERY_TOPIC_CONSUME_BY_WHO` and returns the topic's consumer groups as a `GroupList`.
/// The leader handles it, because only the leader knows the broadcasting consumers of all nodes.
pub(super) async fn groups(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let name = request.field("topic").to_owned();
    let describe = wire::DescribeTopicRequest { name, local: false };
    let groups = match admin_service(request).describe_topic(Request::new(describe)).await {
        Ok(described) => described.into_inner().groups,
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        Err(status) => return Err(status.into()),
    };
    Ok(json!({ "groupList": groups }).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_accepts_all_types_unless_an_attribute_restricts_them() {
        let types = |attributes| message_types(attributes, false).map(|types| types.len());
        assert_eq!((types(""), types("+a=b")), (Ok(4), Ok(4)));
        assert_eq!(
            message_types("+a=b,+message.type=FIFO", false),
            Ok(vec![MessageType::Fifo.into()])
        );
        assert!(types("+message.type=X").is_err());
        assert_eq!(types("+a=b,+cleanup.policy=COMPACTION"), Ok(1));
    }
}

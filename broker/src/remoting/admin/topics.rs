//! Admin handlers for topics.
//!
//! By default, a topic created through the remoting protocol has the same number of queues under
//! each broker name and accepts normal, FIFO, delayed and transactional messages.

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::Frame;
use raftmq_proto::route::BROKER_NAMES;
use raftmq_proto::v2::MessageType;
use serde_json::Value;
use serde_json::json;
use tonic::Code;
use tonic::Request;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::APPLIED_WITHIN;
use super::Asked;
use super::MINUTE;
use super::Refused;
use super::Session;
use super::admin;
use super::deleted;
use super::queue;
use super::recent;
use super::stored_ms;
use super::table;
use crate::admin::reading;
use crate::call::Caller;
use crate::call::Refusal;
use crate::call::Subject;
use crate::remoting::codes::malformed;
use crate::state::Queue;

const QUEUES_DEFAULT: i64 = 8;
const READ_AND_WRITE: i64 = 6;
/// The permission bit that lets automatically created topics inherit from a topic
/// (`PermName.PERM_INHERIT`). The Dashboard sets it, and RaftMQ ignores it.
const INHERITED: i64 = 1;
const TYPE_ATTRIBUTE: &str = "+message.type=";

/// Handles `UPDATE_AND_CREATE_TOPIC` (`CreateTopicRequestHeader`). The tools send it to every
/// broker name, and the first request creates or expands the topic for all of them.
pub(super) async fn create(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let name = request.text("topic").to_owned();
    let permission = request.number("perm").unwrap_or(READ_AND_WRITE);
    if permission & !INHERITED != READ_AND_WRITE {
        return Err(malformed("unsupported topic permission: perm must be 6 (read and write)"));
    }
    if name.starts_with(names::DEAD_LETTER_PREFIX) {
        // `raftmq migrate` needs the dead-letter topic before any message has failed. It is created
        // with the usual dead-letter settings.
        session.service.ensure(caller, Subject::topic(&name)).await?;
        return Ok(String::new());
    }
    let each = u32::try_from(request.number("writeQueueNums").unwrap_or(QUEUES_DEFAULT));
    let each = each.map_err(|_| malformed("the number of queues is negative"))?;
    // `raftmq migrate` and `raftmq mirror` send the total queue count across all broker names.
    let count = |field| request.number(field).and_then(|count| u32::try_from(count).ok());
    let of_all = count("queueCount");
    let queue_count = of_all.unwrap_or(each.saturating_mul(BROKER_NAMES));
    // Message groups stay in a topic's initial queues, so a copy must start with the same queue
    // count as its source did.
    let first_count = count("messageGroupQueueCount").unwrap_or(queue_count).min(queue_count);
    let attributes = request.text("attributes");
    let (message_types, compacted) = (message_types(attributes)?, is_compacted(attributes));
    let create = wire::CreateTopicRequest {
        name: name.clone(),
        queue_count: first_count,
        message_types: message_types.clone(),
        compacted,
        ..Default::default()
    };
    match admin(session, caller).create_topic(Request::new(create)).await {
        Ok(_) if first_count == queue_count => Ok(String::new()),
        Err(status) if status.code() != Code::AlreadyExists => Err(status.into()),
        _ => {
            let known = session
                .service
                .node
                .until_applied(|state| state.topic(&name).map(|topic| topic.record.clone()));
            let Ok(known) = tokio::time::timeout(APPLIED_WITHIN, known).await else {
                // The topic is a FIFO or compacted topic that exists in another broker group.
                return Ok(String::new());
            };
            let names_type = attributes.contains(TYPE_ATTRIBUTE);
            if (names_type && kind(&known.message_types) != kind(&message_types))
                || (compacted && !known.compacted)
            {
                return Err(malformed(format!(
                    "topic {name} already exists; its type cannot be changed"
                )));
            }
            let lacks_queues = first_count < queue_count && known.queue_count < queue_count;
            if lacks_queues || known.queue_count.div_ceil(BROKER_NAMES) != each {
                let queue_count = Some(queue_count);
                let update = wire::UpdateTopicRequest { name, queue_count, ..Default::default() };
                admin(session, caller).update_topic(Request::new(update)).await?;
            }
            Ok(String::new())
        }
    }
}

/// Returns whether the comma-separated attributes contain `+cleanup.policy=COMPACTION`.
fn is_compacted(attributes: &str) -> bool {
    attributes.split(',').any(|it| it.trim() == "+cleanup.policy=COMPACTION")
}

/// Returns the message types for an attribute such as `+message.type=FIFO`. Without it, a compacted
/// topic accepts normal messages and any other topic accepts all four types.
fn message_types(attributes: &str) -> Result<Vec<i32>, Refused> {
    use MessageType::{Delay, Fifo, Normal, Transaction};
    let asked = attributes.split(',').find_map(|it| it.trim().strip_prefix(TYPE_ATTRIBUTE));
    let types = match asked {
        None | Some("UNSPECIFIED") if is_compacted(attributes) => vec![Normal],
        None | Some("UNSPECIFIED" | "MIXED") => vec![Normal, Fifo, Delay, Transaction],
        Some("NORMAL") => vec![Normal],
        Some("FIFO") => vec![Fifo],
        Some("DELAY") => vec![Delay],
        Some("TRANSACTION") => vec![Transaction],
        Some(other) => return Err(malformed(format!("unknown message type {other}"))),
    };
    Ok(types.into_iter().map(i32::from).collect())
}

/// Handles `DELETE_TOPIC_IN_BROKER` (`DeleteTopicRequestHeader`).
pub(super) async fn delete(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let delete = wire::DeleteTopicRequest { name: request.text("topic").to_owned() };
    deleted(admin(session, caller).delete_topic(Request::new(delete)).await)
}

/// Handles `GET_ALL_TOPIC_CONFIG` and returns a `TopicConfigSerializeWrapper`.
pub(super) async fn configs(session: &Session, asked: &Asked) -> Result<String, Refused> {
    let state = &session.service.node.state;
    let revision = state.read().revision;
    let topics = state.in_topics(|topic| Some((topic.record.clone(), asked.queues(topic).count())));
    let page = reading(&session.service.node, move |_| {
        let configs = topics.iter().map(|(topic, count)| (topic.name.clone(), of(topic, *count)));
        let configs: serde_json::Map<String, Value> = configs.collect();
        Ok(json!({ "dataVersion": version(revision), "topicConfigTable": configs }).to_string())
    });
    Ok(page.await?)
}

/// Handles `GET_SYSTEM_TOPIC_LIST_FROM_BROKER` and returns a `TopicList`. The tools omit these
/// topics from exports.
pub(super) fn of_system(session: &Session) -> String {
    let names = session.service.node.state.in_topics(|topic| {
        let name = &topic.record.name;
        names::is_system_topic(name).then(|| name.clone())
    });
    json!({ "topicList": names }).to_string()
}

/// Handles `GET_TOPIC_CONFIG` and returns a `TopicConfig`, with additional `raftmq.*` attributes
/// for `raftmq mirror`.
pub(super) fn config(session: &Session, asked: &Asked, request: &Frame) -> Result<String, Refused> {
    let broker_group_id = session.service.node.raft.broker_group_id();
    let (state, name) = (session.service.node.state.read(), request.text("topic"));
    let topic = state.topic(name).ok_or_else(|| Refusal::TopicNotFound(name.to_owned()))?;
    let mut config = of(&topic.record, asked.queues(topic).count());
    // `raftmq mirror` marks copied messages with this ID. A topic that is recreated under the same
    // name gets a different ID.
    config["attributes"]["raftmq.id"] =
        json!(format!("{broker_group_id:016x}.{}", topic.record.id));
    // `raftmq mirror` names its consumer group after the site. Unlike the broker group ID, the site
    // survives `cluster recover`. A broker group without name servers has no cluster ID.
    let own = &session.service.node.config;
    let cluster_id = if own.name_servers.is_empty() { broker_group_id } else { state.cluster_id };
    if cluster_id != 0 {
        let site = xxh3_64_with_seed(own.broker_group.as_bytes(), cluster_id);
        config["attributes"]["raftmq.site"] = json!(format!("{site:016x}"));
    }
    // Report the lite and priority types, which the remoting protocol cannot express, so that the
    // mirror does not create such a topic.
    if let [only @ 5..=6] = topic.record.message_types[..]
        && let Ok(only) = MessageType::try_from(only)
    {
        config["attributes"]["raftmq.type"] = only.as_str_name().into();
    }
    if let count @ 1.. = topic.record.message_group_queue_count {
        config["attributes"]["raftmq.messageGroupQueueCount"] = count.to_string().into();
    }
    Ok(config.to_string())
}

/// Returns the `message.type` attribute of a topic (`TopicMessageType` in RocketMQ). The tools send
/// this value back when they update the topic.
fn kind(message_types: &[i32]) -> &'static str {
    match message_types {
        // The tools recognize only normal, FIFO, delay and transaction.
        [only @ 1..=4] => MessageType::try_from(*only).map_or("UNSPECIFIED", |it| it.as_str_name()),
        _ => "MIXED",
    }
}

fn of(topic: &wire::TopicRecord, count: usize) -> Value {
    let mut attributes = json!({ "message.type": kind(&topic.message_types) });
    if topic.compacted {
        attributes["cleanup.policy"] = "COMPACTION".into();
    }
    json!({
        "attributes": attributes,
        "order": false,
        "perm": READ_AND_WRITE,
        "readQueueNums": count,
        "topicFilterType": "SINGLE_TAG",
        "topicName": topic.name,
        "topicSysFlag": 0,
        "writeQueueNums": count.max(1),
    })
}

/// Returns the `DataVersion` of the broker group's topic list or consumer group list.
pub(super) fn version(revision: u64) -> Value {
    json!({ "counter": revision, "stateVersion": 0, "timestamp": 0 })
}

/// Handles `GET_TOPIC_STATS_INFO` and returns a `TopicStatsTable` with each queue's offset range
/// and last store time.
pub(super) async fn stats(
    session: &Session,
    asked: &Asked,
    request: &Frame,
) -> Result<String, Refused> {
    let (node, name) = (&session.service.node, request.text("topic").to_owned());
    let (topic_id, queues) = {
        let state = node.state.read();
        let is_group = |group| state.group(group).is_some();
        match state.topic(&name) {
            Some(topic) => (topic.record.id, Vec::from_iter(asked.queues(topic))),
            // Name servers list a retry topic for every group even before it exists, and the tools
            // query all listed topics.
            None if name.strip_prefix(names::RETRY_PREFIX).is_some_and(is_group) => {
                let empty = (0, Queue::default());
                (0, Vec::from_iter((asked.number == 0).then_some(empty)))
            }
            None => return Err(Refusal::TopicNotFound(name.clone()).into()),
        }
    };
    let read = reading(node, move |node| {
        let look = |(queue_id, range): (u32, Queue)| {
            let recent = recent(node, topic_id, queue_id, range, range.max, MINUTE);
            (queue_id, range, stored_ms(node, topic_id, queue_id, range.max), recent)
        };
        Ok(Vec::from_iter(queues.into_iter().map(look)))
    });
    let read = read.await?;
    let recent: u64 = read.iter().map(|(.., recent)| recent).sum();
    let offsets = table(read.into_iter().map(|(queue_id, range, last_ms, _)| {
        let range = json!({
            "lastUpdateTimestamp": last_ms,
            "maxOffset": range.max,
            "minOffset": range.min,
        });
        (queue(node, &name, queue_id), range)
    }));
    let per_second = recent as f64 / MINUTE.as_secs_f64();
    Ok(format!(r#"{{"offsetTable":{offsets},"topicPutTps":{per_second}}}"#))
}

/// Handles `QUERY_TOPIC_CONSUME_BY_WHO` and returns the topic's consumer groups as a `GroupList`.
pub(super) fn groups(session: &Session, request: &Frame) -> Result<String, Refused> {
    let (node, name) = (&session.service.node, request.text("topic"));
    if node.state.read().topic(name).is_none() {
        return Err(Refusal::TopicNotFound(name.to_owned()).into());
    }
    Ok(json!({ "groupList": node.consumers(name) }).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_classic_topic_takes_every_type_unless_it_names_one() {
        let types = |attributes| message_types(attributes).map(|types| types.len());
        assert_eq!((types(""), types("+a=b")), (Ok(4), Ok(4)));
        assert_eq!(message_types("+a=b,+message.type=FIFO"), Ok(vec![MessageType::Fifo.into()]));
        assert!(types("+message.type=X").is_err());
        assert_eq!(types("+a=b,+cleanup.policy=COMPACTION"), Ok(1));
    }
}

//! Creates, updates, deletes, restores and describes topics.

use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{MessageType, TopicPermission};
use raftmq_proto::route::QUEUES_DEFAULT;
use raftmq_proto::{names, raftmq as wire};
use tonic::{Code, Status};

use super::{
    execute, find_topic, impact, invalid_argument, or_not_found, propose_metadata_change,
    run_blocking, topic_not_found, validate_limit,
};
use raftmq_core::config::duration_text;
use raftmq_core::node::Node;
use raftmq_core::node::cluster_view::NAME_SERVER_TIMEOUT;
use raftmq_core::peers::request_with_timeout;
use raftmq_core::tasks::metadata_sync::new_id;
use raftmq_state as state;
use raftmq_state::{LocalChange, Topic};

const QUEUES_MAX: u32 = 1024;
/// The highest allowed lite topic limit. This many lite topics use 2 GB of memory on every node.
const LITE_TOPICS_MAX: u32 = 10_000_000;

pub async fn create(node: &Node, request: wire::CreateTopicRequest) -> Result<wire::Topic, Status> {
    names::validate_new_topic(&request.name).map_err(invalid_argument)?;
    let mut settings = request.settings.unwrap_or_default();
    settings.message_types = normalize_message_types(&settings.message_types)?;
    if settings.compacted() && settings.message_types != [i32::from(MessageType::Normal)] {
        let text = "a compacted topic accepts only NORMAL messages; remove the other types";
        return Err(Status::invalid_argument(text));
    }
    check_retention(node, &settings, settings.retention_ms())?;
    check_lite(&settings, settings.lite_topics_max() > 0 || settings.lite_expiration_ms() > 0)?;
    check_permission(&request.name, settings.permission.unwrap_or_default())?;
    let is_ordered = settings.is_ordered();
    if !request.validate_only {
        check_name_available(node, &request.name, is_ordered).await?;
    }
    let queue_count =
        validate_limit("queue_count", request.queue_count, QUEUES_DEFAULT, QUEUES_MAX)?;
    validate_limit("lite_topics_max", settings.lite_topics_max(), 0, LITE_TOPICS_MAX)?;
    let command = wire::CreateTopic { name: request.name, queue_count, settings: Some(settings) };
    if request.validate_only {
        return Ok(wire::Topic::default());
    }
    let topic = propose_metadata_change(node, command).await?;
    if is_ordered {
        node.wait_for_topic_listed(&topic.name).await;
    }
    Ok(to_wire(&topic, 0))
}

/// Rejects a name that is in use by a FIFO or compacted topic in another broker group.
async fn check_name_available(node: &Node, topic: &str, is_ordered: bool) -> Result<(), Status> {
    let exists = node.state.read().topic(topic).is_some_and(Topic::is_local);
    // This check comes first, so that a broker group that registers meanwhile is covered by one of
    // the two. The name servers' answer is more precise, so it takes precedence.
    let unlisted = if is_ordered && !exists {
        Box::pin(check_unlisted_broker_groups(node, topic)).await
    } else {
        Ok(())
    };
    let request =
        wire::ListClusterRequest { ordered_topic: topic.to_owned(), ..Default::default() };
    if let Some(other) = node.other_broker_groups(request).await.unwrap_or_default().first() {
        let is_leaderless = other.leader_peer_address.is_empty();
        let leader = if is_leaderless { ", which has no leader; start its nodes" } else { "" };
        let broker_group = &other.name;
        let text = format!("topic {topic} already exists in broker group {broker_group}{leader}");
        return Err(Status::already_exists(text));
    }
    unlisted?;
    Box::pin(delete_stale_moved_topic(node, topic)).await
}

/// Asks the remembered broker groups that no name server lists whether they have `topic`. Fails if
/// one has it or cannot be asked, because an ordered topic must not get a second owner.
async fn check_unlisted_broker_groups(node: &Node, topic: &str) -> Result<(), Status> {
    let others = node.all_other_broker_groups().await;
    let checks = others.iter().filter(|other| !other.is_listed).map(|other| async move {
        let name = &other.route.name;
        let describe = wire::DescribeTopicRequest { name: topic.to_owned(), local: false };
        let describe = request_with_timeout(NAME_SERVER_TIMEOUT, describe);
        let described = match node.connect_to(other).await {
            Ok(leader) => AdminClient::new(leader).describe_topic(describe).await,
            Err(error) => Err(error),
        };
        match described {
            Ok(_) => Err(Status::already_exists(format!(
                "topic {topic} already exists in broker group {name}"
            ))),
            Err(error) if error.code() == Code::NotFound => Ok(()),
            Err(error) => Err(Status::unavailable(format!(
                "cannot create the FIFO or compacted topic {topic}, because it may already exist \
                 in broker group {name}, which is missing ({}); start that broker group, or if it \
                 is gone for good, run `raftmq cluster drain-broker-group {name} --forget`",
                error.message()
            ))),
        }
    });
    join_all(checks).await.into_iter().collect()
}

/// Deletes the local record of a topic that moved to another broker group and no longer exists
/// there. The local group may have been down during the deletion.
async fn delete_stale_moved_topic(node: &Node, name: &str) -> Result<(), Status> {
    let moved_to = node.state.read().topic(name).map_or(0, |topic| topic.moved_to);
    if moved_to == 0 {
        return Ok(());
    }
    let others = node.other_broker_groups(Default::default()).await.unwrap_or_default();
    let other = others.iter().find(|other| other.broker_group_id == moved_to);
    let Some(leader) = other.and_then(|other| node.peers.leader_channel(other)) else {
        return Ok(());
    };
    let name = name.to_owned();
    let describe = wire::DescribeTopicRequest { name: name.clone(), local: false };
    let described = AdminClient::new(leader)
        .describe_topic(request_with_timeout(NAME_SERVER_TIMEOUT, describe))
        .await;
    if described.is_err_and(|error| error.code() == Code::NotFound) {
        execute(node, wire::DeleteTopic { name }).await?;
    }
    Ok(())
}

/// Returns whether `request` gets only a preview: it sets a time after which messages are deleted,
/// and lacks `execute`. The result depends on no state, so it is the same in every broker group.
pub(crate) fn is_update_preview(request: &wire::UpdateTopicRequest) -> bool {
    let times = [request.settings().retention_ms, request.settings().lite_expiration_ms];
    !request.execute && times.into_iter().flatten().any(|time_ms| time_ms > 0)
}

pub async fn update(
    node: &Node,
    request: wire::UpdateTopicRequest,
) -> Result<wire::UpdateTopicResponse, Status> {
    let name = request.name.clone();
    refine_not_found(node, &name, update_local(node, request).await).await
}

async fn update_local(
    node: &Node,
    request: wire::UpdateTopicRequest,
) -> Result<wire::UpdateTopicResponse, Status> {
    let is_preview = is_update_preview(&request);
    let update = wire::UpdateTopic {
        name: request.name,
        queue_count: request.queue_count,
        settings: request.settings,
    };
    check_not_moved(node, &update.name)?;
    let topic = find_topic(&node.state.read(), &update.name)?.record.clone();
    check_update(node, &topic, update.settings())?;
    let queue_count = update.queue_count;
    queue_count.map_or(Ok(()), |count| check_queue_count(&topic, count))?;
    if is_preview {
        node.refresh_remote_consumers().await;
        let unchanged = Some(changed_topic_to_wire(node, &topic));
        let impact =
            run_blocking(node, move |node| Ok(impact::of_topic_update(node, &topic, &update)));
        let impact = impact.await?;
        return Ok(wire::UpdateTopicResponse { topic: unchanged, impact, ..Default::default() });
    }
    // In an ordered topic, new queues stay empty unless a split moves message groups to them from
    // older queues.
    if let Some(count) = queue_count
        && topic.settings().is_ordered()
    {
        split_queues(node, &topic, count).await?;
    }
    loop {
        let topic = propose_metadata_change(node, update.clone()).await?;
        // One command adds a limited number of queues, so repeat it until all exist.
        if queue_count.is_none_or(|count| topic.queue_count >= count) {
            let topic = Some(changed_topic_to_wire(node, &topic));
            return Ok(wire::UpdateTopicResponse { topic, executed: true, ..Default::default() });
        }
    }
}

/// Validates the settings in an update of `topic`.
fn check_update(
    node: &Node,
    topic: &wire::TopicRecord,
    update: &wire::TopicSettings,
) -> Result<(), Status> {
    let name = &topic.name;
    let current = topic.settings();
    let changes_types = !update.message_types.is_empty()
        && normalize_message_types(&update.message_types)? != current.message_types;
    if changes_types || update.compacted.is_some_and(|compacted| compacted != current.compacted()) {
        return Err(Status::failed_precondition(format!(
            "the settings message_types and compacted of topic {name} cannot be changed; omit \
             them, or create another topic"
        )));
    }
    check_retention(node, current, update.retention_ms())?;
    check_lite(current, update.lite_topics_max.is_some() || update.lite_expiration_ms.is_some())?;
    check_permission(name, update.permission.unwrap_or_default())?;
    validate_limit("lite_topics_max", update.lite_topics_max(), 0, LITE_TOPICS_MAX).map(drop)
}

async fn split_queues(
    node: &Node,
    topic: &wire::TopicRecord,
    queue_count: u32,
) -> Result<(), Status> {
    let command = wire::SplitQueues { topic_id: topic.id().get(), queue_count };
    let mut count = topic.queue_count;
    // One command adds a limited number of queues.
    while count < queue_count {
        count = execute(node, command).await?.queue_count;
    }
    Ok(())
}

/// Validates a per-topic retention time. A value of 0 selects the broker's retention time.
fn check_retention(
    node: &Node,
    topic: &wire::TopicSettings,
    retention_ms: u64,
) -> Result<(), Status> {
    let broker_retention = node.config.retention;
    if !broker_retention.is_zero() && retention_ms > broker_retention.as_millis() as u64 {
        let text = format!(
            "a retention of {} is too long: a topic keeps messages for at most {}, the brokers' \
             retention; to keep them longer, increase the setting `retention` on all brokers",
            duration_text(Duration::from_millis(retention_ms)),
            duration_text(broker_retention)
        );
        return Err(Status::invalid_argument(text));
    }
    if retention_ms > 0 && topic.message_types.contains(&MessageType::Lite.into()) {
        let text =
            "a LITE topic cannot have its own retention; set an expiration for idle lite topics";
        return Err(Status::invalid_argument(text));
    }
    if retention_ms > 0 && topic.compacted() {
        let text = "a compacted topic cannot have a retention; it keeps messages until replaced";
        return Err(Status::invalid_argument(text));
    }
    Ok(())
}

/// Validates a permission. A topic that the broker manages cannot be restricted, because consumers
/// would lose the retries and dead letters that they send to it.
fn check_permission(topic: &str, permission: i32) -> Result<(), Status> {
    match TopicPermission::try_from(permission) {
        Err(_) => Err(Status::invalid_argument(format!("invalid topic permission {permission}"))),
        Ok(TopicPermission::ReadWrite) => Ok(()),
        Ok(_) if names::is_broker_managed_topic(topic) => {
            Err(Status::failed_precondition(format!(
                "topic {topic} is managed by the broker and is always readable and writable; to \
                 stop consumption, pause the consumer group"
            )))
        }
        Ok(_) => Ok(()),
    }
}

/// Rejects lite topic limits on a topic that is not of type LITE.
fn check_lite(topic: &wire::TopicSettings, has_lite_limits: bool) -> Result<(), Status> {
    if has_lite_limits && !topic.message_types.contains(&MessageType::Lite.into()) {
        Err(Status::invalid_argument("only a topic of type LITE has lite topics"))
    } else {
        Ok(())
    }
}

/// Rejects a queue count that the topic cannot change to.
fn check_queue_count(topic: &wire::TopicRecord, count: u32) -> Result<(), Status> {
    let wire::TopicRecord { name, queue_count, .. } = topic;
    if count == *queue_count {
        return Ok(());
    }
    validate_limit("queue_count", count, QUEUES_DEFAULT, QUEUES_MAX)?;
    let reject = |reason: &str| Err(Status::failed_precondition(format!("topic {name} {reason}")));
    if count < *queue_count {
        return reject(&format!("has {queue_count} queues; the queue count cannot be reduced"));
    }
    if names::group_of_topic(name).is_some() {
        return reject("is a retry or dead-letter topic, which always has one queue");
    }
    if topic.settings().message_types == [i32::from(MessageType::Lite)] {
        return reject("is of type LITE, which has one queue per lite topic");
    }
    Ok(())
}

/// Validates, sorts and deduplicates the message types of a topic; the default is NORMAL. Unknown
/// types are rejected, so that the state never contains a type that clients do not support.
fn normalize_message_types(requested: &[i32]) -> Result<Vec<i32>, Status> {
    let mut types = Vec::with_capacity(requested.len());
    for number in requested {
        match MessageType::try_from(*number) {
            Ok(MessageType::Unspecified) | Err(_) => {
                let text = format!("invalid message type {number}");
                return Err(Status::invalid_argument(text));
            }
            Ok(kind) => types.push(kind),
        }
    }
    if types.is_empty() {
        types.push(MessageType::Normal);
    }
    types.sort_unstable();
    types.dedup();
    let exclusive = [MessageType::Priority, MessageType::Lite];
    if types.len() > 1 && exclusive.iter().any(|kind| types.contains(kind)) {
        let text = "PRIORITY and LITE cannot be combined with other message types; only NORMAL, \
                    FIFO, DELAY and TRANSACTION can be mixed";
        return Err(Status::invalid_argument(text));
    }
    Ok(types.into_iter().map(i32::from).collect())
}

pub async fn delete(
    node: &Node,
    request: wire::DeleteTopicRequest,
) -> Result<wire::DeleteTopicResponse, Status> {
    let deleted = async {
        check_not_moved(node, &request.name)?;
        let name = request.name.clone();
        if !request.execute {
            node.refresh_remote_consumers().await;
            let impact = run_blocking(node, move |node| impact::of_topic_deletion(node, &name));
            return impact.await.map(Some);
        }
        let delete = wire::DeleteTopic { name };
        let deleted = propose_metadata_change(node, delete).await;
        deleted.map(|()| None).map_err(or_not_found(topic_not_found(&request.name)))
    };
    let impact = refine_not_found(node, &request.name, deleted.await).await?;
    Ok(wire::DeleteTopicResponse { impact, executed: request.execute, ..Default::default() })
}

pub(crate) async fn undelete(
    node: &Node,
    request: wire::UndeleteTopicRequest,
) -> Result<wire::Topic, Status> {
    let wire::UndeleteTopicRequest { name, deleted_name } = request;
    names::validate_new_topic(&name).map_err(invalid_argument)?;
    let deleted_name = if deleted_name.is_empty() { name.clone() } else { deleted_name };
    let deleted = node.state.read().last_deleted(|topic| topic.name == deleted_name);
    let Some(deleted) = deleted else {
        let hours = state::DELETED_TOPIC_TTL_MS / 3_600_000;
        return Err(Status::not_found(format!(
            "no topic {deleted_name} was deleted within the last {hours} hours; check the name, or \
             restore a backup"
        )));
    };
    let is_ordered = deleted.settings().is_ordered();
    check_name_available(node, &name, is_ordered).await?;
    let is_taken = node.state.read().topic(&name).is_some();
    if is_taken {
        return Err(Status::already_exists(format!(
            "topic {name} already exists; restore the deleted topic under another name with \
             `raftmq topic undelete {} --as NAME`",
            names::shell_quote(&deleted_name)
        )));
    }
    let undelete = wire::UndeleteTopic { topic_id: deleted.id, name };
    // The UID identifies a topic across broker groups. If a live topic has this UID now, reusing it
    // would make other broker groups treat the restore as a rename of that topic.
    let same_uid =
        node.state.filter_map_topics(|topic| (topic.record.uid == deleted.uid).then_some(()));
    let id = if same_uid.is_empty() { deleted.uid } else { new_id() };
    let topic = execute(node, LocalChange { change: undelete, id }).await?;
    if is_ordered {
        node.wait_for_topic_listed(&topic.name).await;
    }
    Ok(changed_topic_to_wire(node, &topic))
}

/// Turns `NotFound` into `Unavailable` if the topic is in another broker group that has no leader.
async fn refine_not_found<T>(
    node: &Node,
    name: &str,
    result: Result<T, Status>,
) -> Result<T, Status> {
    if !result.as_ref().is_err_and(|error| error.code() == Code::NotFound) {
        return result;
    }
    let request = wire::ListClusterRequest { ordered_topic: name.to_owned(), ..Default::default() };
    let others = node.other_broker_groups(request).await.unwrap_or_default();
    let Some(other) = others.iter().find(|other| other.leader_peer_address.is_empty()) else {
        return result;
    };
    let text = format!("topic {name} is in broker group {}, which has no leader", other.name);
    Err(Status::unavailable(text))
}

/// Rejects a topic that has moved to another broker group. Only that group can modify it.
fn check_not_moved(node: &Node, name: &str) -> Result<(), Status> {
    if node.state.read().topic(name).is_some_and(|topic| !topic.is_local()) {
        Err(topic_not_found(name))
    } else {
        Ok(())
    }
}

pub async fn list(
    node: &Node,
    _: wire::ListTopicsRequest,
) -> Result<wire::ListTopicsResponse, Status> {
    run_blocking(node, |node| {
        let mut topics =
            node.state.filter_map_topics(|topic| topic.is_local().then(|| topic_to_wire(topic)));
        topics.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(wire::ListTopicsResponse { topics, ..Default::default() })
    })
    .await
}

pub async fn describe(
    node: &Node,
    request: wire::DescribeTopicRequest,
) -> Result<wire::DescribeTopicResponse, Status> {
    let name = request.name.as_str();
    check_not_moved(node, name)?;
    let groups = node.consumer_groups(name);
    let state = node.state.read();
    let topic = find_topic(&state, name)?;
    let queues = topic.queues.iter().zip(0..).map(|(queue, queue_id)| wire::QueueRange {
        queue_id,
        min_offset: queue.min.get(),
        max_offset: queue.max.get(),
        message_count: queue
            .compacted
            .map_or(queue.max.get() - queue.min.get(), |newest| newest.count),
        ..Default::default()
    });
    Ok(wire::DescribeTopicResponse {
        topic: Some(topic_to_wire(topic)),
        queues: queues.collect(),
        groups: groups.into_iter().collect(),
        block_reason: node.disk_budget.send_block_reason().unwrap_or_default(),
        ..Default::default()
    })
}

/// Converts the record from a command's reply, and adds the topic's current lite topic count.
fn changed_topic_to_wire(node: &Node, topic: &wire::TopicRecord) -> wire::Topic {
    to_wire(topic, node.state.read().topics.get(&topic.id()).map_or(0, |topic| topic.lite.len()))
}

/// Converts a topic to its form in the admin API.
pub fn topic_to_wire(topic: &Topic) -> wire::Topic {
    to_wire(&topic.record, topic.lite.len())
}

fn to_wire(topic: &wire::TopicRecord, lite_topic_count: usize) -> wire::Topic {
    let mut settings = topic.settings().clone();
    if settings.message_types.contains(&MessageType::Lite.into()) {
        // Report the effective limit instead of the 0 that selects the default.
        settings.lite_topics_max = Some(state::lite_topics_max(topic));
    }
    wire::Topic {
        name: topic.name.clone(),
        queue_count: topic.queue_count,
        total_queue_count: topic.queue_count,
        settings: Some(settings),
        created_ms: topic.created_ms,
        lite_topic_count: lite_topic_count as u64,
    }
}

#[cfg(test)]
mod tests {
    use MessageType::*;

    use super::*;

    fn normalized(types: &[MessageType]) -> Result<Vec<i32>, tonic::Code> {
        let types: Vec<i32> = types.iter().copied().map(i32::from).collect();
        normalize_message_types(&types).map_err(|status| status.code())
    }

    fn numbers(types: &[MessageType]) -> Result<Vec<i32>, tonic::Code> {
        Ok(types.iter().copied().map(i32::from).collect())
    }

    #[test]
    fn message_types_default_to_normal_and_are_sorted() {
        assert_eq!(normalized(&[]), numbers(&[Normal]));
        assert_eq!(normalized(&[Delay, Normal, Delay]), numbers(&[Normal, Delay]));
        assert_eq!(normalized(&[Priority, Priority]), numbers(&[Priority]));
    }

    #[test]
    fn invalid_message_type_combinations_are_rejected() {
        assert_eq!(normalized(&[Normal, Priority]), Err(tonic::Code::InvalidArgument));
        assert_eq!(normalized(&[Unspecified]), Err(tonic::Code::InvalidArgument));
        assert_eq!(normalized(&[Normal, Lite]), Err(tonic::Code::InvalidArgument));
        assert_eq!(normalized(&[Lite]), numbers(&[Lite]));
        assert!(normalize_message_types(&[77]).is_err());
    }
}

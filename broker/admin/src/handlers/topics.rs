//! Creates, updates, deletes and describes topics.

use raftmq_proto::ids::{QueueId, TopicQueue};
use raftmq_proto::limits::DEDUPLICATION_NAME_BYTES_MAX;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::raftmq::{DestinationKind, MessageType, TopicPermission};
use raftmq_proto::route::QUEUES_DEFAULT;
use raftmq_proto::time::LogTime;
use raftmq_proto::{destination, names, raftmq as wire};
use raftmq_state::moves::QUEUES_MAX;
use tonic::Status;

use super::{
    check_not_ephemeral, create_entry, delete_item, execute, find_topic, impact, invalid_argument,
    moves, or_not_found, run_blocking, topic_not_found, validate_limit,
};
use raftmq_core::api_types::RESERVED_PROPERTIES;
use raftmq_core::node::Node;
use raftmq_core::produce::message::{KEYS, SHARDING_KEY};
use raftmq_state as state;
use raftmq_state::Topic;

/// The highest allowed lite topic limit. This many lite topics use 2 GB of memory on every node.
const LITE_TOPICS_MAX: u32 = 10_000_000;
/// The time in which a tool sends the creation of a topic to all of its broker groups.
const CREATION_WINDOW_MS: u64 = 60_000;

pub async fn create(node: &Node, request: wire::CreateTopicRequest) -> Result<wire::Topic, Status> {
    let mut settings = request.settings.unwrap_or_default();
    validate_new_name(&request.name, &settings)?;
    let mut queues_default = QUEUES_DEFAULT;
    if settings.destination_kind.is_some_and(|kind| DestinationKind::try_from(kind).is_err()) {
        return Err(Status::invalid_argument("the destination kind is unknown"));
    }
    if settings.is_destination() {
        settings = destination_settings(&request.name, request.queue_count, settings)?;
        queues_default = destination::QUEUE_COUNT;
    }
    settings.message_types = normalize_message_types(&settings.message_types)?;
    if settings.compacted() && settings.message_types != [i32::from(MessageType::Normal)] {
        let text = "a compacted topic accepts only NORMAL messages; remove the other types";
        return Err(Status::invalid_argument(text));
    }
    check_retention(&settings, &settings)?;
    check_size_limit(&request.name, &settings)?;
    check_deduplication(&request.name, &settings)?;
    check_lite(&settings, settings.lite_topics_max() > 0 || settings.lite_expiration_ms() > 0)?;
    check_permission(&request.name, settings.permission.unwrap_or_default())?;
    let queue_count =
        validate_limit("queue_count", request.queue_count, queues_default, QUEUES_MAX)?;
    validate_limit("lite_topics_max", settings.lite_topics_max(), 0, LITE_TOPICS_MAX)?;
    let placement =
        moves::placement(&node.catalog(), settings.can_be_spread(), &request.broker_groups)?;
    if request.validate_only {
        return Ok(wire::Topic::default());
    }
    let name = request.name;
    let settings = Some(settings.completed());
    if !is_catalog_topic(&name) {
        let create = wire::CreateTopic { name, queue_count, settings, ..Default::default() };
        return Ok(changed_topic_to_wire(node, &execute(node, create).await?));
    }
    let is_pinned = !placement.is_empty();
    let topic = wire::TopicDefinition { queue_count, settings, is_pinned, ..Default::default() };
    let mut entry = raftmq_catalog::new_entry(node, &name, Definition::Topic(topic));
    if is_pinned {
        entry.placement = placement;
    }
    let is_draining = node.state.read().catalog.is_draining();
    let entry = if request.per_broker_group && entry.can_be_spread() && !is_pinned && !is_draining {
        Box::pin(create_here(node, entry)).await?
    } else {
        create_entry(node, entry).await?
    };
    Ok(changed_topic_to_wire(node, &to_record(&entry)))
}

pub(super) fn validate_new_name(name: &str, settings: &wire::TopicSettings) -> Result<(), Status> {
    if settings.is_destination() {
        names::validate_new_destination(name).map_err(invalid_argument)
    } else {
        names::validate_new_topic(name).map_err(invalid_argument)
    }
}

/// Completes the `requested` settings of a JMS destination, and rejects those that contradict its kind.
fn destination_settings(
    name: &str,
    queue_count: u32,
    requested: wire::TopicSettings,
) -> Result<wire::TopicSettings, Status> {
    let implied = wire::TopicSettings::of_destination(requested.destination_kind());
    let has_other_types = !requested.message_types.is_empty()
        && normalize_message_types(&requested.message_types)? != implied.message_types;
    if has_other_types || ![0, destination::QUEUE_COUNT].contains(&queue_count) {
        return Err(Status::invalid_argument(format!(
            "{} {name} has one queue for each priority, and accepts the messages of a mixed topic; \
             omit the queue count and the message types",
            requested.destination_kind().noun()
        )));
    }
    Ok(wire::TopicSettings {
        message_types: implied.message_types,
        until_consumed: implied.until_consumed,
        ..requested
    })
}

/// Creates a topic in this broker group, or adds this broker group to a creation that has just begun.
async fn create_here(node: &Node, new: wire::CatalogEntry) -> Result<wire::CatalogEntry, Status> {
    let member_id = node.state.read().catalog.local_member_id;
    raftmq_catalog::change(node, Kind::Topic, &new.name, &|current| match current {
        None => Ok(wire::CatalogEntry { placement: vec![member_id], ..new.clone() }),
        Some(current)
            if !current.is_placed_in(member_id)
                && is_same_creation(current, &new, node.wall_time().get()) =>
        {
            let mut entry = current.clone();
            entry.place_in(member_id);
            // This is still the first placement, so the added broker group gets message groups.
            entry.topic_mut().slots.clear();
            Ok(entry)
        }
        Some(_) => Err(Status::already_exists(format!("topic {} already exists", new.name))),
    })
    .await
}

/// Returns whether `new` repeats the request that has just created `current`. The tools update a topic
/// with the same request, and an update must not spread it.
fn is_same_creation(current: &wire::CatalogEntry, new: &wire::CatalogEntry, wall_ms: u64) -> bool {
    wall_ms.saturating_sub(current.created_ms) < CREATION_WINDOW_MS
        && to_record(current) == to_record(new)
        && current.can_be_spread()
        && current.topic().is_some_and(|topic| !topic.is_pinned && topic.moves.is_empty())
}

/// Returns whether a topic belongs in the catalog. Each broker group has its own system, retry and
/// dead-letter topics.
pub(crate) fn is_catalog_topic(name: &str) -> bool {
    names::is_user_topic(name) && !names::is_broker_managed_topic(name)
}

/// Returns the name, the queue count and the settings in the catalog entry of a topic.
pub(super) fn to_record(entry: &wire::CatalogEntry) -> wire::TopicRecord {
    let wire::TopicDefinition { queue_count, settings, .. } =
        entry.topic().cloned().unwrap_or_default();
    wire::TopicRecord { name: entry.name.clone(), queue_count, settings, ..Default::default() }
}

/// Returns whether `request` gets only a preview: it changes when messages are deleted,
/// and lacks `execute`. The result depends on no state, so it is the same in every broker group.
pub(crate) fn is_update_preview(request: &wire::UpdateTopicRequest) -> bool {
    !request.execute && request.settings().needs_preview()
}

pub async fn update(
    node: &Node,
    request: wire::UpdateTopicRequest,
) -> Result<wire::UpdateTopicResponse, Status> {
    check_not_ephemeral(Kind::Topic, &request.name)?;
    let is_preview = is_update_preview(&request);
    let update = wire::UpdateTopic {
        name: request.name,
        queue_count: request.queue_count,
        settings: request.settings,
    };
    let updated = if is_preview {
        return preview_update(node, update).await;
    } else if is_catalog_topic(&update.name) {
        update_in_catalog(node, &update).await?
    } else {
        update_local(node, &update).await?
    };
    let topic = Some(changed_topic_to_wire(node, &updated));
    Ok(wire::UpdateTopicResponse { topic, executed: true, ..Default::default() })
}

async fn preview_update(
    node: &Node,
    update: wire::UpdateTopic,
) -> Result<wire::UpdateTopicResponse, Status> {
    check_not_moved(node, &update.name)?;
    let topic = find_topic(&node.state.read(), &update.name)?.record.clone();
    check_orphan_retention(node, &update)?;
    let queue_count = node.state.read().defined_queue_count(&topic);
    let entry = node.state.read().catalog.get(Kind::Topic, &update.name).cloned();
    if let Some(entry) = entry {
        check_deduplication_placement(&entry, update.settings())?;
    }
    check_update(&wire::TopicRecord { queue_count, ..wire::TopicRecord::clone(&topic) }, &update)?;
    node.refresh_remote_consumers().await;
    let unchanged = Some(changed_topic_to_wire(node, &topic));
    let impact =
        run_blocking(node, move |node| Ok(impact::of_topic_update(node, &topic, &update))).await?;
    Ok(wire::UpdateTopicResponse { topic: unchanged, impact, ..Default::default() })
}

async fn update_in_catalog(
    node: &Node,
    update: &wire::UpdateTopic,
) -> Result<wire::TopicRecord, Status> {
    let entry = raftmq_catalog::change(node, Kind::Topic, &update.name, &|current| {
        let entry = current.ok_or_else(|| topic_not_found(&update.name))?;
        check_update(&to_record(entry), update)?;
        check_deduplication_placement(entry, update.settings())?;
        let mut topic = entry.topic().cloned().unwrap_or_default();
        if update.queue_count.is_some_and(|count| count != topic.queue_count) {
            moves::check_not_moving(entry)?;
        }
        topic.queue_count = update.queue_count.unwrap_or(topic.queue_count);
        topic.settings = Some(topic.settings().merged(update.settings()));
        Ok(entry.redefined(Definition::Topic(topic)))
    })
    .await?;
    Ok(to_record(&entry))
}

async fn update_local(
    node: &Node,
    update: &wire::UpdateTopic,
) -> Result<wire::TopicRecord, Status> {
    let found = find_topic(&node.state.read(), &update.name).map(|topic| topic.record.clone());
    // The only copy of a retry or dead-letter topic may be in a broker group that awaits its admission.
    let absent =
        wire::TopicRecord { name: update.name.clone(), queue_count: 1, ..Default::default() };
    check_update(found.as_deref().unwrap_or(&absent), update)?;
    let mut update = update.clone();
    if let Some(retention) = update.settings().retention()
        && raftmq_catalog::set_group_retention(node, &update.name, retention).await?
    {
        if found.is_err() {
            let settings = Some(wire::TopicSettings::from(retention).completed());
            return Ok(wire::TopicRecord { settings, ..absent });
        }
        // The local command must not undo a later change of the catalog.
        update.settings_mut().retention_ms = None;
        update.settings_mut().until_consumed = None;
    }
    found?;
    check_orphan_retention(node, &update)?;
    loop {
        let topic = execute(node, update.clone()).await?;
        // One command adds a limited number of queues, so repeat it until all exist.
        if update.queue_count.is_none_or(|count| topic.queue_count >= count) {
            return Ok(topic);
        }
    }
}

/// Rejects a finite retention for the dead letters of a deleted consumer group. The catalog cannot
/// record it, so a broker group could miss a later increase.
fn check_orphan_retention(node: &Node, update: &wire::UpdateTopic) -> Result<(), Status> {
    let name = &update.name;
    let Some(group) = name.strip_prefix(names::DEAD_LETTER_PREFIX) else { return Ok(()) };
    let is_finite = update.settings().retention().is_some_and(|new| !new.until_consumed);
    if is_finite && node.state.read().group(group).is_none() {
        return Err(Status::failed_precondition(format!(
            "topic {name} cannot have a retention time, because consumer group {group} does not \
             exist; create the group again, or remove the dead letters with `raftmq dlq redrive`, \
             `raftmq dlq purge` or `raftmq topic delete`"
        )));
    }
    Ok(())
}

/// Validates an update of `topic`.
fn check_update(topic: &wire::TopicRecord, update: &wire::UpdateTopic) -> Result<(), Status> {
    update.queue_count.map_or(Ok(()), |count| check_queue_count(topic, count))?;
    let update = update.settings();
    let name = &topic.name;
    let current = topic.settings();
    let changes_types = !update.message_types.is_empty()
        && normalize_message_types(&update.message_types)? != current.message_types;
    if changes_types
        || update.compacted.is_some_and(|compacted| compacted != current.compacted())
        || update.destination_kind.is_some_and(|kind| kind != current.destination_kind() as i32)
    {
        return Err(Status::failed_precondition(format!(
            "the settings message_types, compacted and destination_kind of topic {name} cannot be \
             changed; omit them, or create another topic"
        )));
    }
    check_retention(current, update)?;
    check_size_limit(name, update)?;
    check_deduplication(name, update)?;
    check_lite(current, update.lite_topics_max.is_some() || update.lite_expiration_ms.is_some())?;
    check_permission(name, update.permission.unwrap_or_default())?;
    validate_limit("lite_topics_max", update.lite_topics_max(), 0, LITE_TOPICS_MAX).map(drop)
}

/// Rejects a size limit on a topic to which consumers must be able to send retries and dead letters.
fn check_size_limit(topic: &str, requested: &wire::TopicSettings) -> Result<(), Status> {
    if requested.unconsumed_bytes_max() > 0 && names::group_of_topic(topic).is_some() {
        return Err(Status::failed_precondition(format!(
            "topic {topic} holds retries or dead letters, and cannot have a size limit; set a \
             shorter retention instead"
        )));
    }
    Ok(())
}

/// Validates the `requested` deduplication property.
fn check_deduplication(topic: &str, requested: &wire::TopicSettings) -> Result<(), Status> {
    let property = requested.deduplication_property();
    if property.is_empty() {
        return Ok(());
    }
    if !is_catalog_topic(topic) {
        return Err(Status::failed_precondition(format!(
            "topic {topic} is managed by the broker and cannot have a deduplication property; set \
             it on the topic to which producers send"
        )));
    }
    if property.len() > DEDUPLICATION_NAME_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the name of the deduplication property is {} bytes long; the limit is \
             {DEDUPLICATION_NAME_BYTES_MAX}",
            property.len()
        )));
    }
    if property.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
        return Err(Status::invalid_argument(format!(
            "the deduplication property {property:?} must not contain spaces or control characters"
        )));
    }
    if property != KEYS && (property == SHARDING_KEY || RESERVED_PROPERTIES.contains(&property)) {
        return Err(Status::invalid_argument(format!(
            "a topic cannot deduplicate by the system property {property}; name a user property \
             or {KEYS}"
        )));
    }
    Ok(())
}

/// Rejects a new deduplication property unless one broker group sees all sends of the topic.
fn check_deduplication_placement(
    entry: &wire::CatalogEntry,
    requested: &wire::TopicSettings,
) -> Result<(), Status> {
    let property = requested.deduplication_property();
    let current = entry.topic().map_or("", |topic| topic.settings().deduplication_property());
    if property.is_empty() || property == current {
        return Ok(());
    }
    moves::check_not_moving(entry)?;
    if entry.placement.len() > 1 {
        return Err(Status::failed_precondition(format!(
            "topic {} is spread over {} broker groups, but deduplication by a property needs one; \
             first move the topic to one broker group with `raftmq topic move`",
            entry.name,
            entry.placement.len()
        )));
    }
    Ok(())
}

/// Validates the `requested` retention for a topic with the type in `topic`.
fn check_retention(
    topic: &wire::TopicSettings,
    requested: &wire::TopicSettings,
) -> Result<(), Status> {
    let is_finite = |new: wire::Retention| new.retention_ms > 0 || !new.until_consumed;
    if topic.is_destination() && requested.retention().is_some_and(is_finite) {
        return Err(Status::invalid_argument(
            "a JMS destination keeps each message until it is consumed or expires; omit the \
             retention, and set a size limit or a time to live instead",
        ));
    }
    if requested.retention_ms() > 0 && requested.until_consumed() {
        return Err(Status::invalid_argument(
            "set either retention_ms or until_consumed, not both",
        ));
    }
    let has_retention = requested.retention_ms() > 0 || requested.until_consumed();
    if has_retention && topic.message_types.contains(&MessageType::Lite.into()) {
        let text =
            "a LITE topic cannot have its own retention; set an expiration for idle lite topics";
        return Err(Status::invalid_argument(text));
    }
    if has_retention && topic.compacted() {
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
    if topic.settings().is_destination() {
        return reject("is a JMS destination, which has one queue for each priority");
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
    check_not_ephemeral(Kind::Topic, &request.name)?;
    let name = request.name;
    let mut impact = None;
    if !request.execute {
        check_not_moved(node, &name)?;
        node.refresh_remote_consumers().await;
        impact =
            Some(run_blocking(node, move |node| impact::of_topic_deletion(node, &name)).await?);
    } else if is_catalog_topic(&name) {
        delete_item(node, Kind::Topic, &name, topic_not_found).await?;
    } else {
        let named = or_not_found(topic_not_found(&name));
        execute(node, wire::DeleteTopic { name, ..Default::default() }).await.map_err(named)?;
    }
    Ok(wire::DeleteTopicResponse { impact, executed: request.execute, ..Default::default() })
}

/// Rejects a topic that has moved to another broker group.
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
        let topics = node
            .state
            .filter_map_topics(|topic| topic.is_local().then(|| topic_to_wire(node, topic)));
        let mut topics = node
            .state
            .flat_map_in_steps(&topics, |state, topic| [with_definition(state, topic.clone())]);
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
    let record = find_topic(&node.state.read(), name)?.record.clone();
    let topic_id = record.id();
    let measure = move |node: &Node| {
        let queues = node.state.read().topics.get(&topic_id).map(|topic| topic.queues.clone());
        let describe = |(queue_id, queue): (QueueId, state::Queue)| {
            let ids = TopicQueue::new(topic_id, queue_id);
            let offsets = queue.min..queue.max;
            wire::QueueRange {
                queue_id: queue_id.get(),
                min_offset: queue.min.get(),
                max_offset: queue.max.get(),
                message_count: state::count_messages(node.raft.store(), ids, queue, offsets),
                ..Default::default()
            }
        };
        let queues = QueueId::all().zip(queues.unwrap_or_default()).map(describe).collect();
        Ok((queues, node.unconsumed_bytes(topic_id)))
    };
    let (queues, unconsumed_bytes) = run_blocking(node, measure).await?;
    let is_full = node.is_topic_full(&record, unconsumed_bytes);
    let [sent_bytes_per_second, received_bytes_per_second] = node.byte_rates(topic_id);
    let state = node.state.read();
    let topic = find_topic(&state, name)?;
    Ok(wire::DescribeTopicResponse {
        topic: Some(with_definition(&state, topic_to_wire(node, topic))),
        queues,
        groups: groups.into_iter().collect(),
        block_reason: node.disk_budget.send_block_reason().unwrap_or_default(),
        unconsumed_bytes,
        sent_bytes_per_second,
        received_bytes_per_second,
        is_full,
        is_moving: state.catalog.running_move(name).is_some(),
        ..Default::default()
    })
}

/// Converts a changed topic, and adds its creation time, size and lite topic count in this broker group.
pub(super) fn changed_topic_to_wire(node: &Node, topic: &wire::TopicRecord) -> wire::Topic {
    let state = node.state.read();
    let local = state.topic(&topic.name);
    with_definition(&state, to_wire(node, topic, local))
}

/// Converts a topic to its form in the admin API.
pub fn topic_to_wire(node: &Node, topic: &Topic) -> wire::Topic {
    to_wire(node, &topic.record, Some(topic))
}

fn to_wire(node: &Node, topic: &wire::TopicRecord, local: Option<&Topic>) -> wire::Topic {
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
        created_ms: node.to_wall(LogTime(topic.created_ms)).get(),
        lite_topic_count: local.map_or(0, |local| local.lite.len() as u64),
        stored_bytes: local.map_or(0, Topic::stored_bytes),
        ..Default::default()
    }
}

/// Adds the placement, the creation time and the queue count that the catalog defines for a topic.
pub(crate) fn with_definition(state: &state::State, mut topic: wire::Topic) -> wire::Topic {
    if let Some(entry) = state.catalog.get(Kind::Topic, &topic.name)
        && let Some(definition) = entry.topic()
    {
        topic.queue_count = definition.queue_count.min(topic.queue_count);
        topic.broker_groups = state.catalog.header.names(&entry.placement);
        topic.is_pinned = definition.is_pinned;
        topic.created_ms = entry.created_ms;
    }
    topic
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

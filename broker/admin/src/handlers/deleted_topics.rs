//! Lists and restores deleted topics.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use raftmq_core::node::Node;
use raftmq_core::node::broker_groups::OtherBrokerGroup;
use raftmq_core::remote::Destination;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_proto::{names, raftmq as wire};
use raftmq_state as state;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::topics::{changed_topic_to_wire, is_catalog_topic, to_record, validate_new_name};
use super::{execute, invalid_argument};

/// The timeout for another broker group to report its deleted topic.
const DELETION_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn list(
    node: &Node,
    _: wire::ListDeletedTopicsRequest,
) -> Result<wire::ListDeletedTopicsResponse, Status> {
    let copy = |topic: &state::Topic| (topic.record.clone(), topic.stored_bytes());
    let deleted: Vec<_> = node.state.read().deleted_topics.values().map(copy).collect();
    let mut topics = Vec::new();
    for (record, stored_bytes) in deleted {
        let deleted_ms = node.to_wall(LogTime(record.deleted_ms)).get();
        topics.push(wire::DeletedTopic {
            name: record.name.clone(),
            deleted_ms,
            purged_ms: if record.is_quarantined {
                0
            } else {
                deleted_ms + state::DELETED_TOPIC_TTL_MS
            },
            stored_bytes,
            id: if record.uid == 0 { String::new() } else { format!("{:016x}", record.uid) },
        });
    }
    topics.sort_by_key(|topic| Reverse(topic.deleted_ms));
    Ok(wire::ListDeletedTopicsResponse { topics, ..Default::default() })
}

/// A request for the most recently deleted topic of a name in a broker group.
#[derive(Serialize, Deserialize)]
pub struct GetLastDeletion(String);

impl BrokerRequest for GetLastDeletion {
    const NAME: &'static str = "get-last-deletion";
    /// The time of the deletion, and the topic's `uid`.
    type Response = Option<(WallTime, u64)>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        let deleted = node.state.read().last_deleted(|topic| topic.name == self.0);
        let found = deleted.map(|topic| (node.to_wall(LogTime(topic.deleted_ms)), topic.uid));
        Box::pin(async move { Ok(found) })
    }
}

/// Returns `NOT_FOUND` if another broker group has a later topic with the name of `deleted`, so that the request
/// continues there.
async fn check_last_deleted(node: &Node, deleted: &wire::TopicRecord) -> Result<(), Status> {
    let request = GetLastDeletion(deleted.name.clone());
    let deleted_at = node.to_wall(LogTime(deleted.deleted_ms));
    let others = node.other_broker_groups().await;
    let responses = others.iter().map(|OtherBrokerGroup { route }| {
        node.call_peer(Destination::leader_of(route), &request, DELETION_QUERY_TIMEOUT)
    });
    for (OtherBrokerGroup { route }, response) in others.iter().zip(join_all(responses).await) {
        if matches!(response, Ok(Some((at, uid))) if at > deleted_at && uid != deleted.uid) {
            return Err(Status::not_found(format!(
                "broker group {} has a topic {} that was deleted later; restore that topic first",
                route.name, deleted.name
            )));
        }
    }
    Ok(())
}

/// Restores a dead-letter topic. If its consumer group has new dead letters, the restored ones follow them.
async fn restore_dead_letters(
    node: &Node,
    deleted: &wire::TopicRecord,
    name: String,
) -> Result<wire::Topic, Status> {
    if name != deleted.name {
        return Err(Status::invalid_argument(format!(
            "topic {} can be restored only under its own name, also if that is in use again",
            deleted.name
        )));
    }
    loop {
        let command = wire::UndeleteTopic { topic_id: deleted.id, name: name.clone() };
        let restored = execute(node, command).await?;
        if !node.state.read().deleted_topics.contains_key(&deleted.id()) {
            return Ok(changed_topic_to_wire(node, &restored));
        }
    }
}

pub(crate) async fn undelete(
    node: &Node,
    request: wire::UndeleteTopicRequest,
) -> Result<wire::Topic, Status> {
    let wire::UndeleteTopicRequest { name, deleted_name } = request;
    names::validate_stored_topic(&name).map_err(invalid_argument)?;
    let deleted_name = if deleted_name.is_empty() { name.clone() } else { deleted_name };
    let deleted = node.state.read().last_deleted(|topic| topic.name == deleted_name);
    let Some(deleted) = deleted else {
        let hours = state::DELETED_TOPIC_TTL_MS / 3_600_000;
        return Err(Status::not_found(format!(
            "no topic {deleted_name} was deleted within the last {hours} hours; check the name, or \
             restore a backup"
        )));
    };
    if deleted.uid == 0 {
        return restore_dead_letters(node, &deleted, name).await;
    }
    check_last_deleted(node, &deleted).await?;
    validate_new_name(&name, deleted.settings())?;
    if !is_catalog_topic(&name) {
        return Err(Status::invalid_argument(format!(
            "topic {name} is managed by the broker; choose another name"
        )));
    }
    // The queues that a move has added do not count towards the definition.
    let moved = deleted.origins.iter().map(|origin| origin.first_queue).filter(|first| *first > 0);
    let topic = wire::TopicDefinition {
        queue_count: moved.min().unwrap_or(deleted.queue_count),
        settings: deleted.settings.clone(),
        ..Default::default()
    };
    let catalog = node.catalog();
    let mut placement = deleted.placement.clone();
    placement.retain(|member_id| catalog.member(*member_id).is_some());
    // Each of these broker groups restores the deleted topic that has this ID.
    let mut restored = wire::CatalogEntry {
        id: deleted.uid,
        created_ms: node.to_wall(LogTime(deleted.created_ms)).get(),
        placement,
        ..raftmq_catalog::new_entry(node, &name, Definition::Topic(topic))
    };
    let member_id = node.state.read().catalog.local_member_id;
    if !restored.is_placed_in(member_id) {
        // This is a copy of queues that have moved away, so it becomes a separate topic.
        restored.placement = vec![member_id];
    }
    let entry = raftmq_catalog::change(node, Kind::Topic, &name, &|current| match current {
        None => Ok(restored.clone()),
        Some(_) => Err(Status::already_exists(format!(
            "topic {name} already exists; restore the deleted topic under another name with \
             `{}`",
            names::command_line("topic undelete", &deleted_name, "--as NAME")
        ))),
    })
    .await?;
    Ok(changed_topic_to_wire(node, &to_record(&entry)))
}

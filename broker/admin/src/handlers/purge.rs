//! Deletes the stored messages of a topic, and keeps the topic and its consumer groups.

use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::topics::is_catalog_topic;
use super::{execute, find_topic, impact, retries, run_blocking, topic_not_found};
use raftmq_core::node::Node;
use raftmq_state::command::CHANGES_MAX;

/// The approximate number of rows that trimming a queue changes, apart from its cursors.
const CHANGES_PER_QUEUE: usize = 4;

pub(crate) async fn purge(
    node: &Node,
    request: wire::PurgeMessagesRequest,
) -> Result<wire::PurgeMessagesResponse, Status> {
    if request.execute {
        retries::end_strays(node, None, &request.topic).await?;
    }
    let topic_id = find_purgeable(node, &request.topic)?;
    if !request.execute {
        node.refresh_remote_consumers().await;
        let mut impact =
            run_blocking(node, move |node| Ok(impact::of_purge(node, topic_id))).await?;
        impact.consumers.extend(retries::end_of_topic(node, None, &request.topic, false).await?);
        return Ok(wire::PurgeMessagesResponse { impact: Some(impact), ..Default::default() });
    }
    let mut from = QueueId(0);
    while let Some(mut messages) = last_messages(node, topic_id, &mut from) {
        // One command drops a limited number of deliveries, so a batch may need several.
        while !messages.is_empty() {
            let command =
                wire::TrimThrough { topic_id: topic_id.get(), messages: messages.clone() };
            let count = execute(node, command).await?;
            retain_stored(node, topic_id, &mut messages);
            if count == 0 && !messages.is_empty() {
                return Err(move_in_progress(&request.topic));
            }
        }
        tokio::task::yield_now().await;
    }
    retries::end_of_topic(node, None, &request.topic, true).await?;
    Ok(wire::PurgeMessagesResponse { executed: true, ..Default::default() })
}

fn find_purgeable(node: &Node, name: &str) -> Result<TopicId, Status> {
    let state = node.state.read();
    if state.catalog.running_move(name).is_some() {
        return Err(move_in_progress(name));
    }
    let topic = find_topic(&state, name)?;
    if !topic.is_local() {
        return Err(topic_not_found(name));
    }
    if !is_catalog_topic(name) {
        return Err(Status::failed_precondition(format!(
            "topic {name} is managed by the broker; to delete dead letters, use `raftmq dlq purge`"
        )));
    }
    if topic.record.settings().compacted() {
        return Err(Status::failed_precondition(format!(
            "topic {name} is compacted and cannot be purged; send an empty body to delete a key"
        )));
    }
    Ok(topic.id())
}

fn move_in_progress(name: &str) -> Status {
    Status::failed_precondition(format!(
        "a topic move prevents the purge of topic {name}; repeat it when the move has ended"
    ))
}

/// Returns the last message of each queue in the batch that starts at `from`, and advances `from`.
/// Returns `None` after the last queue.
fn last_messages(
    node: &Node,
    topic_id: TopicId,
    from: &mut QueueId,
) -> Option<Vec<wire::QueueOffset>> {
    let state = node.state.read();
    let topic = state.topics.get(&topic_id)?;
    let changes = CHANGES_PER_QUEUE + state.consumer_states.for_topic(topic_id).count();
    let queues: Vec<_> = topic.queues_from(*from).take((CHANGES_MAX / changes).max(1)).collect();
    *from = queues.last()?.0.next();
    let filled = queues.into_iter().filter(|(_, queue)| queue.min < queue.max);
    let last = filled.map(|(id, queue)| wire::QueueOffset::new(id, queue.max.saturating_sub(1)));
    Some(last.collect())
}

fn retain_stored(node: &Node, topic_id: TopicId, messages: &mut Vec<wire::QueueOffset>) {
    let state = node.state.read();
    let topic = state.topics.get(&topic_id);
    messages.retain(|last| {
        let queue = topic.and_then(|topic| topic.queue(last.queue_id()));
        queue.is_some_and(|queue| queue.min <= last.offset())
    });
}

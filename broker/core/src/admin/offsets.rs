//! Resets the offsets of a consumer group, or previews the reset.

use std::time::Duration;

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use tonic::Status;

use super::{group_not_found, lite, propose, run_blocking, topic_not_found};
use crate::clients::notification::{Notification, Recipient};
use crate::node::Node;
use raftmq_state as state;
use raftmq_state::command::Command;
use raftmq_state::{ConsumerState, Queue, QueueCursor, State, Topic};

/// The time that remoting consumers have to learn of a reset through a pull before they are
/// notified instead.
const NOTIFICATION_DELAY: Duration = Duration::from_secs(3);

/// A consumer group's position in one queue before the reset.
struct Cursor {
    queue_id: QueueId,
    queue: Queue,
    from_offset: QueueOffset,
    inflight_count: u64,
    /// The committed offset of the source group if offsets are copied, and otherwise the first
    /// offset of the queue.
    source_offset: QueueOffset,
}

pub async fn reset(
    node: &Node,
    request: wire::ResetOffsetRequest,
) -> Result<wire::ResetOffsetResponse, Status> {
    let Some(to) = request.to.clone() else {
        return Err(Status::invalid_argument(
            "no reset target; specify an offset, a time, the beginning or end of the queue, or \
             another consumer group",
        ));
    };
    let (ids, cursors) = current_cursors(node, &request)?;
    let queues = run_blocking(node, move |node| {
        cursors.into_iter().map(|cursor| resolve_target(node, ids.topic, &cursor, &to)).collect()
    });
    let queues: Vec<wire::ResetQueue> = queues.await?;
    let executed = request.execute;
    if executed {
        let target =
            |queue: &wire::ResetQueue| wire::QueueOffset::new(queue.queue_id(), queue.to_offset());
        let reset = wire::SetOffsets {
            group_id: ids.group.get(),
            topic_id: ids.topic.get(),
            queues: queues.iter().map(target).collect(),
            is_reset: true,
            reset_index: None,
        };
        // Record the queues first, because waiting pulls notice the reset as soon as it is applied.
        node.unnoticed_resets.add(ids, queues.iter().map(wire::ResetQueue::queue_id));
        let (applied, was_applied) = tokio::sync::oneshot::channel();
        let notification = notify_members(node.clone(), ids, request, queues.clone(), was_applied);
        raftmq_env::task::spawn(notification);
        propose(node, &Command::SetOffsets(reset)).await?;
        // An error means that the node is shutting down.
        let _ = applied.send(());
    }
    Ok(wire::ResetOffsetResponse { executed, queues, ..Default::default() })
}

/// Notifies remoting consumers of the reset of those queues that no member has pulled since.
///
/// A consumer normally learns of a reset from its next pull. A push consumer whose listener is
/// stuck stops pulling when its buffer is full, and only the notification makes it discard that
/// buffer. The notification pauses the consumer for 10 s.
async fn notify_members(
    node: Node,
    ids: GroupTopic,
    request: wire::ResetOffsetRequest,
    mut queues: Vec<wire::ResetQueue>,
    was_applied: tokio::sync::oneshot::Receiver<()>,
) {
    let was_applied = was_applied.await.is_ok();
    node.stop.run_until_cancelled(tokio::time::sleep(NOTIFICATION_DELAY)).await;
    queues.retain(|queue| node.unnoticed_resets.remove(ids, queue.queue_id()));
    // After a leader change, this node does not know which queues have been pulled.
    if !was_applied || queues.is_empty() || node.leading_term().is_none() {
        return;
    }
    let node = &node;
    // Wait until the other nodes have reported their connected clients. An error means that this
    // node is no longer the leader; still notify the members that it knows.
    let _ = node.wait_for_client_lists().await;
    // Pop consumers need no notification, because the broker tracks their position.
    if !node.clients.uses_client_rebalance(&request.group) {
        return;
    }
    let notification = &Notification::OffsetsReset {
        group: request.group.clone(),
        topic: request.topic.clone(),
        offsets: queues.iter().map(|queue| (queue.queue_id(), queue.to_offset())).collect(),
    };
    let members = node.clients.rebalancing_members(&request.group).into_iter();
    let notifications = members.map(|client_id| async move {
        node.notify(&Recipient::Client(client_id), notification).await;
    });
    futures::future::join_all(notifications).await;
}

/// Returns the consumer group ID, the topic ID and the cursors of the selected queues.
fn current_cursors(
    node: &Node,
    request: &wire::ResetOffsetRequest,
) -> Result<(GroupTopic, Vec<Cursor>), Status> {
    let state = node.state.read();
    let group = state.group(&request.group).ok_or_else(|| group_not_found(&request.group))?;
    // Reject a topic that has moved to another broker group. Consumers now receive from that group,
    // so a reset here would not redeliver anything.
    let topic = state.topic(&request.topic).filter(|topic| topic.is_local());
    let topic = topic.ok_or_else(|| topic_not_found(&request.topic))?;
    let ids = GroupTopic::new(group.id(), topic.id());
    let consumer_state = state.consumer_states.get(&ids);
    let source = match &request.to {
        Some(To::SourceGroup(name)) => Some(source_state(&state, name, topic)?),
        _ => None,
    };
    let cursor = |(queue_id, queue): (QueueId, Queue)| {
        let existing = consumer_state.and_then(|existing| existing.cursor(queue_id));
        Cursor {
            queue_id,
            queue,
            // A group that never received from the topic has no cursor there yet.
            from_offset: existing.map_or(queue.min, |existing| existing.next_offset),
            inflight_count: existing.map_or(0, QueueCursor::unconsumed_count),
            source_offset: source
                .and_then(|source| source.cursor(queue_id))
                .map_or(queue.min, QueueCursor::commit_offset),
        }
    };
    let queues = lite::select_queues(topic, &request.lite_topic, request.queue_id.map(QueueId))?;
    Ok((ids, queues.into_iter().map(cursor).collect()))
}

/// Returns the progress in `topic` of the consumer group whose offsets are copied.
fn source_state<'a>(
    state: &'a State,
    name: &str,
    topic: &Topic,
) -> Result<&'a ConsumerState, Status> {
    let group = state.group(name).ok_or_else(|| group_not_found(name))?;
    state.consumer_states.get(&GroupTopic::new(group.id(), topic.id())).ok_or_else(|| {
        let topic = &topic.record.name;
        Status::not_found(format!("consumer group {name} has no offsets to copy in topic {topic}"))
    })
}

fn resolve_target(
    node: &Node,
    topic_id: TopicId,
    cursor: &Cursor,
    to: &To,
) -> Result<wire::ResetQueue, Status> {
    let Cursor { queue_id, queue, from_offset, inflight_count, source_offset } = *cursor;
    let to_offset = match to {
        To::Offset(offset) => validate_offset(QueueOffset(*offset), queue_id, queue)?,
        To::SourceGroup(_) => source_offset.clamp(queue.min, queue.max),
        To::Position(start) => match Kind::try_from(start.kind) {
            Ok(Kind::Earliest) => queue.min,
            Ok(Kind::Latest) => queue.max,
            Ok(Kind::Timestamp) => {
                state::offset_at(node.raft.store(), topic_id, queue_id, queue, start.timestamp_ms)
            }
            Err(_) => {
                let text = format!("invalid position kind {}", start.kind);
                return Err(Status::invalid_argument(text));
            }
        },
    };
    Ok(wire::ResetQueue {
        queue_id: queue_id.get(),
        from_offset: from_offset.get(),
        to_offset: to_offset.get(),
        inflight_count,
        ..Default::default()
    })
}

fn validate_offset(
    offset: QueueOffset,
    queue_id: QueueId,
    queue: Queue,
) -> Result<QueueOffset, Status> {
    if (queue.min..=queue.max).contains(&offset) {
        Ok(offset)
    } else {
        Err(Status::out_of_range(format!(
            "offset {offset} is out of range: queue {queue_id} has offsets {} to {}; select one \
             queue with --queue, or specify a time",
            queue.min, queue.max
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::test_util::single_node_fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn reset_is_rejected_after_the_topic_has_moved() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let group = wire::CreateGroup { name: "g".to_owned(), ..Default::default() };
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            queue_count: 1,
            message_types: vec![wire::MessageType::Fifo.into()],
            ..Default::default()
        };
        for command in [Command::CreateGroup(group), Command::CreateTopic(topic)] {
            propose(&node, &command).await.unwrap();
        }
        let request = wire::ResetOffsetRequest {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            to: Some(To::Offset(0)),
            ..Default::default()
        };
        reset(&node, request.clone()).await.unwrap();
        let moved = wire::Drain { topic_id: 1, to_broker_group_id: 7, ..Default::default() };
        propose(&node, &Command::Drain(moved)).await.unwrap();
        let error = reset(&node, request).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::NotFound);
        raft.shutdown().await;
    }

    #[test]
    fn offset_must_be_within_the_queue_or_at_its_end() {
        let queue = Queue { min: QueueOffset(3), max: QueueOffset(7), ..Queue::default() };
        assert_eq!(validate_offset(QueueOffset(3), QueueId(0), queue).unwrap(), QueueOffset(3));
        assert_eq!(validate_offset(QueueOffset(7), QueueId(0), queue).unwrap(), QueueOffset(7));
        for offset in [2, 8].map(QueueOffset) {
            let status = validate_offset(offset, QueueId(5), queue).unwrap_err();
            assert_eq!(status.code(), tonic::Code::OutOfRange);
            assert!(status.message().contains("queue 5 has offsets 3 to 7"), "{status}");
        }
    }
}

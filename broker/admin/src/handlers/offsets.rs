//! Resets the offsets of a consumer group, or previews the reset.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::time::WallTime;
use raftmq_proto::{names, raftmq as wire};
use tonic::Status;

use super::counts::Counter;
use super::{group_not_found, lite, propose, retries, run_blocking, topic_not_found};
use raftmq_core::clients::notification::{Notification, Recipient};
use raftmq_core::consume::sent_back::EndedRetries;
use raftmq_core::node::Node;
use raftmq_state as state;
use raftmq_state::command::Command;
use raftmq_state::{Queue, QueueCursor};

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
    if request.execute && request.queue_id.is_none() && matches!(to, To::Position(_)) {
        retries::end_strays(node, Some(&request.group), &request.topic).await?;
    }
    let (ids, mut cursors) = current_cursors(node, &request)?;
    let mut ended = ended_retries(node, &request, &to);
    if let To::SourceGroup(name) = &to {
        read_source_offsets(node, name, (ids, &request.topic), &mut cursors).await?;
    }
    let queues = run_blocking(node, move |node| {
        let mut counter = Counter::new(node);
        let resolve = |cursor| resolve_target(node, ids, cursor, &to, &mut counter);
        let queues = cursors.iter().map(resolve).collect::<Result<Vec<_>, _>>()?;
        Ok((queues, counter.is_upper_bound))
    });
    let (queues, is_upper_bound) = queues.await?;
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
        let reset_at =
            node.state.read().consumer_states.get(&ids).map(|found| found.last_reset_index);
        ended = ended.zip(reset_at).map(|(ended, before)| EndedRetries { before, ..ended });
        node.count_skipped(ids, queues.iter().map(|queue| queue.skipped_count).sum());
    }
    let discarded_retry_count = match &ended {
        Some(ended) => retries::end(node, ended, executed).await?,
        None => 0,
    };
    let replayed_count = queues.iter().map(|queue| queue.replayed_count).sum();
    let skipped_count = queues.iter().map(|queue| queue.skipped_count).sum();
    Ok(wire::ResetOffsetResponse {
        executed,
        queues,
        replayed_count,
        skipped_count,
        discarded_retry_count,
        is_upper_bound,
        ..Default::default()
    })
}

/// Returns the retries of remoting consumers that a reset ends. A reset of the retry topic itself ends the
/// delayed ones only if it skips all others.
fn ended_retries(node: &Node, request: &wire::ResetOffsetRequest, to: &To) -> Option<EndedRetries> {
    let all = EndedRetries::of_topic(node, &request.group, &request.topic);
    if request.topic != names::retry_topic(&request.group) {
        return Some(EndedRetries { queue_id: request.queue_id.map(QueueId), ..all });
    }
    let skips_all = matches!(to, To::Position(start) if start.kind() == Kind::Latest);
    skips_all.then_some(EndedRetries { topic: None, ..all })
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
    let cursor = |(queue_id, queue): (QueueId, Queue)| {
        let existing = consumer_state.and_then(|existing| existing.cursor(queue_id));
        Cursor {
            queue_id,
            queue,
            // A group that never received from the topic has no cursor there yet.
            from_offset: existing.map_or(queue.min, |existing| existing.next_offset),
            inflight_count: existing.map_or(0, QueueCursor::unconsumed_count),
            source_offset: queue.min,
        }
    };
    let queues = lite::select_queues(topic, &request.lite_topic, request.queue_id.map(QueueId))?;
    Ok((ids, queues.into_iter().map(cursor).collect()))
}

/// Sets the `source_offset` of `cursors` to the committed offsets of the consumer group `name`. If
/// that group has started only in other broker groups, its start position applies, as for its lag.
async fn read_source_offsets(
    node: &Node,
    name: &str,
    (target, topic): (GroupTopic, &str),
    cursors: &mut [Cursor],
) -> Result<(), Status> {
    let ids = {
        let state = node.state.read();
        let group = state.group(name).ok_or_else(|| group_not_found(name))?;
        let ids = GroupTopic::new(group.id(), target.topic);
        if let Some(source) = state.consumer_states.get(&ids) {
            for cursor in cursors {
                let found = source.cursor(cursor.queue_id);
                cursor.source_offset = found.map_or(cursor.queue.min, QueueCursor::commit_offset);
            }
            return Ok(());
        }
        ids
    };
    node.refresh_remote_consumers().await;
    if node.unstarted_ids(|other| *other == ids).is_empty() {
        let text = format!("consumer group {name} has no offsets to copy in topic {topic}");
        return Err(Status::not_found(text));
    }
    let starts = run_blocking(node, move |node| Ok(node.start_cursors(ids))).await?;
    let starts: BTreeMap<_, _> =
        starts.into_iter().flatten().map(|(id, _, start)| (id, start.next_offset)).collect();
    for cursor in cursors {
        cursor.source_offset = starts.get(&cursor.queue_id).copied().unwrap_or(cursor.queue.min);
    }
    Ok(())
}

fn resolve_target(
    node: &Node,
    ids: GroupTopic,
    cursor: &Cursor,
    to: &To,
    counter: &mut Counter<'_>,
) -> Result<wire::ResetQueue, Status> {
    let Cursor { queue_id, queue, from_offset, inflight_count, source_offset } = *cursor;
    let to_offset = match to {
        To::Offset(offset) => validate_offset(QueueOffset(*offset), queue_id, queue)?,
        To::SourceGroup(_) => source_offset.clamp(queue.min, queue.max),
        To::Position(start) => match Kind::try_from(start.kind) {
            Ok(Kind::Earliest) => queue.min,
            Ok(Kind::Latest) => queue.max,
            Ok(Kind::Timestamp) => state::offset_at(
                node.raft.store(),
                ids.topic,
                queue_id,
                queue,
                node.to_log(WallTime(start.timestamp_ms)),
            ),
            Err(_) => {
                let text = format!("invalid position kind {}", start.kind);
                return Err(Status::invalid_argument(text));
            }
        },
    };
    let skipped_count = if to_offset >= from_offset {
        counter.count(ids, queue_id, from_offset..to_offset) + inflight_count
    } else {
        unconsumed_before(node, ids, queue_id, to_offset)
    };
    Ok(wire::ResetQueue {
        queue_id: queue_id.get(),
        from_offset: from_offset.get(),
        to_offset: to_offset.get(),
        inflight_count,
        skipped_count,
        replayed_count: counter.count(ids, queue_id, to_offset..from_offset),
        ..Default::default()
    })
}

/// Counts the in-flight, deferred and blocked messages before `offset`. It blocks.
fn unconsumed_before(node: &Node, ids: GroupTopic, queue_id: QueueId, offset: QueueOffset) -> u64 {
    let delivered_count = {
        let state = node.state.read();
        let cursor = state.consumer_states.get(&ids).and_then(|consumer| consumer.cursor(queue_id));
        cursor.map_or(0, |cursor| {
            cursor.inflight.range(..offset).count() as u64 + cursor.skipped.count_before(offset)
        })
    };
    let mut retry_count = 0;
    state::waiting_retries(node.raft.store(), ids, queue_id, QueueOffset(0)..offset, |_, _| {
        retry_count += 1;
        true
    });
    delivered_count
        + retry_count
        + state::count_blocked_before(node.raft.store(), ids, queue_id, offset)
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
    use raftmq_core::node::test_util::single_node_fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn reset_is_rejected_after_the_topic_has_moved() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let group = wire::CreateGroup { name: "g".to_owned(), ..Default::default() };
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            queue_count: 1,
            settings: Some(wire::TopicSettings {
                message_types: vec![wire::MessageType::Fifo.into()],
                ..Default::default()
            }),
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
        let definition =
            wire::TopicDefinition { moves: vec![Default::default()], ..Default::default() };
        let entry = raftmq_catalog::new_entry(
            &node,
            "t",
            wire::catalog_entry::Definition::Topic(definition),
        );
        let plan = wire::UpdateCatalog {
            replaces: node.catalog().version,
            entries: vec![entry],
            ..Default::default()
        };
        propose(&node, &Command::UpdateCatalog(plan.into())).await.unwrap();
        for phase in [wire::MovePhase::Fenced, wire::MovePhase::Readable] {
            let export = wire::ExportTopic {
                topic: "t".to_owned(),
                phase: phase.into(),
                ..Default::default()
            };
            propose(&node, &Command::ExportTopic(export)).await.unwrap();
        }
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

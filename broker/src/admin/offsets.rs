//! Resets the offsets of a consumer group, or previews the reset in a dry run.

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use tonic::Status;

use super::change;
use super::lite;
use super::no_group;
use super::no_topic;
use super::reading;
use crate::node::Node;
use crate::node::notices::Notice;
use crate::node::notices::Recipient;
use crate::state;
use crate::state::Progress;
use crate::state::Queue;
use crate::state::command::Command;

/// A consumer group's position in one queue before the reset.
struct Cursor {
    queue_id: u32,
    queue: Queue,
    from_offset: u64,
    inflight_count: u64,
}

pub(crate) async fn reset(
    node: &Node,
    request: wire::ResetOffsetRequest,
) -> Result<wire::ResetOffsetResponse, Status> {
    let Some(to) = request.to else {
        return Err(Status::invalid_argument(
            "no reset target; specify an offset, a time, or the beginning or end of the queue",
        ));
    };
    let (group_id, topic_id, cursors) = cursors(node, &request)?;
    let queues = reading(node, move |node| {
        cursors.into_iter().map(|cursor| target(node, topic_id, &cursor, &to)).collect()
    });
    let queues: Vec<wire::ResetQueue> = queues.await?;
    if !request.dry_run {
        let target = |queue: &wire::ResetQueue| wire::QueueOffset {
            queue_id: queue.queue_id,
            offset: queue.to_offset,
        };
        let targets = queues.iter().map(target).collect();
        let reset = wire::SetOffsets { group_id, topic_id, queues: targets };
        // Discard offset commits buffered from pulls, which would be applied after the reset.
        node.commits.take((group_id, topic_id));
        change(node, &Command::SetOffsets(reset)).await?;
        tell_members(node, &request, &queues).await;
    }
    Ok(wire::ResetOffsetResponse { queues })
}

/// Notifies remoting consumers of the reset. They track offsets locally and would otherwise commit
/// the old ones again. They are notified even if no cursor moved, because they may have read ahead
/// without committing.
async fn tell_members(
    node: &Node,
    request: &wire::ResetOffsetRequest,
    queues: &[wire::ResetQueue],
) {
    // An error means that leadership has changed. Still notify the members known to this node.
    let _ = node.until_introduced().await;
    // Pop consumers need no notification, because the broker tracks their position.
    if !node.clients.is_divided(&request.group) {
        return;
    }
    let notice = &Notice::OffsetsReset {
        group: request.group.clone(),
        topic: request.topic.clone(),
        offsets: queues.iter().map(|it| (it.queue_id, it.to_offset)).collect(),
    };
    let members = node.clients.members(&request.group).into_iter();
    let told = members.map(|client_id| async move {
        node.notify(&Recipient::Client(client_id), notice).await;
    });
    futures::future::join_all(told).await;
}

/// Returns the consumer group ID, the topic ID and the cursors of the selected queues.
fn cursors(
    node: &Node,
    request: &wire::ResetOffsetRequest,
) -> Result<(u32, u32, Vec<Cursor>), Status> {
    let state = node.state.read();
    let group = state.group(&request.group).ok_or_else(|| no_group(&request.group))?;
    // Reject a topic that has moved to another broker group: the messages left here would never be
    // redelivered.
    let topic = state.topic(&request.topic).filter(|topic| topic.is_here());
    let topic = topic.ok_or_else(|| no_topic(&request.topic))?;
    let ids = (group.id, topic.record.id);
    let consumption = state.consumptions.get(&ids);
    let cursor = |(queue_id, queue): (u32, Queue)| {
        let own = consumption.and_then(|own| own.progress(queue_id));
        Cursor {
            queue_id,
            queue,
            // A group that never received from the topic has no cursor there yet.
            from_offset: own.map_or(queue.min, |own| own.next_offset),
            inflight_count: own.map_or(0, Progress::unconsumed_count),
        }
    };
    let queues = lite::queues(topic, &request.lite_topic, request.queue_id)?;
    Ok((ids.0, ids.1, queues.into_iter().map(cursor).collect()))
}

fn target(
    node: &Node,
    topic_id: u32,
    cursor: &Cursor,
    to: &To,
) -> Result<wire::ResetQueue, Status> {
    let Cursor { queue_id, queue, from_offset, inflight_count } = *cursor;
    let to_offset = match to {
        To::Offset(offset) => within(*offset, queue_id, queue)?,
        To::Position(start) => match Kind::try_from(start.kind) {
            Ok(Kind::First) => queue.min,
            Ok(Kind::Last) => queue.max,
            Ok(Kind::Timestamp) => {
                state::offset_at(node.raft.store(), topic_id, queue_id, queue, start.timestamp_ms)
            }
            Err(_) => {
                let text = format!("invalid position kind {}", start.kind);
                return Err(Status::invalid_argument(text));
            }
        },
    };
    Ok(wire::ResetQueue { queue_id, from_offset, to_offset, inflight_count })
}

fn within(offset: u64, queue_id: u32, queue: Queue) -> Result<u64, Status> {
    match (queue.min..=queue.max).contains(&offset) {
        true => Ok(offset),
        false => Err(Status::out_of_range(format!(
            "offset {offset} is out of range: queue {queue_id} has offsets {} to {}; select one \
             queue with --queue, or specify a time",
            queue.min, queue.max
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::assemble_alone;

    #[tokio::test(flavor = "multi_thread")]
    async fn consumers_do_not_go_back_to_where_a_topic_has_moved_from() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let group = wire::CreateGroup { name: "g".to_owned(), ..Default::default() };
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            queue_count: 1,
            message_types: vec![wire::MessageType::Fifo.into()],
            ..Default::default()
        };
        for command in [Command::CreateGroup(group), Command::CreateTopic(topic)] {
            change(&node, &command).await.unwrap();
        }
        let request = wire::ResetOffsetRequest {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            to: Some(To::Offset(0)),
            dry_run: true,
            ..Default::default()
        };
        reset(&node, request.clone()).await.unwrap();
        let moved = wire::Drain { topic_id: 1, to_broker_group_id: 7, ..Default::default() };
        change(&node, &Command::Drain(moved)).await.unwrap();
        let refused = reset(&node, request).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::NotFound);
        raft.shutdown().await;
    }

    #[test]
    fn an_offset_lies_in_the_queue_or_at_its_end() {
        let queue = Queue { min: 3, max: 7, ..Queue::default() };
        assert_eq!(within(3, 0, queue).unwrap(), 3);
        assert_eq!(within(7, 0, queue).unwrap(), 7);
        for offset in [2, 8] {
            let status = within(offset, 5, queue).unwrap_err();
            assert_eq!(status.code(), tonic::Code::OutOfRange);
            assert!(status.message().contains("queue 5 has offsets 3 to 7"), "{status}");
        }
    }
}

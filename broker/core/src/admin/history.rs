//! Reconstructs the history of one message from the commit log.
//!
//! The broker writes no separate trace while messages flow. A query therefore scans the log from
//! the entry that enqueued the message to the last applied entry, subject to size and time limits.

use std::time::{Duration, Instant};

use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::history_event::Kind;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::commit_log::ReadError;
use raftmq_raft_store::commit_log::format::FrameKind;
use tokio::sync::Semaphore;
use tonic::Status;

use super::{data_loss, find, find_topic, run_blocking};
use crate::log::history::{History, Names, QueuePosition};
use crate::node::Node;
use crate::peers::PEER_MESSAGE_BYTES_MAX;
use raftmq_state as state;
use raftmq_state::command::{Command, SEND, Visibility};
use raftmq_state::{IndexEntry, command};

/// The maximum number of log entries to scan for one history.
const ENTRIES_MAX: u64 = 2_000_000;
/// The maximum number of log bytes to scan for one history.
const BYTES_MAX: u64 = 2 << 30;
/// The maximum duration of a scan. It is below the admin client's default timeout of 10 s, so that
/// the client still receives a partial history.
const SCAN_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of bytes to read from the log at a time.
const CHUNK_BYTES: usize = 4 << 20;

/// Limits concurrent scans, because each keeps a CPU core and the disk busy.
static SCAN_PERMITS: Semaphore = Semaphore::const_new(2);

pub async fn history(
    node: &Node,
    request: wire::MessageHistoryRequest,
) -> Result<wire::MessageHistoryResponse, Status> {
    let topic_id = find_topic(&node.state.read(), &request.topic)?.id();
    let names = Names::from_state(&node.state);
    let Ok(permit) = SCAN_PERMITS.try_acquire() else {
        let text = "too many concurrent message history queries on this node; retry later";
        return Err(Status::resource_exhausted(text));
    };
    let read = move |node: &Node| {
        // Hold the permit until the scan ends, even if the request is cancelled.
        // A chunk holds at least one log entry, which can be as large as a forwarded request.
        let _permits = (permit, node.memory.working_permit(PEER_MESSAGE_BYTES_MAX));
        read(node, topic_id, names, &request)
    };
    run_blocking(node, read).await
}

fn read(
    node: &Node,
    topic_id: TopicId,
    names: Names,
    request: &wire::MessageHistoryRequest,
) -> Result<wire::MessageHistoryResponse, Status> {
    let (queue_id, offset) = (request.queue_id(), request.offset());
    let Some(entry) = state::index_entry(node.raft.store(), topic_id, queue_id, offset) else {
        let text =
            format!("no message at offset {offset} in queue {queue_id} of {}", request.topic);
        return Err(Status::not_found(text));
    };
    let position = QueuePosition { topic_id, queue_id, offset, entry };
    let message_id = node.read(&entry).map_err(data_loss)?.into_message().message_id;
    let send_info = find_send(node, &names, &position)?;
    let mut positions = find::copies(node, (topic_id, queue_id, offset), &entry);
    positions.push(position);
    if let Some(position) = &send_info.position
        && !positions.iter().any(|known| known.is_same_position(position))
    {
        positions.push(*position);
    }
    let from =
        positions.iter().map(|position| position.entry.enqueued_index()).min().unwrap_or_default();
    let mut history = History::new(names, message_id.as_bytes(), positions);
    history.push_initial_event(send_info.event);
    scan(node, from, history)
}

/// The original send of a message.
struct SendInfo {
    event: wire::HistoryEvent,
    /// The queue position that the send created, if it created one and it still exists.
    position: Option<QueuePosition>,
}

/// Finds the send command that stored a message, following its record back through any relocations
/// (copies to the tail of the log).
fn find_send(node: &Node, names: &Names, position: &QueuePosition) -> Result<SendInfo, Status> {
    let mut location = (position.entry.log_index, position.entry.offset);
    let mut event = wire::HistoryEvent { kind: Kind::Stored.into(), ..Default::default() };
    loop {
        event.log_index = location.0.get();
        let Some((time_ms, commands)) = commands_at(node, location.0)? else {
            return Ok(SendInfo { event, position: None });
        };
        let mut relocated_from = None;
        for command in commands {
            match command {
                Command::Send(send) => {
                    let Some(message) =
                        send.messages.iter().find(|message| message.record_offset == location.1)
                    else {
                        continue;
                    };
                    let position = original_position(node, send.topic_id, location, position);
                    event.time_ms = time_ms;
                    event.place = Some(match &position {
                        Some(position) => names.position(position),
                        None => wire::MessagePlace {
                            topic: names.topic(send.topic_id),
                            queue_id: message.queue_id.get(),
                            offset: state::NO_OFFSET.get(),
                        },
                    });
                    match message.visibility {
                        Visibility::Immediate | Visibility::Compacted { .. } => (),
                        Visibility::Delayed(due_ms) => event.until_ms = due_ms,
                        Visibility::OnCommit(_) => event.half = true,
                    }
                    return Ok(SendInfo { event, position });
                }
                Command::Relocate(relocate) => {
                    let relocated =
                        relocate.records.iter().find(|record| record.record_offset == location.1);
                    relocated_from = relocated_from.or(relocated.map(|record| record.timer));
                }
                _ => (),
            }
        }
        let Some(timer) = relocated_from.filter(|timer| LogIndex(timer.log_index) < location.0)
        else {
            return Err(Status::internal(format!("message not found in log entry {}", location.0)));
        };
        location = (LogIndex(timer.log_index), timer.offset);
    }
}

/// Returns the queue position that the send created, or `None` if it created none or the position
/// no longer exists. This is `known` itself, unless a later log entry enqueued `known`, as for a
/// dead letter. The queues of the topic are then searched for the send's record.
fn original_position(
    node: &Node,
    topic_id: TopicId,
    (log_index, record_offset): (LogIndex, u32),
    known: &QueuePosition,
) -> Option<QueuePosition> {
    if known.entry.requeued_index.is_none() {
        return Some(*known);
    }
    let queues = node.state.read().topics.get(&topic_id)?.queues.clone();
    let store = node.raft.store();
    let is_reached = |entry: &IndexEntry| entry.enqueued_index() >= log_index;
    QueueId::all().zip(queues).find_map(|(queue_id, queue)| {
        let first = |from, to| state::first_index_entry(store, topic_id, queue_id, from, to);
        let from = state::search_queue(queue, first, is_reached);
        let mut found = None;
        state::index_entries(store, topic_id, queue_id, from, queue.max, |offset, entry| {
            if entry.enqueued_index() > log_index {
                return false;
            }
            if entry.requeued_index.is_none() && entry.offset == record_offset {
                found = Some(QueuePosition { topic_id, queue_id, offset, entry });
            }
            found.is_none()
        });
        found
    })
}

/// Returns the timestamp and the commands of a log entry, or `None` if the entry is no longer in
/// the log.
fn commands_at(node: &Node, log_index: LogIndex) -> Result<Option<(u64, Vec<Command>)>, Status> {
    let frames = match node.raft.read_entries(log_index.get()..log_index.get() + 1, 1) {
        Ok(frames) => frames,
        Err(ReadError::Absent { .. }) => return Ok(None),
        Err(error) => return Err(data_loss(error)),
    };
    let decoded = frames.first().map(|(frame, _)| command::decode_entry(&frame.body));
    decoded.transpose().map_err(data_loss)
}

/// Feeds the log entries from `from` to the last applied entry into `history`. Marks the response
/// as truncated if the scan stops early.
fn scan(
    node: &Node,
    from: LogIndex,
    mut history: History,
) -> Result<wire::MessageHistoryResponse, Status> {
    let started = Instant::now();
    let end = node.raft.applied().position.map_or(0, |position| position.index + 1);
    let mut response = wire::MessageHistoryResponse::default();
    let mut next = from.get();
    while next < end {
        response.cut = response.read_entries >= ENTRIES_MAX
            || response.read_bytes >= BYTES_MAX
            || started.elapsed() >= SCAN_TIMEOUT
            || history.is_full();
        if response.cut {
            break;
        }
        let frames = node.raft.read_entries(next..end, CHUNK_BYTES).map_err(data_loss)?;
        if frames.is_empty() {
            // A snapshot installation or retention has removed the entries during the scan.
            response.cut = true;
            break;
        }
        for (frame, raw) in frames {
            next = frame.index + 1;
            response.read_entries += 1;
            response.read_bytes += raw.len() as u64;
            if frame.kind != FrameKind::Normal {
                continue;
            }
            let (time_ms, commands) =
                command::decode_entry_filtered(&frame.body, |kind| kind != SEND)
                    .map_err(data_loss)?;
            response.read_until_ms = response.read_until_ms.max(time_ms);
            history.replay_entry(LogIndex(frame.index), time_ms, &commands);
        }
    }
    response.events = history.into_events();
    Ok(response)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::node::test_util::{
        occupy_blocking_thread, single_node_fixture, with_one_blocking_thread,
    };

    /// If cancellation released the permit, retries could start ever more concurrent scans.
    #[test]
    fn cancelled_request_holds_its_permit_until_the_scan_ends() {
        with_one_blocking_thread(async {
            let (node, raft, _directory) = single_node_fixture().await;
            node.wait_for_leadership().await;
            let topic =
                wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
            node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
            let busy = occupy_blocking_thread();
            let request =
                wire::MessageHistoryRequest { topic: "t".to_owned(), ..Default::default() };
            assert!(history(&node, request).now_or_never().is_none());
            assert_eq!(SCAN_PERMITS.available_permits(), 1);
            busy.release().await;
            raft.shutdown().await;
        });
    }
}

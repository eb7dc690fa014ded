//! Keeps moved messages from making `retention_size` delete messages, which may be unconsumed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmq_core::node::Node;
use raftmq_core::request::RequestError;
use raftmq_proto::raftmq::{self as wire, MovePhase};

/// The capacity that stays free for entry headers and for the commands that end a move.
const MARGIN_BYTES: u64 = 64 << 10;

/// The bytes that this leader has accepted, and that its log may not contain yet.
#[derive(Default)]
struct Expected {
    inflight_bytes: AtomicU64,
    /// The topic and its size for each started move, by the ID of the move.
    moves: tokio::sync::Mutex<BTreeMap<u64, (String, u64)>>,
}

/// Counts a batch against the limit until it is dropped.
pub(super) struct Reservation {
    expected: Arc<Expected>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.expected.inflight_bytes.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// Fails unless a command of `bytes` fits, together with the other batches in flight.
pub(super) async fn reserve(node: &Node, bytes: usize) -> Result<Reservation, RequestError> {
    let bytes = bytes as u64;
    let expected = node.extension::<Expected>();
    let other_bytes = expected.inflight_bytes.fetch_add(bytes, Ordering::SeqCst);
    let reservation = Reservation { expected, bytes };
    check(node, other_bytes + bytes).await?;
    Ok(reservation)
}

/// Fails unless a topic fits, together with the topics that may still send urgent batches.
pub(super) async fn admit_move(
    node: &Node,
    step: &wire::ImportTopic,
    topic_bytes: u64,
) -> Result<(), RequestError> {
    if topic_bytes == 0 {
        return Ok(());
    }
    let expected = node.extension::<Expected>();
    let mut moves = expected.moves.lock().await;
    moves.retain(|id, (topic, _)| *id != step.move_id && is_arriving(node, topic, *id));
    let incoming_bytes =
        moves.values().map(|(_, bytes)| *bytes).fold(topic_bytes, u64::saturating_add);
    check(node, incoming_bytes).await?;
    moves.insert(step.move_id, (step.topic.clone(), topic_bytes));
    Ok(())
}

fn is_arriving(node: &Node, topic: &str, move_id: u64) -> bool {
    let state = node.state.read();
    state.catalog.running_move(topic).is_some_and(|running| running.id == move_id)
        && state.moves.import(topic).is_none_or(|import| import.phase() < MovePhase::Readable)
}

async fn check(node: &Node, incoming_bytes: u64) -> Result<(), RequestError> {
    let limit = node.settings().retention_bytes();
    if limit == 0 {
        return Ok(());
    }
    let remote = node.raft.query_state(|store| store.manifest().remote_segments()).await;
    let log_bytes =
        node.raft.log().disk_bytes() + remote.iter().map(|segment| segment.bytes).sum::<u64>();
    let needed_bytes = incoming_bytes.saturating_add(MARGIN_BYTES);
    if needed_bytes > limit.saturating_sub(log_bytes) {
        return Err(RequestError::Unavailable(format!(
            "its log has {log_bytes} bytes, so {needed_bytes} more would exceed the \
             retention_size of {limit} bytes and delete its oldest messages; raise the limit with \
             `raftmq config set retention_size SIZE`"
        )));
    }
    Ok(())
}

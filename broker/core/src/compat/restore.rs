//! Finds the consumers whose own offsets may come from the log that a restore or a recovery has abandoned.
//!
//! The restore resets the offsets that the broker stores. A broadcasting consumer has none there, and its requests
//! do not show which log its offset belongs to. In doubt, it gets the messages since the restore once more.

use raftmq_proto::ids::QueueOffset;
use raftmq_raft_store::state::StateStore;
use raftmq_state::{self as state, Restore};

use super::reader::{GroupPosition, Reader};
use crate::node::Node;
use crate::request::queue::ResolvedQueue;

/// The time after the first send to a restored broker group in which any new connection may have an outdated
/// offset. It also bounds the messages that a consumer receives twice when it reconnects.
const WINDOW_MS: u64 = 3_600_000;

/// Returns the last restore, if consumers from before it may still be reconnecting.
pub(crate) fn recent(node: &Node) -> Option<Restore> {
    let restore = node.state.read().restore?;
    let is_recent = |resumed_at| node.age_ms(resumed_at, node.log_time()) < WINDOW_MS;
    restore.resumed_at.is_none_or(is_recent).then_some(restore)
}

/// Returns whether no consumer of the group has pulled from its restored offset yet.
pub(crate) fn is_pending(node: &Node, position: &GroupPosition) -> bool {
    let is_restore = |index| node.state.read().restore.is_some_and(|last| last.index == index);
    position.pending_reset().is_some_and(is_restore)
}

/// Returns whether a consumer without a [`Reader`] would skip messages at `offset`, because it has missed a restore.
pub(crate) fn is_unnoticed(node: &Node, position: &GroupPosition, offset: i64) -> bool {
    offset > position.resume_offset().get() as i64 && is_pending(node, position)
}

/// Returns the restore that `offset` may predate.
pub(crate) fn suspected(
    node: &Node,
    reader: Option<Reader>,
    position: &GroupPosition,
    (found, offset): (&ResolvedQueue, i64),
) -> Option<Restore> {
    if reader != Some(Reader::default()) || position.has_offset() {
        return None;
    }
    if offset > found.queue.max.get() as i64 { node.state.read().restore } else { recent(node) }
}

/// Returns the end that the queue had at the restore, if `offset` is beyond it and may predate the restore.
pub(crate) async fn exceeded_end(
    node: &Node,
    reader: Option<Reader>,
    position: &GroupPosition,
    (found, offset): (&ResolvedQueue, i64),
) -> Option<QueueOffset> {
    let restore = suspected(node, reader, position, (found, offset))?;
    let ResolvedQueue { topic_id, queue_id, queue } = *found;
    let search = move |store: &StateStore| {
        let first = |from, to| state::first_index_entry(store, topic_id, queue_id, from, to);
        state::search_queue(queue, first, |entry| entry.enqueued_index() > restore.index)
    };
    let end = Box::pin(node.raft.query_state(search)).await;
    (offset > end.get() as i64).then_some(end)
}

//! The send ID of a message that a remoting consumer has sent back for a retry. It encodes the
//! position of the original, so that the message history can follow the copy.

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_raft_store::LogIndex;

/// Returns the deduplication ID of the copy that is stored when a pull consumer sends back the
/// message at a position. It is also the only link from the copy to that message.
pub fn sent_back_id(
    (topic_id, queue_id, offset): (TopicId, QueueId, QueueOffset),
    reset_at: LogIndex,
) -> String {
    format!("{topic_id}-{queue_id}-{offset}-{reset_at}")
}

/// Returns the position in an ID that [`sent_back_id`] has created.
pub fn sent_back_from(id: &[u8]) -> Option<(TopicId, QueueId, QueueOffset)> {
    let mut parts = str::from_utf8(id).ok()?.split('-');
    let topic_id = parts.next()?.parse().ok()?;
    let queue_id = parts.next()?.parse().ok()?;
    Some((TopicId(topic_id), QueueId(queue_id), QueueOffset(parts.next()?.parse().ok()?)))
}

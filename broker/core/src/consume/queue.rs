//! Resolves the queue that a pull or offset request names.

use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_state::{Queue, State};

use crate::node::Node;
use crate::request::RequestError;

/// A queue that was resolved from its topic name and queue id.
pub(super) struct ResolvedQueue {
    pub(super) topic_id: TopicId,
    pub(super) queue_id: QueueId,
    pub(super) queue: Queue,
}

pub(super) fn find_queue(
    node: &Node,
    topic: &str,
    queue_id: i64,
) -> Result<ResolvedQueue, RequestError> {
    resolve_queue(&node.state.read(), topic, queue_id)
}

/// Like [`find_queue`], for a caller that holds the state lock.
pub(super) fn resolve_queue(
    state: &State,
    topic: &str,
    queue_id: i64,
) -> Result<ResolvedQueue, RequestError> {
    let found = state.topic(topic).ok_or_else(|| RequestError::TopicNotFound(topic.to_owned()))?;
    let queue = usize::try_from(queue_id).ok().and_then(|id| found.queues.get(id)).copied();
    let queue = queue.ok_or_else(|| {
        let last = found.queues.len().saturating_sub(1);
        RequestError::NoQueue { topic: topic.to_owned(), queue_id, last }
    })?;
    Ok(ResolvedQueue { topic_id: found.record.id(), queue_id: QueueId(queue_id as u32), queue })
}

//! Resolves the queue and the consumer state that a pull or offset request names.

use raftmq_proto::ids::{GroupTopic, QueueId, TopicId};
use raftmq_state::{ConsumerState, Queue, State};

use crate::error::RequestError;
use crate::node::Node;

/// A queue that was resolved from its topic name and queue id.
pub(crate) struct ResolvedQueue {
    pub(crate) topic_id: TopicId,
    pub(crate) queue_id: QueueId,
    pub(crate) queue: Queue,
}

pub(crate) fn find_queue(
    node: &Node,
    topic: &str,
    queue_id: i64,
) -> Result<ResolvedQueue, RequestError> {
    resolve_queue(&node.state.read(), topic, queue_id)
}

/// Like [`find_queue`], for a caller that holds the state lock.
pub(crate) fn resolve_queue(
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

/// Returns a consumer group's progress in a topic, if it has consumed from the topic.
pub(crate) fn find_consumer<'a>(
    state: &'a State,
    group: &str,
    topic: &str,
) -> Option<&'a ConsumerState> {
    state.consumer_states.get(&GroupTopic::new(state.group(group)?.id(), state.topic(topic)?.id()))
}

//! The offset at which a remoting consumer starts in a queue for which it has none.
//!
//! A consumer that starts "at the end" learns of a queue up to 50 s after the queue was created,
//! and would skip everything sent until then. RocketMQ prevents this by starting at offset 0 while
//! the first message of the queue is in the page cache (`ConsumerManageProcessor`), and
//! applications rely on that. RaftMQ does so while the queue is *young*, which means that it still
//! has its first message and that this message was stored less than an hour ago. If that message is a
//! copy from `raftmq migrate`, the offset and the creation time of its original count.
//!
//! A group that already consumes the topic in another broker group may have been stopped while this one got its
//! queues. It starts at the first message if that is newer than the group.
//!
//! A broadcasting consumer stores its offsets by broker name, so it has none for a queue that has
//! moved. If its consumer group is older than the move, it starts at the oldest message instead of skipping
//! its backlog. It also does so in a queue whose first message is newer than its subscription.

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::state::StateStore;
use raftmq_state as state;
use raftmq_state::catalog::Kind;
use raftmq_state::{IndexEntry, Queue};
use serde::{Deserialize, Serialize};

use super::copy_send_id;
use crate::clients::ConsumeFrom;
use crate::node::Node;
use crate::request::queue::{ResolvedQueue, find_queue};
use crate::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};

/// The age of its first message up to which a queue is young.
const YOUNG_QUEUE_MS: u64 = 3_600_000;

/// Returns whether a queue has moved here at the log time `since` or later.
fn has_moved_since(origins: &[wire::QueueOrigin], queue_id: QueueId, since: LogTime) -> bool {
    origins
        .iter()
        .any(|origin| origin.first_queue <= queue_id.get() && origin.arrived_ms >= since.get())
}

/// Returns the index entry of the message at offset 0, if the queue still has it.
fn first_entry(
    store: &StateStore,
    topic_id: TopicId,
    (queue_id, queue): (QueueId, Queue),
) -> Option<IndexEntry> {
    if queue.min > QueueOffset(0) {
        return None;
    }
    Some(state::first_index_entry(store, topic_id, queue_id, queue.min, queue.max)?.1)
}

/// Returns the time at which the queue with the message `first` began, or `None` if it is the copy of a queue
/// that had lost its first message.
async fn began_at(node: &Node, first: IndexEntry) -> Option<LogTime> {
    let message = node.read_one(&first).await.ok().map(|record| record.to_message());
    let Some(copy) = message.filter(|sent| copy_send_id(sent) == Some(sent.send_id)) else {
        return Some(first.stored_at);
    };
    let was_first = copy.properties[names::COPY_OF].split(' ').all(|origin| origin.ends_with(":0"));
    let born_at = copy.born_ms.map(|born_ms| node.to_log(WallTime(born_ms)));
    was_first.then(|| born_at.map_or(first.stored_at, |at| at.min(first.stored_at)))
}

/// Returns whether a queue whose first message has the time `first` is young at `now`, or is newer than a group
/// that has started elsewhere.
fn is_new(first: LogTime, now: LogTime, started_group_created_at: Option<LogTime>) -> bool {
    now.ms_since(first) < YOUNG_QUEUE_MS || started_group_created_at.is_some_and(|at| at <= first)
}

/// Returns for each of `queues` whether a group without an offset reads it from its oldest message,
/// whichever position the client would choose. `start` is that position, if it is known.
pub(crate) async fn starts_at_first(
    node: &Node,
    ids: GroupTopic,
    start: Option<ConsumeFrom>,
    queues: Vec<(QueueId, Queue)>,
) -> Vec<bool> {
    let (is_all_new, is_newer_topic, is_spread, group_created_at, now) = {
        let state = node.state.read();
        let found = state.topics.get(&ids.topic).zip(state.groups.get(&ids.group));
        let Some((topic, group)) = found else { return vec![false; queues.len()] };
        let name = &topic.record.name;
        if name.starts_with(names::RETRY_PREFIX) {
            return vec![true; queues.len()];
        }
        let is_all_new = state.has_consumed_deleted(ids.group, name);
        let is_spread =
            state.catalog.get(Kind::Topic, name).is_some_and(|entry| entry.placement.len() > 1);
        let is_newer_topic = topic.record.created_ms >= group.created_ms;
        (is_all_new, is_newer_topic, is_spread, LogTime(group.created_ms), node.log_time())
    };
    // An explicit start time takes precedence, unlike in RocketMQ.
    if start == Some(ConsumeFrom::Timestamp) {
        return vec![false; queues.len()];
    }
    if is_spread {
        node.refresh_remote_consumers().await;
    }
    let has_started_elsewhere = is_spread && !node.unstarted_ids(|other| *other == ids).is_empty();
    let is_new = move |first| is_new(first, now, has_started_elsewhere.then_some(group_created_at));
    if is_all_new {
        return vec![true; queues.len()];
    }
    let look_up = move |store: &StateStore| -> Vec<_> {
        queues.into_iter().map(|queue| (queue.1, first_entry(store, ids.topic, queue))).collect()
    };
    let mut starts = Vec::new();
    for (queue, first) in node.raft.query_state(look_up).await {
        starts.push(match first.filter(|first| is_new(first.stored_at)) {
            Some(first) => began_at(node, first).await.is_some_and(is_new),
            // A message could arrive in an empty queue before the client has asked for its end.
            None => is_newer_topic && queue.max == QueueOffset(0),
        });
    }
    starts
}

/// The reason why a broadcasting consumer may have to read a queue from its oldest message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum NewQueue {
    /// The queue still has its first message, which was stored at this time.
    Young(WallTime),
    /// The queue has moved here since the consumer group was created. Its oldest message has this offset.
    Moved(QueueOffset),
}

/// A request that tells whether a queue is new in this broker group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckNewQueue {
    pub(crate) topic: String,
    pub(crate) queue_id: i64,
    #[serde(default)]
    pub(crate) group: String,
}

impl BrokerRequest for CheckNewQueue {
    const NAME: &'static str = "check-new-queue";
    type Response = Option<NewQueue>;

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.topic)
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Option<NewQueue>> {
        Box::pin(async move {
            let ResolvedQueue { topic_id, queue_id, queue } =
                find_queue(node, &self.topic, self.queue_id)?;
            let created_ms =
                node.state.read().group(&self.group).map_or(0, |group| group.created_ms);
            let topic = node.state.read().topics.get(&topic_id).map(|topic| topic.record.clone());
            if topic
                .is_some_and(|topic| has_moved_since(&topic.origins, queue_id, LogTime(created_ms)))
            {
                return Ok(Some(NewQueue::Moved(queue.min)));
            }
            let look_up = move |store: &StateStore| first_entry(store, topic_id, (queue_id, queue));
            let Some(first) = node.raft.query_state(look_up).await else { return Ok(None) };
            Ok(began_at(node, first).await.map(|at| NewQueue::Young(node.to_wall(at))))
        })
    }
}

/// A request for the time since which the calling client has subscribed to a topic.
/// The response is `None` if the broker group knows no such subscription.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetSubscriptionTime {
    pub(crate) topic: String,
    pub(crate) group: String,
}

impl GetSubscriptionTime {
    /// Returns the time according to the clients that `node` knows.
    ///
    /// A connection without a heartbeat has its address as its client ID, and counts as any
    /// broadcasting member on its host. A lite pull consumer reads from a new broker for up to 30 s
    /// before it sends a heartbeat there.
    pub(crate) fn look_up(&self, node: &Node, caller: &RequestContext) -> Option<WallTime> {
        if caller.is_unidentified() {
            node.clients.host_subscribed_since(&caller.address, &self.group, &self.topic)
        } else {
            node.clients.subscribed_since(&caller.client_key, &self.group, &self.topic)
        }
    }
}

impl BrokerRequest for GetSubscriptionTime {
    const NAME: &'static str = "subscription-time";
    type Response = Option<WallTime>;

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Option<WallTime>> {
        Box::pin(async move {
            node.wait_for_client_lists().await?;
            Ok(self.look_up(node, caller))
        })
    }
}

#[cfg(test)]
mod tests {
    use raftmq_state::command::NewMessage;

    use super::*;
    use crate::consume::fill;
    use crate::node::test_util::single_node_fixture;

    #[test]
    fn only_the_moved_queues_count_as_moved_and_only_for_older_consumer_groups() {
        let origins = [wire::QueueOrigin { first_queue: 2, arrived_ms: 5, ..Default::default() }];
        for (queue_id, created_ms, expected) in
            [(1, 0, false), (2, 0, true), (3, 5, true), (3, 6, false)]
        {
            let actual = has_moved_since(&origins, QueueId(queue_id), LogTime(created_ms));
            assert_eq!(actual, expected, "queue {queue_id} for a group of {created_ms} ms");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn untrimmed_queue_is_new_for_an_hour_or_for_an_older_group() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message =
            |id: u64| NewMessage { message_id: id.to_string().into(), ..Default::default() };
        fill(&node, false, (0..2).map(message).collect()).await;
        let ResolvedQueue { topic_id, queue_id, queue } = find_queue(&node, "t", 0).unwrap();
        let first = |queue| first_entry(node.raft.store(), topic_id, (queue_id, queue));
        assert_eq!(first(Queue { min: QueueOffset(1), ..queue }), None);
        let first = began_at(&node, first(queue).unwrap()).await.unwrap();
        assert!(is_new(first, first + (YOUNG_QUEUE_MS - 1), None));
        let later = first + YOUNG_QUEUE_MS;
        assert!(!is_new(first, later, None));
        assert!(!is_new(first, later, Some(first + 1)));
        assert!(is_new(first, later, Some(first)));
        raft.shutdown().await;
    }
}

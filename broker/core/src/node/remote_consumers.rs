//! The topics that consumer groups consume in other broker groups, but not yet in this one.
//!
//! A consumer group gets its cursors in a broker group with its first receive there. Until then,
//! lag, previews and early deletion count the messages from its start position. The information is
//! node-local. `tasks::remote_consumers` fetches it on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, TopicId};
use raftmq_proto::raftmq::start::Kind as StartKind;
use raftmq_proto::time::WallTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::{Queue, QueueCursor};
use tokio::time::Instant;

use super::Node;

/// The result of the last refresh.
#[derive(Default)]
pub(crate) struct RemoteConsumers {
    pub(crate) pairs: Mutex<Arc<BTreeSet<GroupTopic>>>,
    /// The `until-consumed` topics that keep all messages, because another of their broker groups does not
    /// respond and may know further consumer groups.
    pub(crate) held_topics: Mutex<BTreeSet<TopicId>>,
    /// The topics with the default retention that keep all messages, each for a consumer group that has started
    /// only in other broker groups. Starting it here would overrule the position that its consumers choose.
    pub(crate) awaited_groups: Mutex<BTreeMap<TopicId, GroupId>>,
    /// The earliest start of the next refresh. The lock is held during a refresh.
    pub(crate) next_refresh_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

/// Returns whether a consumer group that starts at the latest message nevertheless reads `topic`
/// from the start, because the topic was created after the consumer group.
pub(crate) fn is_newer_topic(group: &wire::GroupRecord, topic: &wire::TopicRecord) -> bool {
    group.settings().start.is_some_and(|start| start.kind() == StartKind::Latest)
        && topic.created_ms >= group.created_ms
}

impl Node {
    /// Returns the pairs of consumer group and topic that, as of the last
    /// [`Self::refresh_remote_consumers`], have started only in other broker groups.
    pub fn unstarted_ids(&self, filter: impl Fn(&GroupTopic) -> bool) -> Vec<GroupTopic> {
        let pairs = self.cluster_view.remote_consumers.pairs.lock().clone();
        let pairs: Vec<_> = pairs.iter().copied().filter(filter).collect();
        self.state.flat_map_in_steps(&pairs, |state, ids| {
            state.consumer_states.get(ids).is_none().then_some(*ids)
        })
    }

    /// Returns the cursors that a first receive would create now. Returns `None` if the consumer
    /// group has started in this broker group, or if it or the topic is gone. Blocks on the state
    /// store.
    pub fn start_cursors(&self, ids: GroupTopic) -> Option<Vec<(QueueId, Queue, QueueCursor)>> {
        let (start, queues) = {
            let state = self.state.read();
            if state.consumer_states.get(&ids).is_some() {
                return None;
            }
            let group = state.groups.get(&ids.group)?;
            let topic = state.topics.get(&ids.topic)?;
            let reads_all =
                is_newer_topic(group, &topic.record) || names::is_retry_topic(&topic.record.name);
            let start = if reads_all { None } else { group.settings().start };
            // A lite topic's cursor is created when a client subscribes to it.
            let queues = if topic.is_lite() { Vec::new() } else { topic.queues.clone() };
            (start.unwrap_or_default(), queues)
        };
        let with_cursor = |(queue_id, queue): (QueueId, Queue)| {
            let mut cursor = QueueCursor::default();
            cursor.next_offset = match start.kind() {
                StartKind::Earliest => queue.min,
                StartKind::Latest => queue.max,
                StartKind::Timestamp => {
                    let store = self.raft.store();
                    raftmq_state::offset_at(
                        store,
                        ids.topic,
                        queue_id,
                        queue,
                        self.to_log(WallTime(start.timestamp_ms)),
                    )
                }
            };
            (queue_id, queue, cursor)
        };
        Some(QueueId::all().zip(queues).map(with_cursor).collect())
    }
}

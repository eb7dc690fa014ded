//! The topics that consumer groups consume in other broker groups, but not yet in this one.
//!
//! A consumer group gets its cursors in a broker group with its first receive there. Until then,
//! lag and previews count the messages from its start position. The information is node-local and
//! never affects delivery. It is fetched on demand from the metadata of the other broker groups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{GroupTopic, QueueId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::definitions_client::DefinitionsClient;
use raftmq_proto::raftmq::start::Kind as StartKind;
use raftmq_state::metadata::Kind;
use raftmq_state::{Queue, QueueCursor, State};
use tokio::time::Instant;

use super::Node;
use super::broker_groups::{METADATA_BYTES_MAX, OtherBrokerGroup};
use crate::peers::request_with_timeout;

/// The timeout of one page of metadata, and the maximum time for which a caller waits for a refresh.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a refresh, as a multiple of its duration. It limits the load in a large cluster.
const PAUSE_FACTOR: u32 = 4;
/// The maximum number of broker groups that are queried concurrently.
const CONCURRENT_QUERIES_MAX: usize = 16;
/// The maximum number of pairs of consumer group and topic to keep.
const PAIRS_MAX: usize = 100_000;

/// The result of the last refresh.
#[derive(Default)]
pub(crate) struct RemoteConsumers {
    pairs: Mutex<Arc<BTreeSet<GroupTopic>>>,
    /// The earliest start of the next refresh. The lock is held during a refresh.
    next_refresh_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

/// Returns whether a consumer group that starts at the latest message nevertheless reads `topic`
/// from the start, because the topic was created after the consumer group.
pub(crate) fn is_newer_topic(group: &wire::GroupRecord, topic: &wire::TopicRecord) -> bool {
    group.settings().start.is_some_and(|start| start.kind() == StartKind::Latest)
        && topic.created_ms >= group.created_ms
}

impl Node {
    /// Asks the other broker groups which topics the consumer groups consume, unless this node has
    /// just done so. Returns after at most 2 s; a slower refresh continues in the background.
    pub async fn refresh_remote_consumers(&self) {
        if self.config.name_servers.is_empty() {
            return;
        }
        let lock = self.cluster_view.remote_consumers.next_refresh_at.clone();
        let refresh = Box::pin(async {
            let mut next_refresh_at = lock.lock_owned().await;
            let node = self.clone();
            let started_at = Instant::now();
            if next_refresh_at.is_some_and(|at| started_at < at) {
                return;
            }
            let task = raftmq_env::task::spawn(async move {
                tokio::select! {
                    () = node.fetch_remote_consumers() => (),
                    () = node.stop.cancelled() => (),
                }
                *next_refresh_at = Some(Instant::now() + started_at.elapsed() * PAUSE_FACTOR);
            });
            let _stopped = task.await;
        });
        let _late = tokio::time::timeout(TIMEOUT, refresh).await;
    }

    async fn fetch_remote_consumers(&self) {
        let others = self.all_other_broker_groups().await;
        let queries: Vec<_> = others.iter().map(|other| self.list_consumers(other)).collect();
        let mut results = futures::stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES_MAX);
        let cache = &self.cluster_view.remote_consumers.pairs;
        let previous = cache.lock().clone();
        let mut pairs = BTreeSet::new();
        while let Some(result) = results.next().await {
            // What a missing broker group reported earlier still holds.
            let found = result.as_ref().unwrap_or(&previous);
            pairs.extend(found.iter().take(PAIRS_MAX - pairs.len()));
        }
        *cache.lock() = Arc::new(pairs);
    }

    /// Returns the pairs that have started in `other` but not here, or `None` if it is missing.
    async fn list_consumers(&self, other: &OtherBrokerGroup) -> Option<BTreeSet<GroupTopic>> {
        let leader = DefinitionsClient::new(self.connect_to(other).await.ok()?);
        let mut leader = leader.max_decoding_message_size(METADATA_BYTES_MAX);
        // Topics are the last kind in the listing.
        let mut request =
            wire::ListMetadataRequest { after_kind: Kind::Topic.into(), ..Default::default() };
        let mut pairs = BTreeSet::new();
        loop {
            let page = leader.list(request_with_timeout(TIMEOUT, request.clone())).await;
            let page = page.ok()?.into_inner();
            pairs.extend(self.state.flat_map_in_steps(&page.definitions, unstarted_pairs));
            match page.definitions.last() {
                Some(last) if !page.is_last && pairs.len() < PAIRS_MAX => {
                    request.after_name.clone_from(&last.name);
                }
                _ => return Some(pairs),
            }
        }
    }

    /// Returns the pairs of consumer group and topic that, as of the last
    /// [`Self::refresh_remote_consumers`], have started only in other broker groups.
    pub fn unstarted_ids(&self, filter: impl Fn(&GroupTopic) -> bool) -> Vec<GroupTopic> {
        let pairs = self.cluster_view.remote_consumers.pairs.lock().clone();
        let pairs: Vec<_> = pairs.iter().copied().filter(filter).collect();
        self.state.flat_map_in_steps(&pairs, |state, ids| {
            state.consumer_states.get(ids).is_none().then_some(*ids)
        })
    }

    /// Returns the pairs of consumer group and topic that have started in any broker group.
    pub fn consumed_ids(&self) -> Vec<GroupTopic> {
        let mut all = self.state.consumer_state_ids();
        all.extend(self.unstarted_ids(|_| true));
        all
    }

    /// Returns the cursors that a first receive would create now. Returns `None` if the consumer
    /// group has started in this broker group, or if it or the topic is gone. Blocks on the state
    /// store.
    pub(crate) fn start_cursors(
        &self,
        ids: GroupTopic,
    ) -> Option<Vec<(QueueId, Queue, QueueCursor)>> {
        let (start, queues) = {
            let state = self.state.read();
            if state.consumer_states.get(&ids).is_some() {
                return None;
            }
            let group = state.groups.get(&ids.group)?;
            let topic = state.topics.get(&ids.topic)?;
            let start = group.settings().start.filter(|_| !is_newer_topic(group, &topic.record));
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
                    raftmq_state::offset_at(store, ids.topic, queue_id, queue, start.timestamp_ms)
                }
            };
            (queue_id, queue, cursor)
        };
        Some(QueueId::all().zip(queues).map(with_cursor).collect())
    }
}

/// Returns the consumers of another broker group's topic that have not started in `state`.
fn unstarted_pairs(state: &State, remote: &wire::MetadataEntry) -> Vec<GroupTopic> {
    let uid = remote.topic.as_ref().map(|topic| topic.uid);
    let topic = state.topic(&remote.name).filter(|topic| Some(topic.record.uid) == uid);
    let Some(topic) = topic else { return Vec::new() };
    let groups = remote.consumers.iter().filter_map(|name| state.group(name));
    let pairs = groups.map(|group| GroupTopic::new(group.id(), topic.id()));
    pairs.filter(|ids| state.consumer_states.get(ids).is_none()).collect()
}

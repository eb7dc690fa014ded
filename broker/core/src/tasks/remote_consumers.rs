//! Fetches the topics that consumer groups consume in other broker groups, for
//! `node::remote_consumers` and for retention.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use raftmq_proto::ids::GroupTopic;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use raftmq_state::command::{self, Command, EncodedCommand};
use raftmq_state::retention::Rule;
use raftmq_state::{State, Topic};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::node::Node;
use crate::node::broker_groups::OtherBrokerGroup;
use crate::remote::Destination;
use crate::request::{BrokerRequest, HandlerFuture, RequestContext, RequestError, Resources};

/// The timeout of a listing, and the maximum time for which a caller waits for a refresh.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a refresh, as a multiple of its duration. It limits the load in a large cluster.
const PAUSE_FACTOR: u32 = 4;
/// The maximum number of broker groups that are queried concurrently.
const CONCURRENT_QUERIES_MAX: usize = 16;
/// The maximum number of pairs of consumer group and topic to keep.
const PAIRS_MAX: usize = 100_000;

impl Node {
    /// Asks the other broker groups which topics the consumer groups consume, unless this node has
    /// just done so. Returns after at most 2 s; a slower refresh continues in the background.
    pub fn refresh_remote_consumers(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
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
                        _ = node.fetch_remote_consumers() => (),
                        () = node.stop.cancelled() => (),
                    }
                    *next_refresh_at = Some(Instant::now() + started_at.elapsed() * PAUSE_FACTOR);
                });
                let _stopped = task.await;
            });
            let _late = tokio::time::timeout(TIMEOUT, refresh).await;
        })
    }

    /// Refreshes the cache, and returns whether every other broker group has responded.
    async fn fetch_remote_consumers(&self) -> bool {
        let others = self.other_broker_groups().await;
        let queries: Vec<_> = others.iter().map(|other| self.list_consumers(other)).collect();
        let mut results = futures::stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES_MAX);
        let cache = &self.cluster_view.remote_consumers.pairs;
        let previous = cache.lock().clone();
        let mut pairs = BTreeSet::new();
        let mut is_complete = true;
        while let Some(result) = results.next().await {
            is_complete &= result.is_some();
            // The last report of a missing broker group remains valid.
            let found = result.as_ref().unwrap_or(&previous);
            pairs.extend(found.iter().take(PAIRS_MAX - pairs.len()));
        }
        *cache.lock() = Arc::new(pairs);
        is_complete
    }

    /// Returns the pairs that have started in `other` but not here, or `None` if it is missing.
    async fn list_consumers(&self, other: &OtherBrokerGroup) -> Option<BTreeSet<GroupTopic>> {
        self.connect_to(other).await.ok()?;
        let leader = Destination::leader_of(&other.route);
        let topics = self.call_peer(leader, &ListConsumers, TIMEOUT).await.ok()?;
        Some(self.state.flat_map_in_steps(&topics, unstarted_pairs).into_iter().collect())
    }
}

/// Refreshes [`Node::unstarted_ids`] before a trim, and starts those consumer groups in the topics that keep
/// unconsumed messages. `retention_ms` is the cluster's retention. Returns whether every member has
/// responded. Fails if a command cannot be proposed.
pub(super) async fn adopt(node: &Node, retention_ms: u64) -> Result<bool, ProposeError> {
    let is_complete = {
        // The lock prevents an earlier refresh from overwriting the result.
        let _refresh = node.cluster_view.remote_consumers.next_refresh_at.lock().await;
        node.fetch_remote_consumers().await
    };
    for ids in node.unstarted_ids(|_| true) {
        let Some(command) = start_command(node, ids, retention_ms) else { continue };
        // The applier rejects the command if a deletion or a move has intervened.
        let _rejected = node.proposer.propose_encoded(command).await?;
    }
    Ok(is_complete)
}

/// Returns whether the retention rule of any topic depends on consumption, or `None` if the node is
/// shutting down.
pub(super) async fn any_topic_keeps_unconsumed(node: &Node, retention_ms: u64) -> Option<bool> {
    let scan = move |node: &Node| {
        let topic_ids = node.state.filter_map_topics(|topic| Some(topic.id()));
        let found = node.state.flat_map_in_steps(&topic_ids, |state, topic_id| {
            keeps_unconsumed(state, state.topics.get(topic_id)?, retention_ms).then_some(())
        });
        !found.is_empty()
    };
    node.spawn_blocking(scan).await
}

fn keeps_unconsumed(state: &State, topic: &Topic, retention_ms: u64) -> bool {
    let mut rules =
        topic.queues.iter().filter_map(|queue| Rule::of(state, topic, queue, retention_ms));
    rules.any(|rule| matches!(rule, Rule::Unconsumed | Rule::UnconsumedAndUnexpired(_)))
}

/// Returns the command that starts a consumer group at the oldest messages, if the topic keeps unconsumed ones.
fn start_command(node: &Node, ids: GroupTopic, retention_ms: u64) -> Option<EncodedCommand> {
    let state = node.state.read();
    state.groups.get(&ids.group)?;
    let topic = state
        .topics
        .get(&ids.topic)
        .filter(|topic| keeps_unconsumed(&state, topic, retention_ms))?;
    let subscribe = Command::Subscribe(wire::Subscribe {
        group_id: ids.group.get(),
        topic_id: ids.topic.get(),
        subscription: None,
        from_first: true,
    });
    Some(command::encode(&subscribe).with_changes(topic.queues.len()))
}

/// A topic of the catalog, and the consumer groups that have started to read it.
#[derive(Serialize, Deserialize)]
pub(crate) struct ConsumedTopic {
    name: String,
    uid: u64,
    consumers: Vec<String>,
}

/// Lists the consumed topics of the receiving broker group.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListConsumers;

impl BrokerRequest for ListConsumers {
    const NAME: &'static str = "list-consumers";
    type Response = Vec<ConsumedTopic>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let stopping = || RequestError::Unavailable("this node is shutting down".to_owned());
            Ok(node.spawn_blocking(consumed_topics).await.ok_or_else(stopping)?)
        })
    }
}

fn consumed_topics(node: &Node) -> Vec<ConsumedTopic> {
    let shared = node.state.filter_map_topics(|topic| {
        (topic.record.uid != 0 && !topic.is_ordered()).then(|| topic.record.clone())
    });
    let mut pair_count = 0;
    node.state.flat_map_in_steps(&shared, |state, topic| {
        let consumers = state.consumers(topic.id());
        pair_count += consumers.len();
        let is_listed = !consumers.is_empty() && pair_count <= PAIRS_MAX;
        is_listed.then(|| ConsumedTopic { name: topic.name.clone(), uid: topic.uid, consumers })
    })
}

/// Returns the consumers of another broker group's topic that have not started in `state`.
fn unstarted_pairs(state: &State, remote: &ConsumedTopic) -> Vec<GroupTopic> {
    let topic = state.topic(&remote.name).filter(|topic| topic.record.uid == remote.uid);
    let Some(topic) = topic else { return Vec::new() };
    let groups = remote.consumers.iter().filter_map(|name| state.group(name));
    let pairs = groups.map(|group| GroupTopic::new(group.id(), topic.id()));
    pairs.filter(|ids| state.consumer_states.get(ids).is_none()).collect()
}

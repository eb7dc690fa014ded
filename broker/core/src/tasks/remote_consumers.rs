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
use raftmq_state::State;
use raftmq_state::command::{self, Command, EncodedCommand};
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
                        () = node.fetch_remote_consumers() => (),
                        () = node.stop.cancelled() => (),
                    }
                    *next_refresh_at = Some(Instant::now() + started_at.elapsed() * PAUSE_FACTOR);
                });
                let _stopped = task.await;
            });
            let _late = tokio::time::timeout(TIMEOUT, refresh).await;
        })
    }

    async fn fetch_remote_consumers(&self) {
        let others = self.other_broker_groups().await;
        let queries: Vec<_> = others.iter().map(|other| self.list_consumers(other)).collect();
        let mut results = futures::stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES_MAX);
        let cache = &self.cluster_view.remote_consumers.pairs;
        let previous = cache.lock().clone();
        let mut pairs = BTreeSet::new();
        while let Some(result) = results.next().await {
            // The last report of a missing broker group remains valid.
            let found = result.as_ref().unwrap_or(&previous);
            pairs.extend(found.iter().take(PAIRS_MAX - pairs.len()));
        }
        *cache.lock() = Arc::new(pairs);
    }

    /// Returns the pairs that have started in `other` but not here, or `None` if it is missing.
    async fn list_consumers(&self, other: &OtherBrokerGroup) -> Option<BTreeSet<GroupTopic>> {
        self.connect_to(other).await.ok()?;
        let leader = Destination::leader_of(&other.route);
        let topics = self.call_peer(leader, &ListConsumers, TIMEOUT).await.ok()?;
        Some(self.state.flat_map_in_steps(&topics, unstarted_pairs).into_iter().collect())
    }
}

/// Starts the consumer groups that read an `until-consumed` topic only in other broker groups, because
/// older disks or a backup may lack their cursors. A leader needs one listing per member and term.
#[derive(Default)]
pub(super) struct Adoption {
    term: Option<u64>,
    /// The IDs of the broker groups that need no further listing in `term`.
    done: BTreeSet<u64>,
}

impl Adoption {
    /// Queries the remaining members. One that does not respond is left for the next call, so that its
    /// outage does not stop retention. Fails if a command cannot be proposed.
    pub(super) async fn run(&mut self, node: &Node) -> Result<(), ProposeError> {
        let term = node.leading_term();
        if self.term != term {
            *self = Self { term, done: BTreeSet::new() };
        }
        let members = node.other_members();
        if members.iter().all(|member| self.done.contains(&member.broker_group_id)) {
            return Ok(());
        }
        if node.spawn_blocking(has_until_consumed_topic).await == Some(false) {
            self.done.extend(members.iter().map(|member| member.broker_group_id));
            return Ok(());
        }
        let mut others = node.other_broker_groups().await;
        others.retain(|other| !self.done.contains(&other.route.broker_group_id));
        for other in others {
            let Some(pairs) = node.list_consumers(&other).await else { continue };
            for ids in pairs {
                let Some(command) = start_command(node, ids) else { continue };
                // The applier rejects the command if a deletion or a move has intervened.
                let _rejected = node.proposer.propose_encoded(command).await?;
            }
            self.done.insert(other.route.broker_group_id);
        }
        Ok(())
    }
}

fn has_until_consumed_topic(node: &Node) -> bool {
    let found = node
        .state
        .filter_map_topics(|topic| topic.record.settings().until_consumed().then_some(()));
    !found.is_empty()
}

/// Returns the command that starts a consumer group at the oldest messages, if the topic is `until-consumed`.
fn start_command(node: &Node, ids: GroupTopic) -> Option<EncodedCommand> {
    let state = node.state.read();
    state.groups.get(&ids.group)?;
    let topic =
        state.topics.get(&ids.topic).filter(|topic| topic.record.settings().until_consumed())?;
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

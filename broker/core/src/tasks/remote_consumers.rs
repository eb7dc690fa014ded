//! Fetches the topics that consumer groups consume in other broker groups, for
//! `node::remote_consumers` and for retention.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use raftmq_proto::ids::GroupTopic;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use raftmq_raft_store::ProposeError;
use raftmq_state::catalog::Kind;
use raftmq_state::command::{self, Command, EncodedCommand};
use raftmq_state::retention::Rule;
use raftmq_state::{State, Topic};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::node::Node;
use crate::node::broker_groups::OtherBrokerGroup;
use crate::node::remote_consumers::is_newer_topic;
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

    /// Refreshes the cache, and returns the names of the broker groups that have not responded.
    async fn fetch_remote_consumers(&self) -> Vec<String> {
        let others = self.other_broker_groups().await;
        let queries: Vec<_> = others
            .iter()
            .map(|other| async move { (other, self.list_consumers(other).await) })
            .collect();
        let mut results = futures::stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES_MAX);
        let cache = &self.cluster_view.remote_consumers.pairs;
        let previous = cache.lock().clone();
        let mut pairs = BTreeSet::new();
        let mut missing = Vec::new();
        while let Some((other, result)) = results.next().await {
            if result.is_none() {
                missing.push(other.route.name.clone());
            }
            // The last report of a missing broker group remains valid.
            let found = result.as_ref().unwrap_or(&previous);
            pairs.extend(found.iter().take(PAIRS_MAX - pairs.len()));
        }
        *cache.lock() = Arc::new(pairs);
        missing
    }

    /// Returns the pairs that have started in `other` but not here, or `None` if it is missing.
    async fn list_consumers(&self, other: &OtherBrokerGroup) -> Option<BTreeSet<GroupTopic>> {
        self.connect_to(other).await.ok()?;
        let leader = Destination::leader_of(&other.route);
        let topics = self.call_peer(leader, &ListConsumers, TIMEOUT).await.ok()?;
        Some(self.state.flat_map_in_steps(&topics, unstarted_pairs).into_iter().collect())
    }
}

/// Prepares a round of retention, if it depends on the consumers of a topic that other broker groups
/// store too. Starts their consumer groups here, and decides which topics are held.
pub(super) async fn adopt(node: &Node) -> Result<(), ProposeError> {
    if node.leading_term().is_none() || node.other_members().is_empty() {
        hold(node, &[]);
        node.cluster_view.remote_consumers.awaited_groups.lock().clear();
        return Ok(());
    }
    let policy = node.retention_settings();
    let needs_space = node.disk_budget.shortfall_bytes() > 0;
    let size_limit = node.settings().retention_bytes();
    let frees_consumed = needs_space || size_limit > 0 && node.raft.log().disk_bytes() > size_limit;
    let shared = node.spawn_blocking(|node| shared_topics(node, &node.retention_settings())).await;
    let mut shared = shared.ok_or(ProposeError::NotLeader)?;
    if frees_consumed || !shared.is_empty() {
        // The lock prevents an earlier refresh from overwriting the result.
        let _refresh = node.cluster_view.remote_consumers.next_refresh_at.lock().await;
        let missing = node.fetch_remote_consumers().await;
        shared.retain_mut(|topic| {
            topic.broker_groups.retain(|name| missing.contains(name));
            topic.record.settings().until_consumed() && !topic.broker_groups.is_empty()
        });
    }
    hold(node, if needs_space { &[] } else { &shared });
    for ids in node.unstarted_ids(|_| true) {
        let Some(command) = start_command(node, ids, &policy, frees_consumed) else {
            continue;
        };
        // The applier rejects the command if a deletion or a move has intervened.
        let _rejected = node.proposer.propose_encoded(command).await?;
    }
    let awaited = node.state.flat_map_in_steps(&node.unstarted_ids(|_| true), |state, ids| {
        let is_kept = state.keeps_backlog(state.topics.get(&ids.topic)?, &policy);
        (is_kept && state.holds_messages(*ids)).then_some((ids.topic, ids.group))
    });
    *node.cluster_view.remote_consumers.awaited_groups.lock() = awaited.into_iter().collect();
    Ok(())
}

/// Replaces the held topics, each of which lists its missing broker groups, and reports them.
fn hold(node: &Node, topics: &[SharedTopic]) {
    *node.cluster_view.remote_consumers.held_topics.lock() =
        topics.iter().map(|topic| topic.record.id()).collect();
    let summary = topics.first().map(|topic| {
        format!(
            "retention keeps the consumed messages of the until-consumed topics that broker group {} \
             stores too, such as {}, because it does not respond",
            topic.broker_groups.join(", "),
            topic.record.name
        )
    });
    node.update_problem(ProblemKind::RetentionHeld, summary);
}

struct SharedTopic {
    record: Arc<wire::TopicRecord>,
    broker_groups: Vec<String>,
}

/// Returns the topics that have several broker groups and keep their unconsumed messages.
fn shared_topics(node: &Node, policy: &wire::RetentionPolicy) -> Vec<SharedTopic> {
    let topic_ids = node.state.filter_map_topics(|topic| Some(topic.id()));
    node.state.flat_map_in_steps(&topic_ids, |state, topic_id| {
        let topic = state.topics.get(topic_id)?;
        let placement = &state.catalog.get(Kind::Topic, &topic.record.name)?.placement;
        let keeps = keeps_unconsumed(state, topic, policy) || state.keeps_backlog(topic, policy);
        (placement.len() > 1 && keeps).then(|| SharedTopic {
            record: topic.record.clone(),
            broker_groups: state.catalog.header.names(placement),
        })
    })
}

fn keeps_unconsumed(state: &State, topic: &Topic, policy: &wire::RetentionPolicy) -> bool {
    let rule = Rule::of(state, topic, policy);
    matches!(rule, Some(Rule::Unconsumed | Rule::UnconsumedAndUnexpired(_)))
}

/// Returns the command that starts a consumer group, if the cleaner would otherwise take its messages
/// for consumed. In a topic that keeps unconsumed messages, it starts at the oldest one.
fn start_command(
    node: &Node,
    ids: GroupTopic,
    policy: &wire::RetentionPolicy,
    frees_consumed: bool,
) -> Option<EncodedCommand> {
    let state = node.state.read();
    let group = state.groups.get(&ids.group)?;
    let topic = state.topics.get(&ids.topic)?;
    let keeps_unconsumed = keeps_unconsumed(&state, topic, policy);
    if !keeps_unconsumed && !frees_consumed {
        return None;
    }
    let subscribe = Command::AddFilter(wire::AddFilter {
        group_id: ids.group.get(),
        topic_id: ids.topic.get(),
        subscription: None,
        from_first: keeps_unconsumed || is_newer_topic(group, &topic.record),
        keeps_cursors: false,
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

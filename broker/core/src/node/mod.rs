//! The shared context of a broker node.
//!
//! Every request handler and background task holds a clone of [`Node`], which [`assemble()`]
//! builds. Apart from the Raft handle and the replicated state, its components are local to the
//! node and are lost on restart.
//!
//! The components synchronize internally, so any thread may use them. Async code must not block on
//! the disk: it uses `Node::spawn_blocking` or the async read methods.

mod assemble;
pub mod broker_groups;
pub mod cluster_view;
mod directory;
mod extensions;
pub(crate) mod leases;
pub(crate) mod moves;
pub(crate) mod name_servers;
pub(crate) mod placement;
pub mod progress;
pub(crate) mod remote_consumers;
mod reservations;
pub mod storage;
mod subscriptions;
mod teams;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod time;
pub(crate) mod topic_size;

pub use self::assemble::assemble;
use std::collections::BTreeSet;
use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raftmq_env::sync::Mutex;
use raftmq_env::task;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::missing_topics::MissingTopics;
use raftmq_proto::raftmq::{DiscoveredNode, GroupRoute, RouteMember, RouteTopic};
use raftmq_proto::route::auto_created_topic;
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::commit_log::ReadError;
use raftmq_raft_store::state::StateStore;
use raftmq_raft_store::{Leadership, ProposeError, RaftHandle};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::cluster_view::ClusterView;
use self::extensions::Extensions;
use self::teams::TeamSizes;
use crate::admission::audit::AuditLimiter;
use crate::admission::authentication::FailedAuthentications;
use crate::admission::disk::DiskBudget;
use crate::admission::memory::MemoryBudget;
use crate::admission::rate::RateLimiter;
use crate::admission::trail::Trail;
use crate::admission::workers::Workers;
use crate::clients::ClientRegistry;
use crate::config::Config;
use crate::dispatch::Dispatchers;
use crate::dispatch::pulls::{PullCommitBuffer, UnnoticedResets, WaitingPulls};
use crate::error::{HandleError, RequestError};
use crate::log::StoredRecord;
use crate::log::proposer::Proposer;
use crate::metrics::throughput::Throughput;
use crate::metrics::{Counters, RequestLatencies};
use crate::peers::PeerPool;
use raftmq_raft_store::clock;
use raftmq_state as state;
use raftmq_state::acl::AccessControl;
use raftmq_state::catalog::Kind;
use raftmq_state::{IndexEntry, SharedState, State};

/// Renders a node's metrics in the Prometheus text format, or returns `None` if the node is stopping.
pub type MetricsRenderer =
    Box<dyn Fn(Node) -> futures::future::BoxFuture<'static, Option<String>> + Send + Sync>;

/// Adds the topic or consumer group with the given name to the catalog unless it exists, and waits
/// until this leader has it. `raftmq-catalog` provides the function.
pub type AutoCreateFn = for<'a> fn(
    &'a Node,
    &'a str,
    wire::catalog_entry::Definition,
) -> futures::future::BoxFuture<'a, Result<(), HandleError>>;

/// The maximum number of placeholder retry topics, which a route lists although they do not exist.
/// They make consumer groups without retries visible to RocketMQ's tools. The limit is needed
/// because name servers store a limited number of topics in total, and every broker group (Raft
/// group) lists every consumer group.
const RETRY_PLACEHOLDERS_MAX: usize = 1000;
/// The time that a new leader waits for the client lists of reachable nodes. Each node sends the
/// leader a list of the clients that are connected to it.
pub(crate) const CLIENT_LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that a new leader waits for the client lists of all nodes, including unreachable ones.
/// Every live node has contacted the leader by then.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(300);
/// The timeout for a follower's read of its own log.
const FOLLOWER_READ_TIMEOUT: Duration = Duration::from_millis(200);
/// The period for which a follower leaves all reads to the leader after a read has timed out.
const SLOW_READ_BACKOFF: Duration = Duration::from_secs(30);

/// Numbers a node's ReadIndex rounds, so that one round serves all reads that began before it.
#[derive(Default)]
pub(crate) struct ReadRounds {
    /// The number of rounds that have started.
    pub(crate) started: AtomicU64,
    /// The number and the result of the last successful round. The read that runs a round holds the
    /// lock, and other reads wait for it.
    pub(crate) completed: tokio::sync::Mutex<(u64, raftmq_raft_store::LogIndex)>,
}

/// A handle to the components of a broker node. Cheap to clone.
///
/// The last handle releases the node's files, so no component may hold a `Node`.
#[derive(Clone)]
pub struct Node(Arc<Components>);

impl Deref for Node {
    type Target = Components;

    fn deref(&self) -> &Components {
        &self.0
    }
}

/// The components of a [`Node`]. One has its own `Arc` only if something else shares it, such as a
/// callback of the state machine.
pub struct Components {
    /// The settings with which the node was started.
    pub config: Arc<Config>,
    /// The cluster-wide settings in `config`.
    pub(crate) configured_settings: Arc<wire::ClusterSettings>,
    /// Whether this node requires authentication whatever the catalog says: because it is configured to, or
    /// because other hosts can reach it and `allow_anonymous` is not set.
    insists_on_auth: bool,

    // Replication, and what the state machine publishes.
    /// The node's Raft replica, which also gives access to the commit log and the state store.
    pub raft: RaftHandle,
    /// The current leader and term, as known to this node.
    pub leadership: watch::Receiver<Leadership>,
    /// This replica's in-memory state. On a follower it may lag behind the leader's.
    pub state: Arc<SharedState>,
    /// Batches commands into log entries. Proposals succeed only on the leader.
    pub proposer: Proposer,
    pub(crate) read_rounds: ReadRounds,
    /// Signals each change to a topic or consumer group.
    pub metadata: watch::Receiver<()>,
    /// The log time at which the next timer (such as a delayed message or a transaction check) is
    /// due, or `u64::MAX` if there is none.
    pub(crate) next_due: watch::Receiver<LogTime>,
    /// The users and ACL policies that this node has applied.
    pub acl: watch::Receiver<Arc<AccessControl>>,
    /// The settings in the catalog, and this broker group's state in it.
    pub(crate) published_catalog: watch::Receiver<raftmq_state::catalog::Published>,

    // Producers and consumers.
    /// The clients that this node knows, with their profiles and notification streams.
    pub clients: Arc<ClientRegistry>,
    pub(crate) dispatchers: Arc<Dispatchers>,
    pub(crate) pulls: Arc<WaitingPulls>,
    pub(crate) pull_commits: PullCommitBuffer,
    /// The offset resets that pull consumers have not learned of yet.
    pub unnoticed_resets: UnnoticedResets,
    /// The last time that this node, as a follower, took too long to read messages for a pull.
    last_slow_read: Mutex<Option<tokio::time::Instant>>,

    // Admission.
    pub(crate) rate_limiter: RateLimiter,
    /// The bytes that the disks of the broker group can still take.
    pub disk_budget: DiskBudget,
    /// The budgets for the memory of requests and responses.
    pub memory: Arc<MemoryBudget>,
    /// The scheduler of the CPU-heavy steps of requests.
    pub workers: Workers,
    pub(crate) audit_limiter: AuditLimiter,
    pub(crate) trail: Trail,
    pub(crate) team_sizes: TeamSizes,
    pub(crate) failed_authentications: FailedAuthentications,

    // The rest of the cluster.
    /// The pooled connections to other brokers and to name servers.
    pub peers: PeerPool,
    /// This node's view of the other broker groups.
    pub(crate) cluster_view: ClusterView,
    pub(crate) name_servers: name_servers::NameServers,
    pub(crate) auto_create: AutoCreateFn,

    // Metrics and diagnostics.
    pub(crate) throughput: Throughput,
    pub(crate) counters: Counters,
    pub(crate) request_latencies: RequestLatencies,
    /// The number of retention rounds that this node has started.
    pub(crate) retention_rounds: AtomicU64,
    /// The missing topics that clients have recently requested.
    missing_topics: Mutex<MissingTopics>,
    /// The missing consumer groups that clients have recently requested.
    missing_consumer_groups: Mutex<MissingTopics>,
    /// Renders the metrics page. The code that serves the HTTP port sets it.
    pub metrics_renderer: std::sync::OnceLock<MetricsRenderer>,

    pub(crate) extensions: Extensions,
    /// Cancelled when the node stops serving requests.
    pub stop: CancellationToken,
}

impl Node {
    /// Returns the cluster-wide settings of the catalog, or the configured ones before there is a
    /// catalog. The catalog cannot disable a configured `require_auth`.
    pub fn settings(&self) -> Arc<wire::ClusterSettings> {
        let stored = self.published_catalog.borrow().settings.clone();
        let mut settings = stored.unwrap_or_else(|| self.configured_settings.clone());
        if self.insists_on_auth && !settings.require_auth() {
            Arc::make_mut(&mut settings).require_auth = Some(true);
        }
        settings
    }

    /// Returns whether the catalog requires authentication. A request without a user then comes
    /// from a node that has not applied that setting.
    pub fn catalog_requires_auth(&self) -> bool {
        self.published_catalog
            .borrow()
            .settings
            .as_deref()
            .is_some_and(wire::ClusterSettings::require_auth)
    }

    /// Returns whether all broker groups have reached the feature level of teams, people and the audit trail.
    pub fn has_teams(&self) -> bool {
        state::Rules::of_catalog(&self.catalog()).has_teams
    }

    /// Returns the number of pulls that are long polling on this node.
    pub fn waiting_pull_count(&self) -> usize {
        self.pulls.count()
    }

    /// Returns the number of receives that are long polling on this node, except in lite topics.
    pub fn waiting_receive_count(&self) -> usize {
        self.dispatchers.waiting_count()
    }

    /// Returns the number of retention rounds that this node has started.
    pub fn retention_round_count(&self) -> u64 {
        self.retention_rounds.load(Ordering::Relaxed)
    }

    /// Returns this node's value of type `T`, and creates it on first use. A front end keeps there
    /// what the handlers of its own request types need. `T` must not hold a `Node`, which would
    /// then never be dropped.
    pub fn extension<T: std::any::Any + Default + Send + Sync>(&self) -> Arc<T> {
        self.extensions.get()
    }

    /// Returns the current term if this node is the leader and ready to serve.
    pub fn leading_term(&self) -> Option<u64> {
        match *self.leadership.borrow() {
            Leadership::Local { term } => Some(term),
            Leadership::Remote { .. } | Leadership::None => None,
        }
    }

    /// Returns the index of the last log entry that this node has applied.
    pub fn applied_index(&self) -> u64 {
        self.raft.applied().position.map_or(0, |position| position.index)
    }

    /// Returns the additional labels of `rocketmq_` metrics, on which RocketMQ's dashboards select.
    /// They expect the name of the broker group in `node_id`.
    pub(crate) fn rocketmq_labels(&self) -> [(&'static str, String); 2] {
        [("node_type", "broker".to_owned()), ("node_id", self.config.broker_group.clone())]
    }

    /// Records the latency of a client request, with the node labels that RocketMQ dashboards
    /// select on.
    pub fn record_request(
        &self,
        protocol: &'static str,
        request: &'static str,
        response: &'static str,
        latency: Duration,
    ) {
        let labels = || self.rocketmq_labels().iter().map(Into::into).collect();
        self.request_latencies.record([protocol, request, response], labels, latency);
    }

    /// Records that the client at `address` requested a topic that does not exist, and logs the
    /// request subject to a rate limit.
    pub fn record_missing_topic(&self, topic: &str, address: &str) {
        let should_log = self.missing_topics.lock().record(topic, clock::system_ms());
        if should_log {
            tracing::warn!(topic, from = address, "a client requested a topic that does not exist");
        }
    }

    /// Returns the topics that clients have recently requested from this node and that still do not exist.
    pub fn missing_topics(&self) -> Vec<wire::MissingTopic> {
        let mut topics = self.missing_topics.lock().recent(clock::system_ms());
        let state = self.state.read();
        topics.retain(|topic| {
            state.topic(&topic.name).is_none()
                && state.catalog.get(wire::catalog_entry::Kind::Topic, &topic.name).is_none()
        });
        topics
    }

    /// Like [`Self::missing_topics`], for consumer groups.
    pub fn missing_consumer_groups(&self) -> Vec<wire::MissingTopic> {
        let mut groups = self.missing_consumer_groups.lock().recent(clock::system_ms());
        let state = self.state.read();
        groups.retain(|group| state.group(&group.name).is_none());
        groups
    }

    /// Records that the client at `address` was rejected because its consumer group does not exist,
    /// and logs the rejection subject to a rate limit.
    pub(crate) fn record_missing_consumer_group(&self, group: &str, address: &str) {
        let should_log =
            self.missing_consumer_groups.lock().record_consumer_group(group, clock::system_ms());
        if should_log {
            tracing::warn!(
                group,
                from = address,
                "rejected a consumer whose consumer group does not exist"
            );
        }
    }

    /// Returns the route to register with name servers, including all topics, or `None` if the node
    /// is shutting down.
    pub async fn route(&self) -> Option<GroupRoute> {
        // Copying 100,000 topics is too slow for a runtime worker thread.
        self.spawn_blocking(Self::route_with_topics).await
    }

    fn route_with_topics(&self) -> GroupRoute {
        // Read the revision (the version of the topic list) before the topics. A concurrent change
        // then produces a higher revision, which causes all topics to be registered again.
        let route = self.route_without_topics();
        // A topic that has moved is listed in the route of its new broker group.
        let mut topics = self.state.filter_map_topics(|topic| {
            (topic.is_local() && !names::is_ephemeral(&topic.record.name))
                .then(|| route_topic(&topic.record))
        });
        // RocketMQ's tools derive consumer group names from retry topics, so list a placeholder for
        // each group that has no retry topic yet.
        let retries = self.state.map_groups(|group| names::retry_topic(&group.name));
        let mut missing = self.state.flat_map_in_steps(&retries, |state, name| {
            let is_ephemeral = names::group_of_topic(name).is_some_and(names::is_ephemeral);
            (!is_ephemeral && state.topic(name).is_none()).then(|| auto_created_topic(name))
        });
        missing.truncate(RETRY_PLACEHOLDERS_MAX);
        topics.extend(missing);
        let deleted: Vec<_> = self.state.read().catalog.deletions().cloned().collect();
        topics.extend(self.state.flat_map_in_steps(&deleted, |state, (_, kind, name)| {
            if *kind == Kind::Topic { deleted_route_topic(state, name) } else { None }
        }));
        GroupRoute { topics, ..route }
    }

    /// Returns the route with the topics that have changed after `base_revision`, or `None` if this
    /// node no longer knows them.
    pub(crate) fn route_changes(&self, base_revision: u64) -> Option<GroupRoute> {
        let mut route =
            GroupRoute { base_revision: Some(base_revision), ..self.route_without_topics() };
        let names = Vec::from_iter(self.state.read().route_changes.after(base_revision)?);
        let topics =
            self.state.flat_map_in_steps(&names, |state, name| [listed_topic(state, name)]);
        for (name, topic) in names.into_iter().zip(topics) {
            match topic {
                Some(topic) => route.topics.push(topic),
                None => route.removed_topics.push(name),
            }
        }
        Some(route)
    }

    /// Returns this node's view of the broker group's route, without the topics.
    pub fn route_without_topics(&self) -> GroupRoute {
        let (term, leader_id) = match &*self.leadership.borrow() {
            Leadership::Local { term } => (*term, self.config.node_id),
            Leadership::Remote { term, node_id, .. } => (*term, *node_id),
            Leadership::None => (0, 0),
        };
        let state = self.state.read();
        let revision = state.revision;
        let is_draining = state.catalog.is_draining();
        let catalog = state.catalog.header.clone();
        let is_catalog_owner = state.catalog.local_member_id == catalog.owner_member_id;
        drop(state);
        let members = self.raft.members();
        let leader = members.iter().find(|member| member.node_id == leader_id);
        let leader_peer_address =
            leader.map_or_else(String::new, |member| member.peer_address.clone());
        // Name servers hide `is_unavailable` nodes from clients, but if fewer than two nodes would
        // remain, they list all nodes, even a dead one. A draining node (one that is about to stop)
        // is therefore marked only if at least two other nodes remain.
        let staying = members
            .iter()
            .filter(|member| member.voter && !member.unreachable && !member.draining)
            .count();
        let standby = members.iter().filter(|member| member.is_standby);
        let standby_addresses = standby.map(|member| member.client_address.clone()).collect();
        // Non-voters are still catching up, are leaving the group, or are a standby. One of them leads
        // only at the end of a site switch.
        let voters =
            members.into_iter().filter(|member| member.voter || member.node_id == leader_id);
        let members = voters.map(|member| RouteMember {
            node_id: member.node_id,
            broker_name: self.config.node_name(member.node_id),
            client_address: member.client_address,
            is_unavailable: member.unreachable || (member.draining && staying > 1),
            remoting_port: member.remoting_port,
            listeners: member.listeners,
        });
        GroupRoute {
            cluster: self.config.cluster.clone(),
            broker_group: self.config.broker_group.clone(),
            term,
            leader_id,
            members: members.collect(),
            revision,
            auto_create_topics: self.settings().auto_create_topics(),
            auto_creates_mixed_topics: self.config.auto_creates_mixed_topics,
            broker_group_id: self.raft.broker_group_id(),
            catalog: catalog.version,
            catalog_members: catalog.members.iter().map(|member| member.broker_group_id).collect(),
            is_catalog_owner,
            original_cluster_id: catalog.original_cluster_id,
            is_draining,
            leader_peer_address,
            is_leaderless: leader_id == 0,
            load_balancer: self.config.load_balancer.clone().unwrap_or_default(),
            uses_spare_names: self.config.spare_names,
            log_bytes: self.raft.log().disk_bytes(),
            standby_addresses,
            succession: self.raft.succession(),
            ..Default::default()
        }
    }

    /// Returns the identity and the addresses under which admin tools discover this node.
    pub(crate) fn announcement(&self) -> DiscoveredNode {
        let config = &self.config;
        let members = self.raft.members();
        let is_voter =
            members.iter().any(|member| member.node_id == config.node_id && member.voter);
        let cluster_id = self.catalog().version().cluster_id;
        // Name servers hide a detached node, but `raftmq site rejoin` must find a replaced one.
        let is_detached = is_voter && !self.is_in_cluster() && self.raft.successor().is_none();
        DiscoveredNode {
            cluster: config.cluster.clone(),
            cluster_id,
            broker_group: config.broker_group.clone(),
            broker_group_id: self.raft.broker_group_id(),
            node_id: config.node_id,
            client_address: config.client_advertise.clone(),
            admin_address: config.advertised_admin_address(),
            http_address: config.advertised_http_address(),
            listeners: config.advertised_listeners(),
            is_detached,
            is_member: self.raft.is_member(),
            is_serving: is_voter
                && !is_detached
                && self.raft.is_member()
                && !self.raft.is_quarantined(),
            has_leader: *self.leadership.borrow() != Leadership::None,
            is_unavailable: false,
            is_promoted: self.raft.succession().is_some(),
        }
    }

    /// Returns the nodes as routes list them, starting with the leader. The list is empty while
    /// there is no leader.
    pub(crate) fn routed_nodes(&self) -> Vec<RouteMember> {
        let route = self.route_without_topics();
        route.members_leader_first().into_iter().filter(|_| !route.is_leaderless).cloned().collect()
    }

    /// Waits until [`Self::routed_nodes`] differs from `previous`. Only the leader notices
    /// every change.
    pub(crate) async fn wait_for_address_change(&self, previous: &[RouteMember]) {
        let mut leadership = self.leadership.clone();
        loop {
            leadership.mark_unchanged();
            let members_change = self.raft.next_members_change();
            if self.routed_nodes() != previous {
                return;
            }
            tokio::select! {
                () = members_change => (),
                Ok(()) = leadership.changed() => (),
            }
        }
    }

    /// Returns the ID of a topic.
    ///
    /// # Errors
    /// Returns [`RequestError::TopicNotFound`] if the topic does not exist.
    pub fn topic_id(&self, name: &str) -> Result<TopicId, RequestError> {
        let id = self.state.read().topic(name).map(|topic| topic.id());
        id.ok_or_else(|| RequestError::TopicNotFound(name.to_owned()))
    }

    /// Returns the ID of a consumer group.
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the group does not exist.
    pub fn group_id(&self, name: &str) -> Result<GroupId, RequestError> {
        let id = self.state.read().group(name).map(|group| group.id());
        id.ok_or_else(|| RequestError::GroupNotFound(name.to_owned()))
    }

    /// Returns the group ID and topic ID for each topic that a consumer group consumes.
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the group does not exist.
    pub fn consumed_topics(&self, group: &str) -> Result<Vec<GroupTopic>, RequestError> {
        let group_id = self.group_id(group)?;
        Ok(self.state.read().consumer_states.ids_for_group(group_id).collect::<Vec<_>>())
    }

    /// Returns the consumer groups of a topic. Broadcasting consumers store no offsets on the
    /// broker, so their groups are found through the subscriptions registered on this node.
    pub fn consumer_groups(&self, topic: &str) -> BTreeSet<String> {
        let mut groups = self.clients.groups_of_topic(topic);
        let state = self.state.read();
        // The members of a deleted group may still be connected.
        groups.retain(|group| state.group(group).is_some());
        if let Some(topic) = state.topic(topic) {
            groups.extend(state.consumers(topic.id()));
        }
        groups
    }

    /// Runs `work`, which may block on the disk, on a blocking thread. Returns `None` if the node
    /// is shutting down.
    pub async fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        let node = self.clone();
        task::spawn_blocking(move || work(&node)).await.ok()
    }

    /// Returns the index entry at `offset` of a queue, without blocking the async runtime.
    pub async fn index_entry(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        offset: QueueOffset,
    ) -> Option<IndexEntry> {
        let mut cached = {
            let state = self.state.read();
            let topic = state.topics.get(&topic_id);
            topic.and_then(|topic| state.index_cache.get(topic, queue_id, offset))
        };
        if cached.is_none() {
            let ids = TopicQueue::new(topic_id, queue_id);
            let offsets = offset..QueueOffset(offset.get().saturating_add(1));
            state::resident_index_entries(self.raft.store(), ids, offsets, |_, entry| {
                cached = Some(entry);
                false
            });
        }
        if cached.is_some() {
            return cached;
        }
        let find = move |store: &StateStore| state::index_entry(store, topic_id, queue_id, offset);
        self.raft.query_state(find).await
    }

    /// Reads the message that an index entry points to. May block on the disk.
    pub fn read(&self, entry: &IndexEntry) -> Result<StoredRecord, ReadError> {
        parse(self.raft.read_record(&entry.record())?)
    }

    /// Reads the message that an index entry points to, without blocking the async runtime.
    pub async fn read_one(&self, entry: &IndexEntry) -> Result<StoredRecord, ReadError> {
        let read = self.read_all([entry].into_iter()).await.pop();
        // `read_all` returns one result per entry, so the fallback is never used.
        read.unwrap_or(Err(ReadError::Absent { index: entry.log_index.get() }))
    }

    /// Reads the messages that the index entries point to, in order, without blocking the async
    /// runtime.
    pub async fn read_all(
        &self,
        entries: impl Iterator<Item = &IndexEntry>,
    ) -> Vec<Result<StoredRecord, ReadError>> {
        let locations: Vec<_> = entries.map(IndexEntry::record).collect();
        let records = self.raft.read_records(&locations).await;
        records.into_iter().map(|record| record.and_then(parse)).collect()
    }

    /// Returns whether this node is a follower that may serve consumers from its own log. A quarantined
    /// node has diverged from the other replicas.
    pub(crate) fn may_read_as_follower(&self) -> bool {
        matches!(*self.leadership.borrow(), Leadership::Remote { .. })
            && !self.raft.is_quarantined()
            && self.last_slow_read.lock().is_none_or(|at| at.elapsed() >= SLOW_READ_BACKOFF)
    }

    /// Awaits a follower's read of its own log. If that is slow, this returns `None`, and the follower leaves
    /// all reads to the leader for a while.
    pub(crate) async fn read_promptly<T>(&self, read: impl Future<Output = T>) -> Option<T> {
        let outcome = tokio::time::timeout(FOLLOWER_READ_TIMEOUT, read).await.ok();
        if outcome.is_none() {
            *self.last_slow_read.lock() = Some(tokio::time::Instant::now());
        }
        outcome
    }

    /// Waits until `find` returns a value, re-evaluating it whenever this node applies a change to
    /// a topic or consumer group.
    pub async fn wait_for_applied<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        let mut metadata = self.metadata.clone();
        loop {
            if let Some(found) = find(&self.state.read()) {
                return found;
            }
            if metadata.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until this node is the leader and ready to serve, and returns the term. Never
    /// completes if Raft has stopped.
    pub async fn wait_for_leadership(&self) -> u64 {
        let mut leadership = self.leadership.clone();
        loop {
            if let Some(term) = self.leading_term() {
                return term;
            }
            if leadership.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the other nodes have sent this leader the lists of their connected clients, or
    /// until the wait times out. Fails if this node is not the leader.
    pub async fn wait_for_client_lists(&self) -> Result<(), HandleError> {
        let term = self.leading_term().ok_or(ProposeError::NotLeader)?;
        // Every filtered pull calls this function, so avoid listing the nodes once the wait is over.
        if self.clients.client_lists_age(term).is_some_and(|age| age >= CLIENT_LIST_TIMEOUT) {
            return Ok(());
        }
        let peer_ids = |with_unreachable: bool| {
            let mut peers = self.raft.serving_members();
            peers.retain(|peer| {
                peer.node_id != self.config.node_id && (with_unreachable || !peer.unreachable)
            });
            peers.into_iter().map(|member| member.node_id).collect::<Vec<_>>()
        };
        let received = async {
            // A new leader may not know yet which nodes are reachable, so first wait briefly for
            // all of them.
            self.clients.wait_for_client_lists(term, &peer_ids(true), FIRST_CONTACT_TIMEOUT).await;
            self.clients.wait_for_client_lists(term, &peer_ids(false), CLIENT_LIST_TIMEOUT).await;
        };
        tokio::select! {
            () = received => Ok(()),
            () = self.wait_for_leadership_loss(term) => Err(ProposeError::NotLeader.into()),
        }
    }

    /// Waits until this node is no longer the leader of `term`.
    pub async fn wait_for_leadership_loss(&self, term: u64) {
        let mut leadership = self.leadership.clone();
        // An error means that Raft has stopped, which also ends the leadership.
        let _ = leadership.wait_for(|current| *current != Leadership::Local { term }).await;
    }
}

/// Parses a record that was read from the log.
pub(crate) fn parse(record: Bytes) -> Result<StoredRecord, ReadError> {
    StoredRecord::parse(record)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error).into())
}

/// Converts a topic record into its route entry.
pub fn route_topic(record: &wire::TopicRecord) -> RouteTopic {
    RouteTopic {
        name: record.name.clone(),
        queue_count: record.queue_count,
        message_types: record.settings().message_types.clone(),
        compacted: record.settings().compacted(),
        permission: record.settings().permission().into(),
        id: record.uid,
        is_deleted: false,
    }
}

/// Returns the entry that the broker group's route has for the topic `name`, if any.
fn listed_topic(state: &State, name: &str) -> Option<RouteTopic> {
    if let Some(topic) = state.topic(name) {
        return topic.is_local().then(|| route_topic(&topic.record));
    }
    match name.strip_prefix(names::RETRY_PREFIX).and_then(|group| state.group(group)) {
        Some(_) => (state.groups.len() <= RETRY_PLACEHOLDERS_MAX).then(|| auto_created_topic(name)),
        None => deleted_route_topic(state, name),
    }
}

/// Returns the route entry of a topic whose deletion is incomplete.
fn deleted_route_topic(state: &State, name: &str) -> Option<RouteTopic> {
    let entry = state.catalog.entry(Kind::Topic, name).filter(|entry| entry.is_deleted())?;
    Some(RouteTopic { name: name.to_owned(), id: entry.id, is_deleted: true, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::node::test_util::{
        occupy_blocking_thread, single_node_fixture, with_one_blocking_thread,
    };
    use raftmq_state::command::Command;

    #[tokio::test(flavor = "multi_thread")]
    async fn route_lists_placeholder_retry_topics_up_to_a_limit() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let group = wire::CreateGroup {
            name: "g".into(),
            settings: Some(wire::GroupSettings { max_attempts: Some(1), ..Default::default() }),
        };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let topics = node.route().await.unwrap().topics.into_iter();
        let names: Vec<_> = topics.map(|topic| topic.name).collect();
        assert_eq!(names, ["%RETRY%g"]);
        // Placeholder retry topics must not crowd out real topics.
        let group = |id| {
            (GroupId(id), wire::GroupRecord { id, name: format!("g{id}"), ..Default::default() })
        };
        node.state.write().groups.extend((2..2000).map(group));
        assert_eq!(node.route().await.unwrap().topics.len(), RETRY_PLACEHOLDERS_MAX);
        raft.shutdown().await;
    }

    #[test]
    fn route_topics_are_copied_on_a_blocking_thread() {
        with_one_blocking_thread(async {
            let (node, raft, _directory) = single_node_fixture().await;
            let busy = occupy_blocking_thread();
            let mut copying = Box::pin(node.route());
            assert!(copying.as_mut().now_or_never().is_none());
            busy.release().await;
            assert!(copying.await.is_some());
            raft.shutdown().await;
        });
    }
}

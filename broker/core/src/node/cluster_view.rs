//! This node's view of the other broker groups in the cluster, as reported by name servers, and
//! connections to their leaders.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::future::{join_all, try_join};
use futures::stream::FuturesUnordered;
use raftmq_env::sync::Mutex;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::discovery_client::DiscoveryClient;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::{names, v2};
use raftmq_raft_store::{ProbeError, ProposeError, status_text};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Node;
use super::remote_consumers::RemoteConsumers;
use crate::error::RequestError;
use crate::peers::request_with_timeout;

/// The timeout for a request to a name server.
pub const NAME_SERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time to live of the cached broker group list that is used to forward sends and replies.
const GROUP_CACHE_TTL: Duration = Duration::from_secs(1);
/// The maximum wait for a name server to list a new topic. RocketMQ's tools time out topic creation
/// after 3 s.
const TOPIC_LISTING_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The reason why this node cannot find another broker group, or exchange metadata with it.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// Other broker groups exist, but this node cannot authenticate them.
    #[error("with require_auth, communication between broker groups requires tls_ca")]
    Untrusted,
    /// No name server lists a leader for the broker group with this ID.
    #[error("broker group {0:016x} has no leader")]
    UnknownLeader(u64),
    /// The broker group with this name is registered without a leader.
    #[error("broker group {0} has no leader; start its nodes")]
    Leaderless(String),
    /// The leader of another broker group did not handle a request.
    #[error("request to broker group {name} (leader at {address}) failed: {reason}")]
    Request {
        /// The name of the broker group.
        name: String,
        /// The peer address of its leader.
        address: String,
        /// The message of the failure.
        reason: String,
    },
    /// The local broker group did not store the metadata.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

type BrokerGroups = Arc<Vec<wire::BrokerGroup>>;

/// Node-local state about the other broker groups of the cluster.
#[derive(Default)]
pub struct ClusterView {
    /// The cached list of other broker groups and the time at which it was fetched.
    cached_groups: Mutex<Option<(Instant, BrokerGroups)>>,
    /// The IDs of topics that are being moved to another broker group. Sends to these topics wait.
    moving: watch::Sender<BTreeSet<TopicId>>,
    /// The term in which this node synced metadata as the leader, and the time at which that sync
    /// expires unless it is renewed.
    synced: watch::Sender<Option<(u64, Instant)>>,
    /// Whether this leader's group has returned from an outage, and has not yet found out which
    /// topics the other groups deleted in the meantime. Sends to shared topics wait.
    pub(crate) is_returning: watch::Sender<bool>,
    /// The name of each other broker group, and whether the last response of a name server listed
    /// it. Only the leader keeps it up to date.
    pub(crate) is_group_up: Mutex<Vec<(String, bool)>>,
    pub(crate) remote_consumers: RemoteConsumers,
}

/// A guard that marks a topic as moving to another broker group until it is dropped.
pub struct TopicMoveGuard<'a> {
    cluster_view: &'a ClusterView,
    topic_id: TopicId,
}

impl ClusterView {
    /// Records that the leader of `term` has synced topics, consumer groups and users with the
    /// other broker groups. For `valid_for`, it may then register routes and accept sends to topics
    /// that all groups share.
    pub(crate) fn record_synced(&self, term: u64, valid_for: Duration) {
        self.synced.send_replace(Some((term, Instant::now() + valid_for)));
    }

    /// Marks a topic as moving until the guard is dropped.
    pub fn begin_move(&self, topic_id: TopicId) -> TopicMoveGuard<'_> {
        self.moving.send_modify(|topics| {
            topics.insert(topic_id);
        });
        TopicMoveGuard { cluster_view: self, topic_id }
    }
}

impl Drop for TopicMoveGuard<'_> {
    fn drop(&mut self) {
        self.cluster_view.moving.send_modify(|topics| {
            topics.remove(&self.topic_id);
        });
    }
}

impl Node {
    /// Returns whether this leader has synced metadata with the other broker groups
    /// (`tasks::metadata_sync`) or has timed out waiting for them. Always `true` without name
    /// servers, because no other group can be discovered.
    pub(crate) fn is_synced(&self) -> bool {
        if self.config.name_servers.is_empty() {
            return true;
        }
        let synced = *self.cluster_view.synced.borrow();
        synced.is_some_and(|(term, expires_at)| {
            self.leading_term() == Some(term) && Instant::now() < expires_at
        })
    }

    /// Waits until [`Self::is_synced`] holds. Returns `false` if this node loses leadership or
    /// stops first.
    pub(crate) async fn wait_for_sync(&self) -> bool {
        let mut synced = self.cluster_view.synced.subscribe();
        while !self.is_synced() {
            let Some(term) = self.leading_term() else { return false };
            tokio::select! {
                _ = synced.changed() => (),
                () = self.wait_for_leadership_loss(term) => return false,
                () = self.stop.cancelled() => return false,
            }
        }
        true
    }

    /// Returns whether this leader may store messages in topics that all broker groups share.
    pub(crate) fn accepts_shared_sends(&self) -> bool {
        self.is_synced() && !*self.cluster_view.is_returning.borrow()
    }

    /// Waits until [`Self::accepts_shared_sends`] holds. Returns `false` if this node loses
    /// leadership or stops first.
    pub(crate) async fn wait_to_accept_shared_sends(&self) -> bool {
        let Some(term) = self.leading_term() else { return false };
        let mut is_returning = self.cluster_view.is_returning.subscribe();
        self.wait_for_sync().await
            && tokio::select! {
                true = async { is_returning.wait_for(|value| !value).await.is_ok() } => true,
                () = self.wait_for_leadership_loss(term) => false,
                () = self.stop.cancelled() => false,
            }
    }

    /// Queries all name servers concurrently for the broker groups of the cluster, so that a hung
    /// name server causes no delay. Returns the first response with both a group and a cluster ID,
    /// otherwise the most complete response, or `None` if no name server responds.
    pub fn query_name_servers(&self) -> BoxFuture<'_, Option<wire::ListClusterResponse>> {
        Box::pin(async move {
            let mut responses = FuturesUnordered::new();
            for address in &self.config.name_servers {
                responses.push(self.list_cluster(address, wire::ListClusterRequest::default()));
            }
            let mut best: Option<wire::ListClusterResponse> = None;
            while let Some(response) = responses.next().await {
                let Some(listed) = response else { continue };
                if listed.cluster_id != 0 && !listed.broker_groups.is_empty() {
                    return Some(listed);
                }
                let rank = |cluster: &wire::ListClusterResponse| {
                    (cluster.cluster_id != 0, cluster.broker_groups.len())
                };
                if best.as_ref().is_none_or(|best| rank(best) < rank(&listed)) {
                    best = Some(listed);
                }
            }
            best
        })
    }

    /// Returns the assignments of all broker groups, from the first name server that has some. The
    /// list is empty if the cluster has no other broker group, or the topic is not registered yet.
    ///
    /// # Errors
    /// Fails if no name server has any route. A Java push consumer then keeps its assignments,
    /// whereas a partial list would make it stop receiving from the other broker groups.
    pub fn cluster_assignments<'a>(
        &'a self,
        request: &'a tonic::Request<v2::QueryAssignmentRequest>,
    ) -> BoxFuture<'a, Result<Vec<v2::Assignment>, RequestError>> {
        Box::pin(async move {
            let is_alone =
                self.state.read().known_broker_groups.values().all(|one| one.is_forgotten);
            if is_alone || self.config.name_servers.is_empty() {
                return Ok(Vec::new());
            }
            let mut responses = FuturesUnordered::new();
            for address in &self.config.name_servers {
                let Some(channel) = self.peers.name_server_channel(address) else { continue };
                let mut query =
                    request_with_timeout(NAME_SERVER_TIMEOUT, request.get_ref().clone());
                // These headers determine the topic and the layout of the addresses.
                for name in [names::NAMESPACE_HEADER, "x-mq-language", "x-mq-client-version"] {
                    if let Some(value) = request.metadata().get(name) {
                        query.metadata_mut().insert(name, value.clone());
                    }
                }
                responses.push(async move {
                    MessagingServiceClient::new(channel).query_assignment(query).await
                });
            }
            let mut is_unregistered = false;
            while let Some(response) = responses.next().await {
                let Ok(response) = response.map(tonic::Response::into_inner) else { continue };
                match response.status.unwrap_or_default().code() {
                    v2::Code::Ok => return Ok(response.assignments),
                    v2::Code::TopicNotFound => is_unregistered = true,
                    _ => (),
                }
            }
            is_unregistered.then(Vec::new).ok_or_else(|| {
            RequestError::Unavailable(format!(
                "cannot assign the queues of all broker groups, because no name server returned \
                 the topic's route; check the name servers at {}",
                self.config.name_servers.join(", ")
            ))
        })
        })
    }

    /// Queries all name servers concurrently for what they know about this cluster.
    pub fn name_server_statuses(&self) -> BoxFuture<'_, Vec<wire::NameServerStatus>> {
        Box::pin(async move {
            let statuses = self.config.name_servers.iter().map(|address| async move {
                let status = self.name_server_status(address).await.unwrap_or_else(|error| {
                    wire::NameServerStatus { unreachable: error.to_string(), ..Default::default() }
                });
                wire::NameServerStatus { address: address.clone(), ..status }
            });
            join_all(statuses).await
        })
    }

    async fn name_server_status(
        &self,
        address: &str,
    ) -> Result<wire::NameServerStatus, ProbeError> {
        let channel = self.peers.name_server_channel(address).ok_or(ProbeError::InvalidAddress)?;
        let cluster = &self.config.cluster;
        let started_at = Instant::now();
        let mut registry = NameServerClient::new(channel.clone());
        let mut discovery = DiscoveryClient::new(channel);
        let request = wire::ListClusterRequest { cluster: cluster.clone(), ..Default::default() };
        let responses =
            try_join(registry.list_cluster(request), discovery.discover(wire::DiscoverRequest {}));
        let (listed, discovered) = tokio::time::timeout(NAME_SERVER_TIMEOUT, responses)
            .await
            .map_err(|_| ProbeError::Timeout(NAME_SERVER_TIMEOUT))?
            .map_err(|status| ProbeError::Failed(status_text(&status).to_owned()))?;
        let listed = listed.into_inner();
        let mut nodes = discovered.into_inner().nodes;
        nodes.retain(|node| node.cluster == *cluster);
        Ok(wire::NameServerStatus {
            version: listed.version,
            response_ms: started_at.elapsed().as_secs_f64() * 1e3,
            broker_groups: listed.broker_groups,
            unreachable_broker_groups: listed.unreachable_broker_groups,
            nodes,
            ..Default::default()
        })
    }

    /// Proposes an ID for a cluster that has none and returns the winning ID, or 0 if no name
    /// server responds. All broker groups try the name servers in sorted order, so the same name
    /// server decides.
    pub(crate) async fn propose_cluster_id(&self, proposed_cluster_id: u64) -> u64 {
        let request = wire::ListClusterRequest { proposed_cluster_id, ..Default::default() };
        let mut addresses = self.config.name_servers.clone();
        addresses.sort_unstable();
        for address in addresses {
            if let Some(listed) = self.list_cluster(&address, request.clone()).await {
                return listed.cluster_id;
            }
        }
        0
    }

    /// Queries one name server for this cluster and omits groups whose data belongs to another
    /// cluster. Returns `None` if the request fails.
    async fn list_cluster(
        &self,
        address: &str,
        request: wire::ListClusterRequest,
    ) -> Option<wire::ListClusterResponse> {
        let mut listed = self.list_cluster_unfiltered(address, request).await?;
        let cluster_id = self.state.read().cluster_id;
        listed.broker_groups.retain(|group| {
            cluster_id == 0 || group.cluster_id == 0 || group.cluster_id == cluster_id
        });
        Some(listed)
    }

    /// Queries one name server for all broker groups that are registered under this cluster's name.
    async fn list_cluster_unfiltered(
        &self,
        address: &str,
        request: wire::ListClusterRequest,
    ) -> Option<wire::ListClusterResponse> {
        let request = wire::ListClusterRequest { cluster: self.config.cluster.clone(), ..request };
        let request = request_with_timeout(NAME_SERVER_TIMEOUT, request);
        let listed = self.peers.name_server_client(address)?.list_cluster(request).await;
        Some(listed.ok()?.into_inner())
    }

    /// Returns whether this broker group may cooperate with other groups. With access control
    /// enabled this requires mutual TLS, because otherwise any process could register with a name
    /// server as a broker group.
    pub fn trusts_broker_groups(&self) -> bool {
        !self.config.require_auth || self.config.authenticates_peers()
    }

    /// Returns the other broker groups that match `request`, according to the first name server
    /// with a usable response. The list is empty if no name server responds.
    ///
    /// # Errors
    /// Fails if other groups exist but [`Self::trusts_broker_groups`] is `false`.
    pub fn other_broker_groups(
        &self,
        request: wire::ListClusterRequest,
    ) -> BoxFuture<'_, Result<Vec<wire::BrokerGroup>, ClusterError>> {
        Box::pin(async move { self.broker_groups(request).await.map(|(_, others)| others) })
    }

    /// Returns the broker groups that receive this group's metadata changes.
    ///
    /// The list is empty unless the name server lists this group with one of its members as the
    /// leader. Without this check, a test broker that reuses the name of a production group could
    /// delete topics across the whole cluster.
    ///
    /// # Errors
    /// See [`Self::other_broker_groups`].
    pub fn metadata_sync_targets(
        &self,
    ) -> BoxFuture<'_, Result<Vec<wire::BrokerGroup>, ClusterError>> {
        Box::pin(async move {
            let (own, others) = self.broker_groups(Default::default()).await?;
            let is_own = |own: wire::BrokerGroup| {
                // The broker group ID is not enough, because a group that was started from copied data
                // directories has the same ID.
                let mut members = self.raft.members().into_iter();
                own.broker_group_id == self.raft.broker_group_id()
                    && members.any(|member| member.peer_address == own.leader_peer_address)
            };
            Ok(if own.is_some_and(is_own) { others } else { Vec::new() })
        })
    }

    /// Returns the name of the other broker group that has the FIFO or compacted topic, if a name
    /// server lists one.
    pub fn ordered_topic_owner<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let request =
                wire::ListClusterRequest { ordered_topic: topic.to_owned(), ..Default::default() };
            let owners = self.other_broker_groups(request).await.ok()?;
            owners.into_iter().next().map(|owner| owner.name)
        })
    }

    /// Returns the registered group with this group's name, if any, and all other groups.
    async fn broker_groups(
        &self,
        request: wire::ListClusterRequest,
    ) -> Result<(Option<wire::BrokerGroup>, Vec<wire::BrokerGroup>), ClusterError> {
        let listed = self.first_usable_listing(request).await?.unwrap_or_default();
        let (mut own, others): (Vec<_>, Vec<_>) = listed
            .broker_groups
            .into_iter()
            .partition(|group| group.name == self.config.broker_group);
        Ok((own.pop(), others))
    }

    /// Queries one name server after another, and returns the first response that is unlikely to
    /// lack a broker group, or `None` if there is no such response.
    ///
    /// # Errors
    /// See [`Self::other_broker_groups`].
    pub fn first_usable_listing(
        &self,
        request: wire::ListClusterRequest,
    ) -> BoxFuture<'_, Result<Option<wire::ListClusterResponse>, ClusterError>> {
        Box::pin(async move {
            for address in &self.config.name_servers {
                let Some(listed) = self.list_cluster(address, request.clone()).await else {
                    continue;
                };
                let is_own = |group: &wire::BrokerGroup| group.name == self.config.broker_group;
                let has_others = !listed.broker_groups.iter().all(is_own);
                // Try the next name server if this one lists no other group and may lack some. It has
                // probably just started if it does not list this group either. A query for the owner of
                // a topic (`ordered_topic`) omits all other groups, so it gives no such hint. An empty
                // response to a query for groups with different metadata (`differing_from`) is normal.
                let is_complete =
                    listed.broker_groups.iter().any(is_own) && request.ordered_topic.is_empty();
                if !has_others && !is_complete && request.differing_from.is_none() {
                    continue;
                }
                if has_others && !self.trusts_broker_groups() {
                    return Err(ClusterError::Untrusted);
                }
                return Ok(Some(listed));
            }
            Ok(None)
        })
    }

    /// Waits, for at most `TOPIC_LISTING_TIMEOUT`, until a name server lists this group as the
    /// owner of an ordered (FIFO or compacted) topic. Only one group may have such a topic, but
    /// RocketMQ's tools create it in one group after another, so the next group must be able to
    /// find the owner.
    pub fn wait_for_topic_listed<'a>(&'a self, ordered_topic: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let request = wire::ListClusterRequest {
                ordered_topic: ordered_topic.to_owned(),
                ..Default::default()
            };
            let is_own =
                |broker_group: &wire::BrokerGroup| broker_group.name == self.config.broker_group;
            let listed = Box::pin(async {
                loop {
                    for address in &self.config.name_servers {
                        let listed = self.list_cluster_unfiltered(address, request.clone()).await;
                        if listed.is_some_and(|listed| listed.broker_groups.iter().any(is_own)) {
                            return;
                        }
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            });
            if !self.config.name_servers.is_empty() {
                // The wait is pointless without name servers, because no other group can be discovered.
                let _late = tokio::time::timeout(TOPIC_LISTING_TIMEOUT, listed).await;
            }
        })
    }

    /// Returns the other broker groups, from a cache that is at most `GROUP_CACHE_TTL` old.
    ///
    /// # Errors
    /// See [`Self::other_broker_groups`].
    pub(crate) async fn cached_broker_groups(&self) -> Result<BrokerGroups, ClusterError> {
        let cached = self.cluster_view.cached_groups.lock().clone();
        if let Some((fetched_at, groups)) = cached
            && fetched_at.elapsed() < GROUP_CACHE_TTL
        {
            return Ok(groups);
        }
        let groups = Arc::new(self.other_broker_groups(Default::default()).await?);
        *self.cluster_view.cached_groups.lock() = Some((Instant::now(), groups.clone()));
        Ok(groups)
    }

    /// Returns the peer address of the leader of another broker group.
    pub(crate) async fn broker_group_leader(
        &self,
        broker_group_id: u64,
    ) -> Result<String, ClusterError> {
        let broker_groups = self.cached_broker_groups().await?;
        let broker_group =
            broker_groups.iter().find(|group| group.broker_group_id == broker_group_id);
        let address = broker_group.map(|group| group.leader_peer_address.clone());
        address
            .filter(|address| !address.is_empty())
            .ok_or(ClusterError::UnknownLeader(broker_group_id))
    }

    /// Returns the ID of the broker group that a topic has moved to, if any. Waits while a move is
    /// in progress.
    pub(crate) async fn moved_to(&self, topic: &str) -> Option<u64> {
        let lookup = || {
            let state = self.state.read();
            state.topic(topic).map(|topic| (topic.id(), topic.moved_to))
        };
        let (topic_id, mut broker_group_id) = lookup()?;
        if self.cluster_view.moving.borrow().contains(&topic_id) {
            let mut moving = self.cluster_view.moving.subscribe();
            // This cannot fail, because the sender lives as long as the node.
            let _ = moving.wait_for(|topics| !topics.contains(&topic_id)).await;
            broker_group_id = lookup()?.1;
        }
        Some(broker_group_id).filter(|id| *id != 0)
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::config::Config;
    use crate::node::test_util::{mock_name_server, single_node_fixture};
    use crate::request::{RequestContext, RequestError, Resources};
    use crate::service::Service;

    #[tokio::test]
    async fn next_name_server_is_queried_if_no_other_group_is_listed() {
        let (node, _raft, _directory) = single_node_fixture().await;
        let broker_group =
            |name: &str| wire::BrokerGroup { name: name.to_owned(), ..Default::default() };
        let own = broker_group(&node.config.broker_group);
        let other = broker_group("broker-b");
        let responses = [vec![vec![]], vec![vec![own]], vec![vec![other.clone()]]];
        let name_servers = futures::future::join_all(responses.map(mock_name_server)).await;
        let config = Arc::new(Config { name_servers, ..(*node.config).clone() });
        let node = Node { config, ..node };
        let request = wire::ListClusterRequest { ordered_topic: "t".into(), ..Default::default() };
        assert_eq!(node.other_broker_groups(request).await.unwrap(), vec![other]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ordered_topic_of_another_group_is_not_created_automatically() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let leaderless = wire::BrokerGroup { name: "broker-b".to_owned(), ..Default::default() };
        let name_servers = vec![mock_name_server(vec![vec![leaderless]; 2]).await];
        let config = Config { name_servers, auto_create_topics: true, ..(*node.config).clone() };
        let node = Node { config: Arc::new(config), ..node };
        let service = Service::new(node.clone());
        let context = RequestContext::for_test(&node);
        let created = service.ensure_exists(&context, Resources::topic("t")).await;
        assert!(matches!(created, Err(RequestError::Unavailable(_))), "{created:?}");
        let created = service.create_from_template(&context, "t", 4).await;
        assert!(matches!(created, Err(RequestError::Unavailable(_))), "{created:?}");
        assert!(node.state.read().topic("t").is_none());
        raft.shutdown().await;
    }

    #[tokio::test]
    async fn status_request_to_a_hung_peer_times_out() {
        let (node, _raft, _directory) = single_node_fixture().await;
        // The socket accepts connections but never reads from them.
        let hung_listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = hung_listener.local_addr().unwrap().to_string();
        for _ in 0..5 {
            let status = node.peers.peer_status(&address, Duration::from_millis(20)).await;
            assert_eq!(status.unwrap_err().to_string(), "no response within 20 ms");
        }
    }

    #[tokio::test]
    async fn waits_until_a_name_server_lists_a_new_ordered_topic() {
        let (node, _raft, _directory) = single_node_fixture().await;
        let broker_group =
            |name: &str| wire::BrokerGroup { name: name.to_owned(), ..Default::default() };
        let own = broker_group(&node.config.broker_group);
        let other = broker_group("broker-b");
        let name_servers =
            vec![mock_name_server(vec![vec![], vec![own], vec![other.clone()]]).await];
        let config = Arc::new(Config { name_servers, ..(*node.config).clone() });
        let node = Node { config, ..node };
        node.wait_for_topic_listed("t").await;
        // The wait consumed the first two responses.
        assert_eq!(node.other_broker_groups(Default::default()).await.unwrap(), vec![other]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn metadata_sync_is_valid_only_in_its_term_and_until_expiry() {
        let (node, raft, _directory) = single_node_fixture().await;
        let term = node.wait_for_leadership().await;
        assert!(node.is_synced(), "a group without name servers is always synced");
        let name_servers = vec![mock_name_server(Vec::new()).await];
        let config = Arc::new(Config { name_servers, ..(*node.config).clone() });
        let node = Node { config, ..node };
        assert!(!node.is_synced());
        let hour = Duration::from_secs(3600);
        for (term, valid_for) in [(term + 1, hour), (term, Duration::ZERO)] {
            node.cluster_view.record_synced(term, valid_for);
            assert!(!node.is_synced());
        }
        let (is_synced, ()) = tokio::join!(node.wait_for_sync(), async {
            node.cluster_view.record_synced(term, hour)
        });
        assert!(is_synced);
        raft.shutdown().await;
    }
}

//! The broker groups of the cluster, including those that are down.
//!
//! The catalog lists the members of the cluster, and the name servers know their leaders.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_proto::names::DEAD_LETTER_PREFIX;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use tokio::time::Instant;
use tonic::Status;

use super::Node;
use super::cluster_view::CloneStatus;
use crate::peers::BrokerGroupChannel;

/// The time after which a leader that does not respond to a probe is considered hung.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The time in which the nodes of a broker group that no name server lists must report their roles.
const ROLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time to live of the cached broker group list that is used to forward sends and replies.
const GROUP_CACHE_TTL: Duration = Duration::from_secs(1);

/// The time for which the local copy of the catalog counts as current after it was confirmed.
const CONFIRMATION_TTL: Duration = Duration::from_secs(10);

/// Another broker group of the cluster.
#[derive(Clone)]
pub struct OtherBrokerGroup {
    /// Its registration, or else its name, its ID and the address of its leader if it has one.
    pub route: wire::BrokerGroup,
    /// Whether a name server currently lists it.
    pub is_listed: bool,
}

impl OtherBrokerGroup {
    /// Returns a broker group of which only the name is known.
    pub fn named(name: String) -> Self {
        Self { route: wire::BrokerGroup { name, ..Default::default() }, is_listed: false }
    }
}

impl Node {
    /// Returns the version, the members and the settings of this node's copy of the catalog.
    pub fn catalog(&self) -> Arc<wire::CatalogHeader> {
        self.state.read().catalog.header.clone()
    }

    /// Returns the peer address of each voter of this broker group.
    pub fn peer_addresses(&self) -> Vec<String> {
        let voters = self.raft.members().into_iter().filter(|member| member.voter);
        voters
            .map(|voter| self.peer_address_of(voter.node_id).unwrap_or(voter.peer_address))
            .collect()
    }

    /// Returns the peer address at which a node of this broker group runs. The membership cannot show it,
    /// because copied data directories still contain the addresses of the original.
    pub fn peer_address_of(&self, node_id: u64) -> Option<String> {
        let configured = self.config.members.iter().find(|node| node.node_id == node_id);
        let own = configured.filter(|_| node_id == self.config.node_id);
        own.map(|node| node.peer_address.clone()).or_else(|| self.raft.peer_address_in_use(node_id))
    }

    /// Returns whether this broker group's own copy of the catalog lists it. That is not the case
    /// before it has joined a cluster, or if it runs on restored or copied data.
    pub fn is_in_catalog(&self) -> bool {
        let catalog = self.catalog();
        let name = &self.config.broker_group;
        catalog.find_member(name, self.raft.broker_group_id(), &self.peer_addresses()).is_some()
    }

    /// Returns whether this node has tiered storage, or the catalog records that its data was written with it.
    pub fn is_tiered(&self) -> bool {
        let state = self.state.read();
        let member = state.catalog.header.member(state.catalog.local_member_id);
        self.config.tiered_storage_url.is_some() || member.is_some_and(|member| member.is_tiered)
    }

    /// Returns the size of the log, in bytes, above which `retention_size` deletes messages, if it
    /// does. It may scan the manifest.
    pub fn effective_size_limit(&self) -> Option<u64> {
        let limit = self.settings().retention_bytes();
        // Deleting a local segment also deletes all remote segments, which are older, even if they are
        // unconsumed. So the size limit does not apply. Nor does a limit that was chosen to upload segments.
        let is_unlimited = limit == 0
            || self.is_tiered()
            || self.catalog().has_tiered_owner()
            || self.raft.store().manifest().has_remote();
        (!is_unlimited).then_some(limit)
    }

    /// Returns whether this broker group is in its catalog, and the owner has not rejected it.
    pub fn is_in_cluster(&self) -> bool {
        self.fence() != wire::Fence::Rejected && self.is_in_catalog()
    }

    /// Returns whether this broker group is fenced, or runs on restored or copied data without being a member.
    pub(crate) fn is_detached(&self) -> bool {
        self.fence() != wire::Fence::None
            || !self.catalog().members.is_empty() && !self.is_in_catalog()
    }

    /// Returns whether another process runs at this node's peer address.
    pub fn clone_status(&self) -> CloneStatus {
        match self.cluster_view.is_clone.get() {
            None => CloneStatus::Unknown,
            Some(false) => CloneStatus::Original,
            Some(true) => CloneStatus::Clone,
        }
    }

    /// Records which process has responded at this node's peer address. Only the first call counts.
    pub fn set_is_clone(&self, is_clone: bool) {
        self.cluster_view.is_clone.get_or_init(|| is_clone);
    }

    /// Returns whether this broker group has no data, so that its catalog may be replaced without
    /// an operator. Dead letters and quarantined topics outlive their catalog entries.
    pub fn is_catalog_empty(&self) -> bool {
        let state = self.state.read();
        state.catalog.is_empty()
            && !state.catalog.is_partial
            && state.quarantined().is_none()
            && state.topics_with_prefix(DEAD_LETTER_PREFIX).all(|topic| topic.stored_bytes() == 0)
    }

    /// Records that this leader has every change of the catalog.
    pub fn confirm_catalog(&self) {
        *self.cluster_view.catalog_confirmed_at.lock() = Some(Instant::now());
    }

    /// Returns whether this leader may delete expired messages. An outdated catalog may lack an increase of
    /// a retention, so it deletes them only to keep a member's disk from filling up.
    pub(crate) fn may_expire_messages(&self) -> bool {
        let confirmed_at = *self.cluster_view.catalog_confirmed_at.lock();
        let is_partial = self.state.read().catalog.is_partial;
        let is_current = self.catalog().members.is_empty()
            || !is_partial && confirmed_at.is_some_and(|at| at.elapsed() < CONFIRMATION_TTL);
        !self.is_detached() && (is_current || self.disk_budget.shortfall_bytes() > 0)
    }

    /// Returns the reason why this broker group's copy of the catalog is known to be outdated, if any.
    pub fn fence(&self) -> wire::Fence {
        self.state.read().catalog.fence
    }

    /// Sets the values of `raftmq_broker_group_up`, by the name of each other broker group.
    pub fn set_broker_groups_up(&self, is_up: Vec<(String, bool)>) {
        *self.cluster_view.is_group_up.lock() = is_up;
    }

    /// Returns the other members of the cluster, sorted by name. A broker group that is not a member
    /// has none, so its requests never reach the cluster.
    pub fn other_members(&self) -> Vec<wire::CatalogMember> {
        let catalog = self.catalog();
        if catalog.members.len() < 2 || !self.is_in_cluster() {
            return Vec::new();
        }
        catalog
            .members
            .iter()
            .filter(|member| member.name != self.config.broker_group)
            .cloned()
            .collect()
    }

    /// Returns the other members of the cluster with their leaders, sorted by name.
    pub fn other_broker_groups(&self) -> BoxFuture<'_, Vec<OtherBrokerGroup>> {
        Box::pin(async move {
            let members = self.other_members();
            if members.is_empty() {
                return Vec::new();
            }
            let listed = self.query_name_servers().await.unwrap_or_default().broker_groups;
            join_all(members.into_iter().map(|member| self.locate(member, &listed))).await
        })
    }

    /// Finds the leader of `member` in `listed`, or else by asking its nodes.
    async fn locate(
        &self,
        member: wire::CatalogMember,
        listed: &[wire::BrokerGroup],
    ) -> OtherBrokerGroup {
        let id = member.broker_group_id;
        if let Some(route) = listed.iter().find(|route| route.broker_group_id == id) {
            return OtherBrokerGroup { route: route.clone(), is_listed: true };
        }
        let requests = member
            .peer_addresses
            .iter()
            .map(|address| self.peers.peer_status(address, ROLE_TIMEOUT));
        let statuses = join_all(requests.collect::<Vec<_>>()).await;
        let leaders =
            statuses.into_iter().zip(member.peer_addresses).filter_map(|(status, address)| {
                let status = status
                    .ok()
                    .filter(|status| status.broker_group_id == id && status.is_leader())?;
                Some((status.term, address))
            });
        let mut other = OtherBrokerGroup::named(member.name);
        other.route.broker_group_id = id;
        other.route.leader_peer_address = leaders.max().unwrap_or_default().1;
        other
    }

    /// Returns the other broker groups that have a leader, from a cache that is at most
    /// `GROUP_CACHE_TTL` old.
    pub(crate) async fn running_broker_groups(&self) -> Arc<[wire::BrokerGroup]> {
        let cached = self.cluster_view.cached_groups.lock().clone();
        if let Some((fetched_at, groups)) = cached
            && fetched_at.elapsed() < GROUP_CACHE_TTL
        {
            return groups;
        }
        let routes = self.other_broker_groups().await.into_iter().map(|other| other.route);
        let groups: Arc<[_]> = routes
            .filter(|route| !route.leader_peer_address.is_empty() && self.trusts_broker_groups())
            .collect();
        *self.cluster_view.cached_groups.lock() = Some((Instant::now(), groups.clone()));
        groups
    }

    /// Returns a channel to the leader of `other`, after checking that its process responds. A hung
    /// process still accepts requests, and could execute a change much later.
    ///
    /// # Errors
    /// Returns `UNAVAILABLE` after at most `PROBE_TIMEOUT`, or `FAILED_PRECONDITION` unless
    /// [`Self::trusts_broker_groups`] holds.
    pub fn connect_to<'a>(
        &'a self,
        other: &'a OtherBrokerGroup,
    ) -> BoxFuture<'a, Result<BrokerGroupChannel, Status>> {
        Box::pin(async move {
            if !self.trusts_broker_groups() {
                let text = "with require_auth, communication between broker groups requires tls_ca";
                return Err(Status::failed_precondition(text));
            }
            let address = &other.route.leader_peer_address;
            let channel = self.peers.leader_channel(&other.route).filter(|_| !address.is_empty());
            let channel =
                channel.ok_or_else(|| Status::unavailable("it has no reachable leader"))?;
            // The probe has no effect, because peer ports do not implement this RPC.
            let mut client = NameServerClient::new(channel.clone());
            let probe = client.list_routes(wire::ListRoutesRequest {});
            match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
                // Only transport errors have a source; a status from the peer has none.
                Ok(Err(status)) if status.source().is_some() => {
                    Err(Status::unavailable(format!("its leader at {address} is unreachable")))
                }
                Ok(_) => Ok(channel),
                Err(_) => {
                    Err(Status::unavailable(format!("its leader at {address} does not respond")))
                }
            }
        })
    }
}

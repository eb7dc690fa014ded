//! The broker groups of the cluster, including those that are down.
//!
//! The catalog lists the members of the cluster, and the name servers know their leaders.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use tokio::time::Instant;
use tonic::Status;

use super::Node;
use crate::error::RequestError;
use crate::peers::BrokerGroupChannel;

/// The time after which a leader that does not respond to a probe is considered hung.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The time for which a request waits for this broker group to become a member.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which the cached leader of a broker group that no name server lists must report its role.
const ROLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time to live of the cached broker group list that is used to forward sends and replies.
const GROUP_CACHE_TTL: Duration = Duration::from_secs(1);

/// Another broker group of the cluster.
#[derive(Clone)]
pub struct OtherBrokerGroup {
    /// The registration of its leader, or only its name if it has no known leader.
    pub route: wire::BrokerGroup,
}

impl OtherBrokerGroup {
    /// Returns a broker group of which only the name is known.
    pub fn named(name: String) -> Self {
        Self { route: wire::BrokerGroup { name, ..Default::default() } }
    }
}

impl Node {
    /// Returns the version, the members and the settings of this node's copy of the catalog.
    pub fn catalog(&self) -> Arc<wire::CatalogHeader> {
        self.state.read().catalog.header.clone()
    }

    /// Returns the relation of this broker group to its cluster, as far as this node has applied it.
    pub fn catalog_state(&self) -> wire::CatalogState {
        let broker_group_id = self.raft.broker_group_id();
        self.published_catalog.borrow().state(broker_group_id)
    }

    /// Returns whether this broker group is a member of a cluster.
    pub fn is_in_cluster(&self) -> bool {
        self.catalog_state() == wire::CatalogState::Member
    }

    /// Returns whether this broker group owns the catalog, according to its own copy.
    pub fn owns_catalog(&self) -> bool {
        self.catalog().owner().is_some_and(|owner| owner.name == self.config.broker_group)
            && self.is_in_cluster()
    }

    /// Waits briefly until this broker group is a member, because a new or restored one may be founding
    /// its cluster.
    pub(crate) async fn wait_for_membership(&self) -> Result<(), RequestError> {
        let mut published = self.published_catalog.clone();
        let joined = async { while !self.is_in_cluster() && published.changed().await.is_ok() {} };
        let _late = tokio::time::timeout(MEMBERSHIP_TIMEOUT, joined).await;
        self.check_membership()
    }

    /// Rejects a client's request unless this broker group is a member of a cluster.
    pub(crate) fn check_membership(&self) -> Result<(), RequestError> {
        let name = || shell_quote(&self.config.broker_group);
        if let Some(successor) = self.raft.successor() {
            let text = format!("site {} has taken over from this node", successor.site);
            return Err(RequestError::Unavailable(text));
        }
        Err(RequestError::Unavailable(match self.catalog_state() {
            wire::CatalogState::Member => return Ok(()),
            wire::CatalogState::New => format!(
                "broker group {} has not joined a cluster yet; `raftmq cluster status` shows why",
                name()
            ),
            wire::CatalogState::Detached => format!(
                "broker group {0} is detached from its cluster; run `raftmq catalog admit {0}` at a \
                 member, or `raftmq catalog promote {0}` if no member is left",
                name()
            ),
        }))
    }

    /// Rejects a client's request to a node of a standby site.
    pub(crate) fn check_site(&self) -> Result<(), RequestError> {
        let config = &self.config;
        if !self.raft.is_standby() || self.raft.serves_clients(config.node_id) {
            return Ok(());
        }
        Err(RequestError::Unavailable(format!(
            "node {} is in the standby site {}; connect through the name servers",
            config.broker_name(),
            config.site
        )))
    }

    /// Lets the leader of `term` delete expired messages. It first tries to fetch the catalog, which may
    /// have a longer retention than the local copy.
    pub fn start_retention(&self, term: u64) {
        self.cluster_view.retention_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Returns whether this node may delete expired messages; see [`Self::start_retention`].
    pub(crate) fn may_expire_messages(&self) -> bool {
        let started_term = self.cluster_view.retention_term.load(Ordering::Relaxed);
        self.is_in_cluster() && self.leading_term().is_some_and(|term| term <= started_term)
    }

    /// Records the result of a check of this broker group: a problem if there is a `summary`, or else none.
    pub fn update_problem(&self, kind: wire::ProblemKind, summary: Option<String>) {
        self.raft.problems.update_for(kind, &self.config.broker_group, summary);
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
            let listed = self.refresh_listing().await.unwrap_or_default().broker_groups;
            join_all(members.into_iter().map(|member| self.with_leader(member, &listed))).await
        })
    }

    /// Returns `member` with its leader, if that is `listed` or still leads at its cached address.
    async fn with_leader(
        &self,
        member: wire::CatalogMember,
        listed: &[wire::BrokerGroup],
    ) -> OtherBrokerGroup {
        let id = member.broker_group_id;
        let Some(route) = self.cached_leader_of(id) else {
            return OtherBrokerGroup::named(member.name);
        };
        if listed.iter().any(|other| other.broker_group_id == id) {
            return OtherBrokerGroup { route };
        }
        match self.peers.peer_status(&route.leader_peer_address, ROLE_TIMEOUT).await {
            Ok(status) if status.broker_group_id == id && status.is_leader() => {
                OtherBrokerGroup { route }
            }
            _ => OtherBrokerGroup::named(member.name),
        }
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
        let groups: Arc<[_]> =
            routes.filter(|route| !route.leader_peer_address.is_empty()).collect();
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
            if !self.is_in_cluster() {
                return Err(Status::unavailable(
                    "this node cannot ask it, because its own broker group is not a member",
                ));
            }
            let address = &other.route.leader_peer_address;
            let channel =
                if address.is_empty() { None } else { self.peers.leader_channel(&other.route) };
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

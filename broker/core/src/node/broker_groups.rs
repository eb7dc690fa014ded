//! The broker groups of the cluster, including those that are down.
//!
//! Name servers list only running broker groups, and forget the others when they restart. Each
//! broker group therefore remembers the others in its replicated state
//! (`tasks::known_broker_groups`), until an operator has drained or given up one.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_raft_store::is_recovered_group;
use tonic::Status;

use super::Node;
use crate::peers::BrokerGroupChannel;

/// The time after which a leader that does not respond to a probe is considered hung.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Another broker group of the cluster.
#[derive(Clone)]
pub struct OtherBrokerGroup {
    /// Its registration, or what this node remembers of it.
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
    /// Returns the other broker groups that are listed or remembered, sorted by name.
    pub fn all_other_broker_groups(&self) -> BoxFuture<'_, Vec<OtherBrokerGroup>> {
        Box::pin(async move {
            self.with_remembered(self.query_name_servers().await.unwrap_or_default())
        })
    }

    /// Returns the other broker groups that are in `listed` or remembered, sorted by name.
    pub fn with_remembered(&self, listed: wire::ListClusterResponse) -> Vec<OtherBrokerGroup> {
        // Without name servers, the broker group is not part of a cluster any more.
        if self.config.name_servers.is_empty() {
            return Vec::new();
        }
        let silent = listed.unreachable_broker_groups.into_iter();
        let mut all: BTreeMap<_, _> =
            silent.map(|name| (name.clone(), OtherBrokerGroup::named(name))).collect();
        let state = self.state.read();
        for (name, known) in &state.known_broker_groups {
            let mut other = OtherBrokerGroup::named(name.clone());
            other.route.broker_group_id = known.group_id;
            other.route.leader_peer_address.clone_from(&known.leader_peer_address);
            if known.is_forgotten {
                all.remove(name);
            } else {
                all.insert(name.clone(), other);
            }
        }
        for route in listed.broker_groups {
            all.insert(route.name.clone(), OtherBrokerGroup { route, is_listed: true });
        }
        all.remove(&self.config.broker_group);
        all.into_values().collect()
    }

    /// Returns whether the broker group `name` was drained or given up.
    pub fn has_forgotten(&self, name: &str) -> bool {
        self.state.read().known_broker_groups.get(name).is_some_and(|known| known.is_forgotten)
    }

    /// Returns the remembered ID of `other` if a broker group that started with empty data
    /// directories has since taken its name.
    pub fn lost_id_of(&self, other: &OtherBrokerGroup) -> Option<u64> {
        let known_id = self.state.read().known_broker_groups.get(&other.route.name)?.group_id;
        let id = other.route.broker_group_id;
        // A newer broker group has a larger ID.
        (known_id != 0 && known_id < id && !is_recovered_group(id)).then_some(known_id)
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
            let channel = channel
                .ok_or_else(|| Status::unavailable("no name server lists a leader for it"))?;
            // The probe has no effect, because peer ports do not implement this RPC.
            let mut client = NameServerClient::new(channel.clone());
            let probe = client.list_routes(wire::ListRoutesRequest {});
            let leader = if other.is_listed { "its leader" } else { "its last known leader" };
            match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
                // Only transport errors have a source; a status from the peer has none.
                Ok(Err(status)) if status.source().is_some() => {
                    Err(Status::unavailable(format!("{leader} at {address} is unreachable")))
                }
                Ok(_) => Ok(channel),
                Err(_) => {
                    Err(Status::unavailable(format!("{leader} at {address} does not respond")))
                }
            }
        })
    }
}

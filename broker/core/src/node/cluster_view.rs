//! This node's view of the other broker groups in the cluster, as reported by name servers, and
//! connections to their leaders.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::future::{join_all, try_join};
use futures::stream::FuturesUnordered;
use raftmq_env::sync::Mutex;
use raftmq_proto::listener::LISTENER_HEADER;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::discovery_client::DiscoveryClient;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::{names, v2};
use raftmq_raft_store::{ProbeError, status_text};
use tokio::time::Instant;

use super::Node;
use super::directory::Directory;
use super::name_servers::NAME_SERVER_TIMEOUT;
use super::remote_consumers::RemoteConsumers;
use crate::error::RequestError;
use crate::peers::request_with_timeout;

/// Node-local state about the other broker groups of the cluster.
#[derive(Default)]
pub struct ClusterView {
    /// The cached list of other broker groups and the time at which it was fetched.
    pub(super) cached_groups: Mutex<Option<(Instant, Arc<[wire::BrokerGroup]>)>>,
    /// See [`Node::forwarded_count`].
    pub(crate) forwarded_count: AtomicU64,
    pub(crate) remote_consumers: RemoteConsumers,
    pub(super) directory: Mutex<Directory>,
    /// See [`Node::start_retention`].
    pub(super) retention_term: AtomicU64,
}

/// Copies a client's query for a name server.
fn name_server_query<T: Clone>(
    request: &tonic::Request<T>,
    listener: Option<&str>,
) -> tonic::Request<T> {
    let mut query = request_with_timeout(NAME_SERVER_TIMEOUT, request.get_ref().clone());
    // These headers determine the topic and the layout of the addresses.
    for name in [names::NAMESPACE_HEADER, "x-mq-language", "x-mq-client-version"] {
        if let Some(value) = request.metadata().get(name) {
            query.metadata_mut().insert(name, value.clone());
        }
    }
    if let Some(Ok(name)) = listener.map(str::parse) {
        query.metadata_mut().insert(LISTENER_HEADER, name);
    }
    query
}

impl Node {
    /// Returns the assignments of all broker groups, from the first name server that has some. The
    /// list is empty if the cluster has no other broker group, or the topic is not registered yet.
    ///
    /// # Errors
    /// Fails if no name server has any route. A Java push consumer then keeps its assignments,
    /// whereas a partial list would make it stop receiving from the other broker groups.
    pub fn cluster_assignments<'a>(
        &'a self,
        request: &'a tonic::Request<v2::QueryAssignmentRequest>,
        listener: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<v2::Assignment>, RequestError>> {
        let query = move |channel| {
            let query = name_server_query(request, listener);
            async move {
                let mut client = MessagingServiceClient::new(channel);
                let response = client.query_assignment(query).await.ok()?.into_inner();
                Some((response.status, response.assignments))
            }
        };
        Box::pin(self.query_name_servers(query))
    }

    /// Like [`Self::cluster_assignments`], for the queues of a topic's route.
    ///
    /// # Errors
    /// Fails if no name server has any route. Clients then keep their route.
    pub fn cluster_queues<'a>(
        &'a self,
        request: &'a tonic::Request<v2::QueryRouteRequest>,
        listener: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<v2::MessageQueue>, RequestError>> {
        let query = move |channel| {
            let query = name_server_query(request, listener);
            async move {
                let mut client = MessagingServiceClient::new(channel);
                let response = client.query_route(query).await.ok()?.into_inner();
                Some((response.status, response.message_queues))
            }
        };
        Box::pin(self.query_name_servers(query))
    }

    /// Returns the items of the first successful response. `query` returns `None` if its request fails.
    async fn query_name_servers<T, F>(
        &self,
        query: impl Fn(raftmq_env::net::Channel) -> F,
    ) -> Result<Vec<T>, RequestError>
    where
        F: Future<Output = Option<(Option<v2::Status>, Vec<T>)>>,
    {
        if self.other_members().is_empty() || self.config.name_servers.is_empty() {
            return Ok(Vec::new());
        }
        let mut responses = FuturesUnordered::new();
        for address in &self.name_servers() {
            responses.extend(self.peers.name_server_channel(address).map(&query));
        }
        let mut is_unregistered = false;
        let mut reason = String::new();
        while let Some(response) = responses.next().await {
            let Some((status, items)) = response else { continue };
            let status = status.unwrap_or_default();
            match status.code() {
                v2::Code::Ok => return Ok(items),
                v2::Code::TopicNotFound => is_unregistered = true,
                _ => reason = format!(", which report: {}", status.message),
            }
        }
        is_unregistered.then(Vec::new).ok_or_else(|| {
            RequestError::Unavailable(format!(
                "cannot list the queues of all broker groups, because no name server \
                 returned the topic's route; check the name servers at {}{reason}",
                self.config.name_servers.join(", ")
            ))
        })
    }

    /// Queries all name servers concurrently for what they know about this cluster.
    pub fn name_server_statuses(&self) -> BoxFuture<'_, Vec<wire::NameServerStatus>> {
        Box::pin(async move {
            let addresses = self.name_servers();
            let statuses = addresses.iter().map(|address| async move {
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
        let request = wire::ListClusterRequest { cluster: cluster.clone() };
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

    /// Returns whether this broker group may cooperate with other groups. With access control
    /// enabled this requires mutual TLS, because otherwise any process could register with a name
    /// server as a broker group.
    pub fn trusts_broker_groups(&self) -> bool {
        !self.settings().require_auth() || self.config.authenticates_peers()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::node::test_util::single_node_fixture;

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
}

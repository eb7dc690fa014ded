//! Finds the nodes of a cluster and their admin ports, starting from a few addresses.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raftmq_proto::raftmq::discovery_client::DiscoveryClient;
use raftmq_proto::raftmq::{DiscoverRequest, DiscoverResponse, DiscoveredNode, PortKind};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::connection::{RESPONSE_BYTES_MAX, channel};
use super::security::connection_problem;
use super::{AdminError, ConnectError};

/// The time after which a server that does not respond is considered hung.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which slower servers are awaited once a server has listed nodes.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Asks the server at `address` what it is. A server that rejects the request counts as running,
/// and yields an empty response. The error is the reason why no server responded.
pub(crate) async fn identify(
    address: &str,
    channel: Channel,
    timeout: Duration,
) -> Result<DiscoverResponse, ConnectError> {
    let mut client = DiscoveryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let status = match tokio::time::timeout(timeout, client.discover(DiscoverRequest {})).await {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => status,
        Err(_) => return Err(ConnectError::timed_out(timeout)),
    };
    // A status from the server has no source, unlike a local transport error.
    let Some(cause) = status.source().map(ConnectError::of) else { return Ok(Default::default()) };
    if matches!(cause, ConnectError::ServerCertificate(_)) {
        return Err(cause);
    }
    Err(connection_problem(address).await.unwrap_or(cause))
}

/// Explains why a port of the given kind is not the port that was wanted.
pub(crate) fn wrong_port(response: &DiscoverResponse) -> ConnectError {
    ConnectError::WrongPort(wrong_port_text(response))
}

fn wrong_port_text(response: &DiscoverResponse) -> String {
    let (kind, node) = match (response.port(), response.nodes.first()) {
        (PortKind::NameServer, _) => {
            return "this is a name server, not an admin port; pass it in --endpoint".to_owned();
        }
        (PortKind::Client, Some(node)) => ("a client", node),
        (PortKind::Admin, Some(node)) => ("an admin", node),
        (PortKind::Peer, Some(node)) => ("a peer", node),
        _ => return "this is not a RaftMQ name server or a broker's client port".to_owned(),
    };
    format!("this is {kind} port; use --endpoint {}", node.client_address)
}

/// Queries `addresses` and the servers that they refer to, all concurrently. Returns the nodes,
/// with those that are most likely to serve a request first.
///
/// A node that was reached at its admin port keeps that address, which may be a forwarded port.
pub(crate) async fn discover(addresses: &[String]) -> Result<Vec<DiscoveredNode>, AdminError> {
    let query = |address: String, channel: Channel| async move {
        let result = identify(&address, channel, PROBE_TIMEOUT).await;
        (address, result)
    };
    let mut pending = FuturesUnordered::new();
    for address in addresses {
        pending.push(query(address.clone(), channel(address).map_err(AdminError::InvalidAddress)?));
    }
    let mut queried: BTreeSet<String> = addresses.iter().cloned().collect();
    let mut own = Vec::<DiscoveredNode>::new();
    let mut listed = Vec::new();
    let mut causes = Vec::new();
    let mut deadline = None;
    loop {
        let next = match deadline {
            Some(deadline) => {
                tokio::time::timeout_at(deadline, pending.next()).await.ok().flatten()
            }
            None => pending.next().await,
        };
        let Some((address, result)) = next else { break };
        let mut response = match result {
            Ok(response) => response,
            Err(error) => {
                causes.push((address, error));
                continue;
            }
        };
        match response.port() {
            PortKind::NameServer if response.nodes.is_empty() => {
                let message = "no broker has registered with this name server".to_owned();
                causes.push((address, ConnectError::Declined { message, outage: None }));
                continue;
            }
            PortKind::NameServer => listed.append(&mut response.nodes),
            PortKind::Client => own.append(&mut response.nodes),
            PortKind::Admin => own.extend(
                response
                    .nodes
                    .into_iter()
                    .map(|node| DiscoveredNode { admin_address: address.clone(), ..node }),
            ),
            PortKind::Peer | PortKind::Unspecified => {
                causes.push((address, wrong_port(&response)));
                continue;
            }
        }
        deadline.get_or_insert_with(|| Instant::now() + GRACE_PERIOD);
        // The referrals of referrals would name the same servers.
        if !addresses.contains(&address) {
            continue;
        }
        for referral in response.referrals {
            if let (true, Ok(channel)) = (queried.insert(referral.clone()), channel(&referral)) {
                pending.push(query(referral, channel));
            }
        }
    }
    let nodes = merge(own, listed);
    if nodes.is_empty() { Err(AdminError::of_nodes(causes)) } else { Ok(nodes) }
}

/// Merges what brokers reported about themselves with what name servers listed, which is less
/// recent and may include other clusters. The former are preferred, because without TLS anyone can
/// announce a node to a name server.
fn merge(mut own: Vec<DiscoveredNode>, mut listed: Vec<DiscoveredNode>) -> Vec<DiscoveredNode> {
    if let Some(cluster) = own.first().map(|node| node.cluster.clone()) {
        listed.retain(|node| node.cluster == cluster);
    }
    listed.sort_by_key(|node| (node.is_unavailable, !node.is_serving));
    let key = |node: &DiscoveredNode| (node.broker_group.clone(), node.node_id);
    let contacted: BTreeSet<_> = own.iter().map(key).collect();
    own.append(&mut listed);
    let mut seen = BTreeSet::new();
    own.retain(|node| seen.insert(key(node)));
    own.sort_by_key(|node| {
        let is_listed = !contacted.contains(&key(node));
        (node.is_unavailable, !node.is_serving, !node.has_leader, is_listed, key(node))
    });
    own
}

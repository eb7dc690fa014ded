//! Probes other nodes outside of Raft, to learn whether they are reachable and what they store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::{peer_client, status_text};
use crate::error::ProbeError;
use crate::types::Node;

pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit of a status response. It is small, because any server might be at the address.
const STATUS_BYTES_MAX: usize = 64 << 10;

pub(crate) async fn fetch_status(address: &str) -> Result<wire::NodeStatusResponse, ProbeError> {
    let status = request_status(address, STATUS_TIMEOUT).await;
    status.map_err(|error| match error.code() {
        tonic::Code::Unimplemented => ProbeError::NotPeerPort,
        _ => ProbeError::Failed(status_text(&error).to_owned()),
    })
}

/// Requests a peer's status. A peer that is still starting rejects the request, and puts its volume
/// id (the identity of its data directory) in the metadata of the error.
pub(crate) async fn request_status(
    address: &str,
    timeout: Duration,
) -> Result<wire::NodeStatusResponse, Status> {
    let client = peer_client(address);
    let client = client.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut client = client.max_decoding_message_size(STATUS_BYTES_MAX);
    let mut request = tonic::Request::new(wire::NodeStatusRequest {});
    request.set_timeout(timeout);
    let Ok(result) = tokio::time::timeout(timeout, client.node_status(request)).await else {
        let text = format!("no response within {} ms", timeout.as_millis());
        return Err(Status::deadline_exceeded(text));
    };
    result.map(tonic::Response::into_inner)
}

/// Requests the status of all `addresses` concurrently. Returns the responses by address.
pub(crate) async fn fetch_statuses(
    addresses: &BTreeSet<String>,
) -> BTreeMap<String, wire::NodeStatusResponse> {
    let requests = addresses.iter().map(async |address| (address, fetch_status(address).await));
    let results = futures::future::join_all(requests).await.into_iter();
    results.filter_map(|(address, result)| Some((address.clone(), result.ok()?))).collect()
}

/// Requests the status at the address of `node`, and verifies that it comes from that node.
pub(crate) async fn fetch_verified_status(
    node: &Node,
) -> Result<wire::NodeStatusResponse, ProbeError> {
    let address = &node.peer_address;
    match fetch_status(address).await {
        Ok(status) if status.volume_id == node.volume_id => Ok(status),
        Ok(status) => {
            Err(ProbeError::OtherNode { node_id: status.node_id, address: address.clone() })
        }
        Err(error) => {
            Err(ProbeError::NoResponse { address: address.clone(), cause: Box::new(error) })
        }
    }
}

/// Returns whether a connection to `address` can be established.
pub(crate) async fn accepts_connections(address: &str) -> bool {
    let connect = raftmq_env::net::Stream::connect(address);
    matches!(tokio::time::timeout(STATUS_TIMEOUT, connect).await, Ok(Ok(_)))
}

/// Builds the membership record of the node that reported `status`.
pub(crate) fn node_from_status(status: &wire::NodeStatusResponse) -> Node {
    Node {
        peer_address: status.peer_address.clone(),
        client_address: status.client_address.clone(),
        remoting_port: status.remoting_port,
        listeners: status.listeners.clone(),
        volume_id: status.volume_id.clone(),
        feature_level: status.feature_level,
        version: status.version.clone(),
        site: status.site.clone(),
        ..Node::default()
    }
}

/// Returns whether a node is empty: it is not a member and has no vote or log entries.
pub(crate) fn is_empty_node(status: &wire::NodeStatusResponse) -> bool {
    !status.is_member && status.term == 0 && status.last_log_index == 0
}

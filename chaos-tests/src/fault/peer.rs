//! Lets the harness call the peer service that brokers use among themselves.

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_client::PeerClient;
use tonic::transport::Channel;

use super::Field;
use crate::cluster::channel;

const CALL_LIMIT: Duration = Duration::from_secs(2);

/// Returns a lazily connected client for a broker's peer service.
pub(super) fn peer(field: &Field, broker: usize) -> anyhow::Result<PeerClient<Channel>> {
    let address = &field.cluster.peer_addresses()[broker];
    Ok(PeerClient::new(channel(address, CALL_LIMIT)?))
}

/// Returns the status that a broker reports for itself.
pub(super) async fn status(
    peer: &mut PeerClient<Channel>,
) -> anyhow::Result<wire::NodeStatusResponse> {
    Ok(peer.node_status(wire::NodeStatusRequest {}).await?.into_inner())
}

//! Lets the harness call the peer service that brokers use among themselves.

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_test_cluster::cluster::channel;
use tonic::transport::Channel;

use super::Testbed;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a lazily connected client for a broker's peer service.
pub(super) fn peer(testbed: &Testbed, broker: usize) -> anyhow::Result<PeerClient<Channel>> {
    let address = &testbed.cluster.peer_addresses()[broker];
    Ok(PeerClient::new(channel(address, REQUEST_TIMEOUT)?))
}

/// Returns the status that a broker reports for itself.
pub(super) async fn status(
    peer: &mut PeerClient<Channel>,
) -> anyhow::Result<wire::NodeStatusResponse> {
    Ok(peer.node_status(wire::NodeStatusRequest {}).await?.into_inner())
}

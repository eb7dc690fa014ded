//! Combines the request types and services of all crates for the peer port.

use raftmq_core::node::Node;
use raftmq_core::service;
use raftmq_core::service::RequestRegistry;
use raftmq_raft_store::PeerRoutes;

/// Returns the request types that a node accepts from other nodes.
pub fn requests() -> RequestRegistry {
    let mut registry = service::core_requests();
    raftmq_admin::problems::register_requests(&mut registry);
    raftmq_admin::shared_ids::register_requests(&mut registry);
    registry.register::<raftmq_admin::handlers::GetLastDeletion>();
    raftmq_amqp::register_requests(&mut registry);
    raftmq_catalog::register_requests(&mut registry);
    raftmq_remoting::register_requests(&mut registry);
    raftmq_admin::statistics::register_requests(&mut registry);
    registry
}

/// Returns the services of the peer port, in addition to Raft.
pub(crate) fn peer_routes(node: &Node) -> PeerRoutes {
    raftmq_admin::service::serve_peers(node, service::peer_routes(node, requests()))
}

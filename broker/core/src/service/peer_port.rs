//! The services that a node offers to other nodes, in addition to Raft.

use std::convert::Infallible;
use std::sync::Arc;

use futures::FutureExt;
use raftmq_env::{net, task};
use raftmq_proto::raftmq::PortKind;
use raftmq_proto::raftmq::definitions_server::DefinitionsServer;
use raftmq_proto::raftmq::relay_server::RelayServer;
use raftmq_raft_store::{ForwardingServer, PeerRoutes};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use super::admin_api::{AdminGrpcServer, AdminOrigin, AdminService};
use super::discovery;
use super::forward::{ForwardService, serve_connection};
use crate::node::Node;
use crate::peers::{BrokerGroupCheck, PEER_MESSAGE_BYTES_MAX};
use crate::tasks::metadata_sync::MetadataSyncService;

/// Adds a service for other broker groups to `routes`. It rejects requests that are not addressed
/// to the broker group of `node`.
pub fn with_peer_service<S>(node: &Node, routes: PeerRoutes, service: S) -> PeerRoutes
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: NamedService + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    let check = BrokerGroupCheck { raft: node.raft.clone(), protects_connections: false };
    let service = net::bind_service_to_node(InterceptedService::new(service, check));
    PeerRoutes { grpc: routes.grpc.add_service(service), ..routes }
}

/// Returns the services of the peer port: forwarded client requests, notifications, forwarded admin
/// requests, and the sync of metadata (topics, consumer groups and users) with other broker groups.
/// Forwarded client requests run on the current runtime.
pub fn peer_routes(node: &Node) -> PeerRoutes {
    let group_check = BrokerGroupCheck { raft: node.raft.clone(), protects_connections: true };
    let forward = RelayServer::new(ForwardService { node: node.clone() })
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
    let admin = AdminGrpcServer::new(AdminService::new(node.clone(), AdminOrigin::PeerPort));
    let metadata_sync = DefinitionsServer::new(MetadataSyncService(node.clone()));
    // At its connection limit, the port evicts unprotected connections to admit new ones. The
    // leader of every other broker group may connect to sync metadata, so these connections stay
    // unprotected, or they could fill the port.
    let remote_check = BrokerGroupCheck { protects_connections: false, ..group_check.clone() };
    let metadata_sync = InterceptedService::new(metadata_sync, remote_check);
    let grpc = Routes::new(net::bind_service_to_node(InterceptedService::new(
        forward,
        group_check.clone(),
    )))
    .add_service(net::bind_service_to_node(InterceptedService::new(admin, group_check)))
    .add_service(net::bind_service_to_node(metadata_sync))
    .add_service(net::bind_service_to_node(discovery::server(node, PortKind::Peer)));
    let node = node.clone();
    let forwarding = ForwardingServer {
        runtime: task::Handle::current(),
        serve: Arc::new(move |purpose, stream| {
            serve_connection(node.clone(), purpose, stream).boxed()
        }),
    };
    PeerRoutes { grpc, forwarding }
}

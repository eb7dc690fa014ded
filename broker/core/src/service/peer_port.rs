//! The services that a node offers to other nodes, in addition to Raft.

use std::convert::Infallible;
use std::sync::Arc;

use futures::FutureExt;
use raftmq_env::{net, task};
use raftmq_proto::raftmq::PortKind;
use raftmq_raft_store::{ForwardingServer, PeerRoutes};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use super::create::AutoCreate;
use super::forward::serve_connection;
use super::registry::RequestRegistry;
use super::{discovery, members, read_index, throughput};
use crate::clients::disconnect::Disconnect;
use crate::compat::start;
use crate::node::Node;
use crate::peers::BrokerGroupCheck;
use crate::remote::{listing, notify};
use crate::tasks::remote_consumers;
use crate::{consume, produce};

/// Returns a registry with the request types of this crate.
pub fn core_requests() -> RequestRegistry {
    let mut registry = RequestRegistry::empty();
    registry.register::<AutoCreate>();
    registry.register::<super::audit::AppendAudit>();
    registry.register::<produce::SendMessages>();
    registry.register::<produce::EndTransaction>();
    registry.register::<produce::Recall>();
    registry.register::<consume::Receive>();
    registry.register::<consume::Ack>();
    registry.register::<consume::Settle>();
    registry.register::<consume::ReleaseMoved>();
    registry.register::<consume::Browse>();
    registry.register::<consume::Follow>();
    registry.register::<consume::JoinBroadcast>();
    registry.register::<consume::LeaveBroadcast>();
    registry.register::<consume::GetStart>();
    registry.register::<consume::Interrupt>();
    registry.register::<crate::commit::Commit>();
    registry.register::<crate::outbox::Deliver>();
    registry.register::<super::standby::AwaitStandby>();
    registry.register::<super::claims::ClaimRequest>();
    registry.register::<consume::ChangeInvisible>();
    registry.register::<consume::ForwardToDeadLetter>();
    registry.register::<consume::SubscribeLite>();
    registry.register::<consume::ClientTermination>();
    registry.register::<consume::Pull>();
    registry.register::<consume::ReportPulls>();
    registry.register::<consume::CheckFilters>();
    registry.register::<consume::ReadRecords>();
    registry.register::<consume::GetOffset>();
    registry.register::<consume::CommitOffset>();
    registry.register::<consume::QueryOffset>();
    registry.register::<start::CheckNewQueue>();
    registry.register::<start::GetSubscriptionTime>();
    registry.register::<members::RegisterClient>();
    registry.register::<members::ClientListComplete>();
    registry.register::<members::ListMembers>();
    registry.register::<members::GetGroupFilter>();
    registry.register::<members::ListGroupClients>();
    registry.register::<members::ConfirmDeliveries>();
    registry.register::<throughput::GetConsumed>();
    registry.register::<throughput::GetThroughput>();
    registry.register::<throughput::GetSendLatency>();
    registry.register::<read_index::GetReadIndex>();
    registry.register::<notify::Notify>();
    registry.register::<notify::QueryClient>();
    registry.register::<notify::NotifyMembers>();
    registry.register::<listing::ListClients>();
    registry.register::<Disconnect>();
    registry.register::<remote_consumers::ListConsumers>();
    registry
}

/// Adds a gRPC service to `routes`. It rejects requests that are not addressed to the broker group
/// of `node`.
pub fn with_peer_service<S>(node: &Node, routes: PeerRoutes, service: S) -> PeerRoutes
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: NamedService + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    let check = BrokerGroupCheck { raft: node.raft.clone() };
    let service = net::bind_service_to_node(InterceptedService::new(service, check));
    PeerRoutes { grpc: routes.grpc.add_service(service), ..routes }
}

/// Returns the services of the peer port: discovery, and the request types in `requests`, which
/// run on the current runtime.
pub fn peer_routes(node: &Node, requests: RequestRegistry) -> PeerRoutes {
    let grpc = Routes::new(net::bind_service_to_node(discovery::server(node, PortKind::Peer)));
    let node = node.clone();
    let requests = Arc::new(requests);
    let forwarding = ForwardingServer {
        runtime: task::Handle::current(),
        serve: Arc::new(move |purpose, stream| {
            serve_connection(node.clone(), requests.clone(), purpose, stream).boxed()
        }),
    };
    PeerRoutes { grpc, forwarding }
}

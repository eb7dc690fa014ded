//! The `raftmq.v1.NameServer` service. The leader of each broker group registers the group's route
//! periodically, and admin tools and brokers list the routes.

use std::time::Duration;

use raftmq_proto::raftmq::discovery_server::Discovery;
use raftmq_proto::raftmq::name_server_server::NameServer;
use raftmq_proto::raftmq::{
    AnnounceNodeResponse, DiscoverRequest, DiscoverResponse, DiscoveredNode, ListClusterRequest,
    ListClusterResponse, ListRoutesRequest, ListRoutesResponse, ListedRoute, PortKind,
    RegisterRequest, RegisterResponse,
};
use raftmq_transport::{BROKER_NAME, ConnectionInfo, RejectionLogLimiter, Role};
use tonic::{Request, Response, Status};
use tracing::{debug, info, warn};

use crate::metrics;
use crate::route_table::{Accepted, RegisterError, Registration, RouteSnapshot, RouteTable};

use super::SharedTable;

pub(crate) struct Registry {
    table: SharedTable,
    rejection_log: RejectionLogLimiter,
    http_port: u16,
}

impl Registry {
    pub(crate) fn new(table: SharedTable, http_port: u16) -> Self {
        Self { table, rejection_log: RejectionLogLimiter::default(), http_port }
    }

    /// Rejects a request whose connection is not authenticated as a broker (`Role::Broker`).
    fn require_broker<T>(&self, request: &Request<T>) -> Result<(), Status> {
        if let Some(name) = ConnectionInfo::listener_of(request) {
            return Err(Status::permission_denied(format!(
                "the listener {name} is for clients; set name_servers to the address in `listen`"
            )));
        }
        let caller = request.extensions().get::<ConnectionInfo>();
        let Some(peer) = caller.filter(|caller| caller.role < Role::Broker) else { return Ok(()) };
        metrics::unauthenticated_registration();
        if self.rejection_log.should_log(()) {
            warn!(from = %peer.address, "rejected a registration without a broker certificate");
        }
        Err(Status::unauthenticated(format!(
            "a broker must present a certificate for {BROKER_NAME} issued by the CA that this \
             name server trusts (tls_ca)"
        )))
    }
}

#[tonic::async_trait]
impl Discovery for Registry {
    async fn discover(
        &self,
        request: Request<DiscoverRequest>,
    ) -> Result<Response<DiscoverResponse>, Status> {
        let port = PortKind::NameServer.into();
        let listener = ConnectionInfo::listener_of(&request);
        let nodes = self.table.read(RouteTable::nodes).into_iter();
        let nodes = nodes.map(|node| node.on_listener(listener)).collect();
        let listener = listener.map(str::to_owned);
        let response = DiscoverResponse { port, nodes, referrals: Vec::new(), listener };
        self.table.responses.respond(&request, response)
    }
}

#[tonic::async_trait]
impl NameServer for Registry {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        self.require_broker(&request)?;
        // At the connection limit, evict other connections first: the route expires unless the
        // leader keeps renewing it.
        ConnectionInfo::protect(&request);
        let RegisterRequest { route, ttl_ms } = request.into_inner();
        let route = route.ok_or_else(|| Status::invalid_argument("route is missing"))?;
        let group = route.broker_group.clone();
        let term = route.term;
        let leader_id = route.leader_id;
        let ttl = Duration::from_millis(ttl_ms);
        let successor = self.table.read(|table, _| table.successor_of(&route).cloned());
        if route.is_leaderless {
            self.table.write(|table, now| table.keep_name(&route, now));
            return Ok(Response::new(RegisterResponse { successor, ..Default::default() }));
        }
        let mut registration = Registration::from(route);
        let result =
            self.table.write(|table, now| table.register_prepared(&mut registration, ttl, now));
        metrics::registration(&result);
        let is_duplicate = matches!(result, Err(RegisterError::DuplicateGroup { .. }));
        let needs_topics = result == Err(RegisterError::NeedsTopics);
        match &result {
            Ok(Accepted::Renewed) => (),
            Ok(Accepted::NewTopics) => debug!(group, term, leader_id, "topics changed"),
            Ok(Accepted::Changed) => info!(broker_group = group, term, leader_id, "route changed"),
            // Log at debug level, because the broker reports the error itself, and a deposed leader
            // retries every 2 s.
            Err(error) => debug!(group, term, leader_id, %error, "registration rejected"),
        }
        let rejection = result.err().map_or_else(String::new, |error| error.to_string());
        Ok(Response::new(RegisterResponse { rejection, needs_topics, is_duplicate, successor }))
    }

    async fn announce_node(
        &self,
        request: Request<DiscoveredNode>,
    ) -> Result<Response<AnnounceNodeResponse>, Status> {
        self.require_broker(&request)?;
        self.table.write(|table, now| table.announce(request.into_inner(), now));
        Ok(Response::new(AnnounceNodeResponse {}))
    }

    async fn list_routes(
        &self,
        request: Request<ListRoutesRequest>,
    ) -> Result<Response<ListRoutesResponse>, Status> {
        let copy = |groups: Vec<RouteSnapshot>| groups.into_iter().map(ListedRoute::from).collect();
        let routes = self.table.list(copy).await?;
        let unreachable_broker_groups = self.table.read(RouteTable::unreachable_groups);
        let missing_topics = self.table.missing_topics();
        let response = ListRoutesResponse {
            http_port: self.http_port.into(),
            routes,
            unreachable_broker_groups,
            missing_topics,
        };
        self.table.responses.respond(&request, response)
    }

    async fn list_cluster(
        &self,
        request: Request<ListClusterRequest>,
    ) -> Result<Response<ListClusterResponse>, Status> {
        let query = request.get_ref();
        let response = self.table.read(|table, now| ListClusterResponse {
            broker_groups: table.cluster(query, now),
            cluster_id: table.cluster_id(&query.cluster, now),
            unreachable_broker_groups: table.unreachable_groups_of(&query.cluster, now),
            incomplete: String::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        });
        self.table.responses.respond(&request, response)
    }
}

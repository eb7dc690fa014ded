//! The `raftmq.v1.NameServer` service, through which leaders register routes and admin tools and
//! brokers list them.

use std::time::Duration;

use raftmq_listener::Caller;
use raftmq_listener::NODE_NAME;
use raftmq_listener::RefusalLog;
use raftmq_listener::Role;
use raftmq_proto::raftmq::ListClusterRequest;
use raftmq_proto::raftmq::ListClusterResponse;
use raftmq_proto::raftmq::ListRoutesRequest;
use raftmq_proto::raftmq::ListRoutesResponse;
use raftmq_proto::raftmq::ListedRoute;
use raftmq_proto::raftmq::RegisterRequest;
use raftmq_proto::raftmq::RegisterResponse;
use raftmq_proto::raftmq::name_server_server::NameServer;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tracing::debug;
use tracing::info;
use tracing::warn;

use crate::metrics;
use crate::route_table::Accepted;
use crate::route_table::Listed;
use crate::route_table::Refusal;
use crate::route_table::Registration;
use crate::route_table::RouteTable;

use super::SharedTable;

pub(crate) struct Registry {
    table: SharedTable,
    refusal_log: RefusalLog,
}

impl Registry {
    pub(crate) fn new(table: SharedTable) -> Self {
        Self { table, refusal_log: RefusalLog::default() }
    }

    fn refuse(&self, stranger: &Caller) -> Status {
        metrics::stranger_refused();
        if self.refusal_log.is_due() {
            warn!(from = %stranger.address, "rejected a registration without a broker certificate");
        }
        Status::unauthenticated(format!(
            "a broker must present a certificate for {NODE_NAME} issued by the CA that this name \
             server trusts (tls_ca)"
        ))
    }
}

#[tonic::async_trait]
impl NameServer for Registry {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let caller = request.extensions().get::<Caller>();
        if let Some(stranger) = caller.filter(|caller| caller.role < Role::Node) {
            return Err(self.refuse(stranger));
        }
        // Protect the connection from eviction: without heartbeats, the group's routes expire.
        Caller::keep(&request);
        let RegisterRequest { route, ttl_ms } = request.into_inner();
        let route = route.ok_or_else(|| Status::invalid_argument("route is missing"))?;
        let (group, term, leader_id) = (route.group.clone(), route.term, route.leader_id);
        let ttl = Duration::from_millis(ttl_ms);
        if route.is_leaderless {
            self.table.write(|table, now| table.keep_name(&route, now));
            return Ok(Response::new(RegisterResponse::default()));
        }
        let mut new = Registration::from(route);
        let result = self.table.write(|table, now| table.take(&mut new, ttl, now));
        metrics::registration(&result);
        let needs_topics = result == Err(Refusal::NeedsTopics);
        let refusal = match result {
            Ok(Accepted::Renewed) => String::new(),
            Ok(Accepted::NewTopics) => {
                debug!(group, term, leader_id, "topics changed");
                String::new()
            }
            Ok(Accepted::Changed) => {
                info!(group, term, leader_id, "route changed");
                String::new()
            }
            Err(refusal) => {
                // Debug level only: the broker logs the error, and a deposed leader retries every
                // second.
                debug!(group, term, leader_id, %refusal, "registration rejected");
                refusal.to_string()
            }
        };
        Ok(Response::new(RegisterResponse { refusal, needs_topics }))
    }

    async fn list_routes(
        &self,
        request: Request<ListRoutesRequest>,
    ) -> Result<Response<ListRoutesResponse>, Status> {
        let copy = |groups: Vec<Listed>| Vec::from_iter(groups.into_iter().map(ListedRoute::from));
        let routes = self.table.list(copy).await?;
        let silent_groups = self.table.read(RouteTable::silent_groups);
        self.table.answers.respond(&request, ListRoutesResponse { routes, silent_groups })
    }

    async fn list_cluster(
        &self,
        request: Request<ListClusterRequest>,
    ) -> Result<Response<ListClusterResponse>, Status> {
        let asked = request.get_ref();
        if asked.proposed_cluster_id != 0 {
            let caller = request.extensions().get::<Caller>();
            if let Some(stranger) = caller.filter(|caller| caller.role < Role::Node) {
                return Err(self.refuse(stranger));
            }
            let proposed = asked.proposed_cluster_id;
            self.table.write(|table, _| table.propose_cluster_id(&asked.cluster, proposed));
        }
        let listed = self.table.read(|table, now| ListClusterResponse {
            groups: table.cluster(asked, now),
            cluster_id: table.cluster_id(&asked.cluster, now),
        });
        self.table.answers.respond(&request, listed)
    }
}

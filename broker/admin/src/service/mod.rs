//! The protocol-independent entry point for admin requests: access control, routing and audit
//! logging.
//!
//! Any node accepts every request in `table`. Writes go to the leader. Reads also go to the
//! leader, unless they target a specific node. A request may also target another broker group,
//! or cover all of them: `fan_out` then sends it to each, and `merge` combines the responses.
//! Nodes forward requests through the `Admin` gRPC service on the peer port. Unlike client
//! requests, admin requests are never retried.
//!
//! `table` defines each operation, and `crate::handlers` implements the handlers.

pub mod fan_out;
mod filter;
mod identity;
mod merge;
mod method;
mod recovery_key;
mod server;
mod suggestion;
mod table;

use std::error::Error as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::raftmq::audit_event;
use raftmq_proto::route::{BROKER_GROUP_HEADER, MISSING_HEADER, MISSING_NAME_SERVERS_HEADER};
use raftmq_proto::rpc::AnyValue;
use raftmq_proto::signature::SignedRequest;
use raftmq_proto::{ClientKey, header, raftmq as wire};
use raftmq_raft_store::Leadership;
use raftmq_transport::ConnectionInfo as Connection;
use tonic::metadata::MetadataMap;
use tonic::{Code, ConnectError, Request, Response, Status};

use self::fan_out::{BrokerGroups, Part, Parts};
use self::merge::Scope;
use self::method::{Call, CatalogPart, Target};
pub use self::server::{AdminGrpcServer, serve_peers};
pub use self::table::{ROUTES, Route, operations};
pub use raftmq_core::admission::audit::RequestJson;
use raftmq_core::admission::memory::{ResponsePermit, response_budget_exceeded};
use raftmq_core::node::Node;
use raftmq_core::peers::BrokerGroupChannel;
use raftmq_core::request::{AuthContext, Operation, RequestError};
use raftmq_core::service::audit::log_outcome;
use raftmq_state::catalog::Kind;

/// The maximum wait for a leader before a request is rejected.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum wait for the memory that a request reserves.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The header of a request that was forwarded to the member that it names. It is not forwarded again.
const LAST_HOP_HEADER: &str = "x-raftmq-last-hop";

/// The result of an admin method: its response message, or a gRPC error status.
pub type AdminResult<T> = Result<Response<T>, Status>;

/// Handles admin requests. It has one method for each row of the request table.
#[derive(Clone)]
pub struct AdminService {
    node: Node,
    origin: AdminOrigin,
    /// The error that is not written to the audit log (see [`Self::expecting`]).
    expected: Option<Code>,
    /// Whether a request that selects no broker group covers the whole cluster.
    is_cluster_wide: bool,
}

/// The origin of admin requests, which determines how they are authenticated.
#[derive(Clone)]
pub enum AdminOrigin {
    /// The admin port, where each request carries a signature.
    AdminPort,
    /// A client that another protocol has already authenticated, followed by
    /// [`Node::confirm_users`].
    Client(AuthContext),
    /// A peer that has already authorized the request. The request is not forwarded again, except
    /// from the leader to the member that another broker group's request names.
    PeerPort,
    /// An internal request of this node, which needs no permission.
    ThisNode,
}

impl AdminService {
    /// Creates the service. `origin` determines how its requests are authenticated.
    pub fn new(node: Node, origin: AdminOrigin) -> Self {
        let is_cluster_wide = matches!(origin, AdminOrigin::AdminPort);
        Self { node, origin, expected: None, is_cluster_wide }
    }

    /// Returns a service whose requests cover the whole cluster, like those on the admin port.
    /// Otherwise they stay in one broker group, because RocketMQ's tools ask each one themselves.
    pub fn cluster_wide(self) -> Self {
        Self { is_cluster_wide: true, ..self }
    }

    /// Returns a service that does not write failures with `code` to the audit log. RocketMQ's tools
    /// repeat a change at every broker name, and only the first request has anything to do.
    pub fn expecting(self, code: Code) -> Self {
        Self { expected: Some(code), ..self }
    }

    /// Authorizes a request, executes it on the responsible node, and writes changes to the audit
    /// log.
    fn call(&self, call: Call, mut request: Request<()>) -> BoxFuture<'_, AdminResult<AnyValue>> {
        Box::pin(async move {
            if !matches!(self.origin, AdminOrigin::PeerPort) {
                request.metadata_mut().remove(LAST_HOP_HEADER);
            }
            let is_recovery = matches!(self.origin, AdminOrigin::AdminPort)
                && call.operation.creates_first_user
                && recovery_key::redeem(&self.node, &request).await?;
            let access = self.admit(&call, &request, is_recovery).await?;
            let is_from_client =
                matches!(self.origin, AdminOrigin::AdminPort | AdminOrigin::Client(_));
            let is_read = call.operation.is_sensitive_read;
            let is_change = match self.origin {
                _ if call.is_preview || is_read => false,
                // The forwarding node has logged the request. A change to users is logged again,
                // because a peer with a stolen certificate would not log it.
                AdminOrigin::PeerPort => call.changes == Some(CatalogPart::Users),
                _ => is_from_client && call.operation.is_audited(),
            };
            let description =
                if is_change || is_read { call.message.to_json() } else { RequestJson::default() };
            if is_from_client && (is_change || is_read) {
                let kind =
                    if is_read { audit_event::Kind::Read } else { audit_event::Kind::Change };
                let recorded = self.node.audit_request(&access, kind, &description).await;
                recorded.map_err(|error| crate::client_error::to_status(&error))?;
            }
            match self.origin {
                AdminOrigin::PeerPort => (),
                AdminOrigin::ThisNode => identity::set_internal(request.metadata_mut()),
                AdminOrigin::AdminPort | AdminOrigin::Client(_) => {
                    identity::set_user(request.metadata_mut(), &access)
                }
            }
            if is_recovery {
                // This node vouches for the request, because the leader cannot see the key.
                identity::set_internal(request.metadata_mut());
            }
            // A change to a shared resource reaches every broker group, whichever one is selected,
            // so its preview must cover all of them.
            if call.is_preview
                && self.is_cluster_wide
                && call.changes.is_some()
                && call.scope == Scope::All
            {
                request.metadata_mut().remove(BROKER_GROUP_HEADER);
            }
            let permit = self.response_permit(&access, &request);
            if !is_change {
                let result = self.execute_within_budget(call, request, permit).await;
                return self.with_suggestion(&access, result).await;
            }
            let service = self.clone();
            // A change must complete and be audited even if the client disconnects: a half-moved
            // topic accepts no messages, and no change may bypass the audit log. Remove the
            // timeout, which would make the leader abort midway.
            request.metadata_mut().remove("grpc-timeout");
            let task = raftmq_env::task::spawn(async move {
                let result = service.execute_within_budget(call, request, permit).await;
                let error = result.as_ref().err();
                let is_expected = |error: &Status| Some(error.code()) == service.expected;
                if !is_from_client {
                    log_outcome(&access, &description, error.map(Status::message));
                } else if !error.is_some_and(is_expected) {
                    service.node.audit_outcome(&access, &description, error.map(Status::message));
                }
                if let Some(denial) = error.filter(|error| error.code() == Code::PermissionDenied)
                    && is_from_client
                {
                    service.node.audit_denial(&access, &denial.message());
                }
                service.with_suggestion(&access, result).await
            });
            task.await.map_err(|error| Status::internal(error.to_string()))?
        })
    }

    /// Suggests a similar name in a `NOT_FOUND` error. RocketMQ's tools and peers get none.
    async fn with_suggestion(
        &self,
        access: &AuthContext,
        result: AdminResult<AnyValue>,
    ) -> AdminResult<AnyValue> {
        match result {
            Err(error) if self.is_cluster_wide => {
                Err(suggestion::add(&self.node, access, error).await)
            }
            other => other,
        }
    }

    /// Authenticates and authorizes a request. Returns the caller's identity.
    async fn admit(
        &self,
        call: &Call,
        request: &Request<()>,
        is_recovery: bool,
    ) -> Result<AuthContext, Status> {
        let name = call.operation.request();
        let connection = request.extensions().get::<Connection>();
        let from = connection.map_or(AuthContext::default().from, |peer| peer.address.ip());
        let anonymous = AuthContext { from, request: name, ..AuthContext::default() };
        let access = match &self.origin {
            AdminOrigin::ThisNode => return Ok(anonymous),
            AdminOrigin::AdminPort if is_recovery => return Ok(anonymous),
            AdminOrigin::PeerPort => {
                // A member that is addressed by its ID may lag behind the forwarding node.
                if request.metadata().contains_key(LAST_HOP_HEADER) {
                    identity::check_anonymous(&self.node, call.operation, request.metadata())?;
                } else {
                    identity::check(&self.node, call.operation, request.metadata())?;
                }
                return Ok(identity::user(request.metadata(), anonymous));
            }
            AdminOrigin::Client(client) => AuthContext {
                request: name,
                revision: self.node.user_revision(client),
                ..client.clone()
            },
            AdminOrigin::AdminPort => {
                if call.operation.creates_first_user && self.allows_bootstrap_user(from).await {
                    return Ok(anonymous);
                }
                let signed = || SignedRequest::from_headers(request.metadata().as_ref());
                let access = self.node.authenticate(name, connection, signed).await;
                let mut access = access.map_err(|error| auth_status(&error))?;
                self.node.confirm_users(&mut access).await.map_err(|error| auth_status(&error))?;
                access
            }
        };
        self.node
            .authorize_all(&access, &call.permissions())
            .map_err(|error| auth_status(&error))?;
        // An anonymous client needs the certificate too, because this copy may have missed `require_auth`.
        let lacks_certificate = matches!(self.origin, AdminOrigin::Client(_))
            && (access.user.is_some() || self.node.config.authenticates_peers());
        if call.operation.needs_operator_certificate && lacks_certificate {
            return Err(Status::failed_precondition(
                "with tls_ca or require_auth, this request needs an operator certificate; use `raftmq catalog`",
            ));
        }
        Ok(access)
    }

    /// Returns whether a user may be created without authentication, which requires a loopback
    /// connection and that no super user exists yet.
    async fn allows_bootstrap_user(&self, from: IpAddr) -> bool {
        if !from.to_canonical().is_loopback() || self.node.acl.borrow().has_super_user() {
            return false;
        }
        // Check with the leader, because this node's state may be stale.
        let internal = Self::new(self.node.clone(), AdminOrigin::ThisNode);
        let listed = internal.list_users(Request::new(wire::ListUsersRequest::default())).await;
        let is_super = |user: &wire::User| user.is_super && !user.disabled;
        listed.is_ok_and(|listed| !listed.get_ref().users.iter().any(is_super))
    }

    /// Returns the permit for a response. The admin requests of a user from one address count as
    /// one client.
    fn response_permit(&self, access: &AuthContext, request: &Request<()>) -> Arc<ResponsePermit> {
        let address = request.extensions().get::<Connection>().map(|peer| peer.address);
        let key = ClientKey::new(access.user.as_deref(), &format!("admin@{}", access.from));
        self.node.memory.response_permit_on(address, &key)
    }

    /// Executes a request and charges its response to `permit`. The size of the response is not
    /// known in advance, so [`Call::reserved_bytes`] stands in for it until it is.
    async fn execute_within_budget(
        &self,
        call: Call,
        request: Request<()>,
        permit: Arc<ResponsePermit>,
    ) -> AdminResult<AnyValue> {
        let reserved_bytes = call.reserved_bytes;
        // The internal requests of all clients share one account, so they must not wait for it.
        if reserved_bytes > 0 && !matches!(self.origin, AdminOrigin::ThisNode) {
            let exceeded = |_| Status::resource_exhausted(response_budget_exceeded().to_string());
            let reserved = tokio::time::timeout(MEMORY_TIMEOUT, permit.reserve(reserved_bytes));
            reserved.await.map_err(exceeded)?;
        }
        let mut response = self.execute_in_scope(&call, request, permit.clone()).await?;
        let bytes = call.message.response_bytes(&**response.get_ref());
        permit.resize_unless_small(bytes);
        response.extensions_mut().insert(permit);
        // Encoding copies the response.
        response.extensions_mut().insert(Arc::new(self.node.memory.working_permit(bytes)));
        Ok(response)
    }

    /// Executes a request in the broker group that it selects, or else in those of its scope.
    async fn execute_in_scope(
        &self,
        call: &Call,
        request: Request<()>,
        permit: Arc<ResponsePermit>,
    ) -> AdminResult<AnyValue> {
        let node = &self.node;
        let local_group = &self.node.config.broker_group;
        let selected = request.metadata().contains_key(BROKER_GROUP_HEADER);
        let selected = selected.then(|| header(request.metadata(), BROKER_GROUP_HEADER));
        let remote_group = selected.filter(|name| !name.is_empty() && name != local_group);
        let scope = match (call.target, remote_group) {
            (Target::Anywhere, _) | (Target::HereIf(true), None) => Scope::Local,
            (Target::Member(_), Some(_)) if node.trusts_broker_groups() => Scope::Owner,
            // `Unavailable` makes the CLI try its next address, which may be in the target group.
            (Target::Here | Target::HereIf(true) | Target::Member(_), Some(target_group)) => {
                if self.is_cluster_wide {
                    BrokerGroups::select(node, call.operation, selected).await.check_exists()?;
                }
                let text = format!(
                    "this node is in broker group {local_group}; connect to a node of {target_group} (--admin)"
                );
                return Err(Status::unavailable(text));
            }
            (_, Some(_)) => Scope::Owner,
            _ if selected.is_some() || !self.is_cluster_wide => Scope::Local,
            _ => match call.scope {
                Scope::AllOverHttp if matches!(self.origin, AdminOrigin::AdminPort) => Scope::Local,
                scope => scope,
            },
        };
        if scope == Scope::Local {
            return Box::pin(self.execute(call, request, permit)).await;
        }
        let broker_groups = BrokerGroups::select(node, call.operation, selected).await;
        if self.is_cluster_wide {
            broker_groups.check_exists()?;
        }
        if broker_groups.is_local_only() {
            return Box::pin(self.execute(call, request, permit)).await;
        }
        let mut metadata = request.metadata().clone();
        identity::set_sender(&mut metadata, node);
        let remote = |_: &wire::BrokerGroup, channel| {
            call.forward(channel, Request::from_parts(metadata.clone(), Default::default(), ()))
        };
        let local: Part<'_, _> = Box::pin(self.execute(call, request, permit));
        let is_shared_topic = || {
            let state = node.state.read();
            call.message.resources().topic.is_some_and(|name| {
                state.catalog.get(Kind::Topic, name).is_some_and(|entry| entry.placement.len() > 1)
            })
        };
        match scope {
            Scope::Single(reason) => Err(merge::selection_required(reason)),
            Scope::SingleIfShared(reason) if is_shared_topic() => {
                Err(merge::selection_required(reason))
            }
            Scope::Owner => broker_groups.first(local, &remote).await,
            _ => {
                let Parts { found, missing } = broker_groups.all(local, &remote).await?;
                let found = found.into_iter().map(|(name, part)| (name, part.into_inner()));
                call.message.merge(Parts { found: found.collect(), missing }).map(Response::new)
            }
        }
    }

    /// Executes a request on this node, or forwards it to the responsible node of its broker group.
    async fn execute(
        &self,
        call: &Call,
        mut request: Request<()>,
        permit: Arc<ResponsePermit>,
    ) -> AdminResult<AnyValue> {
        let node = &self.node;
        let peer = match call.target {
            Target::Anywhere | Target::Here | Target::HereIf(true) | Target::AnyMember => None,
            Target::Member(node_id) => self.remote_member(node_id, request.metadata_mut())?,
            Target::Leader | Target::ConfirmedLeader | Target::HereIf(false) => {
                self.remote_leader().await?
            }
        };
        if let Some(peer) = peer {
            return map_transport_error(call.operation, call.forward(peer, request).await);
        }
        if matches!(call.target, Target::HereIf(true)) && node.raft.is_quarantined() {
            return Err(Status::unavailable("this node is rebuilding its state; use another node"));
        }
        if matches!(call.target, Target::ConfirmedLeader | Target::HereIf(false)) {
            node.raft
                .confirm_leadership()
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
        }
        let changes = if call.is_preview { None } else { call.changes };
        if changes.is_some_and(|part| part != CatalogPart::LostOwner) {
            raftmq_catalog::sync(node).await?;
            // The request may have been authorized against a copy that lacked a revocation.
            identity::check(node, call.operation, request.metadata())?;
        }
        let visibility = identity::visibility(node, request.metadata())?;
        let mut response = Response::new(call.handle(node, permit, visibility).await?);
        if changes.is_some_and(|part| part != CatalogPart::Drain) {
            let missing = raftmq_catalog::publish(node).await;
            set_list(response.metadata_mut(), MISSING_HEADER, &missing.broker_groups);
            set_list(
                response.metadata_mut(),
                MISSING_NAME_SERVERS_HEADER,
                &Vec::from_iter(missing.name_servers),
            );
        }
        Ok(response)
    }

    /// Waits for a leader and returns a channel to it, or `None` if this node is the leader.
    async fn remote_leader(&self) -> Result<Option<BrokerGroupChannel>, Status> {
        let mut leadership = self.node.leadership.clone();
        let current = leadership.wait_for(|current| *current != Leadership::None);
        let address = match tokio::time::timeout(LEADER_TIMEOUT, current).await {
            Ok(Ok(current)) => match &*current {
                Leadership::Remote { peer_address, .. } => peer_address.clone(),
                Leadership::Local { .. } | Leadership::None => return Ok(None),
            },
            Ok(Err(_)) | Err(_) => {
                let text = "the broker group has no leader; a quorum of its nodes must be running";
                return Err(Status::unavailable(text));
            }
        };
        if matches!(self.origin, AdminOrigin::PeerPort) {
            return Err(Status::unavailable("the leader has just changed; retry"));
        }
        let leader = self.node.peers.peer_channel(&address).ok_or_else(|| {
            Status::unavailable(format!("the leader's address {address:?} is invalid"))
        })?;
        Ok(Some(leader))
    }

    /// Returns a channel to the member with the given ID, or `None` if that is this node. Marks the
    /// request in `metadata`, so that a stale address cannot make it circle.
    fn remote_member(
        &self,
        node_id: u64,
        metadata: &mut MetadataMap,
    ) -> Result<Option<BrokerGroupChannel>, Status> {
        if node_id == self.node.config.node_id {
            return Ok(None);
        }
        let member = self.node.raft.members().into_iter().find(|member| member.node_id == node_id);
        let unknown =
            || Status::not_found(format!("node {node_id} is not a member of the broker group"));
        let member = member.ok_or_else(unknown)?;
        if metadata.contains_key(LAST_HOP_HEADER) {
            return Err(unknown());
        }
        metadata.insert(LAST_HOP_HEADER, 1.into());
        self.node.peers.peer_channel(&member.peer_address).ok_or_else(unknown).map(Some)
    }
}

/// Sets a header to the comma-separated `values`, unless there are none.
fn set_list(metadata: &mut MetadataMap, name: &'static str, values: &[String]) {
    if !values.is_empty()
        && let Ok(list) = values.join(",").parse()
    {
        metadata.insert(name, list);
    }
}

/// Maps the transport errors of a forwarded request. If the connection broke or the peer hung, the
/// outcome of a change is unknown.
fn map_transport_error<T>(operation: &Operation, result: Result<T, Status>) -> Result<T, Status> {
    let status = match result {
        // Only transport errors have a source; a status from the peer has none.
        Err(status) if status.source().is_some() => status,
        other => return other,
    };
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    if let Some(error) = causes.find(|error| error.is::<ConnectError>()) {
        let text = format!("the target node is unreachable: {error}");
        return Err(Status::unavailable(text));
    }
    if operation.is_audited() {
        let text = "the target node stopped responding; check whether the change was applied \
                    before retrying";
        return Err(Status::unknown(text));
    }
    Err(Status::unavailable("the target node stopped responding; retry"))
}

/// Converts an authentication or authorization error into a gRPC status.
pub fn auth_status(error: &RequestError) -> Status {
    let text = error.to_string();
    match error {
        RequestError::NotAllowed { .. } | RequestError::NotSuper(_) => {
            Status::permission_denied(text)
        }
        // This node cannot verify the signature. The status makes clients try another node.
        RequestError::Unavailable(_) => Status::unavailable(text),
        RequestError::TopicName(_) => Status::invalid_argument(text),
        _ => Status::unauthenticated(text),
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use futures::FutureExt;
    use raftmq_transport::Listener;
    use tokio::sync::watch;
    use tonic::transport::Server;

    use super::*;
    use raftmq_core::node::test_util::single_node_fixture;

    #[test]
    fn node_that_cannot_authenticate_is_unavailable() {
        let code = |error| auth_status(&error).code();
        assert_eq!(code(RequestError::Unavailable("not a member".to_owned())), Code::Unavailable);
        assert_eq!(code(RequestError::WrongSignature("u".to_owned())), Code::Unauthenticated);
        assert_eq!(code(RequestError::NotSuper("u".to_owned())), Code::PermissionDenied);
    }

    #[test]
    fn broken_connection_makes_the_outcome_of_a_change_unknown() {
        let map = |method, status| map_transport_error::<()>(method, Err(status)).unwrap_err();
        let broken = || Status::from_error(std::io::Error::other("connection reset").into());
        assert_eq!(map(operations::CREATE_TOPIC, broken()).code(), Code::Unknown);
        assert_eq!(map(operations::DESCRIBE_TOPIC, broken()).code(), Code::Unavailable);
        let status = map(operations::CREATE_TOPIC, Status::unavailable("no leader"));
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "no leader"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn change_completes_after_the_admin_client_cancels() {
        let (node, raft, _directory) = single_node_fixture().await;
        tokio::spawn(raftmq_catalog::run(node.clone(), node.stop.clone()));
        let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
        let peer_address = listener.local_addr().unwrap().to_string();
        let leader = AdminGrpcServer::new(AdminService::new(node.clone(), AdminOrigin::PeerPort));
        let server = Server::builder().add_service(leader);
        tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
        let remote = Leadership::Remote { term: 1, node_id: 2, peer_address };
        let (_leaders, leadership) = watch::channel(remote);
        let (follower, follower_raft, _follower_directory) = single_node_fixture().await;
        let follower = follower.with_leadership(leadership);
        let follower = AdminService::new(follower, AdminOrigin::AdminPort);
        let create = wire::CreateTopicRequest { name: "t".to_owned(), ..Default::default() };
        let mut create = Request::new(create);
        // The timeout expires before the leader is elected.
        create.set_timeout(Duration::from_millis(1));
        assert!(follower.create_topic(create).now_or_never().is_none());
        let created = node.wait_for_applied(|state| state.topic("t").map(|topic| topic.id()));
        let created = tokio::time::timeout(Duration::from_secs(30), created).await;
        created.expect("the leader should complete the change");
        follower_raft.shutdown().await;
        raft.shutdown().await;
    }
}

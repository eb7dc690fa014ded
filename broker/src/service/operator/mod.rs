//! The protocol-independent entry point for admin requests: access control, routing and audit
//! logging.
//!
//! Any node accepts every request in [`table`]. Writes go to the leader. Reads also go to the
//! leader, unless they target a specific node. A request may also target another broker group.
//! Nodes forward requests through the `Admin` gRPC service on the peer port. Unlike client
//! requests, admin requests are never retried.
//!
//! `service::permissions` defines the required permissions, and `crate::admin` implements the
//! handlers.

mod table;

use std::error::Error as _;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_listener::Caller as Connection;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::route::BROKER_GROUP_HEADER;
use raftmq_proto::route::MISSING_HEADER;
use raftmq_proto::signature::Signed;
use raftmq_raft_store::Leadership;
use tonic::Code;
use tonic::ConnectError;
use tonic::Request;
use tonic::Response;
use tonic::Status;

pub(crate) use self::table::operator_calls;
use crate::background::definitions;
use crate::call::Access;
use crate::call::Refusal;
use crate::call::RequestName;
use crate::call::Subject;
use crate::node::Node;
use crate::node::peers::ToBrokerGroup;
use crate::state::definitions::Kind;

/// The maximum size of a forwarded response.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The maximum wait for a leader before a request is rejected.
const LEADER_WAIT: Duration = Duration::from_secs(5);

pub(crate) type Answer<T> = Result<Response<T>, Status>;
/// An admin client for another node.
type Other = AdminClient<ToBrokerGroup>;
type CarryOut<R, A> = fn(&Node, R) -> BoxFuture<'_, Result<A, Status>>;

/// Handles admin requests. It has one method for each row of the request table.
#[derive(Clone)]
pub(crate) struct OperatorService {
    node: Node,
    source: Source,
}

/// The origin of admin requests, which determines how they are authenticated.
#[derive(Clone)]
pub(crate) enum Source {
    /// The admin port, where each request carries a signature.
    AdminPort,
    /// A client that another protocol has already authenticated.
    Client(Access),
    /// A peer that has already authorized the request. The request is not forwarded again within
    /// this broker group.
    PeerPort,
    /// An internal request of this node, which needs no permission.
    ThisNode,
}

/// The node that executes an admin request.
#[derive(Clone, Copy)]
enum At {
    Leader,
    /// The leader, after it has confirmed that it sees all previously acknowledged writes.
    ConfirmedLeader,
    /// `Here` if the flag from the request is set, and `ConfirmedLeader` otherwise.
    HereIf(bool),
    /// The node with the given ID.
    Member(u64),
    /// This node, or the leader of the target broker group if that is another group.
    AnyMember,
    /// This node, which must belong to the target broker group.
    Here,
    /// This node, regardless of the target broker group.
    Anywhere,
}

/// A row of the request table: the description of an admin method with request `R` and response
/// `A`.
struct Row<R, A> {
    name: &'static str,
    subject: fn(&R) -> Subject<'_>,
    /// Returns a second topic that requires the same permission, or an empty string.
    second_topic: fn(&R) -> &str,
    at: At,
    /// Forwards the request to another node.
    relay: fn(Other, Request<R>) -> BoxFuture<'static, Answer<A>>,
    carry_out: CarryOut<R, A>,
    /// The kind and name of the resource to sync to other broker groups after the request succeeds.
    syncs: Option<(Kind, String)>,
}

impl<R, A> Row<R, A> {
    /// Creates a row that runs locally, names no resources and syncs nothing.
    fn new(name: &'static str, carry_out: CarryOut<R, A>) -> Self {
        Self {
            name,
            subject: |_| Subject::default(),
            second_topic: |_| "",
            at: At::Anywhere,
            relay: |_, _| unreachable!("a request that runs locally is never forwarded"),
            carry_out,
            syncs: None,
        }
    }
}

impl OperatorService {
    pub(crate) fn new(node: Node, source: Source) -> Self {
        Self { node, source }
    }

    /// Authorizes a request, executes it on the responsible node, and writes changes to the audit
    /// log.
    fn call<R, A>(&self, row: Row<R, A>, mut request: Request<R>) -> BoxFuture<'_, Answer<A>>
    where
        R: fmt::Debug + Send + Sync + 'static,
        A: Send + 'static,
    {
        Box::pin(async move {
            let access = self.admit(&row, &request).await?;
            let Some(access) = access.filter(|access| access.request.is_change()) else {
                return self.carry_out(row, request).await;
            };
            let (service, asked) = (self.clone(), format!("{:?}", request.get_ref()));
            // A change must complete and be audited even if the client disconnects: a half-moved
            // topic accepts no messages, and no change may bypass the audit log. Remove the
            // timeout, which would make the leader abort midway.
            request.metadata_mut().remove("grpc-timeout");
            let made = raftmq_env::task::spawn(async move {
                let answer = service.carry_out(row, request).await;
                note(&access, &asked, answer.as_ref().err().map(Status::message));
                answer
            });
            made.await.map_err(|error| Status::internal(error.to_string()))?
        })
    }

    /// Authenticates and authorizes a request. Returns the caller's identity, or `None` if the
    /// request comes from a node.
    async fn admit<R, A>(
        &self,
        row: &Row<R, A>,
        request: &Request<R>,
    ) -> Result<Option<Access>, Status> {
        let name = RequestName::Method(row.name);
        let access = match &self.source {
            Source::PeerPort | Source::ThisNode => return Ok(None),
            Source::Client(client) => Access { request: name, ..client.clone() },
            Source::AdminPort => {
                let connection = request.extensions().get::<Connection>();
                let from = connection.map_or(Access::default().from, |it| it.address.ip());
                if row.name == "create_user" && self.is_first(from).await {
                    return Ok(Some(Access { from, request: name, ..Access::default() }));
                }
                let signed = || Signed::of_headers(request.metadata().as_ref());
                self.node.authenticate(name, from, signed).map_err(|it| refused(&it))?
            }
        };
        self.node.allow(&access, (row.subject)(request.get_ref())).map_err(|it| refused(&it))?;
        let second_topic = (row.second_topic)(request.get_ref());
        if !second_topic.is_empty() {
            self.node.allow(&access, Subject::topic(second_topic)).map_err(|it| refused(&it))?;
        }
        Ok(Some(access))
    }

    /// Returns whether a user may be created without authentication, which requires a loopback
    /// connection and that no super user exists yet.
    async fn is_first(&self, from: IpAddr) -> bool {
        if !from.to_canonical().is_loopback() || self.node.rules.borrow().has_super_user() {
            return false;
        }
        // Check with the leader, because this node's state may be stale.
        let own = Self::new(self.node.clone(), Source::ThisNode);
        let listed = own.list_users(Request::new(wire::ListUsersRequest::default())).await;
        let is_super = |user: &wire::User| user.is_super && !user.disabled;
        listed.is_ok_and(|listed| !listed.get_ref().users.iter().any(is_super))
    }

    /// Executes a request locally or forwards it to the responsible node.
    async fn carry_out<R, A>(&self, row: Row<R, A>, request: Request<R>) -> Answer<A> {
        let (node, own) = (&self.node, &self.node.config.broker_group);
        let named = raftmq_proto::header(request.metadata(), BROKER_GROUP_HEADER).to_owned();
        let is_foreign = !named.is_empty() && named != *own;
        let other = match row.at {
            At::Anywhere => None,
            // `Unavailable` makes the CLI try its next address, which may be in the target group.
            At::Here | At::HereIf(true) | At::Member(_) if is_foreign => {
                let text = format!(
                    "this node is in broker group {own}; connect to a node of {named} (--admin)"
                );
                return Err(Status::unavailable(text));
            }
            _ if is_foreign => {
                let leader = self.leader_of(&named).await?;
                let answer = relayed(row.name, (row.relay)(leader, request).await);
                return answer.map_err(|error| of_broker_group(&named, error));
            }
            At::Here | At::HereIf(true) | At::AnyMember => None,
            At::Member(node_id) => self.elsewhere(node_id)?,
            At::Leader | At::ConfirmedLeader | At::HereIf(false) => self.leader_elsewhere().await?,
        };
        if let Some(other) = other {
            return relayed(row.name, (row.relay)(other, request).await);
        }
        if matches!(row.at, At::HereIf(true)) && node.raft.is_quarantined() {
            return Err(Status::unavailable("this node is rebuilding its state; use another node"));
        }
        if matches!(row.at, At::ConfirmedLeader | At::HereIf(false)) {
            node.raft.confirm_leadership().await.map_err(Status::unavailable)?;
        }
        let mut response = Response::new((row.carry_out)(node, request.into_inner()).await?);
        if let Some((kind, name)) = row.syncs {
            let missing = definitions::spread(node, kind, &name).await.join(",");
            if let (false, Ok(missing)) = (missing.is_empty(), missing.parse()) {
                response.metadata_mut().insert(MISSING_HEADER, missing);
            }
        }
        Ok(response)
    }

    /// Returns an admin client for the leader of another broker group.
    async fn leader_of(&self, name: &str) -> Result<Other, Status> {
        let others = self.node.other_broker_groups(Default::default()).await;
        let others = others.map_err(Status::failed_precondition)?;
        let broker_group = others.iter().find(|it| it.name == name);
        let leader = broker_group.and_then(|it| self.node.to_leader(it)).ok_or_else(|| {
            Status::unavailable(format!("no name server lists a leader for broker group {name}"))
        })?;
        Ok(AdminClient::new(leader).max_decoding_message_size(ANSWER_BYTES_MAX))
    }

    /// Waits for a leader and returns a client for it, or `None` if this node is the leader.
    async fn leader_elsewhere(&self) -> Result<Option<Other>, Status> {
        let mut leadership = self.node.leadership.clone();
        let known = leadership.wait_for(|known| *known != Leadership::None);
        let address = match tokio::time::timeout(LEADER_WAIT, known).await {
            Ok(Ok(known)) => match &*known {
                Leadership::Remote { peer_address, .. } => peer_address.clone(),
                Leadership::Local { .. } | Leadership::None => return Ok(None),
            },
            Ok(Err(_)) | Err(_) => {
                let text = "the broker group has no leader; a quorum of its nodes must be running";
                return Err(Status::unavailable(text));
            }
        };
        if matches!(self.source, Source::PeerPort) {
            return Err(Status::unavailable("the leader has just changed; retry"));
        }
        let leader = self.node.to_peer(&address).ok_or_else(|| {
            Status::unavailable(format!("the leader's address {address:?} is invalid"))
        })?;
        Ok(Some(AdminClient::new(leader).max_decoding_message_size(ANSWER_BYTES_MAX)))
    }

    /// Returns a client for the member with the given ID, or `None` if that is this node.
    fn elsewhere(&self, node_id: u64) -> Result<Option<Other>, Status> {
        if node_id == self.node.config.node_id {
            return Ok(None);
        }
        let member = self.node.raft.members().into_iter().find(|it| it.node_id == node_id);
        let member = member.filter(|_| !matches!(self.source, Source::PeerPort));
        let other = member.and_then(|member| self.node.to_peer(&member.peer_address));
        let unknown =
            || Status::not_found(format!("node {node_id} is not a member of the broker group"));
        Ok(Some(AdminClient::new(other.ok_or_else(unknown)?)))
    }
}

/// Prefixes an `Unavailable` error with the name of the remote broker group, so that it is not
/// mistaken for an error of the local group.
fn of_broker_group(name: &str, error: Status) -> Status {
    match error.code() {
        Code::Unavailable => {
            Status::unavailable(format!("broker group {name}: {}", error.message()))
        }
        _ => error,
    }
}

/// Maps the transport errors of a forwarded request. If the connection broke or the peer hung, the
/// outcome of a change is unknown.
fn relayed<T>(call: &'static str, answer: Answer<T>) -> Answer<T> {
    let status = match answer {
        // Only transport errors have a source; a status from the peer has none.
        Err(status) if status.source().is_some() => status,
        told => return told,
    };
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    if let Some(error) = causes.find(|error| error.is::<ConnectError>()) {
        let text = format!("the target node is unreachable: {error}");
        return Err(Status::unavailable(text));
    }
    if RequestName::Method(call).is_change() {
        let text = "the target node stopped responding; check whether the change was applied \
                    before retrying";
        return Err(Status::unknown(text));
    }
    Err(Status::unavailable("the target node stopped responding; retry"))
}

/// Converts an authentication or authorization error into a gRPC status.
pub(crate) fn refused(refusal: &Refusal) -> Status {
    let text = refusal.to_string();
    match refusal {
        Refusal::NotAllowed { .. } | Refusal::NotSuper(_) => Status::permission_denied(text),
        _ => Status::unauthenticated(text),
    }
}

/// Writes an admin change to the audit log. `asked` describes the request, and `reason` is the
/// error if it failed. Failures are logged too, because the change may still have been applied.
pub(crate) fn note(access: &Access, asked: &str, reason: Option<&str>) {
    let Access { user, from, request, .. } = access;
    let user = user.as_deref().unwrap_or("nobody");
    match reason {
        None => tracing::info!(target: "audit", user, %from, %request, asked, "done"),
        Some(reason) => {
            tracing::info!(target: "audit", user, %from, %request, asked, reason, "failed");
        }
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use futures::FutureExt;
    use raftmq_listener::Listener;
    use raftmq_proto::raftmq::admin_server::AdminServer;
    use tokio::sync::watch;
    use tonic::transport::Server;

    use super::*;
    use crate::broker::assemble_alone;

    #[test]
    fn a_change_may_have_been_made_when_the_other_node_stopped_answering() {
        let after = |call, status| relayed::<()>(call, Err(status)).unwrap_err();
        let broken = || Status::from_error(std::io::Error::other("connection reset").into());
        assert_eq!(after("create_topic", broken()).code(), Code::Unknown);
        assert_eq!(after("describe_topic", broken()).code(), Code::Unavailable);
        let told = after("create_topic", Status::unavailable("no leader"));
        assert_eq!((told.code(), told.message()), (Code::Unavailable, "no leader"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_is_made_although_its_operator_no_longer_waits() {
        let (node, raft, _directory) = assemble_alone().await;
        let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
        let peer_address = listener.local_addr().unwrap().to_string();
        let leader = AdminServer::new(OperatorService::new(node.clone(), Source::PeerPort));
        let server = Server::builder().add_service(leader);
        tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
        let known = Leadership::Remote { term: 1, node_id: 2, peer_address };
        let (_leaders, leadership) = watch::channel(known);
        let follower = OperatorService::new(Node { leadership, ..node.clone() }, Source::AdminPort);
        let create = wire::CreateTopicRequest { name: "t".to_owned(), ..Default::default() };
        let mut create = Request::new(create);
        // The timeout expires before the leader is elected.
        create.set_timeout(Duration::from_millis(1));
        assert!(follower.create_topic(create).now_or_never().is_none());
        let created = node.until_applied(|state| state.topic("t").map(|topic| topic.record.id));
        let created = tokio::time::timeout(Duration::from_secs(30), created).await;
        created.expect("the leader should complete the change");
        raft.shutdown().await;
    }
}

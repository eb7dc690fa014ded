//! Protocol-independent client requests.
//!
//! [`BrokerRequest`] describes a request that the leader executes, [`RequestContext`] carries the
//! client's identity and deadline, and [`RequestError`] is the error returned to the client. Each
//! request type is defined next to its handler, in the `produce`, `consume` or `service` module.
//!
//! The `service` module authorizes requests and routes them to the leader.

pub mod compression;
pub mod handle;
pub mod operation;
pub(crate) mod queue;
pub(crate) mod store;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::ClientKey;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

pub use self::operation::{Operation, Permission};
use crate::admission::memory::ResponsePermit;
use crate::clients::traffic::{ClientConnection, Transfer};
pub use crate::error::HandleError;
pub(crate) use crate::error::{InvalidLabel, validate_label};
pub use crate::error::{InvalidMessage, Limit, RequestError, Restriction, has_control_chars};
use crate::node::Node;
pub use crate::node::moves::{Forwarding, TopicAccess};

/// The missing resources that a request creates before it is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCreation {
    /// The request creates no resource.
    Nothing,
    /// The request creates its consumer group and topics that the broker manages, such as the
    /// group's retry topic. As in RocketMQ, it creates no topic of an application.
    ConsumerResources,
    /// The request creates its consumer group and its topic.
    Everything,
}

impl AutoCreation {
    /// Returns whether a request may create the topic `name` if it is missing.
    pub fn includes_topic(self, name: &str) -> bool {
        match self {
            Self::Nothing => false,
            Self::ConsumerResources => raftmq_proto::names::is_broker_managed_topic(name),
            Self::Everything => true,
        }
    }
}

/// The margin before its deadline at which a pending request fails, so that the client still gets
/// the error.
pub(crate) const DEADLINE_MARGIN: Duration = Duration::from_millis(150);

/// Selects one of the broker groups of a spread topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RoutingKey {
    /// Any broker group will do, and the local one saves a hop.
    Any,
    /// Requests with the same number go to the same broker group while the placement stays the same.
    Affinity(u32),
    /// The hash of a message group, which stays with its slot when the topic moves.
    MessageGroup(u64),
    /// The ID of the broker group that has issued a receipt handle.
    Issuer(u64),
}

/// The node that may execute a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receiver {
    /// Only the leader executes the request.
    Leader,
    /// The node to which the request is sent executes it, whatever its role.
    AnyNode,
}

/// The future of [`BrokerRequest::handle`].
///
/// It is boxed, so that a handler is compiled only in its own crate. `async_trait` would box it too, but its lifetime
/// bounds keep the compiler from reusing the proof that a [`Node`] is `Sync`
/// (`DESIGN.md#requests-between-nodes`).
pub type HandlerFuture<'a, T> = futures::future::BoxFuture<'a, Result<T, HandleError>>;

/// A request that a node executes for a client or for another node.
///
/// `Service::call` sends it to the leader, and [`Node::call_peer`] to a given node. The type must be
/// in the `RequestRegistry` of the receiving node.
///
/// A request is retried when its outcome is unknown, so it may execute more than once. Every
/// implementation must deduplicate or tolerate retries.
pub trait BrokerRequest: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name that identifies the request type when it is forwarded between nodes.
    const NAME: &'static str;
    /// The node that may execute the request.
    const RECEIVER: Receiver = Receiver::Leader;
    /// The missing resources that the request creates, if the configuration allows it.
    const AUTO_CREATE: AutoCreation = AutoCreation::Nothing;

    /// The response to a successful request.
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// Returns the topic and consumer group that the request accesses.
    fn resources(&self) -> Resources<'_>;

    /// Returns every permission that the request needs if a client makes it as `operation`. The list is checked
    /// before the first attempt, and before each retry for which the user has changed.
    fn permissions(&self, operation: &'static Operation) -> Vec<Permission<'_>> {
        vec![(operation, self.resources())]
    }

    /// Returns the data of its topic that the request needs, if any. The request waits while a move
    /// transfers that data, and is forwarded to the new broker group afterwards.
    fn topic_access(&self) -> Option<TopicAccess> {
        None
    }

    /// Returns the key that selects one broker group of a spread topic.
    fn routing_key(&self) -> RoutingKey {
        RoutingKey::Any
    }

    /// Returns the request to forward to another broker group, if it differs from this one.
    fn for_other_broker_group(&self, _forwarding: &Forwarding) -> Option<Self> {
        None
    }

    /// Translates the IDs in the response of another broker group to the IDs that the client knows.
    fn translate_response(_response: &mut Self::Response, _forwarding: &Forwarding) {}

    /// Performs all validation that needs no state. Runs once, on the node that received the
    /// request.
    ///
    /// # Errors
    /// Returns the first validation error.
    fn validate(&self, _node: &Node) -> Result<(), RequestError> {
        Ok(())
    }

    /// Returns the approximate encoded size of the messages that the request carries. A follower
    /// uses it to size the buffer in which it forwards the request.
    fn payload_bytes(&self) -> usize {
        0
    }

    /// Returns the memory that the decoded request uses in addition to its encoded size, if that
    /// can be significant.
    fn decoded_bytes(&self) -> usize {
        0
    }

    /// Returns whether a follower may forward the request on its connection for small requests,
    /// which the leader handles in one task. This suits high-volume requests that need little CPU
    /// time, and whose response is small when the request is small.
    fn is_multiplexed(&self) -> bool {
        false
    }

    /// Returns `None` unless the request is a long poll. For a long poll, returns the empty
    /// response with which it ends if the node stops. Long polls have a separate concurrency limit.
    fn empty_response(&self) -> Option<Self::Response> {
        None
    }

    /// Returns a copy of a long poll that does not wait, or `None` if this request does not wait either.
    fn without_wait(&self) -> Option<Self> {
        None
    }

    /// Returns whether the response of a long poll gives the client nothing new.
    fn is_empty(_response: &Self::Response) -> bool {
        false
    }

    /// Returns the work with which the forwarding node completes the response of a leader, if there is any.
    fn complete_response<'a>(
        _node: &'a Node,
        _caller: &'a RequestContext,
        _response: &'a mut Self::Response,
    ) -> Option<HandlerFuture<'a, ()>> {
        None
    }

    /// Returns the receipt handles of the messages in the response. Once the response has been
    /// sent, the broker uses them to keep extending the messages' invisible time while the client
    /// is alive. If it is never sent, the invisible time expires and the messages are redelivered.
    fn receipt_handles(&self, _response: &Self::Response) -> Vec<String> {
        Vec::new()
    }

    /// Returns the messages that the client has sent or received with this request, for its rates.
    fn transfer(&self, _response: &Self::Response) -> Option<Transfer<'_>> {
        None
    }

    /// Executes the request on the node that [`Self::RECEIVER`] names.
    ///
    /// # Errors
    /// After `HandleError::Rejected` the request has had no effect, unless the implementation
    /// documents otherwise. After `HandleError::RetryOnLeader` it may have taken effect.
    fn handle<'a>(
        &'a self,
        node: &'a Node,
        context: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response>;
}

/// The topic and consumer group that a request accesses, if any.
#[derive(Clone, Copy, Debug, Default)]
pub struct Resources<'a> {
    /// The topic's name, or `None` if the request is not limited to one topic.
    pub topic: Option<&'a str>,
    /// The consumer group's name, or `None` if the request is not limited to one group.
    pub group: Option<&'a str>,
}

impl<'a> Resources<'a> {
    /// Returns the topic of a list request. An empty name selects the topics that the user may see,
    /// which needs no permission.
    pub fn listed_topic(topic: &'a str) -> Self {
        if topic.is_empty() { Self::default() } else { Self::topic(topic) }
    }

    /// Returns the resources of a request that accesses only a topic, such as a send.
    pub fn topic(topic: &'a str) -> Self {
        Self { topic: Some(topic), group: None }
    }

    /// Returns the resources of a request that accesses only a consumer group.
    pub fn group(group: &'a str) -> Self {
        Self { topic: None, group: Some(group) }
    }

    /// Returns the resources of a request that accesses a group's state in a topic, such as a
    /// receive.
    pub fn topic_and_group(topic: &'a str, group: &'a str) -> Self {
        Self { topic: Some(topic), group: Some(group) }
    }
}

/// The operation of a request, with the name under which its client knows it.
#[derive(Clone, Copy, Debug)]
pub struct RequestName {
    /// The operation, which determines the required permission.
    pub operation: &'static Operation,
    /// The request code of a remoting request.
    pub code: Option<i32>,
}

impl fmt::Display for RequestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code {
            None => f.write_str(self.operation.name),
            Some(code) => write!(f, "request {code}"),
        }
    }
}

/// The identity and request name that authorization is based on.
#[derive(Clone, Debug)]
pub struct AuthContext {
    /// The user that signed the request. `None` if access control is disabled or the request is
    /// internal.
    pub user: Option<Arc<str>>,
    /// The person who acts as that user, if the sign-in proxy has named one.
    pub person: Option<Arc<str>>,
    /// The revision of the user against which the request was authorized, or 0 without a user.
    pub revision: u64,
    /// A hash of the secret key that signed the request, or 0 without a user.
    pub key_hash: u64,
    /// The client's source address, which policies may restrict.
    pub from: IpAddr,
    /// The request name, which determines the required permission.
    pub request: RequestName,
    /// The topic for which a front end makes a request that does not name it, such as a claim. The request also
    /// needs its operation's permission on that topic.
    pub for_topic: Option<Arc<str>>,
}

/// The default is the anonymous identity of a node's internal requests.
impl Default for AuthContext {
    fn default() -> Self {
        let from = Ipv4Addr::UNSPECIFIED.into();
        let request = operation::UNKNOWN.request();
        Self { user: None, person: None, revision: 0, key_hash: 0, from, request, for_topic: None }
    }
}

/// The context of a request: client identity, deadline and response memory permit.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The client's user and the ID that it chose.
    pub client_key: ClientKey,
    /// The client's programming language, or empty if there is none. The value is a metric label,
    /// so an unrecognized name is replaced with `unknown`.
    pub language: String,
    /// The default namespace for the topic and group names of a gRPC client.
    pub namespace: String,
    /// The client's address as `host:port`.
    pub address: String,
    /// The client's connection, or `None` if the request comes from a node.
    pub connection: Option<ClientConnection>,
    /// The time after which the client no longer waits for a response.
    pub deadline: Instant,
    /// The permit that charges the response against the node's memory budget.
    pub response_permit: Arc<ResponsePermit>,
    /// The identity against which the request is authorized.
    pub access: AuthContext,
    /// Whether a follower has forwarded the request, and reads the delivered messages from its own log.
    pub reads_own_log: bool,
    /// Whether the client names a broker group's queues when it consumes, so that no other broker group may serve it.
    pub consumes_in_place: bool,
}

impl RequestContext {
    /// Returns a context without a language, a namespace or an authenticated user, whose deadline
    /// is `timeout` from now.
    pub fn new(node: &Node, client_key: ClientKey, address: String, timeout: Duration) -> Self {
        Self {
            response_permit: node.memory.response_permit(&client_key, &address),
            client_key,
            language: String::new(),
            namespace: String::new(),
            address,
            connection: None,
            deadline: Instant::now() + timeout,
            access: AuthContext::default(),
            reads_own_log: false,
            consumes_in_place: false,
        }
    }

    /// Returns the context of a request of the node itself.
    pub fn internal(node: &Node, timeout: Duration) -> Self {
        Self::new(node, ClientKey::new(None, &node.config.broker_name()), String::new(), timeout)
    }

    /// Returns the key of the client of the same user that reports `client_id`.
    pub fn key_for(&self, client_id: &str) -> ClientKey {
        ClientKey::new(self.access.user.as_deref(), client_id)
    }

    /// Returns a copy for the client of the same user that reports `client_id`.
    pub fn with_client_id(&self, client_id: &str) -> Self {
        let client_key = self.key_for(client_id);
        let response_permit = self.response_permit.for_client(&client_key);
        Self { client_key, response_permit, ..self.clone() }
    }

    /// Assigns the client and its response permit to the user of `access`, after authentication.
    pub fn assign_to_user(&mut self) {
        if self.client_key.user() != self.access.user.as_deref() {
            self.client_key = self.key_for(self.client_key.id());
            self.response_permit = self.response_permit.for_client(&self.client_key);
        }
    }

    /// Returns whether a remoting client has not reported its ID on this connection, so that its
    /// address stands in for it.
    pub fn is_unidentified(&self) -> bool {
        self.client_key.id() == self.address
    }

    /// Returns the time remaining until the deadline.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the context of a test client of `node`.
    #[cfg(any(test, feature = "test-util"))]
    pub fn for_test(node: &Node) -> Self {
        let context =
            Self::new(node, ClientKey::new(None, "c"), String::new(), Duration::from_secs(10));
        Self { language: "JAVA".to_owned(), ..context }
    }
}

//! Protocol-independent client requests.
//!
//! [`Call`] describes a request that the leader executes, [`Caller`] carries the client's identity
//! and deadline, and [`Refusal`] is the error returned to the client. Each request type is defined
//! next to its handler, in `produce` or `consume`.
//!
//! The `service` module authorizes requests and routes them to the leader.

pub(crate) mod compression;
pub(crate) mod handle;

use std::fmt;
use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::node::Node;
use crate::node::memory::HeldAnswer;
pub(crate) use crate::refusal::Failure;
pub(crate) use crate::refusal::Fault;
pub(crate) use crate::refusal::Flaw;
pub(crate) use crate::refusal::Limit;
pub(crate) use crate::refusal::Refusal;
pub(crate) use crate::refusal::check_label;
pub(crate) use crate::refusal::has_control;

/// A client request that only the leader can execute.
///
/// A request is retried when its outcome is unknown, so it may execute more than once. Every
/// implementation must deduplicate or tolerate retries.
pub(crate) trait Call: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name that identifies the request type when it is forwarded between nodes.
    const NAME: &'static str;
    /// Whether a missing topic or consumer group is created automatically, if the configuration
    /// allows it.
    const CREATES: bool = false;

    /// The response to a successful request.
    type Answer: Serialize + DeserializeOwned + Send;

    /// Returns the topic and consumer group that the request accesses.
    fn subject(&self) -> Subject<'_>;

    /// Returns the topic that the request writes messages to, if any. If the topic has moved, the
    /// request is forwarded to its new broker group.
    fn stores_in(&self) -> Option<&str> {
        None
    }

    /// Performs all validation that needs no state. Runs once, on the node that received the
    /// request.
    ///
    /// # Errors
    /// Returns the first validation error.
    fn check(&self, _node: &Node) -> Result<(), Refusal> {
        Ok(())
    }

    /// Returns the memory that the decoded request uses in addition to its encoded size, if that
    /// can be significant.
    fn decoded_bytes(&self) -> usize {
        0
    }

    /// Returns whether the request may be multiplexed on the shared stream to the leader. This
    /// suits high-volume requests whose response is small when the request is small.
    fn shares_stream(&self) -> bool {
        false
    }

    /// Returns the empty response if the request is a long poll, and `None` otherwise. Long polls
    /// have a separate concurrency limit.
    fn nothing(&self) -> Option<Self::Answer> {
        None
    }

    /// Returns the receipt handles of the deliveries to confirm once the response has been sent.
    /// See [`crate::consume::confirm`].
    fn receipt_handles(&self, _answer: &Self::Answer) -> Vec<String> {
        Vec::new()
    }

    /// Executes the request on the leader.
    ///
    /// # Errors
    /// After [`Failure::Refused`] the request has had no effect, unless the implementation
    /// documents otherwise. After [`Failure::Elsewhere`] it may have taken effect.
    fn carry_out(
        &self,
        node: &Node,
        caller: &Caller,
    ) -> impl Future<Output = Result<Self::Answer, Failure>> + Send;
}

/// The topic and consumer group that a request accesses, if any.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Subject<'a> {
    pub(crate) topic: Option<&'a str>,
    pub(crate) group: Option<&'a str>,
}

impl<'a> Subject<'a> {
    pub(crate) fn topic(topic: &'a str) -> Self {
        Self { topic: Some(topic), group: None }
    }

    pub(crate) fn group(group: &'a str) -> Self {
        Self { topic: None, group: Some(group) }
    }

    pub(crate) fn of(topic: &'a str, group: &'a str) -> Self {
        Self { topic: Some(topic), group: Some(group) }
    }
}

/// The protocol-level name of a request: a gRPC method, or a remoting request code with the gRPC
/// method whose permission it requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestName {
    Method(&'static str),
    Code(i32, &'static str),
}

impl fmt::Display for RequestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Method(name) => f.write_str(name),
            Self::Code(code, _) => write!(f, "request {code}"),
        }
    }
}

/// The identity and request name that authorization is based on. See `service::access`.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    /// The user that signed the request. `None` if access control is disabled or the request is
    /// internal.
    pub(crate) user: Option<Arc<str>>,
    /// The user's record at authentication time, including the signing key. `None` if this node did
    /// not verify the signature.
    pub(crate) signed_by: Option<Arc<wire::UserRecord>>,
    pub(crate) from: IpAddr,
    /// The request name, which determines the required permission.
    pub(crate) request: RequestName,
}

/// The default is the anonymous identity of a node's internal requests.
impl Default for Access {
    fn default() -> Self {
        let from = Ipv4Addr::UNSPECIFIED.into();
        Self { user: None, signed_by: None, from, request: RequestName::Method("") }
    }
}

/// The context of a request: client identity, deadline and response memory permit.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The ID that the client chose.
    pub(crate) client_id: String,
    /// A recognized language name or `unknown`, because the value is used as a metric label.
    pub(crate) language: String,
    /// The default namespace for the topic and group names of a gRPC client.
    pub(crate) namespace: String,
    /// The client's address as `host:port`.
    pub(crate) address: String,
    /// The time after which the client no longer waits for a response.
    pub(crate) deadline: Instant,
    /// The permit that accounts for the memory of the response.
    pub(crate) answer: Arc<HeldAnswer>,
    pub(crate) access: Access,
}

impl Caller {
    /// Returns the time remaining until the deadline.
    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the context of a test client of `node`.
    #[cfg(test)]
    pub(crate) fn for_test(node: &Node) -> Self {
        Self {
            client_id: "c".to_owned(),
            language: "JAVA".to_owned(),
            namespace: String::new(),
            address: String::new(),
            deadline: Instant::now() + Duration::from_secs(10),
            answer: node.memory.answer("c", ""),
            access: Access::default(),
        }
    }
}

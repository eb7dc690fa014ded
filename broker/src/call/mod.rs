//! What clients ask of a broker, whatever protocol they speak: who calls, what for, and why a call is refused.
//!
//! Each call is a type of its own beside the function that carries it out (`produce`, `consume`).
//!
//! Not here: checking a call and bringing it to the leader (`service`).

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

/// Something that only the leader can do for a client.
///
/// It may be carried out more than once when its outcome gets lost on the way: each recognizes or tolerates a
/// repetition.
pub(crate) trait Call: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// What it is called between nodes.
    const NAME: &'static str;
    /// Whether the topic and the group that it names are created if they do not exist, where the configuration
    /// allows that.
    const CREATES: bool = false;

    /// What the client gets.
    type Answer: Serialize + DeserializeOwned + Send;

    /// The topic and the consumer group that it is about.
    fn subject(&self) -> Subject<'_>;

    /// The topic in which it stores messages: another broker group may do that.
    fn stores_in(&self) -> Option<&str> {
        None
    }

    /// Checks everything that can be checked without the state, once, on the node that the client called.
    ///
    /// # Errors
    /// The first thing that is wrong.
    fn check(&self, _node: &Node) -> Result<(), Refusal> {
        Ok(())
    }

    /// Memory that it takes beside the bytes of its request, where that can be much.
    fn decoded_bytes(&self) -> usize {
        0
    }

    /// Whether clients make very many such calls, and this one has a small answer if it is small. It then shares one stream
    /// to the leader with the others.
    fn shares_stream(&self) -> bool {
        false
    }

    /// The answer without messages of a call that waits for some. Such calls are counted apart.
    fn nothing(&self) -> Option<Self::Answer> {
        None
    }

    /// Deliveries whose owner has them once the answer has gone out: see [`crate::consume::confirm`].
    fn receipt_handles(&self, _answer: &Self::Answer) -> Vec<String> {
        Vec::new()
    }

    /// Carries it out. For the leader.
    ///
    /// # Errors
    /// Refused: nothing happened, unless the call says otherwise. Elsewhere: it may have happened.
    fn carry_out(
        &self,
        node: &Node,
        caller: &Caller,
    ) -> impl Future<Output = Result<Self::Answer, Failure>> + Send;
}

/// The topic and the consumer group of a call, as far as it has them.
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

/// A request as the protocols name it: a method of a gRPC service, or a number with the method whose permission it
/// needs.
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

/// Who makes a request, as access control sees it: see `service::access`.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    /// Who signed the request. `None`: access control is off, or a node asks for itself.
    pub(crate) user: Option<Arc<str>>,
    /// That user at the time, with the key that made the signature. `None`: this node has not checked it.
    pub(crate) signed_by: Option<Arc<wire::UserRecord>>,
    pub(crate) from: IpAddr,
    /// Decides what the user needs.
    pub(crate) request: RequestName,
}

/// For requests that a node makes for itself.
impl Default for Access {
    fn default() -> Self {
        let from = Ipv4Addr::UNSPECIFIED.into();
        Self { user: None, signed_by: None, from, request: RequestName::Method("") }
    }
}

/// Who makes a call.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// Chosen by the client.
    pub(crate) client_id: String,
    /// One that is known, or `unknown`: it becomes a label of metrics.
    pub(crate) language: String,
    /// Namespace of topics and groups that a gRPC client names without one.
    pub(crate) namespace: String,
    /// `host:port`.
    pub(crate) address: String,
    /// Later, no answer is of use.
    pub(crate) deadline: Instant,
    /// Counts what the answer takes in memory.
    pub(crate) answer: Arc<HeldAnswer>,
    pub(crate) access: Access,
}

impl Caller {
    /// Time until the deadline.
    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// A client of `node`, for tests.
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

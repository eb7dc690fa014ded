//! Calls on the admin port of any node of a broker group; what needs the leader is relayed to it.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::header;
use raftmq_proto::raftmq::BrokerGroup;
use raftmq_proto::raftmq::ListBrokerGroupsRequest;
use raftmq_proto::raftmq::ListRoutesRequest;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::route::BROKER_GROUP_HEADER;
use raftmq_proto::route::MISSING_HEADER;
use raftmq_proto::signature::Credentials;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tracing::warn;

use super::CallError;
use super::error::find;
use super::error::root_cause;
use super::link::channel;

/// Longer than an election takes, so that a call in the middle of one succeeds.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for any answer of a node. One that is silent for longer hangs, and the next one is asked.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The longest answer lists every topic there is.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// A call of the admin service, such as `AdminClient::list_topics`.
pub trait AdminCall<Req, Res>:
    AsyncFn(&mut AdminClient<Channel>, Request<Req>) -> Result<Response<Res>, Status>
{
}

impl<Req, Res, F> AdminCall<Req, Res> for F where
    F: AsyncFn(&mut AdminClient<Channel>, Request<Req>) -> Result<Response<Res>, Status>
{
}

/// Admin ports, tried in order until one answers.
#[derive(Clone, Debug)]
pub struct Admin {
    addresses: Vec<String>,
    /// Position of the address to ask first: the one after the last that did not answer. A node that hangs would delay each
    /// call by seconds.
    first: Arc<AtomicUsize>,
    timeout: Duration,
    credentials: Option<Credentials>,
    /// The broker group that calls are about. `None`: that of the node that answers.
    broker_group: Option<String>,
}

/// An admin call that failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// No address answered. Nothing was done.
    #[error("no broker answers: {}", Causes(.0))]
    Unreachable(
        /// Each address with what went wrong there.
        Vec<(String, String)>,
    ),
    /// Some address answered, and nobody can serve the call now, mostly for lack of a leader. Nothing was done.
    #[error("no broker can do this now: {}", Causes(.0))]
    Unserved(
        /// Each address with what it said, or what went wrong there.
        Vec<(String, String)>,
    ),
    /// A broker was reached and did not answer in time, or failed: the call may have been done.
    #[error("{address} did not complete the call: {message}")]
    Unknown {
        /// Who was asked.
        address: String,
        /// What is known.
        message: String,
    },
    /// A broker answered with a refusal, whose text says what to do.
    #[error("{message}")]
    Refused {
        /// Who was asked.
        address: String,
        /// The kind of refusal.
        code: tonic::Code,
        /// The server's text.
        message: String,
    },
    /// An address is not `host:port`.
    #[error(transparent)]
    Address(CallError),
    /// No request can name this broker group. Nobody was asked.
    #[error("broker group {0:?} cannot be asked for: its name has characters that are not ASCII")]
    BrokerGroup(String),
}

struct Causes<'a>(&'a [(String, String)]);

impl fmt::Display for Causes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (address, cause)) in self.0.iter().enumerate() {
            let separator = if position == 0 { "" } else { ", " };
            write!(f, "{separator}{address} ({cause})")?;
        }
        Ok(())
    }
}

impl Admin {
    /// `addresses` are `host:port`, at least one.
    pub fn new(addresses: Vec<String>) -> Self {
        let (first, credentials) = (Arc::default(), super::credentials());
        Self { addresses, first, timeout: TIMEOUT, credentials, broker_group: None }
    }

    /// The same for another broker group of the cluster.
    pub fn of_broker_group(&self, name: impl Into<String>) -> Self {
        Self { broker_group: Some(name.into()), ..self.clone() }
    }

    /// The same for a broker group as [`Self::each`] names it.
    pub fn of_part(&self, name: &str) -> Self {
        if name.is_empty() { self.clone() } else { self.of_broker_group(name) }
    }

    /// The broker group that was chosen.
    pub fn broker_group(&self) -> Option<&str> {
        self.broker_group.as_deref().filter(|name| !name.is_empty())
    }

    /// The same for the node that answers first: for its broker group, unless one was chosen.
    pub fn of_node(&self) -> Self {
        self.of_broker_group(self.broker_group.clone().unwrap_or_default())
    }

    /// The same for each broker group of the cluster, or for the one that was chosen.
    pub async fn by_broker_group(&self) -> Vec<Self> {
        let broker_groups = self.broker_groups_to_ask().await;
        match broker_groups.is_empty() {
            true => vec![self.clone()],
            false => broker_groups.into_iter().map(|it| self.of_broker_group(it.name)).collect(),
        }
    }

    /// The same with another timeout for each answer.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Every address, to ask each of them.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Asks the addresses in turn until one answers, be it with a refusal.
    ///
    /// ```no_run
    /// # use raftmq_client::Admin;
    /// # use raftmq_proto::raftmq::ListTopicsRequest;
    /// # use raftmq_proto::raftmq::admin_client::AdminClient;
    /// # async fn example() -> Result<(), raftmq_client::AdminError> {
    /// let admin = Admin::new(vec!["127.0.0.1:8183".to_owned()]);
    /// let topics = admin.call(ListTopicsRequest::default(), AdminClient::list_topics).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`AdminError`]. A call that may have been done is not repeated elsewhere.
    pub async fn call<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Res, AdminError> {
        let broker_group = self.broker_group.as_ref().map(|name| {
            // Without it, the group that answers would do what is meant for another one.
            let value = name.parse::<AsciiMetadataValue>().ok();
            // Other bytes would be sent, and not be understood.
            value.filter(|_| name.is_ascii()).ok_or_else(|| AdminError::BrokerGroup(name.clone()))
        });
        let broker_group = broker_group.transpose()?;
        let (mut causes, mut has_answered) = (Vec::new(), false);
        let count = self.addresses.len();
        let first = self.first.load(Ordering::Relaxed);
        for (position, address) in self.addresses.iter().enumerate().cycle().skip(first).take(count)
        {
            let channel = channel(address).map_err(AdminError::Address)?;
            if let Err(cause) = greet(channel.clone(), SILENCE_MAX.min(self.timeout)).await {
                self.first.store((position + 1) % count, Ordering::Relaxed);
                causes.push((address.clone(), cause));
                continue;
            }
            let mut node = AdminClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            let mut request = Request::new(request.clone());
            request.set_timeout(self.timeout);
            if let Some(credentials) = &self.credentials {
                credentials.sign(request.metadata_mut());
            }
            if let Some(broker_group) = &broker_group {
                request.metadata_mut().insert(BROKER_GROUP_HEADER, broker_group.clone());
            }
            match tokio::time::timeout(self.timeout, call(&mut node, request)).await {
                Ok(Ok(response)) => {
                    let broker_groups = header(response.metadata(), MISSING_HEADER);
                    if !broker_groups.is_empty() {
                        warn!(broker_groups, "not reached: they apply the change later");
                    }
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => match judge(address, &status) {
                    Verdict::TryNext(cause) => causes.push((address.clone(), cause)),
                    Verdict::NotNow(cause) => {
                        has_answered = true;
                        causes.push((address.clone(), cause));
                    }
                    Verdict::Final(error) => return Err(error),
                },
                Err(_) => {
                    let message = format!("no answer within {:?}", self.timeout);
                    return Err(AdminError::Unknown { address: address.clone(), message });
                }
            }
        }
        Err(match has_answered {
            true => AdminError::Unserved(causes),
            false => AdminError::Unreachable(causes),
        })
    }

    /// The broker groups of the cluster. None when the asked node does not know any other.
    pub async fn broker_groups(&self) -> Vec<BrokerGroup> {
        let request = ListBrokerGroupsRequest {};
        let listed = self.call(request, AdminClient::list_broker_groups).await;
        // The call that needs the list fails as well, and reports why.
        let broker_groups = listed.map_or_else(|_| Vec::new(), |listed| listed.groups);
        if broker_groups.len() > 1 { broker_groups } else { Vec::new() }
    }

    /// The broker groups to ask one by one. None when one was chosen, or there is only one.
    async fn broker_groups_to_ask(&self) -> Vec<BrokerGroup> {
        match self.broker_group {
            Some(_) => Vec::new(),
            None => self.broker_groups().await,
        }
    }

    /// Asks every broker group; returns each answer with its name. The name is empty when there is only one. Groups that do
    /// not have what the request is about are left out, and so are those that do not answer.
    ///
    /// # Errors
    /// None has it, or none answers.
    pub async fn each<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Vec<(String, Res)>, AdminError> {
        gather(self.ask_each(request, call).await, false)
    }

    /// The same for a change, which every group that has it must carry out.
    ///
    /// # Errors
    /// None has it, or one has not carried it out. Others may have.
    pub async fn everywhere<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Vec<(String, Res)>, AdminError> {
        gather(self.ask_each(request, call).await, true)
    }

    async fn ask_each<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Answers<Res> {
        let broker_groups = self.broker_groups_to_ask().await;
        if broker_groups.is_empty() {
            return vec![(String::new(), self.call(request, call).await)];
        }
        let asked = Vec::from_iter(broker_groups.iter().map(|it| self.of_broker_group(&it.name)));
        let answers = asked.iter().map(|it| it.call(request.clone(), &call));
        let answers = join_all(answers).await;
        broker_groups.into_iter().map(|it| it.name).zip(answers).collect()
    }

    /// Asks one broker group after the other, until one has what the request is about.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn anywhere<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Res, AdminError> {
        let answer = self.call(request.clone(), &call).await;
        if !answer.as_ref().is_err_and(AdminError::is_not_found) {
            return answer;
        }
        for broker_group in self.broker_groups_to_ask().await {
            let other = self.of_broker_group(broker_group.name).call(request.clone(), &call).await;
            if !other.as_ref().is_err_and(AdminError::is_not_found) {
                return other;
            }
        }
        answer
    }
}

/// What each broker group says.
pub type Answers<T> = Vec<(String, Result<T, AdminError>)>;

/// Leaves out the groups that do not have what was asked for, and those that failed unless `needs_all`.
///
/// # Errors
/// See [`Admin::each`] and, with `needs_all`, [`Admin::everywhere`].
pub fn gather<T>(answers: Answers<T>, needs_all: bool) -> Result<Vec<(String, T)>, AdminError> {
    let (mut parts, mut failure) = (Vec::new(), None);
    for (broker_group, answer) in answers {
        match answer {
            Ok(part) => parts.push((broker_group, part)),
            Err(error) if error.is_not_found() => {
                failure.get_or_insert(error);
            }
            Err(error) => {
                if !broker_group.is_empty() {
                    warn!(broker_group, %error, "the output lacks this broker group");
                }
                failure = Some(error);
            }
        }
    }
    match failure {
        Some(error) if parts.is_empty() || needs_all && !error.is_not_found() => Err(error),
        _ => Ok(parts),
    }
}

impl AdminError {
    /// Whether a broker says that it does not have what the call is about.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { code: tonic::Code::NotFound, .. })
    }
}

/// Whether anybody answers, or why not. A process that hangs still takes connections, and may do later what it was asked:
/// this asks for something that admin ports do not have, and any answer will do.
async fn greet(channel: Channel, limit: Duration) -> Result<(), String> {
    let mut stranger = NameServerClient::new(channel);
    match tokio::time::timeout(limit, stranger.list_routes(ListRoutesRequest {})).await {
        // What comes from the other end has no source here.
        Ok(Err(status)) => status.source().map_or(Ok(()), |error| Err(root_cause(error))),
        Ok(Ok(_)) => Ok(()),
        Err(_) => Err(format!("no answer within {limit:?}")),
    }
}

enum Verdict {
    /// Nothing was done there.
    TryNext(String),
    /// The same, and a broker said so.
    NotNow(String),
    Final(AdminError),
}

fn judge(address: &str, status: &Status) -> Verdict {
    if let Some(error) = find::<tonic::ConnectError>(status) {
        return Verdict::TryNext(root_cause(error));
    }
    let address = address.to_owned();
    let message = status.message().to_owned();
    match status.code() {
        // Said by a server that has no leader to relay to: another node may know one.
        tonic::Code::Unavailable => Verdict::NotNow(message),
        tonic::Code::Unimplemented => Verdict::TryNext(format!(
            "it answers, but does not know this call: it is not an admin port, or older than raftmq {} and needs an upgrade",
            env!("CARGO_PKG_VERSION")
        )),
        tonic::Code::DeadlineExceeded | tonic::Code::Cancelled | tonic::Code::Unknown => {
            Verdict::Final(AdminError::Unknown { address, message })
        }
        code => Verdict::Final(AdminError::Refused { address, code, message }),
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::ListTopicsRequest;

    use super::*;

    #[test]
    fn a_change_fails_when_a_group_does_not_carry_it_out() {
        let gathered = |code, needs_all| {
            let (address, message) = (String::new(), String::new());
            let refused = AdminError::Refused { address, code, message };
            gather(vec![("a".to_owned(), Ok(1)), ("b".to_owned(), Err(refused))], needs_all)
        };
        let parts = [("a".to_owned(), 1)];
        assert_eq!(gathered(tonic::Code::Internal, false).unwrap(), parts);
        assert!(gathered(tonic::Code::Internal, true).is_err());
        assert_eq!(gathered(tonic::Code::NotFound, true).unwrap(), parts, "it has no such topic");
    }

    #[tokio::test]
    async fn every_address_that_was_tried_is_named() {
        // Ports 1 and 2 are nobody's.
        let admin = Admin::new(vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()]);
        let listed = admin.call(ListTopicsRequest::default(), AdminClient::list_topics);
        let error = listed.await.unwrap_err().to_string();
        assert_eq!(
            error,
            "no broker answers: 127.0.0.1:1 (Connection refused (os error 111)), \
             127.0.0.1:2 (Connection refused (os error 111))"
        );
    }

    #[tokio::test]
    async fn what_is_not_an_address_is_refused() {
        for address in ["nowhere", "http://127.0.0.1:1"] {
            let admin = Admin::new(vec![address.to_owned()]);
            let listed = admin.call(ListTopicsRequest::default(), AdminClient::list_topics);
            assert!(matches!(listed.await, Err(AdminError::Address(_))), "{address}");
        }
    }

    #[tokio::test]
    async fn a_group_that_cannot_be_named_is_not_taken_for_the_one_that_answers() {
        // With a dash as word processors write it.
        let admin = Admin::new(vec!["127.0.0.1:1".to_owned()]).of_broker_group("broker\u{2013}b");
        let listed = admin.call(ListTopicsRequest::default(), AdminClient::list_topics);
        assert!(matches!(listed.await, Err(AdminError::BrokerGroup(_))));
    }
}

//! A client for the admin service. It can use any node of a broker group, because nodes forward
//! requests to the leader when necessary.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::header;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::{BrokerGroup, ListBrokerGroupsRequest, ListRoutesRequest};
use raftmq_proto::route::{BROKER_GROUP_HEADER, MISSING_HEADER};
use raftmq_proto::signature::Credentials;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tracing::warn;

use super::RpcError;
use super::connection::{RESPONSE_BYTES_MAX, broker_channel};
use super::error::{find_source, root_cause};

/// The default request timeout. It exceeds the duration of an election, so that a request succeeds
/// during one.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of the liveness probe. A node that does not respond in time is considered hung, and
/// the next node is tried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The cause that is reported for a server that responds with `Unimplemented`.
const UNIMPLEMENTED_CAUSE: &str = concat!(
    "the server does not implement this RPC: either this is not an admin port, or the server is \
     older than raftmq ",
    env!("CARGO_PKG_VERSION"),
    " and needs an upgrade"
);

/// A method of the admin service, such as `AdminClient::list_topics`.
pub trait AdminCall<Req, Res>:
    AsyncFn(&mut AdminClient<Channel>, Request<Req>) -> Result<Response<Res>, Status>
{
}

impl<Req, Res, F> AdminCall<Req, Res> for F where
    F: AsyncFn(&mut AdminClient<Channel>, Request<Req>) -> Result<Response<Res>, Status>
{
}

/// An admin client that tries a list of admin ports in order until one responds.
#[derive(Clone, Debug)]
pub struct Admin {
    addresses: Vec<String>,
    /// The index of the address to try first, which follows the last unresponsive address.
    /// Otherwise a hung node would delay every request by seconds.
    start_index: Arc<AtomicUsize>,
    timeout: Duration,
    credentials: Option<Credentials>,
    /// The broker group that requests target, or `None` if none is selected. An empty name selects
    /// the group of the responding node.
    broker_group: Option<String>,
}

/// The error of a failed admin request.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// No address responded, or those that did do not implement the RPC. The request had no effect.
    ///
    /// Contains each address that was tried, with its error.
    #[error("no broker is reachable: {}", list_causes(.0))]
    Unreachable(Vec<(String, String)>),
    /// At least one node responded, but none can serve the request now, usually because there is no
    /// leader. The request had no effect.
    ///
    /// Contains each address that was tried, with its error.
    #[error("no broker can serve the request now: {}", list_causes(.0))]
    Unavailable(Vec<(String, String)>),
    /// A broker was reached but timed out or failed. The request may have taken effect.
    #[error("{address} did not complete the request: {message}")]
    Unknown {
        /// The broker, as `host:port`.
        address: String,
        /// A description of the failure.
        message: String,
    },
    /// A broker rejected the request. The message describes the remedy.
    #[error("{message}")]
    Rejected {
        /// The broker, as `host:port`.
        address: String,
        /// The gRPC status code.
        code: Code,
        /// The server's error message.
        message: String,
    },
    /// A change must reach every broker group, but a broker could not list them, for the given
    /// reason. The request had no effect.
    #[error(
        "the change could miss a broker group: {0}; repair that, or select one group at a time \
         with --broker-group"
    )]
    UnknownBrokerGroups(String),
    /// An address is not in the form `host:port`.
    #[error(transparent)]
    InvalidAddress(RpcError),
    /// The name of the broker group cannot be sent in a request header. No request was sent.
    #[error("invalid broker group name {0:?}: only ASCII characters are allowed")]
    InvalidBrokerGroup(String),
}

fn list_causes(causes: &[(String, String)]) -> String {
    let causes = causes.iter().map(|(address, cause)| format!("{address} ({cause})"));
    causes.collect::<Vec<_>>().join(", ")
}

impl Admin {
    /// Creates a client for `addresses`, which must contain at least one `host:port`.
    pub fn new(addresses: Vec<String>) -> Self {
        let (start_index, credentials) = (Arc::default(), super::credentials());
        Self { addresses, start_index, timeout: TIMEOUT, credentials, broker_group: None }
    }

    /// Returns a client that targets the named broker group of the cluster.
    pub fn for_broker_group(&self, name: impl Into<String>) -> Self {
        Self { broker_group: Some(name.into()), ..self.clone() }
    }

    /// Returns a client that targets the broker group `name` from a result of `query_all`. That
    /// name may be empty, which keeps the current target.
    pub fn for_listed_group(&self, name: &str) -> Self {
        if name.is_empty() { self.clone() } else { self.for_broker_group(name) }
    }

    /// Returns the selected broker group, if any.
    pub fn broker_group(&self) -> Option<&str> {
        self.broker_group.as_deref().filter(|name| !name.is_empty())
    }

    /// Returns a client that targets only the broker group of the first responding node, unless a
    /// group is already selected.
    pub fn for_local_group(&self) -> Self {
        self.for_broker_group(self.broker_group.clone().unwrap_or_default())
    }

    /// Returns one client per broker group of the cluster, including groups that are down, or one
    /// client for the selected group. Use it for changes that must reach the whole cluster.
    ///
    /// # Errors
    /// Fails if no group is selected and the broker groups of the cluster cannot be listed.
    pub async fn by_broker_group(&self) -> Result<Vec<Self>, AdminError> {
        if self.broker_group.is_some() {
            return Ok(vec![self.clone()]);
        }
        let listed = self.call(ListBrokerGroupsRequest {}, AdminClient::list_broker_groups).await?;
        if !listed.incomplete.is_empty() {
            return Err(AdminError::UnknownBrokerGroups(listed.incomplete));
        }
        let names = listed.groups.into_iter().map(|group| group.name).chain(listed.silent_groups);
        Ok(self.for_each_of(names.collect()))
    }

    /// Returns a client for each of the named broker groups, or this client if there are fewer than
    /// two.
    fn for_each_of(&self, names: Vec<String>) -> Vec<Self> {
        if names.len() < 2 {
            return vec![self.clone()];
        }
        names.into_iter().map(|name| self.for_broker_group(name)).collect()
    }

    /// Sets the timeout of each request.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the configured admin addresses.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Sends `request` to the addresses in order until one handles or rejects it.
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
    /// Returns an [`AdminError`]. A request that may have taken effect is not retried on another
    /// node.
    pub async fn call<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Res, AdminError> {
        let broker_group = self.broker_group.as_deref().map(broker_group_header).transpose()?;
        let (mut causes, mut has_responded) = (Vec::new(), false);
        let count = self.addresses.len();
        let start_index = self.start_index.load(Ordering::Relaxed);
        for (position, address) in
            self.addresses.iter().enumerate().cycle().skip(start_index).take(count)
        {
            let channel = broker_channel(address).map_err(AdminError::InvalidAddress)?;
            if let Err(cause) =
                probe_liveness(channel.clone(), PROBE_TIMEOUT.min(self.timeout)).await
            {
                self.start_index.store((position + 1) % count, Ordering::Relaxed);
                causes.push((address.clone(), cause));
                continue;
            }
            let mut node = AdminClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            let mut request = Request::new(request.clone());
            request.set_timeout(self.timeout);
            if let Some(credentials) = &self.credentials {
                credentials.sign(request.metadata_mut());
            }
            if let Some(broker_group) = &broker_group {
                request.metadata_mut().insert(BROKER_GROUP_HEADER, broker_group.clone());
            }
            let Ok(result) = tokio::time::timeout(self.timeout, call(&mut node, request)).await
            else {
                let message = format!("no response within {:?}", self.timeout);
                return Err(AdminError::Unknown { address: address.clone(), message });
            };
            let status = match result {
                Ok(response) => {
                    let broker_groups = header(response.metadata(), MISSING_HEADER);
                    if !broker_groups.is_empty() {
                        warn!(broker_groups, "unreachable groups will apply the change later");
                    }
                    return Ok(response.into_inner());
                }
                Err(status) => status,
            };
            let (address, message) = (address.clone(), status.message().to_owned());
            if let Some(error) = find_source::<tonic::ConnectError>(&status) {
                causes.push((address, root_cause(error)));
                continue;
            }
            match status.code() {
                // The node has no leader to forward to, but another node may have one.
                Code::Unavailable => {
                    has_responded = true;
                    causes.push((address, message));
                }
                Code::Unimplemented => causes.push((address, UNIMPLEMENTED_CAUSE.to_owned())),
                Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                    return Err(AdminError::Unknown { address, message });
                }
                code => return Err(AdminError::Rejected { address, code, message }),
            }
        }
        Err(if has_responded {
            AdminError::Unavailable(causes)
        } else {
            AdminError::Unreachable(causes)
        })
    }

    /// Returns the broker groups of the cluster, or an empty list if the request fails or the node
    /// knows no group other than its own.
    pub async fn broker_groups(&self) -> Vec<BrokerGroup> {
        let request = ListBrokerGroupsRequest {};
        let listed = self.call(request, AdminClient::list_broker_groups).await;
        // Ignore errors. The caller then sends its query to a single group, which usually fails for
        // the same reason and reports it. Changes use `by_broker_group` instead.
        let broker_groups = listed.map_or_else(|_| Vec::new(), |listed| listed.groups);
        if broker_groups.len() > 1 { broker_groups } else { Vec::new() }
    }

    /// Returns the broker groups to query individually, or an empty list if a group is selected or
    /// there is only one.
    async fn target_broker_groups(&self) -> Vec<BrokerGroup> {
        match self.broker_group {
            Some(_) => Vec::new(),
            None => self.broker_groups().await,
        }
    }

    /// Sends a query to every broker group, or only to the selected one. Returns each response with
    /// the group's name, which is empty if only one group was queried. Omits groups that fail or do
    /// not have the requested resource.
    ///
    /// # Errors
    /// Returns an error if no broker group responds successfully.
    pub async fn query_all<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Vec<(String, Res)>, AdminError> {
        let names = self.target_broker_groups().await.into_iter().map(|group| group.name);
        collect_results(self.fan_out(self.for_each_of(names.collect()), request, call).await, false)
    }

    /// Sends a change to every broker group, or only to the selected one, and requires each group
    /// that has the resource to apply it.
    ///
    /// # Errors
    /// Returns an error if the broker groups cannot be listed, if none has the resource, or if any
    /// of them fails or is down. In the last case, other groups may have applied the change.
    pub async fn apply_to_all<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Vec<(String, Res)>, AdminError> {
        collect_results(self.fan_out(self.by_broker_group().await?, request, call).await, true)
    }

    async fn fan_out<Req: Clone, Res>(
        &self,
        clients: Vec<Self>,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> GroupResults<Res> {
        if clients.len() == 1 {
            return vec![(String::new(), self.call(request, call).await)];
        }
        let requests = clients.iter().map(|client| client.call(request.clone(), &call));
        let responses = join_all(requests).await;
        let names = clients.into_iter().map(|client| client.broker_group.unwrap_or_default());
        names.zip(responses).collect()
    }

    /// Sends `request` to one broker group after another, until one has the requested resource.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn query_any<Req: Clone, Res>(
        &self,
        request: Req,
        call: impl AdminCall<Req, Res>,
    ) -> Result<Res, AdminError> {
        let result = self.call(request.clone(), &call).await;
        if !result.as_ref().is_err_and(AdminError::is_not_found) {
            return result;
        }
        for broker_group in self.target_broker_groups().await {
            let other = self.for_broker_group(broker_group.name).call(request.clone(), &call).await;
            if !other.as_ref().is_err_and(AdminError::is_not_found) {
                return other;
            }
        }
        result
    }
}

/// The result from each broker group, with the group's name.
pub type GroupResults<T> = Vec<(String, Result<T, AdminError>)>;

/// Collects the successful results. Skips broker groups that do not have the requested resource,
/// and groups that failed unless `needs_all` is set.
///
/// # Errors
/// See [`Admin::query_all`] and, with `needs_all`, [`Admin::apply_to_all`].
pub fn collect_results<T>(
    results: GroupResults<T>,
    needs_all: bool,
) -> Result<Vec<(String, T)>, AdminError> {
    let (mut responses, mut failure) = (Vec::new(), None);
    for (broker_group, result) in results {
        match result {
            Ok(response) => responses.push((broker_group, response)),
            Err(error) if error.is_not_found() => {
                failure.get_or_insert(error);
            }
            Err(error) => {
                if !broker_group.is_empty() {
                    warn!(broker_group, %error, "broker group failed; omitting it from the output");
                }
                failure = Some(error);
            }
        }
    }
    match failure {
        Some(error) if responses.is_empty() || needs_all && !error.is_not_found() => Err(error),
        _ => Ok(responses),
    }
}

impl AdminError {
    /// Returns whether a broker reported that the requested resource does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { code: Code::NotFound, .. })
    }
}

/// Checks that the node responds, and returns the cause otherwise. A hung process still accepts
/// connections and could execute a request much later, so a request that was sent to it cannot be
/// retried elsewhere. The probe has no effect, because it uses an RPC that admin ports do not
/// implement. Any response counts as success.
async fn probe_liveness(channel: Channel, timeout: Duration) -> Result<(), String> {
    let mut client = NameServerClient::new(channel);
    match tokio::time::timeout(timeout, client.list_routes(ListRoutesRequest {})).await {
        // A status from the server has no source, unlike a local transport error.
        Ok(Err(status)) => status.source().map_or(Ok(()), |error| Err(root_cause(error))),
        Ok(Ok(_)) => Ok(()),
        Err(_) => Err(format!("no response within {timeout:?}")),
    }
}

/// Converts the name of a broker group into a header value. An invalid name must fail, because
/// without the header the responding node would apply the request to its own broker group.
fn broker_group_header(name: &str) -> Result<AsciiMetadataValue, AdminError> {
    // Parsing accepts non-ASCII bytes, but the server cannot decode them.
    let value = name.parse().ok().filter(|_| name.is_ascii());
    value.ok_or_else(|| AdminError::InvalidBrokerGroup(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::ListTopicsRequest;

    use super::*;

    #[test]
    fn change_fails_if_any_broker_group_fails() {
        let collect = |code, needs_all| {
            let (address, message) = (String::new(), String::new());
            let rejected = AdminError::Rejected { address, code, message };
            collect_results(
                vec![("a".to_owned(), Ok(1)), ("b".to_owned(), Err(rejected))],
                needs_all,
            )
        };
        let expected = [("a".to_owned(), 1)];
        assert_eq!(collect(Code::Internal, false).unwrap(), expected);
        assert!(collect(Code::Internal, true).is_err());
        assert_eq!(collect(Code::NotFound, true).unwrap(), expected, "NotFound is skipped");
    }

    #[tokio::test]
    async fn unreachable_error_lists_every_address() {
        // Nothing listens on ports 1 and 2.
        let admin = Admin::new(vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()]);
        let listed = admin.call(ListTopicsRequest::default(), AdminClient::list_topics);
        let error = listed.await.unwrap_err().to_string();
        assert_eq!(
            error,
            "no broker is reachable: 127.0.0.1:1 (Connection refused (os error 111)), \
             127.0.0.1:2 (Connection refused (os error 111))"
        );
    }

    #[tokio::test]
    async fn invalid_address_is_rejected() {
        for address in ["nowhere", "http://127.0.0.1:1"] {
            let admin = Admin::new(vec![address.to_owned()]);
            let listed = admin.call(ListTopicsRequest::default(), AdminClient::list_topics);
            assert!(matches!(listed.await, Err(AdminError::InvalidAddress(_))), "{address}");
        }
    }

    #[tokio::test]
    async fn non_ascii_broker_group_name_is_rejected() {
        // The name contains an en dash, as word processors insert.
        let admin = Admin::new(vec!["127.0.0.1:1".to_owned()]).for_broker_group("broker\u{2013}b");
        let listed = admin.call(ListTopicsRequest::default(), AdminClient::list_topics);
        assert!(matches!(listed.await, Err(AdminError::InvalidBrokerGroup(_))));
    }
}

//! A client for the admin service. It can use any node of a broker group, because nodes forward
//! requests to the leader when necessary.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use raftmq_proto::raftmq::ListBrokerGroupsRequest;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{DiscoveredNode, MissingBrokerGroup, PortKind};
use raftmq_proto::route::{
    BROKER_GROUP_HEADER, is_unknown_broker_group, missing_broker_groups, missing_name_servers,
    outage_reason, unavailable_owner,
};
use raftmq_proto::rpc::{self, AnyMessage, AnyRpc, AnyValue, Rpc};
use raftmq_proto::signature::Credentials;
use raftmq_transport::is_loopback;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::connection::{RESPONSE_BYTES_MAX, broker_channel};
use super::discovery::{PROBE_TIMEOUT, discover, identify, wrong_port};
use super::error::find_source;
use super::{ConnectError, RpcError};

/// The default request timeout. It exceeds the duration of an election, so that a request succeeds
/// during one.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The cause that is reported for a server that responds with `Unimplemented`.
const UNIMPLEMENTED_CAUSE: &str = concat!(
    "the server does not implement this RPC: either this is not an admin port, or the server is \
     older than raftmq ",
    env!("CARGO_PKG_VERSION"),
    " and needs an upgrade"
);

/// The nodes that an [`Admin`] sends its requests to.
#[derive(Clone, Debug)]
enum Source {
    /// These admin ports, in order.
    AdminPorts(Vec<String>),
    /// The nodes that these name servers or client ports lead to.
    Endpoints(Vec<String>),
    /// One discovered node.
    Node(Box<DiscoveredNode>),
}

/// An admin client that tries the nodes of a cluster until one serves the request.
#[derive(Clone, Debug)]
pub struct Admin {
    source: Source,
    /// The result of the last discovery. It is discarded when none of its nodes serves a request.
    discovered: Arc<Mutex<Option<Vec<DiscoveredNode>>>>,
    /// The admin addresses that did not respond, which are tried last. Otherwise a hung node would
    /// delay every request by seconds.
    unresponsive: Arc<Mutex<BTreeSet<String>>>,
    timeout: Duration,
    credentials: Option<Credentials>,
    /// The broker group that requests target, or `None` if none is selected. An empty name selects
    /// the group of the responding node.
    broker_group: Option<String>,
    /// See [`Self::missing`].
    missing: Arc<Mutex<Missing>>,
}

/// The servers that do not reflect a successful change yet, each listed once.
#[derive(Clone, Debug, Default)]
pub struct Missing {
    /// The broker groups that have not applied it.
    pub broker_groups: Vec<MissingBrokerGroup>,
    /// The `host:port` of the name servers whose routes lack it.
    pub name_servers: Vec<String>,
}

impl Missing {
    /// Adds the servers that the `headers` of a response list.
    fn add(&mut self, headers: &MetadataMap) {
        self.broker_groups.extend(missing_broker_groups(headers));
        self.broker_groups.sort_by(|one, other| one.name.cmp(&other.name));
        self.broker_groups.dedup();
        self.name_servers.extend(missing_name_servers(headers));
        self.name_servers.sort();
        self.name_servers.dedup();
    }
}

/// The error of a failed admin request.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// No address responded, or those that did do not implement the RPC. The request had no effect.
    ///
    /// Contains each address that was tried, with its error.
    #[error("{}: {}", unreachable_summary(.0), list_causes(.0))]
    Unreachable(Vec<(String, ConnectError)>),
    /// At least one node responded, but none can serve the request now, usually because there is no
    /// leader. The request had no effect.
    ///
    /// Contains each address that was tried, with its error.
    #[error("no broker can serve the request now: {}", list_causes(.0))]
    Unavailable(Vec<(String, ConnectError)>),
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
    /// The request could apply to several broker groups or clusters. No request was sent.
    #[error("{0}; select a broker group with --broker-group")]
    Ambiguous(String),
    /// An address is not in the form `host:port`.
    #[error(transparent)]
    InvalidAddress(RpcError),
    /// The name of the broker group cannot be sent in a request header. No request was sent.
    #[error("invalid broker group name {0:?}: only ASCII characters are allowed")]
    InvalidBrokerGroup(String),
}

fn unreachable_summary(causes: &[(String, ConnectError)]) -> &'static str {
    if causes.iter().any(|(_, cause)| cause.is_tls_mismatch()) {
        "the TLS settings do not match those of the server"
    } else {
        "no broker is reachable"
    }
}

/// Formats each distinct cause once, after the addresses that it applies to.
fn list_causes(causes: &[(String, ConnectError)]) -> String {
    let mut merged: Vec<(String, &ConnectError)> = Vec::new();
    for (address, cause) in causes {
        match merged.iter_mut().find(|(_, known)| *known == cause) {
            Some((addresses, _)) => *addresses += &format!(", {address}"),
            None => merged.push((address.clone(), cause)),
        }
    }
    let causes = merged.iter().map(|(addresses, cause)| format!("{addresses} ({cause})"));
    causes.collect::<Vec<_>>().join("; ")
}

impl Admin {
    /// Creates a client for the admin ports at `addresses`, which must contain at least one
    /// `host:port`.
    pub fn new(addresses: Vec<String>) -> Self {
        Self::with_source(Source::AdminPorts(addresses))
    }

    /// Creates a client that discovers the admin ports on first use. `endpoints` are the
    /// `host:port` of name servers or of brokers' client ports, of which one must be running.
    pub fn discover(endpoints: Vec<String>) -> Self {
        Self::with_source(Source::Endpoints(endpoints))
    }

    fn with_source(source: Source) -> Self {
        Self {
            source,
            discovered: Arc::default(),
            unresponsive: Arc::default(),
            timeout: TIMEOUT,
            credentials: super::credentials(),
            broker_group: None,
            missing: Arc::default(),
        }
    }

    /// Returns a client that contacts only `node`, and targets its broker group.
    pub fn for_node(&self, node: &DiscoveredNode) -> Self {
        let source = Source::Node(Box::new(node.clone()));
        Self { source, ..self.for_broker_group(&node.broker_group) }
    }

    /// Returns the nodes of all broker groups of the cluster, with those that are most likely to
    /// serve a request first. Includes nodes that are not members, and the members that a name
    /// server remembers although they are down. Needs no credentials and no leader.
    ///
    /// # Errors
    /// Fails if no address leads to a node, or if the name servers serve several clusters and no
    /// broker group is selected.
    pub async fn nodes(&self) -> Result<Vec<DiscoveredNode>, AdminError> {
        let cached = self.discovered.lock().clone();
        let mut nodes = match (cached, &self.source) {
            (_, Source::Node(node)) => return Ok(vec![(**node).clone()]),
            (Some(nodes), _) => nodes,
            (None, Source::AdminPorts(addresses) | Source::Endpoints(addresses)) => {
                let nodes = Box::pin(discover(addresses)).await?;
                *self.discovered.lock() = Some(nodes.clone());
                nodes
            }
        };
        let selected = nodes.iter().find(|node| Some(&*node.broker_group) == self.broker_group());
        let serving = nodes.iter().filter(|node| node.is_serving);
        let clusters: BTreeSet<_> = match selected {
            Some(node) => [node.cluster.clone()].into(),
            None => serving.map(|node| node.cluster.clone()).collect(),
        };
        if clusters.len() > 1 {
            let clusters = Vec::from_iter(clusters).join(", ");
            return Err(AdminError::Ambiguous(format!(
                "the address leads to several clusters ({clusters}), unlike a broker's client port"
            )));
        }
        nodes.retain(|node| clusters.is_empty() || clusters.contains(&node.cluster));
        Ok(nodes)
    }

    /// Returns one client for each node that this client may contact: for each admin port that it
    /// was given, or else for each discovered node. The clients select no broker group.
    ///
    /// # Errors
    /// See [`Self::nodes`].
    pub async fn per_node(&self) -> Result<Vec<Self>, AdminError> {
        let sources: Vec<_> = match &self.source {
            Source::AdminPorts(all) => {
                all.iter().map(|address| Source::AdminPorts(vec![address.clone()])).collect()
            }
            _ => self.nodes().await?.into_iter().map(Box::new).map(Source::Node).collect(),
        };
        let client = |source| Self::with_source(source).with_timeout(self.timeout);
        Ok(sources.into_iter().map(client).collect())
    }

    /// Returns one client for each node of a broker group, for requests that are not forwarded. If
    /// this client was given admin ports of that broker group, returns only those.
    ///
    /// # Errors
    /// See [`Self::nodes`].
    pub async fn per_node_of(&self, broker_group: &str) -> Result<Vec<Self>, AdminError> {
        let mut nodes = self.for_broker_group(broker_group).nodes().await?;
        nodes.retain(|node| node.broker_group == broker_group);
        if let Source::AdminPorts(addresses) = &self.source {
            let position = |node: &DiscoveredNode| {
                addresses.iter().position(|address| *address == node.admin_address)
            };
            if nodes.iter().any(|node| position(node).is_some()) {
                nodes.retain(|node| position(node).is_some());
                nodes.sort_by_key(position);
            }
        }
        Ok(nodes.iter().map(|node| self.for_node(node)).collect())
    }

    /// Returns the names of all broker groups of the cluster, including those that are down, and
    /// the reason why there may be more, which is empty if the list is complete.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn broker_group_names(&self) -> Result<(BTreeSet<String>, String), AdminError> {
        let listed = self.call(ListBrokerGroupsRequest {}, rpc::LIST_BROKER_GROUPS).await;
        let nodes = self.nodes().await.unwrap_or_default().into_iter();
        // A broker group that has never formed holds no data. Name servers still list the silent
        // nodes of a broker group that the cluster was told to forget.
        let formed = nodes
            .filter(|node| node.broker_group_id != 0 && (listed.is_err() || !node.is_unavailable));
        let mut names: BTreeSet<_> = formed.map(|node| node.broker_group).collect();
        match listed {
            Ok(listed) => {
                names
                    .extend(listed.broker_groups.into_iter().map(|broker_group| broker_group.name));
                names.extend(listed.unreachable_broker_groups);
                Ok((names, listed.incomplete))
            }
            Err(
                error @ (AdminError::Unavailable(_)
                | AdminError::Rejected { code: Code::PermissionDenied, .. }),
            ) if !names.is_empty() => Ok((names, error.to_string())),
            Err(error) => Err(error),
        }
    }

    /// Returns a client that targets exactly one broker group: the selected one, the one that all
    /// given admin ports belong to, or the only one of the cluster.
    ///
    /// # Errors
    /// Returns [`AdminError::Ambiguous`] if there is no such broker group, and fails if no node
    /// responds.
    pub async fn for_one_broker_group(&self) -> Result<Self, AdminError> {
        if self.broker_group().is_some() {
            return Ok(self.clone());
        }
        if let Source::AdminPorts(addresses) = &self.source {
            let nodes = self.nodes().await.unwrap_or_default();
            // A node that is down and unknown may belong to any broker group.
            let names: BTreeSet<_> = (addresses.iter())
                .map(|address| nodes.iter().find(|node| node.admin_address == *address))
                .map(|node| node.map(|node| &node.broker_group))
                .collect();
            match Vec::from_iter(names)[..] {
                [Some(name)] => return Ok(self.for_broker_group(name)),
                _ if addresses.len() == 1 => return Ok(self.clone()),
                _ => (),
            }
        }
        match &Vec::from_iter(self.broker_group_names().await?.0)[..] {
            [] => Ok(self.clone()),
            [name] => Ok(self.for_broker_group(name)),
            names => Err(AdminError::Ambiguous(format!(
                "the cluster has several broker groups ({}), and this command applies to one",
                names.join(", ")
            ))),
        }
    }

    /// Returns the admin addresses to try in order, each with the node that is expected there.
    async fn targets(&self) -> Result<Vec<(String, Option<DiscoveredNode>)>, AdminError> {
        let mut targets: Vec<_> = if let Source::AdminPorts(addresses) = &self.source {
            addresses.iter().map(|address| (address.clone(), None)).collect()
        } else {
            let mut nodes = self.nodes().await?;
            // Nodes of other broker groups can still forward most requests.
            let is_selected =
                |node: &DiscoveredNode| Some(&*node.broker_group) == self.broker_group();
            nodes.sort_by_key(|node| (node.is_unavailable, !is_selected(node)));
            nodes.into_iter().map(|node| (node.admin_address.clone(), Some(node))).collect()
        };
        let unresponsive = self.unresponsive.lock();
        targets.sort_by_key(|(address, _)| unresponsive.contains(address));
        Ok(targets)
    }

    /// Checks that `address` is the admin port of a running node, and of `expected` if that is set.
    /// Returns whether the node is fit to serve requests, or else the reason to skip it.
    ///
    /// A hung process still accepts connections and could execute a request much later, so a
    /// request that was sent to it cannot be retried elsewhere. This probe has no effect.
    async fn probe(
        &self,
        address: &str,
        channel: Channel,
        expected: Option<&DiscoveredNode>,
    ) -> Result<bool, ConnectError> {
        let response =
            Box::pin(identify(address, channel, PROBE_TIMEOUT.min(self.timeout))).await?;
        if !matches!(response.port(), PortKind::Admin | PortKind::Unspecified) {
            return Err(wrong_port(&response));
        }
        match (response.nodes.first(), expected) {
            (Some(found), Some(expected)) if !found.is_described_by(expected) => {
                let DiscoveredNode { node_id, broker_group, .. } = expected;
                Err(ConnectError::Unreachable(format!(
                    "another node responds at the admin address of node {node_id} of broker group \
                     {broker_group}; correct its admin_listen or admin_advertise"
                )))
            }
            (found, _) => Ok(found.is_none_or(|node| node.is_serving)),
        }
    }

    /// Returns a client that targets the named broker group of the cluster.
    pub fn for_broker_group(&self, name: impl Into<String>) -> Self {
        Self { broker_group: Some(name.into()), ..self.clone() }
    }

    /// Returns a client that targets the broker group `name` that an item of a response names.
    /// That name may be empty, which keeps the current target.
    pub fn for_listed_group(&self, name: &str) -> Self {
        if name.is_empty() { self.clone() } else { self.for_broker_group(name) }
    }

    /// Returns a client that selects no broker group, so that its requests cover the cluster.
    pub fn for_all_broker_groups(&self) -> Self {
        Self { broker_group: None, ..self.clone() }
    }

    /// Returns the selected broker group, if any.
    pub fn broker_group(&self) -> Option<&str> {
        self.broker_group.as_deref().filter(|name| !name.is_empty())
    }

    /// Returns the servers that have missed a change made with this client, or with one that was
    /// derived from it.
    pub fn missing(&self) -> Missing {
        self.missing.lock().clone()
    }

    /// Returns a client whose changes do not count in this client's [`Self::missing`].
    pub fn ignoring_missing(&self) -> Self {
        Self { missing: Arc::default(), ..self.clone() }
    }

    /// Returns a client that discovers the nodes again.
    pub fn rediscovering(&self) -> Self {
        Self { discovered: Arc::default(), unresponsive: Arc::default(), ..self.clone() }
    }

    /// Sets the timeout of each request.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends `request` to one node after another until one handles or rejects it. Nodes that are
    /// not members or are rebuilding their state are tried last.
    ///
    /// ```no_run
    /// # use raftmq_client::Admin;
    /// # use raftmq_proto::raftmq::ListTopicsRequest;
    /// # use raftmq_proto::rpc;
    /// # async fn example() -> Result<(), raftmq_client::AdminError> {
    /// let admin = Admin::new(vec!["127.0.0.1:8183".to_owned()]);
    /// let topics = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an [`AdminError`]. A request that may have taken effect is not retried on another
    /// node.
    pub fn call<Req: AnyMessage, Res: prost::Name + Default + 'static>(
        &self,
        request: Req,
        method: Rpc<Req, Res>,
    ) -> impl Future<Output = Result<Res, AdminError>> + Send {
        self.call_any(Arc::new(request), method.erase()).map_ok(rpc::downcast)
    }

    fn call_any(
        &self,
        message: Arc<dyn AnyMessage>,
        method: AnyRpc,
    ) -> BoxFuture<'_, Result<AnyValue, AdminError>> {
        Box::pin(self.try_nodes(move |channel, headers| {
            method.call(channel, headers.map(|()| message.clone()), RESPONSE_BYTES_MAX)
        }))
    }

    /// Like [`Self::call`], for a server-streaming method such as `AdminClient::begin_backup`.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn open_stream<Req: Clone, Res>(
        &self,
        request: Req,
        method: impl AsyncFn(&mut AdminClient<Channel>, Request<Req>) -> Result<Response<Res>, Status>,
    ) -> Result<Res, AdminError> {
        self.try_nodes(async |channel, headers: Request<()>| {
            let mut node = AdminClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            method(&mut node, headers.map(|()| request.clone())).await
        })
        .await
    }

    async fn try_nodes<Res, F: Future<Output = Result<Response<Res>, Status>>>(
        &self,
        call: impl Fn(Channel, Request<()>) -> F,
    ) -> Result<Res, AdminError> {
        let broker_group = self.broker_group.as_deref().map(broker_group_header).transpose()?;
        let mut causes = Vec::new();
        // The number of nodes that do not know the selected broker group.
        let mut unknown_count = 0;
        let mut targets = VecDeque::from(self.targets().await?);
        let mut first_pass = targets.len();
        // One node is enough to tell that the selected broker group does not exist, unless another
        // address may belong to that broker group.
        let may_be_selected = targets.iter().any(|(_, node)| {
            node.as_ref().is_none_or(|node| Some(&*node.broker_group) == self.broker_group())
        });
        let asks_all = may_be_selected && self.broker_group().is_some();
        while let Some((address, expected)) = targets.pop_front() {
            let may_defer = first_pass > 0 && !targets.is_empty();
            first_pass = first_pass.saturating_sub(1);
            let channel = broker_channel(&address).map_err(AdminError::InvalidAddress)?;
            match self.probe(&address, channel.clone(), expected.as_ref()).await {
                Ok(false) if may_defer => {
                    targets.push_back((address, expected));
                    continue;
                }
                Ok(_) => self.unresponsive.lock().remove(&address),
                Err(mut cause) => {
                    if let ConnectError::Unreachable(text) = &mut cause
                        && expected.is_some_and(|node| is_local_only(&node))
                    {
                        *text += "; this node accepts admin commands only from its own host (admin_listen)";
                    }
                    self.unresponsive.lock().insert(address.clone());
                    causes.push((address, cause));
                    continue;
                }
            };
            let mut request = Request::new(());
            request.set_timeout(self.timeout);
            if let Some(credentials) = &self.credentials {
                credentials.sign(request.metadata_mut());
            }
            if let Some(broker_group) = &broker_group {
                request.metadata_mut().insert(BROKER_GROUP_HEADER, broker_group.clone());
            }
            let Ok(result) = tokio::time::timeout(self.timeout, call(channel, request)).await
            else {
                let message = format!("no response within {:?}", self.timeout);
                return Err(AdminError::Unknown { address, message });
            };
            let status = match result {
                Ok(response) => {
                    self.missing.lock().add(response.metadata());
                    return Ok(response.into_inner());
                }
                Err(status) => status,
            };
            let message = status.message().to_owned();
            if let Some(error) = find_source::<tonic::ConnectError>(&status) {
                causes.push((address, ConnectError::of(error)));
                continue;
            }
            match status.code() {
                // The node has no leader to forward to, but another node may have one.
                Code::Unavailable => {
                    // Every node outside the catalog owner would wait for it in vain.
                    if let Some(owner) = unavailable_owner(&status) {
                        targets.retain(|(_, node)| {
                            node.as_ref().is_some_and(|node| {
                                node.broker_group == owner
                                    && node.has_leader
                                    && !node.is_unavailable
                            })
                        });
                        targets.truncate(1);
                    }
                    let outage = outage_reason(&status).map(String::into_boxed_str);
                    causes.push((address, ConnectError::Declined { message, outage }));
                }
                Code::NotFound if asks_all && is_unknown_broker_group(&status) => {
                    if targets.is_empty() && causes.len() == unknown_count {
                        return Err(AdminError::Rejected {
                            address,
                            code: Code::NotFound,
                            message,
                        });
                    }
                    unknown_count += 1;
                    causes.push((address, ConnectError::Declined { message, outage: None }));
                }
                Code::Unimplemented => {
                    causes.push((address, ConnectError::WrongPort(UNIMPLEMENTED_CAUSE.to_owned())))
                }
                Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                    return Err(AdminError::Unknown { address, message });
                }
                code => return Err(AdminError::Rejected { address, code, message }),
            }
        }
        *self.discovered.lock() = None;
        Err(AdminError::of_nodes(causes))
    }
}

impl AdminError {
    /// Returns the error of a request that no node has taken. `causes` has each address that was
    /// tried.
    pub fn of_nodes(causes: Vec<(String, ConnectError)>) -> Self {
        if causes.iter().any(|(_, cause)| matches!(cause, ConnectError::Declined { .. })) {
            Self::Unavailable(causes)
        } else {
            Self::Unreachable(causes)
        }
    }

    /// Returns whether a broker reported that the requested resource does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { code: Code::NotFound, .. })
    }
}

/// Returns whether a node that serves remote clients has its admin port on a loopback address.
fn is_local_only(node: &DiscoveredNode) -> bool {
    is_loopback(&node.admin_address) && !is_loopback(&node.client_address)
}

/// Converts the name of a broker group into a header value. An invalid name must fail, because
/// without the header the responding node would apply the request to its own broker group.
fn broker_group_header(name: &str) -> Result<AsciiMetadataValue, AdminError> {
    // Parsing accepts non-ASCII bytes, but the server cannot decode them.
    let value = if name.is_ascii() { name.parse().ok() } else { None };
    value.ok_or_else(|| AdminError::InvalidBrokerGroup(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::ListTopicsRequest;

    use super::*;

    #[tokio::test]
    async fn unreachable_error_lists_every_address() {
        // Nothing listens on ports 1 and 2.
        let admin = Admin::new(vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()]);
        let listed = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS);
        let error = listed.await.unwrap_err().to_string();
        assert_eq!(
            error,
            "no broker is reachable: 127.0.0.1:1, 127.0.0.1:2 (Connection refused (os error 111))"
        );
        let causes = [("a", "x"), ("b", "y"), ("c", "x")];
        let causes = causes.map(|(address, cause)| {
            (address.to_owned(), ConnectError::Unreachable(cause.to_owned()))
        });
        assert_eq!(list_causes(&causes), "a, c (x); b (y)");
    }

    #[tokio::test]
    async fn invalid_address_is_rejected() {
        for address in ["nowhere", "http://127.0.0.1:1"] {
            let admin = Admin::new(vec![address.to_owned()]);
            let listed = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS);
            assert!(matches!(listed.await, Err(AdminError::InvalidAddress(_))), "{address}");
        }
    }

    #[tokio::test]
    async fn non_ascii_broker_group_name_is_rejected() {
        // The name contains an en dash, as word processors insert.
        let admin = Admin::new(vec!["127.0.0.1:1".to_owned()]).for_broker_group("broker\u{2013}b");
        let listed = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS);
        assert!(matches!(listed.await, Err(AdminError::InvalidBrokerGroup(_))));
    }
}

//! Pooled connections: framed connections to peers for broker requests, and gRPC connections to
//! peers and name servers for admin requests, statuses and routes.
//!
//! Raft replication uses separate connections (see `raft-store`).

pub mod request_stream;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::net::{Channel, Endpoint};
use raftmq_env::sync::Mutex;
use raftmq_env::{net, task};
use raftmq_proto::framed::Purpose;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_raft_store::{ProbeError, RaftHandle, status_text};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Status};

use self::request_stream::PeerRequestStream;

/// The header that names the broker group (Raft group) for which a request is meant. The receiver
/// checks it, because an address may have been reassigned to a node of another group.
const BROKER_GROUP_ID_HEADER: &str = "raftmq-group";
/// The timeout for opening a gRPC connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum size of a message between nodes: a 16 MiB send request plus its envelope.
pub const PEER_MESSAGE_BYTES_MAX: usize = 18 << 20;
/// The maximum size of a frame with a forwarded request, including the caller's identity.
pub(crate) const FORWARDED_FRAME_BYTES_MAX: usize = PEER_MESSAGE_BYTES_MAX + (1 << 20);

/// A channel that tags each request with the ID of the target broker group.
pub type BrokerGroupChannel = InterceptedService<Channel, BrokerGroupTag>;

/// Wraps `message` in a gRPC request with the given timeout.
pub fn request_with_timeout<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// The connection pool, keyed by peer address.
pub struct PeerPool {
    raft: RaftHandle,
    /// The runtime that serves clients, and therefore polls the framed connections.
    runtime: task::Handle,
    channels: Mutex<HashMap<String, Channel>>,
    /// Separate from `channels`, so that a name server that lists its own address as a broker's
    /// does not receive requests that are meant for brokers.
    name_server_channels: Mutex<HashMap<String, Channel>>,
    request_streams: Mutex<BTreeMap<String, RequestStreams>>,
}

/// The framed connections to one address, by broker group id and purpose.
type RequestStreams = BTreeMap<(u64, Purpose), Arc<PeerRequestStream>>;

impl PeerPool {
    pub(crate) fn new(raft: RaftHandle) -> Self {
        Self {
            raft,
            runtime: task::Handle::current(),
            channels: Mutex::default(),
            name_server_channels: Mutex::default(),
            request_streams: Mutex::default(),
        }
    }

    /// Removes `stream` from the pool. It closes when its pending calls have finished.
    pub(crate) fn discard(&self, stream: &Arc<PeerRequestStream>) {
        for streams in self.request_streams.lock().values_mut() {
            streams.retain(|_, pooled| !Arc::ptr_eq(pooled, stream));
        }
    }

    /// Returns the shared connection for `purpose` to the node of broker group `group_id` at
    /// `address`, reopening it if it has closed.
    pub(crate) fn request_stream(
        &self,
        address: &str,
        group_id: u64,
        purpose: Purpose,
    ) -> Arc<PeerRequestStream> {
        let is_open = |stream: &PeerRequestStream| stream.close_reason().is_none();
        let mut pool = self.request_streams.lock();
        let pooled = pool.get(address).and_then(|streams| streams.get(&(group_id, purpose)));
        if let Some(stream) = pooled.filter(|stream| is_open(stream)) {
            return stream.clone();
        }
        pool.retain(|_, streams| {
            streams.retain(|_, stream| is_open(stream));
            !streams.is_empty()
        });
        let stream =
            Arc::new(PeerRequestStream::open(&self.runtime, address.to_owned(), group_id, purpose));
        pool.entry(address.to_owned()).or_default().insert((group_id, purpose), stream.clone());
        stream
    }

    /// Returns a channel to the peer at `address`, for use with any gRPC service.
    pub fn peer_channel(&self, address: &str) -> Option<BrokerGroupChannel> {
        let interceptor = BrokerGroupTag::new(self.raft.broker_group_id());
        Some(InterceptedService::new(self.channel(address)?, interceptor))
    }

    /// Fetches the status of the peer at `address`. The status is polled repeatedly, so this uses a
    /// pooled connection: a new one costs several round trips and, with TLS, more CPU time than the
    /// request.
    ///
    /// # Errors
    /// Returns an error if the peer is unreachable or does not respond within `timeout`.
    pub async fn peer_status(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<wire::NodeStatusResponse, ProbeError> {
        let channel = self.channel(address).ok_or(ProbeError::InvalidAddress)?;
        let mut client = PeerClient::new(channel);
        let request = request_with_timeout(timeout, wire::NodeStatusRequest {});
        match tokio::time::timeout(timeout, client.node_status(request)).await {
            Ok(Ok(status)) => Ok(status.into_inner()),
            // The channel enforces the same timeout and reports `Cancelled` if it fires first.
            Ok(Err(status)) if status.code() != Code::Cancelled => {
                Err(ProbeError::Failed(status_text(&status).to_owned()))
            }
            Ok(Err(_)) | Err(_) => Err(ProbeError::Timeout(timeout)),
        }
    }

    /// Returns a channel to the leader of another broker group.
    pub fn leader_channel(&self, broker_group: &wire::BrokerGroup) -> Option<BrokerGroupChannel> {
        let channel = self.channel(&broker_group.leader_peer_address)?;
        Some(InterceptedService::new(channel, BrokerGroupTag::new(broker_group.broker_group_id)))
    }

    /// Returns a channel to a name server, for requests of the client API.
    pub fn name_server_channel(&self, address: &str) -> Option<Channel> {
        pooled_channel(&self.name_server_channels, address, net::connect_name_server)
    }

    /// Returns a client for the broker-facing service of a name server.
    pub fn name_server_client(&self, address: &str) -> Option<NameServerClient<Channel>> {
        Some(NameServerClient::new(self.name_server_channel(address)?))
    }

    /// Closes the connection to an address that no longer belongs to a name server.
    pub(crate) fn close_name_server_channel(&self, address: &str) {
        self.name_server_channels.lock().remove(address);
    }

    fn channel(&self, address: &str) -> Option<Channel> {
        pooled_channel(&self.channels, address, net::connect_checked)
    }
}

/// Returns the channel to `address` from `pool`, and creates it with `connect` if it is missing.
fn pooled_channel(
    pool: &Mutex<HashMap<String, Channel>>,
    address: &str,
    connect: fn(&Endpoint) -> Channel,
) -> Option<Channel> {
    let mut pool = pool.lock();
    if !pool.contains_key(address) {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(2));
        pool.insert(address.to_owned(), connect(&endpoint));
    }
    pool.get(address).cloned()
}

/// A client interceptor that tags requests with the ID of the target broker group.
#[derive(Clone)]
pub struct BrokerGroupTag(MetadataValue<Ascii>);

impl BrokerGroupTag {
    fn new(broker_group_id: u64) -> Self {
        let value = format!("{broker_group_id:016x}");
        // Hexadecimal digits are always a valid header value.
        Self(value.parse().unwrap_or(MetadataValue::from_static("")))
    }
}

impl Interceptor for BrokerGroupTag {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(BROKER_GROUP_ID_HEADER, self.0.clone());
        Ok(request)
    }
}

/// A server interceptor that rejects requests addressed to a different broker group.
#[derive(Clone)]
pub(crate) struct BrokerGroupCheck {
    pub(crate) raft: RaftHandle,
}

impl Interceptor for BrokerGroupCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        match request.metadata().get(BROKER_GROUP_ID_HEADER) {
            Some(broker_group)
                if *broker_group == BrokerGroupTag::new(self.raft.broker_group_id()).0 =>
            {
                net::protect_connection(&request);
                Ok(request)
            }
            other => Err(Status::unavailable(format!(
                "misdirected request for broker group \
                {other:?}"
            ))),
        }
    }
}

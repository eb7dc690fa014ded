//! Connections to the other nodes of the group, for what they do for each other's clients and operators; and to name
//! servers.
//!
//! Not here: Raft, which has connections of its own (`raft-store`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::net;
use raftmq_env::net::Channel;
use raftmq_env::net::Endpoint;
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::raftmq::relay_client::RelayClient;
use tonic::Code;
use tonic::Request;
use tonic::Status;
use tonic::metadata::Ascii;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;

use super::Node;
use super::call_stream::CallStream;
use super::memory::UNREAD_BYTES_MAX;

/// Says with each request for which group it is: an address may have changed hands.
const BROKER_GROUP_ID: &str = "raftmq-group";
/// Connections to each node: one would make all requests share one TCP stream.
const CHANNELS: usize = 2;
/// Bytes of a message between nodes: a send of 16 MiB, and what stands around it.
pub(crate) const PEER_MESSAGE_BYTES_MAX: usize = 18 << 20;

/// Another node of the group.
pub(crate) type Peer = RelayClient<ToBrokerGroup>;
/// A connection that says for which group its requests are.
pub(crate) type ToBrokerGroup = InterceptedService<Channel, ForBrokerGroup>;

/// A request that has to be answered within this time.
pub(crate) fn in_time<T>(limit: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

/// Connections by peer address.
#[derive(Default)]
pub(crate) struct Peers {
    channels: Mutex<HashMap<String, Channels>>,
    call_streams: Mutex<HashMap<String, Arc<CallStream>>>,
}

/// Connections to one node, used in turn.
struct Channels {
    made: Vec<Channel>,
    next: usize,
}

impl Node {
    /// The node with this peer address. `None`: the address is invalid.
    pub(crate) fn peer(&self, address: &str) -> Option<Peer> {
        let client = RelayClient::new(self.to_peer(address)?);
        Some(client.max_decoding_message_size(PEER_MESSAGE_BYTES_MAX))
    }

    /// The stream of small calls to that node; a new one if the last has ended.
    pub(crate) fn call_stream(&self, address: &str) -> Option<Arc<CallStream>> {
        let mut streams = self.peers.call_streams.lock();
        if streams.get(address).is_none_or(|stream| stream.end().is_some()) {
            streams.insert(address.to_owned(), Arc::new(CallStream::open(self.peer(address)?)));
        }
        streams.get(address).cloned()
    }

    /// The connection to that node, for other services.
    pub(crate) fn to_peer(&self, address: &str) -> Option<ToBrokerGroup> {
        let own = ForBrokerGroup::new(self.raft.broker_group_id());
        Some(InterceptedService::new(self.peers.channel(address)?, own))
    }

    /// What the node at this peer address says about itself. It is asked again and again, so the connection is kept: a new
    /// one takes several round trips, and with TLS more processor time than the answer.
    ///
    /// # Errors
    /// Why it does not say it within `timeout`.
    pub(crate) async fn peer_status(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<wire::NodeStatusResponse, String> {
        let channel =
            self.peers.channel(address).ok_or_else(|| "the address is invalid".to_owned())?;
        let mut client = PeerClient::new(channel);
        let request = in_time(timeout, wire::NodeStatusRequest {});
        match tokio::time::timeout(timeout, client.node_status(request)).await {
            Ok(Ok(status)) => Ok(status.into_inner()),
            // The connection knows the limit, too, and may be the first to notice.
            Ok(Err(refusal)) if refusal.code() != Code::Cancelled => {
                Err(format!("{:?}: {}", refusal.code(), refusal.message()))
            }
            Ok(Err(_)) | Err(_) => Err(format!("no answer within {} ms", timeout.as_millis())),
        }
    }

    /// The leader of another group of the cluster.
    pub(crate) fn to_leader(&self, broker_group: &wire::BrokerGroup) -> Option<ToBrokerGroup> {
        let channel = self.peers.channel(&broker_group.leader_peer_address)?;
        Some(InterceptedService::new(channel, ForBrokerGroup::new(broker_group.group_id)))
    }

    /// The connection to a name server, which is asked what clients ask.
    pub(crate) fn name_server(&self, address: &str) -> Option<Channel> {
        self.peers.channel(address)
    }

    /// The same for what only brokers ask.
    pub(crate) fn registry(&self, address: &str) -> Option<NameServerClient<Channel>> {
        Some(NameServerClient::new(self.peers.channel(address)?))
    }
}

impl Peers {
    fn channel(&self, address: &str) -> Option<Channel> {
        let mut all = self.channels.lock();
        if !all.contains_key(address) {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))
                .ok()?
                .connect_timeout(Duration::from_millis(500))
                .tcp_nodelay(true)
                .http2_keep_alive_interval(Duration::from_secs(2))
                .keep_alive_timeout(Duration::from_secs(2))
                // Calls share the window of their connection. Answers that this node has no memory for fill at most half of it:
                // the leader keeps the rest of each, and their number is limited.
                .initial_stream_window_size(256 << 10)
                .initial_connection_window_size(2 * UNREAD_BYTES_MAX as u32);
            let connect = || net::connect_checked(&endpoint);
            let made = std::iter::repeat_with(connect).take(CHANNELS).collect();
            all.insert(address.to_owned(), Channels { made, next: 0 });
        }
        let channels = all.get_mut(address)?;
        channels.next = (channels.next + 1) % channels.made.len();
        Some(channels.made[channels.next].clone())
    }
}

/// Marks requests as those of a group.
#[derive(Clone)]
pub(crate) struct ForBrokerGroup(MetadataValue<Ascii>);

impl ForBrokerGroup {
    fn new(broker_group_id: u64) -> Self {
        let value = format!("{broker_group_id:016x}");
        // Hexadecimal digits always are a value.
        Self(value.parse().unwrap_or(MetadataValue::from_static("")))
    }
}

impl Interceptor for ForBrokerGroup {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(BROKER_GROUP_ID, self.0.clone());
        Ok(request)
    }
}

/// Refuses requests that are not for the group of this node.
#[derive(Clone)]
pub(crate) struct OnlyOwnBrokerGroup {
    pub(crate) node: Node,
    /// Whether the connections of the others stay when the port is full.
    pub(crate) keeps_connections: bool,
}

impl Interceptor for OnlyOwnBrokerGroup {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        match request.metadata().get(BROKER_GROUP_ID) {
            Some(broker_group)
                if *broker_group == ForBrokerGroup::new(self.node.raft.broker_group_id()).0 =>
            {
                if self.keeps_connections {
                    net::keep_connection(&request);
                }
                Ok(request)
            }
            other => Err(Status::unavailable(format!("for broker group {other:?}, not this one"))),
        }
    }
}

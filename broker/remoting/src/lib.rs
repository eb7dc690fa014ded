//! The broker's front end for the remoting protocol, which RocketMQ 4 clients and the RocketMQ
//! admin tools use.
//!
//! This crate decodes each request, translates it for the protocol-independent `Service`, and
//! encodes the response. The wire formats are in `raftmq_proto::remoting`.
//!
//! # Broker names
//!
//! A remoting client sees a broker group as one broker. Without a load balancer, its routes also
//! have spare names at the followers (see `raftmq_proto::remoting::route`). Any node serves any
//! request, whichever name the client has addressed.
//!
//! # Structure
//!
//! `connection` reads requests, authenticates them and dispatches them to the handlers in
//! `produce`, `consume`, `pop`, `members`, `route` and `admin`. A handler receives a
//! `ClientRequest`, and returns a response or a `RemotingError` with a RocketMQ response code.
//!
//! `locks`, `send_back`, `reserve_sends` and `connection_queries` define the requests between nodes
//! that only this protocol needs. Their handlers run on the receiving node, usually the leader.
//!
//! # Concurrency
//!
//! Each connection has one task that reads requests and writes responses. Requests run in separate
//! tasks, so responses can be sent in any order. The `ordering` module keeps dependent requests in
//! arrival order, such as an offset commit and a query of that offset. Semaphores limit the
//! in-flight requests of a connection, and requests and unsent responses count against the node's
//! memory budget.

mod admin;
mod codes;
mod connection;
mod connection_queries;
mod connection_table;
mod consume;
mod held;
mod locks;
mod lost_pulls;
mod members;
mod message;
mod namespace;
mod ordering;
mod permissions;
mod physical_offset;
mod pop;
mod produce;
mod readers;
mod request;
mod reserve_sends;
mod route;
mod send_back;
mod session;

pub use self::send_back::SendBack;
use futures::future::BoxFuture;
use raftmq_proto::remoting::lenient_json;
use raftmq_transport::{Connection, Listener};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::codes::RemotingError;
use raftmq_core::service::{RequestRegistry, Service};

/// The maximum number of connections that the gRPC port has passed on and that are not served yet.
const PENDING_CONNECTIONS_MAX: usize = 64;

/// Registers the request types that only this front end sends to other nodes.
pub fn register_requests(registry: &mut RequestRegistry) {
    registry.register::<connection_queries::ConnectionQuery>();
    registry.register::<locks::LockQueues>();
    registry.register::<locks::ReleaseLocks>();
    registry.register::<reserve_sends::ReserveSends>();
    registry.register::<send_back::SendBack>();
}

/// Creates the channel through which the gRPC port passes on connections that use the remoting
/// protocol.
pub fn channel() -> (mpsc::Sender<Connection>, mpsc::Receiver<Connection>) {
    mpsc::channel(PENDING_CONNECTIONS_MAX)
}

/// Serves a port that accepts only the remoting protocol, until `stop` is cancelled.
pub fn serve(
    service: Service,
    listener: Listener,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(serve_all(service, listener.into_remoting_incoming().filter_map(Result::ok), stop))
}

/// Serves remoting clients that connected to the gRPC port, until `stop` is cancelled.
pub fn serve_shared_port(
    service: Service,
    connections: mpsc::Receiver<Connection>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(serve_all(service, ReceiverStream::new(connections), stop))
}

/// Returns whether the broker serves requests with this code.
pub fn is_supported(code: i32) -> bool {
    permissions::operation_of(code).is_some()
}

/// Parses a JSON request body.
fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, RemotingError> {
    lenient_json::from_slice(body)
        .map_err(|error| codes::bad_request(format!("invalid request body: {error}")))
}

async fn serve_all(
    service: Service,
    mut connections: impl tokio_stream::Stream<Item = Connection> + Unpin,
    stop: CancellationToken,
) {
    // A message ID holds an IP address, so the first client needs these names resolved.
    let config = service.config();
    for address in config.load_balancer.iter().chain([&config.client_advertise]) {
        raftmq_transport::remember(address);
    }
    let sessions = TaskTracker::new();
    while let Some(Some(connection)) = stop.run_until_cancelled(connections.next()).await {
        sessions.spawn(connection::serve(service.clone(), connection, stop.clone()));
    }
    drop(connections);
    sessions.close();
    sessions.wait().await;
}

/// Runs the JSON body parsers on `body`, for `raftmq_broker::fuzzing::json_body`.
#[cfg(feature = "fuzzing")]
pub fn fuzz(body: &[u8]) {
    admin::fuzz(body);
    consume::fuzz(body);
    members::fuzz(body);
    pop::fuzz(body);
}

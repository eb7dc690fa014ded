//! The remoting protocol of RocketMQ 4, for classic clients: each request is decoded, handed to the service, and its answer
//! encoded.
//!
//! A classic client knows a group of nodes as a fixed number of brokers, each with queues of its own, and an address that
//! moves (`raftmq_proto::remoting::route`). Clients older than 5.0 do not say for which broker a request is, so each has
//! a port of its own at every node.
//!
//! Not here: frames (`raftmq_proto::remoting`), name servers (`namesrv`).

mod admin;
mod codes;
mod consume;
mod members;
mod message;
mod permissions;
mod physical_offset;
mod pop;
mod produce;
mod route;
mod session;
mod turns;

use raftmq_listener::Connection;
use raftmq_listener::Listener;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::codes::Refused;
use crate::service::Service;

/// Connections that wait to be served, which takes a moment.
const WAITING_MAX: usize = 64;

/// Where connections of classic clients go that come to another port than theirs.
pub(crate) fn channel() -> (mpsc::Sender<Connection>, mpsc::Receiver<Connection>) {
    mpsc::channel(WAITING_MAX)
}

/// Serves the clients of the broker name with this number, until `stop`.
pub(crate) async fn serve(
    service: Service,
    listener: Listener,
    name: u32,
    stop: CancellationToken,
) {
    let connections = listener.into_classic().filter_map(Result::ok);
    serve_all(service, connections, Some(name), stop).await;
}

/// Serves clients that came to the port of the gRPC API, and must say for which broker a request is.
pub(crate) async fn serve_others(
    service: Service,
    connections: mpsc::Receiver<Connection>,
    stop: CancellationToken,
) {
    serve_all(service, ReceiverStream::new(connections), None, stop).await;
}

/// The body of a request.
fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refused> {
    serde_json::from_slice(body)
        .map_err(|error| codes::malformed(format!("the body is not understood: {error}")))
}

async fn serve_all(
    service: Service,
    mut connections: impl tokio_stream::Stream<Item = Connection> + Unpin,
    name: Option<u32>,
    stop: CancellationToken,
) {
    let sessions = TaskTracker::new();
    while let Some(Some(connection)) = stop.run_until_cancelled(connections.next()).await {
        sessions.spawn(session::serve(service.clone(), connection, name, stop.clone()));
    }
    drop(connections);
    sessions.close();
    sessions.wait().await;
}

/// See [`crate::fuzzing::json_body`].
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn fuzz(body: &[u8]) {
    admin::fuzz(body);
    consume::fuzz(body);
    members::fuzz(body);
    pop::fuzz(body);
}

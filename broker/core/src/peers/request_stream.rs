//! Multiplexes the small client requests that a follower forwards to the leader over one
//! bidirectional gRPC stream.
//!
//! For a small request, the overhead of a separate gRPC call exceeds the cost of the request
//! itself. On the shared stream, requests that are ready together leave in one HTTP/2 frame, and so
//! do their responses. Nothing is delayed to fill a frame.
//!
//! `service::forward` implements the leader's side.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use raftmq_env::net;
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::peers::Peer;

/// The maximum size of a request on the stream. A larger one would cause head-of-line blocking.
pub const STREAMED_BYTES_MAX: usize = 16 << 10;
/// The capacity of the outgoing request queue, and of the leader's response queue. When a queue is
/// full, the tasks that add to it wait.
pub(crate) const STREAM_QUEUE_CAPACITY: usize = 256;

/// The response channels of pending requests by request number, or the error that closed the
/// stream.
type PendingRequests =
    Mutex<Result<BTreeMap<u64, oneshot::Sender<wire::ForwardedResponse>>, Status>>;

/// A multiplexed request stream to one node. Dropping it closes the stream.
pub struct PeerRequestStream {
    requests: mpsc::Sender<wire::ForwardedRequest>,
    pending: Arc<PendingRequests>,
    next_number: AtomicU64,
}

impl PeerRequestStream {
    pub(crate) fn open(peer: Peer) -> Self {
        let (requests, queue) = mpsc::channel(STREAM_QUEUE_CAPACITY);
        let pending = Arc::new(Mutex::new(Ok(BTreeMap::new())));
        let shared = pending.clone();
        raftmq_env::task::spawn(async move {
            let Err(status) = run(peer, queue, &shared).await;
            *shared.lock() = Err(status);
        });
        Self { requests, pending, next_number: AtomicU64::new(0) }
    }

    /// Returns the error that closed the stream, or `None` while it is open.
    pub(crate) fn close_reason(&self) -> Option<Status> {
        self.pending.lock().as_ref().err().cloned()
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// Fails if the stream has closed or the peer did not accept the request.
    ///
    /// # Cancel safety
    /// Dropping the future cancels a request that has not been sent yet. After that, the peer
    /// abandons the request at its deadline.
    pub async fn call(
        &self,
        request: wire::ForwardedRequest,
    ) -> Result<wire::ForwardedResponse, Status> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let (reply, receiver) = oneshot::channel();
        // Reserving fails only while the stream is closing. Register anyway, to receive the closing
        // error like every other caller.
        let permit = self.requests.reserve().await;
        self.pending.lock().as_mut().map_err(|status| status.clone())?.insert(number, reply);
        if let Ok(permit) = permit {
            permit.send(wire::ForwardedRequest { number, ..request });
        }
        match receiver.await {
            Ok(response) if response.error.is_empty() => Ok(response),
            Ok(response) => Err(Status::unavailable(response.error)),
            Err(_) => {
                Err(self.close_reason().unwrap_or_else(|| Status::unavailable("no response")))
            }
        }
    }
}

/// Returns whether the caller is still waiting for request `number`, and removes the request from
/// `pending` if not. A cancelled request must not be sent, because its client may have retried it
/// through another node.
fn is_awaited(pending: &PendingRequests, number: u64) -> bool {
    let Ok(pending) = &mut *pending.lock() else { return false };
    let is_awaited = pending.get(&number).is_some_and(|reply| !reply.is_closed());
    if !is_awaited {
        pending.remove(&number);
    }
    is_awaited
}

/// Sends requests and routes each response to its caller until the stream closes.
async fn run(
    mut peer: Peer,
    mut queue: mpsc::Receiver<wire::ForwardedRequest>,
    pending: &Arc<PendingRequests>,
) -> Result<Infallible, Status> {
    // Returning drops `_open`, which ends the request stream. Otherwise the connection would keep
    // accepting requests that never get a response.
    let (_open, closed) = oneshot::channel::<()>();
    let requests = futures::stream::poll_fn(move |context| queue.poll_recv(context));
    let shared = pending.clone();
    let requests =
        requests.filter(move |request| std::future::ready(is_awaited(&shared, request.number)));
    let requests = net::bind_stream_to_node(requests.take_until(closed));
    let mut responses = peer.calls(requests).await?.into_inner();
    while let Some(response) = responses.message().await? {
        let reply =
            pending.lock().as_mut().ok().and_then(|senders| senders.remove(&response.number));
        if let Some(reply) = reply {
            // The caller may have been dropped.
            let _ = reply.send(response);
        }
    }
    Err(Status::unavailable("the peer closed the request stream"))
}

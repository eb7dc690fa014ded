//! Multiplexes small forwarded requests over one bidirectional gRPC stream to the leader.
//!
//! A separate gRPC call costs more than the small send that it forwards. On the shared stream,
//! requests that are ready together leave in one frame, and so do their responses. Nothing is
//! delayed to fill a frame.
//!
//! `service::relay` implements the leader's side.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use raftmq_env::net;
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tonic::Status;

use super::peers::Peer;

/// The maximum size of a request on the stream. A larger one would cause head-of-line blocking.
pub(crate) const STREAMED_BYTES_MAX: usize = 16 << 10;
/// The capacity of the outgoing request queue, and of the leader's response queue. When a queue is
/// full, further items wait in their callers, which account for their memory.
pub(crate) const STREAMED_WAITING_MAX: usize = 256;

/// The response channels of pending requests by request number, or the error that closed the
/// stream.
type Callers = Mutex<Result<BTreeMap<u64, oneshot::Sender<wire::RelayedAnswer>>, Status>>;

/// A multiplexed request stream to one node. Dropping it closes the stream.
pub(crate) struct CallStream {
    calls: mpsc::Sender<wire::RelayedCall>,
    callers: Arc<Callers>,
    next_number: AtomicU64,
}

impl CallStream {
    pub(super) fn open(peer: Peer) -> Self {
        let (calls, waiting) = mpsc::channel(STREAMED_WAITING_MAX);
        let callers = Arc::new(Mutex::new(Ok(BTreeMap::new())));
        let shared = callers.clone();
        raftmq_env::task::spawn(async move {
            let Err(status) = run(peer, waiting, &shared).await;
            *shared.lock() = Err(status);
        });
        Self { calls, callers, next_number: AtomicU64::new(0) }
    }

    /// Returns the error that closed the stream, or `None` while it is open.
    pub(super) fn end(&self) -> Option<Status> {
        self.callers.lock().as_ref().err().cloned()
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// Fails if the stream has closed or the peer did not accept the request.
    ///
    /// # Cancel safety
    /// Dropping the future cancels a request that has not been sent yet. After that, the peer
    /// abandons the request at its deadline.
    pub(crate) async fn call(
        &self,
        call: wire::RelayedCall,
    ) -> Result<wire::RelayedAnswer, Status> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        // Reserving fails only while the stream is closing. Register anyway, to receive the closing
        // error like every other caller.
        let place = self.calls.reserve().await;
        self.callers.lock().as_mut().map_err(|status| status.clone())?.insert(number, reply);
        if let Ok(place) = place {
            place.send(wire::RelayedCall { number, ..call });
        }
        match answer.await {
            Ok(answer) if answer.error.is_empty() => Ok(answer),
            Ok(answer) => Err(Status::unavailable(answer.error)),
            Err(_) => Err(self.end().unwrap_or_else(|| Status::unavailable("no response"))),
        }
    }
}

/// Returns whether the caller is still waiting for request `number`. A cancelled request is
/// removed, because its client may have retried through another node.
fn is_awaited(callers: &Callers, number: u64) -> bool {
    let Ok(callers) = &mut *callers.lock() else { return false };
    let is_awaited = callers.get(&number).is_some_and(|reply| !reply.is_closed());
    if !is_awaited {
        callers.remove(&number);
    }
    is_awaited
}

/// Sends requests and routes each response to its caller until the stream closes.
async fn run(
    mut peer: Peer,
    mut waiting: mpsc::Receiver<wire::RelayedCall>,
    callers: &Arc<Callers>,
) -> Result<Infallible, Status> {
    // Close the request stream together with the response stream. Otherwise the connection would
    // keep accepting requests that never get a response.
    let (_open, closed) = oneshot::channel::<()>();
    let calls = futures::stream::poll_fn(move |context| waiting.poll_recv(context));
    let shared = callers.clone();
    let calls = calls.filter(move |call| std::future::ready(is_awaited(&shared, call.number)));
    let calls = net::stream_of_this_node(calls.take_until(closed));
    let mut answers = peer.calls(calls).await?.into_inner();
    while let Some(answer) = answers.message().await? {
        let reply = callers.lock().as_mut().ok().and_then(|all| all.remove(&answer.number));
        if let Some(reply) = reply {
            // The caller may have been dropped.
            let _ = reply.send(answer);
        }
    }
    Err(Status::unavailable("the peer closed the request stream"))
}

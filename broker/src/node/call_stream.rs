//! One stream to the leader that small calls share.
//!
//! A gRPC call of its own costs more than the small send that it relays. In a stream, calls that are ready together leave
//! in one frame, and so do their answers. Nothing waits for a frame to fill.
//!
//! Not here: what the leader does with the calls (`service::relay`).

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

/// Bytes of a call in the stream. A larger one would block those after it.
pub(crate) const STREAMED_BYTES_MAX: usize = 16 << 10;
/// Calls that wait to be sent, and answers at the leader. Further ones wait with their callers, who count their bytes.
pub(crate) const STREAMED_WAITING_MAX: usize = 256;

/// Who waits for an answer, by the number of the call; or why the stream has ended.
type Callers = Mutex<Result<BTreeMap<u64, oneshot::Sender<wire::RelayedAnswer>>, Status>>;

/// A stream of calls to one node. Dropping it ends the stream.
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

    /// Why the stream has ended; `None` while it is open.
    pub(super) fn end(&self) -> Option<Status> {
        self.callers.lock().as_ref().err().cloned()
    }

    /// Sends `call` and waits for its answer.
    ///
    /// # Errors
    /// The stream has ended, or the other node did not take the call.
    ///
    /// # Cancel safety
    /// A dropped future takes the call back until it is sent. After that, the other node gives it up at its deadline.
    pub(crate) async fn call(
        &self,
        call: wire::RelayedCall,
    ) -> Result<wire::RelayedAnswer, Status> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        // Without a place the stream is ending. The caller waits for the reason, as all others do.
        let place = self.calls.reserve().await;
        self.callers.lock().as_mut().map_err(|status| status.clone())?.insert(number, reply);
        if let Ok(place) = place {
            place.send(wire::RelayedCall { number, ..call });
        }
        match answer.await {
            Ok(answer) if answer.error.is_empty() => Ok(answer),
            Ok(answer) => Err(Status::unavailable(answer.error)),
            Err(_) => Err(self.end().unwrap_or_else(|| Status::unavailable("no answer"))),
        }
    }
}

/// Whether somebody still waits for this call. If not, it is forgotten: its client may have gone on through another node.
fn is_awaited(callers: &Callers, number: u64) -> bool {
    let Ok(callers) = &mut *callers.lock() else { return false };
    let is_awaited = callers.get(&number).is_some_and(|reply| !reply.is_closed());
    if !is_awaited {
        callers.remove(&number);
    }
    is_awaited
}

/// Sends calls and hands each answer to its caller, until the stream ends.
async fn run(
    mut peer: Peer,
    mut waiting: mpsc::Receiver<wire::RelayedCall>,
    callers: &Arc<Callers>,
) -> Result<Infallible, Status> {
    // Requests end with the answers. Otherwise the connection would keep accepting calls that nobody answers.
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
    Err(Status::unavailable("the other node ended the stream of calls"))
}

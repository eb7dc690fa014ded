//! Multiplexes the client requests that a node forwards to a leader over one framed connection.
//!
//! Requests that are ready together leave in one write, and so do their responses. Nothing is
//! delayed to fill a write. A large response arrives in chunks, each of which the caller requests,
//! so a caller that has no memory for it holds up no other.
//!
//! `service::forward` implements the leader's side.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};

use raftmq_env::sync::Mutex;
use raftmq_env::task;
use raftmq_proto::framed::{FramedStream, Purpose};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::forwarded_request::Action;
use raftmq_raft_store::{broken_connection, connect_for_forwarding};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::FORWARDED_FRAME_BYTES_MAX;

/// The maximum size of a small request. Larger ones use a separate connection, because they would
/// cause head-of-line blocking.
pub const STREAMED_BYTES_MAX: usize = 16 << 10;

/// A multiplexed connection to one node. Dropping it closes the connection.
pub(crate) struct PeerRequestStream {
    calls: Arc<Mutex<Calls>>,
    next_number: AtomicU64,
    _task: AbortOnDropHandle<()>,
}

/// The state that the callers share with the connection's task. The maps are keyed by call number,
/// and each has at most one item per call.
#[derive(Default)]
struct Calls {
    unsent: BTreeMap<u64, wire::ForwardedRequest>,
    awaited: BTreeMap<u64, oneshot::Sender<wire::ForwardedResponse>>,
    /// Wakes the connection's task, if it waits for a request to send.
    waker: Option<Waker>,
    close_reason: Option<Status>,
}

impl PeerRequestStream {
    /// Connects in the background to the node of broker group `group_id` at `address`. `runtime`
    /// polls the connection.
    pub(super) fn open(
        runtime: &task::Handle,
        address: String,
        group_id: u64,
        purpose: Purpose,
    ) -> Self {
        let calls = Arc::new(Mutex::new(Calls::default()));
        let shared = calls.clone();
        let task = runtime.spawn(async move {
            let status = match connect_for_forwarding(address, purpose, group_id).await {
                Ok(stream) => {
                    let Err(error) = run(stream, purpose, &shared).await;
                    broken_connection(error)
                }
                Err(status) => status,
            };
            let closed = Calls { close_reason: Some(status), ..Calls::default() };
            // Dropping the senders fails the waiting calls. It happens after the lock is released.
            let failed = std::mem::replace(&mut *shared.lock(), closed);
            drop(failed);
        });
        Self { calls, next_number: AtomicU64::new(0), _task: AbortOnDropHandle::new(task) }
    }

    /// Returns the error that closed the connection, or `None` while it is open.
    pub(super) fn close_reason(&self) -> Option<Status> {
        self.calls.lock().close_reason.clone()
    }

    /// Creates a call, on which [`Call::send`] must be called first.
    pub(crate) fn call(&self) -> Call<'_> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        Call { stream: self, number, is_complete: false }
    }

    /// Changes the calls, unless the connection has closed, and wakes the connection's task.
    fn update(&self, change: impl FnOnce(&mut Calls)) {
        let mut calls = self.calls.lock();
        if calls.close_reason.is_none() {
            change(&mut calls);
        }
        let waker = calls.waker.take();
        drop(calls);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// A forwarded request. Dropping it before the last chunk of its response cancels it.
pub(crate) struct Call<'a> {
    stream: &'a PeerRequestStream,
    number: u64,
    is_complete: bool,
}

impl Call<'_> {
    /// Sends `request`, and returns the first chunk of the response.
    ///
    /// # Errors
    /// Fails if the connection has closed or the peer did not accept the request.
    pub(crate) async fn send(
        &mut self,
        request: wire::ForwardedRequest,
    ) -> Result<wire::ForwardedResponse, Status> {
        let number = self.number;
        let (reply, receiver) = oneshot::channel();
        self.stream.update(move |calls| {
            calls.awaited.insert(number, reply);
            calls.unsent.insert(number, wire::ForwardedRequest { number, ..request });
        });
        let Ok(response) = receiver.await else {
            let reason = self.stream.close_reason();
            return Err(reason.unwrap_or_else(|| Status::unavailable("no response")));
        };
        self.is_complete = response.remaining_bytes == 0;
        if response.error.is_empty() {
            Ok(response)
        } else {
            Err(Status::unavailable(response.error))
        }
    }

    /// Requests and returns the next chunk of the response.
    ///
    /// # Errors
    /// Fails if the connection has closed.
    pub(crate) async fn next_chunk(&mut self) -> Result<wire::ForwardedResponse, Status> {
        self.send(self.control(Action::NextChunk)).await
    }

    fn control(&self, action: Action) -> wire::ForwardedRequest {
        wire::ForwardedRequest { number: self.number, action: action.into(), ..Default::default() }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.is_complete {
            return;
        }
        self.stream.update(|calls| {
            calls.awaited.remove(&self.number);
            // A cancelled request must not be sent, because its client may have retried it through
            // another node.
            let unsent = calls.unsent.remove(&self.number);
            if unsent.is_none_or(|request| request.action() != Action::Call) {
                calls.unsent.insert(self.number, self.control(Action::Cancel));
            }
        });
    }
}

/// Sends requests and routes each response to its caller until the connection fails.
async fn run(
    mut stream: FramedStream,
    purpose: Purpose,
    calls: &Mutex<Calls>,
) -> io::Result<Infallible> {
    stream.set_frame_bytes_max(FORWARDED_FRAME_BYTES_MAX);
    let next_unsent = || calls.lock().unsent.pop_first();
    loop {
        let is_busy = poll_fn(|context| -> Poll<io::Result<bool>> {
            stream.write(context)?;
            while let Poll::Ready((response, _)) =
                stream.poll_receive::<wire::ForwardedResponse>(context)?
            {
                let reply = calls.lock().awaited.remove(&response.number);
                if let Some(reply) = reply {
                    // The caller may have been dropped.
                    let _ = reply.send(response);
                }
            }
            if stream.queue().is_full() {
                return Poll::Pending;
            }
            let mut calls = calls.lock();
            if calls.unsent.is_empty() {
                calls.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(Ok(calls.awaited.len() > 1))
        })
        .await?;
        // This task runs right after the caller that woke it (Tokio's LIFO slot). Yielding lets the
        // other ready callers queue their requests for the same write. It is skipped for a single
        // request, and for long polls, whose number does not indicate the load.
        if is_busy && purpose == Purpose::ForwardSmall {
            tokio::task::yield_now().await;
        }
        while !stream.queue().is_full()
            && let Some((_, request)) = next_unsent()
        {
            stream.queue().push(&request);
        }
    }
}

//! Reads the requests of a connection within its memory budget, and starts a task for each.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_proto::remoting::{Frame, read_buffered_frame, read_frame_within};
use raftmq_transport::{Connection, TRANSFER_TIMEOUT};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader, ReadHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

use crate::codes::RemotingError;
use crate::ordering::RequestSequencer;
use crate::permissions::operation_of;
use crate::session::Session;
use crate::{codes, produce};
use raftmq_core::admission::memory::{RequestPermit, request_budget_exceeded};
use raftmq_core::config::Config;

use super::dispatch::is_send;
use super::light_sends::LightSends;
use super::write::PendingResponse;
use super::{held_sends, pulls};

/// The maximum number of in-flight requests per connection, excluding sends and waiting pulls. Further
/// requests wait in the socket buffers.
pub(super) const REQUESTS_MAX: usize = 4096;
/// The maximum number of waiting pulls per connection. Their memory budget is exhausted much earlier.
pub(super) const WAITING_PULLS_MAX: u32 = 1 << 24;
/// The maximum number of in-flight sends per connection. It exceeds what the memory budget admits, because the
/// leader can reject only the backlog that it sees, and not one that waits in the socket.
pub(super) const SENDS_MAX: usize = 16_384;
/// The number of sends as which a one-way send counts. Its client gets no rejection, so it waits in the socket.
const ONE_WAY_WEIGHT: u32 = 32;
/// The idle timeout of a connection. Clients send a heartbeat every 30 s and use the same idle
/// timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for the first recognized request, which clients send immediately after connecting.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a stopping node resets a connection, because the reset discards responses that
/// are still in transit.
const SHUTDOWN_LINGER: Duration = Duration::from_millis(100);
/// The maximum time that a stopping node waits for a moment without in-flight sends.
const SEND_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const SEND_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The timeout of a queue lock request, for which clients wait only 1 s.
const LOCK_TIMEOUT: Duration = Duration::from_millis(850);
/// The bytes that a request other than a send counts for its task and its small response.
pub(super) const REQUEST_OVERHEAD_BYTES: usize = 2 << 10;

/// The resources that a request holds until it completes: a concurrency permit of its connection
/// and a memory reservation.
pub(super) type RequestPermits = (OwnedSemaphorePermit, RequestPermit);

/// A frame whose size is charged to a reservation.
#[derive(Debug, PartialEq)]
pub(super) enum Incoming {
    Whole(Frame),
    /// The frame has exceeded the memory budget, and has lost its body.
    OverBudget(Frame),
}

/// Reads the next frame if it needs no wait, and charges it to `reservation`.
fn buffered_frame(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    reservation: &RequestPermit,
) -> io::Result<Option<Incoming>> {
    let charge = |(frame, bytes)| {
        if reservation.add(bytes) { Incoming::Whole(frame) } else { Incoming::OverBudget(frame) }
    };
    Ok(read_buffered_frame(reader)?.map(charge))
}

/// Reads the next frame and charges it to `reservation`, or returns `None` if the client has closed
/// the connection. Fails if `idle` expires before the first byte arrives.
pub(super) async fn wait_for_frame(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    idle: Pin<&mut Sleep>,
    reservation: &RequestPermit,
) -> io::Result<Option<Incoming>> {
    if reader.buffer().is_empty() {
        tokio::select! {
            biased;
            filled = reader.fill_buf() => filled.map(drop)?,
            () = idle => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
    if let Some(frame) = buffered_frame(reader, reservation)? {
        return Ok(Some(frame));
    }
    let read = async {
        Ok(match read_frame_within(reader, |bytes| reservation.add(bytes)).await? {
            None => None,
            Some(Ok(frame)) => Some(Incoming::Whole(frame)),
            Some(Err(over_budget)) => {
                reservation.clear();
                Some(Incoming::OverBudget(Box::pin(over_budget.discard_body(reader)).await?))
            }
        })
    };
    tokio::time::timeout(TRANSFER_TIMEOUT, read).await?
}

impl Session {
    pub(super) async fn read(
        self: Arc<Self>,
        reader: &mut ReadHalf<Connection>,
        connection_info: &raftmq_transport::ConnectionInfo,
        responses: mpsc::Sender<PendingResponse>,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        // The buffer is small because there can be many connections. Large frames bypass it.
        let mut reader = BufReader::new(reader);
        let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        let waiting = Arc::new(Semaphore::new(WAITING_PULLS_MAX as usize));
        let sends = Arc::new(Semaphore::new(SENDS_MAX));
        let mut sequencer = RequestSequencer::default();
        let mut read_timeout = FIRST_REQUEST_TIMEOUT;
        // Cancel pending long polls when this function returns. On shutdown the guard is disarmed,
        // so that they return an empty result instead.
        let cancel_polls = self.disconnected.clone().drop_guard();
        let mut stopped = pin!(wait_for_drain(stop, &requests, &waiting, &sends));
        let mut closed = pin!(responses.closed());
        // Postponing one timer is cheaper than starting and cancelling a timer for each request.
        let mut idle = pin!(tokio::time::sleep(read_timeout));
        let mut light_sends = LightSends::new(self.abandoned.clone());
        loop {
            let reservation = self.service.request_permit(Some(connection_info));
            // A producer's backlog waits in its socket, because the sends beyond the budget would be rejected.
            while let free @ ..SENDS_MAX = sends.available_permits()
                && reservation.is_half_used()
            {
                light_sends.start();
                let _one_has_ended = sends.acquire_many(free as u32 + 1).await;
            }
            let mut incoming = buffered_frame(&mut reader, &reservation)?;
            if incoming.is_none() {
                idle.as_mut().reset(Instant::now() + read_timeout);
                let next = pin!(wait_for_frame(&mut reader, idle.as_mut(), &reservation));
                incoming = tokio::select! {
                    incoming = light_sends.starting_before(next) => incoming?,
                    () = &mut closed => return Ok(()),
                    () = &mut stopped => {
                        cancel_polls.disarm();
                        return Ok(());
                    }
                };
            }
            let (frame, is_whole) = match incoming {
                None => return Ok(()),
                Some(Incoming::Whole(frame)) => (frame, true),
                Some(Incoming::OverBudget(frame)) => (frame, false),
            };
            if !frame.is_response() && operation_of(frame.code).is_some() {
                // At its connection limit, the listener evicts only connections that are not
                // protected. With access control, authentication protects a connection.
                if !self.service.settings().require_auth() {
                    connection_info.protect_connection();
                }
                read_timeout = IDLE_TIMEOUT;
                self.is_java.store(frame.language == "JAVA", Ordering::Relaxed);
            }
            let overhead_bytes = if is_send(frame.code) {
                produce::overhead_bytes(&frame)
            } else {
                REQUEST_OVERHEAD_BYTES
            };
            if !is_whole || !reservation.add(overhead_bytes) {
                drop(reservation);
                light_sends.start();
                if !frame.is_response() {
                    self.reject(&frame, request_budget_exceeded().into(), &responses).await;
                }
                continue;
            }
            if frame.is_response() {
                self.handle_client_response(&frame);
                continue;
            }
            if !is_send(frame.code) && stop.is_cancelled() {
                // The node is stopping. The client retries the request after the connection is
                // reset.
                continue;
            }
            let is_light = produce::is_light(&frame);
            let weight = if is_send(frame.code) && frame.is_one_way() { ONE_WAY_WEIGHT } else { 1 };
            if !is_light || sends.available_permits() < weight as usize {
                light_sends.start();
            }
            let semaphore = if is_send(frame.code) { &sends } else { &requests };
            // The semaphore is never closed, so acquiring cannot fail.
            let Ok(permit) = semaphore.clone().acquire_many_owned(weight).await else {
                return Ok(());
            };
            if let Some((topic, rate_max)) = produce::rate_limit(&self, &frame) {
                let topic = topic.to_owned();
                held_sends::hold(&self, topic, rate_max, frame, (permit, reservation), &responses);
                continue;
            }
            if matches!(frame.code, codes::PULL_MESSAGE | codes::LITE_PULL_MESSAGE) {
                pulls::spawn(&self, frame, (permit, reservation), &waiting, &responses);
                continue;
            }
            let ticket = sequencer.enqueue(&frame);
            let deadline = Instant::now() + request_timeout(self.service.config(), frame.code);
            let is_awaited = produce::is_awaited(&frame);
            let session = self.clone();
            let responses = responses.clone();
            let task = async move {
                if let Some(response) = session.handle(frame, ticket, deadline).await {
                    // The send fails only if the client has disconnected.
                    let _ = responses.send(response.holding(reservation)).await;
                }
                drop(permit);
            };
            if is_light {
                light_sends.add(Box::pin(task), is_awaited);
            } else if is_awaited {
                tokio::spawn(self.abandoned.clone().run_until_cancelled_owned(Box::pin(task)));
            } else {
                tokio::spawn(task);
            }
        }
    }

    /// Responds to a request with an error, without handling it.
    pub(super) async fn reject(
        &self,
        request: &Frame,
        error: RemotingError,
        responses: &mpsc::Sender<PendingResponse>,
    ) {
        let permit = self.context(Instant::now()).response_permit;
        if let Some(response) = self.respond(request, Err(error), permit, std::time::Instant::now())
        {
            // The send fails only if the client has disconnected.
            let _ = responses.send(response).await;
        }
    }
}

/// Resolves when the node is stopping and the connection can be closed, preferably at a moment
/// without in-flight sends.
///
/// Sends are served until then, because the Go client does not notice a reset and lets each pending
/// send time out.
pub(super) async fn wait_for_drain(
    stop: &CancellationToken,
    requests: &Semaphore,
    waiting: &Semaphore,
    sends: &Semaphore,
) {
    stop.cancelled().await;
    // Acquire all permits, so that no further request starts. The semaphore is never closed, so
    // this cannot fail.
    let _all = requests.acquire_many(REQUESTS_MAX as u32).await;
    let _no_pulls = waiting.acquire_many(WAITING_PULLS_MAX).await;
    tokio::time::sleep(SHUTDOWN_LINGER).await;
    let deadline = Instant::now() + SEND_DRAIN_TIMEOUT;
    while sends.available_permits() < SENDS_MAX && Instant::now() < deadline {
        tokio::time::sleep(SEND_DRAIN_POLL_INTERVAL).await;
    }
}

pub(super) fn request_timeout(config: &Config, code: i32) -> Duration {
    if code == codes::LOCK_BATCH_MQ { LOCK_TIMEOUT } else { config.remoting_request_timeout }
}

//! Moves bytes between a socket and the state machines, and keeps the connection alive.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use raftmq_transport::Connection;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::client::Endpoint;
use crate::protocol::{Condition, Error, Event};

/// The bounds on the interval at which the socket sends heartbeats and checks the client.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(15);
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which the client must read the last frames.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 64 << 10;

pub(crate) struct Socket {
    stream: Connection,
    endpoint: Arc<Endpoint>,
    /// Both buffers are freed whenever they are empty, so an idle connection has none.
    input: BytesMut,
    output: BytesMut,
    needs_flush: bool,
    received_at: Instant,
    /// The last time at which the socket has taken bytes, or had none to take.
    written_at: Instant,
    heartbeat: Pin<Box<Sleep>>,
    idle_timeout: Duration,
}

impl Socket {
    pub(crate) fn new(stream: Connection, endpoint: Arc<Endpoint>, idle_timeout: Duration) -> Self {
        Self {
            stream,
            endpoint,
            input: BytesMut::new(),
            output: BytesMut::new(),
            needs_flush: false,
            received_at: Instant::now(),
            written_at: Instant::now(),
            heartbeat: Box::pin(sleep(HEARTBEAT_INTERVAL_MAX)),
            idle_timeout,
        }
    }

    pub(crate) fn next_event(&mut self) -> Option<Event> {
        self.endpoint.connection.lock().next_event(&mut self.input)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.endpoint.connection.lock().is_closed()
    }

    /// Returns the memory of the client's incomplete frames and messages, and of its sessions and links.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.input.len() + self.endpoint.connection.lock().buffered_bytes()
    }

    /// Returns the time since which the client has read nothing, if output is waiting for it.
    pub(crate) fn stalled_since(&self) -> Option<Instant> {
        (!self.output.is_empty()).then_some(self.written_at)
    }

    /// Waits until something was written or, with `may_read`, read. It is cancel safe.
    pub(crate) async fn exchange(&mut self, may_read: bool) -> io::Result<()> {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        if !may_read {
            self.received_at = Instant::now();
        }
        let is_congested = {
            let mut connection = self.endpoint.connection.lock();
            // The last frames wait for `close`.
            if connection.is_closed() {
                return Ok(());
            }
            if self.output.is_empty() {
                self.output = BytesMut::new();
                self.written_at = Instant::now();
                connection.write_output(&mut self.output);
            }
            connection.is_congested()
        };
        poll_fn(|context| {
            let has_written = (self.needs_flush || !self.output.is_empty())
                && self.poll_write(context)?.is_ready();
            if !self.output.is_empty() {
                self.schedule_stall_check();
            }
            let has_read = may_read && !is_congested && self.poll_read(context)?.is_ready();
            let is_due = self.heartbeat.as_mut().poll(context).is_ready();
            if is_due {
                self.keep_alive();
            }
            if has_written || has_read || is_due { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Makes [`Self::exchange`] return soon, so that its caller notices a client that has stopped reading.
    fn schedule_stall_check(&mut self) {
        let check_at = Instant::now() + STALL_CHECK_INTERVAL;
        if self.heartbeat.deadline() > check_at {
            self.heartbeat.as_mut().reset(check_at);
        }
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.needs_flush = true;
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
            self.written_at = Instant::now();
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.needs_flush = false;
        Poll::Ready(Ok(()))
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut storage = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut storage);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        self.input.extend_from_slice(buffer.filled());
        self.received_at = Instant::now();
        Poll::Ready(Ok(()))
    }

    /// Sends a heartbeat and schedules the next, or closes the connection of a client that has stalled.
    pub(crate) fn keep_alive(&mut self) {
        let mut connection = self.endpoint.connection.lock();
        let limit = self.idle_timeout;
        if self.received_at.min(self.written_at).elapsed() > limit {
            let text = format!(
                "the client has not sent or not read for {} s, which is the idle timeout; for a \
                 client that blocks during its jobs, raise the setting amqp_idle_timeout",
                limit.as_secs()
            );
            connection.close(Error::new(Condition::ResourceLimit, text));
        }
        let requested = connection.peer_idle_timeout();
        if requested.is_some() {
            connection.send_heartbeat();
        }
        let interval = requested.map_or(limit / 4, |requested| (requested / 2).min(limit / 4));
        let interval = interval.clamp(HEARTBEAT_INTERVAL_MIN, HEARTBEAT_INTERVAL_MAX);
        self.heartbeat.as_mut().reset(Instant::now() + interval);
    }

    /// Writes the last frames. It reads until the client closes too, because a reset would discard them.
    pub(crate) async fn close(mut self) {
        let closing = async {
            self.endpoint.connection.lock().write_output(&mut self.output);
            while !self.output.is_empty() {
                self.stream.write_all_buf(&mut self.output).await?;
                self.endpoint.connection.lock().write_output(&mut self.output);
            }
            self.stream.shutdown().await?;
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        };
        let _unread = timeout(CLOSE_TIMEOUT, closing).await;
    }
}

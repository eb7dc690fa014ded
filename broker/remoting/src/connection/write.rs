//! Writes the responses and notifications of a connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use raftmq_proto::remoting::Frame;
use raftmq_transport::Connection;
use tokio::io::{AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::sync::mpsc;

use crate::members;
use crate::session::Session;
use raftmq_core::admission::memory::{RequestPermit, ResponsePermit};
use raftmq_core::clients::QueuedNotification;

use super::read::REQUEST_OVERHEAD_BYTES;

/// The maximum number of responses that are written and flushed together.
const RESPONSE_BATCH_MAX: usize = 64;
/// The size in bytes up to which responses are copied into one buffer before they are written. It is
/// also the capacity that the buffer keeps.
pub(super) const WRITE_BUFFER_BYTES: usize = 16 << 10;
/// The timeout for a write that makes no progress. The responses of a client that has stopped
/// reading hold memory that other clients need.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A response with the memory reservation that it holds until it is written.
pub(super) struct PendingResponse {
    pub(super) frame: Frame,
    pub(super) permit: Arc<ResponsePermit>,
    /// The reservation of the request, which covers a response that is too small for `permit`.
    pub(super) request_permit: Option<RequestPermit>,
}

impl PendingResponse {
    /// Holds the reservation of the request until this response is written, so that the small
    /// responses that a client does not read count against a budget.
    pub(super) fn holding(self, request_permit: RequestPermit) -> Self {
        if request_permit.bytes() > 2 * REQUEST_OVERHEAD_BYTES {
            request_permit.clear();
            request_permit.add(REQUEST_OVERHEAD_BYTES);
        }
        Self { request_permit: Some(request_permit), ..self }
    }
}

/// Writes and flushes `responses`. `buffer` is scratch space, and is empty before and after a
/// successful call.
pub(super) async fn write_responses(
    writer: &mut (impl AsyncWrite + Unpin),
    buffer: &mut Vec<u8>,
    responses: impl Iterator<Item = PendingResponse>,
) -> io::Result<()> {
    for PendingResponse { frame, permit, request_permit: _held } in responses {
        let start = buffer.len();
        frame.encode_head(buffer);
        permit.resize_unless_small(buffer.len() - start + frame.body.len());
        if buffer.len() + frame.body.len() <= WRITE_BUFFER_BYTES {
            buffer.extend_from_slice(&frame.body);
        } else {
            write_buffer(writer, buffer, &frame.body).await?;
        }
    }
    write_buffer(writer, buffer, &[]).await?;
    tokio::time::timeout(WRITE_TIMEOUT, writer.flush()).await?
}

/// Writes `buffer` and then `body` with vectored writes, and clears `buffer`.
async fn write_buffer(
    writer: &mut (impl AsyncWrite + Unpin),
    buffer: &mut Vec<u8>,
    body: &[u8],
) -> io::Result<()> {
    let mut rest = Buf::chain(&buffer[..], body);
    while rest.has_remaining() {
        if tokio::time::timeout(WRITE_TIMEOUT, writer.write_buf(&mut rest)).await?? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    buffer.clear();
    buffer.shrink_to(WRITE_BUFFER_BYTES);
    Ok(())
}

impl Session {
    /// Writes responses and notifications until the response channel closes.
    pub(super) async fn write(
        &self,
        writer: &mut WriteHalf<Connection>,
        mut responses: mpsc::Receiver<PendingResponse>,
        mut notifications: mpsc::Receiver<QueuedNotification>,
    ) -> io::Result<()> {
        let mut batch = Vec::new();
        let mut buffer = Vec::new();
        loop {
            tokio::select! {
                count = responses.recv_many(&mut batch, RESPONSE_BATCH_MAX) => if count == 0 {
                    break;
                },
                Some((notification, permit)) = notifications.recv() => {
                    let frame = Box::pin(members::notification(self, notification, &permit)).await;
                    let Some(frame) = frame else { continue };
                    batch.push(PendingResponse { frame, permit, request_permit: None });
                }
            }
            // A task that was just woken runs before all others (tokio's LIFO slot). Yielding lets
            // other ready requests finish first, so that their responses share one write. It costs
            // a system call, so skip it if no request is in progress and only `read` has a sender.
            if batch.len() < RESPONSE_BATCH_MAX && responses.sender_strong_count() > 1 {
                tokio::task::yield_now().await;
                let queued = std::iter::from_fn(|| responses.try_recv().ok());
                batch.extend(queued.take(RESPONSE_BATCH_MAX - batch.len()));
            }
            write_responses(writer, &mut buffer, batch.drain(..)).await?;
        }
        // A node that is stopping may have ignored some requests. It skips the graceful shutdown, so
        // that the connection is reset.
        if self.service.stop().is_cancelled() { Ok(()) } else { writer.shutdown().await }
    }
}

//! Proves that a client has received a response, with an HTTP/2 PING (RFC 9113 §6.7).
//!
//! A client acknowledges a ping only after it has read all earlier frames of the connection. hyper
//! offers no way to send one, so the connection inserts the frame between hyper's own, and watches
//! for its acknowledgement. Only one ping is in flight, and it covers all earlier responses.
//!
//! Only a broken connection or stream counts as a loss. A missing acknowledgement alone does not.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::StreamExt;
use futures::task::AtomicWaker;
use http_body_util::{BodyStream, StreamBody};
use hyper::Response;
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tonic::body::Body;

use crate::hold_data_until_sent;

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PING_FRAME: [u8; 17] = *b"\0\0\x08\x06\0\0\0\0\0received";
/// The maximum number of responses that wait for the next ping. Further ones stay unconfirmed.
const WAITING_MAX: usize = 1024;
/// The maximum number of tracked streams without response data. Resetting another one counts as a loss.
const SILENT_STREAMS_MAX: usize = 1024;
/// The time after which any further input replaces a ping's acknowledgement, because the connection works.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time for which the only response of a connection delays its trailers.
const TRAILERS_DELAY_MAX: Duration = Duration::from_millis(250);

type Callback = Box<dyn FnOnce() + Send + Sync>;

/// The callbacks of the responses that a connection has written since its last ping.
#[derive(Default)]
pub(crate) struct WrittenResponses {
    callbacks: Mutex<Vec<Callback>>,
    connection_task: AtomicWaker,
}

/// Reports that the client has received a response. Attach it to the response with
/// [`confirm_arrival`], which drops it once the data is written.
pub struct ArrivalWatch {
    written: Arc<WrittenResponses>,
    /// Whether the connection has no other stream, so that the peer may close it when the response ends.
    is_only_stream: bool,
    callback: Mutex<Option<Callback>>,
}

/// Moves the `Arc<ArrivalWatch>` extension of `response`, if present, into its body.
///
/// If the response is the only stream of its connection, its trailers wait for the confirmation. nginx
/// opens a connection for each request, and stops reading at the trailers.
pub fn confirm_arrival(mut response: Response<Body>) -> Response<Body> {
    let Some(watch) = response.extensions_mut().remove::<Arc<ArrivalWatch>>() else {
        return response;
    };
    response.map(|body| {
        let frames =
            futures::stream::unfold(Some((BodyStream::new(body), watch)), |open| async move {
                let (mut frames, watch) = open?;
                let frame = frames.next().await?;
                if !frame.as_ref().is_ok_and(|frame| frame.is_trailers()) {
                    let guard = watch.clone();
                    let frame =
                        frame.map(|frame| frame.map_data(|data| hold_data_until_sent(data, guard)));
                    return Some((frame, Some((frames, watch))));
                }
                let arrival = if watch.is_only_stream { watch.subscribe() } else { None };
                drop((frames, watch));
                if let Some(arrival) = arrival {
                    let _unconfirmed = timeout(TRAILERS_DELAY_MAX, arrival).await;
                }
                Some((frame, None))
            });
        Body::new(StreamBody::new(frames))
    })
}

impl ArrivalWatch {
    pub(crate) fn new(written: Arc<WrittenResponses>, is_only_stream: bool) -> Self {
        Self { written, is_only_stream, callback: Mutex::default() }
    }

    /// Returns a channel that closes when the callback has run or is discarded, if there is a callback.
    fn subscribe(&self) -> Option<oneshot::Receiver<()>> {
        let callback = self.callback.lock().take()?;
        let (sender, arrival) = oneshot::channel();
        self.on_arrival(move || {
            callback();
            drop(sender);
        });
        Some(arrival)
    }

    /// Makes the connection run `callback` when the client has received the response. It never runs
    /// if the connection closes first, or if the client meanwhile cancels a request that had response data.
    pub fn on_arrival(&self, callback: impl FnOnce() + Send + Sync + 'static) {
        *self.callback.lock() = Some(Box::new(callback));
    }
}

impl Drop for ArrivalWatch {
    fn drop(&mut self) {
        let Some(callback) = self.callback.get_mut().take() else { return };
        let mut callbacks = self.written.callbacks.lock();
        if callbacks.len() < WAITING_MAX {
            callbacks.push(callback);
        }
        drop(callbacks);
        self.written.connection_task.wake();
    }
}

/// Finds the frames in one direction of a connection.
#[derive(Default)]
struct FrameScanner {
    /// The header of the current frame, followed by its payload if it is a ping.
    head: [u8; PING_FRAME.len()],
    head_bytes: usize,
    /// The number of bytes before the next frame, once `head` is complete.
    skipped_bytes: usize,
}

impl FrameScanner {
    /// Calls `visit` with the type, the flags, the stream ID and any ping payload of each frame in `bytes`.
    fn scan(&mut self, mut bytes: &[u8], mut visit: impl FnMut(u8, u8, u32, &[u8])) {
        loop {
            let skipped = self.skipped_bytes.min(bytes.len());
            self.skipped_bytes -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else { return };
            bytes = rest;
            self.head[self.head_bytes] = *byte;
            self.head_bytes += 1;
            let [high, middle, low, kind, flags, a, b, c, d, ..] = self.head;
            let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
            let kept_bytes =
                if kind == PING { payload_bytes.min(self.head.len() - HEADER_BYTES) } else { 0 };
            if self.head_bytes == HEADER_BYTES + kept_bytes {
                visit(
                    kind,
                    flags,
                    u32::from_be_bytes([a, b, c, d]),
                    &self.head[HEADER_BYTES..self.head_bytes],
                );
                self.head_bytes = 0;
                self.skipped_bytes = payload_bytes - kept_bytes;
            }
        }
    }

    /// Returns whether another frame may be inserted here. A header block must be contiguous.
    fn is_at_boundary(&self) -> bool {
        let [_, _, _, kind, flags, ..] = self.head;
        let is_in_header_block = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
        self.head_bytes == 0 && self.skipped_bytes == 0 && !is_in_header_block
    }
}

/// The ping state of one HTTP/2 connection.
pub(crate) struct Pinger {
    written: Arc<WrittenResponses>,
    /// The callbacks that the ping in flight covers, if there is one.
    covered: Option<Vec<Callback>>,
    sent_at: Instant,
    /// The open streams for which no response data has been written, such as waiting long polls.
    silent_streams: BTreeSet<u32>,
    /// The part of the ping that the socket has not taken yet.
    unwritten: &'static [u8],
    inbound: FrameScanner,
    outbound: FrameScanner,
}

impl Pinger {
    pub(crate) fn new(written: Arc<WrittenResponses>) -> Self {
        let inbound = FrameScanner { skipped_bytes: PREFACE_BYTES, ..FrameScanner::default() };
        Self {
            written,
            covered: None,
            sent_at: Instant::now(),
            silent_streams: BTreeSet::new(),
            unwritten: &[],
            inbound,
            outbound: FrameScanner::default(),
        }
    }

    pub(crate) fn record_read(&mut self, bytes: &[u8]) {
        let mut has_arrived =
            self.covered.is_some() && !bytes.is_empty() && self.sent_at.elapsed() >= ACK_TIMEOUT;
        self.inbound.scan(bytes, |kind, flags, stream_id, payload| match kind {
            PING if flags & ACK != 0 && payload == &PING_FRAME[HEADER_BYTES..] => {
                has_arrived = true
            }
            HEADERS if self.silent_streams.len() < SILENT_STREAMS_MAX => {
                self.silent_streams.insert(stream_id);
            }
            // The client discards the response of a cancelled request, which may be any of these.
            RST_STREAM if !self.silent_streams.remove(&stream_id) => {
                self.covered.iter_mut().for_each(Vec::clear);
                self.written.callbacks.lock().clear();
            }
            _ => (),
        });
        if has_arrived {
            self.covered.take().into_iter().flatten().for_each(|callback| callback());
        }
    }

    pub(crate) fn record_written(&mut self, bytes: &[u8]) {
        self.outbound.scan(bytes, |kind, flags, stream_id, _| {
            if matches!(kind, DATA | RST_STREAM) || kind == HEADERS && flags & END_STREAM != 0 {
                self.silent_streams.remove(&stream_id);
            }
        });
    }

    /// Starts a ping if a response waits for one. The server must have written all its buffered frames.
    pub(crate) fn start_if_needed(&mut self, context: &Context<'_>) {
        if self.covered.is_some() || !self.unwritten.is_empty() || !self.outbound.is_at_boundary() {
            return;
        }
        self.written.connection_task.register(context.waker());
        let callbacks = std::mem::take(&mut *self.written.callbacks.lock());
        if !callbacks.is_empty() {
            self.covered = Some(callbacks);
            self.sent_at = Instant::now();
            self.unwritten = &PING_FRAME;
        }
    }

    /// Writes the rest of a ping, which must precede any other write.
    pub(crate) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        mut socket: Pin<&mut (impl AsyncWrite + ?Sized)>,
    ) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            match ready!(socket.as_mut().poll_write(context, self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unwritten = &self.unwritten[count..],
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::task::Waker;

    use futures::FutureExt;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 0], payload].concat()
    }

    fn connect() -> Pinger {
        let mut pinger = Pinger::new(Arc::default());
        pinger.record_read(&[b'P'; PREFACE_BYTES]);
        pinger
    }

    fn respond(pinger: &Pinger) -> mpsc::Receiver<()> {
        let (sender, arrival) = mpsc::channel();
        ArrivalWatch::new(pinger.written.clone(), false)
            .on_arrival(move || sender.send(()).unwrap());
        arrival
    }

    /// Returns whether a flush writes a ping.
    fn flush(pinger: &mut Pinger) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        let mut socket = Vec::new();
        pinger.start_if_needed(context);
        assert!(pinger.poll_write(context, Pin::new(&mut socket)).is_ready());
        socket == PING_FRAME
    }

    #[test]
    fn only_the_acknowledgement_of_a_later_ping_confirms_a_response() {
        let mut pinger = connect();
        let pong = frame(PING, ACK, b"received");
        let first = respond(&pinger);
        assert!(flush(&mut pinger));
        let second = respond(&pinger);
        assert!(!flush(&mut pinger));
        pinger.record_read(
            &[frame(0, 0, &pong), frame(PING, ACK, b"keepaliv"), frame(PING, ACK, &[0; 20])]
                .concat(),
        );
        assert!(first.try_recv().is_err());
        pong.chunks(1).for_each(|byte| pinger.record_read(byte));
        assert!(first.try_recv().is_ok() && second.try_recv().is_err());

        assert!(flush(&mut pinger));
        pinger.record_read(&[frame(RST_STREAM, 0, &[0; 4]), pong].concat());
        assert_eq!(second.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }

    #[test]
    fn cancelled_long_poll_does_not_discard_other_responses() {
        let mut pinger = connect();
        pinger.record_read(&frame(HEADERS, END_HEADERS, b"a"));
        let arrival = respond(&pinger);
        assert!(flush(&mut pinger));
        pinger
            .record_read(&[frame(RST_STREAM, 0, &[0; 4]), frame(PING, ACK, b"received")].concat());
        assert!(arrival.try_recv().is_ok());
    }

    #[test]
    fn working_connection_confirms_a_response_without_an_acknowledgement() {
        let mut pinger = connect();
        let arrival = respond(&pinger);
        assert!(flush(&mut pinger));
        pinger.sent_at -= ACK_TIMEOUT;
        pinger.record_read(&frame(DATA, 0, b"heartbeat"));
        assert!(arrival.try_recv().is_ok());
    }

    #[tokio::test]
    async fn trailers_of_the_only_stream_wait_for_the_confirmation() {
        for is_only_stream in [false, true] {
            let mut pinger = connect();
            let watch = ArrivalWatch::new(pinger.written.clone(), is_only_stream);
            watch.on_arrival(|| ());
            let trailers = hyper::body::Frame::<bytes::Bytes>::trailers(Default::default());
            let frames = futures::stream::iter([Ok::<_, tonic::Status>(trailers)]);
            let mut response = Response::new(Body::new(StreamBody::new(frames)));
            response.extensions_mut().insert(Arc::new(watch));
            let mut frames = BodyStream::new(confirm_arrival(response).into_body());
            assert_eq!(frames.next().now_or_never().is_none(), is_only_stream);
            assert!(flush(&mut pinger));
            pinger.record_read(&frame(PING, ACK, b"received"));
            assert!(frames.next().now_or_never().is_some());
        }
    }

    #[test]
    fn ping_splits_neither_a_frame_nor_a_header_block() {
        let mut pinger = connect();
        let _arrival = respond(&pinger);
        let block = [frame(HEADERS, 0, b"abc"), frame(CONTINUATION, END_HEADERS, b"d")].concat();
        for (index, byte) in block.iter().enumerate() {
            pinger.record_written(&[*byte]);
            assert_eq!(flush(&mut pinger), index + 1 == block.len());
        }
    }
}

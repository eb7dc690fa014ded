//! The framed protocol, on which nodes exchange appends, heartbeats and forwarded client requests.
//!
//! The connecting node sends the [preamble](Purpose::preamble) and a [`Hello`], and the accepting
//! node responds with a [`HelloResponse`]. Both then send frames. All integers are little-endian.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | length of the message, or `0xffffffff` for a keepalive, which ends with its header |
//! | 4 | length of the payload |
//! | 4 | CRC-32C of the message |
//! | 4 | CRC-32C of the preceding 12 bytes |
//! | … | a protobuf message, whose type follows from the connection's [`Purpose`] |
//! | … | the payload: log entries, which contain their own checksums |
//!
//! The checksums are needed because the TCP checksum misses some corruption; see
//! [`crate::checksum`]. A corrupt frame fails the connection.
//!
//! [`Hello`]: crate::raftmq::Hello
//! [`HelloResponse`]: crate::raftmq::HelloResponse

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, Sleep};

/// The size of the preamble with which a connection starts.
pub const PREAMBLE_BYTES: usize = 8;
/// The frame size limit of a new connection, whose peer has not been checked yet.
const INITIAL_FRAME_BYTES_MAX: usize = 4 << 10;
const HEADER_BYTES: usize = 16;
/// The message length that marks a keepalive.
const KEEPALIVE: u32 = u32::MAX;

/// The size of the read buffer, unless a frame is larger.
const READ_BYTES: usize = 128 << 10;
/// The free space below which the read buffer is replaced.
const READ_BYTES_MIN: usize = 1 << 10;
/// The most memory that is allocated for a frame on the strength of its header. It holds a typical
/// append. Beyond it, the buffer doubles as the data arrives.
const PREALLOCATED_BYTES_MAX: usize = 2 << 20;
/// The size up to which data is copied into the shared write buffer instead of being written from
/// its own.
const COPIED_BYTES_MAX: usize = 16 << 10;
/// The unwritten bytes at which a sender stops queueing frames.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// The maximum number of buffers in one vectored write.
const WRITE_BUFFERS_MAX: usize = 64;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The time without received data after which the peer is considered dead.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of keepalive intervals for which a peer may leave all data unread.
const STALLED_INTERVALS_MAX: u32 = 30;

/// The traffic that a connection carries. Each kind has its own connection, so that it never queues
/// behind another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Pipelined `AppendRequest`s with their entries, and an `AppendResponse` for each.
    Append = 1,
    /// `Heartbeat`s and `HeartbeatResponse`s.
    Heartbeat = 2,
    /// Forwarded requests that are small, frequent, and have a small response.
    ForwardSmall = 3,
    /// Forwarded requests that are small, but may wait long or have a large response.
    ForwardGeneral = 4,
    /// Forwarded requests that are large.
    ForwardLarge = 5,
    /// Requests of a node itself to a member of its broker group.
    Member = 6,
    /// Requests of a node itself to another broker group. Every node of the cluster may open
    /// such a connection, so the receiver evicts it first at its connection limit.
    OtherBrokerGroup = 7,
}

impl Purpose {
    /// Returns whether the requests come from a node itself rather than from its clients.
    pub fn is_from_node(self) -> bool {
        matches!(self, Self::Member | Self::OtherBrokerGroup)
    }

    /// Returns the first bytes of a connection: a magic number, the protocol version, the purpose
    /// and its complement. The listener detects the protocol by the first byte.
    pub fn preamble(self) -> [u8; PREAMBLE_BYTES] {
        [0xff, b'R', b'M', b'Q', b'F', 2, self as u8, !(self as u8)]
    }

    /// Returns the purpose that `preamble` announces, or `None` if it is invalid.
    pub fn from_preamble(preamble: [u8; PREAMBLE_BYTES]) -> Option<Self> {
        let all = [
            Self::Append,
            Self::Heartbeat,
            Self::ForwardSmall,
            Self::ForwardGeneral,
            Self::ForwardLarge,
            Self::Member,
            Self::OtherBrokerGroup,
        ];
        all.into_iter().find(|purpose| purpose.preamble() == preamble)
    }
}

/// Splits received bytes into frames.
pub struct Decoder {
    input: BytesMut,
    frame_bytes_max: usize,
    /// The size of the incomplete frame in `input`, once its header is verified.
    incomplete_bytes: Option<usize>,
}

impl Decoder {
    /// Creates a decoder for frames whose message and payload total at most `frame_bytes_max`.
    pub fn new(frame_bytes_max: usize) -> Self {
        Self { input: BytesMut::new(), frame_bytes_max, incomplete_bytes: None }
    }

    /// Returns the buffer to which received bytes must be appended. It has spare capacity, provided
    /// that the last call of [`Self::next_frame`] returned `None`.
    pub fn buffer(&mut self) -> &mut BytesMut {
        let received = self.input.len();
        let missing = self.incomplete_bytes.map_or(READ_BYTES_MIN, |bytes| bytes - received);
        if self.input.capacity() - received < missing.min(READ_BYTES_MIN) {
            // `BytesMut::reserve` would keep the allocation of the largest frame ever received.
            let frame_bytes = self.incomplete_bytes.unwrap_or(0);
            let capacity = frame_bytes
                .min(PREALLOCATED_BYTES_MAX.max(2 * received))
                .max(READ_BYTES.min(HEADER_BYTES + self.frame_bytes_max));
            let mut input = BytesMut::with_capacity(capacity);
            input.extend_from_slice(&self.input);
            self.input = input;
        }
        &mut self.input
    }

    /// Returns the message and the payload of the next frame, or `None` if it is incomplete. Both
    /// share the read buffer. Keepalives are skipped.
    ///
    /// # Errors
    /// Returns an error if the frame is corrupt, too large, or has another type of message.
    pub fn next_frame<M: Message + Default>(&mut self) -> io::Result<Option<(M, Bytes)>> {
        self.incomplete_bytes = None;
        while let Some(mut header) = self.input.get(..HEADER_BYTES) {
            let covered = &header[..HEADER_BYTES - 4];
            let [message_bytes, payload_bytes, message_crc, header_crc] =
                [(); 4].map(|()| header.get_u32_le());
            verify(covered, header_crc)?;
            if message_bytes == KEEPALIVE {
                self.input.advance(HEADER_BYTES);
                continue;
            }
            let message_bytes = message_bytes as usize;
            let payload_bytes = payload_bytes as usize;
            let bytes = message_bytes.saturating_add(payload_bytes);
            let max = self.frame_bytes_max;
            if bytes > max {
                return Err(invalid(format!("a frame has {bytes} bytes, but the limit is {max}")));
            }
            if self.input.len() < HEADER_BYTES + bytes {
                self.incomplete_bytes = Some(HEADER_BYTES + bytes);
                break;
            }
            self.input.advance(HEADER_BYTES);
            let mut payload = self.input.split_to(bytes).freeze();
            let message = payload.split_to(message_bytes);
            verify(&message, message_crc)?;
            let message = M::decode(message).map_err(|error| invalid(error.to_string()))?;
            return Ok(Some((message, payload)));
        }
        Ok(None)
    }
}

fn verify(bytes: &[u8], expected: u32) -> io::Result<()> {
    let actual = crc32c::crc32c(bytes);
    if actual == expected {
        return Ok(());
    }
    Err(invalid(format!("a frame is corrupt: its checksum is {actual:08x}, not {expected:08x}")))
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Encodes a frame without a payload.
pub fn encode(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    put_message(&mut frame, message, 0);
    frame.freeze()
}

/// Appends the header and the message of a frame to `buffer`.
fn put_message(buffer: &mut BytesMut, message: &impl Message, payload_bytes: usize) {
    let start = buffer.len();
    buffer.put_bytes(0, HEADER_BYTES);
    message.encode(buffer).expect("the buffer grows as needed");
    let (head, message) = buffer[start..].split_at_mut(HEADER_BYTES);
    let fields = [message.len() as u32, payload_bytes as u32, crc32c::crc32c(message)];
    head.copy_from_slice(&header(fields));
}

fn header(fields: [u32; 3]) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let (covered, checksum) = header.split_at_mut(HEADER_BYTES - 4);
    covered.copy_from_slice(fields.map(u32::to_le_bytes).as_flattened());
    checksum.copy_from_slice(&crc32c::crc32c(covered).to_le_bytes());
    header
}

/// The frames that wait to be written. Frames that are queued together leave in one write.
#[derive(Default)]
pub struct SendQueue {
    /// Large pieces, and the small ones that were queued before them.
    buffers: VecDeque<Bytes>,
    /// The total size of `buffers`.
    buffers_bytes: usize,
    /// The small pieces that follow `buffers`.
    tail: BytesMut,
}

impl SendQueue {
    /// Queues a frame without a payload.
    pub fn push(&mut self, message: &impl Message) {
        self.push_with_payload(message, &[]);
    }

    /// Queues a frame whose payload is the concatenation of `payload`. The frame's checksums do not
    /// cover the payload, and its large pieces are not copied.
    pub fn push_with_payload(&mut self, message: &impl Message, payload: &[Bytes]) {
        let payload_bytes = payload.iter().map(Bytes::len).sum();
        let message_bytes = message.encoded_len();
        if message_bytes <= COPIED_BYTES_MAX {
            put_message(&mut self.tail, message, payload_bytes);
        } else {
            let mut buffer = BytesMut::with_capacity(HEADER_BYTES + message_bytes);
            put_message(&mut buffer, message, payload_bytes);
            self.push_buffer(buffer.freeze());
        }
        for piece in payload {
            if piece.len() <= COPIED_BYTES_MAX {
                self.tail.extend_from_slice(piece);
            } else {
                self.push_buffer(piece.clone());
            }
        }
    }

    /// Returns whether the sender must wait for a write before it queues more frames.
    pub fn is_full(&self) -> bool {
        self.bytes() >= QUEUED_BYTES_MAX
    }

    fn bytes(&self) -> usize {
        self.buffers_bytes + self.tail.len()
    }

    fn push_buffer(&mut self, buffer: Bytes) {
        self.buffers_bytes = self.bytes() + buffer.len();
        if !self.tail.is_empty() {
            self.buffers.push_back(self.tail.split().freeze());
        }
        self.buffers.push_back(buffer);
    }

    /// Makes one write, and removes the written bytes. The queue must not be empty.
    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        io: Pin<&mut dyn ByteStream>,
    ) -> Poll<io::Result<()>> {
        let mut written = if self.buffers.is_empty() {
            ready!(io.poll_write(context, &self.tail))?
        } else {
            let pieces = self.buffers.iter().map(|buffer| &buffer[..]).chain([&self.tail[..]]);
            let slices: Vec<_> = pieces.take(WRITE_BUFFERS_MAX).map(IoSlice::new).collect();
            ready!(io.poll_write_vectored(context, &slices))?
        };
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        while written > 0
            && let Some(first) = self.buffers.front_mut()
        {
            let bytes = written.min(first.len());
            first.advance(bytes);
            written -= bytes;
            self.buffers_bytes -= bytes;
            if first.is_empty() {
                self.buffers.pop_front();
            }
        }
        self.tail.advance(written);
        Poll::Ready(Ok(()))
    }
}

/// A connection that a [`FramedStream`] can use.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> ByteStream for T {}

/// A timeout that is cheap to restart, because its timer is reset only when it expires.
pub struct IdleTimeout {
    timeout: Duration,
    started: Instant,
    timer: Pin<Box<Sleep>>,
}

impl IdleTimeout {
    /// Starts a timeout whose timer belongs to the current runtime.
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, started: Instant::now(), timer: Box::pin(tokio::time::sleep(timeout)) }
    }

    /// Starts the timeout again from the current time.
    pub fn restart(&mut self) {
        self.started = Instant::now();
    }

    /// Returns `Poll::Ready` once the timeout has passed since the last start.
    pub fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(context));
            let deadline = self.started + self.timeout;
            if Instant::now() >= deadline {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(deadline);
        }
    }
}

/// A connection that sends and receives frames, and detects a dead peer.
///
/// The stream has no task. Its owner must call [`Self::write`] every time it is polled, which also
/// sends the keepalives. Its timers are reset only when they expire, never for a frame. After
/// an error, the stream must be dropped.
pub struct FramedStream {
    io: Box<dyn ByteStream>,
    decoder: Decoder,
    silence: IdleTimeout,
    queue: SendQueue,
    /// Whether `io` may have buffered written bytes, as TLS does.
    needs_flush: bool,
    keepalive_timer: Pin<Box<Sleep>>,
    /// The keepalive intervals that have ended since the last successful write.
    stalled_intervals: u32,
}

impl FramedStream {
    /// Wraps a connection whose preamble has been sent or read. It accepts frames of up to 4 KiB
    /// until [`Self::set_frame_bytes_max`] is called. Its timers belong to the current runtime.
    pub fn new(io: impl ByteStream + 'static) -> Self {
        Self {
            io: Box::new(io),
            decoder: Decoder::new(INITIAL_FRAME_BYTES_MAX),
            silence: IdleTimeout::new(SILENCE_TIMEOUT),
            queue: SendQueue::default(),
            needs_flush: false,
            keepalive_timer: Box::pin(tokio::time::sleep(KEEPALIVE_INTERVAL)),
            stalled_intervals: 0,
        }
    }

    /// Sets the size limit of received frames.
    pub fn set_frame_bytes_max(&mut self, bytes: usize) {
        self.decoder.frame_bytes_max = bytes;
    }

    /// Returns the queue of frames that the next write sends.
    pub fn queue(&mut self) -> &mut SendQueue {
        &mut self.queue
    }

    /// Writes as much of the queue as the connection accepts. The task is woken when it must call
    /// this again.
    ///
    /// # Errors
    /// Returns an error if the connection is broken, or the peer has read nothing for a minute.
    pub fn write(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.poll_flush(context) {
            Poll::Ready(flushed) => flushed,
            Poll::Pending => Ok(()),
        }
    }

    /// Like [`Self::write`], but first calls `queue_next` for as long as the queue is not full and the
    /// function returns `true`.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub fn write_from(
        &mut self,
        context: &mut Context<'_>,
        mut queue_next: impl FnMut(&mut SendQueue, &mut Context<'_>) -> bool,
    ) -> io::Result<()> {
        loop {
            if self.queue.is_full() {
                self.write(context)?;
                if self.queue.is_full() {
                    return Ok(());
                }
            }
            if !queue_next(&mut self.queue, context) {
                return self.write(context);
            }
        }
    }

    /// Waits until the whole queue is written.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_flush(context)).await
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.keepalive_timer.as_mut().poll(context).is_ready() {
            self.keepalive_timer.as_mut().reset(Instant::now() + KEEPALIVE_INTERVAL);
            self.stalled_intervals += 1;
            if self.stalled_intervals > STALLED_INTERVALS_MAX {
                let waited = KEEPALIVE_INTERVAL * STALLED_INTERVALS_MAX;
                return Poll::Ready(Err(timed_out("read", waited)));
            }
            if self.queue.bytes() == 0 {
                self.queue.tail.extend_from_slice(&header([KEEPALIVE, 0, 0]));
            }
        }
        while self.queue.bytes() > 0 {
            ready!(self.queue.poll_write(context, Pin::new(&mut *self.io)))?;
            self.needs_flush = true;
            self.stalled_intervals = 0;
        }
        if self.needs_flush {
            ready!(Pin::new(&mut *self.io).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Polls for the message and the payload of the next frame.
    ///
    /// # Errors
    /// Returns an error if the connection is closed or broken, a frame is invalid, or the peer has
    /// sent nothing, not even a keepalive, for 5 s.
    pub fn poll_receive<M: Message + Default>(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(M, Bytes)>> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Poll::Ready(Ok(frame));
            }
            // After a read that does not fill the buffer, tokio makes no system call for the next
            // one until the socket is readable again.
            let read = pin!(self.io.read_buf(self.decoder.buffer())).poll(context)?;
            match read {
                Poll::Ready(0) => {
                    let text = "the peer closed the connection";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, text)));
                }
                Poll::Ready(_) => self.silence.restart(),
                Poll::Pending => break,
            }
        }
        self.silence.poll_expired(context).map(|()| Err(timed_out("sent", SILENCE_TIMEOUT)))
    }

    /// Writes the queue while it waits for the next frame. This is cancel safe.
    ///
    /// # Errors
    /// See [`Self::write`] and [`Self::poll_receive`].
    pub async fn receive<M: Message + Default>(&mut self) -> io::Result<(M, Bytes)> {
        poll_fn(|context| {
            self.write(context)?;
            self.poll_receive(context)
        })
        .await
    }
}

fn timed_out(verb: &str, waited: Duration) -> io::Error {
    let text = format!("the peer has {verb} nothing for {} s", waited.as_secs());
    io::Error::new(io::ErrorKind::TimedOut, text)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;
    use crate::raftmq::{ForwardedResponse, HelloResponse};

    fn message(bytes: usize) -> ForwardedResponse {
        ForwardedResponse { part: vec![7; bytes].into(), ..Default::default() }
    }

    fn decode(frame: &[u8], max: usize) -> io::Result<Option<(ForwardedResponse, Bytes)>> {
        let mut decoder = Decoder::new(max);
        decoder.buffer().extend_from_slice(frame);
        decoder.next_frame()
    }

    #[tokio::test(start_paused = true)]
    async fn frames_of_all_sizes_survive_partial_reads_and_writes() {
        let sizes = [0, 1, COPIED_BYTES_MAX + 1, 100, READ_BYTES, 3 * PREALLOCATED_BYTES_MAX, 0];
        let (near, far) = duplex(4099);
        let mut sender = FramedStream::new(near);
        let mut receiver = FramedStream::new(far);
        receiver.set_frame_bytes_max(8 * PREALLOCATED_BYTES_MAX);
        let payload = |bytes| [Bytes::from_static(b"first"), Bytes::from(vec![9; bytes])];
        for bytes in sizes {
            sender.queue().push_with_payload(&message(bytes), &payload(bytes));
        }
        let (flushed, ()) = tokio::join!(sender.flush(), async {
            for bytes in sizes {
                let (received, pieces) = receiver.receive::<ForwardedResponse>().await.unwrap();
                assert!(
                    received == message(bytes) && pieces == payload(bytes).concat::<u8>(),
                    "{bytes}"
                );
            }
        });
        flushed.unwrap();
    }

    #[test]
    fn small_frames_share_a_buffer_and_large_payloads_are_not_copied() {
        let mut queue = SendQueue::default();
        for _ in 0..10 {
            queue.push_with_payload(&message(10), &[Bytes::from_static(b"entry")]);
        }
        assert!(queue.buffers.is_empty());
        let large = Bytes::from(vec![0; COPIED_BYTES_MAX + 1]);
        queue.push_with_payload(&message(10), std::slice::from_ref(&large));
        assert_eq!((queue.buffers.len(), queue.buffers[1].as_ptr()), (2, large.as_ptr()));
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let frame = encode(&message(20));
        assert_eq!(decode(&frame, 100).unwrap(), Some((message(20), Bytes::new())));
        for bit in 0..frame.len() * 8 {
            let mut corrupt = frame.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupt, 1 << 30).is_err(), "bit {bit}");
        }
        for bit in 0..PREAMBLE_BYTES * 8 {
            let mut corrupt = Purpose::Append.preamble();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Purpose::from_preamble(corrupt), None, "bit {bit}");
        }
    }

    #[test]
    fn declared_length_is_limited_and_not_allocated() {
        let huge = header([0, 1 << 29, 0]);
        assert!(decode(&huge, INITIAL_FRAME_BYTES_MAX).is_err());
        let mut decoder = Decoder::new(1 << 30);
        decoder.buffer().extend_from_slice(&huge);
        for _ in 0..2 * READ_BYTES / READ_BYTES_MIN {
            assert!(decoder.next_frame::<HelloResponse>().unwrap().is_none());
            decoder.buffer().put_bytes(0, READ_BYTES_MIN);
        }
        assert!(decoder.input.capacity() <= PREALLOCATED_BYTES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_stays_open_until_the_peer_freezes() {
        let (near, far) = duplex(1 << 20);
        let mut near = FramedStream::new(near);
        let mut far = FramedStream::new(far);
        tokio::select! {
            _ = near.receive::<HelloResponse>() => panic!("the near end stopped waiting"),
            _ = far.receive::<HelloResponse>() => panic!("the far end stopped waiting"),
            () = tokio::time::sleep(100 * SILENCE_TIMEOUT) => (),
        }
        let error = near.receive::<HelloResponse>().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_stops_reading_fails_the_connection() {
        let (near, mut far) = duplex(64);
        let mut near = FramedStream::new(near);
        near.queue().push(&message(100));
        let keepalives = async {
            while far.write_all(&header([KEEPALIVE, 0, 0])).await.is_ok() {
                tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            }
        };
        tokio::select! {
            received = near.receive::<HelloResponse>() => {
                assert!(received.unwrap_err().to_string().contains("read nothing"));
            }
            () = keepalives => panic!("the connection closed"),
        }
    }
}

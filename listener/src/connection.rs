//! A connection that has said what it wants.
//!
//! Invariant: a reader sees every byte the client sent, the preface included, although the
//! handshake has read it before.

use std::io;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::Context;
use std::task::Poll;

use bytes::Buf;
use bytes::Bytes;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::io::ReadBuf;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::checked::Checked;
use crate::connect::Stream;
use crate::handshake::Opened;
use crate::metrics::OpenGuard;
use crate::places::Caller;
use crate::places::ConnectionSlot;
use crate::tls;

/// What every HTTP/2 client sends first (RFC 9113, section 3.4).
pub(crate) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// One client, over plaintext or TLS. Closing it makes room for another one.
pub struct Connection {
    // Closed before the place is free.
    transport: Transport,
    /// What was read of it, and the reader has not been given.
    read: Bytes,
    local_address: SocketAddr,
    /// Whether [`Self::reset_unless_shut_down`] is in effect.
    resets: bool,
    place: ConnectionSlot,
    _open: OpenGuard,
}

/// What carries the bytes.
pub(crate) enum Transport {
    Plain(TcpStream),
    /// Of another node, which relays.
    Checked(Box<Checked<TcpStream>>),
    /// Boxed: rustls keeps more than a kilobyte of state inline.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Transport {
    /// As in the metrics.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Transport::Plain(_) => "plaintext",
            Transport::Checked(_) => "checked",
            Transport::Tls(_) => "tls",
        }
    }

    /// The socket, unless it leads to another node.
    fn of_client(&self) -> Option<&TcpStream> {
        match self {
            Transport::Plain(stream) => Some(stream),
            Transport::Checked(_) => None,
            Transport::Tls(stream) => Some(stream.get_ref().0),
        }
    }

    fn stream(&mut self) -> Pin<&mut dyn Stream> {
        match self {
            Transport::Plain(stream) => Pin::new(stream),
            Transport::Checked(stream) => Pin::new(stream),
            Transport::Tls(stream) => Pin::new(stream),
        }
    }
}

impl Connection {
    pub(crate) fn new(
        opened: Opened,
        local_address: SocketAddr,
        mut place: ConnectionSlot,
        open: OpenGuard,
    ) -> Self {
        let Opened { transport, role, read, .. } = opened;
        let certified = match &transport {
            Transport::Tls(stream) => Some(tls::role(stream.get_ref().1.peer_certificates())),
            Transport::Plain(_) | Transport::Checked(_) => None,
        };
        place.note_handshake(role, certified);
        Self { transport, read, local_address, resets: false, place, _open: open }
    }

    /// This side.
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// The other side.
    pub fn caller(&self) -> &Caller {
        self.place.caller()
    }

    /// From now on the connection ends with a reset when it is dropped or this process dies, unless it was shut down.
    pub fn reset_unless_shut_down(&mut self) {
        self.resets = self.transport.of_client().is_some_and(|tcp| tcp.set_zero_linger().is_ok());
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.place.caller().clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.place.check(cx)?;
        if !self.read.is_empty() {
            let len = self.read.len().min(buf.remaining());
            buf.put_slice(&self.read[..len]);
            self.read.advance(len);
            return Poll::Ready(Ok(()));
        }
        self.transport.stream().poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.place.check(cx)?;
        self.transport.stream().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.place.check(cx)?;
        self.transport.stream().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        match &self.transport {
            Transport::Plain(stream) => stream.is_write_vectored(),
            Transport::Checked(stream) => stream.is_write_vectored(),
            Transport::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.place.check(cx)?;
        self.transport.stream().poll_flush(cx)
    }

    #[allow(deprecated, reason = "only a time to linger blocks the thread, and this sets none")]
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(tcp) = self.transport.of_client().filter(|_| self.resets) {
            // A reset would discard what is not sent yet.
            tcp.set_linger(None)?;
        }
        self.transport.stream().poll_shutdown(cx)
    }
}

//! An accepted connection whose protocol has been detected.
//!
//! Reading from it yields every byte that the client sent, including the bytes that protocol
//! detection already consumed, such as the HTTP/2 preface.

use std::io;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use crate::connection_slots::{ConnectionInfo, ConnectionSlot};
use crate::handshake::{Negotiated, Protocol, Transport};
use crate::metrics::OpenGuard;
use crate::pings::Pinger;
use crate::role::role_from_chain;

/// An accepted plaintext or TLS connection. It occupies a slot, which counts against the port's
/// connection limit, until it is dropped.
pub struct Connection {
    // Declared first, so that the socket is closed before the slot is released.
    transport: Transport,
    /// Bytes that protocol detection consumed and that `poll_read` has not returned yet.
    prefix: Bytes,
    local_address: SocketAddr,
    /// Whether [`Self::reset_unless_shut_down`] is in effect.
    resets_on_drop: bool,
    /// The ping state, if the connection uses HTTP/2.
    pinger: Option<Box<Pinger>>,
    slot: ConnectionSlot,
    _open_guard: OpenGuard,
}

impl Connection {
    pub(crate) fn new(
        negotiated: Negotiated,
        local_address: SocketAddr,
        mut slot: ConnectionSlot,
        open_guard: OpenGuard,
    ) -> Self {
        let Negotiated { transport, protocol, role, prefix } = negotiated;
        let certified_role = match &transport {
            Transport::Tls(stream) => Some(role_from_chain(stream.get_ref().1.peer_certificates())),
            Transport::Plain(_) | Transport::Crc(_) => None,
        };
        slot.record_handshake(role, certified_role);
        let written = &slot.connection_info().streams().written;
        let pinger = matches!(protocol, Protocol::Http2)
            .then(|| Box::new(Pinger::new(written.get_or_init(Default::default).clone())));
        Self {
            pinger,
            transport,
            prefix,
            local_address,
            resets_on_drop: false,
            slot,
            _open_guard: open_guard,
        }
    }

    /// Waits until the server may write, which is after any ping that has been started.
    fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.slot.check(cx)?;
        match &mut self.pinger {
            Some(pinger) => pinger.poll_write(cx, self.transport.stream()),
            None => Poll::Ready(Ok(())),
        }
    }

    /// Records that the first `count` bytes of `bufs` were written.
    fn record_written(&mut self, bufs: &[IoSlice<'_>], mut count: usize) {
        let Some(pinger) = &mut self.pinger else { return };
        for buf in bufs {
            let len = buf.len().min(count);
            pinger.record_written(&buf[..len]);
            count -= len;
        }
    }

    /// Returns the local address of the connection.
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Returns the remote address and identity of the connection.
    pub fn connection_info(&self) -> &ConnectionInfo {
        self.slot.connection_info()
    }

    /// Makes the current runtime poll the socket, so that a task on that runtime is woken without a
    /// detour through the runtime that accepted the connection.
    ///
    /// # Errors
    /// Returns an error if no file descriptor is free or the connection is CRC-protected.
    pub fn move_to_current_runtime(&mut self) -> io::Result<()> {
        self.transport.move_to_current_runtime()
    }

    /// Sets `SO_LINGER` to zero, so that the client receives a TCP reset if the connection is
    /// dropped or the process dies before `poll_shutdown` is called. This has no effect on a
    /// CRC-protected connection from another node.
    pub fn reset_unless_shut_down(&mut self) {
        self.resets_on_drop =
            self.transport.client_socket().is_some_and(|tcp| tcp.set_zero_linger().is_ok());
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.slot.connection_info().clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.slot.check(cx)?;
        let start = buf.filled().len();
        if self.prefix.is_empty() {
            ready!(self.transport.stream().poll_read(cx, buf))?;
        } else {
            let len = self.prefix.len().min(buf.remaining());
            buf.put_slice(&self.prefix[..len]);
            self.prefix.advance(len);
        }
        if let Some(pinger) = &mut self.pinger {
            pinger.record_read(&buf.filled()[start..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writable(cx))?;
        let count = ready!(self.transport.stream().poll_write(cx, buf))?;
        self.record_written(&[IoSlice::new(buf)], count);
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writable(cx))?;
        let count = ready!(self.transport.stream().poll_write_vectored(cx, bufs))?;
        self.record_written(bufs, count);
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.transport {
            Transport::Plain(stream) => stream.is_write_vectored(),
            Transport::Crc(stream) => stream.is_write_vectored(),
            Transport::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(pinger) = &mut self.pinger {
            pinger.start_if_needed(cx);
        }
        ready!(self.poll_writable(cx))?;
        self.transport.stream().poll_flush(cx)
    }

    #[allow(deprecated, reason = "only a linger timeout blocks the thread, and this clears it")]
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.resets_on_drop
            && let Some(tcp) = self.transport.client_socket()
        {
            // Restore the normal close, because a reset would discard unsent data.
            tcp.set_linger(None)?;
        }
        self.transport.stream().poll_shutdown(cx)
    }
}

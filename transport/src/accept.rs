//! The accept loop, which turns a bound socket into a stream of connections and enforces the
//! connection limits.
//!
//! The loop never waits for a client, only for the operating system and for evicted connections to
//! close. It runs until [`Incoming`] is dropped.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tracing::{debug, warn};

use crate::connection::Connection;
use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::handshake::{Negotiated, Protocol, handshake};
use crate::handshake_error::HandshakeError;
use crate::limits::Limits;
use crate::metrics::{PortMetrics, RejectReason};
use crate::named_listener::NamedListener;
use crate::proxy;
use crate::role::Role;
use crate::tls;
use crate::tls::Certificates;

/// The number of connections that the kernel holds until they are accepted. A further client waits for a
/// second before it tries again.
const BACKLOG: i32 = 4096;

/// A bound port that does not accept connections yet.
pub struct Listener {
    tcp: TcpListener,
    tls: Option<Certificates>,
    role: Option<Role>,
    limits: Limits,
    slots: Arc<ConnectionSlots>,
    name: &'static str,
    remoting: Option<mpsc::Sender<Connection>>,
    amqp: Option<mpsc::Sender<Connection>>,
    framed: Option<mpsc::Sender<Connection>>,
    named: Option<Arc<NamedListener>>,
}

impl Listener {
    /// Binds `address` (`host:port`; port 0 selects a free port). If `tls` is `None`, only
    /// plaintext is accepted.
    ///
    /// # Errors
    /// Returns an error if the address is in use, is not local, or cannot be resolved.
    pub async fn bind(address: &str, tls: Option<Certificates>) -> io::Result<Self> {
        Self::new(TcpListener::bind(address).await?, tls)
    }

    /// Creates a port for connections from other nodes from a bound socket. The port uses this
    /// process's certificates and requires [`Role::Broker`]. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be made non-blocking or registered with the runtime.
    pub fn from_std(tcp: std::net::TcpListener) -> io::Result<Self> {
        tcp.set_nonblocking(true)?;
        Ok(Self::new(TcpListener::from_std(tcp)?, tls::process_certificates())?.role(Role::Broker))
    }

    fn new(tcp: TcpListener, tls: Option<Certificates>) -> io::Result<Self> {
        socket2::SockRef::from(&tcp).listen(BACKLOG)?;
        let limits = Limits::default();
        let slots = ConnectionSlots::new(limits.connections_max);
        Ok(Self {
            tcp,
            tls,
            role: None,
            limits,
            slots,
            name: "clients",
            remoting: None,
            amqp: None,
            framed: None,
            named: None,
        })
    }

    /// Replaces the default limits and creates new connection slots, so call it before sharing
    /// slots.
    pub fn limits(mut self, limits: Limits) -> Self {
        self.slots = ConnectionSlots::new(limits.connections_max);
        self.limits = limits;
        self
    }

    /// Shares the connection slots of `other`, so that its limit applies to both ports together.
    pub fn share_slots_with(mut self, other: &Self) -> Self {
        self.slots = other.slots.clone();
        self.limits = other.limits.clone();
        self
    }

    /// Requests a client certificate if a CA is configured, and rejects connections whose role (the
    /// privilege level that the handshake grants) is lower than `role`. By default, no certificate
    /// is requested and no role is required.
    pub fn role(mut self, role: Role) -> Self {
        self.role = Some(role);
        self
    }

    /// Sets the `port` label of this port's metrics. The default is `clients`.
    pub fn name(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    /// Makes the port a part of a named listener, whose proxies it trusts and whose name its
    /// connections report. `None` selects the default listener.
    pub fn part_of(mut self, listener: Option<&NamedListener>) -> Self {
        self.named = listener.cloned().map(Arc::new);
        self
    }

    /// Sends connections that use the remoting protocol to `connections`. By default, they are
    /// rejected.
    pub fn route_remoting_to(mut self, connections: mpsc::Sender<Connection>) -> Self {
        self.remoting = Some(connections);
        self
    }

    /// Sends connections that use AMQP to `connections`. By default, they are rejected.
    pub fn route_amqp_to(mut self, connections: mpsc::Sender<Connection>) -> Self {
        self.amqp = Some(connections);
        self
    }

    /// Sends connections that use the framed protocol between nodes to `connections`. By default,
    /// they are rejected.
    pub fn route_framed_to(mut self, connections: mpsc::Sender<Connection>) -> Self {
        self.framed = Some(connections);
        self
    }

    /// Returns the bound address, including the port that the operating system assigned.
    ///
    /// # Errors
    /// Returns the operating system's error, which is not expected for a bound socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Starts accepting HTTP/2 connections. Must be called within a tokio runtime.
    ///
    /// Dropping the stream closes the port. Connections that were already yielded stay open.
    pub fn into_incoming(self) -> Incoming {
        self.accept(Protocol::Http2)
    }

    /// Starts accepting remoting connections only. Otherwise behaves like [`Self::into_incoming`].
    pub fn into_remoting_incoming(self) -> Incoming {
        self.accept(Protocol::Remoting)
    }

    /// Starts accepting AMQP connections only. Otherwise behaves like [`Self::into_incoming`].
    pub fn into_amqp_incoming(self) -> Incoming {
        self.accept(Protocol::Amqp)
    }

    pub(crate) fn handshake_timeout(&self) -> Duration {
        self.limits.handshake_timeout
    }

    pub(crate) fn accept(self, protocol: Protocol) -> Incoming {
        // The queue is short, because its connections have completed the handshake and expect a
        // response soon.
        let (ready, receiver) = mpsc::channel(64);
        let acceptor = Acceptor {
            tls: self.tls,
            role: self.role,
            protocol,
            slots: self.slots,
            limits: self.limits,
            metrics: PortMetrics::new(self.name),
            remoting: self.remoting,
            amqp: self.amqp,
            framed: self.framed,
            named: self.named,
            ready,
        };
        // The task exits when the stream is dropped, which closes the channel.
        tokio::spawn(Arc::new(acceptor).run(self.tcp));
        Incoming { receiver }
    }
}

/// A stream of a port's connections, in the order in which their handshakes completed. It never
/// ends and never yields an error, because failures to accept are retried with backoff.
pub struct Incoming {
    receiver: mpsc::Receiver<Connection>,
}

impl Stream for Incoming {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.receiver.poll_recv(cx).map(|connection| connection.map(Ok))
    }
}

/// The bytes that the kernel queues for a client beyond its receive window (`TCP_NOTSENT_LOWAT`).
/// A socket could otherwise hold megabytes of unread responses, which count against the container's
/// memory limit but against no budget. It does not apply to the peer port.
const UNSENT_BYTES_MAX: u32 = 32 << 10;

/// The state that the accept loop shares with the handshake tasks. It excludes the socket, so that
/// the port closes as soon as the loop exits.
struct Acceptor {
    tls: Option<Certificates>,
    role: Option<Role>,
    protocol: Protocol,
    slots: Arc<ConnectionSlots>,
    limits: Limits,
    metrics: PortMetrics,
    remoting: Option<mpsc::Sender<Connection>>,
    amqp: Option<mpsc::Sender<Connection>>,
    framed: Option<mpsc::Sender<Connection>>,
    named: Option<Arc<NamedListener>>,
    ready: mpsc::Sender<Connection>,
}

impl Acceptor {
    async fn run(self: Arc<Self>, listener: TcpListener) {
        let mut backoff = Backoff::default();
        loop {
            let accepted = tokio::select! {
                () = self.ready.closed() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((tcp, mut peer)) => {
                    backoff.reset();
                    peer.set_ip(peer.ip().to_canonical());
                    self.admit(tcp, peer).await;
                }
                // The client disconnected while it was in the listen backlog.
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    self.metrics.record_accept_error(&error);
                    let pause = backoff.next();
                    let pause_ms = pause.as_millis();
                    warn!(%error, port = self.metrics.port, pause_ms, "failed to accept connections");
                    tokio::select! {
                        () = self.ready.closed() => return,
                        () = tokio::time::sleep(pause) => {}
                    }
                }
            }
        }
    }

    /// Acquires a slot and spawns the handshake task. Closes the connection if the port is full and
    /// no connection can be evicted.
    async fn admit(self: &Arc<Self>, tcp: TcpStream, peer: SocketAddr) {
        let mut slot = self.slots.try_acquire(peer);
        if slot.is_none() {
            self.metrics.record_rejection(RejectReason::TooManyConnections);
            slot = self.slots.acquire_by_eviction(peer).await;
        }
        let Some(slot) = slot else {
            return debug!(%peer, "connection rejected: connection limit reached");
        };
        if let Some(bytes) = self.limits.receive_buffer_bytes(self.slots.free_count()) {
            let Ok(()) = SockRef::from(&tcp).set_recv_buffer_size(bytes) else { return };
        }
        // The slots bound the number of these tasks, and the handshake timeout bounds their
        // duration.
        tokio::spawn(self.clone().establish(tcp, peer, slot));
    }

    /// Reads the PROXY header if `peer` is a proxy, and then performs the handshake. Also returns
    /// the client's address.
    async fn negotiate(
        &self,
        mut tcp: TcpStream,
        peer: SocketAddr,
    ) -> Result<(Negotiated, SocketAddr), HandshakeError> {
        let source =
            if self.is_proxy(peer) { proxy::read_source(&mut tcp, peer).await? } else { peer };
        Ok((handshake(tcp, self.protocol, self.tls.clone(), self.role).await?, source))
    }

    fn is_proxy(&self, peer: SocketAddr) -> bool {
        let mut proxies = self.named.iter().flat_map(|named| &named.proxies);
        proxies.any(|network| network.contains(&peer.ip()))
    }

    /// Performs the handshake and sends the connection to the queue for its protocol.
    async fn establish(
        self: Arc<Self>,
        tcp: TcpStream,
        peer: SocketAddr,
        mut slot: ConnectionSlot,
    ) {
        let Self { protocol, limits: Limits { handshake_timeout, .. }, metrics, ready, .. } =
            &*self;
        // Responses are small and latency-sensitive, so Nagle's algorithm must not delay them.
        let Ok(()) = tcp.set_nodelay(true) else { return };
        let unsent_bytes_max = self.framed.is_none().then_some(UNSENT_BYTES_MAX);
        let Ok(()) = crate::connect::limit_unsent_bytes(&tcp, unsent_bytes_max) else { return };
        let Ok(mut local_address) = tcp.local_addr() else { return };
        local_address.set_ip(local_address.ip().to_canonical());
        let handshake = self.negotiate(tcp, peer);
        let result = tokio::select! {
            () = ready.closed() => return,
            () = slot.wait_for_eviction() => return,
            result = tokio::time::timeout(*handshake_timeout, handshake) => result,
        };
        let (negotiated, source) = match result {
            Ok(Ok(negotiated)) => negotiated,
            Ok(Err(HandshakeError::Probe)) => return,
            Ok(Err(error)) => {
                if metrics.should_warn(&error) {
                    warn!(
                        %peer, port = metrics.port, %error,
                        "connection rejected (logged once a minute)"
                    );
                } else {
                    debug!(%peer, %error, "connection rejected");
                }
                return metrics.record_rejection(RejectReason::Malformed);
            }
            Err(_) => {
                debug!(%peer, ?handshake_timeout, "connection rejected: handshake timed out");
                return metrics.record_rejection(RejectReason::Timeout);
            }
        };
        let ready = match negotiated.protocol {
            detected if detected == *protocol => Some(ready),
            Protocol::Remoting => self.remoting.as_ref(),
            Protocol::Amqp => self.amqp.as_ref(),
            Protocol::Framed => self.framed.as_ref(),
            Protocol::Http1 | Protocol::Http2 => None,
        };
        let Some(ready) = ready else { return metrics.record_rejection(RejectReason::Malformed) };
        slot.record_origin(source, self.named.as_ref());
        let open_guard = metrics.track_open(negotiated.transport.name());
        let connection = Connection::new(negotiated, local_address, slot, open_guard);
        // Sending fails only if the port has been closed, in which case the connection is dropped.
        let _closed = ready.send(connection).await;
    }
}

/// Returns whether an `accept(2)` error affects only the pending connection, not the listening
/// socket.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// Exponential backoff after errors of the listening socket. Without free file descriptors,
/// `accept` fails immediately and leaves the connection in the backlog, so the loop would spin.
#[derive(Default)]
struct Backoff {
    failures: u32,
}

impl Backoff {
    const INITIAL: Duration = Duration::from_millis(10);
    const MAX: Duration = Duration::from_secs(1);

    fn next(&mut self) -> Duration {
        let pause = Self::INITIAL.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        pause.min(Self::MAX)
    }

    fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_maximum_and_resets() {
        let mut backoff = Backoff::default();
        let pauses: Vec<_> = (0..9).map(|_| backoff.next().as_millis()).collect();
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
        backoff.reset();
        assert_eq!(backoff.next(), Backoff::INITIAL);
    }

    #[test]
    fn emfile_is_not_a_connection_error() {
        let emfile = io::Error::from_raw_os_error(24);
        let aborted = io::Error::from(io::ErrorKind::ConnectionAborted);
        assert!(!is_connection_error(&emfile));
        assert!(is_connection_error(&aborted));
    }
}

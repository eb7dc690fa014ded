//! The accept loop, which turns a bound socket into a stream of connections and enforces the
//! connection limits.
//!
//! The loop never waits for a client, only for the operating system and for evicted connections to
//! close. It runs until [`Incoming`] is dropped.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tracing::debug;
use tracing::warn;

use crate::connection::Connection;
use crate::handshake::HandshakeError;
use crate::handshake::Protocol;
use crate::handshake::handshake;
use crate::limits::Limits;
use crate::metrics::PortMetrics;
use crate::metrics::Refusal;
use crate::places::ConnectionSlot;
use crate::places::ConnectionSlots;
use crate::tls;
use crate::tls::Certificates;
use crate::tls::Role;

/// A bound port that does not accept connections yet.
pub struct Listener {
    tcp: TcpListener,
    tls: Option<Certificates>,
    role: Option<Role>,
    limits: Limits,
    places: Arc<ConnectionSlots>,
    name: &'static str,
    classic: Option<mpsc::Sender<Connection>>,
}

impl Listener {
    /// Binds `address` (`host:port`; port 0 selects a free port). If `tls` is `None`, only
    /// plaintext is accepted.
    ///
    /// # Errors
    /// Returns an error if the address is in use, is not local, or cannot be resolved.
    pub async fn bind(address: &str, tls: Option<Certificates>) -> io::Result<Self> {
        Ok(Self::new(TcpListener::bind(address).await?, tls))
    }

    /// Creates a peer port from a bound socket. The port uses this process's certificates and
    /// requires [`Role::Node`]. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be made non-blocking or registered with the runtime.
    pub fn from_std(tcp: std::net::TcpListener) -> io::Result<Self> {
        tcp.set_nonblocking(true)?;
        Ok(Self::new(TcpListener::from_std(tcp)?, tls::own()).role(Role::Node))
    }

    fn new(tcp: TcpListener, tls: Option<Certificates>) -> Self {
        let limits = Limits::default();
        let places = ConnectionSlots::new(limits.connections_max);
        Self { tcp, tls, role: None, limits, places, name: "clients", classic: None }
    }

    /// Replaces the default limits.
    pub fn limits(mut self, limits: Limits) -> Self {
        self.places = ConnectionSlots::new(limits.connections_max);
        self.limits = limits;
        self
    }

    /// Shares the connection slots of `other`, so that its limit applies to both ports together.
    pub fn sharing_places(mut self, other: &Self) -> Self {
        self.places = other.places.clone();
        self
    }

    /// Requests a client certificate if a CA is configured, and rejects connections whose role is
    /// lower than `role`. By default, no certificate is requested and every connection is treated
    /// as a client.
    pub fn role(mut self, role: Role) -> Self {
        self.role = Some(role);
        self
    }

    /// Sets the `port` label of this port's metrics. The default is `clients`.
    pub fn name(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    /// Sends connections that use the remoting protocol to `connections`. By default, they are
    /// rejected.
    pub fn classic(mut self, connections: mpsc::Sender<Connection>) -> Self {
        self.classic = Some(connections);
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
    pub fn into_classic(self) -> Incoming {
        self.accept(Protocol::Remoting)
    }

    pub(crate) fn silence_max(&self) -> Duration {
        self.limits.silence_max
    }

    pub(crate) fn accept(self, protocol: Protocol) -> Incoming {
        // The queue is short, because its connections have completed the handshake and expect a
        // response soon.
        let (ready, receiver) = mpsc::channel(64);
        let acceptor = Acceptor {
            tls: self.tls,
            role: self.role,
            protocol,
            places: self.places,
            limits: self.limits,
            metrics: PortMetrics::new(self.name),
            classic: self.classic,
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

/// The state that the accept loop shares with the handshake tasks. It excludes the socket, so that
/// the port closes as soon as the loop exits.
struct Acceptor {
    tls: Option<Certificates>,
    role: Option<Role>,
    protocol: Protocol,
    places: Arc<ConnectionSlots>,
    limits: Limits,
    metrics: PortMetrics,
    classic: Option<mpsc::Sender<Connection>>,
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
                Err(error) if is_about_one_client(&error) => {}
                Err(error) => {
                    self.metrics.accept_failed();
                    let pause = backoff.next().min(self.limits.accept_pause_max);
                    warn!(%error, port = self.metrics.port, ?pause, "failed to accept connections");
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
        let place = match self.places.take(peer) {
            Some(place) => place,
            None => {
                self.metrics.refused(Refusal::TooManyConnections);
                match self.places.take_over(peer).await {
                    Some(place) => place,
                    None => return debug!(%peer, "connection rejected: connection limit reached"),
                }
            }
        };
        // The slots bound the number of these tasks, and the handshake timeout bounds their
        // duration.
        tokio::spawn(self.clone().open(tcp, peer, place));
    }

    /// Performs the handshake and sends the connection to the queue for its protocol.
    async fn open(self: Arc<Self>, tcp: TcpStream, peer: SocketAddr, mut place: ConnectionSlot) {
        let Self { protocol, metrics, ready, .. } = &*self;
        // Responses are small and latency-sensitive, so Nagle's algorithm must not delay them.
        let Ok(()) = tcp.set_nodelay(true) else { return };
        let Ok(mut local_address) = tcp.local_addr() else { return };
        local_address.set_ip(local_address.ip().to_canonical());
        let silence_max = self.limits.silence_max;
        let handshake = handshake(tcp, *protocol, self.tls.clone(), self.role);
        let opened = tokio::select! {
            () = ready.closed() => return,
            () = place.replaced() => return,
            done = tokio::time::timeout(silence_max, handshake) => done,
        };
        let opened = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(HandshakeError::Silent)) => return,
            Ok(Err(error)) => {
                if error.is_about_tls() && metrics.refusal_log.is_due() {
                    warn!(
                        %peer, port = metrics.port, %error,
                        "connection rejected (logged once a minute)"
                    );
                } else {
                    debug!(%peer, %error, "connection rejected");
                }
                return metrics.refused(Refusal::Malformed);
            }
            Err(_) => {
                debug!(%peer, ?silence_max, "connection rejected: handshake timed out");
                return metrics.refused(Refusal::Timeout);
            }
        };
        let ready = match &self.classic {
            _ if opened.protocol == *protocol => ready,
            Some(classic) if opened.protocol == Protocol::Remoting => classic,
            _ => return metrics.refused(Refusal::Malformed),
        };
        let open = metrics.open(opened.transport.name());
        let connection = Connection::new(opened, local_address, place, open);
        // Sending fails only if the port has been closed, in which case the connection is dropped.
        let _closed = ready.send(connection).await;
    }
}

/// Returns whether an `accept(2)` error affects only the pending connection, not the listening
/// socket.
fn is_about_one_client(error: &io::Error) -> bool {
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
    const FIRST: Duration = Duration::from_millis(10);
    const LONGEST: Duration = Duration::from_secs(1);

    fn next(&mut self) -> Duration {
        let pause = Self::FIRST.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        pause.min(Self::LONGEST)
    }

    fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_its_bound_and_starts_over() {
        let mut backoff = Backoff::default();
        let pauses: Vec<_> = (0..9).map(|_| backoff.next().as_millis()).collect();
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
        backoff.reset();
        assert_eq!(backoff.next(), Backoff::FIRST);
    }

    #[test]
    fn a_lack_of_descriptors_is_about_the_port() {
        let emfile = io::Error::from_raw_os_error(24);
        let aborted = io::Error::from(io::ErrorKind::ConnectionAborted);
        assert!(!is_about_one_client(&emfile));
        assert!(is_about_one_client(&aborted));
    }
}

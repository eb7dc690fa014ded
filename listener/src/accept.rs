//! The accept loop: from a bound socket to a stream of connections, within limits.
//!
//! Invariants: the loop itself never waits for a client, only for the system and for connections that
//! are being closed; it ends when [`Incoming`] is dropped, and nothing else ends it.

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

/// A bound port on which nothing is accepted yet.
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
    /// Binds `address` (`host:port`; port 0 takes a free one). Without `tls`, only plaintext is
    /// accepted.
    ///
    /// # Errors
    /// What the system says: the address is in use, is not ours, or its name does not resolve.
    pub async fn bind(address: &str, tls: Option<Certificates>) -> io::Result<Self> {
        Ok(Self::new(TcpListener::bind(address).await?, tls))
    }

    /// A port for other nodes that was bound before, with the certificates of this process. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// What the system says.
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

    /// Takes its connections out of the number that `other` may have: together they hold no more.
    pub fn sharing_places(mut self, other: &Self) -> Self {
        self.places = other.places.clone();
        self
    }

    /// Asks whoever connects for a certificate, if there is a CA, and refuses those who are less than `role`. Without this,
    /// everybody is a client.
    pub fn role(mut self, role: Role) -> Self {
        self.role = Some(role);
        self
    }

    /// Sets the label `port` of every metric, `clients` unless it is called.
    pub fn name(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    /// Where connections go that speak the remoting protocol; they are refused unless this is called.
    pub fn classic(mut self, connections: mpsc::Sender<Connection>) -> Self {
        self.classic = Some(connections);
        self
    }

    /// The address that was bound, with the real port.
    ///
    /// # Errors
    /// What the system says; not seen on a bound socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Starts to accept clients that speak HTTP/2. Must be called within a tokio runtime.
    ///
    /// Dropping the stream closes the port; connections that were handed out stay open.
    pub fn into_incoming(self) -> Incoming {
        self.accept(Protocol::Http2)
    }

    /// Starts to accept classic clients, and nobody else. See [`Self::into_incoming`].
    pub fn into_classic(self) -> Incoming {
        self.accept(Protocol::Remoting)
    }

    pub(crate) fn silence_max(&self) -> Duration {
        self.limits.silence_max
    }

    pub(crate) fn accept(self, protocol: Protocol) -> Incoming {
        // Small: what waits here has said what it wants and expects an answer soon.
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
        // The task ends automatically: the channel closes when the stream is dropped.
        tokio::spawn(Arc::new(acceptor).run(self.tcp));
        Incoming { receiver }
    }
}

/// The connections of a port, in the order in which their handshakes ended. Never ends and never
/// yields an error: failures to accept are waited out.
pub struct Incoming {
    receiver: mpsc::Receiver<Connection>,
}

impl Stream for Incoming {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.receiver.poll_recv(cx).map(|connection| connection.map(Ok))
    }
}

/// A port that accepts. Its tasks share this, but not the socket: that is closed with the accept loop.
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
                // The client gave up while it was in the queue.
                Err(error) if is_about_one_client(&error) => {}
                Err(error) => {
                    self.metrics.accept_failed();
                    let pause = backoff.next().min(self.limits.accept_pause_max);
                    warn!(%error, port = self.metrics.port, ?pause, "could not accept connections");
                    tokio::select! {
                        () = self.ready.closed() => return,
                        () = tokio::time::sleep(pause) => {}
                    }
                }
            }
        }
    }

    /// Starts the handshake in a task of its own, or closes the connection when the port is full.
    async fn admit(self: &Arc<Self>, tcp: TcpStream, peer: SocketAddr) {
        let place = match self.places.take(peer) {
            Some(place) => place,
            None => {
                self.metrics.refused(Refusal::TooManyConnections);
                match self.places.take_over(peer).await {
                    Some(place) => place,
                    None => return debug!(%peer, "connection refused: too many are open"),
                }
            }
        };
        // Bounded in number by the places and in time by the time-out.
        tokio::spawn(self.clone().open(tcp, peer, place));
    }

    /// Finds out which protocol a new client speaks, and hands the connection out.
    async fn open(self: Arc<Self>, tcp: TcpStream, peer: SocketAddr, mut place: ConnectionSlot) {
        let Self { protocol, metrics, ready, .. } = &*self;
        // Answers are small and wait for nothing: without this, Nagle's algorithm holds them back.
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
                    warn!(%peer, port = metrics.port, %error, "connection refused (logged once a minute)");
                } else {
                    debug!(%peer, %error, "connection refused");
                }
                return metrics.refused(Refusal::Malformed);
            }
            Err(_) => {
                debug!(%peer, ?silence_max, "connection refused: the handshake took too long");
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
        // An error means that the port was closed meanwhile; the connection goes with it.
        let _closed = ready.send(connection).await;
    }
}

/// Errors that concern the connection at the head of the queue and not the port (accept(2)).
fn is_about_one_client(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// Pauses after failures of the port: without file descriptors an accept fails at once, again and
/// again, and the same queue head is offered each time.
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

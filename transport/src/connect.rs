//! Outbound connections to RaftMQ servers, which use TLS once this process has loaded a CA
//! certificate.
//!
//! Name servers tell others where the brokers are, so such an address proves nothing. The functions
//! whose names start with `broker_` therefore accept only a server with a broker's certificate.
//!
//! During a rolling migration to TLS ([`crate::Plaintext::All`]), a connection falls back to
//! plaintext if TLS fails.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, ClientConfig};
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;
use tracing::debug;

use crate::crc_stream::{CRC_MAGIC, CrcStream};
use crate::resolver::resolve;
use crate::role::{NODE_NAME, Role, role_from_chain};

/// The delay before the next address of a host is tried in parallel. It must be short enough that a
/// caller does not time out while the first address stalls.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The TLS configuration for this process's outbound connections, or `None` for plaintext.
static TLS: RwLock<Option<ClientTls>> = RwLock::new(None);

#[derive(Clone)]
struct ClientTls {
    config: Arc<ClientConfig>,
    plaintext_fallback: bool,
}

/// The framing of a connection that does not use TLS.
#[derive(Clone, Copy, PartialEq)]
enum Framing {
    Raw,
    Crc,
}

/// A bidirectional byte stream that can be used as a trait object.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// A server's certificate is valid, but has a lesser role than the connection requires.
#[derive(Debug, thiserror::Error)]
#[error("the certificate of {address} identifies {found}, not {required}")]
struct WrongRole {
    address: String,
    found: Role,
    required: Role,
}

/// Returns whether a connection has failed because this process rejects the server's certificate.
pub fn is_certificate_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| {
        inner.is::<WrongRole>()
            || matches!(inner.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))
    })
}

/// Returns whether the host in `host:port` is `localhost` or a loopback IP address.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}

/// Enables TLS for all new outbound connections. If `plaintext_fallback` is set, they fall back to
/// plaintext when TLS fails.
pub(crate) fn use_tls(config: Arc<ClientConfig>, plaintext_fallback: bool) {
    *TLS.write() = Some(ClientTls { config, plaintext_fallback });
}

/// Returns a gRPC channel to a broker or name server. It connects on first use.
pub fn channel(endpoint: &Endpoint) -> Channel {
    lazy_channel(endpoint, Framing::Raw, Role::NameServer)
}

/// Returns a channel like [`channel`] that accepts only a broker.
pub fn broker_channel(endpoint: &Endpoint) -> Channel {
    lazy_channel(endpoint, Framing::Raw, Role::Broker)
}

/// Returns a channel like [`channel`] that protects the data with CRC-32C checksums if it does not
/// use TLS.
pub fn crc_channel(endpoint: &Endpoint) -> Channel {
    lazy_channel(endpoint, Framing::Crc, Role::NameServer)
}

/// Returns a channel like [`crc_channel`] that accepts only a broker. Brokers use it to forward
/// admin requests and notifications, and to sync metadata.
pub fn broker_crc_channel(endpoint: &Endpoint) -> Channel {
    lazy_channel(endpoint, Framing::Crc, Role::Broker)
}

/// Opens a connection to the broker or name server at `host:port` for a protocol other than gRPC.
///
/// # Errors
/// Returns an error if the server is unreachable or its certificate was not issued by the CA.
pub async fn stream(
    address: String,
) -> io::Result<impl AsyncRead + AsyncWrite + Send + Sync + Unpin> {
    connect(address, Framing::Raw, Role::NameServer, None).await
}

/// Opens a connection like [`stream`] that accepts only a broker. On Linux, a write waits while the kernel
/// holds `unsent_bytes_max` that the network has not taken yet.
///
/// # Errors
/// Returns an error if the server is unreachable or has no broker certificate from the CA.
pub async fn broker_stream(
    address: String,
    unsent_bytes_max: Option<u32>,
) -> io::Result<impl AsyncRead + AsyncWrite + Send + Sync + Unpin> {
    connect(address, Framing::Raw, Role::Broker, unsent_bytes_max).await
}

fn lazy_channel(endpoint: &Endpoint, framing: Framing, required: Role) -> Channel {
    endpoint.connect_with_connector_lazy(service_fn(move |uri: Uri| async move {
        let address = uri.authority().map_or_else(String::new, ToString::to_string);
        connect(address, framing, required, None).await.map(TokioIo::new)
    }))
}

/// Connects to a server. With TLS, its certificate must have at least the role `required`.
async fn connect(
    address: String,
    framing: Framing,
    required: Role,
    unsent_bytes_max: Option<u32>,
) -> io::Result<Box<dyn Stream>> {
    if let Some(stream) = try_connect_tls(&address, required).await {
        let stream = stream?;
        limit_unsent_bytes(stream.get_ref().0, unsent_bytes_max)?;
        return Ok(Box::new(stream));
    }
    let mut tcp = connect_tcp(address).await?;
    limit_unsent_bytes(&tcp, unsent_bytes_max)?;
    if framing == Framing::Raw {
        return Ok(Box::new(tcp));
    }
    tcp.write_all(CRC_MAGIC).await?;
    Ok(Box::new(CrcStream::new(tcp)))
}

/// Sets `TCP_NOTSENT_LOWAT`, if there is a limit and the system is Linux.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(crate) fn limit_unsent_bytes(tcp: &TcpStream, bytes_max: Option<u32>) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if let Some(bytes) = bytes_max {
        socket2::SockRef::from(tcp).set_tcp_notsent_lowat(bytes)?;
    }
    Ok(())
}

/// Connects with TLS. Returns `None` if the caller should connect in plaintext instead.
async fn try_connect_tls(
    address: &str,
    required: Role,
) -> Option<io::Result<TlsStream<TcpStream>>> {
    let ClientTls { config, plaintext_fallback } = TLS.read().clone()?;
    let connected = async {
        let name = ServerName::try_from(NODE_NAME).map_err(io::Error::other)?;
        let tcp = connect_tcp(address.to_owned()).await?;
        let stream = TlsConnector::from(config).connect(name, tcp).await?;
        let found = role_from_chain(stream.get_ref().1.peer_certificates());
        if found < required {
            let error = WrongRole { address: address.to_owned(), found, required };
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, error));
        }
        Ok(stream)
    };
    match connected.await {
        Err(error) if plaintext_fallback => {
            debug!(address, %error, "TLS connection failed; falling back to plaintext");
            None
        }
        connected => Some(connected),
    }
}

/// Opens a TCP connection to `host:port` with `TCP_NODELAY` set.
///
/// # Errors
/// Fails if the host is unknown, or if none of its addresses accepts the connection.
pub async fn connect_tcp(address: String) -> io::Result<TcpStream> {
    let tcp = connect_any(resolve(&address).await?.into_iter()).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Connects to the first of `addresses` that accepts. If an attempt stalls, for example on IPv6
/// behind a firewall, the next address is tried in parallel, as in Happy Eyeballs (RFC 8305).
async fn connect_any(mut addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    loop {
        if let Some(address) = addresses.next() {
            attempts.spawn(TcpStream::connect(address));
        } else if attempts.is_empty() {
            return Err(last_error);
        }
        let finished = tokio::time::timeout(CONNECTION_ATTEMPT_DELAY, attempts.join_next()).await;
        if let Ok(Some(attempt)) = finished {
            match attempt? {
                Ok(tcp) => return Ok(tcp),
                Err(error) => last_error = error,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn unresponsive_address_does_not_block_the_next_address() {
        // A port with a full listen backlog does not respond to connection attempts.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let full = socket.listen(0).unwrap();
        let unresponsive = full.local_addr().unwrap();
        let mut waiting = Vec::new();
        while let Ok(connected) =
            tokio::time::timeout(Duration::from_millis(100), TcpStream::connect(unresponsive)).await
        {
            waiting.push(connected.unwrap());
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let connecting = connect_any([unresponsive, open].into_iter());
        let connected = tokio::time::timeout(Duration::from_secs(10), connecting).await.unwrap();
        assert_eq!(connected.unwrap().peer_addr().unwrap(), open);

        drop(listener);
        let refused = connect_any([open].into_iter()).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}

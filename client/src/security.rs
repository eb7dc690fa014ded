//! The TLS files and credentials of this process, and the diagnosis of rejected connections.

use std::env;
use std::error::Error as _;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use raftmq_proto::raftmq::DiscoverRequest;
use raftmq_proto::raftmq::discovery_client::DiscoveryClient;
use raftmq_proto::signature::Credentials;
use raftmq_transport::{Plaintext, TlsError, init_operator_tls, probe};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::ConnectError;
use super::connection::channel;

static INSTALLED: OnceLock<Security> = OnceLock::new();

/// The timeout of each probe in [`connection_problem`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The content type of a TLS alert record (RFC 8446, section 5.1).
const TLS_ALERT: u8 = 0x15;

/// One of two environment variables that are valid only together is set alone.
#[derive(Debug, thiserror::Error)]
#[error("{set} is set, but {unset} is not; set both or neither")]
pub struct UnpairedVariable {
    set: &'static str,
    unset: &'static str,
}

/// How this process authenticates servers and itself.
#[derive(Clone, Default)]
pub struct Security {
    /// The credentials with which requests are signed.
    pub credentials: Option<Credentials>,
    /// The file of the CA certificate. Connections use TLS if it is set.
    pub tls_ca: Option<PathBuf>,
    /// The files of the client certificate and its key.
    pub tls_identity: Option<(PathBuf, PathBuf)>,
    /// Whether connections fall back to plaintext if TLS fails.
    pub plaintext_fallback: bool,
}

impl Security {
    /// Reads `RAFTMQ_TLS_CA`, `RAFTMQ_TLS_CERTIFICATE`, `RAFTMQ_TLS_KEY` and `RAFTMQ_ALLOW_PLAINTEXT`.
    ///
    /// The credentials are `RAFTMQ_ACCESS_KEY` and `RAFTMQ_SECRET_KEY` if both are set, or else
    /// `RAFTMQ_BOOTSTRAP_USER`, the variable from which a broker creates its first user. That variable
    /// holds the credentials, or `@` and a file path.
    ///
    /// # Errors
    /// Fails if only one of the two keys is set, or only one of the certificate and its key.
    pub fn from_env() -> Result<Self, UnpairedVariable> {
        let file = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        Ok(Self {
            credentials: credentials_from_env()?,
            tls_ca: file("RAFTMQ_TLS_CA"),
            tls_identity: both(["RAFTMQ_TLS_CERTIFICATE", "RAFTMQ_TLS_KEY"], file)?,
            plaintext_fallback: env::var("RAFTMQ_ALLOW_PLAINTEXT").is_ok_and(|who| who == "all"),
        })
    }

    /// Applies these settings to all clients that this process creates afterwards. Must be called
    /// at most once, and within a tokio runtime. Without it, clients use no TLS and take their
    /// credentials from the environment.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if a file cannot be read or its contents cannot be used.
    pub fn install(self) -> Result<(), TlsError> {
        let Self { tls_ca, tls_identity, plaintext_fallback, .. } = INSTALLED.get_or_init(|| self);
        let Some(ca) = tls_ca.clone() else { return Ok(()) };
        let plaintext = plaintext_fallback.then_some(Plaintext::All);
        init_operator_tls(ca, tls_identity.clone(), plaintext)
    }
}

/// Returns the credentials with which this process signs requests.
pub fn credentials() -> Option<Credentials> {
    match INSTALLED.get() {
        Some(security) => security.credentials.clone(),
        None => credentials_from_env().ok().flatten(),
    }
}

/// Reads two variables that are valid only together. Ignoring one that is set alone would make a
/// command fall back to another identity.
fn both<T>(
    names: [&'static str; 2],
    read: impl Fn(&'static str) -> Option<T>,
) -> Result<Option<(T, T)>, UnpairedVariable> {
    let [set, unset] = match names.map(read) {
        [Some(_), None] => names,
        [None, Some(_)] => [names[1], names[0]],
        [first, second] => return Ok(first.zip(second)),
    };
    Err(UnpairedVariable { set, unset })
}

fn credentials_from_env() -> Result<Option<Credentials>, UnpairedVariable> {
    let keys = both(["RAFTMQ_ACCESS_KEY", "RAFTMQ_SECRET_KEY"], |name| env::var(name).ok())?;
    let keys = keys.map(|(access_key, secret_key)| Credentials { access_key, secret_key });
    Ok(keys.or_else(bootstrap_user))
}

fn bootstrap_user() -> Option<Credentials> {
    let bootstrap_user = env::var("RAFTMQ_BOOTSTRAP_USER").ok()?;
    raftmq_text::secret(&bootstrap_user).ok()?.trim_end().parse().ok()
}

/// Explains why a gRPC connection to `address` failed, if the port accepts connections
/// but expects something else. A server closes such a connection without giving a reason, so this
/// function tests which protocols the port responds to.
pub(crate) async fn connection_problem(address: &str) -> Option<ConnectError> {
    let security = INSTALLED.get().cloned().unwrap_or_default();
    let responds_to = async |request| first_byte(address, request).await.ok();
    let problem = if responds_to(probe::HTTP2).await? == Some(0) {
        if security.tls_ca.is_none() || responds_to(probe::TLS).await?.is_some() {
            return None;
        }
        ConnectError::TlsMismatch("this port does not use TLS, but a CA file is set")
    } else if responds_to(probe::HTTP1).await? == Some(b'H') {
        let text =
            "this is an HTTP port; use the gRPC port of a name server or broker, by default 8081";
        ConnectError::WrongPort(text.to_owned())
    } else if responds_to(probe::REMOTING).await? == Some(0) {
        let text = "this is a remoting port; use the gRPC port of the same server, by default 8081";
        ConnectError::WrongPort(text.to_owned())
    } else if responds_to(probe::TLS).await? != Some(TLS_ALERT) {
        return None;
    } else if security.tls_ca.is_none() {
        ConnectError::TlsMismatch("this port requires TLS")
    } else if !closes_connections(address).await {
        // The failure was transient, such as a timeout or a reset by an overloaded server.
        return None;
    } else if security.tls_identity.is_none() {
        ConnectError::TlsMismatch("this port requires TLS with a client certificate")
    } else {
        ConnectError::ClientCertificate
    };
    Some(problem)
}

/// Returns whether another connection with the TLS settings of this process fails promptly too. A
/// rejected certificate looks like a reset connection, but only the rejection repeats.
async fn closes_connections(address: &str) -> bool {
    let Ok(channel) = channel(address) else { return false };
    let mut client = DiscoveryClient::new(channel);
    let response =
        tokio::time::timeout(PROBE_TIMEOUT, Box::pin(client.discover(DiscoverRequest {})));
    // A status from the server has no source, unlike a local transport error.
    matches!(response.await, Ok(Err(status)) if status.source().is_some())
}

/// Sends `request` on a new connection, and returns the first byte of the response, or `None` if
/// the server closes the connection. Fails if the server is unreachable or hung.
async fn first_byte(address: &str, request: &[u8]) -> std::io::Result<Option<u8>> {
    let exchange = async {
        let mut stream = raftmq_transport::connect_tcp(address.to_owned()).await?;
        stream.write_all(request).await?;
        Ok(stream.read_u8().await.ok())
    };
    tokio::time::timeout(PROBE_TIMEOUT, exchange).await?
}

//! Name server settings.
//!
//! The `raftmq` binary builds them from files, flags and environment variables.

use raftmq_transport::{NamedListener, is_loopback};
pub use raftmq_transport::{Plaintext, Tls};

/// The configuration of a name server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The `host:port` on which clients query routes and leaders register.
    pub listen: String,
    /// An additional `host:port` for remoting clients, so that they can keep their configured port.
    /// They can also connect to `listen`.
    pub remoting_listen: Option<String>,
    /// The named listeners, whose clients receive the addresses of the brokers' listeners of the
    /// same name. Brokers cannot register on them.
    pub listeners: Vec<NamedListener>,
    /// The `host:port` that serves metrics and health probes.
    pub http_listen: String,
    /// The server's certificate and the CA that verifies broker certificates.
    pub tls: Tls,
    /// The peers that may connect without TLS. `None` allows clients, and also brokers if no CA is
    /// configured.
    pub plaintext: Option<Plaintext>,
    /// The host names and IP addresses to include in a self-signed certificate.
    pub tls_names: Vec<String>,
    /// The maximum number of open file descriptors. The listeners share the descriptors that are
    /// not reserved for files.
    pub descriptors: usize,
}

impl Config {
    /// Returns whether a remote peer can register as a broker without authenticating.
    pub fn is_open(&self) -> bool {
        let has_ca = matches!(&self.tls, Tls::Files { ca: Some(_), .. });
        let authenticates_brokers = has_ca && self.plaintext != Some(Plaintext::All);
        !authenticates_brokers && !is_loopback(&self.listen)
    }
}

impl Default for Config {
    /// Returns a configuration that listens on the standard ports on loopback.
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:8081".to_owned(),
            remoting_listen: None,
            listeners: Vec::new(),
            http_listen: "127.0.0.1:8080".to_owned(),
            tls: Tls::SelfSigned,
            plaintext: None,
            tls_names: vec!["localhost".to_owned(), "127.0.0.1".to_owned()],
            descriptors: 1 << 16,
        }
    }
}

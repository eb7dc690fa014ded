//! The roles of servers and operators, and the DNS names that mark them in certificates.

use std::fmt;

use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;

/// The DNS name that every broker and name server certificate contains in addition to the names
/// that clients use. Connections within the cluster verify this name instead of the address, so
/// that a server can change its address.
pub const NODE_NAME: &str = "raftmq-node";
/// The DNS name that marks the certificate of a broker.
pub const BROKER_NAME: &str = "raftmq-broker";
/// The DNS name that marks the certificate of a name server.
pub const NAME_SERVER_NAME: &str = "raftmq-namesrv";

/// The privilege level of a connection, derived from its client certificate. Roles are ordered from
/// least to most privileged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// No certificate was presented, or it claims to belong to both a broker and a name server.
    Anonymous,
    /// The certificate was issued by the CA and contains [`NAME_SERVER_NAME`]. It allows only
    /// forwarding requests on behalf of a client's address.
    NameServer,
    /// The certificate was issued by the CA and contains the name of no server role.
    Operator,
    /// The certificate was issued by the CA and contains [`BROKER_NAME`]. Under
    /// [`crate::Plaintext::All`], every connection has this role.
    Broker,
}

impl Role {
    /// Returns the DNS name that marks the certificate of a server with this role.
    pub(crate) fn dns_name(self) -> Option<&'static str> {
        match self {
            Role::Broker => Some(BROKER_NAME),
            Role::NameServer => Some(NAME_SERVER_NAME),
            Role::Anonymous | Role::Operator => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Anonymous => "an anonymous client",
            Role::NameServer => "a name server",
            Role::Operator => "an operator",
            Role::Broker => "a broker",
        })
    }
}

/// Returns the role that the leaf certificate of a verified `chain` proves.
pub(crate) fn role_from_chain(chain: Option<&[CertificateDer<'static>]>) -> Role {
    let Some(certificate) = chain.and_then(|chain| chain.first()) else { return Role::Anonymous };
    match [BROKER_NAME, NAME_SERVER_NAME].map(|name| has_name(certificate, name)) {
        [true, false] => Role::Broker,
        [false, true] => Role::NameServer,
        [false, false] => Role::Operator,
        [true, true] => Role::Anonymous,
    }
}

fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    ParsedCertificate::try_from(certificate).is_ok_and(|certificate| {
        ServerName::try_from(name).is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
    })
}

//! A TLS handshake in memory, which shows whether other servers would accept a certificate.

use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::rustls::time_provider::TimeProvider;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, Error, ServerConfig,
    ServerConnection,
};

use crate::role::NODE_NAME;

#[derive(Debug)]
struct FixedTime(UnixTime);

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.0)
    }
}

/// Connects `client` to `server`, and returns whether their only fault is an expired certificate.
///
/// # Errors
/// Returns the first other reason for which either side rejects the handshake.
pub(crate) fn has_only_expired(
    client: &ClientConfig,
    server: &ServerConfig,
) -> Result<bool, Error> {
    let now = UnixTime::now();
    let mut time = now;
    loop {
        match handshake(client.clone(), server.clone(), time) {
            // The expiry hides every later check.
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after, ..
            })) if not_after < time => time = not_after,
            result => return result.map(|()| time < now),
        }
    }
}

fn handshake(
    mut client: ClientConfig,
    mut server: ServerConfig,
    at: UnixTime,
) -> Result<(), Error> {
    client.time_provider = Arc::new(FixedTime(at));
    server.time_provider = Arc::new(FixedTime(at));
    // A resumed session would skip the certificates.
    client.resumption = tokio_rustls::rustls::client::Resumption::disabled();
    let name = ServerName::try_from(NODE_NAME).expect("it is a DNS name");
    let mut sender = Connection::from(ClientConnection::new(client.into(), name)?);
    let mut receiver = Connection::from(ServerConnection::new(server.into())?);
    let general = |error: std::io::Error| Error::General(error.to_string());
    while sender.is_handshaking() || receiver.is_handshaking() {
        let mut flight = Vec::new();
        while sender.wants_write() {
            sender.write_tls(&mut flight).map_err(general)?;
        }
        assert!(!flight.is_empty(), "the sides of a handshake take turns");
        let mut unread = &flight[..];
        while !unread.is_empty() {
            receiver.read_tls(&mut unread).map_err(general)?;
            receiver.process_new_packets()?;
        }
        std::mem::swap(&mut sender, &mut receiver);
    }
    Ok(())
}

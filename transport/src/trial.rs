//! A TLS handshake in memory, which shows whether clients and other servers would accept a certificate.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::time_provider::TimeProvider;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, Error,
    RootCertStore, ServerConfig, ServerConnection, SignatureScheme, crypto,
};

use crate::role::NODE_NAME;
use crate::tls::provider;

/// Checks what every client checks, whichever CA it trusts and whichever name it uses.
#[derive(Debug)]
struct AnyIssuer;

impl ServerCertVerifier for AnyIssuer {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{InvalidPurposeContext, NotValidYetContext};
        let algorithms = provider().signature_verification_algorithms.all;
        let roots = RootCertStore::empty();
        // The validity and the purpose of a certificate are checked before its issuer.
        match verify_server_cert_signed_by_trust_anchor(
            &leaf.try_into()?,
            &roots,
            chain,
            now,
            algorithms,
        ) {
            Err(
                error @ Error::InvalidCertificate(
                    InvalidPurposeContext { .. } | NotValidYetContext { .. },
                ),
            ) => Err(error),
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(
            message,
            leaf,
            signature,
            &provider().signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(
            message,
            leaf,
            signature,
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Connects a client that trusts any issuer to `server`. It accepts an expired certificate.
///
/// # Errors
/// Returns the reason for which either side rejects the handshake.
pub(crate) fn connect_client(server: &ServerConfig) -> Result<(), Error> {
    let client = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyIssuer))
        .with_no_client_auth();
    handshake(client, server.clone(), UnixTime::now())
}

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

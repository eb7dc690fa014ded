//! Reads a server's certificate without verifying it.
//!
//! The unverified connection is used only for the TLS handshake and is never returned to the
//! caller.

use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio_rustls::{TlsConnector, rustls};

use crate::connect::connect_tcp;
use crate::probe;
use crate::tls::{provider, read_expiry};

/// Returns the earliest expiry in the certificate chain of the server at `host:port`, as Unix time
/// in milliseconds. Requires no CA and also reads expired certificates. The caller must apply a
/// timeout.
///
/// # Errors
/// Returns an error if the connection or the TLS handshake fails, or if no certificate can be
/// parsed.
pub async fn fetch_certificate_expiry(address: &str) -> io::Result<u64> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAny))
        .with_no_client_auth();
    // No server selects the last protocol. It identifies this connection as a probe.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), probe::MARKER.to_vec()];
    // A load balancer may select the certificate by this name (SNI).
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let connection = connect_tcp(address.to_owned()).await?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, connection).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let expiry = chain
        .iter()
        .filter_map(|certificate| yasna::parse_der(certificate, read_expiry).ok())
        .min();
    let expiry =
        expiry.ok_or_else(|| io::Error::other("failed to parse the server's certificate"))?;
    Ok(u64::try_from(expiry).unwrap_or(0) * 1000)
}

#[derive(Debug)]
struct AcceptAny;

impl ServerCertVerifier for AcceptAny {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

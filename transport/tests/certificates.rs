//! Tests certificate-based access to ports, and reloading of renewed certificate files.

#![allow(clippy::unwrap_used, reason = "a panic is how a test reports failure")]

mod captured_log;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use raftmq_transport::{
    Authority, Certificates, IssuedCertificate, Listener, NODE_NAME, Plaintext, Role, Tls, probe,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_stream::StreamExt;

use self::captured_log::CapturedLog;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A server's certificate files, and the CA that issued them.
struct Files {
    authority: Authority,
    directory: tempfile::TempDir,
}

impl Files {
    fn new() -> Self {
        let authority = Authority::new().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let files = Self { authority, directory };
        std::fs::write(
            files.path("ca.crt"),
            files.authority.root_certificate().unwrap().certificate,
        )
        .unwrap();
        files.renew(&files.authority);
        files
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces the server's certificate and key with new ones issued by `authority`.
    fn renew(&self, authority: &Authority) {
        let IssuedCertificate { certificate, key } =
            authority.issue_broker(&["localhost".to_owned()]).unwrap();
        std::fs::write(self.path("tls.crt"), certificate).unwrap();
        std::fs::write(self.path("tls.key"), key).unwrap();
    }

    fn load(&self, plaintext: Option<Plaintext>) -> Certificates {
        let certificate = self.path("tls.crt");
        let key = self.path("tls.key");
        let tls = Tls::Files { certificate, key, ca: Some(self.path("ca.crt")) };
        tls.load(Role::Broker, &[], plaintext).unwrap().unwrap()
    }
}

/// Starts a port that responds to each connection with one byte: the connection's role.
async fn serve(certificates: &Certificates, role: Option<Role>) -> SocketAddr {
    let listener = Listener::bind("127.0.0.1:0", Some(certificates.clone())).await.unwrap();
    let listener = role.into_iter().fold(listener, Listener::role);
    let address = listener.local_addr().unwrap();
    let mut incoming = listener.into_incoming();
    tokio::spawn(async move {
        while let Some(Ok(mut connection)) = incoming.next().await {
            let role = connection.connection_info().role as u8;
            // The client may have disconnected.
            let _ = connection.write_all(&[role]).await;
            let _ = connection.shutdown().await;
        }
    });
    address
}

/// Connects with the client certificate `identity`, and returns the role that the port granted. The
/// server's certificate must be issued by the CA in the file `ca`.
async fn connect(
    port: SocketAddr,
    ca: &Path,
    identity: Option<&IssuedCertificate>,
) -> io::Result<u8> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but aws-lc builds slowly"
    )]
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match identity {
        None => config.with_no_client_auth(),
        Some(identity) => {
            let certificate =
                CertificateDer::from_pem_slice(identity.certificate.as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
            config.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    let tcp = TcpStream::connect(port).await?;
    let name = ServerName::try_from(NODE_NAME).unwrap();
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
    stream.write_all(PREFACE).await?;
    stream.read_u8().await
}

async fn connect_without_tls(port: SocketAddr) -> io::Result<u8> {
    let mut stream = TcpStream::connect(port).await?;
    stream.write_all(PREFACE).await?;
    stream.read_u8().await
}

#[tokio::test]
async fn ports_admit_only_the_required_role() {
    let files = Files::new();
    let certificates = files.load(None);
    let ca = files.path("ca.crt");
    let name_server = files.authority.issue_name_server(&[]).unwrap();
    let operator = files.authority.issue_operator("me").unwrap();
    let broker = files.authority.issue_broker(&[]).unwrap();
    let identities = [None, Some(&name_server), Some(&operator), Some(&broker)];
    let untrusted = Authority::new().unwrap().issue_broker(&[]).unwrap();
    let roles = [Role::Anonymous, Role::NameServer, Role::Operator, Role::Broker];
    let granted @ [anonymous, _, operator_role, broker_role] = roles.map(|role| Some(role as u8));
    // The rows are the remoting, gRPC, admin and peer ports. Each has the role that the port
    // requires, and the roles that it grants to `identities`. An expected `None` means that the
    // connection is rejected.
    for (port, expected) in [
        (None, [anonymous; 4]),
        (Some(Role::Anonymous), granted),
        (Some(Role::Operator), [None, None, operator_role, broker_role]),
        (Some(Role::Broker), [None, None, None, broker_role]),
    ] {
        let address = serve(&certificates, port).await;
        for (identity, expected) in identities.into_iter().zip(expected) {
            assert_eq!(connect(address, &ca, identity).await.ok(), expected, "{port:?}");
        }
        let is_for_clients = port.is_none_or(|port| port == Role::Anonymous);
        assert_eq!(connect_without_tls(address).await.is_ok(), is_for_clients, "{port:?}");
        assert_eq!(connect(address, &ca, Some(&untrusted)).await.is_ok(), port.is_none());
    }
}

#[test]
fn server_rejects_a_certificate_of_another_role() {
    let files = Files::new();
    let certificate = files.path("tls.crt");
    let key = files.path("tls.key");
    let tls = Tls::Files { certificate, key, ca: Some(files.path("ca.crt")) };
    tls.check(Role::Broker).unwrap();
    let error = tls.check(Role::NameServer).unwrap_err().to_string();
    assert!(error.contains("identifies a broker, but this server is a name server"), "{error}");
}

#[test]
fn host_name_cannot_add_a_second_role() {
    let authority = Authority::new().unwrap();
    assert!(authority.issue_name_server(&["RaftMQ-Broker".to_owned()]).is_err());
    assert!(authority.issue_broker(&["raftmq-namesrv".to_owned()]).is_err());
}

#[tokio::test]
async fn plaintext_policy_is_enforced_per_port() {
    let files = Files::new();
    for (plaintext, expected) in [
        (Plaintext::All, [Some(Role::Broker as u8); 2]),
        (Plaintext::Clients, [Some(Role::Anonymous as u8), None]),
        (Plaintext::None, [None; 2]),
    ] {
        let certificates = files.load(Some(plaintext));
        for (port, expected) in [None, Some(Role::Broker)].into_iter().zip(expected) {
            let address = serve(&certificates, port).await;
            assert_eq!(connect_without_tls(address).await.ok(), expected, "{plaintext:?}");
        }
    }
}

#[tokio::test]
async fn each_cause_of_a_rejection_is_logged_once_and_probes_are_not() {
    let log = CapturedLog::start();
    let files = Files::new();
    let port = serve(&files.load(None), Some(Role::Broker)).await;

    for request in [probe::HTTP2, probe::HTTP1, probe::REMOTING, probe::TLS] {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(request).await.unwrap();
        // The server resets the connection if it has not read the whole request.
        let _end = stream.read_to_end(&mut Vec::new()).await;
    }
    assert_eq!(log.text(), "");

    let operator = files.authority.issue_operator("me").unwrap();
    let untrusted = Authority::new().unwrap().issue_broker(&[]).unwrap();
    for _ in 0..2 {
        connect_without_tls(port).await.unwrap_err();
        for identity in [None, Some(&operator), Some(&untrusted)] {
            connect(port, &files.path("ca.crt"), identity).await.unwrap_err();
        }
    }
    for cause in ["without TLS", "may not connect to this port", "invalid peer certificate"] {
        assert_eq!(log.text().matches(cause).count(), 1, "{}", log.text());
    }
}

#[tokio::test]
async fn renewed_certificates_apply_without_a_restart() {
    let files = Files::new();
    let certificates = files.load(None);
    let port = serve(&certificates, None).await;
    let ca = files.path("ca.crt");
    let next_ca = files.path("next.crt");
    let next = Authority::new().unwrap();
    std::fs::write(&next_ca, next.root_certificate().unwrap().certificate).unwrap();

    // A new key without its certificate is ignored.
    std::fs::write(files.path("tls.key"), next.issue_broker(&[]).unwrap().key).unwrap();
    certificates.reload();
    connect(port, &ca, None).await.unwrap();

    // A certificate from a CA that is not trusted yet is ignored.
    let old = files.path("old.crt");
    std::fs::copy(&ca, &old).unwrap();
    files.renew(&next);
    certificates.reload();
    connect(port, &old, None).await.unwrap();

    std::fs::copy(&next_ca, &ca).unwrap();
    certificates.reload();
    connect(port, &old, None).await.unwrap_err();
    connect(port, &next_ca, None).await.unwrap();
}

#[tokio::test]
async fn certificate_that_only_a_client_may_use_is_rejected_without_a_ca() {
    let files = Files::new();
    let key = rcgen::KeyPair::generate().unwrap();
    std::fs::write(files.path("tls.key"), key.serialize_pem()).unwrap();
    let load = |purpose| {
        let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.extended_key_usages = vec![purpose];
        std::fs::write(files.path("tls.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        let tls =
            Tls::Files { certificate: files.path("tls.crt"), key: files.path("tls.key"), ca: None };
        tls.load(Role::Broker, &[], None).map(drop).map_err(|error| error.to_string())
    };
    load(rcgen::ExtendedKeyUsagePurpose::ServerAuth).unwrap();
    let error = load(rcgen::ExtendedKeyUsagePurpose::ClientAuth).unwrap_err();
    assert!(error.contains("allow server authentication"), "{error}");
}

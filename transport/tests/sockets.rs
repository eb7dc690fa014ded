//! Tests the accept loop over real sockets, against a port that serves the gRPC health service.

#![allow(clippy::unwrap_used, reason = "a panic is how a test reports failure")]

mod captured_log;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use raftmq_transport::{ConnectionInfo, Limits, Listener, NamedListener, Tls, serve_http};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_util::sync::CancellationToken;
use tonic::service::InterceptorLayer;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tower::service_fn;

use self::captured_log::CapturedLog;

/// A timeout that is long enough for a loaded machine. Passing tests never reach it.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A handshake timeout that active clients meet even on a loaded machine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn plaintext_and_tls_share_the_port() {
    let (tls, certificate, _files) = certificate_files();
    let port = serve(tls, Limits::default()).await;
    check_health(plaintext(port)).await.unwrap();
    check_health(encrypted(port, &certificate)).await.unwrap();
}

#[tokio::test]
async fn tls_client_is_rejected_immediately_when_tls_is_off() {
    let (_, certificate, _files) = certificate_files();
    let port = serve(Tls::Off, Limits::default()).await;
    check_health(encrypted(port, &certificate)).await.unwrap_err();
    check_health(plaintext(port)).await.unwrap();
}

#[tokio::test]
async fn tls_rejections_are_logged_with_a_rate_limit() {
    let log = CapturedLog::start();
    let port = serve(Tls::Off, Limits::default()).await;
    for _ in 0..2 {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(b"\x16\x03\x01").await.unwrap();
        assert_closed(stream).await;
    }
    let logged = log.text();
    assert_eq!(logged.matches("requested TLS, which is disabled").count(), 1, "{logged}");
}

#[tokio::test]
async fn stalled_handshakes_time_out_without_blocking_other_clients() {
    let limits = Limits { handshake_timeout: HANDSHAKE_TIMEOUT, ..Limits::default() };
    let (tls, certificate, _files) = certificate_files();
    let port = serve(tls, limits).await;

    let mut stalled = Vec::new();
    for opening in [&b""[..], b"PRI * HT", b"\x16\x03\x01"] {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(opening).await.unwrap();
        stalled.push(stream);
    }
    check_health(plaintext(port)).await.unwrap();
    check_health(encrypted(port, &certificate)).await.unwrap();
    for stream in stalled {
        assert_closed(stream).await;
    }
}

#[tokio::test]
async fn connection_with_an_invalid_preface_is_closed_immediately() {
    let (tls, _, _files) = certificate_files();
    let port = serve(tls, Limits::default()).await;
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"\0\0\0\0", b"\x16\x03\x01\0\x04\xff\0\0\0"] {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        assert_closed(stream).await;
    }
    check_health(plaintext(port)).await.unwrap();
}

#[tokio::test]
async fn idle_unprotected_connections_are_evicted_for_new_ones() {
    let limits = Limits { connections_max: 2, ..Limits::default() };
    let port = serve(Tls::Off, limits).await;
    let mut idle_streams = Vec::new();
    // The last three connections send the HTTP/2 preface but no request.
    for opening in [&b""[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        for _ in 0..3 {
            let mut stream = TcpStream::connect(port).await.unwrap();
            stream.write_all(opening).await.unwrap();
            idle_streams.push(stream);
        }
    }
    check_health(plaintext(port)).await.unwrap();
    for stream in idle_streams.into_iter().take(4) {
        assert_closed(stream).await;
    }
}

#[tokio::test]
async fn protected_connections_survive_when_the_port_is_full() {
    let limits = Limits { connections_max: 1, ..Limits::default() };
    let port = serve(Tls::Off, limits).await;
    let client = plaintext(port);
    check_health(client.clone()).await.unwrap();
    assert_closed(TcpStream::connect(port).await.unwrap()).await;
    check_health(client.clone()).await.unwrap();
    drop(client);
    wait_for_health(port).await;
}

#[tokio::test]
async fn http_responds_when_idle_connections_fill_the_port() {
    let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
    let limits =
        Limits { connections_max: 2, handshake_timeout: HANDSHAKE_TIMEOUT, ..Limits::default() };
    let port = listener.local_addr().unwrap();
    let router = axum::Router::new().route("/", axum::routing::get("here"));
    let stop = CancellationToken::new();
    let served = tokio::spawn(serve_http(listener.limits(limits), router, stop.clone()));

    let mut idle_streams = Vec::new();
    for opening in [&b""[..], b"GET / HT", b""] {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(opening).await.unwrap();
        idle_streams.push(stream);
    }
    let mut client = TcpStream::connect(port).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut response = String::new();
    // The read completes when the server closes this connection, which is idle after the response.
    let read = client.read_to_string(&mut response);
    tokio::time::timeout(TEST_TIMEOUT, read).await.unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("here"), "{response}");
    for stream in idle_streams {
        assert_closed(stream).await;
    }
    stop.cancel();
    tokio::time::timeout(TEST_TIMEOUT, served).await.unwrap().unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn kernel_buffers_little_for_a_client_that_does_not_read() {
    let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut incoming = listener.into_incoming();
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let mut server = tokio_stream::StreamExt::next(&mut incoming).await.unwrap().unwrap();
    // A single write takes all that fits. Most of that is in the client's receive buffer.
    let written = server.write(&vec![0; 8 << 20]).await.unwrap();
    assert!(written < 512 << 10, "the kernel accepted {written} bytes");
}

#[tokio::test]
async fn fixed_receive_buffer_does_not_grow_while_the_server_reads() {
    let limits = Limits { has_fixed_receive_buffers: true, ..Limits::default() };
    let listener = Listener::bind("127.0.0.1:0", None).await.unwrap().limits(limits);
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut incoming = listener.into_incoming();
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let mut server = tokio_stream::StreamExt::next(&mut incoming).await.unwrap().unwrap();
    tokio::spawn(async move { client.write_all(&vec![0; 256 << 20]).await });
    // The runtime has one thread, so a read returns about what the kernel has queued.
    let mut buffer = vec![0; 32 << 20];
    let mut largest = 0;
    while let bytes @ 1.. = server.read(&mut buffer).await.unwrap() {
        largest = largest.max(bytes);
    }
    assert!(largest < 1 << 20, "one read returned {largest} bytes");
}

#[tokio::test]
async fn amqp_connection_is_routed_with_its_protocol_header() {
    const HEADER: &[u8; 8] = b"AMQP\x03\x01\x00\x00";
    let (sender, mut connections) = tokio::sync::mpsc::channel(1);
    let listener = Listener::bind("127.0.0.1:0", None).await.unwrap().route_amqp_to(sender);
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let _incoming = listener.into_incoming();
    client.write_all(&HEADER[..1]).await.unwrap();
    let mut server = tokio::time::timeout(TEST_TIMEOUT, connections.recv()).await.unwrap().unwrap();
    client.write_all(&HEADER[1..]).await.unwrap();
    drop(client);
    let mut received = Vec::new();
    server.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, HEADER);
    assert!(!server.connection_info().is_tls());
}

#[tokio::test]
async fn proxy_header_precedes_tls_and_has_a_deadline() {
    let (tls, certificate, _files) = certificate_files();
    let certificates = tls.load(raftmq_transport::Role::Broker, &[], None).unwrap();
    let named =
        NamedListener { proxies: vec!["127.0.0.0/8".parse().unwrap()], ..Default::default() };
    let limits = Limits { handshake_timeout: HANDSHAKE_TIMEOUT, ..Limits::default() };
    let listener = Listener::bind("127.0.0.1:0", certificates).await.unwrap();
    let port = listener.local_addr().unwrap();
    let mut incoming = listener.limits(limits).part_of(Some(&named)).into_incoming();
    let mut stalled = TcpStream::connect(port).await.unwrap();
    stalled.write_all(b"PROXY TCP4 ").await.unwrap();

    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    tokio::spawn(check_health(encrypted(proxy.local_addr().unwrap(), &certificate)));
    let (mut client, _) = proxy.accept().await.unwrap();
    let mut upstream = TcpStream::connect(port).await.unwrap();
    upstream.write_all(b"PROXY TCP4 192.0.2.1 192.0.2.2 7 8\r\n").await.unwrap();
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut upstream).await });
    let accepted = tokio::time::timeout(TEST_TIMEOUT, tokio_stream::StreamExt::next(&mut incoming));
    let server = accepted.await.unwrap().unwrap().unwrap();
    assert!(server.connection_info().is_tls());
    assert_eq!(server.connection_info().address.to_string(), "192.0.2.1:7");
    assert_closed(stalled).await;
}

#[tokio::test]
async fn dropping_the_stream_closes_the_port() {
    let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
    let port = listener.local_addr().unwrap();
    drop(listener.into_incoming());
    let closed = async {
        while TcpStream::connect(port).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, closed).await.unwrap();
}

/// Serves the health service. A connection becomes *protected* with its first request; when the
/// port is at its connection limit, unprotected connections are evicted to admit new ones.
async fn serve(tls: Tls, limits: Limits) -> SocketAddr {
    let certificates = tls.load(raftmq_transport::Role::Broker, &[], None).unwrap();
    let listener = Listener::bind("127.0.0.1:0", certificates).await.unwrap().limits(limits);
    let port = listener.local_addr().unwrap();
    let (_, health) = tonic_health::server::health_reporter();
    let keep = InterceptorLayer::new(|request| {
        ConnectionInfo::protect(&request);
        Ok(request)
    });
    let server = tonic::transport::Server::builder().layer(keep).add_service(health);
    tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
    port
}

fn plaintext(port: SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{port}")).unwrap().connect_lazy()
}

fn encrypted(port: SocketAddr, certificate: &Path) -> Channel {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificate).unwrap()).unwrap();
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but aws-lc builds slowly"
    )]
    let mut config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let connect = service_fn(move |_| {
        let connector = connector.clone();
        async move {
            let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
            let tcp = TcpStream::connect(port).await?;
            connector.connect(name, tcp).await.map(TokioIo::new)
        }
    });
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(connect)
}

async fn check_health(channel: Channel) -> Result<(), tonic::Status> {
    let request = HealthCheckRequest { service: String::new() };
    let call = async move { HealthClient::new(channel).check(request).await };
    tokio::time::timeout(TEST_TIMEOUT, call).await.unwrap().map(drop)
}

async fn wait_for_health(port: SocketAddr) {
    let served = async {
        while check_health(plaintext(port)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, served).await.unwrap();
}

/// Asserts that the server closes `stream`. A TLS alert or a TCP reset also counts as closing.
async fn assert_closed(mut stream: TcpStream) {
    let mut rest = Vec::new();
    let _end = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest)).await.unwrap();
    assert!(rest.len() < 64, "unexpected response: {rest:?}");
}

/// Writes a self-signed certificate for `localhost`. The files exist until the returned directory
/// is dropped.
fn certificate_files() -> (Tls, PathBuf, tempfile::TempDir) {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let certificate = dir.path().join("cert.pem");
    let key = dir.path().join("key.pem");
    std::fs::write(&certificate, generated.cert.pem()).unwrap();
    std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
    (Tls::Files { certificate: certificate.clone(), key, ca: None }, certificate, dir)
}

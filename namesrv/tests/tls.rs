//! Tests broker authentication, limits and certificate reloading with TLS enabled.
//!
//! This is a separate test binary because the name server installs its certificate process-wide.
//! Channels from `raftmq_transport::channel` present it until the test installs a broker's.

#![allow(clippy::unwrap_used, reason = "a panic is the intended way to fail a test")]

use std::time::{Duration, UNIX_EPOCH};

use metrics_exporter_prometheus::PrometheusBuilder;
use raftmq_namesrv::route_table::{TOPICS_GUARANTEED, TOPICS_MAX};
use raftmq_namesrv::{Config, NameServer};
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::{DiscoveredNode, GroupRoute, RegisterRequest, RouteMember, RouteTopic};
use raftmq_proto::route::auto_created_topic;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::{QueryRouteRequest, Resource};
use raftmq_transport::{Authority, Tls, init_operator_tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Endpoint;

#[tokio::test]
async fn tls_authenticates_brokers_keeps_limits_and_reloads_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let authority = Authority::new().unwrap();
    let issue = || {
        let node = authority.issue_name_server(&[]).unwrap();
        std::fs::write(path("tls.crt"), node.certificate).unwrap();
        std::fs::write(path("tls.key"), node.key).unwrap();
    };
    issue();
    let now_s = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let issued_s = now_s();
    std::fs::write(path("ca.crt"), authority.root_certificate().unwrap().certificate).unwrap();
    let config = Config {
        listen: "127.0.0.1:0".to_owned(),
        http_listen: "127.0.0.1:0".to_owned(),
        tls: Tls::Files {
            certificate: path("tls.crt"),
            key: path("tls.key"),
            ca: Some(path("ca.crt")),
        },
        ..Config::default()
    };
    let metrics = PrometheusBuilder::new().install_recorder().unwrap();
    let server = NameServer::start(config, metrics.clone()).await.unwrap();
    let url = format!("http://{}", server.client_address());
    let endpoint = Endpoint::from_shared(url).unwrap();

    let member =
        RouteMember { node_id: 1, client_address: "a:1".to_owned(), ..RouteMember::default() };
    let route = GroupRoute {
        cluster: "c".to_owned(),
        broker_group: "a".to_owned(),
        leader_id: 1,
        members: vec![member],
        topics: vec![RouteTopic { queue_count: 512, ..auto_created_topic("demo") }],
        ..GroupRoute::default()
    };
    let register = || RegisterRequest { route: Some(route.clone()), ttl_ms: 60_000 };
    let anonymous = endpoint.connect_lazy();
    let rejected = NameServerClient::new(anonymous.clone()).register(register()).await.unwrap_err();
    assert_eq!(rejected.code(), Code::Unauthenticated, "{rejected}");
    let counted = r#"raftmq_namesrv_registrations_total{result="rejected_unauthorized"} 1"#;
    assert!(metrics.render().contains(counted), "{}", metrics.render());
    let node = || DiscoveredNode { broker_group: "a".to_owned(), ..DiscoveredNode::default() };
    let rejected = NameServerClient::new(anonymous.clone()).announce_node(node()).await;
    assert_eq!(rejected.unwrap_err().code(), Code::Unauthenticated);
    let mut client = MessagingServiceClient::new(anonymous);
    client.query_route(QueryRouteRequest::default()).await.unwrap();
    let mut name_server = NameServerClient::new(raftmq_transport::channel(&endpoint));
    let rejected = name_server.register(register()).await.unwrap_err();
    assert_eq!(rejected.code(), Code::Unauthenticated, "{rejected}");
    assert_eq!(name_server.announce_node(node()).await.unwrap_err().code(), Code::Unauthenticated);
    let issued = authority.issue_operator("operator").unwrap();
    std::fs::write(path("client.crt"), issued.certificate).unwrap();
    std::fs::write(path("client.key"), issued.key).unwrap();
    let identity = Some((path("client.crt"), path("client.key")));
    init_operator_tls(path("ca.crt"), identity, None).unwrap();
    let mut operator = NameServerClient::new(raftmq_transport::channel(&endpoint));
    assert_eq!(operator.announce_node(node()).await.unwrap_err().code(), Code::Unauthenticated);
    let issued = authority.issue_broker(&[]).unwrap();
    std::fs::write(path("client.crt"), issued.certificate).unwrap();
    std::fs::write(path("client.key"), issued.key).unwrap();
    let identity = Some((path("client.crt"), path("client.key")));
    init_operator_tls(path("ca.crt"), identity, None).unwrap();
    let mut broker = NameServerClient::new(raftmq_transport::channel(&endpoint));
    assert_eq!(broker.register(register()).await.unwrap().into_inner().rejection, "");
    broker.announce_node(node()).await.unwrap();

    // Limits also apply to authenticated brokers, and a rejected group does not affect others.
    // One request cannot contain enough topics, so the third of three groups exceeds the limit.
    let topics: Vec<_> = (0..=TOPICS_MAX / 3 + TOPICS_GUARANTEED)
        .map(|number| auto_created_topic(&format!("t{number}")))
        .collect();
    for name in ["large-1", "large-2"] {
        let large =
            GroupRoute { broker_group: name.to_owned(), topics: topics.clone(), ..route.clone() };
        let request = RegisterRequest { route: Some(large), ttl_ms: 60_000 };
        assert_eq!(broker.register(request).await.unwrap().into_inner().rejection, "");
    }
    for (route, expected) in [
        (GroupRoute { term: u64::MAX, ..route.clone() }, "implausibly far ahead"),
        (GroupRoute { broker_group: "greedy".to_owned(), topics, ..route.clone() }, "topic limit"),
    ] {
        let request = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
        let rejection = broker.register(request).await.unwrap().into_inner().rejection;
        assert!(rejection.contains(expected), "{rejection}");
    }
    assert_eq!(broker.register(register()).await.unwrap().into_inner().rejection, "");

    // With a flow control window of 0, this client never reads its responses. Together they exceed
    // the server's per-connection memory limit for responses. Other connections must still be
    // served.
    let stalled = raftmq_transport::channel(&endpoint.clone().initial_stream_window_size(0));
    let topic = Some(Resource { name: "demo".to_owned(), ..Resource::default() });
    let query = QueryRouteRequest { topic, ..QueryRouteRequest::default() };
    let mut unread = JoinSet::new();
    for _ in 0..1000 {
        let mut client = MessagingServiceClient::new(stalled.clone());
        let query = query.clone();
        unread.spawn(async move { client.query_route(query).await.is_ok() });
    }
    let full = async {
        while !metrics
            .render()
            .contains(r#"raftmq_requests_rejected_total{cause="response_bytes"}"#)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(50), full).await.expect("responses are not limited");
    let response = client.query_route(query).await.unwrap().into_inner();
    assert_eq!(response.message_queues.len(), 512, "{:?}", response.status);
    unread.shutdown().await;

    // The metrics port supports TLS too: it responds to an invalid handshake with an alert.
    let mut scraper = TcpStream::connect(server.http_address()).await.unwrap();
    scraper.write_all(&[0x16, 3, 1, 0, 4, 0, 0, 0, 0]).await.unwrap();
    assert_eq!(scraper.read_u8().await.unwrap(), 0x15);

    // The server must detect new certificate files by itself. Certificate times have a resolution
    // of one second, so wait for the next second before reissuing.
    let before = expiry(&server).await;
    while now_s() == issued_s {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    issue();
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(60)).await;
    tokio::time::resume();
    assert!(expiry(&server).await > before, "the certificate was not reloaded within a minute");
}

/// Scrapes the metrics and returns the expiry time of the server's certificate.
async fn expiry(server: &NameServer) -> f64 {
    let mut scraper = TcpStream::connect(server.http_address()).await.unwrap();
    scraper.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let mut page = String::new();
    scraper.read_to_string(&mut page).await.unwrap();
    let mut series =
        page.lines().filter(|line| line.starts_with("raftmq_certificate_expiry_seconds"));
    let (_, seconds) = series.find_map(|line| line.split_once("tls.crt\"} ")).expect(&page);
    seconds.parse().unwrap()
}

//! Only brokers register. A process of its own, since this one has the certificate of a node.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use metrics_exporter_prometheus::PrometheusBuilder;
use raftmq_listener::Authority;
use raftmq_listener::Tls;
use raftmq_namesrv::Config;
use raftmq_namesrv::NameServer;
use raftmq_proto::raftmq::GroupRoute;
use raftmq_proto::raftmq::RegisterRequest;
use raftmq_proto::raftmq::RouteMember;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::v2::QueryRouteRequest;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::Code;
use tonic::transport::Endpoint;

#[tokio::test]
async fn a_registration_needs_the_certificate_of_a_node_and_a_question_needs_none() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let authority = Authority::new().unwrap();
    let node = authority.node(&[]).unwrap();
    std::fs::write(path("ca.crt"), authority.own().unwrap().certificate).unwrap();
    std::fs::write(path("tls.crt"), node.certificate).unwrap();
    std::fs::write(path("tls.key"), node.key).unwrap();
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
        group: "a".to_owned(),
        leader_id: 1,
        members: vec![member],
        ..GroupRoute::default()
    };
    let register = || RegisterRequest { route: Some(route.clone()), ttl_ms: 5_000 };
    let stranger = endpoint.connect_lazy();
    let refused = NameServerClient::new(stranger.clone()).register(register()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    let counted = r#"raftmq_namesrv_registrations_total{result="refused_stranger"} 1"#;
    assert!(metrics.render().contains(counted), "{}", metrics.render());
    let mut client = MessagingServiceClient::new(stranger);
    client.query_route(QueryRouteRequest::default()).await.unwrap();
    let mut broker = NameServerClient::new(raftmq_listener::channel(&endpoint));
    assert_eq!(broker.register(register()).await.unwrap().into_inner().refusal, "");

    // The port for metrics speaks TLS, too: it answers a wrong handshake with an alert.
    let mut scraper = TcpStream::connect(server.http_address()).await.unwrap();
    scraper.write_all(&[0x16, 3, 1, 0, 4, 0, 0, 0, 0]).await.unwrap();
    assert_eq!(scraper.read_u8().await.unwrap(), 0x15);
}

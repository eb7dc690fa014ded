//! Integration tests that act as clients and leaders of a name server over real sockets.

#![allow(clippy::unwrap_used, reason = "a panic is the intended way to fail a test")]

use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use raftmq_namesrv::config::Tls;
use raftmq_namesrv::{Config, NameServer, StartError};
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::{
    GroupRoute, ListRoutesRequest, RegisterRequest, RegisterResponse, RouteMember,
};
use raftmq_proto::remoting::{Frame, codes, read_frame};
use raftmq_proto::route::auto_created_topic;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::{
    Broker, Code, EndTransactionRequest, GetOffsetRequest, Message, MessageQueue,
    NotifyClientTerminationRequest, QueryAssignmentRequest, QueryRouteRequest,
    RecallMessageRequest, Resource, SendMessageRequest, TelemetryCommand,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

#[tokio::test]
async fn registered_routes_are_served_to_clients() {
    let (server, channel) = start().await;
    let mut clients = MessagingServiceClient::new(channel.clone());
    let mut leaders = NameServerClient::new(channel);

    let no_group = query(&mut clients, "demo").await;
    assert_eq!(no_group, (Code::HaNotAvailable, "no broker group has registered yet".into(), 0));

    let register = RegisterRequest { route: Some(route()), ttl_ms: 60_000 };
    let response = leaders.register(register.clone()).await.unwrap().into_inner();
    assert_eq!(response.rejection, "");

    let (code, _, queues) = query(&mut clients, "demo").await;
    assert_eq!((code, queues), (Code::Ok, 8));
    let (code, message, _) = query(&mut clients, "other").await;
    assert_eq!(code, Code::TopicNotFound);
    assert!(message.ends_with("create it with: raftmq topic create other"), "{message}");
    let (code, _, _) = query(&mut clients, "no such name").await;
    assert_eq!(code, Code::IllegalTopic);

    let mut deposed = register;
    deposed.route.as_mut().unwrap().term = 1;
    let response = leaders.register(deposed).await.unwrap().into_inner();
    assert_eq!(response.rejection, "term 1 is older than term 2, led by node 1");

    let listed = leaders.list_routes(ListRoutesRequest {}).await.unwrap().into_inner().routes;
    assert_eq!(listed[0].route, Some(route()));
    server.shutdown().await;
}

#[tokio::test]
async fn missing_topics_of_both_protocols_are_listed_until_they_exist() {
    let (server, channel) = start().await;
    let mut leaders = NameServerClient::new(channel.clone());
    leaders.register(RegisterRequest { route: Some(route()), ttl_ms: 60_000 }).await.unwrap();
    query(&mut MessagingServiceClient::new(channel), "new").await;
    let mut client = TcpStream::connect(server.client_address()).await.unwrap();
    let request = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", "new");
    client.write_all(&request.encode()).await.unwrap();
    let response = read_frame(&mut client, |_| true).await.unwrap().unwrap();
    assert_eq!(response.code, codes::TOPIC_NOT_EXIST);
    let missing =
        leaders.list_routes(ListRoutesRequest {}).await.unwrap().into_inner().missing_topics;
    assert_eq!((missing.len(), missing[0].name.as_str(), missing[0].requests), (1, "new", 2));

    let created = GroupRoute { topics: vec![auto_created_topic("new")], term: 3, ..route() };
    leaders.register(RegisterRequest { route: Some(created), ttl_ms: 60_000 }).await.unwrap();
    let listed = leaders.list_routes(ListRoutesRequest {}).await.unwrap().into_inner();
    assert!(listed.missing_topics.is_empty());
}

#[tokio::test]
async fn restarted_name_server_requests_topics_once() {
    let all = RegisterRequest { route: Some(route()), ttl_ms: 60_000 };
    let without = GroupRoute { topics: vec![], base_revision: Some(route().revision), ..route() };
    let heartbeat = RegisterRequest { route: Some(without), ttl_ms: 60_000 };
    for _start in 0..2 {
        let (server, channel) = start().await;
        let mut leaders = NameServerClient::new(channel.clone());
        let response = leaders.register(heartbeat.clone()).await.unwrap().into_inner();
        assert!(response.needs_topics, "{response:?}");
        for request in [&all, &heartbeat] {
            let response = leaders.register(request.clone()).await.unwrap().into_inner();
            assert_eq!(response, RegisterResponse::default());
            let found = query(&mut MessagingServiceClient::new(channel.clone()), "demo").await;
            assert_eq!((found.0, found.2), (Code::Ok, 8));
        }
        server.shutdown().await;
    }
}

#[tokio::test]
async fn assignments_name_every_node_once() {
    let (_server, channel) = start().await;
    let register = RegisterRequest { route: Some(route()), ttl_ms: 60_000 };
    NameServerClient::new(channel.clone()).register(register).await.unwrap();
    let request = |group: &str| QueryAssignmentRequest {
        topic: Some(resource("demo")),
        group: Some(resource(group)),
        ..Default::default()
    };
    let mut clients = MessagingServiceClient::new(channel);
    let response = clients.query_assignment(request("g")).await.unwrap().into_inner();
    assert_eq!(response.assignments.len(), 1);
    let response = clients.query_assignment(request("")).await.unwrap().into_inner();
    assert_eq!(response.status.unwrap().code(), Code::IllegalConsumerGroup);
}

#[tokio::test]
async fn forwarding_failure_reports_its_cause() {
    let (_server, channel) = start().await;
    let mut clients = MessagingServiceClient::new(channel.clone());
    let recall =
        |topic: &str| RecallMessageRequest { topic: Some(resource(topic)), ..Default::default() };
    let no_group = clients.recall_message(recall("demo")).await.unwrap().into_inner();
    assert_eq!(no_group.status.unwrap().code(), Code::HaNotAvailable);

    let mut gone = route();
    // Port 1 refuses connections.
    gone.members[0].client_address = "127.0.0.1:1".to_owned();
    let register = RegisterRequest { route: Some(gone), ttl_ms: 60_000 };
    NameServerClient::new(channel).register(register).await.unwrap();
    let unknown = clients.recall_message(recall("other")).await.unwrap().into_inner();
    assert_eq!(unknown.status.unwrap().code(), Code::TopicNotFound);
    let gone = clients.recall_message(recall("demo")).await.unwrap().into_inner().status.unwrap();
    assert_eq!(gone.code(), Code::HaNotAvailable);
    assert!(gone.message.starts_with("127.0.0.1:1 did not respond"), "{}", gone.message);
}

#[tokio::test]
async fn forwarded_request_returns_the_broker_response() {
    // A second name server stands in for the broker, because its response is recognizable.
    let (leader, _) = start().await;
    let (_server, channel) = start().await;
    let mut route = route();
    route.members[0].client_address = leader.client_address().to_string();
    let register = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
    NameServerClient::new(channel.clone()).register(register).await.unwrap();
    let end = EndTransactionRequest { topic: Some(resource("demo")), ..Default::default() };
    let mut clients = MessagingServiceClient::new(channel);
    let status = clients.end_transaction(end).await.unwrap().into_inner().status.unwrap();
    assert_eq!(status.message, "no broker group has registered yet");
}

#[tokio::test]
async fn telemetry_falls_back_to_follower_when_leader_is_down() {
    let (follower, _) = start().await;
    let (_server, channel) = start().await;
    let mut route = route();
    let mut member = RouteMember { node_id: 2, ..route.members[0].clone() };
    member.broker_name = "broker-a-2".to_owned();
    member.client_address = follower.client_address().to_string();
    route.members.push(member);
    // Port 1 refuses connections.
    route.members[0].client_address = "127.0.0.1:1".to_owned();
    let register = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
    NameServerClient::new(channel.clone()).register(register).await.unwrap();
    let commands = tokio_stream::once(TelemetryCommand::default());
    let stream = MessagingServiceClient::new(channel).telemetry(commands).await.unwrap();
    let response = stream.into_inner().message().await.unwrap().unwrap();
    assert_eq!(response.status.unwrap().message, "no broker group has registered yet");
}

#[tokio::test]
async fn queue_request_is_forwarded_to_its_broker_group() {
    let (leader, _) = start().await;
    let (_server, channel) = start().await;
    let mut registry = NameServerClient::new(channel.clone());
    // Port 1 refuses connections.
    let addresses = ["127.0.0.1:1".to_owned(), leader.client_address().to_string()];
    for (name, address) in ["broker-a", "broker-b"].into_iter().zip(addresses) {
        let mut route = GroupRoute { broker_group: name.to_owned(), ..route() };
        route.members[0].broker_name = format!("{name}-1");
        route.members[0].client_address = address;
        let register = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
        registry.register(register).await.unwrap();
    }
    let mut clients = MessagingServiceClient::new(channel);
    for (name, expected) in
        [("broker-a-1", "127.0.0.1:1 did not respond"), ("broker-b-1", "no broker group")]
    {
        let broker = Some(Broker { name: name.to_owned(), ..Default::default() });
        let topic = Some(resource("demo"));
        let message_queue = Some(MessageQueue { topic, broker, ..Default::default() });
        let request = GetOffsetRequest { message_queue, ..Default::default() };
        let status = clients.get_offset(request).await.unwrap().into_inner().status.unwrap();
        assert!(status.message.starts_with(expected), "{}", status.message);
    }
}

#[tokio::test]
async fn request_that_crashes_brokers_is_tried_only_twice() {
    let (_server, channel) = start().await;
    let mut registry = NameServerClient::new(channel.clone());
    let mut dying = JoinSet::new();
    for number in 0..4 {
        let broker = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut route = GroupRoute { broker_group: format!("broker-{number}"), ..route() };
        route.members[0].broker_name = format!("broker-{number}-1");
        route.members[0].client_address = broker.local_addr().unwrap().to_string();
        let register = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
        assert_eq!(registry.register(register).await.unwrap().into_inner().rejection, "");
        dying.spawn(async move {
            let (mut connection, _) = broker.accept().await.unwrap();
            // Read part of the request body, which follows about 300 bytes of headers.
            connection.read_exact(&mut [0; 900]).await.unwrap();
        });
    }
    let transaction_id = "x".repeat(1000);
    let topic = Some(resource("demo"));
    let end = EndTransactionRequest { topic, transaction_id, ..Default::default() };
    let mut clients = MessagingServiceClient::new(channel);
    let status = clients.end_transaction(end).await.unwrap().into_inner().status.unwrap();
    assert_eq!(status.code(), Code::HaNotAvailable);
    for _ in 0..2 {
        dying.join_next().await.unwrap().unwrap();
    }
    assert!(dying.try_join_next().is_none(), "the request was forwarded to a third broker");
}

#[tokio::test]
async fn client_termination_reaches_all_groups_when_one_is_down() {
    let (_server, channel) = start().await;
    let mut registry = NameServerClient::new(channel.clone());
    let live_broker = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // Port 1 refuses connections.
    let addresses = ["127.0.0.1:1".to_owned(), live_broker.local_addr().unwrap().to_string()];
    for (name, address) in ["broker-a", "broker-b"].into_iter().zip(addresses) {
        let mut route = GroupRoute { broker_group: name.to_owned(), ..route() };
        route.members[0].broker_name = format!("{name}-1");
        route.members[0].client_address = address;
        let register = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
        registry.register(register).await.unwrap();
    }
    let mut clients = MessagingServiceClient::new(channel);
    tokio::select! {
        accepted = live_broker.accept() => drop(accepted.unwrap()),
        response = clients.notify_client_termination(NotifyClientTerminationRequest::default()) => {
            panic!("{response:?}")
        }
    }
}

#[tokio::test]
async fn hung_groups_do_not_block_a_broadcast() {
    let (_server, channel) = start().await;
    let mut registry = NameServerClient::new(channel.clone());
    let mut brokers = Vec::new();
    for number in 0..12 {
        let broker = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut route = GroupRoute { broker_group: format!("broker-{number}"), ..route() };
        route.members[0].broker_name = format!("broker-{number}-1");
        route.members[0].client_address = broker.local_addr().unwrap().to_string();
        let register = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
        assert_eq!(registry.register(register).await.unwrap().into_inner().rejection, "");
        brokers.push(broker);
    }
    let mut clients = MessagingServiceClient::new(channel);
    tokio::spawn(async move {
        clients.notify_client_termination(NotifyClientTerminationRequest::default()).await
    });
    let all_contacted = async {
        let mut hanging = Vec::new();
        for broker in &brokers {
            hanging.push(broker.accept().await.unwrap());
        }
    };
    // Each forwarded request times out after 3 s.
    tokio::time::timeout(Duration::from_secs(30), all_contacted)
        .await
        .expect("a group was not contacted");
}

#[tokio::test]
async fn large_requests_that_wait_for_a_broker_are_limited_in_bytes() {
    let (_server, channel) = start().await;
    // This broker accepts connections but never responds.
    let broker = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut route = route();
    route.members[0].client_address = broker.local_addr().unwrap().to_string();
    let register = RegisterRequest { route: Some(route), ttl_ms: 60_000 };
    NameServerClient::new(channel.clone()).register(register).await.unwrap();
    let body = vec![7; 4 << 20];
    let send = |_| {
        let topic = Some(resource("demo"));
        let message = Message { topic, body: body.clone().into(), ..Default::default() };
        let mut client = MessagingServiceClient::new(channel.clone());
        async move {
            let sent = client.send_message(SendMessageRequest { messages: vec![message] }).await;
            sent.unwrap().into_inner().status.unwrap().code()
        }
    };
    let mut sends: JoinSet<Code> = (0..8).map(send).collect();
    assert_eq!(sends.join_next().await.unwrap().unwrap(), Code::TooManyRequests);
    let (code, _, _) = query(&mut MessagingServiceClient::new(channel), "demo").await;
    assert_eq!(code, Code::Ok, "small requests must still be admitted");
}

#[tokio::test]
async fn probes_and_metrics_are_served_over_http() {
    let (server, _) = start().await;
    for path in ["/livez", "/readyz", "/startupz", "/metrics"] {
        let mut stream = TcpStream::connect(server.http_address()).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 OK"), "{path}: {response}");
    }
}

#[tokio::test]
async fn bind_error_identifies_the_port() {
    let (server, _) = start().await;
    let taken = Config { listen: server.client_address().to_string(), ..config() };
    let error = NameServer::start(taken, handle()).await.err().unwrap();
    assert!(matches!(error, StartError::Bind { purpose: "clients", .. }), "{error}");
}

#[tokio::test]
async fn shutdown_does_not_wait_for_idle_clients() {
    let (server, channel) = start().await;
    query(&mut MessagingServiceClient::new(channel), "demo").await;
    tokio::time::timeout(Duration::from_secs(20), server.shutdown()).await.unwrap();
}

#[tokio::test]
async fn connections_with_only_unsupported_requests_are_evicted() {
    // With so few descriptors, the listener uses its minimum limit of 16 connections.
    let server = NameServer::start(Config { descriptors: 1, ..config() }, handle()).await.unwrap();
    let mut connections = Vec::new();
    for code in [9999; 17].into_iter().chain([codes::GET_BROKER_CLUSTER_INFO]) {
        let mut connection = TcpStream::connect(server.client_address()).await.unwrap();
        connection.write_all(&Frame::request(code).encode()).await.unwrap();
        let response = read_frame(&mut connection, |_| true).await.unwrap();
        assert!(response.is_some(), "connection {} was rejected", connections.len());
        connections.push(connection);
    }
}

#[tokio::test]
async fn remoting_port_serves_routes() {
    // Holding the port on 127.0.0.1 keeps other tests from getting it, while it stays free on
    // 127.0.0.2.
    let reserved = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("127.0.0.2:{}", reserved.local_addr().unwrap().port());
    let with_port = Config { remoting_listen: Some(address.clone()), ..config() };
    let server = NameServer::start(with_port, handle()).await.unwrap();
    let url = format!("http://{}", server.client_address());
    let channel = Endpoint::from_shared(url).unwrap().connect_lazy();
    let register = RegisterRequest { route: Some(route()), ttl_ms: 60_000 };
    NameServerClient::new(channel).register(register).await.unwrap();

    let mut client = TcpStream::connect(address.as_str()).await.unwrap();
    for (code, broker) in [
        (codes::GET_ROUTEINFO_BY_TOPIC, "/brokerDatas/0"),
        (codes::GET_BROKER_CLUSTER_INFO, "/brokerAddrTable/broker-a"),
    ] {
        client.write_all(&Frame::request(code).with("topic", "demo").encode()).await.unwrap();
        let read = tokio::time::timeout(Duration::from_secs(60), read_frame(&mut client, |_| true));
        let response = read.await.expect("timed out waiting for the response").unwrap().unwrap();
        assert_eq!(response.code, codes::SUCCESS, "{}", response.remark);
        let body: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        let found = body.pointer(broker).and_then(|data| data["brokerAddrs"]["0"].as_str());
        assert_eq!(found, Some("127.0.0.1:8181"), "{body}");
    }
}

async fn start() -> (NameServer, Channel) {
    let server = NameServer::start(config(), handle()).await.unwrap();
    let url = format!("http://{}", server.client_address());
    (server, Endpoint::from_shared(url).unwrap().connect_lazy())
}

fn config() -> Config {
    Config {
        listen: "127.0.0.1:0".to_owned(),
        http_listen: "127.0.0.1:0".to_owned(),
        tls: Tls::Off,
        ..Config::default()
    }
}

fn handle() -> metrics_exporter_prometheus::PrometheusHandle {
    PrometheusBuilder::new().build_recorder().handle()
}

fn route() -> GroupRoute {
    let member = RouteMember {
        node_id: 1,
        broker_name: "broker-a-1".to_owned(),
        client_address: "127.0.0.1:8181".to_owned(),
        is_unavailable: false,
        remoting_port: 0,
        listeners: Vec::new(),
    };
    GroupRoute {
        cluster: "DefaultCluster".to_owned(),
        broker_group: "broker-a".to_owned(),
        term: 2,
        leader_id: 1,
        members: vec![member],
        topics: vec![auto_created_topic("demo")],
        revision: 5,
        ..GroupRoute::default()
    }
}

fn resource(name: &str) -> Resource {
    Resource { name: name.to_owned(), ..Resource::default() }
}

/// Queries the route of `topic` and returns the status code, the message and the queue count.
async fn query(
    clients: &mut MessagingServiceClient<Channel>,
    topic: &str,
) -> (Code, String, usize) {
    let request = QueryRouteRequest { topic: Some(resource(topic)), ..Default::default() };
    let response = clients.query_route(request).await.unwrap().into_inner();
    let status = response.status.unwrap();
    (status.code(), status.message, response.message_queues.len())
}

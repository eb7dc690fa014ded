//! Tests of the limits on request size, memory and connections. Exceeding a limit must not affect
//! other clients.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use raftmq_broker::Config;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::remoting::{Frame, codes, read_frame};
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::pull_message_response::Content;
use raftmq_proto::{raftmq as wire, v2};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, request, resource};

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_field_is_rejected_with_its_specific_code() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut client = cluster.client(follower).await;
    let long = |bytes| "A".repeat(bytes);
    for (bytes, expected) in
        [(2 << 10, Code::InvalidTransactionId), (70 << 20, Code::PayloadTooLarge)]
    {
        let end = v2::EndTransactionRequest {
            topic: Some(resource("t")),
            transaction_id: long(bytes),
            resolution: v2::TransactionResolution::Commit.into(),
            ..Default::default()
        };
        let response =
            client.end_transaction(request(end, TEST_TIMEOUT)).await.unwrap().into_inner();
        assert_eq!(code(&response.status), expected, "{response:?}");
    }
    for (names, expected) in [
        (vec![long(65)], Code::IllegalLiteTopic),
        (vec![String::new(); 3_000_000], Code::BadRequest),
    ] {
        let sync = v2::SyncLiteSubscriptionRequest {
            topic: Some(resource("t")),
            group: Some(resource("g")),
            lite_topic_set: names,
            ..Default::default()
        };
        let response = client.sync_lite_subscription(request(sync, TEST_TIMEOUT)).await.unwrap();
        assert_eq!(code(&response.get_ref().status), expected, "{:?}", response.get_ref().status);
    }
    // An empty message takes two bytes on the wire, but several hundred in memory.
    let empty = vec![v2::Message::default(); 1_000_000];
    let response = cluster::send(&mut client, empty).await;
    assert_eq!(code(&response.status), Code::BadRequest, "{:?}", response.status);

    let settings = v2::Settings {
        user_agent: Some(v2::Ua { hostname: long(1 << 10), ..Default::default() }),
        ..Default::default()
    };
    let command = Some(v2::telemetry_command::Command::Settings(settings));
    let command = v2::TelemetryCommand { status: None, command };
    let commands = tokio_stream::iter([command]);
    let mut responses =
        client.telemetry(request(commands, TEST_TIMEOUT)).await.unwrap().into_inner();
    let status = responses.message().await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");
    assert!(status.message().contains("hostname has 1024 bytes; at most 512"), "{status}");

    let topic = wire::CreateTopicRequest { name: long(1 << 10), ..Default::default() };
    let status = cluster.admin(follower).await.create_topic(topic).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");

    let response = cluster::send(&mut client, vec![message("t", "id", "body")]).await;
    assert_eq!(code(&response.status), Code::Ok);
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_with_huge_topic_names_are_rejected_and_not_retained() {
    // The size is below the request limit, so that the name itself is rejected.
    const NAME_BYTES: usize = 512 << 10;
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    for number in 0..20 {
        let topics = vec![resource(&format!("{number}{}", "A".repeat(NAME_BYTES)))];
        let publishing = v2::Publishing { topics, ..Default::default() };
        let pub_sub = Some(v2::settings::PubSub::Publishing(publishing));
        let settings = v2::Settings { pub_sub, ..Default::default() };
        let command = Some(v2::telemetry_command::Command::Settings(settings));
        let commands = tokio_stream::iter([v2::TelemetryCommand { status: None, command }]);
        let mut responses =
            client.telemetry(request(commands, TEST_TIMEOUT)).await.unwrap().into_inner();
        let status = responses.message().await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");
        assert!(status.message().contains("topics.name has"), "{status}");
    }
    assert!(memory_bytes(&cluster, 0, "clients").await < NAME_BYTES);
    let freed = async { while memory_bytes(&cluster, 0, "requests").await >= NAME_BYTES {} };
    tokio::time::timeout(TEST_TIMEOUT, freed).await.expect("the memory was not released");
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_waiting_for_a_leader_are_bounded_by_a_memory_budget() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    for node in (0..3).filter(|node| *node != follower) {
        // Stop the node without transferring leadership.
        cluster.nodes[node].take().unwrap().stop().await;
    }
    let client = cluster.client(follower).await;
    let body = Bytes::from(vec![7; 4 << 20]);
    let send = |number: usize, timeout| {
        let mut client = client.clone();
        let body = body.clone();
        let messages = vec![v2::Message { body, ..message("t", &format!("id-{number}"), "") }];
        async move {
            let send = request(v2::SendMessageRequest { messages }, timeout);
            let response = client.send_message(send).await;
            response.map_or(Code::RequestTimeout, |response| code(&response.get_ref().status))
        }
    };
    let mut sends: JoinSet<Code> = (0..80).map(|number| send(number, TEST_TIMEOUT)).collect();
    assert_eq!(sends.join_next().await.unwrap().unwrap(), Code::TooManyRequests);
    // The budget still admits small requests: the handler, not the budget, rejects this empty one.
    let heartbeat = request(v2::HeartbeatRequest::default(), TEST_TIMEOUT);
    let response = cluster.client(follower).await.heartbeat(heartbeat).await.unwrap();
    assert_eq!(code(&response.get_ref().status), Code::UnrecognizedClientType);
    // The budget admits large requests again once the pending ones are cancelled. An admitted send
    // fails with `HaNotAvailable`, because there is no leader.
    drop(sends);
    let admitted =
        async { while send(80, Duration::from_secs(1)).await != Code::HaNotAvailable {} };
    tokio::time::timeout(TEST_TIMEOUT, admitted).await.expect("the memory was not released");
}

/// Creates the topic `t` with messages of 1, 4 and 3 MiB, and the consumer group `g`.
async fn store_large_messages(cluster: &Cluster, settings: wire::GroupSettings) {
    let leader = cluster.leader().await;
    let mut admin = cluster.admin(leader).await;
    let topic = wire::CreateTopicRequest { name: "t".into(), queue_count: 1, ..Default::default() };
    admin.create_topic(topic).await.unwrap();
    let group = wire::CreateGroupRequest {
        name: "g".into(),
        settings: Some(settings),
        ..Default::default()
    };
    admin.create_group(group).await.unwrap();
    let mut client = cluster.client(leader).await;
    for mib in [1, 4, 3] {
        let body = vec![7; mib << 20].into();
        let message = v2::Message { body, ..message("t", &format!("id-{mib}"), "") };
        assert_eq!(code(&cluster::send(&mut client, vec![message]).await.status), Code::Ok);
    }
}

/// Pulls from the topic of [`store_large_messages`], but reads only the status of the response.
async fn pull_status(
    mut client: MessagingServiceClient<Channel>,
    client_id: &'static str,
    offset: i64,
) -> (Code, Streaming<v2::PullMessageResponse>) {
    let message = v2::PullMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        offset,
        batch_size: 32,
        long_polling_timeout: Some(prost_types::Duration::default()),
        ..Default::default()
    };
    let mut request = request(message, TEST_TIMEOUT);
    request.metadata_mut().insert("x-mq-client-id", client_id.parse().unwrap());
    let mut parts = client.pull_message(request).await.unwrap().into_inner();
    match parts.message().await.unwrap().unwrap().content.unwrap() {
        Content::Status(status) => (status.code(), parts),
        other => panic!("the response starts with {other:?} instead of a status"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_read_responses_is_throttled_alone() {
    let cluster = Cluster::start(3).await;
    store_large_messages(&cluster, wire::GroupSettings::default()).await;
    let leader = cluster.leader().await;
    // Each response has 5 MiB.
    let pull = async |node, client_id| pull_status(cluster.client(node).await, client_id, 0).await;
    for node in [leader, (leader + 1) % 3] {
        let mut unread = Vec::new();
        for _ in 0..20 {
            unread.push(pull(node, "lazy").await);
        }
        let rejected = unread.iter().filter(|(code, _)| *code == Code::TooManyRequests).count();
        assert!((5..18).contains(&rejected), "{rejected} of 20 pulls were rejected");
        assert_eq!(pull(node, "eager").await.0, Code::Ok);
        unread.clear();
        // The node takes a moment to notice that the responses were dropped.
        let admitted = async { while pull(node, "lazy").await.0 != Code::Ok {} };
        tokio::time::timeout(TEST_TIMEOUT, admitted).await.expect("the memory was not released");
    }
}

/// Moves the peer port of a node behind a relay, which passes its responses only while `is_open` is true.
fn gate_peer_responses(config: &mut Config, is_open: watch::Receiver<bool>) {
    let listener = std::net::TcpListener::bind(&config.peer_listen).unwrap();
    listener.set_nonblocking(true).unwrap();
    let target = SocketAddr::new(listener.local_addr().unwrap().ip(), 28085);
    config.peer_listen = target.to_string();
    let listener = TcpListener::from_std(listener).unwrap();
    let relay = move |mut peer: TcpStream, mut is_open: watch::Receiver<bool>| async move {
        let mut node = TcpStream::connect(target).await?;
        peer.set_nodelay(true).and(node.set_nodelay(true))?;
        let ((mut from_peer, mut to_peer), (mut from_node, mut to_node)) =
            (peer.split(), node.split());
        let responses = async {
            let mut buffer = vec![0; 64 << 10];
            while let length @ 1.. = from_node.read(&mut buffer).await? {
                is_open.wait_for(|is_open| *is_open).await.map(drop).map_err(io::Error::other)?;
                to_peer.write_all(&buffer[..length]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = tokio::io::copy(&mut from_peer, &mut to_node) => ended.map(drop),
            ended = responses => ended,
        }
    };
    tokio::spawn(async move {
        while let Ok((peer, _)) = listener.accept().await {
            tokio::spawn(relay(peer, is_open.clone()));
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_that_exceed_the_budget_of_a_follower_do_not_block_its_other_requests() {
    let leader = 0;
    let follower = 1;
    let (gate, is_open) = watch::channel(true);
    let cluster = Cluster::start_with(3, |config| {
        if config.node_id == 1 {
            gate_peer_responses(config, is_open.clone());
        }
    })
    .await;
    cluster.make_leader(leader).await;
    // A follower forwards every pull of a consumer group with a rate limit.
    let settings = wire::GroupSettings { receive_rate_max: Some(100_000), ..Default::default() };
    store_large_messages(&cluster, settings).await;
    cluster.wait_for_convergence().await;
    let wait_for_responses = async |node, mib: Range<usize>| {
        let description = format!("node {node} holds {mib:?} MiB of responses");
        let held_mib = async || memory_bytes(&cluster, node, "responses").await >> 20;
        cluster::wait_for(&description, async || mib.contains(&held_mib().await)).await;
    };

    // Ten responses of 3 MiB leave room for one more in the client's budget of 32 MiB.
    let mut unread = Vec::new();
    for _ in 0..10 {
        unread.push(pull_status(cluster.client(follower).await, "lazy", 2).await);
    }
    wait_for_responses(follower, 30..32).await;
    wait_for_responses(leader, 0..1).await;
    // The follower admits ten further pulls before it sees the first of their responses.
    gate.send_replace(false);
    let lazy = cluster.client(follower).await;
    let _blocked: JoinSet<_> = (0..10).map(|_| pull_status(lazy.clone(), "lazy", 2)).collect();
    wait_for_responses(leader, 30..32).await;
    gate.send_replace(true);
    wait_for_responses(follower, 32..36).await;
    wait_for_responses(leader, 27..30).await;

    let mut eager = cluster.client(follower).await;
    for number in 0..100 {
        let sent = cluster::send(&mut eager, vec![message("t", &format!("small-{number}"), "x")]);
        let sent = tokio::time::timeout(TEST_TIMEOUT / 2, sent).await;
        assert_eq!(code(&sent.expect("the send is blocked by unread responses").status), Code::Ok);
    }
}

/// Returns the `raftmq_memory_bytes` metric of one component of a node.
async fn memory_bytes(cluster: &Cluster, node: usize, component: &str) -> usize {
    let label = format!(r#"component="{component}""#);
    let page = cluster.http_get(node, "/metrics").await;
    let is_match = |line: &&str| line.starts_with("raftmq_memory_bytes") && line.contains(&label);
    let line = page.lines().find(is_match).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn fetching_and_forwarding_peers_are_not_evicted_from_a_full_port() {
    const CONNECTIONS_MAX: usize = 32;
    let cluster = Cluster::start_with(1, |config| config.descriptors = 512).await;
    let broker_group_id = cluster.status(0).await[0].broker_group_id;
    let address = &cluster.configs[0].peer_listen;
    let connect = async || {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        endpoint.connect().await.unwrap()
    };
    let mut fetching = PeerClient::new(connect().await);
    let mut read = tonic::Request::new(wire::ReadLogRequest::default());
    read.metadata_mut().insert("raftmq-to", format!("{broker_group_id:016x}/0/").parse().unwrap());
    fetching.read_log(read).await.unwrap();
    let mut forwarding = AdminClient::new(connect().await);
    let mut query = tonic::Request::new(wire::ClusterStatusRequest {});
    query.metadata_mut().insert("raftmq-group", format!("{broker_group_id:016x}").parse().unwrap());
    forwarding.cluster_status(query).await.unwrap();

    let mut unknown_clients = Vec::new();
    for _ in 0..CONNECTIONS_MAX - 1 {
        unknown_clients.push(TcpStream::connect(address).await.unwrap());
    }
    let closed = tokio::time::timeout(TEST_TIMEOUT, unknown_clients[0].read_u8()).await;
    assert!(closed.is_ok(), "a peer was evicted instead of the oldest idle connection");
}

/// Sends raw bytes as a remoting client. Returns the response code, or `None` if the broker closes
/// the connection instead.
async fn send_raw(cluster: &Cluster, bytes: &[u8]) -> Option<i32> {
    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    // The broker may close the connection before all bytes are written.
    let _ = connection.write_all(bytes).await;
    let response = tokio::time::timeout(TEST_TIMEOUT, read_frame(&mut connection, |_| true)).await;
    response
        .expect("the broker neither responded nor closed the connection")
        .ok()
        .flatten()
        .map(|response| response.code)
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_with_only_unknown_requests_are_evicted_for_clients() {
    // With so few file descriptors, a port accepts only 16 connections.
    let cluster = Cluster::start_with(1, |config| config.descriptors = 1).await;
    let mut unknown_clients = Vec::new();
    for _ in 0..17 {
        let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
        connection.write_all(&Frame::request(9999).encode()).await.unwrap();
        let response =
            tokio::time::timeout(TEST_TIMEOUT, read_frame(&mut connection, |_| true)).await;
        assert!(
            response.unwrap().unwrap().is_some(),
            "connection {} was rejected",
            unknown_clients.len()
        );
        unknown_clients.push(connection);
    }
    let request = Frame::request(codes::GET_BROKER_CLUSTER_INFO);
    assert_eq!(send_raw(&cluster, &request.encode()).await, Some(codes::SUCCESS));
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frames_are_rejected_or_close_the_connection() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let lengths = |bytes: u32, header: u32| [bytes.to_be_bytes(), header.to_be_bytes()].concat();
    let fatal_frames = [
        lengths(3, 0),
        lengths(17 << 20, 5),
        // Headers that exceed their frame, have an unknown serialization type, or are not valid
        // JSON.
        lengths(4, 100),
        [lengths(8, 7 << 24), vec![0; 4]].concat(),
        [lengths(8, 4), b"{{{{".to_vec()].concat(),
    ];
    for bytes in fatal_frames {
        assert_eq!(send_raw(&cluster, &bytes).await, None, "{bytes:?}");
    }
    let request = Frame::request;
    let send = |queue: i64| request(codes::SEND_MESSAGE_V2).with("b", "t").with("e", queue);
    let rejected = [
        (request(-1), codes::REQUEST_CODE_NOT_SUPPORTED),
        (request(9999), codes::REQUEST_CODE_NOT_SUPPORTED),
        (request(codes::HEART_BEAT).with_body("no JSON"), codes::SYSTEM_ERROR),
        (request(codes::HEART_BEAT).with_body(r#"{"clientID":""}"#), codes::SYSTEM_ERROR),
        (send(1 << 31).with_body("b"), codes::SYSTEM_ERROR),
        (send(0).with_body(vec![0; 5 << 20]), codes::MESSAGE_ILLEGAL),
        (
            send(0).with("i", format!("a\u{1}{}\u{2}", "x".repeat(70_000))).with_body("b"),
            codes::MESSAGE_ILLEGAL,
        ),
        (send(0).with("m", true).with_body("no batch"), codes::SYSTEM_ERROR),
        (request(codes::PULL_MESSAGE).with("topic", "t"), codes::SYSTEM_ERROR),
        (request(codes::LOCK_BATCH_MQ), codes::SYSTEM_ERROR),
    ];
    for (request, code) in rejected {
        let response = send_raw(&cluster, &request.encode()).await;
        assert_eq!(
            response,
            Some(code),
            "request {} of {} bytes",
            request.code,
            request.encode().len()
        );
    }
    assert_eq!(send_raw(&cluster, &send(0).with_body("good").encode()).await, Some(codes::SUCCESS));
    let mut client = cluster.client(0).await;
    let received = cluster::receive(&mut client, "t", "g", Duration::ZERO).await;
    assert_eq!(received.len(), 1, "an invalid message was stored");
}

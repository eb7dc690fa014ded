//! Tests of the limits on request size, memory and connections. Exceeding a limit must not affect
//! other clients.

use std::time::Duration;

use bytes::Bytes;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::codes;
use raftmq_proto::remoting::read_frame;
use raftmq_proto::v2;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::pull_message_response::Content;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::cluster;
use crate::cluster::Cluster;
use crate::cluster::PATIENCE;
use crate::cluster::code;
use crate::cluster::message;
use crate::cluster::request;
use crate::cluster::resource;

#[tokio::test(flavor = "multi_thread")]
async fn a_field_that_is_too_long_is_refused_with_its_code() {
    let cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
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
        let answer = client.end_transaction(request(end, PATIENCE)).await.unwrap().into_inner();
        assert_eq!(code(&answer.status), expected, "{answer:?}");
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
        let answer = client.sync_lite_subscription(request(sync, PATIENCE)).await.unwrap();
        assert_eq!(code(&answer.get_ref().status), expected, "{:?}", answer.get_ref().status);
    }
    // An empty message takes two bytes on the wire, but several hundred in memory.
    let empty = vec![v2::Message::default(); 1_000_000];
    let answer = cluster::send(&mut client, empty).await;
    assert_eq!(code(&answer.status), Code::BadRequest, "{:?}", answer.status);

    let settings = v2::Settings {
        user_agent: Some(v2::Ua { hostname: long(1 << 10), ..Default::default() }),
        ..Default::default()
    };
    let command = Some(v2::telemetry_command::Command::Settings(settings));
    let command = v2::TelemetryCommand { status: None, command };
    let commands = tokio_stream::iter([command]);
    let mut answers = client.telemetry(request(commands, PATIENCE)).await.unwrap().into_inner();
    let status = answers.message().await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");
    assert!(status.message().contains("hostname has 1024 bytes; at most 512"), "{status}");

    let topic = wire::CreateTopicRequest { name: long(1 << 10), ..Default::default() };
    let status = cluster.admin(follower).await.create_topic(topic).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");

    let answer = cluster::send(&mut client, vec![message("t", "id", "body")]).await;
    assert_eq!(code(&answer.status), Code::Ok);
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_with_huge_topic_names_are_refused_and_not_kept() {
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
        let mut answers = client.telemetry(request(commands, PATIENCE)).await.unwrap().into_inner();
        let status = answers.message().await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");
        assert!(status.message().contains("topics.name has"), "{status}");
    }
    assert!(memory_bytes(&cluster, 0, "clients").await < NAME_BYTES);
    let freed = async { while memory_bytes(&cluster, 0, "requests").await >= NAME_BYTES {} };
    tokio::time::timeout(PATIENCE, freed).await.expect("the memory was not released");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_sends_that_wait_for_a_leader_are_limited_in_bytes() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    for number in (0..3).filter(|number| *number != follower) {
        // Stop the node without transferring leadership.
        cluster.nodes[number].take().unwrap().stop().await;
    }
    let client = cluster.client(follower).await;
    let body = Bytes::from(vec![7; 4 << 20]);
    let send = |number: usize, timeout| {
        let (mut client, body) = (client.clone(), body.clone());
        let messages = vec![v2::Message { body, ..message("t", &format!("id-{number}"), "") }];
        async move {
            let send = request(v2::SendMessageRequest { messages }, timeout);
            let answer = client.send_message(send).await;
            answer.map_or(Code::RequestTimeout, |answer| code(&answer.get_ref().status))
        }
    };
    let mut sends: JoinSet<Code> = (0..80).map(|number| send(number, PATIENCE)).collect();
    assert_eq!(sends.join_next().await.unwrap().unwrap(), Code::TooManyRequests);
    // The budget still admits small requests.
    let heartbeat = request(v2::HeartbeatRequest::default(), PATIENCE);
    let answer = cluster.client(follower).await.heartbeat(heartbeat).await.unwrap();
    assert_eq!(code(&answer.get_ref().status), Code::UnrecognizedClientType);
    // The budget admits large requests again once the pending ones are cancelled.
    drop(sends);
    let again = async { while send(80, Duration::from_secs(1)).await != Code::HaNotAvailable {} };
    tokio::time::timeout(PATIENCE, again).await.expect("the memory was not released");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_reads_no_answers_gets_no_more_and_others_do() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut admin = cluster.admin(leader).await;
    let topic = wire::CreateTopicRequest { name: "t".into(), queue_count: 1, ..Default::default() };
    admin.create_topic(topic).await.unwrap();
    let group = wire::CreateGroupRequest { name: "g".into(), ..Default::default() };
    admin.create_group(group).await.unwrap();
    let mut client = cluster.client(leader).await;
    for mib in [1, 4, 3] {
        let body = vec![7; mib << 20].into();
        let message = v2::Message { body, ..message("t", &format!("id-{mib}"), "") };
        assert_eq!(code(&cluster::send(&mut client, vec![message]).await.status), Code::Ok);
    }
    let pull_of = |client_id: &'static str, offset, seconds| {
        let message = v2::PullMessageRequest {
            group: Some(resource("g")),
            message_queue: Some(v2::MessageQueue {
                topic: Some(resource("t")),
                ..Default::default()
            }),
            offset,
            batch_size: 32,
            long_polling_timeout: Some(prost_types::Duration { seconds, nanos: 0 }),
            ..Default::default()
        };
        let mut request = request(message, PATIENCE);
        request.metadata_mut().insert("x-mq-client-id", client_id.parse().unwrap());
        request
    };
    // Pulls a response of 5 MiB, but reads only its status.
    let pull = async |node: usize, client_id: &'static str| {
        let request = pull_of(client_id, 0, 0);
        let answer = cluster.client(node).await.pull_message(request).await;
        let mut parts = answer.unwrap().into_inner();
        match parts.message().await.unwrap().unwrap().content.unwrap() {
            Content::Status(status) => (status.code(), parts),
            other => panic!("the response starts with {other:?} instead of a status"),
        }
    };
    for node in [leader, (leader + 1) % 3] {
        let mut unread = Vec::new();
        for _ in 0..20 {
            unread.push(pull(node, "lazy").await);
        }
        let refused = unread.iter().filter(|(code, _)| *code == Code::TooManyRequests).count();
        assert!((5..18).contains(&refused), "{refused} of 20 pulls were rejected");
        assert_eq!(pull(node, "eager").await.0, Code::Ok);
        unread.clear();
        // The node takes a moment to notice that the responses were dropped.
        let again = async { while pull(node, "lazy").await.0 != Code::Ok {} };
        tokio::time::timeout(PATIENCE, again).await.expect("the memory was not released");
    }

    // With many concurrent pulls, responses that exceed a follower's memory budget must not clog
    // its connections to the leader.
    let follower = (leader + 1) % 3;
    let (lazy, mut eager) = (cluster.client(follower).await, cluster.client(follower).await);
    let pulls = (0..60).map(|_| {
        let (mut lazy, pull) = (lazy.clone(), pull_of("lazy", 2, 20));
        async move { lazy.pull_message(pull).await }
    });
    let _unread: JoinSet<_> = pulls.collect();
    for node in [follower, leader] {
        let full = async { while memory_bytes(&cluster, node, "answers").await < 32 << 20 {} };
        tokio::time::timeout(PATIENCE, full).await.expect("the buffered responses did not reach 32 MiB");
    }
    for number in 0..100 {
        let sent = cluster::send(&mut eager, vec![message("t", &format!("small-{number}"), "x")]);
        let sent = tokio::time::timeout(PATIENCE / 2, sent).await;
        assert_eq!(code(&sent.expect("the send is blocked by unread responses").status), Code::Ok);
    }
}

/// Returns the `raftmq_memory_bytes` metric of one component of a node.
async fn memory_bytes(cluster: &Cluster, node: usize, component: &str) -> usize {
    let label = format!(r#"component="{component}""#);
    let page = cluster.http_get(node, "/metrics").await;
    let is_it = |line: &&str| line.starts_with("raftmq_memory_bytes") && line.contains(&label);
    let line = page.lines().find(is_it).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_fetch_or_relay_keep_their_connections_when_the_peer_port_is_full() {
    const CONNECTIONS_MAX: usize = 32;
    let cluster = Cluster::start_with(1, |config| config.descriptors = 512).await;
    let broker_group_id = cluster.status(0).await[0].group_id;
    let address = &cluster.configs[0].peer_listen;
    let connect = async || {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        endpoint.connect().await.unwrap()
    };
    let mut fetching = PeerClient::new(connect().await);
    let mut read = tonic::Request::new(wire::ReadLogRequest::default());
    read.metadata_mut().insert("raftmq-to", format!("{broker_group_id:016x}/0/").parse().unwrap());
    fetching.read_log(read).await.unwrap();
    let mut relaying = AdminClient::new(connect().await);
    let mut ask = tonic::Request::new(wire::ClusterStatusRequest {});
    ask.metadata_mut().insert("raftmq-group", format!("{broker_group_id:016x}").parse().unwrap());
    relaying.cluster_status(ask).await.unwrap();

    let mut strangers = Vec::new();
    for _ in 0..CONNECTIONS_MAX - 1 {
        strangers.push(TcpStream::connect(address).await.unwrap());
    }
    let closed = tokio::time::timeout(PATIENCE, strangers[0].read_u8()).await;
    assert!(closed.is_ok(), "a peer was evicted instead of the oldest idle connection");
}

/// Sends raw bytes as a remoting client. Returns the response code, or `None` if the broker closes
/// the connection instead.
async fn frame(cluster: &Cluster, bytes: &[u8]) -> Option<i32> {
    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    // The broker may close the connection before all bytes are written.
    let _ = connection.write_all(bytes).await;
    let answer = tokio::time::timeout(PATIENCE, read_frame(&mut connection, |_| true)).await;
    answer.expect("the broker neither responded nor closed the connection").ok().flatten().map(|answer| answer.code)
}

#[tokio::test(flavor = "multi_thread")]
async fn who_asks_for_nothing_that_is_known_makes_room_for_clients() {
    // With so few file descriptors, a port accepts only 16 connections.
    let cluster = Cluster::start_with(1, |config| config.descriptors = 1).await;
    let mut strangers = Vec::new();
    for _ in 0..17 {
        let mut stranger = TcpStream::connect(cluster.address(0)).await.unwrap();
        stranger.write_all(&Frame::request(9999).encode()).await.unwrap();
        let answer = tokio::time::timeout(PATIENCE, read_frame(&mut stranger, |_| true)).await;
        assert!(answer.unwrap().unwrap().is_some(), "connection {} was rejected", strangers.len());
        strangers.push(stranger);
    }
    let request = Frame::request(codes::GET_BROKER_CLUSTER_INFO);
    assert_eq!(frame(&cluster, &request.encode()).await, Some(codes::SUCCESS));
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_frames_are_refused_or_end_their_connection() {
    let cluster = Cluster::start(1).await;
    cluster.create("t", "g").await;
    let lengths = |bytes: u32, header: u32| [bytes.to_be_bytes(), header.to_be_bytes()].concat();
    let closes = [
        lengths(3, 0),
        lengths(17 << 20, 5),
        // Headers that exceed their frame, have an unknown serialization type, or are not valid
        // JSON.
        lengths(4, 100),
        [lengths(8, 7 << 24), vec![0; 4]].concat(),
        [lengths(8, 4), b"{{{{".to_vec()].concat(),
    ];
    for bytes in closes {
        assert_eq!(frame(&cluster, &bytes).await, None, "{bytes:?}");
    }
    // Requests include the broker name, because one port serves all broker names.
    let request = |code| Frame::request(code).with("bname", "broker-a.0").with("n", "broker-a.0");
    let send = |queue: i64| request(codes::SEND_MESSAGE_V2).with("b", "t").with("e", queue);
    let refused = [
        (request(-1), codes::REQUEST_CODE_NOT_SUPPORTED),
        (request(9999), codes::REQUEST_CODE_NOT_SUPPORTED),
        (request(codes::HEART_BEAT).with_body("no JSON"), codes::SYSTEM_ERROR),
        (request(codes::HEART_BEAT).with_body(r#"{"clientID":""}"#), codes::SYSTEM_ERROR),
        (send(-1).with_body("b"), codes::SYSTEM_ERROR),
        (send(0).with_body(vec![0; 5 << 20]), codes::MESSAGE_ILLEGAL),
        (
            send(0).with("i", format!("a\u{1}{}\u{2}", "x".repeat(70_000))).with_body("b"),
            codes::MESSAGE_ILLEGAL,
        ),
        (send(0).with("m", true).with_body("no batch"), codes::SYSTEM_ERROR),
        (request(codes::PULL_MESSAGE).with("topic", "t"), codes::SYSTEM_ERROR),
        (request(codes::LOCK_BATCH_MQ), codes::SYSTEM_ERROR),
    ];
    for (request, code) in refused {
        let answer = frame(&cluster, &request.encode()).await;
        assert_eq!(
            answer,
            Some(code),
            "request {} of {} bytes",
            request.code,
            request.encode().len()
        );
    }
    assert_eq!(frame(&cluster, &send(0).with_body("good").encode()).await, Some(codes::SUCCESS));
    let mut client = cluster.client(0).await;
    let received = cluster::receive(&mut client, "t", "g", Duration::ZERO).await;
    assert_eq!(received.len(), 1, "an invalid message was stored");
    // Without a broker name, a send can go to any queue, but a pull is rejected.
    let unnamed = |code| Frame::request(code).with("topic", "t").with("queueId", 0).with_body("b");
    let answers = [codes::SEND_MESSAGE, codes::PULL_MESSAGE].map(|code| unnamed(code).encode());
    assert_eq!(frame(&cluster, &answers[0]).await, Some(codes::SUCCESS));
    assert_eq!(frame(&cluster, &answers[1]).await, Some(codes::SYSTEM_ERROR));
}

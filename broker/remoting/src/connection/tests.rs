//! Tests of remoting connections.

use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::properties;
use raftmq_proto::remoting::record::{BatchMessage, Record, encode_batch};

use super::read::*;
use super::write::*;
use super::*;
use crate::ordering::Ticket;
use crate::permissions::operation_of;
use crate::{codes, members};
use raftmq_core::admission::memory::MemoryBudget;
use raftmq_core::clients::notification::Notification;
use raftmq_core::clients::{TestClient, test_profile};
use raftmq_core::node::Node;
use raftmq_core::node::test_util::{single_node_fixture, single_node_fixture_with};
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::read_frame;
use raftmq_transport::TRANSFER_TIMEOUT;
use std::pin::pin;
use tokio::io::BufReader;
use tokio::sync::Semaphore;

/// A request timeout that is not reached even on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(25);

fn session(node: &Node) -> Session {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    Session::new(Service::new(node.clone()), [address; 2], mpsc::channel(1).0)
}

#[tokio::test(start_paused = true)]
async fn stopping_node_closes_a_connection_between_sends() {
    let requests = Semaphore::new(REQUESTS_MAX);
    let sends = Semaphore::new(SENDS_MAX);
    let stop = CancellationToken::new();
    stop.cancel();
    for (send_ms, ends_ms) in [(0, 100), (300, 300), (5_000, 1_100)] {
        let begin = Instant::now();
        let send = sends.acquire().await;
        let sending = async {
            tokio::time::sleep(Duration::from_millis(send_ms)).await;
            drop(send);
        };
        let draining = async {
            wait_for_drain(&stop, &requests, &Semaphore::new(WAITING_PULLS_MAX as usize), &sends)
                .await;
            begin.elapsed().as_millis()
        };
        let ((), took_ms) = tokio::join!(sending, draining);
        assert!((ends_ms..ends_ms + 5).contains(&took_ms), "{took_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_timeout_applies_only_between_frames() {
    let memory = MemoryBudget::default();
    let reservation = memory.request_permit(None);
    let (mut client, server) = tokio::io::duplex(1 << 10);
    let mut reader = BufReader::new(server);
    let request = Frame::request(1);
    let bytes = request.encode();
    let mut idle = pin!(tokio::time::sleep(TRANSFER_TIMEOUT / 4));
    let sending = async {
        client.write_all(&bytes[..9]).await.unwrap();
        tokio::time::sleep(TRANSFER_TIMEOUT / 2).await;
        client.write_all(&bytes[9..]).await.unwrap();
    };
    let ((), read) =
        tokio::join!(sending, wait_for_frame(&mut reader, idle.as_mut(), &reservation));
    assert_eq!(
        (read.unwrap(), memory.request_bytes()),
        (Some(Incoming::Whole(request)), bytes.len() - 4)
    );
    let error = wait_for_frame(&mut reader, idle, &reservation).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn small_and_large_responses_are_written_in_order() {
    let memory = Arc::new(MemoryBudget::default());
    let frames = [0, 100, WRITE_BUFFER_BYTES, 1, 4 * WRITE_BUFFER_BYTES, 0]
        .map(|bytes| Frame::request(1).with_body(vec![7; bytes]));
    let responses = frames.iter().map(|frame| PendingResponse {
        frame: frame.clone(),
        permit: memory.response_permit("c", ""),
        request_permit: None,
    });
    // The small capacity causes partial writes.
    let (mut client, mut server) = tokio::io::duplex(999);
    let mut buffer = Vec::new();
    let reading = async {
        for frame in &frames {
            assert_eq!(read_frame(&mut client, |_| true).await.unwrap().as_ref(), Some(frame));
        }
    };
    let (written, ()) = tokio::join!(write_responses(&mut server, &mut buffer, responses), reading);
    assert!(written.is_ok() && buffer.is_empty());
    assert_eq!(memory.response_bytes(), 0);
}

#[test]
fn lock_timeout_is_shorter_than_the_client_timeout() {
    assert!(request_timeout(&Config::default(), codes::LOCK_BATCH_MQ) < Duration::from_secs(1));
}

#[test]
fn send_timeout_outlasts_an_election_and_leaves_time_to_retry() {
    let timeout_ms = request_timeout(&Config::default(), codes::SEND_MESSAGE_V2).as_millis();
    assert!((2_400..2_500).contains(&timeout_ms), "{timeout_ms}");
}

#[tokio::test]
async fn store_host_matches_the_address_in_routes() {
    let vip_port = SocketAddr::from(([10, 0, 0, 2], 10909));
    let advertised = |client_advertise: &str, remoting_advertise_port| {
        let config = Config {
            client_advertise: client_advertise.to_owned(),
            remoting_listen: Some("0.0.0.0:10911".to_owned()),
            remoting_advertise_port,
            ..Config::single("unused".into())
        };
        advertised_address(&config, None, vip_port).to_string()
    };
    assert_eq!(advertised("10.0.0.2:8081", None), "10.0.0.2:10911");
    assert_eq!(advertised("192.0.2.1:8081", Some(30111)), "192.0.2.1:30111");
    assert_eq!(advertised("broker-1.example:8081", None), "10.0.0.2:10911");
    let balanced = Config { load_balancer: Some("10.0.0.9:8081".to_owned()), ..Config::default() };
    assert_eq!(advertised_address(&balanced, None, vip_port).to_string(), "10.0.0.9:8081");
    raftmq_transport::resolve("localhost:1").await.unwrap();
    let named = Config { load_balancer: Some("localhost:8091".to_owned()), ..Config::default() };
    assert_eq!(advertised_address(&named, None, vip_port).to_string(), "127.0.0.1:8091");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_supported_request_has_a_permission() {
    let (node, raft, _directory) = single_node_fixture().await;
    let session = session(&node);
    let caller = session.context(Instant::now() + TEST_TIMEOUT);
    let all = (0..1200).chain(3000..3100).chain(200_000..200_200);
    for code in all.filter(|code| operation_of(*code).is_none()) {
        let result = session.dispatch(&caller, &Frame::request(code)).await;
        let error = result.err().map(|error| error.code);
        assert_eq!(
            error,
            Some(codes::REQUEST_CODE_NOT_SUPPORTED),
            "request code {code} has no entry in the permission table"
        );
    }
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_send_back_from_a_go_client_gets_no_response() {
    let (node, raft, _directory) = single_node_fixture().await;
    for (language, expects_response) in [("JAVA", true), ("GO", false)] {
        let mut request = Frame::request(codes::CONSUMER_SEND_MSG_BACK).with("group", "g");
        request.language = language.to_owned();
        let response =
            session(&node).handle(request, Ticket::default(), Instant::now() + TEST_TIMEOUT).await;
        assert_eq!(response.is_some(), expects_response, "{language}");
    }
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_check_for_a_reused_message_has_the_new_id() {
    let (node, raft, _directory) = single_node_fixture().await;
    let half = wire::Message {
        topic: "t".to_owned(),
        message_id: "one".to_owned(),
        properties: [("__transactionId__".to_owned(), "one".to_owned())].into(),
        ..Default::default()
    };
    let transaction_id = "one-2".to_owned();
    let message = raftmq_core::log::Record::new(half).into();
    let check = Notification::CheckTransaction { transaction_id, message, number: 3 };
    let permit = node.memory.response_permit("c", "");
    let check = members::notification(&session(&node), check, &permit).await;
    let half = Record::decode_all(check.unwrap().body).unwrap();
    assert_eq!(properties::parse(&half[0].properties)["__transactionId__"], "one-2");
    assert_eq!(properties::parse(&half[0].properties)["TRANSACTION_CHECK_TIMES"], "3");
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn send_whose_response_is_never_written_is_stored_again() {
    let (node, raft, _directory) =
        single_node_fixture_with(|config| config.auto_create_topics = true).await;
    node.wait_for_leadership().await;
    let session = session(&node);
    let send = Frame::request(codes::SEND_MESSAGE_V2).with("b", "t").with_body("x");
    let send = send.with("i", properties::encode([("UNIQ_KEY", "one")]));
    for offset in 0..2 {
        let deadline = Instant::now() + TEST_TIMEOUT;
        let unwritten = session.handle(send.clone(), Ticket::default(), deadline).await.unwrap();
        assert_eq!(unwritten.frame.int_field("queueOffset"), Some(offset));
    }
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_batch_responses_count_against_the_memory_budget() {
    let (node, raft, _directory) =
        single_node_fixture_with(|config| config.auto_create_topics = true).await;
    node.wait_for_leadership().await;
    let session = session(&node);
    let sent = BatchMessage { flag: 0, body: "x".into(), properties: String::new() };
    let batch = Frame::request(codes::SEND_BATCH_MESSAGE).with("b", "t");
    let batch = batch.with_body(encode_batch(&vec![sent; 200]));
    let unread = session
        .handle(batch.clone(), Ticket::default(), Instant::now() + TEST_TIMEOUT)
        .await
        .unwrap();
    assert_eq!(unread.frame.code, codes::SUCCESS, "{}", unread.frame.remark);
    assert!(node.memory.response_bytes() > 200 * 32);
    unread.permit.resize(32 << 20);
    let rejected =
        session.handle(batch, Ticket::default(), Instant::now() + TEST_TIMEOUT).await.unwrap();
    assert_eq!(rejected.frame.code, codes::SERVICE_NOT_AVAILABLE);
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_list_is_rejected_while_responses_are_unread() {
    let (node, raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    let (notifications, _notification_rx) = mpsc::channel(1);
    for number in 0..100 {
        let id = format!("{number:0100}");
        node.clients.register(&id, test_profile(TestClient::Remoting, &["g"]), None).unwrap();
        node.clients.stream_opened(&id, notifications.clone(), None);
    }
    let session = session(&node);
    let list_members = async || {
        let request = Frame::request(codes::GET_CONSUMER_LIST_BY_GROUP);
        let request = request.with("consumerGroup", "g");
        session.handle(request, Ticket::default(), Instant::now() + TEST_TIMEOUT).await.unwrap()
    };
    let unread = list_members().await;
    assert_eq!(unread.frame.code, codes::SUCCESS, "{}", unread.frame.remark);
    unread.permit.resize(32 << 20);
    assert_eq!(list_members().await.frame.code, codes::SERVICE_NOT_AVAILABLE);
    raft.shutdown().await;
}

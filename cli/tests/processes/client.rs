//! Tests of the client library against servers with injected failures.

use std::time::Duration;

use raftmq_client::{
    Admin, Consumer, ConsumerOptions, Outcome, OutgoingMessage, Producer, ProducerOptions,
    PullOptions, ReceiveOptions, RpcError,
};
use raftmq_proto::raftmq::ListTopicsRequest;
use raftmq_proto::rpc;
use raftmq_proto::v2::Code;

use crate::cluster::Cluster;
use crate::fake::FakeServer;
use crate::wait::wait_for;

async fn producer(endpoint: &FakeServer) -> Producer {
    Producer::start(ProducerOptions::new(vec![endpoint.address()], "demo")).await.unwrap()
}

async fn consumer(endpoint: &FakeServer) -> Consumer {
    Consumer::start(ConsumerOptions::new(vec![endpoint.address()], "demo", "g")).await.unwrap()
}

#[tokio::test]
async fn a_failed_send_goes_to_the_next_broker_under_the_same_id() {
    let one = FakeServer::start().await;
    let other = FakeServer::start().await;
    one.set_route(&[("a-1", &one.address()), ("a-2", &other.address())]);
    one.set_send_code(Code::InternalServerError);

    let message = OutgoingMessage::new("hello");
    let sent = producer(&one).await.send(&message).await.unwrap();
    assert_eq!(sent.broker_name, "a-2");
    assert_eq!(sent.message_id, message.id.to_string());
    assert_eq!(sent.failed_attempts.len(), 1);
    assert_eq!(sent.failed_attempts[0].error.outcome(), Outcome::Unknown);
    assert_eq!(one.sent_ids(), [message.id.to_string()]);
    assert_eq!(other.sent_ids(), one.sent_ids());
}

#[tokio::test]
async fn unreachable_broker_is_skipped() {
    let alive = FakeServer::start().await;
    alive.set_route(&[("a-1", "127.0.0.1:1"), ("a-2", &alive.address())]);
    let producer = producer(&alive).await;
    let mut failed = Vec::new();
    for _ in 0..4 {
        failed.extend(producer.send(&OutgoingMessage::new("x")).await.unwrap().failed_attempts);
    }
    // At startup, the producer exchanges settings with every broker, so it already knows that `a-1`
    // is unreachable.
    assert_eq!(failed.len(), 0);
    assert_eq!(alive.sent_ids().len(), 4);
}

#[tokio::test]
async fn send_error_lists_every_attempt_when_no_broker_is_reachable() {
    let endpoint = FakeServer::start().await;
    endpoint.set_route(&[("a-1", &endpoint.address())]);
    let producer = producer(&endpoint).await;
    endpoint.stop().await;
    let error = producer.send(&OutgoingMessage::new("x")).await.unwrap_err();
    assert_eq!(error.attempts.len(), 3);
    assert!(matches!(error.last, RpcError::Connect { .. }), "{error}");
}

#[tokio::test]
async fn non_retryable_error_is_not_retried() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address()), ("a-2", &fake.address())]);
    fake.set_send_code(Code::MessageBodyTooLarge);
    let error = producer(&fake).await.send(&OutgoingMessage::new("x")).await.unwrap_err();
    assert_eq!(error.attempts.len(), 1);
    assert_eq!(error.outcome(), Outcome::NotApplied);
    assert_eq!(error.last.code(), Some(Code::MessageBodyTooLarge));
}

#[tokio::test]
async fn settings_are_exchanged_once_and_again_when_the_stream_has_ended() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address())]);
    let producer = producer(&fake).await;
    for _ in 0..3 {
        producer.send(&OutgoingMessage::new("x")).await.unwrap();
    }
    assert_eq!(fake.settings_exchanges(), 1);
    fake.close_telemetry_streams();
    let second_exchange = async {
        while fake.settings_exchanges() < 2 {
            producer.send(&OutgoingMessage::new("x")).await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(10), second_exchange).await.unwrap();
    // Every request has the same client id.
    assert_eq!(fake.client_ids(), [producer.client_id()]);
}

#[tokio::test]
async fn unknown_topic_is_reported_at_startup() {
    let fake = FakeServer::start().await;
    let options = ProducerOptions::new(vec![fake.address()], "demo");
    let error = Producer::start(options).await.err().unwrap();
    assert_eq!(error.code(), Some(Code::TopicNotFound));
}

#[tokio::test]
async fn endpoints_are_tried_in_order() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address())]);
    let endpoints = vec!["127.0.0.1:1".to_owned(), fake.address()];
    let producer = Producer::start(ProducerOptions::new(endpoints, "demo")).await.unwrap();
    producer.send(&OutgoingMessage::new("x")).await.unwrap();

    let error = Producer::start(ProducerOptions::new(Vec::new(), "demo")).await.err().unwrap();
    assert_eq!(error, RpcError::NoAddress);
}

#[tokio::test]
async fn a_batch_is_one_request() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address())]);
    let messages: Vec<_> = (0..5).map(|_| OutgoingMessage::new("x")).collect();
    let sent = producer(&fake).await.send_batch(&messages).await.unwrap();
    let sent: Vec<_> = sent.into_iter().map(|sent| sent.message_id).collect();
    let ids: Vec<_> = messages.iter().map(|message| message.id.to_string()).collect();
    assert_eq!(sent, ids);
    assert_eq!(fake.requests(), 1);
}

#[tokio::test]
async fn sent_message_is_received_and_acknowledged() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address())]);
    let message = OutgoingMessage::new("hello");
    producer(&fake).await.send(&message).await.unwrap();

    let consumer = consumer(&fake).await;
    let received = consumer.receive(ReceiveOptions::default()).await.unwrap();
    assert_eq!(received.broker_name, "a-1");
    assert_eq!(received.deliveries.len(), 1);
    let delivery = &received.deliveries[0];
    assert_eq!(delivery.message_id, message.id.to_string());
    assert_eq!(delivery.body, message.body);
    assert_eq!(delivery.attempt, 1);

    let results = consumer.ack(&received.deliveries).await.unwrap();
    assert_eq!(results, [Ok(())]);
    assert_eq!(fake.acked_handles(), [&*delivery.receipt_handle]);
    let nothing = consumer.receive(ReceiveOptions::default()).await.unwrap();
    assert!(nothing.deliveries.is_empty());
    assert_eq!(consumer.ack(&[]).await.unwrap(), []);
}

#[tokio::test]
async fn pull_does_not_fail_over_to_another_broker_group() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address()), ("b-1", "127.0.0.1:1")]);
    let consumer = consumer(&fake).await;
    let pull = PullOptions { queue_id: 0, offset: 0, count_max: 2, wait: Duration::ZERO };
    assert!(consumer.pull("a", pull).await.is_ok());
    assert!(consumer.pull("b", pull).await.is_err());
}

#[tokio::test]
async fn pull_returns_the_next_offset() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address())]);
    let messages: Vec<_> = (0..3).map(|_| OutgoingMessage::new("x")).collect();
    producer(&fake).await.send_batch(&messages).await.unwrap();
    let consumer = consumer(&fake).await;
    let from = |offset| PullOptions { queue_id: 0, offset, count_max: 2, wait: Duration::ZERO };
    let pulled = consumer.pull("a", from(0)).await.unwrap();
    let ids: Vec<_> = pulled.deliveries.iter().map(|delivery| &*delivery.message_id).collect();
    assert_eq!(ids, [messages[0].id.to_string(), messages[1].id.to_string()]);
    assert_eq!(pulled.deliveries[0].broker_name, "a-1");
    assert_eq!(pulled.next_offset, 2);
    let end = consumer.pull("a", from(3)).await.unwrap();
    assert_eq!((end.deliveries.len(), end.next_offset), (0, 3));
}

#[tokio::test]
async fn recall_fails_over_to_another_node() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", "127.0.0.1:1"), ("a-2", &fake.address())]);
    let producer = producer(&fake).await;
    let message = OutgoingMessage::new("x");
    producer.send(&message).await.unwrap();
    let recalled = producer.recall(&message.id.to_string()).await.unwrap();
    assert_eq!(recalled, message.id.to_string());
    let error = producer.recall("another").await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound));
}

#[tokio::test]
async fn a_recall_finds_the_broker_group_that_has_the_message() {
    let one = FakeServer::start().await;
    let other = FakeServer::start().await;
    one.set_route(&[("b-1", &other.address())]);
    let message = OutgoingMessage::new("x");
    producer(&one).await.send(&message).await.unwrap();
    one.set_route(&[("a-1", &one.address()), ("b-1", &other.address())]);
    let recalled = producer(&one).await.recall(&message.id.to_string()).await.unwrap();
    assert_eq!(recalled, message.id.to_string());
}

#[tokio::test]
async fn lite_subscription_is_sent_to_every_broker_group() {
    let one = FakeServer::start().await;
    let other = FakeServer::start().await;
    one.set_route(&[("a-1", &one.address()), ("b-1", &other.address())]);
    let options = ConsumerOptions::new(vec![one.address()], "demo", "g");
    let options = ConsumerOptions { lite_topics: vec!["s".to_owned()], ..options };
    let _consumer = Consumer::start(options).await.unwrap();
    assert_eq!([one.lite_topics(), other.lite_topics()], [["s"], ["s"]]);
}

#[tokio::test]
async fn acks_fail_over_to_a_node_of_the_same_broker_group() {
    let one = FakeServer::start().await;
    let other = FakeServer::start().await;
    let other_group = FakeServer::start().await;
    one.set_route(&[("a-1", &one.address())]);
    producer(&one).await.send(&OutgoingMessage::new("x")).await.unwrap();
    let consumer = consumer(&one).await;
    let received = consumer.receive(ReceiveOptions::default()).await.unwrap();

    let brokers =
        [("a-1", &*one.address()), ("b-1", &other_group.address()), ("a-2", &other.address())];
    one.set_route(&brokers);
    // A failed receive makes the client refresh the route, which now has two more brokers.
    one.set_receive_code(Code::InternalServerError);
    wait_for("the route is refreshed", async || {
        let _failed = consumer.receive(ReceiveOptions::default()).await;
        let count = consumer.route().brokers.len();
        if count >= 3 { Ok(()) } else { Err(format!("the route has {count} brokers")) }
    })
    .await;

    one.stop().await;
    let results = consumer.ack(&received.deliveries).await.unwrap();
    assert_eq!(results, [Ok(())]);
    assert_eq!(other.acked_handles().len(), 1);
    assert_eq!(other_group.acked_handles().len(), 0);
}

#[tokio::test]
async fn rejected_receipt_handle_is_reported_per_message() {
    let fake = FakeServer::start().await;
    fake.set_route(&[("a-1", &fake.address())]);
    producer(&fake).await.send(&OutgoingMessage::new("x")).await.unwrap();
    let consumer = consumer(&fake).await;
    let received = consumer.receive(ReceiveOptions::default()).await.unwrap();
    fake.set_ack_code(Code::InvalidReceiptHandle);
    let results = consumer.ack(&received.deliveries).await.unwrap();
    let error = results.into_iter().next().unwrap().unwrap_err();
    assert_eq!(error.code(), Some(Code::InvalidReceiptHandle));
}

#[tokio::test]
async fn hung_node_delays_only_the_first_admin_request() {
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    hung.set_nonblocking(true).unwrap();
    let cluster = Cluster::start(1);
    let addresses = vec![hung.local_addr().unwrap().to_string(), cluster.nodes[0].admin()];
    let admin = Admin::new(addresses);
    let call = async || admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS).await;
    assert!(call().await.is_ok());
    assert!(hung.accept().is_ok());
    while hung.accept().is_ok() {}
    assert!(call().await.is_ok());
    assert!(hung.accept().is_err(), "the hung node was contacted again");
}

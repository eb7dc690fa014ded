//! Tests of consumers under real workloads: slow jobs, many retries, lost responses and shutdowns.

use std::ops::Range;
use std::time::Duration;

use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::v2::{Code, MessageType};
use raftmq_proto::{raftmq as wire, v2};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Channel;

use crate::cluster::{self, Cluster, TEST_TIMEOUT, code, resource, wait_for, wait_for_ok};

/// The number of messages that a push consumer gets before its first acknowledgement.
const WINDOW: usize = 32;
const HOUR: Duration = Duration::from_secs(3600);

/// A gRPC consumer of topic `t`.
#[derive(Clone)]
struct Consumer {
    client: MessagingServiceClient<Channel>,
    group: &'static str,
    id: &'static str,
    kind: v2::ClientType,
    batch_size: i32,
}

impl Consumer {
    /// Connects a simple consumer to the leader. Its messages stay invisible for an hour.
    async fn simple(cluster: &Cluster, group: &'static str) -> Self {
        let client =
            cluster.client(cluster.leader().await).await.max_decoding_message_size(16 << 20);
        Self { client, group, id: group, kind: v2::ClientType::SimpleConsumer, batch_size: 32 }
    }

    async fn push(cluster: &Cluster, group: &'static str, id: &'static str) -> Self {
        let consumer =
            Self { id, kind: v2::ClientType::PushConsumer, ..Self::simple(cluster, group).await };
        consumer.heartbeat().await;
        consumer
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = cluster::request(message, TEST_TIMEOUT);
        request.metadata_mut().insert("x-mq-client-id", self.id.parse().unwrap());
        request
    }

    async fn heartbeat(&self) {
        let heartbeat = v2::HeartbeatRequest {
            group: Some(resource(self.group)),
            client_type: self.kind.into(),
        };
        self.client.clone().heartbeat(self.request(heartbeat)).await.unwrap();
    }

    async fn receive(&self, wait: Duration) -> Result<Vec<v2::Message>, tonic::Status> {
        let queue = v2::MessageQueue { topic: Some(resource("t")), id: -1, ..Default::default() };
        let receive = v2::ReceiveMessageRequest {
            group: Some(resource(self.group)),
            message_queue: Some(queue),
            batch_size: self.batch_size,
            auto_renew: self.kind == v2::ClientType::PushConsumer,
            invisible_duration: HOUR.try_into().ok(),
            long_polling_timeout: wait.try_into().ok(),
            ..Default::default()
        };
        let mut parts =
            self.client.clone().receive_message(self.request(receive)).await?.into_inner();
        let mut messages = Vec::new();
        while let Some(part) = parts.message().await? {
            match part.content {
                Some(Content::Message(message)) => messages.push(*message),
                Some(Content::Status(status)) => {
                    assert!(
                        matches!(status.code(), Code::Ok | Code::MessageNotFound),
                        "{status:?}"
                    );
                }
                _ => (),
            }
        }
        Ok(messages)
    }

    /// Returns the messages that are available without waiting.
    async fn poll(&self) -> Vec<v2::Message> {
        self.receive(Duration::ZERO).await.unwrap()
    }

    /// Receives exactly `count` messages.
    async fn take(&self, count: usize) -> Vec<v2::Message> {
        let mut messages = Vec::new();
        while messages.len() < count {
            let received = wait_for_ok("a message arrives", async || {
                let received = self.receive(Duration::from_secs(5)).await.unwrap();
                if received.is_empty() { Err(messages.len()) } else { Ok(received) }
            })
            .await;
            messages.extend(received);
        }
        assert_eq!(messages.len(), count);
        messages
    }

    /// Receives `count` messages, and asserts that the consumer gets no more.
    async fn take_only(&self, count: usize) -> Vec<v2::Message> {
        let messages = self.take(count).await;
        assert_eq!(self.poll().await.len(), 0, "{} got more than {count} messages", self.id);
        messages
    }

    async fn ack(&self, messages: &[v2::Message]) {
        let entries = messages.iter().map(system).map(|system| v2::AckMessageEntry {
            message_id: system.message_id.clone(),
            receipt_handle: system.receipt_handle().to_owned(),
            lite_topic: None,
        });
        let ack = v2::AckMessageRequest {
            group: Some(resource(self.group)),
            topic: Some(resource("t")),
            entries: entries.collect(),
        };
        let response = self.client.clone().ack_message(self.request(ack)).await.unwrap();
        assert_eq!(code(&response.get_ref().status), Code::Ok, "{response:?}");
    }

    /// Schedules the next attempt of `message`, and gives it its new receipt handle.
    async fn retry_after(&self, message: &mut v2::Message, delay: Duration) {
        let change = v2::ChangeInvisibleDurationRequest {
            group: Some(resource(self.group)),
            topic: Some(resource("t")),
            receipt_handle: system(message).receipt_handle().to_owned(),
            invisible_duration: delay.try_into().ok(),
            ..Default::default()
        };
        let response = self.client.clone().change_invisible_duration(self.request(change)).await;
        let response = response.unwrap().into_inner();
        assert_eq!(code(&response.status), Code::Ok, "{response:?}");
        message.system_properties.as_mut().unwrap().receipt_handle = Some(response.receipt_handle);
    }
}

fn system(message: &v2::Message) -> &v2::SystemProperties {
    message.system_properties.as_ref().unwrap()
}

/// Returns the number and the delivery attempt of each message.
fn deliveries(messages: &[v2::Message]) -> Vec<(usize, i32)> {
    let properties = messages.iter().map(system);
    properties
        .map(|system| (system.message_id.parse().unwrap(), system.delivery_attempt()))
        .collect()
}

/// Starts `count` nodes with a single-queue topic `t`. Consumers create their groups on first use.
async fn start(count: u64, kind: MessageType) -> Cluster {
    let cluster = Cluster::start_with(count, |config| config.auto_create_groups = true).await;
    let settings =
        Some(wire::TopicSettings { message_types: vec![kind.into()], ..Default::default() });
    let topic = wire::CreateTopicRequest {
        name: "t".into(),
        queue_count: 1,
        settings,
        ..Default::default()
    };
    cluster.admin(cluster.leader().await).await.create_topic(topic).await.unwrap();
    cluster
}

async fn create_group(cluster: &Cluster, name: &str, settings: wire::GroupSettings) {
    let group = wire::CreateGroupRequest {
        name: name.into(),
        settings: Some(settings),
        ..Default::default()
    };
    cluster.admin(0).await.create_group(group).await.unwrap();
}

/// Sends one message for each number. FIFO messages all have the same message group.
async fn send(cluster: &Cluster, kind: MessageType, numbers: Range<usize>) {
    let messages = numbers.map(|number| {
        let mut message = cluster::message("t", &number.to_string(), &format!("job-{number}"));
        let system = message.system_properties.as_mut().unwrap();
        system.set_message_type(kind);
        system.message_group = (kind == MessageType::Fifo).then(|| "account".to_owned());
        message
    });
    let mut client = cluster.client(cluster.leader().await).await;
    for batch in messages.collect::<Vec<_>>().chunks(1000) {
        let sent = cluster::send(&mut client, batch.to_vec()).await;
        assert_eq!(code(&sent.status), Code::Ok, "{:?}", sent.status);
    }
}

/// Returns the numbers of messages of group `g` that are in flight and that wait for a retry.
async fn inflight_and_retries(cluster: &Cluster) -> (usize, usize) {
    let described = wait_for_ok("the group is described", async || {
        let describe = wire::DescribeGroupRequest { name: "g".into(), local: false };
        cluster.admin(cluster.leader().await).await.describe_group(describe).await
    })
    .await;
    let total = described.into_inner().total.unwrap();
    (total.inflight_count as usize, total.retry_count as usize)
}

/// Starts a remoting request of `group` for the queue of topic `t`.
fn frame(code: i32, group: &str) -> Frame {
    let request = Frame::request(code).with("consumerGroup", group);
    request.with("topic", "t").with("queueId", 0)
}

async fn connect(cluster: &Cluster) -> TcpStream {
    TcpStream::connect(cluster.address(0)).await.unwrap()
}

async fn invoke_ok(stream: &mut TcpStream, request: Frame) -> Frame {
    let response = cluster::invoke(stream, &request).await;
    assert_eq!(response.code, codes::SUCCESS, "request {}: {}", request.code, response.remark);
    response
}

async fn pull(cluster: &Cluster, group: &str, offset: u64) -> Vec<Record> {
    let pull = frame(codes::PULL_MESSAGE, group).with("queueOffset", offset).with("maxMsgNums", 32);
    // The flag says that the request carries its subscription.
    let pull = pull.with("sysFlag", 4).with("subscription", "*");
    Record::decode_all(invoke_ok(&mut connect(cluster).await, pull).await.body).unwrap()
}

/// Relays one connection to `broker`, and closes it instead of passing `text` on to the client.
async fn relay_until(listener: TcpListener, mut broker: TcpStream, text: &str) {
    let (mut client, _) = listener.accept().await.unwrap();
    let (mut from_client, mut to_client) = client.split();
    let (mut from_broker, mut to_broker) = broker.split();
    let responses = async {
        let mut seen = Vec::<u8>::new();
        loop {
            let start = seen.len();
            assert_ne!(
                from_broker.read_buf(&mut seen).await.unwrap(),
                0,
                "the broker has disconnected"
            );
            if String::from_utf8_lossy(&seen).contains(text) {
                break;
            }
            to_client.write_all(&seen[start..]).await.unwrap();
        }
    };
    tokio::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_broker) => panic!("no response was lost"),
        () = responses => (),
    }
}

/// The cases share one test, because each has to wait for the invisible time of 30 s.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_lost_response_or_the_processing_time_limit_causes_a_redelivery() {
    let cluster = start(1, MessageType::Fifo).await;
    let limit = wire::GroupSettings { processing_time_max_ms: Some(30_000), ..Default::default() };
    create_group(&cluster, "limited", limit).await;
    for group in ["slow", "unlucky"] {
        create_group(&cluster, group, Default::default()).await;
    }
    send(&cluster, MessageType::Fifo, 0..2).await;
    let slow = Consumer::push(&cluster, "slow", "slow").await;
    let limited = Consumer::push(&cluster, "limited", "limited").await;
    let unlucky = Consumer::push(&cluster, "unlucky", "unlucky").await;
    let held = slow.take(1).await;
    limited.take(1).await;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint =
        Channel::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let relay = tokio::spawn(relay_until(listener, connect(&cluster).await, "job-0"));
    let client = MessagingServiceClient::new(endpoint.connect().await.unwrap());
    let relayed = Consumer { client, ..unlucky.clone() };
    relayed.receive(Duration::from_secs(20)).await.unwrap_err();
    relay.await.unwrap();

    // A lost response costs no attempt, whereas exceeding the limit does.
    for (consumer, attempt) in [(&unlucky, 1), (&limited, 2)] {
        let again = wait_for_ok("the message is redelivered", async || {
            for running in [&slow, &limited, &unlucky] {
                running.heartbeat().await;
            }
            let received = consumer.receive(Duration::from_secs(1)).await.unwrap();
            if received.is_empty() { Err(consumer.id) } else { Ok(received) }
        })
        .await;
        assert_eq!(deliveries(&again), [(0, attempt)], "{}", consumer.id);
        consumer.ack(&again).await;
        assert_eq!(deliveries(&consumer.take(1).await), [(1, 1)]);
    }
    assert!(slow.poll().await.is_empty(), "a confirmed delivery must be renewed");
    slow.ack(&held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn added_consumer_shares_a_backlog_of_slow_jobs() {
    let cluster = start(1, MessageType::Normal).await;
    send(&cluster, MessageType::Normal, 0..3 * WINDOW).await;
    let first = Consumer::push(&cluster, "g", "first").await;
    first.take_only(WINDOW).await;
    let added = Consumer::push(&cluster, "g", "added").await;
    assert_eq!(deliveries(&added.take_only(WINDOW).await)[0], (WINDOW, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_that_becomes_blocked_collects_no_more_messages() {
    let cluster = start(1, MessageType::Normal).await;
    send(&cluster, MessageType::Normal, 0..10 * WINDOW).await;
    let consumer = Consumer::push(&cluster, "g", "c").await;
    consumer.ack(&consumer.take(WINDOW).await).await;
    consumer.take(WINDOW).await;
    while !consumer.poll().await.is_empty() {}
    // Each recent acknowledgement may have enlarged the window by one message.
    let (inflight, _) = inflight_and_retries(&cluster).await;
    assert!((WINDOW..=2 * WINDOW).contains(&inflight), "{inflight}");
}

#[tokio::test(flavor = "multi_thread")]
async fn fixed_prefetch_bounds_the_unacknowledged_messages_of_each_push_consumer() {
    let cluster = start(1, MessageType::Normal).await;
    create_group(&cluster, "g", wire::GroupSettings { prefetch: Some(3), ..Default::default() })
        .await;
    send(&cluster, MessageType::Normal, 0..20).await;
    for id in ["first", "second"] {
        let consumer = Consumer::push(&cluster, "g", id).await;
        let mut held = consumer.take_only(3).await;
        consumer.ack(&held[2..]).await;
        consumer.take_only(1).await;
        consumer.retry_after(&mut held[0], HOUR).await;
        consumer.take_only(1).await;
    }
    Consumer::simple(&cluster, "g").await.take_only(10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_termination_costs_no_attempt() {
    let cluster = start(1, MessageType::Normal).await;
    create_group(
        &cluster,
        "g",
        wire::GroupSettings { max_attempts: Some(1), ..Default::default() },
    )
    .await;
    send(&cluster, MessageType::Normal, 0..1).await;
    for id in ["first", "second"] {
        let mut consumer = Consumer::push(&cluster, "g", id).await;
        assert_eq!(deliveries(&consumer.take(1).await), [(0, 1)]);
        let request =
            consumer.request(v2::NotifyClientTerminationRequest { group: Some(resource("g")) });
        let response = consumer.client.notify_client_termination(request).await.unwrap();
        assert_eq!(code(&response.get_ref().status), Code::Ok);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn remoting_pop_consumer_has_a_window_and_unregisters_without_costing_an_attempt() {
    let cluster = start(1, MessageType::Normal).await;
    create_group(&cluster, "g", Default::default()).await;
    send(&cluster, MessageType::Normal, 0..WINDOW + 8).await;
    let pop = frame(codes::POP_MESSAGE, "g")
        .with("exp", "*")
        .with("maxMsgNums", 32)
        .with("invisibleTime", HOUR.as_millis());
    let take_only = async |stream: &mut TcpStream, count: usize| {
        let mut retries = Vec::new();
        while retries.len() < count {
            let response = invoke_ok(stream, pop.clone().with("pollTime", 20_000)).await;
            let records = Record::decode_all(response.body).unwrap();
            retries.extend(records.iter().map(|record| record.reconsume_times));
        }
        assert_eq!(retries, vec![0; count]);
        assert_eq!(cluster::invoke(stream, &pop).await.code, codes::POLLING_TIMEOUT);
    };
    let mut member = connect(&cluster).await;
    let heartbeat = json!({ "clientID": "c", "consumerDataSet": [{ "groupName": "g" }] });
    invoke_ok(&mut member, Frame::request(codes::HEART_BEAT).with_body(heartbeat.to_string()))
        .await;
    take_only(&mut member, WINDOW).await;
    invoke_ok(&mut member, frame(codes::UNREGISTER_CLIENT, "g").with("clientID", "c")).await;
    // A client without a heartbeat is not a push consumer, so it has no window.
    take_only(&mut connect(&cluster).await, WINDOW + 8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_retries_do_not_block_new_messages() {
    const INFLIGHT_MAX: usize = 20_000;
    let cluster = start(1, MessageType::Normal).await;
    send(&cluster, MessageType::Normal, 0..INFLIGHT_MAX + 10).await;
    let consumer = Consumer::simple(&cluster, "g").await;
    // At the in-flight limit, a few retries suffice to show that they do not count against it.
    let mut held = consumer.take_only(INFLIGHT_MAX).await;
    for message in &mut held[..10] {
        consumer.retry_after(message, HOUR).await;
    }
    assert_eq!(deliveries(&consumer.take(10).await)[0], (INFLIGHT_MAX, 1));
    assert_eq!(inflight_and_retries(&cluster).await, (INFLIGHT_MAX, 10));
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_retries_are_redelivered_or_acknowledged_after_a_leader_change() {
    let mut cluster = start(3, MessageType::Normal).await;
    send(&cluster, MessageType::Normal, 0..2).await;
    let consumer = Consumer::simple(&cluster, "g").await;
    let mut failed = consumer.take(2).await;
    consumer.retry_after(&mut failed[0], HOUR).await;
    let delay = Duration::from_millis(raftmq_state::RETRY_DELAY_MIN_MS + 1_000);
    consumer.retry_after(&mut failed[1], delay).await;
    drop(consumer);
    cluster.stop_node(cluster.leader().await).await;

    assert_eq!(inflight_and_retries(&cluster).await, (0, 2));
    let consumer = Consumer::simple(&cluster, "g").await;
    assert_eq!(deliveries(&consumer.take_only(1).await), [(1, 2)]);
    consumer.ack(&failed[..1]).await;
    assert_eq!(inflight_and_retries(&cluster).await, (1, 0));
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_group_keeps_the_order_of_a_fifo_topic() {
    let cluster = start(1, MessageType::Fifo).await;
    send(&cluster, MessageType::Fifo, 0..3).await;
    let consumer = Consumer::push(&cluster, "new", "c").await;
    for number in 0..3 {
        // The client would process the messages of one response concurrently.
        let received = consumer.take_only(1).await;
        assert_eq!(deliveries(&received), [(number, 1)]);
        consumer.ack(&received).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mqadmin_changes_a_group_to_and_from_fifo() {
    let cluster = start(1, MessageType::Fifo).await;
    create_group(&cluster, "g", Default::default()).await;
    let consumer = Consumer { batch_size: 1, ..Consumer::simple(&cluster, "g").await };
    let mut tool = connect(&cluster).await;
    // The tool sends `false` by default, so only a change from `true` gives up the order.
    let steps = [(false, 1), (true, 1), (false, 2), (true, 1)];
    for (step, (is_orderly, concurrency)) in steps.into_iter().enumerate() {
        let config = json!({ "groupName": "g", "consumeMessageOrderly": is_orderly });
        let update = frame(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, "g");
        invoke_ok(&mut tool, update.with_body(config.to_string())).await;
        send(&cluster, MessageType::Fifo, 2 * step..2 * step + 2).await;
        for _ in 0..2 / concurrency {
            consumer.ack(&consumer.take_only(concurrency).await).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_reaches_only_its_consumer_group() {
    let cluster = start(1, MessageType::Normal).await;
    create_group(&cluster, "pullers", Default::default()).await;
    send(&cluster, MessageType::Normal, 0..1).await;
    let failing = Consumer::simple(&cluster, "g").await;
    let other = Consumer::simple(&cluster, "other").await;
    other.ack(&other.take(1).await).await;
    crate::find::dead_letter(&cluster, &failing.take(1).await[0]).await;
    let redrive = wire::DeadLettersRequest {
        group: "g".into(),
        count: 9,
        execute: true,
        ..Default::default()
    };
    cluster.admin(0).await.redrive_dead_letters(redrive).await.unwrap();
    send(&cluster, MessageType::Normal, 1..2).await;

    assert_eq!(deliveries(&failing.take(2).await), [(0, 1), (1, 1)]);
    assert_eq!(deliveries(&other.take_only(1).await), [(1, 1)]);
    assert_eq!(pull(&cluster, "pullers", 1).await[0].body, "job-1");
}

#[tokio::test(flavor = "multi_thread")]
async fn raised_message_size_limit_applies_to_both_protocols() {
    const BODY_BYTES: usize = 5 << 20;
    let cluster = start(1, MessageType::Normal).await;
    create_group(&cluster, "pullers", Default::default()).await;
    let body = "x".repeat(BODY_BYTES);
    let send_grpc = async || {
        let messages = vec![cluster::message("t", "large", &body)];
        code(&cluster::send(&mut cluster.client(0).await, messages).await.status)
    };
    let mut producer = connect(&cluster).await;
    let request = frame(codes::SEND_MESSAGE, "g").with_body(body.clone());
    assert_eq!(send_grpc().await, Code::MessageBodyTooLarge);
    assert_eq!(cluster::invoke(&mut producer, &request).await.code, codes::MESSAGE_ILLEGAL);

    let settings = Some(wire::ClusterSettings {
        message_bytes_max: Some(BODY_BYTES as u64),
        ..Default::default()
    });
    let update = wire::UpdateClusterSettingsRequest { settings, unset: Vec::new(), execute: true };
    cluster.admin(0).await.update_cluster_settings(update).await.unwrap();
    wait_for("the new limit applies", async || send_grpc().await == Code::Ok).await;
    invoke_ok(&mut producer, request).await;
    let received = Consumer::simple(&cluster, "g").await.take(2).await;
    for (offset, message) in (0..).zip(received) {
        assert_eq!(message.body.len(), BODY_BYTES);
        assert_eq!(pull(&cluster, "pullers", offset).await[0].body.len(), BODY_BYTES);
    }
}

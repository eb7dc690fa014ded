//! Noisy-neighbour tests: one consumer, message group or client must not keep messages from
//! another.

use std::time::Instant;

use bytes::Bytes;
use prost::Message;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::v2::{Code, MessageType};
use raftmq_proto::{raftmq as wire, v2};
use tonic::transport::Channel;

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, request, resource};

type Client = MessagingServiceClient<Channel>;

/// A message count above the in-flight limit of a consumer group, which is 20,000.
const BACKLOG_SIZE: usize = 21_000;

/// Starts one node with a single-queue topic `t` and a group `g`, and connects a client.
async fn start(message_type: MessageType) -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    let mut admin = cluster.admin(0).await;
    let topic = wire::CreateTopicRequest {
        name: "t".into(),
        queue_count: 1,
        settings: Some(wire::TopicSettings {
            message_types: vec![message_type.into()],
            ..Default::default()
        }),
        ..Default::default()
    };
    admin.create_topic(topic).await.unwrap();
    let fifo = message_type == MessageType::Fifo;
    let group = wire::CreateGroupRequest {
        name: "g".into(),
        settings: Some(wire::GroupSettings { fifo: Some(fifo), ..Default::default() }),
        ..Default::default()
    };
    admin.create_group(group).await.unwrap();
    let client = cluster.client(0).await;
    (cluster, client)
}

async fn send(client: &mut Client, messages: Vec<v2::Message>) {
    for messages in messages.chunks(1000) {
        let response = cluster::send(client, messages.to_vec()).await;
        assert_eq!(code(&response.status), Code::Ok);
    }
}

fn tagged(id: &str, tag: &str) -> v2::Message {
    let mut message = message("t", id, "body");
    message.system_properties.as_mut().unwrap().tag = Some(tag.to_owned());
    message
}

fn grouped(id: &str, message_group: &str) -> v2::Message {
    let mut message = message("t", id, "body");
    message.system_properties.as_mut().unwrap().message_group = Some(message_group.to_owned());
    message
}

/// Sends one receive request, adjusted by `configure`, and returns the IDs of the received
/// messages.
async fn receive(
    client: &mut Client,
    tag: &str,
    configure: impl FnOnce(&mut tonic::Request<v2::ReceiveMessageRequest>),
) -> Vec<String> {
    let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let message = v2::ReceiveMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        filter_expression: Some(v2::FilterExpression {
            r#type: v2::FilterType::Tag.into(),
            expression: tag.to_owned(),
        }),
        batch_size: 32,
        invisible_duration: seconds(10),
        long_polling_timeout: seconds(5),
        ..Default::default()
    };
    let mut request = request(message, TEST_TIMEOUT);
    configure(&mut request);
    let mut parts = client.receive_message(request).await.unwrap().into_inner();
    let mut ids = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        if let Some(Content::Message(message)) = part.content {
            ids.push(message.system_properties.unwrap().message_id);
        }
    }
    ids
}

/// Shortens long polling to 1 ms, so that the receive returns only messages that are already
/// available.
fn no_wait(request: &mut tonic::Request<v2::ReceiveMessageRequest>) {
    let wait = prost_types::Duration { seconds: 0, nanos: 1_000_000 };
    request.get_mut().long_polling_timeout = Some(wait);
}

/// Extends long polling to 20 s, in which even a busy machine scans the whole backlog.
fn long_wait(request: &mut tonic::Request<v2::ReceiveMessageRequest>) {
    request.get_mut().long_polling_timeout = Some(prost_types::Duration { seconds: 20, nanos: 0 });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_consumer_at_the_inflight_limit_does_not_block_other_filters() {
    let (_cluster, mut client) = start(MessageType::Normal).await;
    // A receive subscribes the group to its filter, so the group now keeps messages with tag `a`.
    assert!(receive(&mut client, "a", no_wait).await.is_empty());
    send(&mut client, (0..BACKLOG_SIZE).map(|id| tagged(&format!("b-{id}"), "b")).collect()).await;
    let mut delivered = 0;
    while delivered < 20_000 {
        let receives = (0..16).map(|_| {
            let mut client = client.clone();
            async move { receive(&mut client, "b", |_| ()).await.len() }
        });
        let counts = futures::future::join_all(receives).await;
        delivered += counts.iter().sum::<usize>();
        assert!(counts.iter().any(|count| *count > 0), "only {delivered} messages were delivered");
    }
    send(&mut client, vec![tagged("a", "a")]).await;
    cluster::wait_for("the live consumer receives its message", async || {
        receive(&mut client, "a", |_| ()).await == ["a"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_absent_sql_member_does_not_keep_a_tag_member_from_a_queue() {
    let (cluster, mut client) = start(MessageType::Normal).await;
    assert!(receive(&mut client, "a", no_wait).await.is_empty());
    let condition = receive(&mut client, "region = 'north'", |request| {
        no_wait(request);
        request.get_mut().filter_expression.as_mut().unwrap().r#type = v2::FilterType::Sql.into();
    });
    assert!(condition.await.is_empty());
    // Only an evaluation of the condition shows that no member wants the first message.
    send(&mut client, vec![tagged("unwanted", "other"), tagged("behind", "a")]).await;
    let update =
        wire::UpdateTopicRequest { name: "t".into(), queue_count: Some(2), ..Default::default() };
    cluster.admin(0).await.update_topic(update).await.unwrap();
    for batch in 0..20 {
        let ids = (0..20).map(|id| format!("a-{batch}-{id}"));
        send(&mut client, ids.map(|id| tagged(&id, "a")).collect()).await;
    }
    // Each receive starts with another queue.
    let mut ids = receive(&mut client, "a", |_| ()).await;
    ids.extend(receive(&mut client, "a", |_| ()).await);
    assert!(ids.iter().any(|id| id == "behind"), "{ids:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_for_one_filter_does_not_delay_other_filters() {
    let (_cluster, mut client) = start(MessageType::Normal).await;
    for tag in ["a", "b"] {
        assert!(receive(&mut client, tag, no_wait).await.is_empty());
    }
    send(&mut client, (0..BACKLOG_SIZE).map(|id| tagged(&format!("b-{id}"), "b")).collect()).await;
    send(&mut client, vec![tagged("a", "a")]).await;
    // A receive with a third filter matches nothing, but moves the group's read position past all
    // messages. The broker must then find `a` among the messages that it skipped.
    assert!(receive(&mut client, "c", |_| ()).await.is_empty());
    let begin = Instant::now();
    assert_eq!(receive(&mut client, "a", long_wait).await, ["a"]);
    cluster::report_latency("receive_beside_backlog", begin.elapsed());
}

/// A long poll also checks for messages once a second, so a missed wake-up shows only in the
/// reported latency.
#[tokio::test(flavor = "multi_thread")]
async fn a_message_wakes_the_receive_whose_filter_matches() {
    const TAGS: [&str; 3] = ["a", "b", "c"];
    let (cluster, mut client) = start(MessageType::Normal).await;
    for tag in TAGS {
        assert!(receive(&mut client, tag, no_wait).await.is_empty());
    }
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel::<Vec<String>>();
    let members = TAGS.map(|tag| {
        let mut client = client.clone();
        let sender = sender.clone();
        async move { while sender.send(receive(&mut client, tag, |_| ()).await).is_ok() {} }
    });
    let sends = async {
        for (number, tag) in TAGS.into_iter().cycle().step_by(2).take(9).enumerate() {
            cluster.wait_for_waiting_receives(TAGS.len()).await;
            let id = number.to_string();
            send(&mut client, vec![tagged(&id, tag)]).await;
            let begin = Instant::now();
            let arrival = async { while !received.recv().await.unwrap().contains(&id) {} };
            let arrived = tokio::time::timeout(TEST_TIMEOUT, arrival).await;
            assert!(arrived.is_ok(), "message {id} for {tag} is missing");
            cluster::report_latency("filtered_wake_up", begin.elapsed());
        }
    };
    tokio::select! {
        () = sends => (),
        _ = futures::future::join_all(members) => panic!("the consumers stopped"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_message_group_does_not_block_other_message_groups() {
    let (_cluster, mut client) = start(MessageType::Fifo).await;
    send(&mut client, vec![grouped("stuck", "k")]).await;
    send(&mut client, (0..BACKLOG_SIZE).map(|id| grouped(&format!("k-{id}"), "k")).collect()).await;
    let first = receive(&mut client, "*", |request| {
        let request = request.get_mut();
        request.batch_size = 1;
        // The message must stay invisible during the next receive.
        request.invisible_duration = Some(prost_types::Duration { seconds: 25, nanos: 0 });
    });
    assert_eq!(first.await, ["stuck"]);
    send(&mut client, vec![grouped("free", "j")]).await;
    let begin = Instant::now();
    let second = receive(&mut client, "*", |request| {
        long_wait(request);
        request.get_mut().invisible_duration = (2 * TEST_TIMEOUT).try_into().ok();
    });
    assert_eq!(second.await, ["free"]);
    cluster::report_latency("receive_beside_backlog", begin.elapsed());
    // After its invisible duration, the stuck message is redelivered with the messages that it
    // blocked.
    let mut ids = Vec::new();
    cluster::wait_for("the message group is unblocked", async || {
        ids = receive(&mut client, "*", |_| ()).await;
        !ids.is_empty()
    })
    .await;
    assert_eq!(ids[..3], ["stuck", "k-0", "k-1"]);
}

/// When a message fails, the Go push consumer continues with the next message of the response. Two
/// messages of one message group in a response could therefore be consumed out of order.
#[tokio::test(flavor = "multi_thread")]
async fn the_go_push_consumer_gets_one_message_per_message_group() {
    let (_cluster, mut client) = start(MessageType::Fifo).await;
    let messages = ["k1", "k2", "j1"].map(|id| grouped(id, &id[..1]));
    send(&mut client, messages.to_vec()).await;
    let ids = receive(&mut client, "*", |request| {
        request.get_mut().auto_renew = true;
        request.metadata_mut().insert("x-mq-language", "GO".parse().unwrap());
    });
    assert_eq!(ids.await, ["k1", "j1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_rapidly_resets_http2_streams_is_disconnected() {
    let (cluster, _) = start(MessageType::Normal).await;
    let address = &cluster.configs[0].client_advertise;
    let tcp = tokio::net::TcpStream::connect(address).await.unwrap();
    let (mut client, connection) = h2::client::handshake(tcp).await.unwrap();
    let connection = tokio::spawn(connection);
    let new_request = || {
        let uri = format!("http://{address}/apache.rocketmq.v2.MessagingService/QueryRoute");
        http::Request::post(uri).body(()).unwrap()
    };
    for _ in 0..20_000 {
        let Ok(ready) = client.ready().await else { break };
        client = ready;
        let Ok((_, mut stream)) = client.send_request(new_request(), false) else { break };
        stream.send_reset(h2::Reason::CANCEL);
    }
    let closed = tokio::time::timeout(TEST_TIMEOUT, connection).await;
    assert!(closed.expect("the connection was not closed").unwrap().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_keeps_cancelling_started_responses_is_disconnected() {
    let (cluster, _) = start(MessageType::Normal).await;
    let address = &cluster.configs[0].client_advertise;
    let tcp = tokio::net::TcpStream::connect(address).await.unwrap();
    let (mut client, connection) = h2::client::handshake(tcp).await.unwrap();
    let connection = tokio::spawn(connection);
    let new_request = || {
        let uri = format!("http://{address}/apache.rocketmq.v2.MessagingService/ReceiveMessage");
        let request = http::Request::post(uri).header("content-type", "application/grpc");
        request.header("x-mq-client-id", "test@1").body(()).unwrap()
    };
    let receive = v2::ReceiveMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        auto_renew: true,
        ..Default::default()
    };
    let receive = receive.encode_to_vec();
    let length = (receive.len() as u32).to_be_bytes();
    let frame = Bytes::from([&[0][..], &length, &receive].concat());
    'calls: for _ in 0..200 {
        let mut responses = Vec::new();
        for _ in 0..50 {
            let Ok(ready) = client.ready().await else { break 'calls };
            client = ready;
            let Ok((response, mut stream)) = client.send_request(new_request(), false) else {
                break 'calls;
            };
            let _ = stream.send_data(frame.clone(), true);
            responses.push(response);
        }
        // Wait for the response headers, then cancel the streams by dropping them.
        drop(futures::future::join_all(responses).await);
    }
    let closed = tokio::time::timeout(TEST_TIMEOUT, connection).await;
    assert!(closed.is_ok(), "the connection was not closed");
}

//! Tests of lite topics (named, ordered queues that a parent topic creates on first use) over gRPC:
//! error codes, quotas, ordering, failover, the admin API and scale.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::v2::telemetry_command::Command;
use raftmq_proto::v2::{ClientType, Code, LiteSubscriptionAction as Action, MessageType};
use raftmq_proto::{raftmq as wire, v2};
use tonic::transport::Channel;

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, resource};

const TOPIC: &str = "sessions";
const GROUP: &str = "g";
/// The long polling timeout for receives that are expected to return messages.
const WAIT: Duration = Duration::from_secs(20);

/// Starts `nodes` nodes with the topic `sessions` and the group `g`, both adjusted by `configure`.
async fn start(
    nodes: u64,
    configure: impl Fn(&mut wire::CreateTopicRequest, &mut wire::CreateGroupRequest),
) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    let mut topic = wire::CreateTopicRequest {
        name: TOPIC.into(),
        settings: Some(wire::TopicSettings {
            message_types: vec![MessageType::Lite.into()],
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut group = wire::CreateGroupRequest { name: GROUP.into(), ..Default::default() };
    configure(&mut topic, &mut group);
    let mut admin = cluster.admin(0).await;
    admin.create_topic(topic).await.unwrap();
    admin.create_group(group).await.unwrap();
    // A node responds to client settings from its local state, so all nodes must have applied the
    // changes.
    cluster.wait_for_convergence().await;
    cluster
}

type Client = MessagingServiceClient<Channel>;

fn request<T>(client_id: &str, message: T) -> tonic::Request<T> {
    let mut request = cluster::request(message, TEST_TIMEOUT);
    request.metadata_mut().insert("x-mq-client-id", client_id.parse().unwrap());
    request
}

fn message(lite_topic: &str, id: &str) -> v2::Message {
    let mut message = cluster::message(TOPIC, id, id);
    message.system_properties.as_mut().unwrap().lite_topic = Some(lite_topic.to_owned());
    message
}

async fn send(client: &mut Client, lite_topic: &str, ids: &[&str]) -> Code {
    let messages = ids.iter().map(|id| message(lite_topic, id)).collect();
    code(&cluster::send(client, messages).await.status)
}

async fn sync(client: &mut Client, client_id: &str, action: Action, names: &[&str]) -> Code {
    let message = v2::SyncLiteSubscriptionRequest {
        action: action.into(),
        topic: Some(resource(TOPIC)),
        group: Some(resource(GROUP)),
        lite_topic_set: names.iter().map(|name| (*name).to_owned()).collect(),
        ..Default::default()
    };
    let response = client.sync_lite_subscription(request(client_id, message)).await.unwrap();
    code(&response.into_inner().status)
}

async fn subscribe(client: &mut Client, client_id: &str, names: &[&str]) {
    assert_eq!(sync(client, client_id, Action::CompleteAdd, names).await, Code::Ok);
}

/// Sends one receive request, and returns the response code and the messages.
async fn receive(client: &mut Client, client_id: &str, wait: Duration) -> (Code, Vec<v2::Message>) {
    receive_as(client, client_id, wait, "JAVA").await
}

/// Sends one receive request from a client in `language`. For `GO`, it sets `auto_renew`, as a push
/// consumer does.
async fn receive_as(
    client: &mut Client,
    client_id: &str,
    wait: Duration,
    language: &str,
) -> (Code, Vec<v2::Message>) {
    let message = v2::ReceiveMessageRequest {
        group: Some(resource(GROUP)),
        message_queue: Some(v2::MessageQueue {
            topic: Some(resource(TOPIC)),
            id: -1,
            ..Default::default()
        }),
        batch_size: 32,
        auto_renew: language == "GO",
        invisible_duration: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        long_polling_timeout: prost_types::Duration::try_from(wait).ok(),
        ..Default::default()
    };
    let mut request = request(client_id, message);
    request.metadata_mut().insert("x-mq-language", language.parse().unwrap());
    let parts = client.receive_message(request).await.unwrap();
    let mut status_code = Code::Unspecified;
    let mut parts = parts.into_inner();
    let mut messages = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        match part.content {
            Some(Content::Status(status)) => status_code = status.code(),
            Some(Content::Message(message)) => messages.push(*message),
            _ => (),
        }
    }
    (status_code, messages)
}

async fn received(client: &mut Client, client_id: &str) -> Vec<v2::Message> {
    receive(client, client_id, WAIT).await.1
}

fn ids(messages: &[v2::Message]) -> Vec<&str> {
    let properties = messages.iter().filter_map(|message| message.system_properties.as_ref());
    properties.map(|properties| &*properties.message_id).collect()
}

async fn ack(client: &mut Client, messages: &[v2::Message]) {
    let response = cluster::ack(client, TOPIC, GROUP, messages).await;
    assert_eq!(code(&response.status), Code::Ok);
}

async fn heartbeat(client: &mut Client, client_id: &str, client_type: ClientType) {
    let group = Some(resource(GROUP));
    let message = v2::HeartbeatRequest { group, client_type: client_type.into() };
    let response = client.heartbeat(request(client_id, message)).await.unwrap();
    assert_eq!(code(&response.into_inner().status), Code::Ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_lite_requests_are_rejected_with_specific_codes() {
    let cluster = start(1, |topic, group| {
        topic.settings_mut().lite_topics_max = Some(3);
        group.settings_mut().lite_subscriptions_max = Some(2);
    })
    .await;
    let client = &mut cluster.client(0).await;
    let long = "x".repeat(65);
    for illegal in ["", " ", "a\u{7}", &long] {
        assert_eq!(send(client, illegal, &["id"]).await, Code::IllegalLiteTopic, "{illegal:?}");
        for action in [Action::PartialAdd, Action::CompleteAdd] {
            assert_eq!(sync(client, "c", action, &[illegal]).await, Code::IllegalLiteTopic);
        }
    }
    let plain = cluster::send(client, vec![cluster::message(TOPIC, "id", "x")]).await;
    assert_eq!(code(&plain.status), Code::MessagePropertyConflictWithType);
    let mut both = message("a", "id");
    both.system_properties.as_mut().unwrap().message_group = Some("g".into());
    let both = cluster::send(client, vec![both]).await;
    assert_eq!(code(&both.status), Code::MessagePropertyConflictWithType);

    assert_eq!(sync(client, "c", Action::PartialAdd, &["a", "b"]).await, Code::Ok);
    assert_eq!(
        sync(client, "c", Action::PartialAdd, &["x"]).await,
        Code::LiteSubscriptionQuotaExceeded
    );
    let written = cluster.status(0).await[0].last_log_index;
    for _ in 0..20 {
        let rejected = sync(client, "c", Action::CompleteAdd, &["a", "b", "x"]).await;
        assert_eq!(rejected, Code::LiteSubscriptionQuotaExceeded);
    }
    let more = cluster.status(0).await[0].last_log_index - written;
    assert!(more < 10, "rejected requests wrote {more} log entries");
    assert_eq!(send(client, "x", &["1"]).await, Code::Ok);
    assert_eq!(send(client, "y", &["2"]).await, Code::LiteTopicQuotaExceeded);
    assert_eq!(
        send(client, "x", &["3"]).await,
        Code::Ok,
        "existing lite topics still accept sends"
    );

    cluster.create_topic_and_group("plain", "other").await;
    let mut wrong_topic = v2::SyncLiteSubscriptionRequest {
        topic: Some(resource("plain")),
        group: Some(resource(GROUP)),
        ..Default::default()
    };
    for (topic, expected) in [("plain", Code::BadRequest), ("none", Code::TopicNotFound)] {
        wrong_topic.topic = Some(resource(topic));
        let response =
            client.sync_lite_subscription(request("c", wrong_topic.clone())).await.unwrap();
        assert_eq!(code(&response.into_inner().status), expected);
    }
    heartbeat(client, "ordinary", ClientType::PushConsumer).await;
    assert_eq!(receive(client, "ordinary", WAIT).await.0, Code::BadRequest);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lite_topic_is_ordered_and_does_not_block_others() {
    let cluster = start(1, |_, _| ()).await;
    let client = &mut cluster.client(0).await;
    subscribe(client, "c", &["a", "b"]).await;
    assert_eq!(send(client, "a", &["a1", "a2"]).await, Code::Ok);
    let first = received(client, "c").await;
    assert_eq!(ids(&first), ["a1", "a2"]);
    let properties = first[0].system_properties.as_ref().unwrap();
    assert_eq!(properties.lite_topic.as_deref(), Some("a"));
    assert_eq!(properties.message_type(), MessageType::Lite);
    // `a3` is blocked by the in-flight messages of its lite topic.
    assert_eq!(send(client, "a", &["a3"]).await, Code::Ok);
    assert_eq!(send(client, "b", &["b1"]).await, Code::Ok);
    let second = received(client, "c").await;
    assert_eq!(ids(&second), ["b1"]);
    let waiting = {
        let mut client = client.clone();
        tokio::spawn(async move { received(&mut client, "c").await })
    };
    ack(client, &first[..1]).await;
    // The receive must stay blocked, so there is no event to wait for.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!waiting.is_finished(), "one of the two messages is still in flight");
    let began = Instant::now();
    ack(client, &first[1..]).await;
    assert_eq!(ids(&waiting.await.unwrap()), ["a3"]);
    cluster::report_latency("lite_wake_up", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn subscribers_of_the_same_lite_topics_share_their_messages() {
    let cluster = start(1, |_, _| ()).await;
    let client = &mut cluster.client(0).await;
    subscribe(client, "c", &["a", "b"]).await;
    subscribe(client, "d", &["a", "b"]).await;
    let mut one = client.clone();
    let mut other = client.clone();
    let waiting =
        tokio::spawn(
            async move { tokio::join!(received(&mut one, "c"), received(&mut other, "d")) },
        );
    let began = Instant::now();
    assert_eq!(send(client, "a", &["a1"]).await, Code::Ok);
    assert_eq!(send(client, "b", &["b1"]).await, Code::Ok);
    let (first_batch, second_batch) = waiting.await.unwrap();
    let mut received = [ids(&first_batch), ids(&second_batch)].concat();
    received.sort_unstable();
    assert_eq!(received, ["a1", "b1"]);
    cluster::report_latency("lite_wake_up", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_simple_consumers_get_several_lite_topics_in_one_response() {
    let cluster = start(1, |_, _| ()).await;
    let client = &mut cluster.client(0).await;
    heartbeat(client, "push", ClientType::LitePushConsumer).await;
    heartbeat(client, "simple", ClientType::LiteSimpleConsumer).await;
    subscribe(client, "push", &["a", "b"]).await;
    subscribe(client, "simple", &["x", "y"]).await;
    for lite_topic in ["a", "b", "x", "y"] {
        assert_eq!(send(client, lite_topic, &[lite_topic]).await, Code::Ok);
    }
    assert_eq!(received(client, "push").await.len(), 1);
    assert_eq!(received(client, "push").await.len(), 1);
    assert_eq!(ids(&received(client, "simple").await), ["x", "y"]);
    // The official Go push consumer continues with the rest of a response after a message fails,
    // which would break the order. It therefore gets one message at a time.
    subscribe(client, "go", &["z"]).await;
    assert_eq!(send(client, "z", &["z1", "z2"]).await, Code::Ok);
    assert_eq!(ids(&receive_as(client, "go", WAIT, "GO").await.1), ["z1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_and_inflight_messages_survive_a_leader_change() {
    let mut cluster = start(3, |_, _| ()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    let client = &mut cluster.client(follower).await;
    subscribe(client, "c", &["a", "b"]).await;
    assert_eq!(send(client, "a", &["a1"]).await, Code::Ok);
    let inflight = received(client, "c").await;
    assert_eq!(ids(&inflight), ["a1"]);
    assert_eq!(send(client, "a", &["a2"]).await, Code::Ok);
    cluster.stop_node(leader).await;
    let client = &mut cluster.client(third).await;
    assert_eq!(send(client, "b", &["b1"]).await, Code::Ok);
    assert_eq!(
        ids(&received(client, "c").await),
        ["b1"],
        "the subscription must survive without a new sync"
    );
    ack(client, &inflight).await;
    assert_eq!(ids(&received(client, "c").await), ["a2"]);
    cluster.start_node(leader).await;
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_former_owner_of_an_exclusive_lite_topic_is_notified_on_any_node() {
    let cluster = start(3, |_, group| group.settings_mut().lite_exclusive = Some(true)).await;
    let leader = cluster.leader().await;
    let former = &mut cluster.client((leader + 1) % 3).await;
    let (sender, outbound) = tokio::sync::mpsc::channel(4);
    let settings = v2::Settings {
        client_type: Some(ClientType::LitePushConsumer.into()),
        pub_sub: Some(v2::settings::PubSub::Subscription(v2::Subscription {
            group: Some(resource(GROUP)),
            ..Default::default()
        })),
        ..Default::default()
    };
    let command = Some(Command::Settings(settings));
    sender.send(v2::TelemetryCommand { status: None, command }).await.unwrap();
    let outbound = tokio_stream::wrappers::ReceiverStream::new(outbound);
    let inbound = former.telemetry(request("former", outbound)).await.unwrap();
    let mut inbound = inbound.into_inner();
    let Some(Command::Settings(settings)) = inbound.message().await.unwrap().unwrap().command
    else {
        panic!("no settings")
    };
    let Some(v2::settings::PubSub::Subscription(subscription)) = settings.pub_sub else { panic!() };
    assert_eq!((subscription.lite_subscription_quota, subscription.fifo), (Some(2000), Some(true)));
    assert_eq!(subscription.max_lite_topic_size, Some(64));

    subscribe(former, "former", &["a", "b"]).await;
    let newcomer = &mut cluster.client((leader + 2) % 3).await;
    assert_eq!(sync(newcomer, "newcomer", Action::PartialAdd, &["a"]).await, Code::Ok);
    let command = tokio::time::timeout(TEST_TIMEOUT, inbound.message()).await.unwrap().unwrap();
    let Some(Command::NotifyUnsubscribeLiteCommand(command)) = command.unwrap().command else {
        panic!("expected an unsubscribe notification")
    };
    assert_eq!(command.lite_topic, "a");
    assert_eq!(send(newcomer, "a", &["a1"]).await, Code::Ok);
    assert_eq!(ids(&received(newcomer, "newcomer").await), ["a1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_redriven_to_their_lite_topic() {
    let cluster = start(1, |_, _| ()).await;
    let client = &mut cluster.client(0).await;
    subscribe(client, "c", &["a"]).await;
    assert_eq!(send(client, "a", &["a1", "a2"]).await, Code::Ok);
    for inflight in received(client, "c").await {
        let properties = inflight.system_properties.unwrap();
        let forward = v2::ForwardMessageToDeadLetterQueueRequest {
            group: Some(resource(GROUP)),
            topic: Some(resource(TOPIC)),
            receipt_handle: properties.receipt_handle.unwrap(),
            message_id: properties.message_id,
            lite_topic: Some("a".into()),
            ..Default::default()
        };
        let forwarded = client.forward_message_to_dead_letter_queue(request("c", forward)).await;
        assert_eq!(code(&forwarded.unwrap().into_inner().status), Code::Ok);
    }
    let mut admin = cluster.admin(0).await;
    let redrive = wire::DeadLettersRequest {
        group: GROUP.into(),
        count: 1,
        execute: true,
        ..Default::default()
    };
    let response = admin.redrive_dead_letters(redrive.clone()).await.unwrap().into_inner();
    assert_eq!((response.done_count, response.skipped_count), (1, 0));
    let redriven = received(client, "c").await;
    assert_eq!(ids(&redriven), ["a1"]);
    let properties = redriven[0].system_properties.as_ref().unwrap();
    assert_eq!(properties.lite_topic.as_deref(), Some("a"));

    // Recreate the same topic, without its lite topics.
    admin
        .delete_topic(wire::DeleteTopicRequest { name: TOPIC.into(), execute: true })
        .await
        .unwrap();
    let topic = wire::CreateTopicRequest {
        name: TOPIC.into(),
        settings: Some(wire::TopicSettings {
            message_types: vec![MessageType::Lite.into()],
            ..Default::default()
        }),
        ..Default::default()
    };
    admin.create_topic(topic).await.unwrap();
    let dry = wire::DeadLettersRequest { execute: false, ..redrive };
    let preview = admin.redrive_dead_letters(dry).await.unwrap().into_inner();
    assert_eq!((preview.done_count, preview.skipped_count), (1, 0));
    let list = wire::ListLiteTopicsRequest { topic: TOPIC.into(), ..Default::default() };
    let listed = admin.list_lite_topics(list).await.unwrap().into_inner();
    assert_eq!(listed.total_count, 0, "a preview created a lite topic");
}

#[tokio::test(flavor = "multi_thread")]
async fn admins_can_list_search_and_reset_lite_topics() {
    let cluster = start(1, |_, _| ()).await;
    let client = &mut cluster.client(0).await;
    let mut admin = cluster.admin(0).await;
    subscribe(client, "c", &["a"]).await;
    for lite_topic in ["a", "b", "d"] {
        let ids = [format!("{lite_topic}1"), format!("{lite_topic}2")];
        assert_eq!(send(client, lite_topic, &[&ids[0], &ids[1]]).await, Code::Ok);
    }
    let inflight = received(client, "c").await;
    ack(client, &inflight).await;

    let list = wire::ListLiteTopicsRequest { topic: TOPIC.into(), count: 2, ..Default::default() };
    let page = admin.list_lite_topics(list.clone()).await.unwrap().into_inner();
    let names: Vec<_> = page.lite_topics.iter().map(|lite| &*lite.name).collect();
    assert_eq!((names, &*page.next_name, page.total_count), (vec!["a", "b"], "d", 3));
    let group = &page.lite_topics[0].groups[0];
    assert_eq!((group.commit_offset, group.subscriber_count, &*group.client_ids[0]), (2, 1, "c"));
    assert!(page.lite_topics[1].groups.is_empty());
    let rest = wire::ListLiteTopicsRequest { from_name: "c".into(), ..list };
    let rest = admin.list_lite_topics(rest).await.unwrap().into_inner();
    assert_eq!((rest.lite_topics.len(), &*rest.next_name), (1, ""));

    let by_id = wire::find_messages_request::By::MessageId("b2".into());
    let find =
        wire::FindMessagesRequest { topic: TOPIC.into(), by: Some(by_id), ..Default::default() };
    let found = admin.find_messages(find.clone()).await.unwrap().into_inner().messages;
    assert_eq!((found.len(), found[0].offset), (1, Some(1)));
    let by_time = Some(wire::find_messages_request::By::Scan(wire::Scan::default()));
    let find = wire::FindMessagesRequest { by: by_time, count: 9, ..find };
    let status = admin.find_messages(find.clone()).await.unwrap_err();
    assert!(status.message().contains("--lite-topic"), "{status}");
    let find = wire::FindMessagesRequest { lite_topic: "d".into(), ..find };
    assert_eq!(admin.find_messages(find).await.unwrap().into_inner().messages.len(), 2);
    let peek = wire::PeekMessagesRequest {
        topic: TOPIC.into(),
        count: 1,
        lite_topic: "d".into(),
        ..Default::default()
    };
    assert_eq!(ids(&admin.peek_messages(peek).await.unwrap().into_inner().messages), ["d2"]);

    let reset = wire::ResetOffsetRequest {
        group: GROUP.into(),
        topic: TOPIC.into(),
        lite_topic: "a".into(),
        to: Some(wire::reset_offset_request::To::Offset(1)),
        execute: true,
        ..Default::default()
    };
    assert_eq!(admin.reset_offset(reset).await.unwrap().into_inner().queues.len(), 1);
    assert_eq!(ids(&received(client, "c").await), ["a2"]);
    let describe = wire::DescribeGroupRequest { name: GROUP.into(), local: false };
    let progress = admin.describe_group(describe).await.unwrap().into_inner().progress;
    let [all] = &progress[..] else { panic!("{progress:?}") };
    assert_eq!((all.lite_topic_count, all.inflight_count, all.ready_count), (1, 1, 0));
}

/// Returns the number of data files of node 0, and the thread count and resident bytes of this
/// process.
fn resource_usage(cluster: &Cluster) -> (usize, usize, u64) {
    let files = count_files(cluster.data_dir(0));
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let number = |name: &str| {
        let line = status.lines().find(|line| line.starts_with(name)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    (files, number("Threads:") as usize, number("VmRSS:") * 1024)
}

fn count_files(directory: &std::path::Path) -> usize {
    let entries = std::fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|entry| if entry.path().is_dir() { count_files(&entry.path()) } else { 1 }).sum()
}

/// The environment variable `RAFTMQ_LITE_TOPICS` sets the number of lite topics. The `lite-topics`
/// job of `make extended` sets it to 100,000.
#[tokio::test(flavor = "multi_thread")]
async fn many_lite_topics_need_no_file_or_thread_each() {
    let count: usize =
        std::env::var("RAFTMQ_LITE_TOPICS").map_or(10_000, |text| text.parse().unwrap());
    let cluster = start(1, |topic, _| topic.settings_mut().lite_topics_max = Some(2_000_000)).await;
    let client = &mut cluster.client(0).await;
    subscribe(client, "first", &["warm"]).await;
    let (files, threads, memory) = resource_usage(&cluster);
    let began = Instant::now();
    let names: Vec<String> = (0..count).map(|number| format!("session-{number:07}")).collect();
    for names in names.chunks(1000) {
        let messages = names.iter().map(|name| message(name, name)).collect();
        assert_eq!(code(&cluster::send(client, messages).await.status), Code::Ok);
    }
    let send_time = began.elapsed();
    let (more_files, more_threads, more_memory) = resource_usage(&cluster);
    println!(
        "{count} lite topics with one message each: {send_time:.1?}, {} more files, {} more threads, \
         {} bytes of memory per lite topic (including caches)",
        more_files as i64 - files as i64,
        more_threads as i64 - threads as i64,
        more_memory.saturating_sub(memory) / count as u64
    );
    assert!(more_files < files + 40, "the file count grew from {files} to {more_files}");
    // The limit is generous because concurrent tests also start threads.
    assert!(
        more_threads < threads + 1000,
        "the thread count grew from {threads} to {more_threads}"
    );

    // One client subscribes to 2,000 lite topics and receives only their messages.
    let subscribed: Vec<&str> =
        names.iter().step_by(count / 2000).map(|name| &**name).take(2000).collect();
    heartbeat(client, "c", ClientType::LiteSimpleConsumer).await;
    subscribe(client, "c", &subscribed).await;
    let began = Instant::now();
    let mut seen = BTreeMap::new();
    while seen.len() < subscribed.len() {
        let messages = received(client, "c").await;
        assert!(
            !messages.is_empty(),
            "received only {} of {} messages",
            seen.len(),
            subscribed.len()
        );
        ack(client, &messages).await;
        seen.extend(ids(&messages).into_iter().map(|id| (id.to_owned(), ())));
    }
    println!("received from 2000 lite topics in {:.1?}", began.elapsed());
    assert!(subscribed.iter().all(|name| seen.contains_key(*name)));
    // Measure the delivery latency of a new message while all these lite topics exist.
    let began = Instant::now();
    assert_eq!(send(client, subscribed[1234], &["one more"]).await, Code::Ok);
    assert_eq!(ids(&received(client, "c").await), ["one more"]);
    cluster::report_latency("lite_wake_up", began.elapsed());
}

//! Tests of rate and in-flight limits, adding queues, automatic creation of topics and groups,
//! namespaces, and metric cleanup.

use std::time::{Duration, Instant};

use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::v2::telemetry_command::Command;
use raftmq_proto::{raftmq as wire, v2};
use tonic::transport::Channel;

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, resource};

type Client = MessagingServiceClient<Channel>;

fn messages(topic: &str, name: &str, count: usize) -> Vec<v2::Message> {
    (0..count).map(|number| message(topic, &format!("{name}-{number}"), "body")).collect()
}

async fn send_one(client: &mut Client, id: &str) -> v2::Status {
    cluster::send(client, vec![message("t", id, "body")]).await.status.unwrap()
}

/// Sends one receive request, and returns the response status and the number of messages.
async fn receive(
    client: &mut Client,
    topic: &str,
    group: &str,
    wait: Duration,
) -> (v2::Status, usize) {
    let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let message = v2::ReceiveMessageRequest {
        group: Some(resource(group)),
        message_queue: Some(v2::MessageQueue {
            topic: Some(resource(topic)),
            ..Default::default()
        }),
        batch_size: 32,
        invisible_duration: seconds(600),
        long_polling_timeout: prost_types::Duration::try_from(wait).ok(),
        ..Default::default()
    };
    let request = cluster::request(message, wait + TEST_TIMEOUT);
    let mut parts = client.receive_message(request).await.unwrap().into_inner();
    let mut status = v2::Status::default();
    let mut count = 0;
    while let Some(part) = parts.message().await.unwrap() {
        match part.content {
            Some(Content::Status(reported)) => status = reported,
            Some(Content::Message(_)) => count += 1,
            _ => (),
        }
    }
    (status, count)
}

async fn limit_sends(cluster: &Cluster, node: usize, send_rate_max: u32) -> wire::Topic {
    let request = wire::UpdateTopicRequest {
        name: "t".into(),
        settings: Some(wire::TopicSettings {
            send_rate_max: Some(send_rate_max),
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.admin(node).await.update_topic(request).await.unwrap().into_inner().topic.unwrap()
}

async fn limit_receives(cluster: &Cluster, node: usize, receive_rate_max: u32) {
    let request = wire::UpdateGroupRequest {
        name: "g".into(),
        settings: Some(wire::GroupSettings {
            receive_rate_max: Some(receive_rate_max),
            ..Default::default()
        }),
    };
    let group = cluster.admin(node).await.update_group(request).await.unwrap().into_inner();
    assert_eq!(group.settings().receive_rate_max(), receive_rate_max);
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_over_the_rate_limit_are_rejected_for_that_topic_only() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.create_topic_and_group("other", "h").await;
    // The limit can be set through any node, not only the leader.
    let follower = (cluster.leader().await + 1) % 3;
    assert_eq!(limit_sends(&cluster, follower, 5).await.settings().send_rate_max(), 5);
    let mut client = cluster.client(follower).await;
    // The first batch is admitted, and uses up the topic's budget for more than a minute.
    let batch = cluster::send(&mut client, messages("t", "batch", 500)).await;
    assert_eq!(code(&batch.status), Code::Ok);
    let rejected = send_one(&mut client, "refused").await;
    assert_eq!(rejected.code(), Code::TooManyRequests);
    let expected = "send rate limit exceeded for topic t (5 messages/s)";
    assert!(rejected.message.contains(expected), "{rejected:?}");
    let other = cluster::send(&mut client, messages("other", "x", 100)).await;
    assert_eq!(code(&other.status), Code::Ok);

    // The limit is part of the topic's metadata, so it survives a restart of all nodes.
    cluster.restart_all().await;
    let request = wire::DescribeTopicRequest { name: "t".into(), ..Default::default() };
    let described = cluster.admin(0).await.describe_topic(request).await.unwrap().into_inner();
    assert_eq!(described.topic.unwrap().settings().send_rate_max(), 5);
    let empty_update = wire::UpdateTopicRequest { name: "t".into(), ..Default::default() };
    let updated = cluster
        .admin(0)
        .await
        .update_topic(empty_update)
        .await
        .unwrap()
        .into_inner()
        .topic
        .unwrap();
    assert_eq!(updated.settings().send_rate_max(), 5, "an update keeps omitted settings");
    assert_eq!(limit_sends(&cluster, 0, 0).await.settings().send_rate_max(), 0);
    let mut client = cluster.client(0).await;
    for number in 0..20 {
        assert_eq!(send_one(&mut client, &format!("free-{number}")).await.code(), Code::Ok);
    }
    let unknown_topic = wire::UpdateTopicRequest { name: "nobody".into(), ..Default::default() };
    let error = cluster.admin(0).await.update_topic(unknown_topic).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::NotFound);
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn receives_over_the_rate_limit_are_delayed() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let mut client = cluster.client(0).await;
    cluster::send(&mut client, messages("t", "x", 100)).await;
    limit_receives(&cluster, 0, 20).await;
    let empty_update = wire::UpdateGroupRequest { name: "g".into(), ..Default::default() };
    let updated = cluster.admin(0).await.update_group(empty_update).await.unwrap().into_inner();
    assert_eq!(updated.settings().receive_rate_max(), 20, "an update keeps omitted settings");
    let started = Instant::now();
    let mut received = 0;
    let mut responses = 0;
    while received < 80 {
        let (status, count) = receive(&mut client, "t", "g", Duration::from_secs(5)).await;
        assert_eq!(status.code(), Code::Ok, "throttling must not fail a receive: {status:?}");
        received += count;
        responses += 1;
    }
    let elapsed = started.elapsed();
    // The first 20 messages arrive immediately, and the other 60 take 3 s.
    assert!(
        elapsed >= Duration::from_millis(2900),
        "{received} messages in {elapsed:?}, {responses} responses"
    );
    cluster::report_latency("throttled_receives", elapsed);
    limit_receives(&cluster, 0, 0).await;
    let mut rest = 0;
    while received + rest < 100 {
        rest += receive(&mut client, "t", "g", Duration::from_secs(5)).await.1;
    }
}

/// The group starts at the latest offset, but must still receive every message in the new queues.
#[tokio::test(flavor = "multi_thread")]
async fn queues_can_be_added_while_a_topic_is_consumed() {
    const QUEUES: u32 = 20;
    let cluster = Cluster::start(1).await;
    let mut admin = cluster.admin(0).await;
    let mut client = cluster.client(0).await;
    let create = |name: &str, types: &[v2::MessageType]| wire::CreateTopicRequest {
        name: name.into(),
        queue_count: 1,
        settings: Some(wire::TopicSettings {
            message_types: types.iter().copied().map(i32::from).collect(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let update = |name: &str, queue_count| wire::UpdateTopicRequest {
        name: name.into(),
        queue_count: Some(queue_count),
        ..Default::default()
    };
    let mixed = create("t", &[v2::MessageType::Normal, v2::MessageType::Fifo]);
    admin.create_topic(mixed).await.unwrap();
    let start = Some(wire::Start { kind: wire::start::Kind::Latest.into(), timestamp_ms: 0 });
    let group = wire::CreateGroupRequest {
        name: "g".into(),
        settings: Some(wire::GroupSettings { start, ..Default::default() }),
        ..Default::default()
    };
    admin.create_group(group).await.unwrap();
    assert_eq!(receive(&mut client, "t", "g", Duration::ZERO).await.1, 0);

    let mut consumer = cluster.client(0).await;
    let consuming = tokio::spawn(async move {
        let mut remaining = 10 * (QUEUES as usize - 1);
        while remaining > 0 {
            remaining -= receive(&mut consumer, "t", "g", Duration::from_secs(1)).await.1;
        }
    });
    for count in 2..=QUEUES {
        let updated =
            admin.update_topic(update("t", count)).await.unwrap().into_inner().topic.unwrap();
        assert_eq!(updated.queue_count, count);
        cluster::send(&mut client, messages("t", &count.to_string(), 10)).await;
    }
    tokio::time::timeout(TEST_TIMEOUT, consuming).await.expect("messages are missing").unwrap();
    assert_eq!(route(&mut client, "t").await.message_queues.len(), QUEUES as usize);

    // Message groups stay in the original queue.
    let max_offsets = async |mut admin: AdminClient<Channel>| {
        let request = wire::DescribeTopicRequest { name: "t".into(), ..Default::default() };
        let queues = admin.describe_topic(request).await.unwrap().into_inner().queues;
        queues.into_iter().map(|queue| queue.max_offset).collect::<Vec<_>>()
    };
    let mut expected = max_offsets(admin.clone()).await;
    expected[0] += 8;
    let ordered =
        messages("t", "ordered", 8).into_iter().enumerate().map(|(number, mut message)| {
            let properties = message.system_properties.as_mut().unwrap();
            properties.message_type = v2::MessageType::Fifo.into();
            properties.message_group = Some(number.to_string());
            message
        });
    cluster::send(&mut client, ordered.collect()).await;
    assert_eq!(max_offsets(admin.clone()).await, expected);

    let rejected = admin.update_topic(update("t", 3)).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::FailedPrecondition);
    assert!(rejected.message().contains("queue count cannot be reduced"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_queues_to_a_fifo_topic_preserves_message_group_order() {
    const MESSAGE_GROUPS: usize = 48;
    const MESSAGES_PER_GROUP: usize = 20;
    let cluster = Cluster::start(1).await;
    let mut admin = cluster.admin(0).await;
    let mut client = cluster.client(0).await;
    let name = "t".to_owned();
    let message_types = vec![v2::MessageType::Fifo.into()];
    let topic = wire::CreateTopicRequest {
        name,
        queue_count: 2,
        settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
        ..Default::default()
    };
    admin.create_topic(topic).await.unwrap();
    let group = wire::CreateGroupRequest {
        name: "g".into(),
        settings: Some(wire::GroupSettings { fifo: Some(true), ..Default::default() }),
        ..Default::default()
    };
    admin.create_group(group).await.unwrap();
    let send = async |mut client: Client, message_group: usize, numbers: std::ops::Range<usize>| {
        for number in numbers {
            let mut sent = message("t", &format!("{message_group}-{number}"), &number.to_string());
            let properties = sent.system_properties.as_mut().unwrap();
            properties.message_type = v2::MessageType::Fifo.into();
            properties.message_group = Some(message_group.to_string());
            assert_eq!(code(&cluster::send(&mut client, vec![sent]).await.status), Code::Ok);
        }
    };
    let last = MESSAGES_PER_GROUP - 1;
    // Sends are in flight during each update.
    for (queue_count, numbers) in
        [(3, 0..MESSAGES_PER_GROUP / 2), (8, MESSAGES_PER_GROUP / 2..last)]
    {
        let sends = (0..MESSAGE_GROUPS)
            .map(|message_group| send(client.clone(), message_group, numbers.clone()));
        let update = async {
            send(client.clone(), MESSAGE_GROUPS, numbers.start..numbers.start + 3).await;
            let name = "t".to_owned();
            let queue_count = Some(queue_count);
            let update = wire::UpdateTopicRequest { name, queue_count, ..Default::default() };
            admin.update_topic(update).await.unwrap();
        };
        tokio::join!(futures::future::join_all(sends), update);
    }
    // The last messages follow the update, however long it took, and so reach the new queues.
    let send_last = |message_group| send(client.clone(), message_group, last..MESSAGES_PER_GROUP);
    futures::future::join_all((0..MESSAGE_GROUPS).map(send_last)).await;
    let describe = wire::DescribeTopicRequest { name: "t".into(), ..Default::default() };
    let queues = admin.describe_topic(describe).await.unwrap().into_inner().queues;
    assert!(queues.len() == 8 && queues.iter().all(|queue| queue.max_offset > 0), "{queues:?}");

    // In each round, the consumer receives everything that is available. The remaining messages
    // wait behind unacknowledged ones, so its next receive blocks until acknowledgements wake it.
    let mut received = vec![Vec::new(); MESSAGE_GROUPS + 1];
    let mut inflight = Vec::new();
    let mut consumer = cluster.client(0).await;
    while received.iter().map(Vec::len).sum::<usize>() < MESSAGE_GROUPS * MESSAGES_PER_GROUP + 6 {
        let began = Instant::now();
        let acknowledge = async {
            for chunk in inflight.chunks(32) {
                cluster::ack(&mut client, "t", "g", chunk).await;
            }
        };
        (inflight, _) =
            tokio::join!(cluster::receive(&mut consumer, "t", "g", TEST_TIMEOUT), acknowledge);
        assert!(began.elapsed() < TEST_TIMEOUT / 2, "a receive was not woken");
        loop {
            let more = cluster::receive(&mut consumer, "t", "g", Duration::ZERO).await;
            if more.is_empty() {
                break;
            }
            inflight.extend(more);
        }
        for message in &inflight {
            let message_group = message.system_properties.as_ref().unwrap().message_group();
            let number: usize = str::from_utf8(&message.body).unwrap().parse().unwrap();
            received[message_group.parse::<usize>().unwrap()].push(number);
        }
    }
    assert!(received.iter().all(|numbers| numbers.is_sorted()), "{received:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_at_its_inflight_limit_does_not_slow_other_groups() {
    const INFLIGHT_MAX: usize = 20_000;
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("unused", "slow").await;
    let mut admin = cluster.admin(0).await;
    let topic = wire::CreateTopicRequest { name: "t".into(), queue_count: 1, ..Default::default() };
    admin.create_topic(topic).await.unwrap();
    let start = Some(wire::Start { kind: wire::start::Kind::Latest.into(), timestamp_ms: 0 });
    let group = wire::CreateGroupRequest {
        name: "quick".into(),
        settings: Some(wire::GroupSettings { start, ..Default::default() }),
        ..Default::default()
    };
    admin.create_group(group).await.unwrap();
    let client = cluster.client(0).await;
    let mut sender = client.clone();
    for batch in 0..21 {
        let sent = cluster::send(&mut sender, messages("t", &format!("b{batch}"), 1000)).await;
        assert_eq!(code(&sent.status), Code::Ok);
    }
    // The slow group receives up to its in-flight limit and acknowledges nothing.
    let mut consumer = client.clone();
    let mut delivered = 0;
    let mut empty_receives = 0;
    while empty_receives < 3 {
        let (_, count) = receive(&mut consumer, "t", "slow", Duration::ZERO).await;
        delivered += count;
        empty_receives += usize::from(count == 0);
    }
    assert_eq!(delivered, INFLIGHT_MAX, "delivery must stop at the in-flight limit");
    // More consumers of the slow group start long polling and receive nothing.
    let mut starved = tokio::task::JoinSet::new();
    for _ in 0..200 {
        let mut client = client.clone();
        starved
            .spawn(async move { receive(&mut client, "t", "slow", STARVED_POLL_TIMEOUT).await.1 });
    }
    let mut consumer = client.clone();
    receive(&mut consumer, "t", "quick", Duration::ZERO).await;
    let mut latencies = Vec::new();
    for number in 0..50 {
        let started = Instant::now();
        let mut receiver = client.clone();
        let pending = tokio::spawn(async move {
            receive(&mut receiver, "t", "quick", Duration::from_secs(10)).await.1
        });
        let sent = cluster::send(&mut sender, messages("t", &format!("q{number}"), 1)).await;
        assert_eq!(code(&sent.status), Code::Ok);
        assert_eq!(pending.await.unwrap(), 1);
        latencies.push(started.elapsed());
    }
    latencies.sort();
    cluster::report_latency("delivery_beside_slow_group_median", latencies[25]);
    cluster::report_latency("delivery_beside_slow_group_p96", latencies[48]);
    while let Some(count) = starved.try_join_next() {
        assert_eq!(count.unwrap(), 0, "messages were delivered beyond the in-flight limit");
    }
}

/// The long polling timeout of the receives that get no messages. It outlasts the rest of their
/// test.
const STARVED_POLL_TIMEOUT: Duration = Duration::from_secs(20);

async fn start_with_auto_create(count: u64) -> Cluster {
    Cluster::start_with(count, |config| config.auto_create_topics = true).await
}

async fn route(client: &mut Client, topic: &str) -> v2::QueryRouteResponse {
    let message = v2::QueryRouteRequest { topic: Some(resource(topic)), ..Default::default() };
    client.query_route(cluster::request(message, TEST_TIMEOUT)).await.unwrap().into_inner()
}

/// Sends the settings of a push consumer over a telemetry stream, and returns the broker's
/// response.
async fn settings(client: &mut Client, group: &str) -> Result<v2::Settings, tonic::Status> {
    let settings = v2::Settings {
        client_type: Some(v2::ClientType::PushConsumer.into()),
        pub_sub: Some(v2::settings::PubSub::Subscription(v2::Subscription {
            group: Some(resource(group)),
            ..Default::default()
        })),
        ..Default::default()
    };
    let command =
        v2::TelemetryCommand { command: Some(Command::Settings(settings)), ..Default::default() };
    let commands = futures::stream::iter([command]);
    let request = cluster::request(commands, TEST_TIMEOUT);
    let mut responses = client.telemetry(request).await?.into_inner();
    match responses.message().await?.unwrap().command {
        Some(Command::Settings(settings)) => Ok(settings),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn auto_create_makes_valid_topics_and_groups_on_first_use() {
    let cluster = start_with_auto_create(3).await;
    let leader = cluster.leader().await;
    let mut follower = cluster.client((leader + 1) % 3).await;
    // A route query to a follower creates the topic.
    let response = route(&mut follower, "by-route").await;
    assert_eq!(code(&response.status), Code::Ok, "{response:?}");
    assert_eq!(response.message_queues.len(), 8 + 2);
    assert!(response.message_queues.iter().all(|queue| queue.accept_message_types == [1]));
    // Concurrent sends to an unknown topic create it, and all of them succeed.
    let mut sends = tokio::task::JoinSet::new();
    for number in 0..20 {
        let mut client = cluster.client(number % 3).await;
        sends.spawn(async move {
            cluster::send(&mut client, vec![message("by-send", &number.to_string(), "b")]).await
        });
    }
    while let Some(response) = sends.join_next().await {
        assert_eq!(code(&response.unwrap().status), Code::Ok);
    }
    // Client settings, a heartbeat and a receive each create a group.
    let response = settings(&mut follower, "by-settings").await.unwrap();
    assert_eq!(response.backoff_policy.unwrap().max_attempts, 17);
    let heartbeat = v2::HeartbeatRequest {
        group: Some(resource("by-heartbeat")),
        client_type: v2::ClientType::SimpleConsumer.into(),
    };
    let response = follower.heartbeat(cluster::request(heartbeat, TEST_TIMEOUT)).await.unwrap();
    assert_eq!(code(&response.into_inner().status), Code::Ok);
    let mut received = 0;
    while received < 20 {
        let wait = Duration::from_secs(5);
        let (status, count) = receive(&mut follower, "by-send", "by-receive", wait).await;
        assert_eq!(status.code(), Code::Ok, "{status:?}");
        received += count;
    }
    let mut admin = cluster.admin(leader).await;
    let listed = admin.list_topics(wire::ListTopicsRequest::default()).await.unwrap().into_inner();
    let topics: Vec<_> =
        listed.topics.iter().map(|topic| (&*topic.name, topic.queue_count)).collect();
    assert_eq!(topics, [("by-route", 8), ("by-send", 8)]);
    let listed = admin.list_groups(wire::ListGroupsRequest::default()).await.unwrap().into_inner();
    let groups: Vec<_> =
        listed.groups.iter().map(|group| (&*group.name, group.settings().max_attempts())).collect();
    assert_eq!(groups, [("by-heartbeat", 17), ("by-receive", 17), ("by-settings", 17)]);

    // The dead-letter topic of an existing group is created. The dead-letter and retry topics of
    // the unknown group `g` are not, and neither is a topic with an invalid name.
    assert_eq!(code(&route(&mut follower, "%DLQ%by-receive").await.status), Code::Ok);
    assert_eq!(code(&route(&mut follower, "%DLQ%g").await.status), Code::TopicNotFound);
    let response = cluster::send(&mut follower, vec![message("%RETRY%g", "id", "b")]).await;
    assert_eq!(code(&response.status), Code::TopicNotFound);
    assert_eq!(code(&route(&mut follower, "no good").await.status), Code::IllegalTopic);
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_topics_and_groups_are_immediately_visible_on_followers() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut admin = cluster.admin(leader).await;
    let mut follower = cluster.client((leader + 1) % 3).await;
    for number in 0..5 {
        let name = format!("new-{number}");
        let topic = wire::CreateTopicRequest { name: name.clone(), ..Default::default() };
        admin.create_topic(topic).await.unwrap();
        assert_eq!(code(&route(&mut follower, &name).await.status), Code::Ok);
        let group = wire::CreateGroupRequest { name: name.clone(), ..Default::default() };
        admin.create_group(group).await.unwrap();
        settings(&mut follower, &name).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_auto_created_if_disabled() {
    let cluster = Cluster::start_with(1, |config| config.auto_create_groups = false).await;
    cluster.create_topic_and_group("t", "g").await;
    let mut client = cluster.client(0).await;
    assert_eq!(code(&route(&mut client, "new").await.status), Code::TopicNotFound);
    let response = cluster::send(&mut client, vec![message("new", "id", "b")]).await;
    assert_eq!(code(&response.status), Code::TopicNotFound);
    let (status, _) = receive(&mut client, "t", "new", Duration::ZERO).await;
    assert_eq!(status.code(), Code::ConsumerGroupNotFound);
    let error = settings(&mut client, "new").await.unwrap_err();
    assert!(error.message().contains("consumer group new does not exist"), "{error:?}");
    let mut admin = cluster.admin(0).await;
    let listed = admin.list_topics(wire::ListTopicsRequest::default()).await.unwrap().into_inner();
    assert_eq!(listed.topics.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_topic_is_reported_until_it_is_created() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    assert_eq!(code(&route(&mut client, "new").await.status), Code::TopicNotFound);
    cluster::send(&mut client, vec![message("new", "id", "b")]).await;
    let missing = async || cluster.problem(0, wire::ProblemKind::MissingTopic).await;
    cluster::wait_for("the topic is reported", async || {
        missing().await.is_some_and(|summary| summary.ends_with(": new (requests: 2)"))
    })
    .await;
    cluster.create_topic_and_group("new", "g").await;
    cluster::wait_for("the problem is cleared", async || missing().await.is_none()).await;
}

/// Regression test: a consumer in the namespace `staging` received messages from outside of it.
#[tokio::test(flavor = "multi_thread")]
async fn namespaces_isolate_topics() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    // Remoting clients and admins write the namespace as a prefix of the name.
    cluster.create_topic_and_group("staging%t", "staging%g").await;
    let mut client = cluster.client(0).await;
    let mut staged = message("t", "staged", "x");
    staged.topic.as_mut().unwrap().resource_namespace = "staging".into();
    assert_eq!(code(&cluster::send(&mut client, vec![staged]).await.status), Code::Ok);
    assert_eq!(receive(&mut client, "t", "g", Duration::from_secs(1)).await.1, 0);
    assert_eq!(receive(&mut client, "staging%t", "staging%g", TEST_TIMEOUT).await.1, 1);

    // Some clients send the namespace only in a header.
    for (namespace, expected) in [("staging", Code::Ok), ("prod", Code::TopicNotFound)] {
        let query = v2::QueryRouteRequest { topic: Some(resource("t")), ..Default::default() };
        let mut query = cluster::request(query, TEST_TIMEOUT);
        query.metadata_mut().insert("x-mq-namespace", namespace.parse().unwrap());
        let route = client.query_route(query).await.unwrap().into_inner();
        assert_eq!(code(&route.status), expected);
    }
}

/// Regression test: the series of a deleted topic or consumer group were exported forever and kept
/// alerts firing.
#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_topic_or_group_removes_its_metrics() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.create_topic_and_group("other", "h").await;
    let mut client = cluster.client(0).await;
    assert_eq!(send_one(&mut client, "id").await.code(), Code::Ok);
    for group in ["g", "h"] {
        assert_eq!(receive(&mut client, "t", group, TEST_TIMEOUT).await.1, 1);
    }
    let half = {
        let mut half = message("halves", "half", "x");
        half.system_properties.as_mut().unwrap().message_type = v2::MessageType::Transaction.into();
        half
    };
    let halves = wire::CreateTopicRequest {
        name: "halves".into(),
        settings: Some(wire::TopicSettings {
            message_types: vec![v2::MessageType::Transaction.into()],
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(halves).await.unwrap();
    assert_eq!(code(&cluster::send(&mut client, vec![half]).await.status), Code::Ok);

    let page = cluster.http_get(0, "/metrics").await;
    let has_series = |page: &str, name: &str, label: &str| {
        page.lines().any(|line| line.starts_with(&format!("{name}{{")) && line.contains(label))
    };
    for name in ["rocketmq_messages_in_total", "rocketmq_consumer_lag_messages"] {
        assert!(has_series(&page, name, r#"topic="t""#), "{name}: {page}");
    }
    assert!(has_series(&page, "rocketmq_half_messages", r#"topic="halves"} 1"#), "{page}");
    assert!(has_series(&page, "rocketmq_consumer_lag_messages", r#"consumer_group="h""#), "{page}");

    let delete = wire::DeleteGroupRequest { name: "h".into(), execute: true };
    cluster.admin(0).await.delete_group(delete).await.unwrap();
    let page = cluster.http_get(0, "/metrics").await;
    assert!(!page.contains(r#"consumer_group="h""#), "{page}");
    assert!(has_series(&page, "rocketmq_consumer_lag_messages", r#"consumer_group="g""#), "{page}");

    let delete = wire::DeleteTopicRequest { name: "t".into(), execute: true };
    cluster.admin(0).await.delete_topic(delete).await.unwrap();
    let page = cluster.http_get(0, "/metrics").await;
    assert!(!page.contains(r#"topic="t""#), "{page}");
}

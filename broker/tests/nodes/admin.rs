//! Tests of the admin API: offset resets, dead letters, consumer lag, and topic and group settings.

use std::time::Duration;

use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::v2::{Code, MessageType};
use raftmq_proto::{raftmq as wire, v2};
use tonic::Code as Grpc;

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, resource};

const WAIT: Duration = Duration::from_millis(300);

/// Starts one node with a single-queue topic `t` and a group `g`.
async fn start_with_one_queue() -> Cluster {
    let cluster = Cluster::start(1).await;
    let mut admin = cluster.admin(0).await;
    let topic = wire::CreateTopicRequest { name: "t".into(), queue_count: 1, ..Default::default() };
    admin.create_topic(topic).await.unwrap();
    let group = wire::CreateGroupRequest { name: "g".into(), ..Default::default() };
    admin.create_group(group).await.unwrap();
    cluster
}

async fn send(cluster: &Cluster, messages: Vec<v2::Message>) {
    let response = cluster::send(&mut cluster.client(0).await, messages).await;
    assert_eq!(code(&response.status), Code::Ok, "{response:?}");
}

async fn receive(cluster: &Cluster, topic: &str) -> Vec<v2::Message> {
    cluster::receive(&mut cluster.client(0).await, topic, "g", WAIT).await
}

fn ids(messages: &[v2::Message]) -> Vec<&str> {
    messages
        .iter()
        .map(|message| message.system_properties.as_ref().unwrap().message_id.as_str())
        .collect()
}

fn tagged(topic: &str, id: &str, tag: &str) -> v2::Message {
    let mut message = message(topic, id, id);
    message.system_properties.as_mut().unwrap().tag = Some(tag.into());
    message
}

/// Receives `count` messages from `t` and forwards them to the dead-letter queue.
async fn dead_letter(cluster: &Cluster, count: usize) {
    let mut client = cluster.client(0).await;
    let mut forwarded = 0;
    while forwarded < count {
        for message in receive(cluster, "t").await {
            let system = message.system_properties.unwrap();
            let request = v2::ForwardMessageToDeadLetterQueueRequest {
                group: Some(resource("g")),
                topic: Some(resource("t")),
                receipt_handle: system.receipt_handle.unwrap(),
                message_id: system.message_id,
                delivery_attempt: 1,
                max_delivery_attempts: 17,
                ..Default::default()
            };
            let request = cluster::request(request, TEST_TIMEOUT);
            let response =
                client.forward_message_to_dead_letter_queue(request).await.unwrap().into_inner();
            assert_eq!(code(&response.status), Code::Ok, "{response:?}");
            forwarded += 1;
        }
    }
}

fn reset(to: To) -> wire::ResetOffsetRequest {
    wire::ResetOffsetRequest {
        group: "g".into(),
        topic: "t".into(),
        to: Some(to),
        execute: true,
        ..Default::default()
    }
}

fn position(kind: Kind) -> To {
    To::Position(wire::Start { kind: kind.into(), timestamp_ms: 0 })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_counts_from_its_start_until_it_is_deleted() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    let idle = wire::CreateGroupRequest { name: "idle".into(), ..Default::default() };
    admin.create_group(idle).await.unwrap();
    send(&cluster, vec![message("t", "before", "x")]).await;
    let create = wire::CreateSubscriptionRequest {
        group: "idle".into(),
        topic: "t".into(),
        start: Some(wire::Start { kind: Kind::Latest.into(), timestamp_ms: 0 }),
    };
    admin.create_subscription(create.clone()).await.unwrap();
    let repeated = admin.create_subscription(create).await.unwrap_err();
    assert_eq!(repeated.code(), Grpc::AlreadyExists);
    send(&cluster, vec![message("t", "after", "x")]).await;
    let received = receive(&cluster, "t").await;
    cluster::ack(&mut cluster.client(0).await, "t", "g", &received).await;
    let lags = async || -> Vec<(String, u64)> {
        let request = wire::ListSubscriptionsRequest { topic: "t".into(), ..Default::default() };
        let listed = cluster.admin(0).await.list_subscriptions(request).await.unwrap().into_inner();
        listed.subscriptions.into_iter().map(|found| (found.group, found.lag_count)).collect()
    };
    assert_eq!(lags().await, [("g".to_owned(), 0), ("idle".to_owned(), 1)]);

    let delete = |execute| wire::DeleteSubscriptionRequest {
        group: "idle".into(),
        topic: "t".into(),
        execute,
    };
    let preview = admin.delete_subscription(delete(false)).await.unwrap().into_inner();
    assert!(preview.freed_count == 1 && preview.freed_bytes > 0, "{preview:?}");
    admin.delete_subscription(delete(true)).await.unwrap();
    assert_eq!(lags().await, [("g".to_owned(), 0)]);
    assert_eq!(admin.delete_subscription(delete(true)).await.unwrap_err().code(), Grpc::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_dead_letters_one_message_without_a_replay() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    send(&cluster, vec![message("t", "poison", "x"), message("t", "good", "x")]).await;
    let received = receive(&cluster, "t").await;
    cluster::ack(&mut cluster.client(0).await, "t", "g", &received[1..]).await;
    let request = |offset| wire::DeadLetterMessageRequest {
        group: "g".into(),
        topic: "t".into(),
        offset,
        execute: true,
        ..Default::default()
    };
    let consumed = admin.dead_letter_message(request(1)).await.unwrap_err();
    assert_eq!(consumed.code(), Grpc::FailedPrecondition);
    let moved = admin.dead_letter_message(request(0)).await.unwrap().into_inner();
    assert_eq!(moved.message_id, "poison");
    assert!(receive(&cluster, "t").await.is_empty());
    assert_eq!(ids(&receive(&cluster, "%DLQ%g").await), ["poison"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_reset_redelivers_or_skips_messages() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    send(&cluster, (0..4).map(|i| message("t", &format!("id-{i}"), "x")).collect()).await;
    let first = receive(&cluster, "t").await;
    assert_eq!(first.len(), 4);
    cluster::ack(&mut cluster.client(0).await, "t", "g", &first[..3]).await;

    let dry = wire::ResetOffsetRequest { execute: false, ..reset(To::Offset(1)) };
    let queues = admin.reset_offset(dry).await.unwrap().into_inner().queues;
    let expected = wire::ResetQueue {
        queue_id: 0,
        from_offset: 4,
        to_offset: 1,
        inflight_count: 1,
        replayed_count: 3,
        ..Default::default()
    };
    assert_eq!(queues, [expected]);
    assert!(receive(&cluster, "t").await.is_empty(), "a preview changes nothing");

    let done = admin.reset_offset(reset(To::Offset(1))).await.unwrap().into_inner();
    assert_eq!(done.queues, queues);
    let redelivered = receive(&cluster, "t").await;
    assert_eq!(ids(&redelivered), ["id-1", "id-2", "id-3"]);
    // An unacknowledged message before the new offset is skipped, even by a rewind.
    for (to, skipped_count) in [(To::Offset(2), 1), (position(Kind::Latest), 3)] {
        let preview = wire::ResetOffsetRequest { execute: false, ..reset(to) };
        let queues = admin.reset_offset(preview).await.unwrap().into_inner().queues;
        assert_eq!(queues[0].skipped_count, skipped_count);
    }

    admin.reset_offset(reset(position(Kind::Latest))).await.unwrap();
    assert!(receive(&cluster, "t").await.is_empty());
    admin.reset_offset(reset(position(Kind::Earliest))).await.unwrap();
    assert_eq!(receive(&cluster, "t").await.len(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_to_a_timestamp_resumes_at_the_message_stored_at_that_time() {
    let cluster = start_with_one_queue().await;
    send(&cluster, vec![message("t", "early", "x")]).await;
    // The two messages must have different store times.
    tokio::time::sleep(Duration::from_millis(50)).await;
    send(&cluster, vec![message("t", "late", "x")]).await;
    let received = receive(&cluster, "t").await;
    cluster::ack(&mut cluster.client(0).await, "t", "g", &received).await;
    let late = received[1].system_properties.as_ref().unwrap().store_timestamp.unwrap();
    let timestamp_ms = late.seconds as u64 * 1000 + late.nanos as u64 / 1_000_000;
    let to = To::Position(wire::Start { kind: Kind::Timestamp.into(), timestamp_ms });
    cluster.admin(0).await.reset_offset(reset(to)).await.unwrap();
    assert_eq!(ids(&receive(&cluster, "t").await), ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_offset_resets_are_rejected() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    let first = || position(Kind::Earliest);
    let unknown_topic = wire::ResetOffsetRequest { topic: "no".into(), ..reset(first()) };
    let unknown_group = wire::ResetOffsetRequest { group: "no".into(), ..reset(first()) };
    let unknown_queue = wire::ResetOffsetRequest { queue_id: Some(7), ..reset(first()) };
    let no_target = wire::ResetOffsetRequest { to: None, ..reset(first()) };
    for (request, expected) in [
        (unknown_topic, Grpc::NotFound),
        (unknown_group, Grpc::NotFound),
        (unknown_queue, Grpc::NotFound),
        (no_target, Grpc::InvalidArgument),
        (reset(To::Offset(1)), Grpc::OutOfRange),
    ] {
        let status = admin.reset_offset(request).await.unwrap_err();
        assert_eq!(status.code(), expected, "{status}");
    }
}

fn all_dead_letters() -> wire::DeadLettersRequest {
    wire::DeadLettersRequest { group: "g".into(), count: 100, execute: true, ..Default::default() }
}

fn counts(response: &wire::DeadLettersResponse) -> (u64, u64, Option<u64>) {
    (response.done_count, response.skipped_count, response.next_offset)
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_redriven_page_by_page() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    let list = wire::ListDeadLettersRequest {};
    assert!(admin.list_dead_letters(list).await.unwrap().into_inner().queues.is_empty());
    let none = admin.redrive_dead_letters(all_dead_letters()).await.unwrap().into_inner();
    assert_eq!(counts(&none), (0, 0, None));

    send(&cluster, (0..3).map(|i| message("t", &format!("id-{i}"), "x")).collect()).await;
    dead_letter(&cluster, 3).await;
    let listed = admin.list_dead_letters(list).await.unwrap().into_inner().queues;
    assert_eq!((listed.len(), listed[0].count), (1, 3));
    assert!(listed[0].oldest_stored_ms <= listed[0].newest_stored_ms);

    let dry = wire::DeadLettersRequest { execute: false, ..all_dead_letters() };
    let preview = admin.redrive_dead_letters(dry).await.unwrap().into_inner();
    assert_eq!(counts(&preview), (3, 0, None));
    assert!(receive(&cluster, "t").await.is_empty(), "a preview changes nothing");

    let page = wire::DeadLettersRequest { count: 2, ..all_dead_letters() };
    let one = admin.redrive_dead_letters(page.clone()).await.unwrap().into_inner();
    assert_eq!(counts(&one), (2, 0, Some(2)));
    assert_eq!(ids(&receive(&cluster, "t").await), ["id-0", "id-1"]);
    // Repeating the request redrives the rest, because redriven messages have been removed.
    let again = admin.redrive_dead_letters(page).await.unwrap().into_inner();
    assert_eq!(counts(&again), (1, 0, None));
    assert_eq!(ids(&receive(&cluster, "t").await), ["id-2"]);
    assert!(admin.list_dead_letters(list).await.unwrap().into_inner().queues.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_selected_by_topic_and_filter() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    send(
        &cluster,
        vec![tagged("t", "a", "red"), tagged("t", "b", "blue"), tagged("t", "c", "red")],
    )
    .await;
    dead_letter(&cluster, 3).await;
    let filter = |tags: &str| {
        Some(v2::FilterExpression {
            r#type: v2::FilterType::Tag.into(),
            expression: tags.to_owned(),
        })
    };
    let other_topic = wire::DeadLettersRequest { topic: "other".into(), ..all_dead_letters() };
    let response = admin.purge_dead_letters(other_topic).await.unwrap().into_inner();
    assert_eq!(counts(&response), (0, 3, None));
    let red = wire::DeadLettersRequest { filter: filter("red"), ..all_dead_letters() };
    let response = admin.purge_dead_letters(red).await.unwrap().into_inner();
    assert_eq!(counts(&response), (2, 1, None));
    let already_purged =
        wire::DeadLettersRequest { to_offset: Some(1), count: 1, ..all_dead_letters() };
    let response = admin.purge_dead_letters(already_purged).await.unwrap().into_inner();
    assert_eq!(counts(&response), (0, 0, None), "no message beyond `to_offset` is purged");
    let peek = wire::PeekMessagesRequest { topic: "%DLQ%g".into(), count: 2, ..Default::default() };
    let remaining = admin.peek_messages(peek).await.unwrap().into_inner().messages;
    assert_eq!(ids(&remaining), ["b"]);
    let bad = wire::DeadLettersRequest { filter: filter("||"), ..all_dead_letters() };
    let status = admin.purge_dead_letters(bad).await.unwrap_err();
    assert_eq!(status.code(), Grpc::InvalidArgument, "{status}");
    let unknown_group = wire::DeadLettersRequest { group: "no".into(), ..all_dead_letters() };
    let status = admin.redrive_dead_letters(unknown_group).await.unwrap_err();
    assert_eq!(status.code(), Grpc::NotFound, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_of_a_deleted_topic_can_be_purged_but_not_redriven() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    send(&cluster, vec![message("t", "id", "x")]).await;
    dead_letter(&cluster, 1).await;
    admin.delete_topic(wire::DeleteTopicRequest { name: "t".into(), execute: true }).await.unwrap();
    let response = admin.redrive_dead_letters(all_dead_letters()).await.unwrap().into_inner();
    assert_eq!(counts(&response), (0, 1, None));
    let response = admin.purge_dead_letters(all_dead_letters()).await.unwrap().into_inner();
    assert_eq!(counts(&response), (1, 0, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_lag_reports_counts_by_state_and_an_age() {
    let cluster = start_with_one_queue().await;
    send(&cluster, (0..40).map(|i| message("t", &format!("id-{i}"), "x")).collect()).await;
    let received = receive(&cluster, "t").await;
    assert_eq!(received.len(), 32);
    cluster::ack(&mut cluster.client(0).await, "t", "g", &received[..30]).await;
    // The messages must reach the age that is asserted below.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let describe = wire::DescribeGroupRequest { name: "g".into(), local: false };
    let described = cluster.admin(0).await.describe_group(describe).await.unwrap().into_inner();
    let [queue] = &described.progress[..] else { panic!("{described:?}") };
    assert_eq!((queue.ready_count, queue.inflight_count), (8, 2));
    assert_eq!((queue.retry_count, queue.held_count), (0, 0));
    assert!((100..30_000).contains(&queue.lag_ms), "{queue:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_and_groups_keep_their_creation_settings() {
    let cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut admin = cluster.admin(follower).await;
    let mixed = vec![MessageType::Delay.into(), MessageType::Fifo.into()];
    let topic = wire::CreateTopicRequest {
        name: "t".into(),
        settings: Some(wire::TopicSettings { message_types: mixed, ..Default::default() }),
        ..Default::default()
    };
    let created = admin.create_topic(topic).await.unwrap().into_inner();
    let kinds = [i32::from(MessageType::Fifo), MessageType::Delay.into()];
    assert_eq!(created.settings().message_types, kinds);
    let group = wire::CreateGroupRequest {
        name: "g".into(),
        settings: Some(wire::GroupSettings {
            fifo: Some(true),
            start: Some(wire::Start { kind: Kind::Latest.into(), timestamp_ms: 0 }),
            backoff: Some(wire::Backoff { delays_ms: vec![1_000, 5_000], ..Default::default() }),
            ..Default::default()
        }),
        ..Default::default()
    };
    let created = admin.create_group(group.clone()).await.unwrap().into_inner();
    assert_eq!(
        (created.settings().fifo(), created.settings().start, &created.settings().backoff),
        (true, group.settings().start, &group.settings().backoff)
    );
    let describe = wire::DescribeGroupRequest { name: "g".into(), local: false };
    let described = admin.describe_group(describe).await.unwrap().into_inner();
    assert_eq!(described.group, Some(created));
    let none = wire::ListTransactionsRequest::default();
    let listed = admin.list_transactions(none).await.unwrap().into_inner();
    assert_eq!((listed.total_count, listed.transactions.len()), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_cannot_change_an_immutable_setting() {
    let cluster = start_with_one_queue().await;
    let mut admin = cluster.admin(0).await;
    for settings in [
        wire::TopicSettings { message_types: vec![MessageType::Lite.into()], ..Default::default() },
        wire::TopicSettings { compacted: Some(true), ..Default::default() },
    ] {
        let update = wire::UpdateTopicRequest {
            name: "t".into(),
            settings: Some(settings),
            ..Default::default()
        };
        let error = admin.update_topic(update).await.unwrap_err();
        assert_eq!(error.code(), Grpc::FailedPrecondition, "{error}");
        assert!(error.message().contains("cannot be changed"), "{error}");
    }
    let update = |settings| wire::UpdateGroupRequest { name: "g".into(), settings: Some(settings) };
    let latest = wire::Start { kind: wire::start::Kind::Latest.into(), timestamp_ms: 0 };
    for settings in [
        wire::GroupSettings { start: Some(latest), ..Default::default() },
        wire::GroupSettings { lite_exclusive: Some(true), ..Default::default() },
    ] {
        let error = admin.update_group(update(settings)).await.unwrap_err();
        assert_eq!(error.code(), Grpc::FailedPrecondition, "{error}");
        assert!(error.message().contains("cannot be changed"), "{error}");
    }
    // An update may repeat the current value.
    let unchanged = wire::GroupSettings { lite_exclusive: Some(false), ..Default::default() };
    admin.update_group(update(unchanged)).await.unwrap();
}

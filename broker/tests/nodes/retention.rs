//! Tests of log retention, including per-topic retention.
//!
//! Delayed messages, half messages and the latest message of each key in a compacted topic must
//! outlive the segment that first stored them. The nodes here retain only a few segments, so
//! retention has to relocate (copy) these messages to the tail of the log.

use std::time::{Duration, Instant, SystemTime};

use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::raftmq::found_message::MessageState;
use raftmq_proto::raftmq::history_event::Kind;
use raftmq_proto::v2::{Code, MessageType, TransactionResolution};
use raftmq_proto::{raftmq as wire, v2};

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, resource};
use crate::corruption::segments;
use crate::find::{history, nack};

/// The maximum tolerated delay of a delivery or a deletion. It is generous because tests share few
/// cores.
const LATENESS_MAX_MS: u64 = 20_000;
/// The size of the filler messages that push old segments out of the log.
const FILLER_BYTES: usize = 1 << 20;
/// The number of filler messages that add up to twice the retention size.
const FILLER_COUNT: usize = 8;
/// The number of filler messages that also evict the newest 8 MiB of the log, which can be read
/// from memory without their files.
const FILLER_COUNT_BEYOND_CACHE: usize = 12;

/// Starts three nodes with a topic `t` for pending messages, a topic `traffic` for filler, and a
/// group `g`.
async fn start_three_nodes() -> Cluster {
    let cluster = Cluster::start_with(3, |config| {
        config.segment_bytes = 64 << 10;
        config.retention_bytes = 4 << 20;
        config.retention_interval = Duration::from_millis(200);
        // Half messages are checked every second, which resets their timers, and never run out of
        // checks.
        config.transaction_timeout = Duration::from_secs(1);
        config.transaction_check_interval = Duration::from_secs(1);
        config.transaction_check_max = 1_000_000;
    })
    .await;
    cluster.create_topic_and_group("traffic", "g").await;
    let types = [MessageType::Normal, MessageType::Delay, MessageType::Transaction];
    let topic = wire::CreateTopicRequest {
        name: "t".into(),
        queue_count: 1,
        settings: Some(wire::TopicSettings {
            message_types: types.map(i32::from).to_vec(),
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(topic).await.unwrap();
    cluster
}

/// Returns a message with user properties, keys, a tag, a born host and a trace context.
fn full_message(id: &str) -> v2::Message {
    let mut sent = message("t", id, &format!("{id}: {}", "0123456789".repeat(500)));
    sent.user_properties = (0..3).map(|n| (format!("name-{n}"), format!("{id} {n}"))).collect();
    let system = sent.system_properties.as_mut().unwrap();
    system.keys = vec![format!("key of {id}"), "key of all".into()];
    system.tag = Some(format!("tag-{id}"));
    system.born_host = "host".into();
    system.trace_context = Some("trace".into());
    sent
}

fn assert_intact(received: &v2::Message, id: &str) {
    let sent = full_message(id);
    assert_eq!(received.body, sent.body, "{id}");
    assert_eq!(received.user_properties, sent.user_properties, "{id}");
    let received = received.system_properties.clone();
    let sent = sent.system_properties.unwrap();
    let received = received.unwrap();
    assert_eq!(received.message_id, id);
    assert_eq!((received.keys, received.tag), (sent.keys, sent.tag), "{id}");
    assert_eq!(
        (received.born_host, received.trace_context),
        (sent.born_host, sent.trace_context),
        "{id}"
    );
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64
}

/// A delayed or half message that is not in its queue yet.
struct PendingMessage {
    id: String,
    /// The due time as Unix time in milliseconds, or 0 for a half message.
    due_ms: u64,
    recall_handle: String,
}

async fn send(cluster: &Cluster, message: v2::Message) -> v2::SendResultEntry {
    let response = cluster::send(&mut cluster.client(0).await, vec![message]).await;
    assert_eq!(code(&response.status), Code::Ok, "{response:?}");
    response.entries.into_iter().next().unwrap()
}

async fn send_delayed(cluster: &Cluster, id: &str, delay: Duration) -> PendingMessage {
    let due_ms = now_ms() + delay.as_millis() as u64;
    let mut delayed = full_message(id);
    let due = SystemTime::UNIX_EPOCH + Duration::from_millis(due_ms);
    delayed.system_properties.as_mut().unwrap().delivery_timestamp = Some(due.into());
    let recall_handle = send(cluster, delayed).await.recall_handle;
    PendingMessage { id: id.into(), due_ms, recall_handle }
}

async fn send_half(cluster: &Cluster, id: &str) -> PendingMessage {
    let mut half = full_message(id);
    half.system_properties.as_mut().unwrap().message_type = MessageType::Transaction.into();
    send(cluster, half).await;
    PendingMessage { id: id.into(), due_ms: 0, recall_handle: String::new() }
}

/// Returns the first log index of each node that responds in time, according to both its status and
/// its segment files.
async fn log_start_indexes(cluster: &Cluster) -> Vec<u64> {
    let statuses = cluster.status(0).await;
    let start_index = |status: &wire::NodeStatusResponse| {
        let directory = cluster.data_dir(status.node_id as usize - 1).join("log");
        let names = std::fs::read_dir(directory).unwrap().map(|file| file.unwrap().file_name());
        let first =
            names.filter_map(|name| name.to_str()?.strip_suffix(".log")?.parse::<u64>().ok()).min();
        first.unwrap().min(status.message_first_index).min(status.raft_first_index)
    };
    statuses.iter().map(start_index).collect()
}

/// Sends `traffic` filler messages, and waits until every node has deleted the segments of all
/// earlier entries.
async fn flush_out_segments(cluster: &Cluster, name: &str, traffic: usize) {
    let last = cluster.status(0).await.iter().map(|status| status.last_log_index).max().unwrap();
    let body = "x".repeat(FILLER_BYTES);
    for number in 0..traffic {
        send(cluster, message("traffic", &format!("{name}-{number}"), &body)).await;
    }
    cluster::wait_for_ok(&format!("the logs start after index {last} ({name})"), async || {
        let starts = log_start_indexes(cluster).await;
        let is_deleted = starts.len() == 3 && starts.iter().all(|start| *start > last);
        if is_deleted { Ok(()) } else { Err(starts) }
    })
    .await;
}

/// Sends a delayed message that is still pending after retention has deleted both its original
/// segment and the segment to which it was relocated. Doubles the delay until it is long enough.
async fn send_and_relocate_twice(cluster: &Cluster, name: &str) -> PendingMessage {
    let mut seconds = 6;
    while seconds < 200 {
        let id = format!("{name}-{seconds}");
        let delayed = send_delayed(cluster, &id, Duration::from_secs(seconds)).await;
        for (round, traffic) in [("once", FILLER_COUNT), ("twice", FILLER_COUNT_BEYOND_CACHE)] {
            flush_out_segments(cluster, &format!("{id}-{round}"), traffic).await;
        }
        if now_ms() < delayed.due_ms {
            return delayed;
        }
        // On a slow machine, the message became due during the filler and may have been deleted
        // with it.
        let mut client = cluster.client(0).await;
        let received = cluster::receive(&mut client, "t", "g", Duration::from_secs(1)).await;
        cluster::ack(&mut client, "t", "g", &received).await;
        seconds *= 2;
    }
    panic!("retention is too slow to delete the segments");
}

/// Looks up a message by ID in the local state of node `node`.
async fn find(cluster: &Cluster, node: usize, id: &str) -> wire::FoundMessage {
    let request = wire::FindMessagesRequest {
        topic: "t".into(),
        by: Some(By::MessageId(id.into())),
        count: 9,
        local: true,
        ..Default::default()
    };
    let mut found =
        cluster.admin(node).await.find_messages(request).await.unwrap().into_inner().messages;
    assert_eq!(found.len(), 1, "{id}: {found:?}");
    found.remove(0)
}

/// Asserts that every node finds the pending messages and reads them intact.
async fn assert_found(cluster: &Cluster, pending: &[&PendingMessage]) {
    cluster.wait_for_convergence().await;
    for node in 0..3 {
        for expected_message in pending {
            let found = find(cluster, node, &expected_message.id).await;
            let expected = match expected_message.due_ms {
                0 => MessageState::Half,
                _ => MessageState::Delayed,
            };
            assert_eq!(found.message_state(), expected, "{}", expected_message.id);
            if expected == MessageState::Delayed {
                assert_eq!(found.next_ms, expected_message.due_ms, "{}", expected_message.id);
            }
            assert_intact(&found.message.unwrap(), &expected_message.id);
        }
    }
}

/// Asserts that the next message of `t` is `id`, that it is delivered at `due_ms`, and that it is
/// intact on every node.
async fn assert_delivered(cluster: &Cluster, id: &str, due_ms: u64) {
    // The message may have become due during an earlier step of the test.
    let late_ms = due_ms.max(now_ms()) + LATENESS_MAX_MS;
    let mut client = cluster.client(0).await;
    let (received, received_ms) = loop {
        let received = cluster::receive(&mut client, "t", "g", Duration::from_secs(2)).await;
        if !received.is_empty() {
            break (received, now_ms());
        }
        if now_ms() >= late_ms {
            let found = find(cluster, 0, id).await;
            panic!("{id} was not delivered: {found:#?}");
        }
    };
    assert!(received_ms >= due_ms, "{id} was delivered early");
    assert!(received_ms < late_ms, "{id} was delivered late");
    assert_eq!(received.len(), 1, "{received:?}");
    assert_intact(&received[0], id);
    let response = cluster::ack(&mut client, "t", "g", &received).await;
    assert_eq!(code(&response.entries[0].status), Code::Ok, "{response:?}");

    cluster.wait_for_convergence().await;
    for node in 0..3 {
        let found = find(cluster, node, id).await;
        assert_eq!(found.message_state(), MessageState::InQueue, "{id}");
        assert_intact(&found.message.unwrap(), id);
    }
    let by = By::Key(format!("key of {id}"));
    let request = wire::FindMessagesRequest {
        topic: "t".into(),
        by: Some(by),
        count: 9,
        ..Default::default()
    };
    let keyed = cluster.admin(0).await.find_messages(request).await.unwrap().into_inner().messages;
    assert_eq!(keyed.len(), 1, "{id}: {keyed:?}");
}

async fn assert_history(cluster: &Cluster, id: &str, expected: &[Kind]) {
    let found = find(cluster, 0, id).await;
    let events = history(cluster, &found).await;
    let kinds: Vec<Kind> = events.iter().map(wire::HistoryEvent::kind).collect();
    assert_eq!(kinds, expected, "{events:#?}");
    // A message that was relocated after it had become due has only the time of its enqueuing.
    let is_deleted = events[0].time_ms == 0 || events[0].log_index == events[1].log_index;
    assert!(is_deleted, "the original entry should have been deleted: {events:#?}");
}

async fn end_transaction(cluster: &Cluster, id: &str, resolution: TransactionResolution) {
    let request = v2::EndTransactionRequest {
        topic: Some(resource("t")),
        message_id: id.into(),
        transaction_id: id.into(),
        resolution: resolution.into(),
        ..Default::default()
    };
    let mut client = cluster.client(0).await;
    let response = client.end_transaction(cluster::request(request, TEST_TIMEOUT)).await.unwrap();
    assert_eq!(code(&response.into_inner().status), Code::Ok, "{id}");
}

async fn recall(cluster: &Cluster, pending: &PendingMessage) {
    let request = v2::RecallMessageRequest {
        topic: Some(resource("t")),
        recall_handle: pending.recall_handle.clone(),
    };
    let mut client = cluster.client(0).await;
    let response = client.recall_message(cluster::request(request, TEST_TIMEOUT)).await.unwrap();
    let response = response.into_inner();
    assert_eq!(code(&response.status), Code::Ok, "{response:?}");
    assert_eq!(response.message_id, pending.id);
    cluster.wait_for_convergence().await;
    for node in 0..3 {
        let found = find(cluster, node, &pending.id).await;
        assert_eq!(found.message_state(), MessageState::Recalled, "{}", pending.id);
    }
}

/// Creates the compacted topic `table` with two keys: one is overwritten, and the other is deleted.
async fn create_compacted_topic(cluster: &Cluster) {
    let table = wire::CreateTopicRequest {
        name: "table".into(),
        settings: Some(wire::TopicSettings { compacted: Some(true), ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(table).await.unwrap();
    for (id, key, body) in [("1", "k", "old"), ("2", "k", "new"), ("3", "l", "x"), ("4", "l", "")] {
        let mut row = message("table", id, body);
        row.system_properties.as_mut().unwrap().keys = vec![key.into()];
        send(cluster, row).await;
    }
    let no_key = message("table", "5", "x");
    let rejected = cluster::send(&mut cluster.client(0).await, vec![no_key]).await;
    assert_eq!(code(&rejected.status), Code::IllegalMessageKey, "{rejected:?}");
}

/// Asserts that a new group reads only the latest message of each key from `table`.
async fn assert_compacted(cluster: &Cluster, group: &str) {
    let create = wire::CreateGroupRequest { name: group.into(), ..Default::default() };
    cluster.admin(0).await.create_group(create).await.unwrap();
    let mut client = cluster.client(0).await;
    let mut rows = Vec::new();
    while rows.len() < 2 {
        let received = cluster::receive(&mut client, "table", group, Duration::from_secs(5)).await;
        assert!(!received.is_empty(), "received only {rows:?}");
        rows.extend(received.into_iter().map(|row| {
            let keys = row.system_properties.unwrap().keys;
            format!("{}={}", keys[0], String::from_utf8_lossy(&row.body))
        }));
    }
    rows.sort();
    assert_eq!(rows, ["k=new", "l="]);
}

#[derive(Clone, Copy, Debug)]
enum Disruption {
    None,
    Restart,
    NewLeader,
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_messages_outlive_their_segment() {
    assert_pending_messages_outlive_their_segment(Disruption::None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_messages_outlive_their_segment_and_a_restart() {
    assert_pending_messages_outlive_their_segment(Disruption::Restart).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_messages_outlive_their_segment_and_a_leader_change() {
    assert_pending_messages_outlive_their_segment(Disruption::NewLeader).await;
}

async fn assert_pending_messages_outlive_their_segment(disruption: Disruption) {
    let mut cluster = start_three_nodes().await;
    create_compacted_topic(&cluster).await;
    let id = |prefix: &str| format!("{prefix}-{disruption:?}");
    let to_recall = send_delayed(&cluster, &id("recalled"), Duration::from_secs(3600)).await;
    let to_commit = send_half(&cluster, &id("committed")).await;
    let to_roll_back = send_half(&cluster, &id("rolled-back")).await;
    let delayed = send_and_relocate_twice(&cluster, &id("delayed")).await;
    extend_retention(&cluster).await;
    match disruption {
        Disruption::None => (),
        Disruption::Restart => cluster.restart_all().await,
        Disruption::NewLeader => cluster.make_leader((cluster.leader().await + 1) % 3).await,
    }
    assert_found(&cluster, &[&to_recall, &to_commit, &to_roll_back]).await;
    assert_compacted(&cluster, &id("readers")).await;
    recall(&cluster, &to_recall).await;

    assert_delivered(&cluster, &delayed.id, delayed.due_ms).await;
    assert_history(&cluster, &delayed.id, &[Kind::Stored, Kind::Due, Kind::Delivered, Kind::Acked])
        .await;

    end_transaction(&cluster, &to_roll_back.id, TransactionResolution::Rollback).await;
    let committed_ms = now_ms();
    end_transaction(&cluster, &to_commit.id, TransactionResolution::Commit).await;
    assert_delivered(&cluster, &to_commit.id, committed_ms).await;
    let expected = [Kind::Stored, Kind::Committed, Kind::Delivered, Kind::Acked];
    assert_history(&cluster, &to_commit.id, &expected).await;
    cluster.wait_for_convergence().await;
    for node in 0..3 {
        let found = find(&cluster, node, &to_roll_back.id).await;
        assert_eq!(found.message_state(), MessageState::RolledBack);
    }
    let more =
        cluster::receive(&mut cluster.client(0).await, "t", "g", Duration::from_millis(300)).await;
    assert!(more.is_empty(), "{more:?}");
}

/// With `expire_unconsumed`, a group that received a message and never returned does not hold the log.
#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_delivery_pins_the_log_for_one_more_retention_period() {
    let cluster = Cluster::start_with(1, |config| {
        config.expire_unconsumed = true;
        config.segment_bytes = 64 << 10;
        config.retention = Duration::from_secs(3);
        config.retention_interval = Duration::from_millis(200);
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.create_topic_and_group("traffic", "readers").await;
    send(&cluster, message("t", "abandoned", "x")).await;
    let mut client = cluster.client(0).await;
    let inflight = cluster::receive(&mut client, "t", "g", Duration::from_secs(5)).await;
    assert_eq!(inflight.len(), 1);
    let visible = Instant::now() + Duration::from_secs(1);
    nack(&cluster, &inflight[0]).await;
    let stored = find(&cluster, 0, "abandoned").await;
    assert_eq!(stored.message_state(), MessageState::InQueue);
    let body = "x".repeat(100 << 10);
    let mut number = 0;
    cluster::wait_for("the abandoned message expires", async || {
        send(&cluster, message("traffic", &format!("traffic-{number}"), &body)).await;
        number += 1;
        // This pause limits the traffic.
        tokio::time::sleep(Duration::from_millis(200)).await;
        find(&cluster, 0, "abandoned").await.message_state() == MessageState::Expired
    })
    .await;
    let since_visible = Instant::now().saturating_duration_since(visible);
    assert!(
        since_visible > Duration::from_secs(2),
        "the message was deleted after only {since_visible:?}"
    );
}

/// Regression test: retention deleted nothing as long as any message was in flight.
#[tokio::test(flavor = "multi_thread")]
async fn the_log_stays_bounded_while_messages_are_in_flight() {
    let cluster = Cluster::start_with(1, |config| {
        config.segment_bytes = 64 << 10;
        config.retention_bytes = 1 << 20;
        config.retention_interval = Duration::from_millis(50);
    })
    .await;
    let one_queue =
        wire::CreateTopicRequest { name: "t".into(), queue_count: 1, ..Default::default() };
    cluster.admin(0).await.create_topic(one_queue).await.unwrap();
    let group = wire::CreateGroupRequest { name: "readers".into(), ..Default::default() };
    cluster.admin(0).await.create_group(group).await.unwrap();
    let mut client = cluster.client(0).await;
    let body = "x".repeat(50 << 10);
    let mut inflight = Vec::new();
    let started = Instant::now();
    for sent in 1.. {
        send(&cluster, message("t", &format!("id-{sent}"), &body)).await;
        let next = cluster::receive(&mut client, "t", "readers", Duration::from_secs(5)).await;
        assert_eq!(next.len(), 1);
        cluster::ack(&mut client, "t", "readers", &inflight).await;
        inflight = next;
        let (first, end) = offsets(&cluster, 0, "t").await;
        assert_eq!(end, sent);
        if sent > 100 && end - first < 50 {
            return;
        }
        let kept = end - first;
        assert!(
            sent <= 100 || started.elapsed() < TEST_TIMEOUT,
            "{kept} messages of 50 KiB in a log of 1 MiB"
        );
    }
}

/// Regression test: every run of retention relocated all messages without freeing any space.
#[tokio::test(flavor = "multi_thread")]
async fn retention_does_not_rewrite_a_log_that_has_only_pending_messages() {
    let cluster = Cluster::start_with(1, |config| {
        config.segment_bytes = 64 << 10;
        config.retention_bytes = 1 << 20;
        config.retention_interval = Duration::from_millis(20);
    })
    .await;
    let message_types = vec![MessageType::Delay.into()];
    let topic = wire::CreateTopicRequest {
        name: "t".into(),
        settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(topic).await.unwrap();
    let next_week = SystemTime::now() + Duration::from_secs(7 * 86_400);
    let body = "x".repeat(100 << 10);
    for number in 0..20 {
        let mut delayed = message("t", &format!("id-{number}"), &body);
        let system = delayed.system_properties.as_mut().unwrap();
        system.delivery_timestamp = Some(next_week.into());
        send(&cluster, delayed).await;
    }
    let before = cluster.status(0).await[0].last_log_index;
    cluster.wait_for_retention_rounds(10).await;
    let after = cluster.status(0).await[0].last_log_index;
    assert!(after < before + 5, "{} more entries", after - before);
}

/// Regression test: a retention time of 0 deleted everything within seconds, although a retention
/// size of 0 means unlimited.
#[tokio::test(flavor = "multi_thread")]
async fn a_retention_of_zero_keeps_messages() {
    let cluster = Cluster::start_with(1, |config| {
        config.segment_bytes = 64 << 10;
        config.retention = Duration::ZERO;
        config.retention_interval = Duration::from_millis(20);
    })
    .await;
    let one_queue =
        wire::CreateTopicRequest { name: "t".into(), queue_count: 1, ..Default::default() };
    cluster.admin(0).await.create_topic(one_queue).await.unwrap();
    let body = "x".repeat(50 << 10);
    for number in 0..10 {
        send(&cluster, message("t", &format!("id-{number}"), &body)).await;
    }
    cluster.wait_for_retention_rounds(10).await;
    assert_eq!(offsets(&cluster, 0, "t").await, (0, 10));
}

/// A copied or restored file can have any modification time.
#[tokio::test(flavor = "multi_thread")]
async fn retention_ignores_the_modification_time_of_segment_files() {
    let mut cluster = Cluster::start_with(1, |config| {
        config.segment_bytes = 64 << 10;
        config.retention = Duration::from_secs(3600);
        config.retention_interval = Duration::from_millis(100);
    })
    .await;
    for (name, retention_ms) in [("t", 0), ("short", 1000)] {
        let topic = wire::CreateTopicRequest {
            name: name.into(),
            queue_count: 1,
            settings: Some(wire::TopicSettings {
                retention_ms: Some(retention_ms),
                ..Default::default()
            }),
            ..Default::default()
        };
        cluster.admin(0).await.create_topic(topic).await.unwrap();
    }
    let body = "x".repeat(50 << 10);
    for number in 0..10 {
        send(&cluster, message("t", &format!("id-{number}"), &body)).await;
    }
    cluster.stop_node(0).await;
    for segment in segments(cluster.data_dir(0)) {
        let file = std::fs::OpenOptions::new().write(true).open(segment).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(86_400)).unwrap();
    }
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    send(&cluster, message("short", "id", "x")).await;
    cluster::wait_for("retention has run", async || offsets(&cluster, 0, "short").await.0 > 0)
        .await;
    assert_eq!(offsets(&cluster, 0, "t").await, (0, 10));
}

async fn offsets(cluster: &Cluster, node: usize, topic: &str) -> (u64, u64) {
    let request = wire::DescribeTopicRequest { name: topic.into(), local: true };
    let described = cluster.admin(node).await.describe_topic(request).await.unwrap();
    let queue = described.into_inner().queues.remove(0);
    (queue.min_offset, queue.max_offset)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_can_have_a_shorter_retention_than_the_broker() {
    const SHORT_MS: u64 = 1000;
    let mut cluster = Cluster::start_with(3, |config| {
        config.retention = Duration::from_secs(3600);
        config.retention_interval = Duration::from_millis(200);
    })
    .await;
    let topic = |name: &str, retention_ms| wire::CreateTopicRequest {
        name: name.into(),
        queue_count: 1,
        settings: Some(wire::TopicSettings {
            retention_ms: Some(retention_ms),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut admin = cluster.admin(0).await;

    let created = admin.create_topic(topic("short", SHORT_MS)).await.unwrap().into_inner();
    assert_eq!(created.settings().retention_ms(), SHORT_MS);
    admin.create_topic(topic("long", 0)).await.unwrap();
    cluster.wait_for_convergence().await;
    for disruption in [Disruption::None, Disruption::Restart] {
        let stored_ms = now_ms();
        for topic in ["short", "long"] {
            send(&cluster, message(topic, &format!("{topic}-{disruption:?}"), "x")).await;
        }
        if matches!(disruption, Disruption::Restart) {
            cluster.restart_all().await;
        }
        let (_, end) = offsets(&cluster, cluster.leader().await, "short").await;
        let has_expired = async || offsets(&cluster, 0, "short").await == (end, end);
        cluster::wait_for(&format!("the message expires after {disruption:?}"), has_expired).await;
        let latest_ms = stored_ms + SHORT_MS + LATENESS_MAX_MS;
        assert!(now_ms() < latest_ms, "{disruption:?}: the message expired late");
        assert!(now_ms() >= stored_ms + SHORT_MS, "{disruption:?}: the message expired early");
        cluster.wait_for_convergence().await;
        for node in 0..3 {
            assert_eq!(offsets(&cluster, node, "short").await, (end, end));
            assert_eq!(offsets(&cluster, node, "long").await, (0, end));
        }
    }

    // The retention of an existing topic can be changed.
    let update = |retention_ms| wire::UpdateTopicRequest {
        name: "long".into(),
        execute: true,
        settings: Some(wire::TopicSettings {
            retention_ms: Some(retention_ms),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut admin = cluster.admin(0).await;

    admin.update_topic(update(1)).await.unwrap();
    let (_, end) = offsets(&cluster, cluster.leader().await, "long").await;
    let updated_ms = now_ms();
    let have_expired = async || offsets(&cluster, 0, "long").await == (end, end);
    cluster::wait_for("the messages expire", have_expired).await;
    assert!(now_ms() < updated_ms + LATENESS_MAX_MS, "the messages expired late");
}

async fn update_topic(cluster: &Cluster, settings: wire::TopicSettings) {
    let request = wire::UpdateTopicRequest {
        name: "t".into(),
        settings: Some(settings),
        execute: true,
        ..Default::default()
    };
    cluster.admin(0).await.update_topic(request).await.unwrap();
}

/// Gives topic `t` a long retention. Otherwise, retention could delete a relocated message between
/// its acknowledgement and the checks of its lookups and its history.
async fn extend_retention(cluster: &Cluster) {
    const MONTH_MS: u64 = 30 * 86_400_000;
    let extended = wire::TopicSettings { retention_ms: Some(MONTH_MS), ..Default::default() };
    update_topic(cluster, extended).await;
}

/// Consumes a relocated message, checks its lookups and its history, and then restores the topic's
/// `original` settings.
async fn consume_relocated(cluster: &Cluster, id: &str, original: wire::TopicSettings) {
    extend_retention(cluster).await;
    assert_delivered(cluster, id, 0).await;
    let found = find(cluster, 0, id).await;
    let events = history(cluster, &found).await;
    let kinds: Vec<Kind> = events.iter().map(wire::HistoryEvent::kind).collect();
    assert_eq!(kinds, [Kind::Stored, Kind::Delivered, Kind::Acked]);
    assert_eq!(events[0].time_ms, found.since_ms);
    update_topic(cluster, original).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unconsumed_message_outlives_its_segments_a_restart_and_a_deletion() {
    let mut cluster = start_three_nodes().await;
    let settings = wire::TopicSettings { until_consumed: Some(true), ..Default::default() };
    update_topic(&cluster, settings.clone()).await;
    send(&cluster, full_message("kept")).await;
    let mut admin = cluster.admin(0).await;
    admin.delete_topic(wire::DeleteTopicRequest { name: "t".into(), execute: true }).await.unwrap();
    flush_out_segments(&cluster, "deleted", FILLER_COUNT).await;
    admin
        .undelete_topic(wire::UndeleteTopicRequest { name: "t".into(), ..Default::default() })
        .await
        .unwrap();
    flush_out_segments(&cluster, "restored", FILLER_COUNT).await;
    cluster.restart_all().await;

    consume_relocated(&cluster, "kept", settings).await;
    flush_out_segments(&cluster, "consumed", FILLER_COUNT).await;
    assert_eq!(offsets(&cluster, 0, "t").await, (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn full_topic_rejects_sends_and_does_not_hold_the_log() {
    let cluster = start_three_nodes().await;
    let settings = wire::TopicSettings {
        unconsumed_bytes_max: Some(8000),
        retention_ms: Some(0),
        ..Default::default()
    };
    update_topic(&cluster, settings.clone()).await;
    let try_send = async |id: &str| {
        code(&cluster::send(&mut cluster.client(0).await, vec![full_message(id)]).await.status)
    };
    let ids = ["a", "b", "c", "d"];
    let codes = futures::future::join_all(ids.map(&try_send)).await;
    assert_eq!(codes.iter().filter(|code| **code == Code::TooManyRequests).count(), 3, "{codes:?}");
    let accepted = ids[codes.iter().position(|code| *code == Code::Ok).unwrap()];

    flush_out_segments(&cluster, "full", FILLER_COUNT_BEYOND_CACHE).await;
    cluster.make_leader((cluster.leader().await + 1) % 3).await;
    assert_eq!(try_send("next").await, Code::TooManyRequests);
    consume_relocated(&cluster, accepted, settings).await;
    cluster::wait_for("the topic accepts sends", async || try_send("next").await == Code::Ok).await;
}

//! Tests of the bounded search of a topic, and of following its end.

use std::ops::Range;
use std::time::Duration;

use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::{raftmq as wire, v2};

use crate::cluster::{self, Cluster};

/// Starts `nodes` nodes with the topic `t`.
pub(super) async fn start(nodes: u64, queue_count: u32) -> Cluster {
    let cluster =
        Cluster::start_with(nodes, |config| config.retention_interval = Duration::from_millis(200))
            .await;
    let topic = wire::CreateTopicRequest { name: "t".into(), queue_count, ..Default::default() };
    cluster.admin(0).await.create_topic(topic).await.unwrap();
    cluster
}

/// Sends a message for each of `numbers` in one request, so that they share a log entry.
pub(super) async fn send(cluster: &Cluster, node: usize, numbers: Range<u32>) {
    let message = |number: u32| {
        let mut message = cluster::message("t", &number.to_string(), &format!("訂單 <{number}>"));
        let system = message.system_properties.as_mut().unwrap();
        system.tag = Some(["even", "odd"][number as usize % 2].into());
        system.keys = vec![format!("key-{}", number % 3)];
        message.user_properties.insert("tens".into(), (number / 10).to_string());
        message
    };
    let sent = cluster::send(&mut cluster.client(node).await, numbers.map(message).collect()).await;
    assert_eq!(cluster::code(&sent.status), v2::Code::Ok, "{sent:?}");
}

/// Shortens the retention of a topic, and waits until its messages are deleted.
pub(super) async fn expire(cluster: &Cluster, topic: &str) {
    let name = topic.into();
    let retention_ms = Some(1000);
    let update = wire::UpdateTopicRequest {
        name,
        execute: true,
        settings: Some(wire::TopicSettings { retention_ms, ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.update_topic(update).await.unwrap();
    let have_expired = async || cluster.retained_messages(0, topic).await == 0;
    cluster::wait_for(&format!("the messages of {topic} expire"), have_expired).await;
}

struct Page {
    numbers: Vec<u32>,
    is_truncated: bool,
    progress: wire::ScanProgress,
}

async fn scan(cluster: &Cluster, node: usize, scan: &wire::Scan, count: u32) -> Page {
    let by = Some(By::Scan(scan.clone()));
    let request = wire::FindMessagesRequest { topic: "t".into(), by, count, ..Default::default() };
    let found = cluster.admin(node).await.find_messages(request).await.unwrap().into_inner();
    let number = |found: wire::FoundMessage| {
        found.message.unwrap().system_properties.unwrap().message_id.parse::<u32>().unwrap()
    };
    let numbers = found.messages.into_iter().map(number).collect();
    Page { numbers, is_truncated: found.is_truncated, progress: found.scan.unwrap() }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_cover_every_match_once_in_both_directions() {
    let cluster = start(1, 4).await;
    for batch in 0..10 {
        send(&cluster, 0, batch * 6..batch * 6 + 6).await;
    }
    let mut orders = Vec::new();
    for oldest_first in [true, false] {
        let mut request =
            wire::Scan { tags: "odd".into(), limit: 7, oldest_first, ..Default::default() };
        let mut numbers = Vec::new();
        let mut scanned = 0;
        loop {
            let page = scan(&cluster, 0, &request, 4).await;
            scanned += page.progress.scanned_count;
            assert!(page.progress.scanned_count <= 7);
            assert_eq!(
                (page.progress.remaining_count, page.progress.deleted_count),
                (60 - scanned, 0)
            );
            assert_eq!(page.is_truncated, page.numbers.len() < 4 && scanned < 60);
            numbers.extend(page.numbers);
            request.cursor = page.progress.cursor;
            if scanned == 60 {
                break;
            }
        }
        orders.push(numbers);
    }
    orders[1].reverse();
    assert_eq!(orders[0], orders[1]);
    assert!(orders[0].is_sorted_by_key(|number| number / 6), "{orders:?}");
    orders[0].sort_unstable();
    assert_eq!(orders[0], (1..60).step_by(2).collect::<Vec<_>>());

    let all = wire::Scan::default;
    let tens = [("tens".to_owned(), "2".to_owned())].into();
    for (request, expected) in [
        (wire::Scan { body_contains: "單 <17>".into(), ..all() }, vec![17]),
        (wire::Scan { key: "key-1".into(), properties: tens, ..all() }, vec![22, 25, 28]),
        (wire::Scan { sql: "tens < 1".into(), tags: "even".into(), ..all() }, vec![0, 2, 4, 6, 8]),
    ] {
        let mut found = scan(&cluster, 0, &request, 100).await.numbers;
        found.sort_unstable();
        assert_eq!(found, expected, "{request:?}");
    }
    for invalid in [
        wire::Scan { cursor: "nonsense".into(), ..all() },
        wire::Scan { cursor: "broker-a:1.999999.0.0.0.0".into(), ..all() },
        // The cursor of another topic.
        wire::Scan { cursor: "broker-a:999.1.0.0.0.0".into(), ..all() },
        wire::Scan { sql: "tens <".into(), ..all() },
        wire::Scan { body_contains: "x".repeat(1025), ..all() },
        wire::Scan { limit: 50_001, ..all() },
    ] {
        let by = Some(By::Scan(invalid));
        let request = wire::FindMessagesRequest { topic: "t".into(), by, ..Default::default() };
        let error = cluster.admin(0).await.find_messages(request).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::InvalidArgument, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_continues_on_the_next_leader() {
    let mut cluster = start(3, 4).await;
    let leader = cluster.leader().await;
    send(&cluster, leader, 0..5).await;
    let cursor = scan(&cluster, leader, &wire::Scan::default(), 1).await.progress.end_cursor;
    let mut tail = wire::Scan { cursor, oldest_first: true, ..Default::default() };
    send(&cluster, leader, 5..10).await;
    let first = scan(&cluster, leader, &tail, 3).await;
    tail.cursor = first.progress.cursor;
    cluster.stop_node(leader).await;
    let leader = cluster.leader().await;
    send(&cluster, leader, 10..12).await;
    let second = scan(&cluster, leader, &tail, 100).await;
    let mut numbers = [first.numbers, second.numbers].concat();
    numbers.sort_unstable();
    assert_eq!((numbers, second.progress.deleted_count), ((5..12).collect(), 0));
    tail.cursor = second.progress.cursor;
    assert!(scan(&cluster, leader, &tail, 100).await.numbers.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_counts_the_messages_that_expired_before_it_read_them() {
    let cluster = start(1, 2).await;
    send(&cluster, 0, 0..3).await;
    let cursor = scan(&cluster, 0, &wire::Scan::default(), 1).await.progress.end_cursor;
    let mut tail = wire::Scan { cursor, oldest_first: true, ..Default::default() };
    send(&cluster, 0, 3..8).await;
    expire(&cluster, "t").await;
    for deleted_count in [5, 0] {
        let page = scan(&cluster, 0, &tail, 100).await;
        assert_eq!((page.numbers.len(), page.progress.deleted_count), (0, deleted_count));
        tail.cursor = page.progress.cursor;
    }
}

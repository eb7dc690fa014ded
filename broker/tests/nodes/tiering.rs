//! Tests of tiered storage, which moves old segments off the nodes. A directory stands in for the
//! object store.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmq_broker::Config;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::raftmq::history_event::Kind;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::pull_message_response::Content;
use raftmq_proto::{raftmq as wire, v2};

use crate::cluster;
use crate::cluster::has_problem;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, request, resource, wait_for};
use crate::corruption::{accept_losses, flip_bit, segments};

const MESSAGES: usize = 60;
const BODY_BYTES: usize = 10_000;

/// Configures a node to offload each segment as soon as it is closed, and to cache almost nothing
/// that it reads from the object store.
fn enable_tiering(config: &mut Config, store: &Path) {
    config.segment_bytes = 64 << 10;
    config.retention_interval = Duration::from_millis(200);
    config.tiered_storage_url = Some(store.to_str().unwrap().to_owned());
    config.local_retention = Duration::ZERO;
    config.tier_cache_bytes = Some(0);
}

async fn send(cluster: &Cluster, topic: &str, count: usize) {
    let mut client = cluster.client(cluster.leader().await).await;
    for number in 0..count {
        let sent = vec![message(topic, &format!("id-{number}"), &"x".repeat(BODY_BYTES))];
        assert_eq!(code(&cluster::send(&mut client, sent).await.status), Code::Ok);
    }
}

/// Receives and acknowledges `count` messages, and asserts that each is delivered for the first
/// time.
async fn receive_all(cluster: &Cluster, topic: &str, group: &str, count: usize) {
    let mut client = cluster.client(cluster.leader().await).await;
    let mut ids = BTreeSet::new();
    wait_for("all messages are received", async || {
        let received = cluster::receive(&mut client, topic, group, Duration::from_secs(1)).await;
        for message in &received {
            let properties = message.system_properties.as_ref().unwrap();
            assert_eq!((message.body.len(), properties.delivery_attempt), (BODY_BYTES, Some(1)));
            assert!(ids.insert(properties.message_id.clone()), "{properties:?}");
        }
        if !received.is_empty() {
            cluster::ack(&mut client, topic, group, &received).await;
        }
        ids.len() == count
    })
    .await;
}

/// Pulls the first message of `t` by offset, and returns the response status.
async fn pull_first(cluster: &Cluster) -> v2::Status {
    let pull = v2::PullMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        batch_size: 1,
        ..Default::default()
    };
    let mut client = cluster.client(cluster.leader().await).await;
    let mut parts = client.pull_message(request(pull, TEST_TIMEOUT)).await.unwrap().into_inner();
    match parts.message().await.unwrap().unwrap().content.unwrap() {
        Content::Status(status) => status,
        other => panic!("the response starts with {other:?} instead of a status"),
    }
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let items = std::fs::read_dir(directory).into_iter().flatten();
    items.map(|item| item.unwrap().path()).collect()
}

fn objects(store: &Path) -> BTreeSet<PathBuf> {
    files(store).iter().flat_map(|folder| files(folder)).collect()
}

fn has_offloaded_all(cluster: &Cluster, node: usize) -> bool {
    let files = files(&cluster.data_dir(node).join("log"));
    files.iter().filter(|path| path.extension().is_some_and(|extension| extension == "log")).count()
        == 1
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_node_reads_the_store_and_an_outage_affects_only_old_data() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let lost = directory.path().join("lost");
    let mut cluster = Cluster::start_with(3, |config| enable_tiering(config, &store)).await;
    cluster.create_topic_and_group("new", "g").await;
    let topic = wire::CreateTopicRequest { name: "t".into(), queue_count: 1, ..Default::default() };
    cluster.admin(0).await.create_topic(topic).await.unwrap();
    send(&cluster, "t", MESSAGES).await;
    wait_for("closed segments are in the store only", async || {
        (0..3).all(|node| has_offloaded_all(&cluster, node))
    })
    .await;

    let replaced = (cluster.leader().await + 1) % 3;
    cluster.stop_node(replaced).await;
    std::fs::remove_dir_all(cluster.data_dir(replaced)).unwrap();
    cluster.start_node(replaced).await;
    let to_node_id = replaced as u64 + 1;
    wait_for("the replaced node is a voter", async || {
        let statuses = cluster.status(replaced).await;
        statuses.iter().any(|node| node.node_id == to_node_id && node.is_voter())
    })
    .await;
    cluster.make_leader(replaced).await;
    receive_all(&cluster, "t", "g", MESSAGES).await;

    // Restart the other nodes to clear their caches, from which they could otherwise serve the old
    // messages during the outage of the store.
    for other in (0..3).filter(|other| *other != replaced) {
        cluster.stop_node(other).await;
        cluster.start_node(other).await;
        cluster.wait_for_convergence().await;
    }
    std::fs::rename(&store, &lost).unwrap();
    let status = pull_first(&cluster).await;
    assert_eq!(status.code(), Code::HaNotAvailable, "{status:?}");
    assert!(status.message.contains("older messages"), "{status:?}");
    let late = wire::CreateGroupRequest { name: "late".into(), ..Default::default() };
    cluster.admin(0).await.create_group(late).await.unwrap();
    let mut client = cluster.client(replaced).await;
    let received = cluster::receive(&mut client, "t", "late", Duration::from_secs(1)).await;
    assert!(received.is_empty(), "{received:?}");
    send(&cluster, "new", 10).await;
    receive_all(&cluster, "new", "g", 10).await;
    wait_for("a node reports that it cannot see the store", async || {
        let statuses = cluster.status(replaced).await;
        statuses.iter().any(|node| has_problem(node, "this node does not see"))
    })
    .await;

    // The rename succeeds only if the nodes wrote nothing to the path of the missing store.
    std::fs::rename(&lost, &store).unwrap();
    receive_all(&cluster, "t", "late", MESSAGES).await;
    receive_all(&cluster, "new", "late", 10).await;
    let first = wire::MessageHistoryRequest { topic: "t".into(), ..Default::default() };
    let history = cluster.admin(replaced).await.message_history(first).await.unwrap().into_inner();
    let kinds: Vec<Kind> = history.events.iter().map(wire::HistoryEvent::kind).collect();
    assert_eq!(kinds[..3], [Kind::Stored, Kind::Delivered, Kind::Acked]);
    assert!(history.events[0].time_ms > 0, "the entry must be read from the store: {history:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_requests_time_out_when_the_object_store_hangs() {
    let store = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(1, |config| enable_tiering(config, store.path())).await;
    cluster.create_topic_and_group("t", "g").await;
    send(&cluster, "t", 20).await;
    wait_for("closed segments are in the store only", async || has_offloaded_all(&cluster, 0))
        .await;
    cluster.stop_node(0).await;
    // Reading a named pipe blocks as long as a writer has it open.
    let first = objects(store.path()).pop_first().unwrap();
    std::fs::remove_file(&first).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&first).status().unwrap().success());
    let _pipe = std::fs::File::options().read(true).write(true).open(&first).unwrap();
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;

    let mut peeker = cluster.admin(0).await;
    let mut finder = cluster.admin(0).await;
    let peek = wire::PeekMessagesRequest {
        topic: "t".into(),
        offset: Some(0),
        count: 100,
        ..Default::default()
    };
    let by = Some(By::MessageId("id-0".into()));
    let find = wire::FindMessagesRequest { topic: "t".into(), by, ..Default::default() };
    let both = async { tokio::join!(peeker.peek_messages(peek), finder.find_messages(find)) };
    let responses = tokio::time::timeout(Duration::from_secs(20), Box::pin(both)).await;
    let (peeked, found) = responses.expect("the admin requests hang along with the store");
    for status in [peeked.unwrap_err(), found.unwrap_err()] {
        let text = status.message();
        assert!(text.contains("older messages are in"), "{status:?}");
        assert!(text.contains("slow to respond"), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_size_limit_deletes_nothing_while_tiering_is_off() {
    let store = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(1, |config| {
        enable_tiering(config, store.path());
        config.local_retention_bytes = 256 << 10;
        config.retention_interval = Duration::from_millis(5);
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.create_topic_and_group("new", "other").await;
    send(&cluster, "t", MESSAGES).await;
    wait_for("closed segments are in the store only", async || has_offloaded_all(&cluster, 0))
        .await;
    cluster.stop_node(0).await;
    let tiered_storage_url = cluster.configs[0].tiered_storage_url.take();
    cluster.start_node(0).await;
    send(&cluster, "new", 3 * MESSAGES).await;
    cluster.stop_node(0).await;
    cluster.configs[0].tiered_storage_url = tiered_storage_url;
    cluster.start_node(0).await;
    receive_all(&cluster, "t", "g", MESSAGES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_do_not_share_a_store_keep_their_local_segments() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(3, |config| {
        let store = directory.path().join(format!("store-{}", config.node_id));
        enable_tiering(config, &store);
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    send(&cluster, "t", 20).await;
    let leader = cluster.leader().await;
    wait_for("the followers cannot see the offloaded segments", async || {
        let statuses = cluster.status(leader).await;
        statuses.iter().filter(|node| has_problem(node, "this node does not see")).count() == 2
    })
    .await;
    cluster.stop_node(leader).await;
    receive_all(&cluster, "t", "g", 20).await;
}

/// The unknown object stands for one that a newer copy of the disks has uploaded.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_keeps_objects_that_its_manifest_lacks() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let mut cluster = Cluster::start_with(1, |config| enable_tiering(config, &store)).await;
    cluster.create_topic_and_group("t", "g").await;
    send(&cluster, "t", 20).await;
    wait_for("closed segments are in the store only", async || {
        !objects(&store).is_empty() && has_offloaded_all(&cluster, 0)
    })
    .await;
    let used = objects(&store);
    let first = used.first().unwrap();
    let first_index = first.file_name().unwrap().to_str().unwrap().split_once('-').unwrap().0;
    let next_index = first_index.parse::<u64>().unwrap() + 1;
    let unexpired = first.with_file_name(format!("{first_index}-{next_index:020}"));
    std::fs::write(&unexpired, "entry").unwrap();
    let expired = first.with_file_name(format!("{:020}-{:020}", 0, 0));
    std::fs::write(&expired, "entry").unwrap();

    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    assert!(objects(&store).is_superset(&used));
    receive_all(&cluster, "t", "g", 20).await;
    assert!(unexpired.exists(), "a newer copy of the disks may need this object");
    // The second upload shows that the new leader has completed a round.
    for _ in 0..2 {
        send(&cluster, "t", 10).await;
        wait_for("the new segments are offloaded", async || has_offloaded_all(&cluster, 0)).await;
    }
    assert!(expired.exists(), "the log indexes of another history say nothing about expiry");
}

/// An object can go missing if a broker group is restored from a backup and the original group has
/// since deleted it. Retention cannot copy the compacted topic's message out of the missing object,
/// so it stalls until an operator accepts the loss.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_object_that_blocks_retention_is_reported_until_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let mut cluster = Cluster::start_with(1, |config| enable_tiering(config, &store)).await;
    cluster.create_topic_and_group("t", "g").await;
    let table = wire::CreateTopicRequest {
        name: "table".into(),
        settings: Some(wire::TopicSettings { compacted: Some(true), ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(table).await.unwrap();
    let mut row = message("table", "row", "x");
    row.system_properties.as_mut().unwrap().keys = vec!["key".into()];
    let sent = cluster::send(&mut cluster.client(0).await, vec![row]).await;
    assert_eq!(code(&sent.status), Code::Ok);
    send(&cluster, "t", 20).await;
    wait_for("closed segments are in the store only", async || {
        objects(&store).len() >= 2 && has_offloaded_all(&cluster, 0)
    })
    .await;

    cluster.stop_node(0).await;
    let old = objects(&store);
    std::fs::remove_file(old.first().unwrap()).unwrap();
    cluster.start_node(0).await;
    let settings = Some(wire::ClusterSettings { retention_ms: Some(2000), ..Default::default() });
    let update = wire::UpdateClusterSettingsRequest { settings, unset: Vec::new(), execute: true };
    wait_for("the retention is shortened", async || {
        cluster.admin(0).await.update_cluster_settings(update.clone()).await.is_ok()
    })
    .await;
    wait_for("the loss is reported", async || {
        cluster.status(0).await.iter().any(|node| has_problem(node, "raftmq cluster losses"))
    })
    .await;
    assert!(accept_losses(&cluster).await > 0);
    wait_for("retention resumes", async || {
        let statuses = cluster.status(0).await;
        objects(&store).is_disjoint(&old) && statuses.iter().all(|node| node.problems.is_empty())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_deletes_remote_segments_but_keeps_compacted_messages() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let cluster = Cluster::start_with(1, |config| {
        enable_tiering(config, &store);
        config.retention = Duration::from_secs(2);
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    let table = wire::CreateTopicRequest {
        name: "table".into(),
        settings: Some(wire::TopicSettings { compacted: Some(true), ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(table).await.unwrap();
    let mut row = message("table", "row", "x");
    row.system_properties.as_mut().unwrap().keys = vec!["key".into()];
    let mut client = cluster.client(0).await;
    assert_eq!(code(&cluster::send(&mut client, vec![row]).await.status), Code::Ok);
    send(&cluster, "t", 20).await;
    wait_for("segments are in the store", async || !objects(&store).is_empty()).await;
    let old = objects(&store);
    wait_for("the old objects are deleted", async || objects(&store).is_disjoint(&old)).await;
    let rows = cluster::receive(&mut client, "table", "g", Duration::from_secs(5)).await;
    assert_eq!(rows.len(), 1, "{rows:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_segment_stays_local_and_later_ones_are_offloaded() {
    let store = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(1, |config| config.segment_bytes = 64 << 10).await;
    cluster.create_topic_and_group("damaged", "other").await;
    cluster.create_topic_and_group("t", "g").await;
    send(&cluster, "damaged", 20).await;
    send(&cluster, "t", MESSAGES).await;
    cluster.stop_all().await;
    let damaged = segments(cluster.data_dir(0)).swap_remove(1);
    flip_bit(&damaged);
    enable_tiering(&mut cluster.configs[0], store.path());
    cluster.start_node(0).await;
    wait_for("only two segments are local", async || segments(cluster.data_dir(0)).len() == 2)
        .await;
    assert!(damaged.exists());

    cluster.stop_all().await;
    cluster.start_node(0).await;
    receive_all(&cluster, "t", "g", MESSAGES).await;
    accept_losses(&cluster).await;
    wait_for("the damaged segment is offloaded", async || has_offloaded_all(&cluster, 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_size_limit_offloads_and_the_size_limit_deletes_offloaded_messages() {
    let store = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(1, |config| {
        enable_tiering(config, store.path());
        config.local_retention = Duration::from_secs(3600);
        config.local_retention_bytes = 1;
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    send(&cluster, "t", MESSAGES).await;
    wait_for("closed segments are in the store only", async || has_offloaded_all(&cluster, 0))
        .await;
    let offloaded = objects(store.path());
    let bytes: u64 = offloaded.iter().map(|object| object.metadata().unwrap().len()).sum();

    cluster.stop_node(0).await;
    cluster.configs[0].retention_bytes = bytes / 2;
    cluster.start_node(0).await;
    wait_for("the oldest object is deleted", async || !offloaded.first().unwrap().exists()).await;
    assert!(offloaded.last().unwrap().exists());
}

//! Tests of the placement of topics, and of moves, rebalances and drains.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::time::Duration;

use raftmq_client::{Admin, OutgoingMessage, PullOptions, ReceiveOptions};
use raftmq_proto::raftmq::{ListMovesRequest, MovePhase, TopicMove};
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::rpc;
use raftmq_proto::v2::{ClientType, SystemProperties};
use raftmq_test_cluster::process::Process;
use raftmq_workload::direct::{DirectConsumer, DirectProducer, Transaction};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::binary::remoting_request;
use crate::catalog::{admit, back_up, restore};
use crate::cluster::{Cluster, NodeExt, OutputExt, client, eventually};
use crate::groups::{BrokerGroups, field_values, topics, wait_for_membership};
use crate::json::{listed_lag, stored_parts};
use crate::wait::wait_for;

/// An invisible time that does not end during a test.
const HOUR: Duration = Duration::from_secs(3600);
/// The number of messages of [`fill`] that a move needs many steps for.
const BACKLOG_COUNT: usize = 160;

/// Starts the broker groups `a`, which owns the catalog, and `b`, with the consumer group `g`.
fn start() -> BrokerGroups {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups.a.ok("group create g");
    broker_groups
}

/// Starts a further broker group in the cluster of `member`.
fn join(member: &Cluster, name: &str) -> Cluster {
    let mut added = Cluster::new(1);
    added.name_server.clone_from(&member.name_server);
    added.options = vec![format!("--broker-group={name}"), "--founder=a".to_owned()];
    added.run(0);
    wait_for_membership(&added);
    added
}

/// Returns the broker groups of a topic, or null if the command prints none.
fn placement(cluster: &Cluster, topic: &str) -> Value {
    let output = cluster.cli(&format!("topic describe {topic}"));
    let described: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    described["topic"]["broker_groups"].clone()
}

pub fn wait_for_placement(cluster: &Cluster, topic: &str, expected: &[&str]) {
    eventually(&format!("{topic} is placed in {expected:?}"), || {
        (placement(cluster, topic) == json!(expected)).then_some(())
    });
}

/// Moves a topic to `targets`, which are sorted and comma-separated.
pub fn move_topic(cluster: &Cluster, topic: &str, targets: &str) {
    cluster.ok(&format!("topic move {topic} --to {targets} --execute"));
    let expected: Vec<_> = targets.split(',').collect();
    assert_eq!(placement(cluster, topic), json!(expected));
}

/// Waits until the only move of the cluster satisfies `condition`. Panics if the move ends first.
pub fn wait_for_move(cluster: &Cluster, condition: impl Fn(&TopicMove) -> bool) -> TopicMove {
    let runtime = Runtime::new().unwrap();
    let _entered = runtime.enter();
    let admin = Admin::new(vec![cluster.nodes[0].admin()]);
    let mut has_started = false;
    eventually("the move makes progress", || {
        let listed = runtime.block_on(admin.call(ListMovesRequest::default(), rpc::LIST_MOVES));
        let running = listed.ok()?.moves.pop();
        assert!(running.is_some() || !has_started, "the move has ended too early");
        has_started = running.is_some();
        running.filter(&condition)
    })
}

/// Runs `raftmq message` with these arguments at the broker of `cluster`.
fn message(cluster: &Cluster, arguments: &str) -> Vec<Value> {
    client(&format!("message {arguments}"), &cluster.nodes[0].client())
}

fn column(lines: &[Value], field: &str) -> Vec<String> {
    lines.iter().map(|line| line[field].as_str().unwrap().to_owned()).collect()
}

/// Consumes messages as the consumer group `g`, and returns their bodies.
fn consume(cluster: &Cluster, topic: &str, count: usize) -> Vec<String> {
    column(&message(cluster, &format!("receive {topic} -g g --wait 60s --count {count}")), "body")
}

/// Sends messages of 100 kB to a FIFO topic, and returns their ids.
pub fn fill(cluster: &Cluster, topic: &str, count: usize) -> Vec<String> {
    let body = "x".repeat(100_000);
    let sent = message(cluster, &format!("send {topic} {body} --message-group k --count {count}"));
    column(&sent, "message_id")
}

/// Asserts that the topic `t` has exactly these messages, and delivers them in order.
pub fn assert_delivers(cluster: &Cluster, ids: &[String]) {
    let received = message(cluster, &format!("receive t -g g --wait 100s --count {}", ids.len()));
    assert_eq!(column(&received, "message_id"), ids);
    assert_eq!(listed_lag(&cluster.ok("group list"), "g"), 0);
}

/// Returns the stored messages by id, without their queue ids, which a merge changes.
fn stored(cluster: &Cluster, topic: &str) -> BTreeMap<String, Value> {
    let peeked = cluster.ok(&format!("message peek {topic} --count 100"));
    let mut by_id = BTreeMap::new();
    for found in peeked["messages"].as_array().unwrap() {
        let mut parts = stored_parts(found);
        parts["queue_id"] = Value::Null;
        let id = parts["message_id"].to_string();
        assert_eq!(by_id.insert(id, parts), None, "{topic} has a duplicate");
    }
    assert!(!by_id.is_empty(), "{topic} has no messages");
    by_id
}

/// Returns a consumer of the topic `t` that never leaves the broker of `cluster`.
fn connect(cluster: &Cluster, group: &str) -> DirectConsumer {
    let broker = [cluster.nodes[0].client()];
    DirectConsumer::start(&broker, "t", group, ClientType::SimpleConsumer).unwrap()
}

/// Receives the next message without acknowledging it, and asserts that it has this body.
async fn expect_delivery(consumer: &DirectConsumer, body: &str) -> SystemProperties {
    let options = ReceiveOptions { count_max: 1, invisible: HOUR, ..Default::default() };
    let received = wait_for(body, async || {
        let mut batch = consumer.receive(options, "").await.unwrap();
        batch.pop().ok_or_else(|| "no message has arrived".to_owned())
    })
    .await;
    assert_eq!(String::from_utf8_lossy(&received.body), body);
    received.system_properties.unwrap()
}

#[test]
fn topics_get_the_default_or_the_requested_placement() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("topic create early");
    let others = ["c", "d", "e"].map(|name| join(a, name));
    assert_eq!(placement(a, "early"), json!(["a"]));
    assert!(others.iter().all(|other| topics(other).is_empty()));

    for kind in ["normal", "fifo", "compacted", "lite"] {
        a.ok(&format!("topic create {kind} --type {kind}"));
        assert_eq!(placement(a, kind).as_array().unwrap().len(), 1, "{kind}");
    }
    assert_ne!(placement(a, "fifo"), placement(a, "compacted"));
    assert_eq!(a.ok("topic describe normal")["topic"]["is_pinned"], false);

    a.ok("topic create chosen --queues 1 --broker-groups e,b");
    assert_eq!(placement(a, "chosen"), json!(["b", "e"]));
    assert_eq!(a.ok("topic describe chosen")["topic"]["is_pinned"], true);
    assert!(topics(b).contains("chosen") && !topics(a).contains("chosen"));
    let sent = Value::Array(client("message send chosen x --count 8", &a.name_server));
    assert_eq!(json!(field_values(&sent, "broker_name")), json!(["b-1", "e-1"]));

    for options in [
        "--broker-groups nowhere",
        "--type fifo --broker-groups a,b",
        "--type lite --broker-groups a,b",
    ] {
        assert_ne!(a.cli(&format!("topic create invalid {options}")).code(), 0, "{options}");
        assert_eq!(a.cli("topic describe invalid").code(), 3, "{options}");
    }
}

#[test]
fn move_keeps_the_order_of_split_queues_and_the_keys_of_a_compacted_topic() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    let keys = ["k", "l", "m", "n"];
    let send_round = |cluster: &Cluster, round: u32| {
        for key in keys {
            message(cluster, &format!("send fifo {key}{round} --message-group {key}"));
        }
    };
    a.ok("topic create fifo --type fifo --queues 1 --broker-groups a");
    send_round(a, 1);
    a.ok("topic update fifo --queues 4");
    send_round(a, 2);
    a.ok("topic create table --type compacted --queues 1 --broker-groups a");
    for arguments in ["old --key one", "kept --key one", "replaced --key two"] {
        message(a, &format!("send table {arguments}"));
    }
    for topic in ["fifo", "table"] {
        let before = stored(a, topic);
        move_topic(a, topic, "b");
        assert_eq!(stored(b, topic), before, "{topic}");
    }

    send_round(b, 3);
    let received = consume(b, "fifo", 12);
    for key in keys {
        let rounds: Vec<_> = received.iter().filter_map(|body| body.strip_prefix(key)).collect();
        assert_eq!(rounds, ["1", "2", "3"], "{received:?}");
    }
    message(b, "send table new --key two");
    assert_eq!(consume(b, "table", 2), ["kept", "new"]);
}

/// Moves a topic of each unordered type from `initial` to `b`. The lite topic is never spread.
async fn assert_messages_move(initial: &str) {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    let kinds = ["delay", "normal", "priority", "lite", "transaction"];
    for kind in kinds {
        let initial = if kind == "lite" { "a" } else { initial };
        a.ok(&format!("topic create {kind} --type {kind} --broker-groups {initial}"));
    }
    message(a, "send normal x --key order-17 --tag red --property region=eu --count 9");
    message(a, "send priority low --priority 1");
    message(a, "send priority high --priority 5");
    message(a, "send lite first --lite-topic s");
    message(a, "send lite second --lite-topic s");
    if initial.contains('b') {
        message(b, "send normal resident --count 9");
    }
    message(if initial.contains('b') { b } else { a }, "send priority middle --priority 3");
    let (producer, _checks) = DirectProducer::start(&[a.nodes[0].client()], "transaction").unwrap();
    let half = producer.send_half(&OutgoingMessage::new("committed"), None).await.unwrap();
    let queued = ["normal", "priority", "lite --lite-topic s"];
    let before = queued.map(|topic| stored(a, topic));
    let queue_count = || a.ok("topic describe normal")["topic"]["total_queue_count"].clone();
    let queue_count_before = queue_count();
    let delayed = message(a, "send delay recalled --delay 1h --count 2");
    message(a, "send delay due --delay 4s");

    for kind in kinds {
        move_topic(a, kind, "b");
    }
    assert_eq!(queued.map(|topic| stored(b, topic)), before);
    assert_eq!(queue_count(), queue_count_before);
    let found = b.ok("message find normal --key order-17");
    assert_eq!(found["messages"].as_array().unwrap().len(), 9);
    for body in ["high", "middle", "low"] {
        assert_eq!(consume(b, "priority", 1), [body]);
    }
    assert_eq!(consume(b, "lite --lite-topic s", 2), ["first", "second"]);

    // Both the source and the target accept a recall handle of the source.
    for (cluster, sent) in [a, b].into_iter().zip(&delayed) {
        let (recaller, _checks) =
            DirectProducer::start(&[cluster.nodes[0].client()], "delay").unwrap();
        let id = recaller.recall(sent["recall_handle"].as_str().unwrap()).await.unwrap();
        assert_eq!(sent["message_id"], id);
    }
    assert_eq!(consume(b, "delay", 1), ["due"]);
    let response = b.nodes[0].http_get("/v1/delayed");
    let pending: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(pending["messages"], json!([]));

    assert!(b.cli("transaction list --broker-group b").out().contains(&half.message_id));
    let transaction = Transaction { message_id: half.message_id, id: half.transaction_id };
    producer.end_transaction(&transaction, true, false).await.unwrap();
    assert_eq!(consume(b, "transaction", 1), ["committed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn move_keeps_messages_of_every_type() {
    assert_messages_move("a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn merge_keeps_messages_of_every_type() {
    assert_messages_move("a,b").await;
}

/// Moves a topic from `initial` to `b` while it has a message in every state of delivery.
async fn assert_deliveries_move(initial: &str) {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok(&format!("topic create t --queues 1 --broker-groups {initial}"));
    a.ok("group create pullers");
    let (producer, _checks) = DirectProducer::start(&[a.nodes[0].client()], "t").unwrap();
    for body in ["held", "also held", "acknowledged", "retried", "dead", "unread"] {
        producer.send(&OutgoingMessage::new(body)).await.unwrap();
    }
    let at_source = connect(a, "g");
    let held = expect_delivery(&at_source, "held").await;
    let also_held = expect_delivery(&at_source, "also held").await;
    at_source.ack(&expect_delivery(&at_source, "acknowledged").await).await.unwrap();
    let mut retried = expect_delivery(&at_source, "retried").await;
    at_source.change_invisible(&mut retried, HOUR).await.unwrap();
    at_source.dead_letter(&expect_delivery(&at_source, "dead").await).await.unwrap();
    let puller = connect(a, "pullers");
    puller.update_offset(0, 5).await.unwrap();

    move_topic(a, "t", "b");
    let at_target = connect(b, "g");
    at_target.ack(&expect_delivery(&at_target, "unread").await).await.unwrap();
    at_source.ack(&held).await.unwrap();
    at_target.ack(&also_held).await.unwrap();

    // The source forwards the requests of clients that keep their route.
    producer.send(&OutgoingMessage::new("forwarded")).await.unwrap();
    at_source.ack(&expect_delivery(&at_source, "forwarded").await).await.unwrap();
    assert_eq!(puller.get_offset(0).await.unwrap(), Some(5));
    let pull = PullOptions { queue_id: 0, offset: 5, count_max: 1, wait: Duration::from_secs(5) };
    let (pulled, next_offset) = puller.pull(pull).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&pulled[0].body), "unread");
    assert_eq!(next_offset, Some(6));
    puller.update_offset(0, 6).await.unwrap();
    let moved_queue = u32::from(initial.contains('b'));
    assert_eq!(connect(b, "pullers").get_offset(moved_queue).await.unwrap(), Some(6));

    at_source.change_invisible(&mut retried, Duration::from_secs(1)).await.unwrap();
    let second = expect_delivery(&at_target, "retried").await;
    assert_eq!(second.delivery_attempt, Some(2));
    at_target.ack(&second).await.unwrap();

    assert_eq!(a.ok("dlq peek g")["broker_groups"], json!(["b"]));
    assert_eq!(a.ok("dlq redrive g --execute")["done_count"], 1);
    at_target.ack(&expect_delivery(&at_target, "dead").await).await.unwrap();
    assert_eq!(listed_lag(&a.ok("group list"), "g"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn move_keeps_deliveries_and_serves_clients_of_the_source() {
    assert_deliveries_move("a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn merge_keeps_deliveries_and_serves_clients_of_the_source() {
    assert_deliveries_move("a,b").await;
}

#[test]
fn move_is_rejected_while_it_would_exceed_the_size_limit_of_the_target() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("topic create t --type fifo --broker-groups b");
    wait_for_placement(b, "t", &["b"]);
    // The source keeps these messages, because retention never deletes the open segment.
    let ids = fill(b, "t", 12);
    a.ok("config set retention_size 1MiB --execute");
    let rejected = a.cli("topic move t --to a --no-wait --execute");
    assert!(rejected.err().contains("retention_size of 1048576 bytes"), "{}", rejected.err());
    let storage = a.ok("cluster disk --broker-group b")["broker_groups"][0].take();
    assert_eq!(storage["topics"][0]["topic"], "t");
    assert_eq!(storage["topics"][0]["holders"][0]["kind"], "NO_SUBSCRIPTION");

    a.ok("config set retention_size 1GiB --execute");
    a.ok("topic move t --to a --no-wait --execute");
    wait_for_placement(a, "t", &["a"]);
    assert_delivers(a, &ids);
}

#[test]
fn move_copies_messages_from_tiered_storage() {
    let mut broker_groups = BrokerGroups::start();
    let store = tempfile::tempdir().unwrap();
    let options = ["--segment-size=1MiB", "--local-retention=1s", "--retention-check-interval=1s"];
    broker_groups.b.options.extend(options.map(str::to_owned));
    broker_groups.b.options.push(format!("--tiered-storage-url={}", store.path().display()));
    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &broker_groups;
    a.ok("topic create t --type fifo --broker-groups b");
    let ids = fill(b, "t", 30);
    eventually("only the active segment is local", || {
        let files =
            std::fs::read_dir(b.nodes[0].site.data_directory.join("log")).unwrap().flatten();
        let segments = files.filter(|file| file.file_name().to_string_lossy().ends_with(".log"));
        (segments.count() == 1).then_some(())
    });
    move_topic(a, "t", "a");
    store.close().unwrap();
    assert_delivers(a, &ids);
}

#[test]
fn cancelled_move_leaves_the_topic_in_its_source() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("topic create t --type fifo --broker-groups a");
    let mut ids = fill(a, "t", BACKLOG_COUNT);
    assert_eq!(a.cli("topic move t --to b").code(), 6, "a move needs a confirmation");
    let slow_move = a.command("topic move t --to b --rate 512KiB --execute");
    let mut waiting = Process::start("move", a.dir.path(), slow_move).unwrap();
    wait_for_move(a, |running| running.copied_bytes > 0);
    for line in ["topic delete t --execute", "topic update t --queues 16"] {
        let output = a.cli(line);
        assert!(output.code() == 1 && output.err().contains("mov"), "{line}: {output:?}");
    }

    a.ok("topic move t --cancel");
    assert!(!eventually("the command exits", || waiting.exit_status().unwrap()).success());
    assert_eq!(placement(a, "t"), json!(["a"]));
    assert!(!topics(b).contains("t"));

    // The abandoned copy does not affect the next move.
    ids.extend(fill(a, "t", 1));
    move_topic(a, "t", "b");
    assert_delivers(b, &ids);
}

#[test]
fn move_resumes_after_crashes_of_the_owner_the_target_and_the_source() {
    let BrokerGroups { a: owner, b: source, name_servers: _name_servers } = &mut start();
    let mut target = join(owner, "c");
    owner.ok("topic create t --type fifo --broker-groups b");
    let ids = fill(source, "t", BACKLOG_COUNT);
    owner.ok("topic move t --to c --rate 2MiB --no-wait --execute");

    let first = wait_for_move(source, |running| running.copied_bytes > 0);
    owner.nodes[0].kill();
    target.nodes[0].kill();
    let failed = wait_for_move(source, |running| !running.error.is_empty());
    target.run(0);
    let copied_bytes = first.copied_bytes.max(failed.copied_bytes);
    let resumed = wait_for_move(source, |running| running.copied_bytes > copied_bytes);
    source.nodes[0].kill();
    assert_eq!(resumed.phase(), MovePhase::Copying);
    source.run(0);

    // Only the end of the move needs the owner.
    wait_for_move(source, |running| running.phase() >= MovePhase::Readable);
    owner.run(0);
    wait_for_placement(owner, "t", &["c"]);
    assert_delivers(&target, &ids);
}

#[test]
fn move_whose_source_is_restored_keeps_both_copies() {
    let BrokerGroups { a: target, b: source, name_servers: _name_servers } = &mut start();
    target.ok("topic create t --type fifo --broker-groups b");
    let ids = fill(source, "t", 2);
    let location = back_up(source);
    fill(source, "t", BACKLOG_COUNT);
    target.ok("topic move t --to a --rate 2MiB --no-wait --execute");
    wait_for_move(source, |running| running.copied_bytes > 1_000_000);

    restore(&location, "b", source);
    admit(target, "b", source);
    target.wait_for_problem(0, "raftmq topic undelete t-quarantined");
    wait_for_placement(target, "t", &["a"]);
    assert_delivers(target, &ids);
}

#[test]
fn restored_former_source_quarantines_its_copy() {
    let BrokerGroups { a: target, b: source, name_servers: _name_servers } = &mut start();
    target.ok("topic create t --broker-groups b");
    message(source, "send t misplaced");
    let location = back_up(source);
    move_topic(target, "t", "a");

    restore(&location, "b", source);
    admit(target, "b", source);
    let is_reported =
        || String::from_utf8_lossy(&source.cli("cluster status").stdout).contains("is quarantined");
    eventually("the status reports the copy", || is_reported().then_some(()));
    let drain = source.cli("cluster drain-broker-group b --execute");
    assert!(
        !drain.status.success()
            && String::from_utf8_lossy(&drain.stderr).contains("is quarantined"),
        "{drain:?}"
    );
    // Restoring the original must not restore the copy.
    target.ok("topic delete t --execute");
    source.ok("topic undelete t");
    assert_eq!(placement(target, "t"), json!(["a"]));
    source.ok("topic undelete t-quarantined --as found");
    assert_eq!(consume(source, "found", 1), ["misplaced"]);
    eventually("the report ends", || (!is_reported()).then_some(()));
}

#[test]
fn rebalance_fills_a_new_broker_group_and_skips_pinned_topics() {
    let mut broker_groups = BrokerGroups::start();
    // Moving only the pinned topic would balance the cluster too.
    for (topic, options, count) in [("pinned", "--broker-groups a", 40), ("t", "", 30)] {
        broker_groups.a.ok(&format!("topic create {topic} --type fifo {options}"));
        fill(&broker_groups.a, topic, count);
    }
    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &broker_groups;
    let plan = a.cli("cluster rebalance").preview();
    assert_eq!(column(plan["moves"].as_array().unwrap(), "topic"), ["t"], "{plan}");
    assert_eq!(placement(a, "t"), json!(["a"]));

    a.ok("cluster rebalance --execute");
    assert_eq!(placement(a, "t"), json!(["b"]));
    assert_eq!(placement(a, "pinned"), json!(["a"]));
    assert_eq!(consume(b, "t", 30).len(), 30);
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_needs_no_consumer_and_keeps_dead_letters() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    a.ok("topic create t --queues 1 --broker-groups a,b");
    a.ok("topic create ordered --type fifo --broker-groups b");
    for arguments in ["t dead", "t unread", "ordered pinned --message-group k"] {
        message(b, &format!("send {arguments}"));
    }
    let consumer = connect(b, "g");
    consumer.dead_letter(&expect_delivery(&consumer, "dead").await).await.unwrap();
    drop(consumer);

    assert_eq!(a.cli("cluster drain-broker-group b").code(), 6);
    assert_eq!(a.cli("cluster drain-broker-group b --forget --execute").code(), 1);
    assert_eq!(placement(a, "t"), json!(["a", "b"]));
    a.ok("cluster drain-broker-group b --quiet-period 0s --execute");
    a.ok("topic create later");
    assert_eq!(placement(a, "later"), json!(["a"]));

    b.nodes[0].kill();
    assert_eq!(consume(a, "ordered", 1), ["pinned"]);
    assert_eq!(consume(a, "t", 1), ["unread"]);
    assert_eq!(a.ok("dlq redrive g --broker-group a --execute")["done_count"], 1);
    assert_eq!(consume(a, "t", 1), ["dead"]);
}

#[test]
fn size_limit_rejects_remoting_sends_before_and_after_a_move() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("topic create t --queues 1 --max-size 10B --broker-groups a");
    let connection = TcpStream::connect(a.nodes[0].client()).unwrap();
    let send = |body: &'static str| {
        let request = Frame::request(codes::SEND_MESSAGE).with("queueId", 0);
        remoting_request(&connection, &request.with("topic", "t").with_body(body))
    };
    let assert_full = || {
        let rejected = send("rejected");
        assert_eq!(rejected.code, codes::SERVICE_NOT_AVAILABLE, "{}", rejected.remark);
        assert!(rejected.remark.contains("topic t is full"), "{}", rejected.remark);
    };
    assert_eq!(send("first").code, codes::SUCCESS);
    assert_full();
    move_topic(a, "t", "b");
    assert_full();

    assert_eq!(consume(b, "t", 1), ["first"]);
    eventually("the topic has room", || (send("second").code == codes::SUCCESS).then_some(()));
    assert_eq!(consume(b, "t", 1), ["second"]);
}

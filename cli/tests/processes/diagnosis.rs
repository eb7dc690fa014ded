//! Checks that `raftmq doctor`, `raftmq why` and the metrics report faults injected into real
//! processes.
//!
//! A full disk needs a dedicated volume, and is tested in `chaos-tests/tests/disk.rs`.

mod score;

use std::time::Duration;

use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use serde_json::Value;
use tonic::Request;
use tonic::transport::Channel;

use crate::cluster::Cluster;
use crate::cluster::client;
use crate::cluster::command;
use crate::cluster::wait_for;

#[test]
fn the_doctor_finds_a_follower_that_is_down() {
    let mut cluster = Cluster::start(3);
    wait_for("there are no findings", || wrong(&cluster).is_empty().then_some(()));
    let victim = cluster.follower();
    let name = format!("broker-a-{}", cluster.nodes[victim].id);
    cluster.nodes[victim].kill();
    let found =
        wait_for("there is a finding", || Some(wrong(&cluster)).filter(|it| !it.is_empty()));
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with(&format!("{name} does not answer the others")), "{found:?}");
    let told = wait_for("the outage is logged", || {
        let mut logs = cluster.nodes.iter().map(|node| node.log());
        logs.find(|log| log.contains("a node does not answer"))
    });
    assert!(!told.contains("failed to send a heartbeat"), "{told}");

    // Losing a second node loses the quorum.
    let leader = cluster.leader();
    let other = (0..3).find(|node| ![victim, leader].contains(node)).unwrap();
    cluster.nodes[other].kill();
    let why = cluster.ok("why slow");
    assert!(why["cause"].as_str().unwrap().contains("has no leader"), "{why}");
}

#[test]
fn the_doctor_finds_an_address_at_which_no_client_arrives() {
    let mut cluster = Cluster::new(1);
    cluster.options = vec!["--client-advertise=127.0.0.1:1".to_owned()];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    let found = wrong(&cluster);
    let told = "broker-a-1 sends clients to 127.0.0.1:1, where nobody answers: Connection refused";
    assert!(found.iter().any(|wrong| wrong.starts_with(told)), "{found:?}");
}

#[test]
fn without_name_server_and_admin_port_the_doctor_checks_routes_and_says_what_is_left() {
    let mut cluster = Cluster::new(1);
    let listen = format!("--remoting-listen={}", cluster.nodes[0].address(28611));
    cluster.options = vec!["--client-advertise=127.0.0.1:1".to_owned(), listen];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    let endpoint = cluster.nodes[0].client();
    let look = |more: &[&str]| -> (Vec<String>, String) {
        let mut doctor = command(&["doctor", "--output", "json", "--admin", "127.0.0.1:1"]);
        let looked = doctor.args(["--endpoint", &endpoint]).args(more).output().unwrap();
        let report: Value = serde_json::from_slice(&looked.stdout).unwrap();
        (findings(&report), report["unchecked"].to_string())
    };
    let has = |found: &[String], text: &str| found.iter().any(|wrong| wrong.contains(text));

    let (found, unchecked) = look(&[]);
    assert!(has(&found, "sends clients of RocketMQ 4 to 127.0.0.1:28611"), "{found:?}");
    assert!(unchecked.contains("--admin") && unchecked.contains("add --topic"), "{unchecked}");
    let (found, unchecked) = look(&["--topic", "t"]);
    assert!(has(&found, "sends clients to 127.0.0.1:1, where nobody answers"), "{found:?}");
    assert!(unchecked.contains("--admin") && !unchecked.contains("--topic"), "{unchecked}");
}

#[test]
fn a_node_that_is_alone_counts_damage_in_its_log() {
    let mut cluster = Cluster::new(1);
    // Each entry gets its own segment.
    cluster.options = vec!["--segment-bytes=1".to_owned(), "--scrub-interval-ms=1".to_owned()];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    cluster.ok("topic create u");
    let segment = cluster.nodes[0].dir.join("log/00000000000000000000.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[70] ^= 1;
    std::fs::write(segment, bytes).unwrap();
    wait_for("the corrupt segment is counted", || {
        (cluster.nodes[0].counter("raftmq_log_damaged_segments_total") > 0).then_some(())
    });
}

#[test]
fn a_node_counts_the_segments_that_it_repairs() {
    let mut cluster = Cluster::new(3);
    // Each entry gets its own segment.
    cluster.options = vec!["--segment-bytes=1".to_owned(), "--scrub-interval-ms=500".to_owned()];
    (0..3).for_each(|node| cluster.run(node));
    cluster.wait_for_voters(&[1, 2, 3]);
    cluster.ok("topic create t");
    cluster.ok("topic create u");
    let node = &cluster.nodes[cluster.leader()];
    let segment = node.dir.join("log/00000000000000000000.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[70] ^= 1;
    std::fs::write(segment, bytes).unwrap();
    wait_for("the repaired segment is counted", || {
        (node.counter("raftmq_log_repaired_segments_total") > 0).then_some(())
    });
}

#[test]
fn a_node_whose_log_is_gone_tells() {
    let mut cluster = Cluster::start(3);
    let victim = cluster.follower();
    cluster.nodes[victim].stop();
    std::fs::remove_dir_all(cluster.nodes[victim].dir.join("log")).unwrap();
    cluster.run(victim);
    wait_for("the loss is logged", || {
        cluster.nodes[victim]
            .log()
            .contains("the log lacks applied entries: this node rejoins")
            .then_some(())
    });
    wait_for("the node responds", || cluster.status_of(victim));
    let metrics = cluster.nodes[victim].http_get("/metrics");
    assert!(metrics.contains("\nraftmq_log_lost_total 1\n"), "{metrics}");
}

#[test]
fn a_topic_that_does_not_exist_takes_no_messages() {
    let cluster = Cluster::start(1);
    let why = cluster.ok("why not-writable nowhere");
    assert_eq!(why["next"], "raftmq topic create nowhere");
    let client = cluster.nodes[0].client();
    let why = cluster.ok(&format!("why not-writable t --endpoint {client}"));
    assert_eq!(why["next"], "raftmq topic describe t", "{why}");
}

#[test]
fn a_group_without_consumers_is_behind() {
    let cluster = Cluster::start(1);
    cluster.ok("group create readers");
    cluster.send(0);
    client("message receive t --group readers", &cluster.nodes[0].client());
    cluster.send(0);
    let why = wait_for("the consumer is no longer registered", || {
        let why = cluster.ok("why lag readers");
        (why["cause"] == "no consumer of readers is running: start one").then_some(why)
    });
    assert_eq!(why["next"], "raftmq group describe readers");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_slow_consumer_is_told_from_a_quick_one() {
    let cluster = Cluster::start(1);
    cluster.ok("group create readers");
    cluster.send(0);
    let address = format!("http://{}", cluster.nodes[0].client());
    let channel = Channel::from_shared(address).unwrap().connect().await.unwrap();
    let mut broker = MessagingServiceClient::new(channel);
    greet(&mut broker).await;
    let receive = v2::ReceiveMessageRequest {
        group: Some(resource("readers")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        batch_size: 32,
        auto_renew: true,
        ..Default::default()
    };
    let mut answer = broker.receive_message(of("slow", receive)).await.unwrap().into_inner();
    while answer.message().await.unwrap().is_some() {}

    // A very recent message does not count as lag yet, so poll until it does.
    let cause = loop {
        greet(&mut broker).await;
        let why = cluster.ok("why lag readers");
        let cause = why["cause"].as_str().unwrap().to_owned();
        if cause != "readers is not behind" {
            break cause;
        }
    };
    assert!(cause.starts_with("one slow consumer, slow, has 1 of 1 messages"), "{cause}");
}

/// Runs `raftmq doctor` against the leader and returns its findings.
fn wrong(cluster: &Cluster) -> Vec<String> {
    let endpoint = cluster.nodes[cluster.leader()].client();
    let looked = cluster.cli(&format!("doctor --endpoint {endpoint}"));
    let report: Value = serde_json::from_slice(&looked.stdout).unwrap();
    let is_well = report["findings"].as_array().unwrap().is_empty();
    assert_eq!(looked.status.code(), Some(i32::from(!is_well)), "{report}");
    findings(&report)
}

/// Returns the findings of a doctor report, ignoring disk space, because the test machine's disk
/// may be nearly full.
fn findings(report: &Value) -> Vec<String> {
    let findings = report["findings"].as_array().unwrap();
    let wrong = findings.iter().map(|finding| finding["wrong"].as_str().unwrap().to_owned());
    wrong.filter(|problem| !problem.contains("nearly full")).collect()
}

/// Sends a heartbeat for each of two push consumers.
async fn greet(broker: &mut MessagingServiceClient<Channel>) {
    for client_id in ["slow", "quick"] {
        let heartbeat = v2::HeartbeatRequest {
            group: Some(resource("readers")),
            client_type: v2::ClientType::PushConsumer.into(),
        };
        broker.heartbeat(of(client_id, heartbeat)).await.unwrap();
    }
}

fn of<T>(client_id: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let headers = request.metadata_mut();
    headers.insert("x-mq-client-id", client_id.parse().unwrap());
    headers.insert("x-mq-language", "JAVA".parse().unwrap());
    request.set_timeout(Duration::from_secs(30));
    request
}

fn resource(name: &str) -> v2::Resource {
    v2::Resource { name: name.to_owned(), ..Default::default() }
}

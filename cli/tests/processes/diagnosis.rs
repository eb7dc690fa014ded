//! Checks that `raftmq doctor`, `raftmq why` and the metrics report faults injected into real
//! processes.
//!
//! A full disk needs a dedicated file system, and is tested in `chaos-tests/tests/disk.rs`.

mod score;

use std::time::Duration;

use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use serde_json::Value;
use tonic::Request;
use tonic::transport::Channel;

use crate::cluster::{Cluster, client, command, eventually};

#[test]
fn the_doctor_finds_a_follower_that_is_down() {
    let mut cluster = Cluster::start(3);
    eventually("there are no findings", || doctor_findings(&cluster).is_empty().then_some(()));
    let victim = cluster.follower();
    let name = format!("broker-a-{}", cluster.nodes[victim].id);
    cluster.nodes[victim].kill();
    let found = eventually("there is a finding", || {
        Some(doctor_findings(&cluster)).filter(|problems| !problems.is_empty())
    });
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with(&format!("{name} is unreachable from its peers")), "{found:?}");
    let log = eventually("the outage is logged", || {
        let mut logs = cluster.nodes.iter().map(|node| node.log());
        logs.find(|log| log.contains("peer is unreachable"))
    });
    assert!(!log.contains("failed to send a heartbeat"), "{log}");

    // Losing a second node loses the quorum.
    let leader = cluster.leader();
    let other = (0..3).find(|node| ![victim, leader].contains(node)).unwrap();
    cluster.nodes[other].kill();
    let diagnosis = cluster.ok("why slow");
    assert!(diagnosis["cause"].as_str().unwrap().contains("has no leader"), "{diagnosis}");
}

#[test]
fn doctor_finds_an_unreachable_advertised_address() {
    let mut cluster = Cluster::new(1);
    cluster.options = vec!["--client-advertise=127.0.0.1:1".to_owned()];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    let found = doctor_findings(&cluster);
    let expected =
        "broker-a-1 directs clients to 127.0.0.1:1, which is unreachable: Connection refused";
    assert!(found.iter().any(|finding| finding.starts_with(expected)), "{found:?}");
}

#[test]
fn doctor_without_admin_access_checks_routes_and_lists_skipped_checks() {
    let mut cluster = Cluster::new(1);
    let listen = format!("--remoting-listen={}", cluster.nodes[0].address(28611));
    cluster.options = vec!["--client-advertise=127.0.0.1:1".to_owned(), listen];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    let endpoint = cluster.nodes[0].client();
    let run_doctor = |extra_args: &[&str]| -> (Vec<String>, String) {
        let mut doctor = command(&["doctor", "--output", "json", "--admin", "127.0.0.1:1"]);
        let output = doctor.args(["--endpoint", &endpoint]).args(extra_args).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        (findings(&report), report["unchecked"].to_string())
    };
    let has = |found: &[String], text: &str| found.iter().any(|finding| finding.contains(text));

    let (found, unchecked) = run_doctor(&[]);
    assert!(has(&found, "directs RocketMQ 4 clients to 127.0.0.1:28611"), "{found:?}");
    assert!(unchecked.contains("--admin") && unchecked.contains("add --topic"), "{unchecked}");
    let (found, unchecked) = run_doctor(&["--topic", "t"]);
    assert!(has(&found, "directs clients to 127.0.0.1:1, which is unreachable"), "{found:?}");
    assert!(unchecked.contains("--admin") && !unchecked.contains("--topic"), "{unchecked}");
}

#[test]
fn single_node_counts_corrupt_segments() {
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
    eventually("the corrupt segment is counted", || {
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
    eventually("the repaired segment is counted", || {
        (node.counter("raftmq_log_repaired_segments_total") > 0).then_some(())
    });
}

#[test]
fn node_reports_the_loss_of_its_commit_log() {
    let mut cluster = Cluster::start(3);
    let victim = cluster.follower();
    cluster.nodes[victim].stop();
    std::fs::remove_dir_all(cluster.nodes[victim].dir.join("log")).unwrap();
    cluster.run(victim);
    eventually("the loss is logged", || {
        cluster.nodes[victim]
            .log()
            .contains("the log lacks applied entries: this node rejoins")
            .then_some(())
    });
    eventually("the node responds", || cluster.status_of(victim));
    let metrics = cluster.nodes[victim].http_get("/metrics");
    assert!(metrics.contains("\nraftmq_log_lost_total 1\n"), "{metrics}");
}

#[test]
fn why_not_writable_reports_a_missing_topic() {
    let cluster = Cluster::start(1);
    let diagnosis = cluster.ok("why not-writable nowhere");
    assert_eq!(diagnosis["next"], "raftmq topic create nowhere");
    let client = cluster.nodes[0].client();
    let diagnosis = cluster.ok(&format!("why not-writable t --endpoint {client}"));
    assert_eq!(diagnosis["next"], "raftmq topic describe t", "{diagnosis}");
}

#[test]
fn why_lag_reports_a_group_without_consumers() {
    let cluster = Cluster::start(1);
    cluster.ok("group create readers");
    cluster.send(0);
    client("message receive t --group readers", &cluster.nodes[0].client());
    cluster.send(0);
    let diagnosis = eventually("the consumer is no longer registered", || {
        let diagnosis = cluster.ok("why lag readers");
        (diagnosis["cause"] == "no consumer of readers is running: start one").then_some(diagnosis)
    });
    assert_eq!(diagnosis["next"], "raftmq group describe readers");
}

#[tokio::test(flavor = "multi_thread")]
async fn why_lag_identifies_the_slow_consumer() {
    let cluster = Cluster::start(1);
    cluster.ok("group create readers");
    cluster.send(0);
    let address = format!("http://{}", cluster.nodes[0].client());
    let channel = Channel::from_shared(address).unwrap().connect().await.unwrap();
    let mut broker = MessagingServiceClient::new(channel);
    send_heartbeats(&mut broker).await;
    let receive = v2::ReceiveMessageRequest {
        group: Some(resource("readers")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        batch_size: 32,
        auto_renew: true,
        ..Default::default()
    };
    let mut response =
        broker.receive_message(request_from("slow", receive)).await.unwrap().into_inner();
    while response.message().await.unwrap().is_some() {}

    // A very recent message does not count as lag yet, so poll until it does.
    let cause = loop {
        send_heartbeats(&mut broker).await;
        let diagnosis = cluster.ok("why lag readers");
        let cause = diagnosis["cause"].as_str().unwrap().to_owned();
        if cause != "readers is not behind" {
            break cause;
        }
    };
    assert!(cause.starts_with("one slow consumer, slow, has 1 of 1 messages"), "{cause}");
}

/// Runs `raftmq doctor` against the leader and returns its findings.
fn doctor_findings(cluster: &Cluster) -> Vec<String> {
    let endpoint = cluster.nodes[cluster.leader()].client();
    let output = cluster.cli(&format!("doctor --endpoint {endpoint}"));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let is_healthy = report["findings"].as_array().unwrap().is_empty();
    assert_eq!(output.status.code(), Some(i32::from(!is_healthy)), "{report}");
    findings(&report)
}

/// Returns the findings of a doctor report, ignoring disk space, because the test machine's disk
/// may be nearly full.
fn findings(report: &Value) -> Vec<String> {
    let findings = report["findings"].as_array().unwrap();
    let problems = findings.iter().map(|finding| finding["wrong"].as_str().unwrap().to_owned());
    problems.filter(|problem| !problem.contains("nearly full")).collect()
}

/// Sends a heartbeat for each of two push consumers.
async fn send_heartbeats(broker: &mut MessagingServiceClient<Channel>) {
    for client_id in ["slow", "quick"] {
        let heartbeat = v2::HeartbeatRequest {
            group: Some(resource("readers")),
            client_type: v2::ClientType::PushConsumer.into(),
        };
        broker.heartbeat(request_from(client_id, heartbeat)).await.unwrap();
    }
}

fn request_from<T>(client_id: &str, message: T) -> Request<T> {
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

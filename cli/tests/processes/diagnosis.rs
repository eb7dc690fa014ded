//! Checks that `raftmq doctor` and the metrics report faults injected into real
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

use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually};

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
    for line in ["doctor latency", "cluster status"] {
        let output = cluster.text_command(line).output().unwrap();
        assert_eq!(output.code(), 4, "{line}: {}", output.err());
        assert!(output.out().contains("has no leader"), "{line}: {}", output.out());
    }
}

#[test]
fn commands_name_the_node_that_a_secured_broker_group_waits_for() {
    let mut cluster = Cluster::new(2);
    let key = "a-long-enough-secret-key";
    cluster.options =
        vec!["--require-auth=true".to_owned(), format!("--bootstrap-user=admin:{key}")];
    cluster.run(0);
    let keys = |key: &str| {
        vec![("RAFTMQ_ACCESS_KEY", "admin".to_owned()), ("RAFTMQ_SECRET_KEY", key.to_owned())]
    };
    let awaited = cluster.nodes[1].peer();
    let names_it = |cluster: &Cluster, line: &str| {
        let output = cluster.cli(line);
        output.code() != 0 && (output.out() + &output.err()).contains(&awaited)
    };
    cluster.cli_env = keys(key);
    eventually("the node is named", || names_it(&cluster, "cluster status").then_some(()));
    for line in ["config show", "doctor", "doctor latency", "doctor lag g", "doctor send t"] {
        assert!(names_it(&cluster, line), "{line}");
    }
    cluster.cli_env = keys("a-wrong-secret-key");
    assert!(!names_it(&cluster, "cluster status"), "the reason requires the first user's key");
}

#[test]
fn doctor_reports_a_configured_node_that_waits_to_be_added() {
    let mut cluster = Cluster::start(2);
    cluster.remove_and_empty(1);
    eventually("the node is reported", || {
        let expected = "broker group broker-a has 1 voter, and node 2 waits to be added";
        doctor_findings(&cluster).iter().any(|finding| finding == expected).then_some(())
    });
    cluster.ok("cluster readmit-node 2");
    eventually("there are no findings", || doctor_findings(&cluster).is_empty().then_some(()));
}

#[test]
fn consumer_of_an_unknown_group_is_logged_and_reported_by_doctor() {
    let mut cluster = Cluster::new(1);
    cluster.options = vec!["--auto-create-groups=false".to_owned()];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    let endpoint = cluster.nodes[0].client();
    let mut receive = command(&["message", "receive", "t", "--group", "biling"]);
    assert_eq!(receive.args(["--endpoint", &endpoint]).output().unwrap().code(), 3);
    cluster.wait_for_problem(0, "their consumer group does not exist: biling");
    assert_eq!(doctor_findings(&cluster).len(), 1);
    eventually("the rejection is logged", || {
        cluster.nodes[0].log().contains("whose consumer group does not exist").then_some(())
    });
    cluster.ok("group create biling");
    eventually("there are no findings", || doctor_findings(&cluster).is_empty().then_some(()));
}

#[test]
fn why_lag_counts_a_consumer_of_the_json_api() {
    let cluster = Cluster::start(1);
    cluster.ok("group create readers");
    cluster.send(0);
    let received = cluster.nodes[0].http_request("POST /v1/groups/readers/topics/t/receive", "{}");
    assert!(received.contains("receipt_handle"), "{received}");
    let diagnosis = cluster.ok("doctor lag readers");
    assert!(diagnosis["evidence"].to_string().contains("1 of 1 known client is"), "{diagnosis}");
}

#[test]
fn node_with_a_mistyped_cluster_name_reports_both_names() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].stop();
    cluster.options = vec!["--cluster=DefaultClustr".to_owned()];
    cluster.run(0);
    assert_ne!(cluster.nodes[0].wait_for_exit(), Some(0));
    let log = cluster.nodes[0].log();
    let error = log.lines().find(|line| line.contains("holds the log of")).unwrap();
    assert!(error.contains("DefaultCluster") && error.contains("DefaultClustr"), "{error}");
}

#[test]
fn debug_bundle_covers_all_servers_names_missing_ones_and_has_no_secrets() {
    let mut name_server = Cluster::new(1);
    name_server.run_name_server(0);
    let mut cluster = Cluster::new(3);
    cluster.name_server = name_server.nodes[0].client();
    let key = "a-long-enough-secret-key";
    cluster.options =
        vec!["--require-auth=true".to_owned(), format!("--bootstrap-user=admin:{key}")];
    cluster.cli_env =
        vec![("RAFTMQ_ACCESS_KEY", "admin".to_owned()), ("RAFTMQ_SECRET_KEY", key.to_owned())];
    // A path that reads like a URL with credentials, which works without an object store.
    cluster.nodes[0].site.data_directory = cluster.dir.path().join(format!("s3://id:{key}@bucket"));
    (0..3).for_each(|node| cluster.run(node));
    cluster.wait_for_voters(&[1, 2, 3]);
    let bundle = |cluster: &Cluster, name: &str| {
        let path = cluster.dir.path().join(name);
        let file = path.display();
        let endpoint = &cluster.name_server;
        let output = cluster.cli(&format!("debug bundle --file {file} --endpoint {endpoint}"));
        let mut archive = String::new();
        let mut decoder = flate2::read::GzDecoder::new(std::fs::File::open(&path).unwrap());
        std::io::Read::read_to_string(&mut decoder, &mut archive).unwrap();
        (output, archive)
    };
    let (output, archive) = bundle(&cluster, "complete.tar.gz");
    assert_eq!(output.code(), 0, "{}", output.err());
    for part in ["status.json", "doctor.txt", "broker-a-3/settings.txt", "routes.json", "REDACTED"]
    {
        assert!(archive.contains(part), "{part}");
    }
    assert_eq!(archive.matches("\nraftmq_build_info{").count(), 3);
    assert!(!archive.contains("# failed to read") && !archive.contains(key));

    let piped = cluster.cli("debug bundle --file -");
    let mut unread = &piped.stdout[..];
    let archive = std::io::read_to_string(flate2::bufread::GzDecoder::new(&mut unread)).unwrap();
    assert!(archive.contains("status.json") && unread.is_empty(), "{}", piped.err());

    let victim = cluster.follower();
    cluster.nodes[victim].kill();
    let (output, archive) = bundle(&cluster, "partial.tar.gz");
    let missing = format!("node {} of broker group broker-a", cluster.nodes[victim].id);
    assert_eq!(output.code(), 4);
    assert!(output.err().contains(&missing) && archive.contains(&missing), "{}", output.err());
    assert_eq!(archive.matches("\nraftmq_build_info{").count(), 2);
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
    cluster.options = vec!["--segment-size=1B".to_owned(), "--scrub-interval=1ms".to_owned()];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    cluster.ok("topic create u");
    let segment = cluster.nodes[0].site.data_directory.join("log/00000000000000000000.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[70] ^= 1;
    std::fs::write(segment, bytes).unwrap();
    eventually("the corrupt segment is counted", || {
        (cluster.nodes[0].counter("raftmq_log_corrupt_segments_total") > 0).then_some(())
    });
}

#[test]
fn a_node_counts_the_segments_that_it_repairs() {
    let mut cluster = Cluster::new(3);
    // Each entry gets its own segment.
    cluster.options = vec!["--segment-size=1B".to_owned(), "--scrub-interval=500ms".to_owned()];
    (0..3).for_each(|node| cluster.run(node));
    cluster.wait_for_voters(&[1, 2, 3]);
    cluster.ok("topic create t");
    cluster.ok("topic create u");
    let node = &cluster.nodes[cluster.leader()];
    let segment = node.site.data_directory.join("log/00000000000000000000.log");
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
    std::fs::remove_dir_all(cluster.nodes[victim].site.data_directory.join("log")).unwrap();
    cluster.run(victim);
    eventually("the loss is logged", || {
        cluster.nodes[victim]
            .log()
            .contains("the log lacks applied entries: this node rejoins")
            .then_some(())
    });
    eventually("the node responds", || cluster.status_of(victim));
    assert_eq!(cluster.nodes[victim].counter("raftmq_log_lost_total"), 1);
}

#[test]
fn why_not_writable_reports_a_missing_topic() {
    let cluster = Cluster::start(1);
    let diagnosis = cluster.ok("doctor send nowhere");
    assert_eq!(diagnosis["next"], "raftmq topic create nowhere");
    let client = cluster.nodes[0].client();
    let diagnosis = cluster.ok(&format!("doctor send t --endpoint {client}"));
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
        let diagnosis = cluster.ok("doctor lag readers");
        (diagnosis["cause"] == "no consumer of readers is running: start one").then_some(diagnosis)
    });
    assert_eq!(diagnosis["next"], "raftmq group describe readers");
}

#[tokio::test(flavor = "multi_thread")]
async fn why_lag_identifies_the_slow_consumer() {
    let cluster = Cluster::start(1);
    cluster.ok("group create readers");
    // A single message in flight may be a long job.
    cluster.send(0);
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
        let diagnosis = cluster.ok("doctor lag readers");
        let cause = diagnosis["cause"].as_str().unwrap().to_owned();
        if cause != "readers is not behind" {
            break cause;
        }
    };
    assert!(cause.starts_with("one slow consumer, slow, has 2 of 2 messages "), "{cause}");
}

#[test]
fn doctor_reports_a_group_only_while_it_consumes_a_fifo_topic_concurrently() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.nodes[0].client();
    cluster.ok("topic create steps --type fifo");
    cluster.ok("group create readers");
    client("message send steps x --message-group k", &endpoint);
    client("message receive steps --group readers", &endpoint);
    for mode in ["true", "false", "auto"] {
        let updated = cluster.ok(&format!("group update readers --fifo {mode}"));
        assert_eq!(updated["settings"]["fifo"], mode == "true", "{updated}");
        eventually(mode, || {
            let findings = doctor_findings(&cluster);
            let is_reported =
                findings.iter().any(|problem| problem.contains("readers is concurrent"));
            (is_reported == (mode == "false")).then_some(())
        });
    }
}

/// Runs `raftmq doctor` against the leader and returns its findings.
fn doctor_findings(cluster: &Cluster) -> Vec<String> {
    let endpoint = cluster.nodes[cluster.leader()].client();
    let output = cluster.cli(&format!("doctor --endpoint {endpoint}"));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let is_healthy =
        report["problems"].as_array().unwrap().iter().all(|problem| problem["severity"] == "INFO");
    assert_eq!(output.status.code(), Some(i32::from(!is_healthy)), "{report}");
    findings(&report)
}

/// Returns the findings of a doctor report, ignoring disk space, because the test machine's disk
/// may be nearly full.
fn findings(report: &Value) -> Vec<String> {
    let findings = report["problems"].as_array().unwrap();
    let problems = findings.iter().map(|finding| finding["summary"].as_str().unwrap().to_owned());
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

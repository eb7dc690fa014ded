//! Default settings lose no message across a restore, and open no port to strangers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use raftmq_client::wire::{Connection, Identity, resource};
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::v2;

use crate::backup::{default_backup_dir, restore};
use crate::binary::remoting_request;
use crate::cluster::{Cluster, NodeExt, TEST_TIMEOUT, client, command, eventually};

/// Returns the error of a server that must refuse to start.
fn refusal(args: &[&str]) -> String {
    let output = command(args).output().unwrap();
    assert!(!output.status.success());
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn reachable_servers_do_not_start_without_access_control() {
    let directory = tempfile::tempdir().unwrap();
    let host = raftmq_test_cluster::launch::unique_host();
    for open in ["client", "admin", "http", "amqp"] {
        let mut args = vec![format!("--data-dir={}", directory.path().join(open).display())];
        for (port, name) in (8081..).zip(["client", "peer", "admin", "http", "amqp"]) {
            let address = if name == open { "0.0.0.0:0".into() } else { format!("{host}:{port}") };
            args.push(format!("--{name}-listen={address}"));
        }
        args.push(format!("--client-advertise={host}:8081"));
        let args: Vec<_> = ["broker"].into_iter().chain(args.iter().map(String::as_str)).collect();
        let error = refusal(&args);
        for text in [&format!("({open}_listen)"), "require_auth = true", "allow_anonymous = true"] {
            assert!(error.contains(text), "{error}");
        }
    }
    for plaintext in [&[][..], &["--allow-plaintext=clients"]] {
        let error = refusal(&[&["namesrv", "--listen=0.0.0.0:0"], plaintext].concat());
        assert!(error.contains("tls_ca"), "{error}");
    }
}

#[test]
fn remote_scraper_needs_the_token_to_see_names() {
    const TOKEN: &str = "0123456789abcdef0123456789abcdef";
    let mut cluster = Cluster::new(1);
    cluster.node_env = vec![("RAFTMQ_METRICS_TOKEN", TOKEN.to_owned())];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create payroll");
    cluster.ok("group create accountants");
    cluster.ok("subscription create accountants --topic payroll");
    client("message send payroll x", &cluster.nodes[0].client());
    cluster.ok("config set retention 1s --execute");
    cluster.ok("user create root --super");
    cluster.ok("config set require_auth true --execute");
    let scrape = |header: &str| {
        let mut stream = TcpStream::connect(cluster.nodes[0].http()).unwrap();
        write!(stream, "GET /metrics HTTP/1.0\r\nX-Forwarded-For: 192.0.2.7\r\n{header}\r\n")
            .unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).unwrap();
        page
    };
    eventually("the page has the names", || {
        let page = scrape(&format!("Authorization: Bearer {TOKEN}\r\n"));
        (page.contains("payroll") && page.contains(r#"subject="accountants""#)).then_some(())
    });
    let page = scrape("");
    assert!(page.contains(r#"kind="old_backlog""#), "{page}");
    assert!(!page.contains("payroll") && !page.contains("accountants"), "{page}");
    assert!(scrape("Authorization: Bearer wrong\r\n").starts_with("HTTP/1.0 401"));
}

/// Pulls as a consumer that keeps its offset in memory, until it has a response with messages.
fn pull_from(cluster: &Cluster, group: &str, mut offset: i64) -> Vec<String> {
    let connection = TcpStream::connect(cluster.nodes[0].client()).unwrap();
    let records = eventually("the consumer gets messages", || {
        let pull = Frame::request(codes::PULL_MESSAGE)
            .with("topic", "t")
            .with("consumerGroup", group)
            .with("queueId", 0)
            .with("queueOffset", offset)
            .with("maxMsgNums", 32)
            .with("sysFlag", 4)
            .with("subscription", "*");
        let response = remoting_request(&connection, &pull);
        offset = response.int_field("nextBeginOffset").unwrap_or(offset);
        Some(Record::decode_all(response.body).unwrap()).filter(|records| !records.is_empty())
    });
    records.iter().map(|record| String::from_utf8_lossy(&record.body).into_owned()).collect()
}

#[test]
fn consumer_whose_offset_is_beyond_the_restored_end_skips_nothing() {
    let send = |cluster: &Cluster, body: &str| {
        client(&format!("message send t {body}"), &cluster.nodes[0].client())
    };
    let mut cluster = Cluster::new(1);
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t --queues 1");
    cluster.ok("group create with-offsets");
    cluster.ok("group create without-offsets");
    cluster.ok("group create over-grpc");
    send(&cluster, "before");
    for group in ["with-offsets", "over-grpc"] {
        client(&format!("message receive t --group {group} --count 1"), &cluster.nodes[0].client());
    }
    let backup_dir = default_backup_dir(&cluster);
    cluster.ok(&format!("backup create {backup_dir}"));

    let restored = restore(&cluster, &backup_dir);
    restored.leader();
    let bodies = ["a", "b", "c"];
    for body in bodies {
        send(&restored, body);
    }
    // The consumers had read further in the lost log: to within the new messages, and beyond them.
    for (group, offset) in [("with-offsets", 3), ("without-offsets", 3), ("without-offsets", 9)] {
        assert_eq!(pull_from(&restored, group, offset), bodies, "{group} at {offset}");
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let endpoint = restored.nodes[0].client();
        let connection = Connection::new(&endpoint, Identity::generate(), TEST_TIMEOUT).unwrap();
        let queue = Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() });
        let commit = v2::UpdateOffsetRequest {
            group: Some(resource("over-grpc")),
            message_queue: queue.clone(),
            offset: 3,
        };
        connection.update_offset(commit).await.unwrap();
        for (offset, expected) in [(3, (0, Some(1))), (1, (3, Some(4))), (3, (1, Some(4)))] {
            let pull = v2::PullMessageRequest {
                group: Some(resource("over-grpc")),
                message_queue: queue.clone(),
                offset,
                batch_size: 32,
                ..Default::default()
            };
            let (messages, next_offset) = connection.pull(pull, Duration::ZERO).await.unwrap();
            assert_eq!((messages.len(), next_offset), expected, "at {offset}");
        }
    });
}

#[test]
fn restored_data_keeps_its_feature_level() {
    let cluster = Cluster::start(1);
    cluster.send(0);
    let backup_dir = default_backup_dir(&cluster);
    cluster.ok(&format!("backup create {backup_dir}"));
    let data = cluster.dir.path().join("restored").display().to_string();
    cluster.ok(&format!("backup restore {backup_dir} --data-dir {data}"));
    let mut pinned = Cluster::new(1);
    pinned.nodes[0].site.data_directory = data.into();
    pinned.options = vec![format!("--feature-level={}", raftmq_state::Rules::PREVIOUS.level)];
    pinned.run(0);
    assert_ne!(pinned.nodes[0].wait_for_exit(), Some(0));
}

#[test]
fn backlog_outlasts_the_retention_until_the_remedy_runs() {
    let mut cluster = Cluster::new(1);
    let options = ["--retention=1s", "--retention-check-interval=100ms", "--segment-size=1B"];
    cluster.options = options.map(str::to_owned).into();
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t --queues 1");
    cluster.ok("topic create unsubscribed --queues 1");
    cluster.ok("topic create filler");
    cluster.ok("group create stalled");
    cluster.ok("subscription create stalled --topic t");
    cluster.send(0);
    let endpoint = cluster.nodes[0].client();
    client(&format!("message send unsubscribed {}", "x".repeat(50_000)), &endpoint);
    let wait_for_expiry = |topic| {
        eventually("the message expires", || {
            client("message send filler x", &endpoint);
            crate::recover::messages(&cluster, topic).is_empty().then_some(())
        });
    };
    wait_for_expiry("unsubscribed");
    assert_eq!(crate::recover::messages(&cluster, "t").len(), 1);

    let remedy = eventually("the backlog is a problem", || {
        let status = cluster.status_of(0)?;
        let mut problems = status["problems"].as_array()?.iter();
        Some(problems.find(|problem| problem["kind"] == "OLD_BACKLOG")?["remedy"].to_string())
    });
    let command = remedy.split('`').nth(1).unwrap().strip_prefix("raftmq ").unwrap();
    cluster.ok(&format!("{command} --execute"));
    wait_for_expiry("t");
}

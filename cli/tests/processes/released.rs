//! Compatibility with released versions. This version must serve the data directory, the tiered
//! storage and the backup that the binary of each release has written. The exception is version
//! 0.2.0, whose data it must reject without changing it.
//!
//! `broker/state/tests/apply/released.rs` covers every command kind and its effect on the state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use raftmq_test_cluster::launch;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::amqp_client::{Client, Reader, grouped_message, message};
use crate::cluster::{Cluster, NodeExt, PORT, client, command, eventually};
use crate::json::stored_parts;
use crate::recover::messages;

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the directory that holds one archive per released version.
fn archive_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

fn tar(action: &str, archive: &Path, directory: &Path, extra_args: &[&str]) {
    let mut tar = Command::new("tar");
    tar.args([action, "--gzip", "--file"]).arg(archive).arg("--directory").arg(directory);
    assert!(tar.args(extra_args).status().unwrap().success(), "{tar:?}");
}

/// Returns a stopped single-node broker group whose messages never expire, however old they are.
fn stopped_node() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].site.data_directory = cluster.dir.path().join("data");
    let tier = format!("--tiered-storage-url={}", cluster.dir.path().join("tier").display());
    cluster.options = vec!["--retention=0".to_owned(), tier];
    cluster
}

/// Returns what the broker group has stored, as far as it does not depend on the current time.
fn contents(cluster: &Cluster) -> Value {
    let orders = messages(cluster, "orders");
    let found = |by: &str| {
        stored_parts(&cluster.ok(&format!("message find orders {by}"))["messages"][0]["message"])
    };
    json!({
        "by_id": found(&format!("--id {}", orders[0]["message_id"].as_str().unwrap())),
        "by_key": found("--key order-1"),
        "orders": orders,
        "prices": messages(cluster, "prices"),
        "jobs": messages(cluster, "jobs"),
        "settings": cluster.ok("export")["settings"],
        "lag": cluster.ok("group describe billing")["total"]["lag_count"],
        "topics": cluster.ok("topic list"),
        "groups": cluster.ok("group list"),
        "users": cluster.ok("user list"),
    })
}

/// Returns whether `actual` equals `expected`, apart from fields that later versions have added.
fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(name, field)| includes(&actual[name], field))
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len()
                && actual.iter().zip(expected).all(|(actual, expected)| includes(actual, expected))
        }
        _ => actual == expected,
    }
}

/// Extracts each released archive and one of this version, lets `prepare` change the files, and checks what a node then serves.
fn check_archives(prepare: impl Fn(&Path)) {
    let files = std::fs::read_dir(archive_dir()).into_iter().flatten();
    let mut archives: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    let current = tempfile::NamedTempFile::new().unwrap();
    write_archive(current.path());
    archives.push(current.path().to_owned());
    for archive in archives {
        let mut cluster = stopped_node();
        let root = cluster.dir.path().to_owned();
        tar("--extract", &archive, &root, &[]);
        let expected = std::fs::read(root.join("expected.json")).unwrap();
        let expected: Value = serde_json::from_slice(&expected).unwrap();
        prepare(&root);
        cluster.run(0);
        cluster.wait_for_voters(&[1]);
        let actual = contents(&cluster);
        let stored = &expected["contents"];
        assert!(includes(&actual, stored), "{archive:?}: {actual:#}\nexpected {stored:#}");
        let handle = expected["recall_handle"].as_str().unwrap();
        let endpoint = cluster.nodes[0].client();
        let mut recall = command(&["message", "recall", "orders", handle, "--endpoint", &endpoint]);
        // The route has the archived address until the leader has updated its membership record.
        eventually("the message is recalled", || {
            recall.output().unwrap().status.success().then_some(())
        });
        Runtime::new().unwrap().block_on(check_jms_queue(&endpoint));
    }
}

/// Fills a JMS queue, and creates its consumer group. Returns a connection that holds a claim.
async fn write_jms_state(endpoint: &str) -> Client {
    let mut client = Client::connect(endpoint, None).await.unwrap();
    client.send(Some("jobs"), &message("jobs", 2, b"first job")).await.unwrap();
    client.commit("jobs", &[grouped_message("batch", "committed job")]).await.unwrap();
    client.attach_reader("jobs", Reader::Consumer).await.unwrap();
    Client::connect_as(endpoint, "worker").await.unwrap()
}

/// Checks that an AMQP consumer receives the messages of [`write_jms_state`].
async fn check_jms_queue(endpoint: &str) {
    let mut client = Client::connect(endpoint, None).await.unwrap();
    client.attach_reader("jobs", Reader::Consumer).await.unwrap();
    for (credit, body) in [(1, "first job"), (2, "committed job")] {
        let received = tokio::time::timeout(RECEIVE_TIMEOUT, client.receive(credit)).await;
        let transfer = received.unwrap().unwrap();
        assert!(transfer.ends_with(body.as_bytes()), "{transfer:?}");
    }
}

#[test]
fn released_data_directory_and_tiered_storage_are_served() {
    check_archives(|_| ());
}

#[test]
fn released_snapshot_rebuilds_the_state_store() {
    check_archives(|root| std::fs::remove_dir_all(root.join("data/state")).unwrap());
}

#[test]
fn released_backup_is_restored() {
    check_archives(|root| {
        for directory in ["data", "tier"] {
            std::fs::remove_dir_all(root.join(directory)).unwrap();
        }
        std::fs::create_dir(root.join("tier")).unwrap();
        let mut restore = crate::cluster::command(&["backup", "restore", "backups"]);
        let restored = restore.arg("--data-dir=data").current_dir(root).output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
    });
}

/// Extracts the data directory, the tiered storage and the backup that version 0.2.0 wrote.
fn extract_unsupported_archive(root: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/unsupported/0.2.0.tar.gz");
    tar("--extract", &archive, root, &[]);
}

/// Returns the contents of all files below `directory`. A subdirectory has no contents.
fn read_tree(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut tree = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            tree.extend(read_tree(&path));
            tree.insert(path, Vec::new());
        } else {
            let contents = std::fs::read(&path).unwrap();
            tree.insert(path, contents);
        }
    }
    tree
}

#[test]
fn data_directory_of_version_0_2_0_is_rejected_and_left_unchanged() {
    let mut cluster = stopped_node();
    let root = cluster.dir.path().to_owned();
    extract_unsupported_archive(&root);
    let stored = || ["data", "tier"].map(|directory| read_tree(&root.join(directory)));
    let before = stored();
    cluster.run(0);
    let code = cluster.nodes[0].wait_for_exit();
    let log = cluster.nodes[0].log();
    assert!(code.is_some_and(|code| code != 0), "{code:?}: {log}");
    for part in
        ["log/meta has format version 3", "only format version 4", "Run the version that wrote it"]
    {
        assert!(log.contains(part), "{part} is not in {log}");
    }
    assert!(stored() == before, "the rejected data must not change");
}

#[test]
fn backup_of_version_0_2_0_is_rejected_and_left_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    extract_unsupported_archive(root);
    let before = read_tree(root);
    let mut restore = command(&["backup", "restore", "backups", "--data-dir=restored"]);
    let restored = restore.current_dir(root).output().unwrap();
    assert!(!restored.status.success(), "{restored:?}");
    let error = String::from_utf8_lossy(&restored.stderr);
    for part in ["has format 2", "only formats 3 to 4", "use the version that created the backup"] {
        assert!(error.contains(part), "{part} is not in {error}");
    }
    assert!(read_tree(root) == before, "a rejected restore must not change or create files");
}

/// The broker is the binary in `SERVER_BINARY` if that is set. With the binary of a release, the
/// archive also proves that builds with the system's RocksDB can read the bundled version's files.
#[test]
#[ignore = "archives the data of this version; see docs/internals/releasing.md"]
fn write_data_fixture_for_this_release() {
    std::fs::create_dir_all(archive_dir()).unwrap();
    let archive = archive_dir().join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz"));
    write_archive(&archive);
}

/// Archives the data of a node of this version.
fn write_archive(archive: &Path) {
    let mut cluster = stopped_node();
    let root = cluster.dir.path().to_owned();
    std::fs::create_dir(root.join("tier")).unwrap();
    let binary = std::env::var_os("SERVER_BINARY").unwrap_or(env!("CARGO_BIN_EXE_raftmq").into());
    let node = &mut cluster.nodes[0];
    let mut broker = Command::new(binary);
    broker.args(launch::broker_args(
        1,
        &node.site.data_directory,
        &node.host(),
        PORT,
        &[(1, node.peer())],
        "",
    ));
    broker.args(["--segment-size=4KiB", "--local-retention=0", "--retention-check-interval=200ms"]);
    broker.args(&cluster.options);
    node.spawn(broker);
    cluster.wait_for_voters(&[1]);
    for line in [
        "topic create orders --type mixed --queues 2",
        "topic create prices --type compacted --queues 1",
        "topic create jobs --type mixed --queues 1 --retention until-consumed",
        "config set transaction_check_max 17 --execute",
        "group create billing --max-attempts 5 --backoff 1s,5s",
        "user create root --super --secret-key fixture-secret-1",
        "user create shop --secret-key fixture-secret-2",
        "policy create shop --resources Topic:orders --actions Pub --source-ips 10.0.0.0/8",
    ] {
        cluster.ok(line);
    }
    let endpoint = cluster.nodes[0].client();
    let runtime = Runtime::new().unwrap();
    let claim_holder = runtime.block_on(write_jms_state(&endpoint));
    let send = |line: &str| client(&format!("message send {line}"), &endpoint).remove(0);
    send("orders first --tag new --key order-1 --property region=eu");
    send("orders ordered --message-group customer-1");
    send(&format!("orders {} --count 12", "0123456789".repeat(80)));
    eventually("the first segment is in tiered storage only", || {
        (!root.join("data/log/00000000000000000000.log").exists()).then_some(())
    });
    send("prices 10 --key apple");
    send("prices 12 --key apple");
    send("orders last");
    // The message is due in nine years, close to the maximum delay.
    let recall_handle = send("orders reminder --delay 80000h")["recall_handle"].clone();
    client("message receive orders --group billing --count 3", &endpoint);
    // A backup also makes the node write a snapshot.
    cluster.ok(&format!("backup create {}", root.join("backups").display()));
    drop(claim_holder);
    let expected = json!({ "contents": contents(&cluster), "recall_handle": recall_handle });
    std::fs::write(root.join("expected.json"), format!("{expected:#}")).unwrap();
    cluster.nodes[0].stop();

    // RocksDB's info log contains details of the local machine, and the ballast file has no data.
    let files = ["--exclude=LOG*", "--exclude=spare", "data", "tier", "backups", "expected.json"];
    tar("--create", archive, &root, &files);
}

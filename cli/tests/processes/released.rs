//! Compatibility with released versions. This version must serve the data directory, the tiered
//! storage and the backup that the binary of each release has written. It must reject the formats of
//! other versions without changing the data.
//!
//! `broker/state/tests/apply/released.rs` covers every command kind and its effect on the state.

mod interrupted;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use raftmq_state::Rules;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::amqp_client::{Client, Reader, grouped_message, message};
use crate::cluster::{BINARY, Cluster, NodeExt, client, command, command_of, eventually};
use crate::json::stored_parts;
use crate::recover::messages;

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The archive that every release since 0.3.0 has opened and written to.
const UPGRADED_ARCHIVE: &str = "0.3.0-to-0.5.0.tar.gz";

/// Returns the directory that holds the archives of the released versions.
fn archive_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

fn tar(action: &str, archive: &Path, directory: &Path, extra_args: &[&str]) {
    let mut tar = Command::new("tar");
    tar.args([action, "--gzip", "--file"]).arg(archive).arg("--directory").arg(directory);
    assert!(tar.args(extra_args).status().unwrap().success(), "{tar:?}");
}

/// Archives the `files` of `root`, unless the archive exists.
fn create_archive(archive: &Path, root: &Path, files: &[&str]) {
    assert!(!archive.exists(), "{archive:?} is released and must not change");
    // RocksDB's info log contains details of the local machine, and the ballast file has no data.
    tar("--create", archive, root, &[&["--exclude=LOG*", "--exclude=spare"], files].concat());
}

/// Returns the binary that writes new archives: `SERVER_BINARY` if that is set. With the binary of a
/// release, an archive also proves that builds with the system's RocksDB read the bundled version's files.
fn archived_binary() -> PathBuf {
    std::env::var_os("SERVER_BINARY").unwrap_or(BINARY.into()).into()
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

fn read_expected(root: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(root.join("expected.json")).unwrap()).unwrap()
}

/// Extracts each released archive and one of this version, lets `prepare` change the files, and checks what a node then serves.
fn check_archives(prepare: impl Fn(&Path)) {
    let files = std::fs::read_dir(archive_dir()).into_iter().flatten();
    let mut archives: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    let current = tempfile::tempdir().unwrap();
    archives.push(current.path().join("current.tar.gz"));
    write_archive(archives.last().unwrap());
    for archive in archives {
        let mut cluster = stopped_node();
        let root = cluster.dir.path().to_owned();
        tar("--extract", &archive, &root, &[]);
        let expected = read_expected(&root);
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
fn data_directory_of_another_format_is_rejected_and_left_unchanged() {
    let mut cluster = stopped_node();
    let root = cluster.dir.path().to_owned();
    tar("--extract", &archive_dir().join("0.3.0.tar.gz"), &root, &[]);
    // Version 0.2.0 wrote format 3 (`raft-store/FORMAT.md`).
    let meta = root.join("data/log/meta");
    let mut bytes = std::fs::read(&meta).unwrap();
    bytes[7] = 3;
    let (content, checksum) = bytes.split_last_chunk_mut().unwrap();
    *checksum = crc32c::crc32c(content).to_le_bytes();
    std::fs::write(meta, bytes).unwrap();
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

/// Returns the manifests of a backup location, with their paths.
fn manifests(location: &Path) -> impl Iterator<Item = (PathBuf, Value)> {
    let files = read_tree(location).into_iter();
    files
        .filter(|(path, _)| path.extension().is_some_and(|extension| extension == "json"))
        .map(|(path, bytes)| (path, serde_json::from_slice(&bytes).unwrap()))
}

#[test]
fn backup_of_another_format_is_rejected_and_left_unchanged() {
    let newest = Rules::CURRENT.backup_format;
    for format in [2, newest + 1] {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        tar("--extract", &archive_dir().join("0.3.0.tar.gz"), root, &[]);
        for (path, mut manifest) in manifests(&root.join("backups")) {
            manifest["format"] = format.into();
            std::fs::write(path, manifest.to_string()).unwrap();
        }
        let before = read_tree(root);
        let mut restore = command(&["backup", "restore", "backups", "--data-dir=restored"]);
        let restored = restore.current_dir(root).output().unwrap();
        assert!(!restored.status.success(), "{restored:?}");
        let error = String::from_utf8_lossy(&restored.stderr);
        for part in [
            &format!("has format {format}"),
            &format!("only formats 3 to {newest}"),
            "use the version that created the backup",
        ] {
            assert!(error.contains(part), "{part} is not in {error}");
        }
        assert!(read_tree(root) == before, "a rejected restore must not change or create files");
    }
}

#[test]
fn backup_has_the_format_of_the_previous_release_only_while_its_level_is_pinned() {
    for rules in [Rules::PREVIOUS, Rules::CURRENT] {
        let mut cluster = Cluster::new(1);
        cluster.options = vec![format!("--feature-level={}", rules.level)];
        cluster.run(0);
        cluster.wait_for_voters(&[1]);
        let backups = cluster.dir.path().join("backups");
        cluster.ok(&format!("backup create {}", backups.display()));
        let formats: Vec<_> =
            manifests(&backups).map(|(_, manifest)| manifest["format"].clone()).collect();
        assert_eq!(formats, [rules.backup_format]);
    }
}

#[test]
#[ignore = "archives the data of this version; see deploy/README.md"]
fn write_data_fixture_for_this_release() {
    let version = env!("CARGO_PKG_VERSION");
    write_archive(&archive_dir().join(format!("{version}.tar.gz")));
    write_upgraded_archive(&archive_dir().join(format!("0.3.0-to-{version}.tar.gz")));
}

/// Starts the node with small segments, which it offloads at once.
fn start_writing(cluster: &mut Cluster) {
    cluster.broker_binary = archived_binary();
    let options =
        ["--segment-size=4KiB", "--local-retention=0", "--retention-check-interval=200ms"];
    cluster.options.extend(options.map(str::to_owned));
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
}

/// Takes a backup, stops the node, and archives its data with the contents that it must serve.
fn finish_archive(cluster: &mut Cluster, archive: &Path, recall_handle: &Value) {
    let root = cluster.dir.path().to_owned();
    // A backup also makes the node write a snapshot.
    let arguments = ["backup", "create", "backups", "--admin", &cluster.nodes[0].admin()];
    let created =
        command_of(&cluster.broker_binary, &arguments).current_dir(&root).output().unwrap();
    assert!(created.status.success(), "{created:?}");
    let expected = json!({ "contents": contents(cluster), "recall_handle": recall_handle });
    std::fs::write(root.join("expected.json"), format!("{expected:#}")).unwrap();
    cluster.nodes[0].stop();
    create_archive(archive, &root, &["data", "tier", "backups", "expected.json"]);
}

/// Opens [`UPGRADED_ARCHIVE`], continues its log at a higher feature level, and archives the result.
fn write_upgraded_archive(archive: &Path) {
    let mut cluster = stopped_node();
    let root = cluster.dir.path().to_owned();
    tar("--extract", &archive_dir().join(UPGRADED_ARCHIVE), &root, &[]);
    start_writing(&mut cluster);
    let endpoint = cluster.nodes[0].client();
    eventually("the feature level has risen", || {
        let status = cluster.group_status(0);
        (status["feature_level"] == status["members"][0]["status"]["feature_level"]).then_some(())
    });
    for line in [
        "send orders upgraded --tag new --key order-2",
        &format!("send orders {} --count 12", "9876543210".repeat(80)),
        "send prices 14 --key apple",
        "send prices 20 --key pear",
        "receive orders --group billing --count 3",
    ] {
        client(&format!("message {line}"), &endpoint);
    }
    finish_archive(&mut cluster, archive, &read_expected(&root)["recall_handle"]);
}

/// Archives the data of a node of this version.
fn write_archive(archive: &Path) {
    let mut cluster = stopped_node();
    let root = cluster.dir.path().to_owned();
    std::fs::create_dir(root.join("tier")).unwrap();
    start_writing(&mut cluster);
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
    finish_archive(&mut cluster, archive, &recall_handle);
    drop(claim_holder);
}

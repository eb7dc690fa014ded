//! Tests of `raftmq migrate`, which copies data between clusters.

use std::io::{BufRead, Read};
use std::process::Output;
use std::sync::Arc;

use raftmq_client::remoting::{self, RemoteQueue};

use super::{Server, command_runners, raftmq, retry, start_dev, words};
use crate::cluster::{OutputExt, command};
use crate::json::peeked_bodies;

#[test]
fn topics_and_groups_created_during_a_migration_are_copied() {
    let dir = tempfile::tempdir().unwrap();
    let (_old, old) = start_dev(&dir.path().join("old"), &[]);
    let (_new, new) = start_dev(&dir.path().join("new"), &["--auto-create-groups=false"]);
    let [(old_admin, old_client), (new_admin, new_client)] = [old, new].map(command_runners);
    old_admin("topic create first").json();
    // This topic has different messages in the target, so it cannot be copied. It must not block
    // the other topics.
    for admin in [&old_admin, &new_admin] {
        admin("topic create taken --queues 1").json();
    }
    retry(|| new_client("message send taken x")).json();
    let [from, to] = [old, new].map(|port| format!("127.0.0.1:{port}"));
    let mut migrating = Server::start(&mut command(&["migrate", "--from", &from, "--to", &to]));
    migrating.wait_for("first:");

    old_admin("topic create second --queues 1").json();
    for body in ["one", "two"] {
        retry(|| old_client(&format!("message send second {body}"))).json();
    }
    old_client("message receive second --group readers --wait 10s").json();
    let mut reports = migrating.out.by_ref().lines().map_while(Result::ok).take(30);
    let is_copied = |line: String| line.starts_with("second: 2 copied, 0 left, offsets of 1 group");
    assert!(reports.any(is_copied), "the new topic was not copied");
    let described = new_admin("group describe readers").json();
    assert_eq!(described["total"]["lag_count"], 1, "{described}");
}

#[test]
fn migration_reports_queues_that_it_does_not_copy() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--auto-create-topics=false"];
    let (_from, from) = start_dev(&dir.path().join("from"), &options);
    let (_to, to) = start_dev(&dir.path().join("to"), &options);
    let (admin, client) = command_runners(from);
    let (new_admin, _) = command_runners(to);
    admin("topic create orders --queues 1").json();
    retry(|| client("message send orders x"));
    let [from, to] = [from, to].map(|port| format!("127.0.0.1:{port}"));
    let arguments = ["migrate", "--from", &from, "--to", &to, "orders"];
    let mut migration = Server::start(&mut command(&arguments));
    retry(|| new_admin("topic describe orders")).json();
    admin("topic update orders --queues 2").json();
    migration.wait_for("the topic now has 2 queues, but only 1 are copied");
}

#[test]
fn migration_reports_custom_delay_levels() {
    let dir = tempfile::tempdir().unwrap();
    let (_from, from) = start_dev(&dir.path().join("from"), &[]);
    let (_to, to) = start_dev(&dir.path().join("to"), &[]);
    let (admin, _) = command_runners(from);
    admin("config set delay_levels 1s,5m,6h").json();
    let from = format!("127.0.0.1:{from}");
    let to = format!("127.0.0.1:{to}");
    let migrated = raftmq(&["migrate", "--from", &from, "--to", &to, "--once"]);
    assert_eq!(migrated.code(), 0, "{}", migrated.err());
    let report = migrated.out();
    assert!(report.contains("messageDelayLevel differs"), "{report}");
    assert!(report.contains("raftmq config set delay_levels '1s 5m 6h'"), "{report}");
    assert_eq!(report.matches(" differs").count(), 1, "{report}");
}

/// Two clusters of `raftmq dev`.
struct Pair {
    _servers: [Server; 2],
    dir: tempfile::TempDir,
    old: u16,
    new: u16,
}

impl Pair {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (old_server, old) = start_dev(&dir.path().join("old"), &[]);
        let (new_server, new) = start_dev(&dir.path().join("new"), &[]);
        Self { _servers: [old_server, new_server], dir, old, new }
    }

    fn migrate_once(&self) -> Output {
        let [from, to] = [self.old, self.new].map(|port| format!("127.0.0.1:{port}"));
        raftmq(&["migrate", "--from", &from, "--to", &to, "--once"])
    }
}

#[test]
fn migration_is_complete_only_without_pending_messages() {
    let pair = Pair::start();
    let (admin, client) = command_runners(pair.old);
    admin("topic create timers --type delay --queues 1").json();
    let sent = retry(|| client("message send timers later --delay 1h")).json();
    let unfinished = pair.migrate_once();
    assert_eq!(unfinished.code(), 1, "{}", unfinished.out());
    assert!(unfinished.out().contains("unfinished; pending at the source: 1 delayed"));
    let handle = sent["recall_handle"].as_str().unwrap();
    client(&format!("message recall timers {handle}")).json();
    let complete = pair.migrate_once();
    assert_eq!(complete.code(), 0, "{}{}", complete.out(), complete.err());
    assert!(complete.out().contains("complete: the source owes no message"));
}

#[test]
fn definitions_are_copied_whole() {
    let pair = Pair::start();
    let [(old_admin, old_client), (new_admin, new_client)] =
        [pair.old, pair.new].map(command_runners);
    let file = pair.dir.path().join("definitions.toml");
    let definitions = r#"
        topics.prices = { type = "compacted", queues = 3 }
        topics.jobs = { type = "priority", retention = "until-consumed", max_size = "1GiB" }
        topics.events = { type = "normal,delay", retention = "9h", deduplicate_by = "id", max_send_rate = 500 }
        groups.tuned = { max_attempts = 3, backoff = "1s,1m", prefetch = 7, max_processing_time = "9m", start = "earliest" }
        groups.held = { paused = true, fifo = true, keep_locks = true, max_receive_rate = 9 }"#;
    std::fs::write(&file, definitions).unwrap();
    old_admin(&format!("apply --file {}", file.display())).json();
    for key in ["a", "b", "c", "d", "a"] {
        retry(|| old_client(&format!("message send prices x --key {key}")));
    }
    let migrated = pair.migrate_once();
    assert_eq!(migrated.code(), 0, "{}{}", migrated.out(), migrated.err());
    assert_eq!(new_admin("export").json(), old_admin("export").json());
    let received = new_client("message receive prices --group tuned --count 4 --wait 20s");
    assert_eq!(received.code(), 0, "{}", received.err());
}

#[tokio::test(flavor = "multi_thread")]
async fn new_group_skips_the_copied_history_of_a_queue_that_had_lost_messages() {
    let pair = Pair::start();
    let (admin, client) = command_runners(pair.old);
    for topic in ["old", "young"] {
        admin(&format!("topic create {topic} --queues 1")).json();
        retry(|| client(&format!("message send {topic} first")));
    }
    admin("topic purge old --execute").json();
    client("message send old second").json();
    assert_eq!(pair.migrate_once().code(), 0);
    command_runners(pair.new).0("group create late").json();
    let target = Arc::new(remoting::Cluster::new(format!("127.0.0.1:{}", pair.new)));
    // Without an offset, a consumer starts at the end.
    for (topic, expected) in [("old", None), ("young", Some(0))] {
        let queue = target.queues(topic).await.unwrap().unwrap().remove(0);
        let offset = RemoteQueue::new(&target, topic, queue).group_offset("late").await;
        assert_eq!(offset.unwrap(), expected, "{topic}");
    }
}

#[test]
fn converted_broker_conf_is_a_valid_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| command(&words(line)).current_dir(dir.path()).output().unwrap();
    let conf = "\u{feff}brokerName=shop\r\nfileReservedTime = 48\r\ndeleteWhen=04\r\nlistenPort=10911\r\n\
        brokerIP1=10.0.0.1\r\ntransactionCheckMax=5\r\nmessageDelayLevel=1s 1d\r\naclEnable=true";
    std::fs::write(dir.path().join("broker.conf"), conf).unwrap();
    let refused = run("broker --config broker.conf").err();
    assert!(refused.contains("raftmq migrate --broker-conf broker.conf"), "{refused}");
    let converted = run("migrate --broker-conf broker.conf").out();
    assert!(converted.contains("\n#   deleteWhen: old messages"), "{converted}");
    std::fs::write(dir.path().join("broker.toml"), converted + "tls = 'Off'").unwrap();
    let printed = run("broker --config broker.toml --print-config");
    assert!(printed.out().contains("\nretention = \"48h\""), "{}", printed.err());
}

#[test]
fn unknown_key_of_an_acl_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let convert = |yaml: &str| {
        std::fs::write(dir.path().join("acl.yml"), yaml).unwrap();
        command(&["migrate", "--acl", "acl.yml"]).current_dir(dir.path()).output().unwrap()
    };
    let rejected = convert("accounts: [{ accessKey: a, secretKey: b, TopicPerms: [t=DENY] }]");
    assert!(rejected.err().contains("unknown field `TopicPerms`"), "{}", rejected.err());
    let allowlist = convert("\u{feff}globalWhiteRemoteAddresses: [10.0.0.*]\ndataVersion: []");
    assert!(allowlist.out().contains("clients at 10.0.0.*"), "{}", allowlist.err());
}

#[test]
fn lines_are_sent_as_they_were_typed() {
    let dir = tempfile::tempdir().unwrap();
    let (_dev, port) = start_dev(&dir.path().join("dev"), &[]);
    let (admin, client) = command_runners(port);
    admin("topic create t --queues 1").json();
    retry(|| client("message send t first"));
    let utf16 = "\u{feff}一\r\n二\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [utf16, "\u{feff}a\rb\n".as_bytes().to_vec()] {
        let file = dir.path().join("lines");
        std::fs::write(&file, bytes).unwrap();
        let mut send =
            command(&words(&format!("message send t --lines --endpoint 127.0.0.1:{port}")));
        assert!(send.stdin(std::fs::File::open(file).unwrap()).output().unwrap().status.success());
    }
    let peeked = admin("message peek t").json();
    assert_eq!(peeked_bodies(&peeked), ["first", "一", "二", "a", "b"]);
}

#[test]
fn migration_needs_two_clusters() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, port) = start_dev(dir.path(), &[]);
    let name_server = format!("127.0.0.1:{port}");
    let rejected = raftmq(&["migrate", "--from", &name_server, "--to", &name_server]);
    assert_eq!(rejected.code(), 2, "{}", rejected.err());
    assert!(rejected.err().contains("lead to the same cluster"), "{}", rejected.err());
}

#[test]
fn removed_mirror_command_names_its_replacement() {
    let rejected = raftmq(&["mirror", "east:9876", "west:9876"]);
    assert_eq!(rejected.code(), 2);
    assert!(rejected.err().contains("docs/guides/standby.md"), "{}", rejected.err());
}

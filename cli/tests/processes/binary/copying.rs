//! Tests of `raftmq migrate`, which copies data between clusters.

use std::io::{BufRead, Read};

use super::{Server, command_runners, raftmq, retry, start_dev};
use crate::cluster::{OutputExt, command};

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

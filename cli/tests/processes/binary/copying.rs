//! Tests of `raftmq migrate` and `raftmq mirror`, which copy data between clusters.

use std::io::{BufRead, Read};
use std::process::Output;

use serde_json::Value;

use super::{Server, command_runners, raftmq, retry, start_dev};
use crate::cluster;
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

#[test]
fn a_mirror_resumes_in_a_queue_that_was_empty_when_it_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--auto-create-topics=false"];
    let (_east, east) = start_dev(&dir.path().join("east"), &options);
    let (_west, west) = start_dev(&dir.path().join("west"), &options);
    let [one, other] = [east, west].map(|port| format!("127.0.0.1:{port}"));
    let sites = [east, west].map(command_runners);
    let mirror = || Server::start(&mut command(&["mirror", &one, &other, "--interval=200ms"]));
    for (admin, _) in &sites {
        admin("topic create orders --queues 1").json();
    }
    let killed = mirror();
    // The mirror stores its progress as the offsets of its own consumer group. It has recorded the
    // pair of queues once that group appears on the topic in both clusters.
    for (admin, _) in &sites {
        let is_known = || admin("topic describe orders").out().contains("RAFTMQ_MIRROR_");
        cluster::eventually("the mirror has recorded the pair", || is_known().then_some(()));
    }
    drop(killed);

    for (_, client) in &sites {
        retry(|| client("message send orders x")).json();
    }
    let _mirror = mirror();
    for (admin, _) in &sites {
        let count =
            || admin("message peek orders --count 10").json()["messages"].as_array().map(Vec::len);
        cluster::eventually("both messages are mirrored", || (count() == Some(2)).then_some(()));
    }
}

#[test]
fn consumers_fail_over_to_the_other_cluster_after_a_mirror_crash() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--auto-create-topics=false"];
    let (mut first, one) = start_dev(&dir.path().join("one"), &options);
    let (_other, other) = start_dev(&dir.path().join("other"), &options);
    let addresses = [one, other].map(|port| format!("127.0.0.1:{port}"));
    let [(admin, client), (other_admin, other_client)] = [one, other].map(command_runners);
    let mirror = || {
        let [one, other] = &addresses;
        let topics = ["orders", "chat", "prices", "urgent", "grown"];
        let arguments = [&["mirror", one, other, "--interval=200ms"][..], &topics].concat();
        Server::start(&mut command(&arguments))
    };
    let numbers = |range: std::ops::RangeInclusive<u32>| {
        range.map(|number| number.to_string()).collect::<Vec<_>>()
    };
    let bodies = |printed: &str| {
        let documents = serde_json::Deserializer::from_str(printed).into_iter::<Value>();
        // A peek prints one response, and a receive prints each message with a text body.
        let bodies =
            documents.map(Result::unwrap).flat_map(|document| match document["body"].as_str() {
                Some(text) => vec![text.to_owned()],
                None => peeked_bodies(&document),
            });
        bodies.collect::<Vec<_>>()
    };
    let wait_until = |condition: &dyn Fn() -> bool| {
        cluster::eventually("the data is mirrored", || condition().then_some(()))
    };
    let peek = "message peek orders --count 100";
    let receive = "message receive orders --group readers --count";

    admin("topic create orders --queues 1").json();
    admin("topic create chat --type lite").json();
    admin("topic create prices --type compacted").json();
    admin("topic create urgent --type priority").json();
    admin("topic create grown --type mixed --queues 1").json();
    admin("topic update grown --queues 3").json();
    admin("group create readers").json();
    for number in 1..=6 {
        retry(|| client(&format!("message send orders {number}")));
    }
    assert_eq!(bodies(&client(&format!("{receive} 2")).out()), numbers(1..=2));
    let same = addresses[0].as_str();
    for onto_itself in
        [["mirror", same, same].as_slice(), &["migrate", "--from", same, "--to", same]]
    {
        let rejected = raftmq(onto_itself);
        assert_eq!(rejected.code(), 2, "{}", rejected.err());
        assert!(rejected.err().contains("lead to the same cluster"), "{}", rejected.err());
    }
    let broker = format!("127.0.0.1:{}", one + 100);
    let rejected = raftmq(&["mirror", &broker, &addresses[1]]);
    assert!(rejected.err().contains("is not a name server"), "{}", rejected.err());
    let mut killed = mirror();
    let warning = killed.wait_for("not copied: ");
    assert!(warning.contains("topics left out: chat, prices"), "{warning}");
    let lag = |described: Output| {
        let described: Value = serde_json::from_str(&described.out()).unwrap_or_default();
        described["total"]["lag_count"].as_u64()
    };
    wait_until(&|| bodies(&other_admin(peek).out()) == numbers(1..=6));
    wait_until(&|| lag(other_admin("group describe readers")) == Some(4));
    drop(killed);

    // The mirror copies offsets only to a cluster in which the group is idle. Restart the first
    // cluster, because the group would otherwise count as active there for up to two minutes.
    assert_eq!(first.terminate().code(), Some(0));
    let mut restart = command(&["dev", "--nodes", "1", "--port", &one.to_string()]);
    restart.arg("--data-dir").arg(dir.path().join("one")).args(options);
    let mut first = Server::start(&mut restart);
    first.wait_for("RaftMQ is ready");

    retry(|| client("message send orders 7")).json();
    let killed = mirror();
    wait_until(&|| bodies(&other_admin(peek).out()).len() >= 7);
    assert_eq!(bodies(&other_client(&format!("{receive} 5")).out()), numbers(3..=7));

    // Offsets and messages are also mirrored in the reverse direction, without replication loops.
    wait_until(&|| lag(admin("group describe readers")) == Some(0));
    other_client("message send orders 8").json();
    wait_until(&|| bodies(&admin(peek).out()).len() >= 8);
    client("message send orders 9").json();
    wait_until(&|| bodies(&other_admin(peek).out()).len() >= 9);
    for admin in [&admin, &other_admin] {
        assert_eq!(bodies(&admin(peek).out()), numbers(1..=9));
    }
    assert_eq!(bodies(&client(&format!("{receive} 2")).out()), numbers(8..=9));

    // The mirror stores its progress as the offsets of its own consumer group. Without that group,
    // it cannot tell which messages are copies. Once the topic is deleted in one cluster, the
    // mirror copies it there in full.
    assert_eq!(other_client("message send orders x --count 33").code(), 0);
    wait_until(&|| bodies(&admin(peek).out()).len() == 42);
    drop(killed);
    for admin in [&admin, &other_admin] {
        let groups = admin("group list").json();
        let mut names =
            groups["groups"].as_array().unwrap().iter().filter_map(|group| group["name"].as_str());
        let name = names.find(|name| name.starts_with("RAFTMQ_MIRROR_")).unwrap();
        assert_eq!(admin(&format!("group delete {name} --execute")).code(), 0);
    }
    let mut mirror = mirror();
    mirror.wait_for("the mirror has no record of which are copies");
    assert_eq!(other_admin("topic delete orders --execute").code(), 0);
    mirror.wait_for("orders: 42 copied, 0 left");
    assert_eq!(bodies(&other_admin(peek).out()).len(), 42);

    // Messages in newly added queues are copied too.
    for admin in [&admin, &other_admin] {
        admin("topic update orders --queues 3").json();
    }
    assert_eq!(client("message send orders x --count 12").code(), 0);
    wait_until(&|| bodies(&other_admin(peek).out()).len() == 54);
    assert!(other_admin("topic describe urgent").out().contains("PRIORITY"));
    for unsupported_topic in ["chat", "prices"] {
        assert_eq!(other_admin(&format!("topic describe {unsupported_topic}")).code(), 3);
    }

    // Message groups are mapped to queues by a topic's initial queue count. The mirror preserves
    // that count, so all of them go to queue 0 although the copy has three queues.
    assert_eq!(other_admin("topic describe grown").json()["queues"].as_array().unwrap().len(), 3);
    for group in 1..=6 {
        retry(|| other_client(&format!("message send grown {group} --message-group g{group}")));
    }
    assert_eq!(
        bodies(&other_admin("message peek grown --queue 0 --count 100").out()),
        numbers(1..=6)
    );
}

//! Tests that teams share a cluster within their limits, and manage only their own names.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::process::Output;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::cluster::{Cluster, NodeExt, OutputExt, command, eventually};
use crate::definitions::{apply, assert_prints, credentials, export, start_secured};

/// The secret key of every user but `admin`.
pub const KEY: &str = "a-long-secret-key";

const PLATFORM: &str = r#"
users.ann.secret_key_file = "key"
users.bob.secret_key_file = "key"
teams.bank.administrators = ["bob"]

[teams.shop]
administrators = ["ann"]
max_topics = 2
max_queues = 6
max_retention = "2d"
"#;

/// Starts a node with the teams `shop` of `ann` and `bank` of `bob`.
fn start() -> Cluster {
    let cluster = start_secured(1, &[]);
    fs::write(cluster.dir.path().join("key"), KEY).unwrap();
    assert_prints(&apply(&cluster, PLATFORM, ""), 0, "+ team shop\n");
    cluster
}

/// Runs a command with text output as `user`, in the directory of the cluster.
pub fn run_as(cluster: &Cluster, user: &str, line: &str) -> Output {
    let mut command = command(&line.split_whitespace().collect::<Vec<_>>());
    command.env("RAFTMQ_ENDPOINT", cluster.nodes[0].client()).current_dir(cluster.dir.path());
    command.envs(credentials(user, KEY)).output().unwrap()
}

#[track_caller]
fn assert_fails(output: &Output, part: &str) {
    assert!(
        !output.status.success() && output.err().contains(part),
        "{}{}",
        output.out(),
        output.err()
    );
}

#[test]
fn administrator_stays_within_the_limits_and_the_prefix() {
    let cluster = start();
    let ann = |line: &str| run_as(&cluster, "ann", line);
    assert_prints(&ann("topic create shop-orders --queues 4 --retention 2d"), 0, "");
    assert_fails(&ann("topic create shop-carts --queues 3"), "max_queues is 6");
    assert_fails(&ann("topic update shop-orders --retention 3d"), "max_retention is 48h");
    assert_prints(&ann("topic create shop-carts --queues 1"), 0, "");
    assert_fails(&ann("topic create shop-more --queues 1"), "max_topics is 2");
    for line in
        ["topic create bank-loot", "team update shop --max-topics 9", "team delete shop", "audit"]
    {
        assert_fails(&ann(line), "ann");
    }
    assert_prints(&run_as(&cluster, "bob", "topic create bank-accounts"), 0, "");
    for line in ["team list", "topic list", "user list", "export"] {
        assert!(!assert_prints(&ann(line), 0, "").contains("bank"), "{line}");
    }
    assert_prints(&ann("team list"), 0, "5 of 6");
    assert_prints(&apply(&cluster, &export(&cluster), ""), 0, "nothing changes");
}

#[test]
fn file_of_a_team_changes_only_that_team() {
    let cluster = start();
    assert_prints(&run_as(&cluster, "bob", "topic create bank-accounts"), 0, "");
    let apply_as_ann = |text: &str, options: &str| {
        fs::write(cluster.dir.path().join("shop.toml"), text).unwrap();
        run_as(&cluster, "ann", &format!("apply --file shop.toml {options}"))
    };
    let user = |name: &str, resource: &str| {
        format!(
            "topics.shop-orders.queues = 1\n[users.{name}]\nsecret_key_file = 'key'\n\
             policies = [{{ resource = '{resource}', actions = ['Pub'] }}]\n"
        )
    };
    assert_prints(
        &apply_as_ann(&user("shop-app", "Topic:shop-*"), "--prune --execute"),
        0,
        "+ user shop-app",
    );
    assert_prints(&run_as(&cluster, "shop-app", "message send shop-orders x"), 0, "");
    let exported = assert_prints(&run_as(&cluster, "ann", "export"), 0, "[users.shop-app]");
    assert_prints(&apply_as_ann(&exported, ""), 0, "nothing changes");

    let before = export(&cluster);
    for text in [
        user("shop-app", "Topic:*"),
        user("shop-app", "Topic:bank-accounts"),
        user("bank-app", "Topic:shop-*"),
        "users.shop-root = { super = true, secret_key_file = 'key' }".to_owned(),
        "teams.shop.administrators = ['ann']".to_owned(),
    ] {
        assert!(!apply_as_ann(&text, "--execute").status.success(), "{text}");
    }
    assert_eq!(export(&cluster), before);
    assert_prints(&apply(&cluster, PLATFORM, "--prune --execute"), 0, "nothing changes");
    assert!(before.contains("bank-accounts") && before.contains("max_topics = 2"), "{before}");
}

#[test]
fn sends_beyond_a_limit_fail_only_for_that_team() {
    let cluster = start();
    let body = "x".repeat(40_000);
    let send =
        |user: &str, topic: &str| run_as(&cluster, user, &format!("message send {topic} {body}"));
    cluster.ok("topic create shop-orders --queues 1");
    cluster.ok("topic create bank-accounts --queues 1");
    for (option, limit) in [
        ("--max-send-bytes-rate 100B", "max_send_bytes_rate of 100 bytes/s"),
        ("--max-send-bytes-rate 0 --max-stored-bytes 100KiB", "max_stored_bytes is 102400"),
    ] {
        cluster.ok(&format!("team update shop {option}"));
        let rejected =
            (0..5).map(|_| send("ann", "shop-orders")).find(|sent| !sent.status.success());
        assert_fails(&rejected.expect(limit), limit);
        assert_prints(&send("bob", "bank-accounts"), 0, "");
    }
    cluster.ok("team update shop --max-stored-bytes 1MiB");
    eventually("the team sends again", || {
        send("ann", "shop-orders").status.success().then_some(())
    });
}

#[test]
fn consumer_team_replays_a_topic_that_it_cannot_change() {
    let cluster = start();
    let bob = |line: &str| run_as(&cluster, "bob", line);
    cluster.ok("topic create shop-orders --queues 1");
    cluster.ok("policy create bob --resources Topic:shop-orders --actions Sub");
    assert_prints(&run_as(&cluster, "ann", "message send shop-orders first"), 0, "");
    assert_prints(&bob("group create bank-readers"), 0, "");
    let receive = "message receive shop-orders --group bank-readers";
    assert_prints(&bob(receive), 0, "first");
    assert_prints(
        &bob("group reset-offset bank-readers --topic shop-orders --to earliest --execute"),
        0,
        "",
    );
    assert_prints(&bob(receive), 0, "first");
    assert_fails(&bob("topic update shop-orders --retention 1s --execute"), "bob");
    assert_fails(&bob("message send shop-orders forged"), "bob");
}

#[test]
fn redrives_of_another_team_do_not_use_the_limit_of_the_producer() {
    let mut cluster = start();
    cluster.ok("topic create shop-orders --queues 1");
    cluster.ok("policy create bob --resources Topic:shop-orders --actions Sub");
    cluster.ok("group create bank-readers");
    assert_prints(
        &run_as(&cluster, "ann", &format!("message send shop-orders {}", "x".repeat(40_000))),
        0,
        "",
    );
    cluster.ok("team update shop --max-stored-bytes 60KiB");
    let receive = "message receive shop-orders --group bank-readers";
    for offset in 0..20 {
        let bob = |line: &str| run_as(&cluster, "bob", line);
        assert_prints(&bob(&format!("{receive} --no-ack")), 0, "xxx");
        let place = format!("--topic shop-orders --queue 0 --offset {offset} --execute");
        assert_prints(&bob(&format!("subscription dead-letter bank-readers {place}")), 0, "");
        assert_prints(&bob("dlq redrive bank-readers --execute"), 0, "");
    }
    cluster.nodes[0].kill();
    cluster.run(0);
    cluster.leader();
    let ann = |line: &str| run_as(&cluster, "ann", line);
    assert_prints(&ann("team list"), 0, "39.");
    assert_prints(&ann("message send shop-orders more"), 0, "");
    assert_prints(&run_as(&cluster, "bob", receive), 0, "xxx");
}

#[test]
fn session_lists_the_operations_that_its_user_may_make() {
    let cluster = start();
    cluster.ok(&format!("user create reader --secret-key {KEY}"));
    cluster.ok("policy create reader --resources Topic:shop-*,Group:shop-* --actions Sub,Get");
    let may = |user: &str, query: &str, operation: &str| {
        let keys = STANDARD.encode(format!("{user}:{KEY}"));
        let request =
            format!("GET /v1/session?{query} HTTP/1.0\r\nAuthorization: Basic {keys}\r\n\r\n");
        let mut stream = TcpStream::connect(cluster.nodes[0].http()).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        std::io::read_to_string(stream).unwrap().contains(&format!("\"{operation}\""))
    };
    assert!(may("ann", "", "CreateTopic") && !may("reader", "", "CreateTopic"));
    assert!(
        may("ann", "group=shop-g", "UpdateGroup") && !may("ann", "group=bank-g", "UpdateGroup")
    );
    assert!(
        may("reader", "topic=shop-t", "FindMessages") && !may("reader", "topic=shop-t", "Send")
    );
    assert!(!may("ann", "", "UpdateClusterSettings"));
}

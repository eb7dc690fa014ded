//! Tests of the rule for destructive operations: a preview first, and a change only after a
//! confirmation. Also tests the suggestions for misspelled names.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use raftmq_proto::names::shell_quote;
use serde_json::{Value, json};

use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually, spawn};
use crate::groups::BrokerGroups;

/// Sends an HTTP request to the first node, and returns the status code and the JSON body.
pub fn http(cluster: &Cluster, request: &str, body: &str) -> (u16, Value) {
    let response = cluster.nodes[0].http_request(request, body);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap())
}

/// Sends five messages to the topic `orders` in this broker group. `billing` consumes two of them.
fn fill(cluster: &Cluster) {
    for _ in 0..5 {
        assert_eq!(http(cluster, "POST /v1/topics/orders/messages", "x").0, 200);
    }
    for _ in 0..2 {
        let receive = "POST /v1/groups/billing/topics/orders/receive?count=1&wait_ms=20000";
        let received = http(cluster, receive, "").1;
        let handle = &received["messages"][0]["system_properties"]["receipt_handle"];
        let ack = json!({ "receipt_handles": [handle, "wrong"] }).to_string();
        let (status, body) = http(cluster, "POST /v1/groups/billing/topics/orders/ack", &ack);
        assert_eq!(status, 400, "{body}");
        let expected = "1 of 2 messages were acknowledged; receipt_handles[1] failed";
        assert!(body.to_string().contains(expected), "{body}");
    }
}

fn start() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.ok("topic create orders --queues 1 --type mixed");
    cluster.ok("group create billing");
    fill(&cluster);
    cluster
}

#[test]
fn purge_deletes_stored_and_in_flight_messages_and_keeps_the_topic() {
    let cluster = start();
    let endpoint = cluster.nodes[0].client();
    cluster.send(0);
    cluster.ok("topic update orders --partitions 2 --retention until-consumed --execute");
    client("message receive orders --group billing --no-ack", &endpoint);
    let impact =
        |name: &str| cluster.cli(&format!("topic purge {name}")).preview()["impact"].clone();
    assert_eq!(impact("orders")["message_count"], 5);
    assert_eq!(impact("orders")["consumers"][0]["unconsumed_count"], 3);
    assert_eq!(cluster.ok("topic purge orders --execute")["executed"], true);
    assert_eq!(impact("orders")["message_count"], 0);
    assert_eq!(impact("t")["message_count"], 1);
    assert_eq!(cluster.ok("group describe billing")["total"]["lag_count"], 0);
    fill(&cluster);
    assert_eq!(impact("orders")["consumers"][0]["unconsumed_count"], 3);

    cluster.ok("topic create prices --type compacted");
    assert!(cluster.cli("topic purge prices --execute").err().contains("is compacted"));
}

#[test]
fn nothing_is_lost_without_a_confirmation() {
    let cluster = start();
    client("message send orders later --delay 1h", &cluster.nodes[0].client());
    let billing = |offset_count| {
        json!([{
            "group": "billing", "topic": "orders", "unconsumed_count": 3, "offset_count": offset_count,
            "is_upper_bound": false
        }])
    };
    let deletion = cluster.cli("topic delete orders").preview();
    assert_eq!(
        (&deletion["impact"]["message_count"], &deletion["impact"]["delayed_count"]),
        (&json!(5), &json!(1))
    );
    assert_eq!(deletion["impact"]["consumers"], billing(1));
    assert_eq!(cluster.cli("group delete billing").preview()["impact"]["consumers"], billing(1));
    assert_eq!(
        cluster.cli("topic update orders --retention 1h").preview()["impact"]["message_count"],
        0
    );
    let expiry = cluster.cli("topic update orders --retention 1ms").preview();
    assert_eq!(
        (&expiry["impact"]["message_count"], &expiry["impact"]["consumers"]),
        (&json!(5), &billing(0))
    );
    for line in [
        "group reset-offset billing --topic orders --to latest",
        "dlq purge billing",
        "dlq redrive billing",
        "cluster remove-node 1",
    ] {
        assert_eq!(cluster.cli(line).preview()["executed"], false, "{line}");
    }
    for request in [
        "DELETE /v1/topics/orders",
        "PATCH /v1/topics/orders?settings.retention_ms=1",
        "DELETE /v1/groups/billing",
        "POST /v1/groups/billing/offsets?topic=orders&offset=5",
        "POST /v1/dead-letters/billing/purge",
        "POST /v1/dead-letters/billing/redrive",
        "DELETE /v1/cluster/nodes/1",
        "POST /v1/cluster/losses",
    ] {
        let (status, body) = http(&cluster, request, "");
        assert_eq!((status, &body["executed"]), (200, &json!(false)), "{request}: {body}");
        assert!(body["notice"].as_str().unwrap().contains("only a preview"), "{body}");
    }
    assert_eq!(cluster.cli("topic delete orders").preview(), deletion);

    // A longer retention loses nothing, so it needs no confirmation.
    cluster.ok("topic update orders --retention 1h --execute");
    assert_eq!(
        cluster.ok("topic update orders --retention 2h")["topic"]["settings"]["retention_ms"],
        7_200_000
    );
    for retention in ["7d", "0s", "until-consumed"] {
        cluster.ok(&format!("topic update orders --retention {retention}"));
        // The cluster's retention is shorter than these.
        assert_eq!(
            cluster.cli("topic update orders --retention default").preview()["impact"]["message_count"],
            0
        );
        cluster.ok("topic update orders --retention default --execute");
    }

    let deleted = http(&cluster, "DELETE /v1/topics/orders?execute=true", "").1;
    assert_eq!((&deleted["executed"], &deleted["notice"]), (&json!(true), &Value::Null));
    assert_eq!(cluster.cli("topic describe orders").code(), 3);
    let log = eventually("the deletion is audited", || {
        Some(cluster.nodes[0].log()).filter(|log| log.contains("delete_topic"))
    });
    let audited =
        ["delete_topic", "delete_group", "reset_offset"].map(|method| log.matches(method).count());
    assert_eq!(audited, [1, 0, 0], "{log}");
}

/// Runs a command on a terminal until it asks `question`. Returns the process and its output.
fn run_until_asked(cluster: &Cluster, line: &str, question: &str) -> (Child, String) {
    let binary = shell_quote(env!("CARGO_BIN_EXE_raftmq"));
    let admin = cluster.nodes[0].admin();
    let line = format!("{binary} {line} --admin {admin}");
    // `script` runs the command on a pseudo-terminal.
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    script.env_clear().envs(std::env::var("PATH").map(|path| ("PATH", path)));
    script.stdin(Stdio::piped());
    let mut child = spawn(script);
    let mut shown = Vec::new();
    while !shown.ends_with(format!("{question} [y/N] ").as_bytes()) {
        let mut byte = [0];
        let read = child.stdout.as_mut().unwrap().read_exact(&mut byte);
        assert!(read.is_ok(), "no question: {}", String::from_utf8_lossy(&shown));
        shown.extend(byte);
    }
    (child, String::from_utf8_lossy(&shown).into())
}

/// Types the answer, and returns the exit code.
fn reply(mut child: Child, answer: &str) -> i32 {
    let mut input = child.stdin.take().unwrap();
    input.write_all(answer.as_bytes()).unwrap();
    child.wait_with_output().unwrap().code()
}

#[test]
fn command_asks_on_a_terminal() {
    let cluster = start();
    for (answer, code, describe_code) in [("\n", 6, 0), ("no\n", 6, 0), ("y\n", 0, 3)] {
        let (child, shown) =
            run_until_asked(&cluster, "topic delete orders", "Delete topic orders?");
        assert!(shown.contains("would be deleted: 5"), "{shown}");
        assert_eq!(reply(child, answer), code, "{answer}");
        assert_eq!(cluster.cli("topic describe orders").code(), describe_code, "{answer}");
    }
}

#[test]
fn purge_deletes_only_the_dead_letters_of_its_preview() {
    let cluster = start();
    cluster.ok("group update billing --max-attempts 1");
    let dead_letter_next = |count: u64, total: u64| {
        let receive = "POST /v1/groups/billing/topics/orders/receive?count=1&wait_ms=20000";
        for _ in 0..count {
            assert_eq!(http(&cluster, &format!("{receive}&invisible_ms=10000"), "").0, 200);
        }
        eventually("the messages are dead letters", || {
            (cluster.ok("dlq list")["queues"][0]["count"] == total).then_some(())
        });
    };
    dead_letter_next(2, 2);
    let (status, body) =
        http(&cluster, "POST /v1/dead-letters/billing/purge?execute=true", r#"{"offsets":[]}"#);
    assert_eq!(status, 400, "{body}");
    // The gap at the end of the queue must not make room for a newer dead letter in the page.
    assert_eq!(cluster.ok("dlq purge billing --offset 1 --execute")["done_count"], 1);
    let (child, shown) = run_until_asked(&cluster, "dlq purge billing", "Delete them permanently?");
    assert!(shown.contains("1 dead letter of group billing would be removed"), "{shown}");
    dead_letter_next(1, 2);
    assert_eq!(reply(child, "y\n"), 0);
    let left = &cluster.ok("dlq peek billing")["messages"];
    assert_eq!(
        (&left[0]["system_properties"]["queue_offset"], &left[1]),
        (&json!(2), &Value::Null)
    );
    let id = left[0]["system_properties"]["message_id"].as_str().unwrap();
    assert_eq!(
        cluster.ok(&format!("message find %DLQ%billing --id {id}"))["messages"][0]["offset"],
        2
    );
    assert_eq!(cluster.cli("message find %DLQ%billing --id other").code(), 3);
}

#[test]
fn preview_sums_all_broker_groups_and_names_a_missing_one() {
    let mut groups = BrokerGroups::start();
    groups.run_b();
    groups.a.ok("topic create orders --queues 1 --broker-groups a,b");
    groups.a.ok("group create billing");
    fill(&groups.a);
    fill(&groups.b);
    let lines =
        ["topic delete orders", "topic update orders --retention 1ms", "group delete billing"];
    for line in lines {
        let preview = groups.a.cli(line).preview();
        assert_eq!(preview["impact"]["consumers"][0]["unconsumed_count"], 6, "{line}: {preview}");
    }
    // The deletion is not limited to the selected broker group, and so neither is its preview.
    assert_eq!(
        groups.a.cli("topic delete orders --broker-group b").preview()["impact"]["message_count"],
        10
    );
    assert_eq!(http(&groups.b, "DELETE /v1/topics/orders", "").1["impact"]["message_count"], 10);
    groups.b.nodes[0].kill();
    for line in lines.into_iter().chain(["group reset-offset billing --topic orders --to latest"]) {
        let preview = groups.a.cli(line).preview();
        assert_eq!(preview["missing_broker_groups"][0]["name"], "b", "{line}: {preview}");
    }
}

#[test]
fn redrive_survives_a_failover_and_duplicates_nothing() {
    const COUNT: u64 = 30;
    let mut cluster = Cluster::start(3);
    cluster.ok("topic create orders --queues 1");
    cluster.ok("group create billing --max-attempts 1");
    eventually("the first node has applied both changes", || {
        cluster.cli("group list --local").out().contains("billing").then_some(())
    });
    client(&format!("message send orders x --count {COUNT}"), &cluster.nodes[0].client());
    let receive = "message receive orders --group billing --no-ack --invisible-duration 10s";
    client(&format!("{receive} --count {COUNT}"), &cluster.nodes[0].client());
    let dead_letters =
        |cluster: &Cluster| cluster.ok("dlq list")["queues"][0]["count"].as_u64().unwrap_or(0);
    eventually("all messages are dead letters", || (dead_letters(&cluster) == COUNT).then_some(()));

    let leader = cluster.leader();
    let redrive = spawn(cluster.command("dlq redrive billing --rate 10/s --execute"));
    eventually("the redrive has begun", || (dead_letters(&cluster) < COUNT).then_some(()));
    // All nodes crash, so that no follower can hide the failover by holding the request.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    (0..3).filter(|node| *node != leader).for_each(|node| cluster.run(node));

    let output = redrive.wait_with_output().unwrap();
    assert_eq!(output.code(), 0, "{}", output.err());
    assert_eq!(dead_letters(&cluster), 0);
    assert_eq!(cluster.ok("topic describe orders")["queues"][0]["max_offset"], 2 * COUNT);
}

#[test]
fn suggestions_include_only_names_that_the_user_may_see() {
    let secret = "0123456789abcdef";
    let credentials = |user: &str| {
        vec![("RAFTMQ_ACCESS_KEY", user.to_owned()), ("RAFTMQ_SECRET_KEY", secret.to_owned())]
    };
    let mut cluster = Cluster::new(1);
    cluster.options =
        vec!["--require-auth=true".to_owned(), format!("--bootstrap-user=admin:{secret}")];
    cluster.cli_env = credentials("admin");
    cluster.run(0);
    eventually("the user exists", || {
        cluster.cli("topic create orders").status.success().then_some(())
    });
    cluster.ok("group create billing");
    let create =
        ["user", "create", "shop", "--secret-key", secret, "--admin", &cluster.nodes[0].admin()];
    let created = command(&create).envs(credentials("admin")).output().unwrap();
    assert_eq!(created.code(), 0, "{}", created.err());
    for (line, name) in [
        ("topic delete odrers --execute", "orders"),
        ("topic describe odrers", "orders"),
        ("group update biling --paused true", "billing"),
        ("group reset-offset biling --topic orders --to earliest", "billing"),
        ("dlq redrive biling", "billing"),
        ("user delete shpo", "shop"),
        ("policy list shpo", "shop"),
        ("topic list --broker-group borker-a", "broker-a"),
        ("cluster status --broker-group borker-a", "broker-a"),
    ] {
        let error = cluster.cli(line).err();
        assert!(error.contains(&format!("did you mean {name}?")), "{line}: {error}");
    }

    let policy = |actions| {
        cluster.cli(&format!("policy create shop --resources Topic:od* --actions {actions}")).err()
    };
    assert_eq!(policy("Pub"), "");
    assert!(policy("Get").contains("it had Pub, and now has only Get"));
    cluster.cli_env = credentials("shop");
    let hidden = cluster.cli("topic describe odrers");
    assert_eq!(hidden.code(), 3, "{}", hidden.err());
    assert!(!hidden.err().contains("orders"), "{}", hidden.err());
}

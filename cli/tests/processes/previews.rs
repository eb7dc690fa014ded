//! Tests that previews, counts and outcomes agree with what happens.

use std::io::{BufRead, BufReader};
use std::process::Command;

use serde_json::{Value, json};

use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually, spawn};
use crate::destructive::http;

fn call(cluster: &Cluster, request: &str, body: &Value) -> Value {
    let (status, response) = http(cluster, request, &body.to_string());
    assert_eq!(status, 200, "{request}: {response}");
    response
}

fn get(cluster: &Cluster, path: &str) -> Value {
    call(cluster, &format!("GET /v1/{path}"), &json!({}))
}

/// Sends `count` messages with a tag to the topic `orders`.
fn send(cluster: &Cluster, tag: &str, count: usize) {
    for _ in 0..count {
        call(cluster, &format!("POST /v1/topics/orders/messages?tag={tag}"), &json!(tag));
    }
}

fn receive(cluster: &Cluster, group: &str, options: &str) -> Vec<Value> {
    client(&format!("message receive orders --group {group} {options}"), &cluster.nodes[0].client())
}

fn start() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.ok("topic create orders --queues 1");
    cluster
}

fn dead_count(cluster: &Cluster, group: &str) -> u64 {
    let listed = cluster.ok("dlq list");
    let found = listed["queues"].as_array().unwrap().iter().find(|queue| queue["group"] == group);
    found.map_or(0, |queue| queue["count"].as_u64().unwrap())
}

/// Makes the next message of a consumer group a dead letter.
fn reject(cluster: &Cluster, group: &str) {
    let offset = &receive(cluster, group, "--no-ack")[0]["queue_offset"];
    let place = format!("--topic orders --queue 0 --offset {offset}");
    cluster.ok(&format!("subscription dead-letter {group} {place} --execute"));
}

/// Returns a cluster whose group `g` has 1,100 dead letters with the tag `old`, and then 100 with the tag `new`.
fn start_with_dead_letters() -> Cluster {
    let cluster = start();
    cluster.ok("group create g --max-attempts 1");
    send(&cluster, "old", 1100);
    send(&cluster, "new", 100);
    receive(&cluster, "g", "--count 1200 --no-ack --invisible-duration 10s");
    eventually("dead letters", || (dead_count(&cluster, "g") == 1200).then_some(()));
    cluster
}

#[test]
fn dead_letters_are_counted_exactly_before_and_after_a_purge() {
    let cluster = start_with_dead_letters();
    let filter = json!({ "filter": { "type": "TAG", "expression": "new" } });
    let preview = call(&cluster, "POST /v1/dead-letters/g/purge", &filter);
    assert_eq!(
        json!([preview["done_count"], preview["unscanned_count"], preview["end_offsets"]]),
        json!([100, 0, { "broker-a": 1200 }])
    );
    let page = call(&cluster, "POST /v1/dead-letters/g/purge?count=1000", &json!({}));
    assert_eq!(json!([page["done_count"], page["unscanned_count"]]), json!([1000, 200]));

    cluster.ok("dlq purge g --filter old --execute");
    assert_eq!(get(&cluster, "topics?internal=true")["topics"][0]["message_count"], 100);
    assert_eq!(cluster.ok("topic describe %DLQ%g")["queues"][0]["message_count"], 100);
    assert_eq!(cluster.cli("topic delete %DLQ%g").preview()["impact"]["message_count"], 100);
    assert_eq!(cluster.cli("group delete g").preview()["impact"]["kept_dead_letter_count"], 100);

    cluster.ok("topic delete orders --execute");
    let preview = cluster.cli("dlq redrive g").preview();
    assert_eq!(json!([preview["done_count"], preview["undeliverable_count"]]), json!([0, 100]));
}

#[test]
fn cancelled_purge_stops_at_once_and_reports_its_count() {
    let cluster = start_with_dead_letters();
    let purge = spawn(cluster.text_command("dlq purge g --rate 10/s --execute"));
    eventually("the first page", || (dead_count(&cluster, "g") < 1200).then_some(()));
    Command::new("kill").args(["-INT", &purge.id().to_string()]).status().unwrap();
    let output = purge.wait_with_output().unwrap();
    let removed = 1200 - dead_count(&cluster, "g");
    assert!(output.code() == 1 && removed < 1200, "{removed}: {}", output.err());
    assert!(output.err().contains(&format!(" {removed} dead letter")), "{}", output.err());
}

#[test]
fn deleted_dead_letters_are_restored_also_beside_newer_ones() {
    let mut cluster = start_with_dead_letters();
    let impact = &cluster.cli("topic delete %DLQ%g").preview()["impact"];
    assert_eq!(impact["restorable_ms"], 86_400_000);
    cluster.ok("topic delete %DLQ%g --execute");
    assert_eq!(cluster.ok("topic list --deleted")["topics"][0]["name"], "%DLQ%g");
    assert!(cluster.cli("topic undelete %DLQ%g --as other").err().contains("its own name"));
    cluster.ok("topic undelete %DLQ%g");
    assert_eq!(dead_count(&cluster, "g"), 1200);

    cluster.ok("topic delete %DLQ%g --execute");
    send(&cluster, "later", 1);
    reject(&cluster, "g");
    cluster.ok("topic undelete %DLQ%g");
    cluster.nodes[0].kill();
    cluster.run(0);
    cluster.leader();
    assert_eq!(cluster.ok("topic list --deleted")["topics"], json!([]));
    assert_eq!(cluster.ok("dlq redrive g --execute")["done_count"], 1201);
    assert_eq!(receive(&cluster, "g", "--count 1201").len(), 1201);
}

#[test]
fn reset_counts_exactly_or_marks_a_bound() {
    let cluster = start();
    for group in ["all", "some", "failing"] {
        cluster.ok(&format!("group create {group}"));
    }
    send(&cluster, "a", 5);
    send(&cluster, "b", 22);
    reject(&cluster, "failing");
    cluster.ok("dlq redrive failing --execute");
    send(&cluster, "a", 1);
    receive(&cluster, "all", "--count 28");
    receive(&cluster, "some", "--count 6 --filter a");
    let reset = |group| format!("group reset-offset {group} --topic orders --to earliest");
    let preview = cluster.cli(&reset("all")).preview();
    assert_eq!(json!([preview["replayed_count"], preview["is_upper_bound"]]), json!([28, false]));
    let shown = cluster.text_command(&reset("some")).output().unwrap();
    assert!((shown.out() + &shown.err()).contains("up to 28 messages replayed"), "{shown:?}");
}

#[test]
fn history_gives_each_group_its_own_outcome() {
    let cluster = start();
    for group in ["done", "kept", "redriven"] {
        cluster.ok(&format!("group create {group}"));
    }
    send(&cluster, "a", 1);
    receive(&cluster, "done", "");
    reject(&cluster, "kept");
    reject(&cluster, "redriven");
    cluster.ok("dlq redrive redriven --execute");
    send(&cluster, "a", 1);
    for group in ["done", "kept"] {
        receive(&cluster, group, "");
    }
    let history = get(&cluster, "topics/orders/messages/history?queue_id=0&offset=0");
    let current = history["current"].as_array().unwrap().iter();
    assert_eq!(
        json!(Vec::from_iter(current.map(|outcome| [&outcome["group"], &outcome["state"]]))),
        json!([["done", "ACKNOWLEDGED"], ["kept", "DEAD_LETTERED"], ["redriven", "NOT_REACHED"]])
    );
    let events = history["events"].as_array().unwrap();
    assert!(events.iter().all(|event| event["kind"] != "FILTERED"), "{history}");
    let dead_lettered = events.iter().find(|event| event["kind"] == "DEAD_LETTERED").unwrap();
    assert_eq!(dead_lettered["cause"], "REJECTED");
}

#[test]
fn disk_usage_names_every_group_that_keeps_the_messages() {
    let cluster = start();
    for group in ["a", "b", "c"] {
        cluster.ok(&format!("group create {group}"));
        cluster.ok(&format!("subscription create {group} --topic orders"));
    }
    send(&cluster, "x", 20);
    let shown = cluster.text_command("cluster disk").output().unwrap().out();
    assert!(shown.contains("let the consumer groups a, b, c catch up"), "{shown}");
}

#[test]
fn send_reports_a_duplicate_and_invalid_input_is_named() {
    let cluster = start();
    cluster.ok("topic update orders --deduplicate-by order");
    let send = || call(&cluster, "POST /v1/topics/orders/messages?properties.order=1", &json!(1));
    assert_eq!(json!([send()["is_duplicate"], send()["is_duplicate"]]), json!([false, true]));
    for (request, part) in [
        (
            "PATCH /v1/topics/orders?settings.send_rate_max=99999999999",
            r#"settings.send_rate_max: "99999999999" is not an integer from 0 to 4294967295"#,
        ),
        ("GET /v1/topics/orders/messages/find?scan.from_ms=9&scan.to_ms=5", "after the end time"),
        ("GET /v1/topics/orders/messages/find?key=k&since_ms=9&until_ms=5", "after the end time"),
    ] {
        let (status, body) = http(&cluster, request, "");
        assert!(
            status == 400 && body["error"]["message"].as_str().unwrap().contains(part),
            "{body}"
        );
    }
}

#[test]
fn following_consumer_waits_through_a_pause() {
    let cluster = start();
    cluster.ok("group create g");
    cluster.ok("group update g --paused true");
    let endpoint = cluster.nodes[0].client();
    let line = ["message", "receive", "orders", "-g", "g", "--follow", "--endpoint", &endpoint];
    let mut consumer = spawn(command(&line));
    let mut errors = BufReader::new(consumer.stderr.take().unwrap()).lines();
    assert!(errors.any(|line| line.unwrap().contains("is paused")));
    send(&cluster, "resumed", 1);
    cluster.ok("group update g --paused false");
    let mut printed = BufReader::new(consumer.stdout.take().unwrap()).lines();
    assert!(printed.any(|line| line.unwrap().contains("resumed")));
    consumer.kill().unwrap();
    consumer.wait().unwrap();
}

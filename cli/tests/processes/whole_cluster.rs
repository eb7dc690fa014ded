//! Tests that the CLI and the HTTP API cover all broker groups from any node, and name those that
//! are missing.

use serde_json::{Value, json};

use crate::cluster::{Cluster, OutputExt, client, eventually};
use crate::groups::BrokerGroups;

/// Sends an HTTP request such as `GET /v1/topics`, and returns the JSON body of the response.
fn http(cluster: &Cluster, request: &str, body: &str) -> Value {
    let response = cluster.nodes[0].http_request(request, body);
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

fn get(cluster: &Cluster, path: &str) -> Value {
    http(cluster, &format!("GET /v1/{path}"), "")
}

/// Returns the value of `field` in each item of `list`.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// Starts two broker groups, of which `a` has one message of the topic `t` and `b` has two. The
/// consumer group `g` has consumed none.
fn start() -> BrokerGroups {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.a.ok("topic create t --queues 1");
    broker_groups.a.ok("group create g");
    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &broker_groups;
    client("message send t x --key in-a", &a.nodes[0].client());
    client("message send t x --key in-b --count 2", &b.nodes[0].client());
    a.ok("group reset-offset g --topic t --to earliest --execute");
    broker_groups
}

#[test]
fn any_node_reports_and_changes_the_whole_cluster() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    b.ok("topic create ordered --type fifo");
    for node in [a, b] {
        assert_eq!(node.ok("group list")[0]["lag_count"], 3);
        assert_eq!(get(node, "groups")["groups"][0]["lag_count"], 3);
        assert_eq!(column(&get(node, "topics")["topics"], "message_count"), json!([0, 3]));
        assert_eq!(
            column(&get(node, "topics?order=COUNT&count=1")["topics"], "name"),
            json!(["t"])
        );
        let found = get(node, "topics/t/messages/find?key=in-b&count=9");
        assert_eq!(column(&found["messages"], "broker_group"), json!(["b", "b"]));
        assert_eq!(http(node, "DELETE /v1/topics/t", "")["impact"]["message_count"], 3);
        assert_eq!(get(node, "cluster")["other_broker_groups"].as_array().unwrap().len(), 1);
        eventually("the overview has the lag and the topics of both broker groups", || {
            let overview = get(node, "overview");
            (overview["lagging"][0]["lag_count"] == 3 && overview["topic_count"] == 2).then_some(())
        });
    }
    assert_eq!(get(a, "groups?broker_group=b")["groups"][0]["lag_count"], 2);
    let history = "topics/t/messages/history?queue_id=0&offset=0";
    assert_eq!(get(a, history)["error"]["code"], "INVALID_ARGUMENT");
    assert_eq!(get(a, &format!("{history}&broker_group=b"))["events"][0]["kind"], "STORED");
    http(
        a,
        "POST /v1/groups/g/offsets",
        r#"{"topic":"t","position":{"kind":"LAST"},"execute":true}"#,
    );
    assert_eq!(b.ok("group list")[0]["lag_count"], 0);
    assert_eq!(http(a, "DELETE /v1/topics/ordered?execute=true", "")["executed"], true);

    // Pages of delayed messages alternate between the broker groups.
    a.ok("topic create later --type delay");
    for (hours, node) in (1..).zip([a, b, b, a, b]) {
        client(&format!("message send later x --delay {hours}h"), &node.nodes[0].client());
    }
    let (mut listed, mut after) = (Vec::new(), String::new());
    while listed.is_empty() || !after.is_empty() {
        let page = get(a, &format!("delayed?count=2&after={after}"));
        listed.extend(page["messages"].as_array().unwrap().clone());
        page["next"].as_str().unwrap().clone_into(&mut after);
    }
    assert_eq!(column(&json!(listed), "broker_group"), json!(["a", "b", "b", "a", "b"]));
    let recall = json!({ "recall_handle": listed[1]["recall_handle"] }).to_string();
    let recalled = http(a, "POST /v1/topics/later/messages/recall?broker_group=b", &recall);
    assert_eq!(recalled["message_id"], listed[1]["message_id"], "{recalled}");
}

#[test]
fn dead_letters_of_all_broker_groups_are_listed_and_purged() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("group update g --max-attempts 1");
    for node in [a, b] {
        http(
            node,
            "POST /v1/groups/g/topics/t/receive?count=9&wait_ms=5000&invisible_ms=10000",
            "",
        );
    }
    eventually("all messages are dead letters", || {
        (a.ok("dlq list")[0]["count"] == 3).then_some(())
    });
    assert_eq!(column(&a.ok("dlq peek g"), "broker_group"), json!(["a", "b", "b"]));
    let page = http(a, "POST /v1/dead-letters/g/purge?count=1", "");
    assert_eq!((&page["done_count"], &page["next_offsets"]), (&json!(2), &json!({ "b": 1 })));
    let ambiguous = http(a, "POST /v1/dead-letters/g/purge?from_offset=1&execute=true", "");
    assert_eq!(ambiguous["error"]["code"], "INVALID_ARGUMENT");
    assert_eq!(a.ok("dlq purge g --execute")["done_count"], 3);
    assert_eq!(b.ok("dlq list"), json!([]));
}

#[test]
fn missing_broker_group_is_named_until_it_is_forgotten() {
    let BrokerGroups { a, b, name_servers } = &mut start();
    b.ok("topic create ordered --type fifo");
    assert_eq!(a.cli("cluster drain-broker-group b --forget").code(), 1, "it is running");
    name_servers.nodes[0].kill();
    eventually("broker group b is reached without a name server", || {
        // It may not have been remembered before the name server stopped.
        let is_covered = a.ok("group list")[0]["lag_count"] == 3;
        if !is_covered {
            name_servers.run_name_server(0);
            eventually("broker group b registers", || {
                (a.ok("group list")[0]["lag_count"] == 3).then_some(())
            });
            name_servers.nodes[0].kill();
        }
        is_covered.then_some(())
    });

    let assert_missing = |a: &Cluster, line: &str| {
        let output = a.cli(line);
        assert!(
            output.code() == 4 && output.err().contains("broker group b"),
            "{line}: {}",
            output.err()
        );
        output.out()
    };
    b.nodes[0].signal("STOP");
    assert!(assert_missing(a, "message find t --key in-a").contains("in-a"));
    b.nodes[0].kill();

    // Neither the name server nor the memory of a node has to survive.
    name_servers.run_name_server(0);
    a.nodes[0].stop();
    a.run(0);
    a.wait_for_voters(&[1]);
    for line in [
        "topic list",
        "topic describe ordered",
        "group describe g",
        "message find t --key in-b",
        "message peek t",
        "dlq list",
        "dlq purge g --execute",
        "transaction list",
        "cluster losses",
        "group reset-offset g --topic t --to latest --execute",
        "topic create u",
    ] {
        assert_missing(a, line);
    }
    for path in
        ["overview", "cluster", "topics", "groups/g", "delayed", "topics/t/messages/find?key=in-b"]
    {
        assert_eq!(column(&get(a, path)["missing_broker_groups"], "name"), json!(["b"]), "{path}");
    }
    assert_eq!(get(a, "topics/ordered")["error"]["code"], "UNAVAILABLE");
    assert_eq!(get(a, "cluster/broker-groups")["silent_broker_groups"], json!(["b"]));

    a.ok("cluster drain-broker-group b --forget");
    a.ok("topic create v");
    assert_eq!(a.cli("topic describe ordered").code(), 3);
}

//! Tests that the CLI and the HTTP API cover all broker groups from any node, and name those that
//! are missing.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use raftmq_test_cluster::process::Process;
use serde_json::{Value, json};

use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually};
use crate::groups::BrokerGroups;
use crate::json::listed_lag;

/// Sends an HTTP request such as `GET /v1/topics`, and returns the JSON body of the response.
fn http(cluster: &Cluster, request: &str, body: &str) -> Value {
    let response = cluster.nodes[0].http_request(request, body);
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

pub fn get(cluster: &Cluster, path: &str) -> Value {
    http(cluster, &format!("GET /v1/{path}"), "")
}

/// Runs a command with text output, and returns all that it prints as one line.
pub fn printed(cluster: &Cluster, line: &str) -> String {
    let mut command = command(&line.split(' ').collect::<Vec<_>>());
    let output = command.env("RAFTMQ_ADMIN", cluster.nodes[0].admin()).output().unwrap();
    format!("{} {}", output.out(), output.err()).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the value of `field` in each item of `list`.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// Starts two broker groups, of which `a` has one message of the topic `t` and `b` has two. The
/// consumer group `g` has consumed none.
fn start() -> BrokerGroups {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups.a.ok("topic create t --queues 1 --broker-groups a,b");
    broker_groups.a.ok("group create g");
    let BrokerGroups { a, b, .. } = &broker_groups;
    client("message send t x --key in-a", &a.nodes[0].client());
    client("message send t x --key in-b --count 2", &b.nodes[0].client());
    a.ok("group reset-offset g --topic t --to earliest --execute");
    broker_groups
}

#[test]
fn history_and_topic_count_include_what_only_another_broker_group_has() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("group create late");
    a.ok("group reset-offset late --topic t --to earliest --broker-group a --execute");
    eventually("the history in b has both consumer groups", || {
        let history = get(b, "topics/t/messages/history?queue_id=0&offset=0&broker_group=b");
        (column(&history["outcomes"], "group") == json!(["g", "late"])).then_some(())
    });
    a.ok("topic create in-a --broker-groups a");
    a.ok("topic create in-b --broker-groups b");
    let placement = column(&get(b, "topics")["topics"], "broker_groups");
    assert_eq!(placement, json!([["a"], ["b"], ["a", "b"]]));
    eventually("the overview counts each topic once", || {
        (get(b, "overview")["topic_count"] == 3).then_some(())
    });
}

#[test]
fn any_node_reports_and_changes_the_whole_cluster() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    b.ok("topic create ordered --type fifo --broker-groups b");
    for node in [a, b] {
        assert_eq!(listed_lag(&node.ok("group list"), "g"), 3);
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
    assert_eq!(a.ok("topic describe t"), get(a, "topics/t"), "both have the same JSON form");
    for line in ["topic list", "topic describe t", "group list"] {
        let output = a.cli(&format!("{line} --broker-group nowhere"));
        assert_eq!(output.code(), 3, "{line}: {}", output.err());
    }
    assert_eq!(get(a, "groups?broker_group=b")["groups"][0]["lag_count"], 2);
    let history = "topics/t/messages/history?queue_id=0&offset=0";
    assert_eq!(get(a, history)["error"]["code"], "INVALID_ARGUMENT");
    assert_eq!(get(a, &format!("{history}&broker_group=b"))["events"][0]["kind"], "STORED");
    http(
        a,
        "POST /v1/groups/g/offsets",
        r#"{"topic":"t","position":{"kind":"LATEST"},"execute":true}"#,
    );
    assert_eq!(listed_lag(&b.ok("group list"), "g"), 0);
    assert_eq!(http(a, "DELETE /v1/topics/ordered?execute=true", "")["executed"], true);

    // Pages of delayed messages alternate between the broker groups.
    a.ok("topic create later --type delay --broker-groups a,b");
    for (hours, node) in (1..).zip([a, b, b, a, b]) {
        client(&format!("message send later x --delay {hours}h"), &node.nodes[0].client());
    }
    let mut listed = Vec::new();
    let mut after = String::new();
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
fn doctor_names_the_broker_group_that_it_measures() {
    let BrokerGroups { a, .. } = &start();
    let scope = |line: &str| a.ok(line)["evidence"][0].as_str().unwrap().to_owned();
    assert!(scope("doctor latency").starts_with("measured in broker group "));
}

#[test]
fn reset_covers_a_broker_group_in_which_its_source_has_not_started() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("group create source");
    a.ok("group reset-offset source --topic t --to offset:1 --broker-group a --execute");
    a.ok("group reset-offset g --topic t --to latest --execute");
    eventually("b knows that the source consumes the topic", || {
        (b.ok("group describe source")["progress"].as_array()?.len() == 2).then_some(())
    });
    let offsets = || column(&a.ok("group describe g")["progress"], "commit_offset");
    // Offset 2 exists only in b. No broker group may apply it.
    let rejected = a.cli("group reset-offset g --topic t --to offset:2 --execute").err();
    assert!(rejected.contains("specific to a broker group"), "{rejected}");
    a.ok("group reset-offset g --topic t --to group:source --execute");
    assert_eq!(offsets(), json!([1, 0]));
    b.ok("topic create ordered --type fifo --broker-groups b");
    a.ok("group reset-offset g --topic ordered --to offset:0 --execute");
}

#[test]
fn dead_letters_of_all_broker_groups_are_listed_redriven_and_purged() {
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
        (a.ok("dlq list")["queues"][0]["count"] == 3).then_some(())
    });
    assert_eq!(a.ok("dlq peek g")["broker_groups"], json!(["a", "b", "b"]));
    let page = http(a, "POST /v1/dead-letters/g/purge?count=1", "");
    assert_eq!((&page["done_count"], &page["next_offsets"]), (&json!(2), &json!({ "b": 1 })));
    let ambiguous = http(a, "POST /v1/dead-letters/g/purge?from_offset=1&execute=true", "");
    assert_eq!(ambiguous["error"]["code"], "INVALID_ARGUMENT");
    assert_eq!(a.cli("dlq redrive g --offset 0 --execute").code(), 2);
    assert_eq!(a.cli("dlq purge g --offset a:0 --broker-group b --execute").code(), 2);
    assert_eq!(a.cli("dlq redrive g --offset a:0,b:1").code(), 6);
    assert_eq!(a.ok("dlq redrive g --offset a:0,b:1 --execute")["done_count"], 2);
    let left = a.ok("dlq peek g");
    assert_eq!(left["broker_groups"][0], "b");
    assert_eq!(left["messages"][0]["system_properties"]["queue_offset"], 0);
    assert_eq!(a.ok("dlq purge g --execute")["done_count"], 1);
    assert_eq!(b.ok("dlq list")["queues"], json!([]));
}

#[test]
fn search_and_tail_cover_all_broker_groups() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    for (number, node) in [&*a, b, b, a, b, a].into_iter().enumerate() {
        client(&format!("message send t order-{number} --tag new"), &node.nodes[0].client());
    }
    for (order, expected) in [("false", "ababba"), ("true", "abbaba")] {
        let mut listed = String::new();
        let mut cursor = String::new();
        loop {
            let scan = format!("scan.tags=new&scan.limit=2&scan.oldest_first={order}");
            let page =
                get(a, &format!("topics/t/messages/find?count=2&{scan}&scan.cursor={cursor}"));
            let messages = page["messages"].as_array().unwrap();
            listed.extend(messages.iter().map(|found| found["broker_group"].as_str().unwrap()));
            page["scan"]["cursor"].as_str().unwrap().clone_into(&mut cursor);
            if page["scan"]["remaining_count"] == 0 {
                break;
            }
        }
        assert_eq!(listed, expected);
    }
    assert_eq!(
        column(&a.ok("message find t --body order-4")["messages"], "broker_group"),
        json!(["b"])
    );
    let partial = printed(a, "message find t --body absent --scan-limit 1");
    assert!(
        partial.contains("stopped at the limit; to scan the other 7, add --cursor"),
        "{partial}"
    );

    let mut follow =
        command(&["message", "find", "t", "--follow", "--filter", "new", "--count", "1"]);
    follow.env("RAFTMQ_ADMIN", a.nodes[0].admin()).stdout(Stdio::piped());
    let mut follow = Process::spawn("follow", &mut follow).unwrap();
    let lines = BufReader::new(follow.take_stdout().unwrap()).lines().map(Result::unwrap);
    let mut bodies = lines.filter(|line| line.starts_with("  order-"));
    assert_eq!(bodies.next().unwrap(), "  order-5");
    client("message send t order-6 --tag new", &b.nodes[0].client());
    assert_eq!(bodies.next().unwrap(), "  order-6");
    b.nodes[0].kill();
    let partial = printed(a, "message find t --body order-5");
    assert!(
        partial.contains("order-5") && partial.contains("broker group b is missing"),
        "{partial}"
    );
    client("message send t order-7 --tag new", &a.nodes[0].client());
    assert_eq!(bodies.next().unwrap(), "  order-7");
}

#[test]
fn console_data_covers_all_broker_groups_and_their_outage() {
    let BrokerGroups { a, b, name_servers } = &mut start();
    let stats = get(a, "topics/t/stats");
    assert_eq!(column(&stats["groups"], "lag_count"), json!([3]));
    assert_eq!(
        json!([stats["retention_ms"], stats["retention_source"]]),
        json!([72 * 3_600_000, "UNTIL_CONSUMED"])
    );
    eventually("the lag history adds up both broker groups", || {
        (get(a, "groups/g/lag")["samples"].as_array()?.last()?["lag_count"] == 3).then_some(())
    });
    assert_eq!(column(&get(a, "clients")["nodes"], "node"), json!(["a-1", "b-1"]));
    let name_server = &get(a, "name-servers")["name_servers"][0];
    assert_eq!(name_server["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(column(&name_server["broker_groups"], "leader_id"), json!([1, 1]));

    // The leader of another broker group passes a request for a node on to that node.
    b.join(2);
    let settings = get(a, "cluster/nodes/2/settings?broker_group=b");
    let setting = |key: &str| {
        let mut all = settings["settings"].as_array().unwrap().iter();
        all.find(|setting| setting["key"] == key).cloned().unwrap_or_default()
    };
    assert_eq!(
        json!([setting("broker_group")["value"], setting("node_id")["value"]]),
        json!(["b", "2"])
    );
    let retention = setting("retention");
    assert_eq!(retention["default_value"], retention["value"]);
    assert_ne!(retention["description"], "");
    assert_eq!(
        json!([retention["is_changeable"], setting("log_level")["is_changeable"]]),
        json!([false, true])
    );
    assert_eq!(setting("bootstrap_user"), Value::Null);
    assert_eq!(get(a, "cluster/nodes/3/settings?broker_group=b")["error"]["code"], "NOT_FOUND");

    let wait_for = |states: [&str; 2], up_count: u64, node_count: u64| {
        eventually("the overview shows the state of all nodes", || {
            let overview = get(a, "overview");
            let is_expected = column(&overview["broker_groups"], "state") == json!(states)
                && overview["up_node_count"] == up_count
                && overview["node_count"] == node_count;
            is_expected.then_some(overview)
        })
    };
    eventually("the name server knows all nodes", || {
        get(a, "name-servers")["name_servers"][0]["nodes"].get(2).map(drop)
    });
    wait_for(["HEALTHY", "HEALTHY"], 3, 3);
    b.nodes[0].kill();
    b.nodes[1].kill();
    let overview = get(a, "overview");
    let problem = &overview["problems"][0];
    assert_eq!(
        json!([problem["severity"], problem["kind"], problem["subject"]]),
        json!(["CRITICAL", "BROKER_GROUP_DOWN", "b"])
    );
    assert_eq!(overview["broker_groups"][1]["nodes"][0]["name"], "b-1");
    name_servers.nodes[0].kill();
    eventually("both outages are problems", || {
        let kinds = column(&wait_for(["HEALTHY", "DOWN"], 1, 1)["problems"], "kind");
        (kinds == json!(["BROKER_GROUP_DOWN", "NO_ROUTES", "NAME_SERVER_UNAVAILABLE"]))
            .then_some(())
    });
    assert_eq!(column(&get(a, "traffic")["missing_broker_groups"], "name"), json!(["b"]));
}

#[test]
fn missing_broker_group_is_named_until_it_is_forgotten() {
    let BrokerGroups { a, b, name_servers } = &mut start();
    b.ok("topic create ordered --type fifo --broker-groups b");
    assert_eq!(a.cli("cluster drain-broker-group b --forget").code(), 1, "it is running");
    name_servers.nodes[0].kill();
    assert_eq!(listed_lag(&a.ok("group list"), "g"), 3, "b is reached without a name server");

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
    ] {
        assert_missing(a, line);
    }
    let created: Value = serde_json::from_str(&assert_missing(a, "topic create u")).unwrap();
    assert_eq!(column(&created["missing_broker_groups"], "name"), json!(["b"]), "{created}");
    let status = a.cli("cluster status").err();
    assert!(
        status.contains("b is missing: ") && !status.contains("missing: broker group b"),
        "{status}"
    );
    for path in
        ["overview", "cluster", "topics", "groups/g", "delayed", "topics/t/messages/find?key=in-b"]
    {
        assert_eq!(column(&get(a, path)["missing_broker_groups"], "name"), json!(["b"]), "{path}");
    }
    for line in ["cluster status", &format!("doctor --endpoint {}", a.name_server)] {
        let text = printed(a, line);
        for advice in ["backup restore LOCATION --broker-group b", "not start them with empty"] {
            assert!(text.contains(advice), "{line}: {text}");
        }
        assert!(!text.contains("check `raftmq cluster status`"), "{line}: {text}");
    }
    assert_eq!(get(a, "topics/ordered")["error"]["code"], "UNAVAILABLE");
    assert_eq!(get(a, "cluster/broker-groups")["unreachable_broker_groups"], json!(["b"]));

    a.ok("cluster drain-broker-group b --forget --execute");
    a.ok("topic create v");
    assert_eq!(a.cli("topic describe ordered").code(), 3);
}

#[test]
fn lag_and_previews_cover_a_broker_group_without_a_receive() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &broker_groups;
    for line in [
        "topic create t --queues 1 --broker-groups a,b",
        "group create g",
        "group create late --start latest",
    ] {
        a.ok(line);
    }
    client("message send t x", &a.nodes[0].client());
    // A receive would start the consumer groups in both broker groups.
    for group in ["g", "late"] {
        a.ok(&format!(
            "group reset-offset {group} --topic t --to latest --broker-group a --execute"
        ));
    }
    client("message send t x --count 3", &b.nodes[0].client());
    eventually("the lag includes broker group b", || {
        let listed = a.ok("group list");
        let has_both = column(&listed["groups"], "name") == json!(["g", "late"]);
        (has_both && listed["lags"] == json!([{ "group": "g", "lag_count": 3 }])).then_some(())
    });
    for node in [a, b] {
        assert_eq!(node.ok("group describe g")["total"]["lag_count"], 3);
        assert_eq!(column(&get(node, "groups")["groups"], "lag_count"), json!([3, 0]));
        let consumers = &http(node, "DELETE /v1/topics/t", "")["impact"]["consumers"];
        assert_eq!(column(consumers, "unconsumed_count"), json!([3, 0]), "{consumers}");
        let consumers = &http(node, "DELETE /v1/groups/g", "")["impact"]["consumers"];
        assert_eq!(column(consumers, "unconsumed_count"), json!([3]), "{consumers}");
    }
    let diagnosis = a.cli("doctor lag g").out();
    assert!(diagnosis.contains("cause") && !diagnosis.contains("not behind"), "{diagnosis}");
    assert_eq!(client("message receive t --group g --count 3", &b.nodes[0].client()).len(), 3);
    assert_eq!(listed_lag(&a.ok("group list"), "g"), 0);
}

#[test]
fn drain_over_http_requires_a_broker_group() {
    let BrokerGroups { a, b: _b, name_servers: _name_servers } = &start();
    let rejected = http(a, "POST /v1/cluster/drain", "{}");
    assert_eq!(rejected["error"]["code"], "INVALID_ARGUMENT", "{rejected}");
    let drained = http(a, "POST /v1/cluster/drain?broker_group=b", "{}");
    assert_eq!(column(&drained["plan"]["moves"], "source"), json!(["b"]), "{drained}");
    assert_eq!(drained["plan"]["executed"], false, "{drained}");
    assert_eq!(drained["is_empty"], false, "{drained}");
}

#[test]
fn overview_counts_the_dead_letters_of_the_last_hour_after_a_restart() {
    let mut cluster = Cluster::start(1);
    cluster.ok("topic create jobs --queues 1");
    cluster.ok("group create g --max-attempts 1");
    client("message send jobs x --count 3", &cluster.nodes[0].client());
    let receive = "message receive jobs --group g --count 3 --no-ack --invisible-duration 10s";
    client(receive, &cluster.nodes[0].client());
    let wait_for_count = |cluster: &Cluster, count: u64| {
        eventually(&format!("the overview counts {count} dead letters"), || {
            (get(cluster, "overview")["dead_letter_count"] == count).then_some(())
        });
    };
    wait_for_count(&cluster, 3);
    cluster.nodes[0].stop();
    cluster.run(0);
    cluster.leader();
    wait_for_count(&cluster, 3);
    cluster.ok("dlq purge g --execute");
    wait_for_count(&cluster, 0);
}

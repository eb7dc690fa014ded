//! Tests of the log and the metrics of brokers and name servers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use raftmq_diagnostics::metric_help;

use crate::cluster::{Cluster, Node, NodeExt, eventually};

/// Text that only Rust's `Debug` output or openraft's lines contain.
const DEBUG_MARKS: [&str; 7] = ["Some(", "=None", "Ok(", "Err(", " { ", "=[", "openraft"];

/// Starts three brokers one after another, and then their name server.
fn start() -> (Cluster, Cluster) {
    let mut brokers = Cluster::new(3);
    let mut name_server = Cluster::new(1);
    brokers.name_server = name_server.nodes[0].client();
    brokers.run(0);
    wait_for_line(&brokers.nodes[0], &["problem detected", &brokers.nodes[1].peer()]);
    (1..3).for_each(|node| brokers.run(node));
    name_server.run_name_server(0);
    let node = &name_server.nodes[0];
    wait_for_line(node, &["name server is ready", &node.client(), &node.http()]);
    for node in &brokers.nodes {
        let addresses = [node.client(), node.peer(), node.admin(), node.http()];
        for address in &addresses {
            wait_for_line(node, &["broker is listening", address]);
        }
        wait_for_line(node, &["broker is ready"]);
    }
    brokers.ok("topic create t");
    (brokers, name_server)
}

fn count_lines(node: &Node, texts: &[&str]) -> usize {
    node.log().lines().filter(|line| texts.iter().all(|text| line.contains(text))).count()
}

fn wait_for_line(node: &Node, texts: &[&str]) {
    let description = format!("{} logs {texts:?}", node.host());
    eventually(&description, || (count_lines(node, texts) > 0).then_some(()));
}

/// Asserts that the logs have no debug output, and no warning about anything but the limits of the
/// machine, an outage that a slow machine has prolonged, or log time that it has lost in an election.
fn assert_logs_are_clean(clusters: [&Cluster; 2], expected: &[&str]) {
    let is_excused = |line: &str| {
        ["open file limit", "duration_s=", "route expired", "step_ms="]
            .iter()
            .chain(expected)
            .any(|text| line.contains(text))
    };
    for log in clusters.iter().flat_map(|cluster| &cluster.nodes).map(Node::log) {
        for line in log.lines() {
            assert!(line.contains(" INFO ") || is_excused(line), "{line}\nin:\n{log}");
            assert!(!DEBUG_MARKS.iter().any(|mark| line.contains(mark)), "{line}");
        }
    }
}

#[test]
fn start_rolling_restart_and_stop_log_no_warning() {
    let (mut brokers, mut name_server) = start();
    for node in 0..3 {
        brokers.nodes[node].stop();
        brokers.run(node);
        eventually("the restarted node is ready", || {
            (count_lines(&brokers.nodes[node], &["broker is ready"]) == 2).then_some(())
        });
    }
    brokers.nodes.iter().for_each(|node| node.signal("TERM"));
    for node in &mut brokers.nodes {
        assert_eq!(node.wait_for_exit(), Some(0));
        assert_eq!(count_lines(node, &["broker has stopped"]), 2);
    }
    name_server.nodes[0].stop();
    wait_for_line(&brokers.nodes[0], &["audit", r#"asked={"name":"t","#]);
    // The last node to stop has lost its quorum.
    assert_logs_are_clean([&brokers, &name_server], &["no quorum responds"]);
}

#[test]
fn dead_and_hung_servers_are_named_once() {
    let (mut brokers, mut name_server) = start();
    let leader = brokers.leader();
    let [dead, hung] = [1, 2].map(|step| (leader + step) % 3);
    let [dead_name, hung_name] = [dead, hung].map(|node| {
        format!("node_id={} address={}", brokers.nodes[node].id, brokers.nodes[node].peer())
    });
    // A slow start may have logged outages already.
    for node in &brokers.nodes {
        eventually("all outages have ended", || {
            let began = count_lines(node, &["peer is unreachable"]);
            (began == count_lines(node, &["peer is reachable again"])).then_some(())
        });
        std::fs::write(&node.output, "").unwrap();
    }
    brokers.nodes[dead].kill();
    name_server.nodes[0].kill();
    brokers.send(leader);
    for observer in [leader, hung] {
        wait_for_line(&brokers.nodes[observer], &["peer is unreachable", &dead_name, "cause="]);
    }
    // Only the leader registers with name servers, and a stall can move leadership to `hung`.
    eventually("the leader names the name server", || {
        brokers.make_leader(brokers.nodes[leader].id);
        let texts = ["problem detected", &brokers.name_server];
        (count_lines(&brokers.nodes[leader], &texts) > 0).then_some(())
    });

    brokers.nodes[hung].signal("STOP");
    wait_for_line(&brokers.nodes[leader], &["peer is unreachable", &hung_name]);
    assert_eq!(count_lines(&brokers.nodes[leader], &["peer is unreachable", &dead_name]), 1);
    brokers.nodes[hung].signal("CONT");
    wait_for_line(&brokers.nodes[leader], &["peer is reachable again", &hung_name]);

    // The last node has no leader that could tell it about its peers.
    brokers.make_leader(brokers.nodes[leader].id);
    brokers.nodes[leader].kill();
    wait_for_line(&brokers.nodes[hung], &["no contact with a leader"]);
    wait_for_line(&brokers.nodes[hung], &["peer is unreachable", &brokers.nodes[leader].peer()]);
    brokers.run(dead);
    wait_for_line(&brokers.nodes[hung], &["contact with a leader again"]);
    wait_for_line(&brokers.nodes[hung], &["peer is reachable again", &dead_name]);
    assert_logs_are_clean([&brokers, &name_server], &["stepping down"]);
}

#[test]
fn dead_broker_group_is_in_the_log_and_the_metrics() {
    let mut name_server = Cluster::new(1);
    name_server.run_name_server(0);
    let [a, mut b] = ["broker-a", "broker-b"].map(|name| {
        let mut brokers = Cluster::new(1);
        brokers.name_server = name_server.nodes[0].client();
        brokers.options.push(format!("--broker-group={name}"));
        brokers.run(0);
        wait_for_line(&brokers.nodes[0], &["broker is ready"]);
        brokers
    });
    let sample = r#"kind="broker_group_down",severity="critical",subject="broker-b"} 1"#;
    a.ok("topic create t --broker-groups broker-a");
    eventually("broker-b has joined", || b.cli("topic describe t").status.success().then_some(()));
    b.nodes[0].kill();
    wait_for_line(&a.nodes[0], &["problem detected", "broker_group_down", "broker-b"]);
    assert!(a.nodes[0].http_get("/metrics").contains(sample));
    b.run(0);
    wait_for_line(&a.nodes[0], &["problem cleared", "broker_group_down", "broker-b"]);
    assert!(!a.nodes[0].http_get("/metrics").contains(sample));
    assert_eq!(count_lines(&a.nodes[0], &["problem detected", "broker_group_down"]), 1);
    assert_logs_are_clean([&a, &b], &[]);
}

#[test]
fn scraped_metrics_have_help_and_unambiguous_labels() {
    let (brokers, name_server) = start();
    let leader = &brokers.nodes[brokers.leader()];
    leader.http_request("POST /v1/topics/t/messages", "body");
    leader.http_request("POST /v1/topics/illegal!/messages", "body");
    leader.http_request("POST /v1/topics/t/messages?no_such_field=1", "body");
    leader.http_request("POST /v1/groups/g/topics/t/receive?no_such_field=1", "");
    let page = leader.http_get("/metrics");
    for (request, response) in [
        ("send_message", "ok"),
        ("send_message", "ILLEGAL_TOPIC"),
        ("send_message", "BAD_REQUEST"),
        ("receive_message", "BAD_REQUEST"),
    ] {
        let labels = format!(r#""http",request_code="{request}",response_code="{response}"}} 1"#);
        assert!(page.contains(&labels), "no {labels} in:\n{page}");
    }
    let node_labels = format!(
        r#"cluster="DefaultCluster",broker_group="broker-a",node="broker-a-{}""#,
        leader.id
    );
    assert!(page.contains(&format!("\nraftmq_raft_is_leader{{{node_labels}}} 1\n")), "{page}");

    for (node, node_labels) in [(leader, node_labels.as_str()), (&name_server.nodes[0], "")] {
        let page = eventually("the process metrics are sampled", || {
            Some(node.http_get("/metrics")).filter(|page| page.contains("process_threads"))
        });
        for name in ["resident_memory_bytes", "open_fds", "start_time_seconds"] {
            assert!(node.counter(&format!("process_{name}")) > 0, "{name}: {page}");
        }
        assert!(page.contains("\nprocess_cpu_seconds_total"), "{page}");
        assert_types_and_labels_are_documented(&page, node_labels);
        for line in page.lines() {
            if let Some((name, _)) =
                line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
            {
                assert!(page.contains(&format!("# HELP {name} ")), "{name} has no help text");
            }
            let is_ambiguous = line.starts_with("raftmq_") && line.contains(r#"node_id="broker"#);
            assert!(
                !is_ambiguous && !line.contains(",group=") && !line.contains("{group="),
                "{line}"
            );
        }
    }
}

/// Returns the type, the labels and the description of each metric on the reference page, by name.
fn documented_metrics() -> BTreeMap<String, [String; 3]> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let text = std::fs::read_to_string(path).unwrap();
    let metric = |line: &str| match line.split('|').map(str::trim).collect::<Vec<_>>()[..] {
        [_, name, kind @ ("counter" | "gauge" | "histogram"), labels, help, _] => {
            Some((name.replace('`', ""), [kind, labels, help].map(str::to_owned)))
        }
        _ => None,
    };
    text.lines().filter_map(metric).collect()
}

/// Asserts that every series of a `scrape` has the formatted `node_labels`, and the type and the
/// other labels on the reference page.
fn assert_types_and_labels_are_documented(scrape: &str, node_labels: &str) {
    let documented = documented_metrics();
    let mut expected = BTreeSet::new();
    let (_headers, body) = scrape.split_once("\r\n\r\n").unwrap();
    for line in body.lines() {
        if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
        {
            let row = documented.get(name);
            let [documented_kind, labels, _] = row.unwrap_or_else(|| panic!("no row for {name}"));
            assert_eq!(kind, documented_kind, "{name}");
            expected = labels.replace('`', "").split_terminator(", ").map(str::to_owned).collect();
            if name.starts_with("rocketmq_") {
                expected.extend(["node_type", "node_id"].map(str::to_owned));
            }
        } else if !line.is_empty() && !line.starts_with('#') {
            assert!(line.contains(node_labels), "{line}");
            let line = line.replacen(node_labels, "", 1);
            let before_values = line.split('"').filter_map(|part| part.strip_suffix('='));
            let labels = before_values.filter_map(|part| part.rsplit(['{', ',']).next());
            let labels = labels.filter(|label| *label != "le").map(str::to_owned);
            assert_eq!(labels.collect::<BTreeSet<_>>(), expected, "{line}");
        }
    }
}

#[test]
fn reference_page_describes_every_metric() {
    let mut documented = documented_metrics();
    for (name, help) in metric_help::ALL {
        let row = documented.remove(*name).filter(|[.., description]| description == help);
        let [kind, ..] = row.unwrap_or_else(|| {
            panic!("docs/reference/metrics.md needs a row for {name} with the text: {help}")
        });
        assert_eq!(kind == "counter", name.ends_with("_total"), "{name} is listed as a {kind}");
    }
    documented.retain(|name, _| !name.starts_with("process_"));
    assert!(documented.is_empty(), "these metrics do not exist: {:?}", documented.keys());
}

/// Returns the path and the code, without unit tests, of every source file of the `raftmq` binary.
fn sources() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let crates = [
        "broker",
        "cli",
        "client",
        "diagnostics",
        "env",
        "namesrv",
        "proto",
        "raft-store",
        "transport",
    ];
    let mut pending = Vec::from(crates.map(|name| root.join(name)));
    let mut sources = Vec::new();
    while let Some(path) = pending.pop() {
        let name = path.strip_prefix(root).unwrap().display().to_string();
        if path.is_dir() && !path.ends_with("tests") {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if name.ends_with(".rs") && !name.ends_with("_test.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            sources.push((name, text.split("\nmod tests {").next().unwrap().to_owned()));
        }
    }
    sources
}

/// Covers the metrics that appear only after a fault, by finding their names in the source code.
#[test]
fn every_metric_in_the_source_code_has_help() {
    let mut used = BTreeSet::new();
    for (path, code) in sources() {
        // The CLI reads histograms by the names of their series.
        if path == "diagnostics/src/metric_help.rs" || path.starts_with("cli/src/bench") {
            continue;
        }
        let is_name = |text: &&str| {
            (text.starts_with("raftmq_") || text.starts_with("rocketmq_"))
                && !text.ends_with('_')
                && text.chars().all(|c| c.is_ascii_lowercase() || c == '_')
        };
        used.extend(code.split('"').filter(is_name).map(str::to_owned));
    }
    let described = metric_help::ALL.iter().map(|(name, _)| (*name).to_owned()).collect();
    let different: Vec<_> = used.symmetric_difference(&described).collect();
    assert!(different.is_empty(), "not both used and in `metric_help::ALL`: {different:?}");
}

/// Covers the lines that appear only after a fault.
#[test]
fn no_log_call_at_the_default_level_uses_debug_formatting() {
    let mut checked = 0;
    for (path, code) in sources() {
        for level in ["info!(", "warn!(", "error!("] {
            for (start, _) in code.match_indices(level) {
                let mut depth = 0;
                let length = code[start..].find(|c| {
                    depth += i32::from(c == '(') - i32::from(c == ')');
                    c == ')' && depth == 0
                });
                let call: String = code[start..][..length.unwrap()].split_whitespace().collect();
                let marks = ["(?", ",?", "=?", "?}", "field::debug"];
                assert!(!marks.iter().any(|mark| call.contains(mark)), "{path}: {call}");
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "only {checked} log calls were found");
}

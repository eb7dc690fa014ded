//! Causes problems in real processes, and checks that the status, `raftmq doctor`, the console and the
//! alerts of a real Prometheus server all show them, and that they clear afterwards.

mod clients;
mod network;
mod storage;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::{eventually_blocking, launch};
use serde_json::{Value, json};

use crate::catalog::admit;
use crate::cluster::{Cluster, NodeExt, TEST_TIMEOUT, client, command, eventually};
use crate::groups::BrokerGroups;
use crate::recover::corrupt;
use crate::routing::forward;

const DAY_S: i64 = 86_400;
/// The timeout for the views to change. Some problems stay for two minutes after their last cause.
const VIEW_TIMEOUT: Duration = TEST_TIMEOUT.saturating_add(Duration::from_secs(120));

/// The kinds of problem that no test here causes, each with the reason.
const UNTESTED_KINDS: [(&str, &str); 4] = [
    ("address_unusable", "only `raftmq doctor` shows it, because it needs a probe from a client"),
    ("shared_name_server", "only `raftmq doctor` shows it, because it concerns two clusters"),
    ("standby_behind", "it needs a link that is slow for 30 s, but does not break"),
    ("versions_differ", "it needs two versions, which only the `upgrade` job has"),
];

/// A Prometheus server with the project's alerts.
struct Prometheus {
    address: String,
    _process: Process,
    _directory: tempfile::TempDir,
}

impl Prometheus {
    /// Scrapes all servers of `clusters` every two seconds.
    fn start(clusters: &[&Cluster]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let nodes = clusters.iter().flat_map(|cluster| &cluster.nodes);
        let targets: Vec<_> = nodes.map(|node| node.http()).collect();
        let config = json!({
            "global": { "scrape_interval": "2s", "evaluation_interval": "1s" },
            "rule_files": [Path::new(env!("CARGO_MANIFEST_DIR")).join("../grafana/alerts.yml")],
            "scrape_configs": [{ "job_name": "raftmq", "static_configs": [{ "targets": targets }] }],
        });
        fs::write(directory.path().join("prometheus.yml"), config.to_string()).unwrap();
        let address = format!("{}:9090", launch::unique_host());
        let mut prometheus = Command::new("prometheus");
        prometheus.current_dir(directory.path());
        prometheus.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        prometheus.arg(format!("--web.listen-address={address}"));
        let process = Process::start("prometheus", directory.path(), prometheus).unwrap();
        let server = Self { address, _process: process, _directory: directory };
        eventually("Prometheus scrapes a broker", || server.query("raftmq_ready")?.pop());
        server
    }

    /// Returns the labels of each series that `expression` selects, or `None` if the request fails.
    fn query(&self, expression: &str) -> Option<Vec<Value>> {
        let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let mut stream = TcpStream::connect(&self.address).ok()?;
        write!(stream, "GET /api/v1/query?query={encoded} HTTP/1.0\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let series = body(&response)["data"]["result"].as_array()?.clone();
        Some(series.into_iter().map(|series| series["metric"].clone()).collect())
    }

    /// Waits until the four views of the cluster of `via` agree, and contain all `expected` problems. If
    /// none is expected, they must be empty. A pending alert counts as raised.
    fn expect(&self, via: &Cluster, expected: &[&str]) {
        let check = || {
            let alerts =
                titles(&self.query(r#"ALERTS{kind!=""}"#).ok_or("Prometheus is down")?.into());
            let is_complete = expected.iter().all(|problem| alerts.contains(*problem));
            if !is_complete || expected.is_empty() && !alerts.is_empty() {
                return Err(format!("the alerts are {alerts:?}"));
            }
            let node = via.nodes.iter().find(|node| node.is_up()).unwrap();
            let printed = |line: &str| {
                serde_json::from_slice::<Value>(&via.cli(line).stdout).unwrap_or_default()
            };
            let mut doctor =
                titles(&printed(&format!("doctor --endpoint {}", node.client()))["problems"]);
            // Only a comparison with the client's clock reveals that all clocks are wrong.
            doctor.retain(|problem| alerts.contains(problem) || !problem.contains("clock_skew"));
            let status = titles(&printed("cluster status")["problems"]);
            let console = titles(&body(&node.http_get("/v1/overview"))["problems"]);
            if [&status, &doctor, &console].iter().all(|view| **view == alerts) {
                return Ok(());
            }
            Err(format!(
                "alerts {alerts:?}, status {status:?}, doctor {doctor:?}, console {console:?}"
            ))
        };
        eventually_blocking(&format!("the problems {expected:?}"), VIEW_TIMEOUT, check).unwrap();
    }
}

fn body(response: &str) -> Value {
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    serde_json::from_str(body).unwrap_or_default()
}

/// Returns `severity kind subject` for each problem or set of labels in a JSON array.
fn titles(problems: &Value) -> BTreeSet<String> {
    let title = |problem: &Value| {
        let fields = ["severity", "kind", "subject"].map(|key| problem[key].as_str().unwrap());
        fields.join(" ").to_lowercase()
    };
    problems
        .as_array()
        .map_or_else(|| ["no response".to_owned()].into(), |all| all.iter().map(title).collect())
}

/// Repeats `load` every second while `check` runs.
fn during(load: impl Fn() + Send, check: impl FnOnce()) {
    let (running, stopped) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                load();
            }
        });
        let _running = running;
        check();
    });
}

/// Runs a client command whose failure is expected.
fn try_client(line: &str, endpoint: &str) {
    command(&line.split_whitespace().collect::<Vec<_>>())
        .args(["--endpoint", endpoint])
        .output()
        .unwrap();
}

/// Restarts one node with `options`, and waits until it is ready.
fn restart(cluster: &mut Cluster, node: usize, options: &[&str]) {
    let common = cluster.options.clone();
    cluster.options.extend(options.iter().map(|option| (*option).to_owned()));
    if cluster.nodes[node].is_up() {
        cluster.nodes[node].stop();
    }
    cluster.run(node);
    cluster.options = common;
    eventually("the node is ready", || (cluster.status_of(node)?["not_ready"] == "").then_some(()));
}

/// Restarts one node with the shim, through which [`Cluster::shim`] then changes its clock and its disk.
fn restart_with_shim(cluster: &mut Cluster, node: usize, options: &[&str]) {
    cluster.node_env = cluster.shim(0, 0);
    restart(cluster, node, options);
    cluster.node_env.clear();
}

#[test]
fn every_kind_of_problem_has_a_test_or_a_reason() {
    let sources = [
        include_str!("alerts.rs"),
        include_str!("alerts/clients.rs"),
        include_str!("alerts/network.rs"),
        include_str!("alerts/storage.rs"),
    ]
    .concat();
    let code: String = sources.lines().filter_map(|line| line.split("//").next()).collect();
    let kinds =
        raftmq_proto::json::descriptors().get_enum_by_name("raftmq.v1.ProblemKind").unwrap();
    for kind in kinds.values().filter(|kind| kind.number() != 0) {
        let kind = kind.name().to_lowercase();
        let is_expected = ["critical", "warning", "info"]
            .iter()
            .any(|severity| code.contains(&format!("\"{severity} {kind} ")));
        match UNTESTED_KINDS.iter().find(|(untested, _)| *untested == kind) {
            Some((_, reason)) => assert!(!is_expected, "a test expects {kind}, although {reason}"),
            None => assert!(
                is_expected,
                "no test expects {kind}; add one, or list it in UNTESTED_KINDS"
            ),
        }
    }
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn stopped_and_misconfigured_nodes() {
    let cluster = &mut Cluster::start(3);
    let prometheus = Prometheus::start(&[cluster]);
    prometheus.expect(cluster, &[]);
    cluster.nodes[2].kill();
    prometheus.expect(cluster, &["warning node_unreachable broker-a-3"]);
    cluster.nodes[1].kill();
    prometheus.expect(cluster, &["critical no_leader broker-a"]);
    cluster.run(1);
    cluster.run(2);
    prometheus.expect(cluster, &[]);

    restart(cluster, 1, &["--segment-size=8MiB", "--zone=x"]);
    restart(cluster, 2, &["--zone=x"]);
    let differences = ["warning settings_differ broker-a", "warning zones_unbalanced broker-a"];
    prometheus.expect(cluster, &differences);
    restart(cluster, 1, &[]);
    prometheus.expect(cluster, &[]);

    cluster.make_leader(1);
    cluster.remove_and_empty(2);
    prometheus.expect(cluster, &["warning node_not_member broker-a-3"]);
    cluster.ok("cluster readmit-node 3");
    prometheus.expect(cluster, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn stopped_standby_and_replaced_site() {
    let cluster = &mut Cluster::start(1);
    crate::sites::add_standby(cluster);
    let prometheus = Prometheus::start(&[cluster]);
    prometheus.expect(cluster, &[]);
    cluster.nodes[1].kill();
    let down = ["warning node_unreachable broker-a-2", "warning standby_down broker-a@west"];
    prometheus.expect(cluster, &down);
    cluster.run(1);
    prometheus.expect(cluster, &[]);
    cluster.nodes[0].kill();
    cluster.ok("site promote west --execute");
    cluster.run(0);
    prometheus.expect(cluster, &["warning site_replaced broker-a-1"]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn slow_disk_and_wrong_clock_of_one_node() {
    let cluster = &mut Cluster::start(3);
    restart_with_shim(cluster, 2, &[]);
    let prometheus = Prometheus::start(&[cluster]);
    cluster.shim(60, 0);
    prometheus.expect(cluster, &["warning clock_skew broker-a-3"]);
    cluster.shim(0, 0);
    prometheus.expect(cluster, &[]);

    let endpoint = cluster.nodes[0].client();
    cluster.make_leader(3);
    cluster.shim(0, 2500);
    during(
        || try_client("message send t x", &endpoint),
        || {
            prometheus.expect(
                cluster,
                &["warning disk_slow broker-a-3", "warning leader_demoted broker-a-3"],
            );
            let critical = prometheus.query(r#"raftmq:problem{severity="critical"}"#).unwrap();
            assert!(critical.is_empty(), "one slow follower pages someone: {critical:?}");
            cluster.make_leader(1);
            cluster.nodes[1].kill();
            prometheus.expect(cluster, &["critical writes_stalled broker-a"]);
        },
    );
    cluster.shim(0, 0);
    cluster.run(1);
    prometheus.expect(cluster, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn limits_and_mistakes_of_clients() {
    let cluster = &mut Cluster::start(1);
    restart(cluster, 0, &["--memory-limit=512MiB", "--auto-create-groups=false"]);
    let prometheus = Prometheus::start(&[cluster]);
    for line in [
        "topic create small --max-size 1KiB --retention until-consumed",
        "topic create narrow --max-send-rate 1",
        "topic create steps --type fifo",
        "group create readers",
        "group update readers --fifo false",
    ] {
        cluster.ok(line);
    }
    let endpoint = cluster.nodes[0].client();
    client("message send steps x --message-group k", &endpoint);
    client("message receive steps --group readers", &endpoint);
    let admin = cluster.nodes[0].admin();
    let load = || {
        try_client(&format!("message send small {}", "x".repeat(1000)), &endpoint);
        try_client("message send narrow x --count 3", &endpoint);
        try_client("message send typo x", &endpoint);
        try_client("message receive t --group typo", &endpoint);
        let _flood: Vec<_> = (0..500).filter_map(|_| TcpStream::connect(&admin).ok()).collect();
    };
    during(load, || {
        let expected = [
            "critical topic_full small",
            "warning limit_reached broker-a-1",
            "info unordered_consumer readers",
            "info missing_topic broker-a-1",
            "info missing_consumer_group broker-a-1",
        ];
        prometheus.expect(cluster, &expected);
        let limited = prometheus.query(r#"raftmq_problem{subject="narrow"}"#).unwrap();
        assert!(limited.is_empty(), "a rate limit is no problem: {limited:?}");
    });
    for line in ["topic create typo", "group create typo", "group update readers --fifo auto"] {
        cluster.ok(line);
    }
    prometheus.expect(cluster, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn time_passes_for_a_certificate_and_a_backup() {
    let cluster = &mut Cluster::start(1);
    // A jump of the clock is a problem only while retention keeps a message because of it.
    cluster.send(0);
    let directory = cluster.dir.path().display().to_string();
    // Certificates are valid for one year.
    let mut init_security =
        command(&["init-security", "node", "--directory", &format!("{directory}/tls")]);
    assert!(init_security.envs(cluster.shim(-355 * DAY_S, 0)).output().unwrap().status.success());
    let certificate = format!("--tls-certificate={directory}/tls/node.crt");
    restart_with_shim(cluster, 0, &[&certificate, &format!("--tls-key={directory}/tls/node.key")]);
    cluster.ok(&format!("backup create {directory}/backups"));
    let prometheus = Prometheus::start(&[cluster]);
    prometheus.expect(cluster, &["warning certificate_expiring broker-a-1"]);

    cluster.shim(20 * DAY_S, 0);
    let expected = ["critical certificate_expired broker-a-1", "warning backup_old broker-a"];
    prometheus.expect(cluster, &expected);
    cluster.shim(0, 0);
    fs::remove_file(format!("{directory}/tls/node.key")).unwrap();
    prometheus.expect(cluster, &["warning restart_would_fail broker-a-1"]);
    cluster.nodes[0].stop();
    cluster.node_env = cluster.shim(40 * DAY_S, 0);
    restart(cluster, 0, &[]);
    prometheus.expect(cluster, &["warning clock_jump broker-a"]);
    cluster.ok("cluster accept-clock-jump --execute");
    // The command records the time of the backup, so its clock must be ahead too.
    let mut backup = cluster.command(&format!("backup create {directory}/backups"));
    assert!(backup.envs(cluster.node_env.clone()).output().unwrap().status.success());
    prometheus.expect(cluster, &[]);
}

/// A small file system in memory, which is unmounted on drop.
struct Volume(PathBuf);

impl Drop for Volume {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).status().unwrap();
    }
}

#[test]
#[ignore = "needs Prometheus and root: make extended JOB=alerts"]
fn full_and_corrupt_disk() {
    let cluster = &mut Cluster::new(1);
    let volume = Volume(cluster.dir.path().join("volume"));
    fs::create_dir(&volume.0).unwrap();
    let mounted = Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=256m", "tmpfs"])
        .arg(&volume.0)
        .status();
    assert!(mounted.unwrap().success());
    cluster.nodes[0].site.data_directory = volume.0.join("data");
    cluster.options = vec!["--segment-size=1B".to_owned(), "--scrub-interval=1ms".to_owned()];
    restart(cluster, 0, &[]);
    cluster.ok("topic create t");
    let prometheus = Prometheus::start(&[cluster]);
    let free_bytes = cluster.status_of(0).unwrap()["disk_free_bytes"].as_u64().unwrap() as usize;
    fs::write(volume.0.join("foreign"), vec![1; free_bytes - (50 << 20)]).unwrap();
    prometheus.expect(cluster, &["critical disk_full broker-a", "warning disk_low broker-a-1"]);
    fs::remove_file(volume.0.join("foreign")).unwrap();
    prometheus.expect(cluster, &[]);

    // Each entry has its own segment.
    client("message send t to-be-corrupted", &cluster.nodes[0].client());
    cluster.send(0);
    cluster.nodes[0].stop();
    corrupt(&volume.0.join("data"), "to-be-corrupted");
    cluster.run(0);
    prometheus.expect(cluster, &["critical entries_lost broker-a-1"]);
    let losses: Value = serde_json::from_slice(&cluster.cli("cluster losses").stdout).unwrap();
    let first = &losses["unavailable"][0]["first_index"];
    cluster.ok(&format!("cluster accept-loss {first} --execute"));
    prometheus.expect(cluster, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn broker_groups_and_name_servers_fail() {
    let BrokerGroups { a, b, name_servers } = &mut crate::routing::start();
    let prometheus = Prometheus::start(&[a, b, name_servers]);
    prometheus.expect(a, &[]);
    name_servers.nodes[0].kill();
    let unavailable = format!("warning name_server_unavailable {}", a.name_server);
    prometheus.expect(a, &["critical no_routes a", "critical no_routes b", &unavailable]);
    name_servers.run_name_server(0);
    prometheus.expect(a, &[]);

    a.nodes[0].kill();
    prometheus.expect(b, &["critical broker_group_down a", "warning catalog_unavailable b"]);
    a.run(0);
    prometheus.expect(a, &[]);

    a.ok("topic create both --retention until-consumed --broker-groups a,b");
    a.ok("topic create moving --broker-groups a");
    client(
        &format!("message send moving {} --count 300", "x".repeat(10_000)),
        &a.nodes[0].client(),
    );
    a.ok("topic move moving --to b --rate 100KiB --no-wait --execute");
    b.nodes[0].kill();
    forward(a, "first", &["of-a"]);
    let consequences =
        ["warning outbox_blocked of-b", "warning move_failed moving", "warning retention_held a"];
    prometheus.expect(a, &consequences);
    b.run(0);
    prometheus.expect(a, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn mistakes_across_broker_groups() {
    let BrokerGroups { a, b, name_servers } = &mut crate::routing::start();
    let prometheus = Prometheus::start(&[a, b, name_servers]);
    let backups = a.dir.path().join("backups").display().to_string();
    a.ok(&format!("backup create {backups} --broker-group a"));
    restart(b, 0, &["--allow-plaintext=all", "--retention-size=1GiB"]);
    forward(b, "split", &["of-a", "of-b"]);
    let expected = [
        "warning backup_missing b",
        "warning settings_differ defaultcluster",
        "warning split_transaction a",
        "info setting_ignored b-1",
    ];
    prometheus.expect(a, &expected);
    restart(b, 0, &[]);
    a.ok(&format!("backup create {backups}"));
    prometheus.expect(a, &[]);

    a.ok("topic move of-b --to a --execute");
    crate::catalog::restore(&backups, "b", b);
    // A detached broker group is no part of the cluster, so the commands ask both broker groups.
    b.wait_for_problem(0, "BROKER_GROUP_DETACHED");
    eventually("both sides raise an alert", || {
        let alerts = titles(&prometheus.query(r#"ALERTS{kind!=""}"#)?.into());
        let expected = ["critical broker_group_detached b", "warning broker_group_rejected a"];
        expected.iter().all(|problem| alerts.contains(*problem)).then_some(())
    });
    admit(a, "b", b);
    prometheus.expect(a, &["warning topic_quarantined b"]);
    b.ok("topic undelete of-b-quarantined --as found");
    a.ok(&format!("backup create {backups}"));
    prometheus.expect(a, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn rolling_restart_move_and_drain_raise_nothing_critical() {
    let name_servers = &mut Cluster::new(2);
    (0..2).for_each(|node| name_servers.run_name_server(node));
    let endpoints = [0, 1].map(|node| name_servers.nodes[node].client()).join(",");
    let [a, b] = &mut ["a", "b"].map(|name| {
        let mut broker_group = Cluster::new(3);
        broker_group.name_server.clone_from(&endpoints);
        broker_group.options = vec![format!("--broker-group={name}"), "--founder=a".to_owned()];
        (0..3).for_each(|node| broker_group.run(node));
        broker_group.wait_for_voters(&[1, 2, 3]);
        crate::groups::wait_for_membership(&broker_group);
        broker_group
    });
    eventually("both broker groups respond", || a.cli("topic list").status.success().then_some(()));
    a.ok("topic create t --broker-groups a");
    let prometheus = Prometheus::start(&[a, b, name_servers]);
    prometheus.expect(a, &[]);
    eventually("no alert is left from the start", || {
        prometheus.query("ALERTS")?.is_empty().then_some(())
    });
    let started_at = Instant::now();

    let load = || try_client("message send t x --count 5", &endpoints);
    during(load, || {
        for node in 0..2 {
            name_servers.nodes[node].stop();
            name_servers.run_name_server(node);
            prometheus.expect(a, &[]);
        }
        for node in 0..3 {
            restart(a, node, &[]);
            restart(b, node, &[]);
        }
        a.ok("topic move t --to b --execute");
        a.ok("cluster drain-broker-group b --quiet-period 3s --execute");
        prometheus.expect(a, &[]);
        b.nodes[..2].iter_mut().for_each(NodeExt::stop);
        eventually("the alerts show that b has lost its quorum", || {
            (prometheus.query(r#"ALERTS{kind="node_unreachable"}"#)?.len() == 2).then_some(())
        });
        b.nodes[2].stop();
        eventually("b is no longer scraped", || {
            prometheus.query(r#"raftmq_ready{broker_group="b"}"#)?.is_empty().then_some(())
        });
        prometheus.expect(a, &[]);
    });
    let range_s = started_at.elapsed().as_secs();
    let critical =
        prometheus.query(&format!(r#"count_over_time(ALERTS{{severity="critical"}}[{range_s}s])"#));
    assert_eq!(critical, Some(Vec::new()));
}

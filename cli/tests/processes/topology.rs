//! Tests of the table `broker_groups` of `raftmq apply`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Output};
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually, spawn};
use crate::definitions::{assert_prints, credentials};
use crate::groups::BrokerGroups;
use crate::moves::wait_for_placement;

/// A definitions file that is applied through a name server.
struct File {
    path: PathBuf,
    endpoint: String,
}

impl File {
    fn new(name_servers: &Cluster) -> Self {
        let path = name_servers.dir.path().join("topology.toml");
        Self { path, endpoint: name_servers.nodes[0].client() }
    }

    /// Replaces the file atomically, as Kubernetes does.
    fn write(&self, text: &str) {
        let temporary = self.path.with_extension("new");
        fs::write(&temporary, text).unwrap();
        fs::rename(temporary, &self.path).unwrap();
    }

    fn start(&self, text: &str, options: &str) -> Child {
        self.write(text);
        let mut apply = command(&["apply", "--endpoint", &self.endpoint, "--file"]);
        apply.arg(&self.path).args(options.split_whitespace());
        spawn(apply)
    }

    fn apply(&self, text: &str, options: &str) -> Output {
        self.start(text, options).wait_with_output().unwrap()
    }
}

fn nodes(count: u8) -> String {
    format!("broker_groups.broker-a.nodes = {count}")
}

#[test]
fn broker_group_converges_to_the_declared_number_of_nodes() {
    let mut name_servers = Cluster::new(1);
    name_servers.run_name_server(0);
    let file = File::new(&name_servers);
    let mut cluster = Cluster::new(3);
    cluster.name_server.clone_from(&file.endpoint);
    let waiting = file.start(&format!("{}\n[topics.t]", nodes(3)), "");
    for node in 0..3 {
        cluster.run(node);
    }
    assert_prints(&waiting.wait_with_output().unwrap(), 0, "+ topic t\n");
    assert_prints(&file.apply(&nodes(1), "--execute"), 2, "only a minority");
    assert_prints(&file.apply(&nodes(5), "--wait 1s"), 4, "node broker-a-4: it is not running");

    let added = [4, 5].map(|id| cluster.run_new(id));
    assert_prints(&file.apply(&nodes(5), ""), 0, "");
    assert_eq!(cluster.voters(), [1, 2, 3, 4, 5]);
    assert_prints(&file.apply(&nodes(3), "--dry-run"), 0, "- node broker-a-4\n- node broker-a-5\n");
    assert_prints(&file.apply(&nodes(3), ""), 6, "- node broker-a-5\n");
    let invalid = format!("{}\ntopics.t.queues = 1", nodes(3));
    assert_prints(&file.apply(&invalid, "--execute"), 2, "topic t: queues cannot change");
    assert_prints(&file.apply(&nodes(3), "--prune --execute"), 2, "would delete everything");
    assert_eq!(cluster.voters(), [1, 2, 3, 4, 5]);

    // Node 5 leads, and node 4 misses its own removal.
    cluster.make_leader(5);
    cluster.nodes[added[0]].kill();
    assert_prints(&file.apply(&nodes(3), "--execute"), 0, "applied 2 changes");
    assert_eq!(cluster.voters(), [1, 2, 3]);
    cluster.nodes[added[1]].kill();

    // Both nodes return with their old data, after the command has begun to wait for them.
    let mut growing = file.start(&nodes(5), "");
    wait_for_line(&mut growing, "node broker-a-5: it is not running");
    for node in added {
        cluster.run(node);
    }
    assert_prints(&growing.wait_with_output().unwrap(), 0, "applied 2 changes");
    assert_eq!(cluster.voters(), [1, 2, 3, 4, 5]);
    cluster.send(added[0]);
    assert_prints(&file.apply(&nodes(5), ""), 0, "nothing changes");

    let mut outdated = file.start(&nodes(7), "");
    wait_for_line(&mut outdated, "node broker-a-7: it is not running");
    file.write(&nodes(5));
    assert_prints(&outdated.wait_with_output().unwrap(), 4, "has changed while");
}

/// Reads the standard error of `process` until a line contains `part`.
fn wait_for_line(process: &mut Child, part: &str) {
    let lines = BufReader::new(process.stderr.as_mut().unwrap()).lines();
    assert!(lines.map(Result::unwrap).any(|line| line.contains(part)), "no line has {part:?}");
}

#[test]
fn drained_node_that_is_removed_still_waits_for_its_clients() {
    let mut cluster = Cluster::new(3);
    let key = "a-long-enough-secret-key";
    cluster.options =
        vec!["--require-auth=true".to_owned(), format!("--bootstrap-user=admin:{key}")];
    cluster.cli_env = credentials("admin", key);
    for node in 0..3 {
        cluster.run(node);
    }
    cluster.wait_for_voters(&[1, 2, 3]);
    cluster.make_leader(3);
    // Like the hook of a pod, the command reaches only its own node.
    let mut drain = command(&["cluster", "drain-node", "3", "--wait-for-clients", "15s"]);
    drain.args(["--admin", &cluster.nodes[2].admin()]).envs(cluster.cli_env.clone());
    let started_at = Instant::now();
    let drain = spawn(drain);
    eventually("the drain has begun", || (cluster.nodes[cluster.leader()].id != 3).then_some(()));
    cluster.ok("cluster remove-node 3 --execute");
    assert_prints(&drain.wait_with_output().unwrap(), 0, "");
    assert!(started_at.elapsed() >= Duration::from_secs(15));
}

#[test]
fn broker_group_is_retired_only_by_its_mark_and_can_return() {
    const ONLY_B: &str = "broker_groups.b.nodes = 1";
    const BOTH: &str = "broker_groups = { a.nodes = 1, b.nodes = 1 }";
    const MARKED: &str = "broker_groups = { a = { nodes = 1, retire = true }, b.nodes = 1 }";
    let BrokerGroups { name_servers, mut a, mut b } = BrokerGroups::start();
    let file = File::new(&name_servers);
    let with_topics =
        format!("{BOTH}\ntopics = {{ t.broker_groups = ['a'], u.broker_groups = ['b'] }}");
    let mut adding = file.start(&with_topics, "");
    wait_for_line(&mut adding, "broker group b: ");
    b.run(0);
    assert_prints(&adding.wait_with_output().unwrap(), 0, "+ topic u\n");
    client("message send t kept", &file.endpoint);

    // A broker group that is only omitted stays a member, whether it runs or not.
    assert_prints(&file.apply(ONLY_B, "--execute"), 0, "broker group a is not declared");
    a.nodes[0].stop();
    assert_prints(&file.apply(ONLY_B, "--execute"), 4, "broker group a is not declared");
    assert_prints(&file.apply(MARKED, "--execute --wait 1s"), 4, "broker group a: ");
    a.run(0);
    eventually("broker group a is back", || (file.apply(BOTH, "").code() == 0).then_some(()));

    // A member that the file does not declare can take the data.
    let only_mark = "broker_groups.a = { nodes = 1, retire = true }";
    assert_prints(&file.apply(only_mark, "--dry-run"), 0, "    + retire = true\n");
    let all_marked = format!("{only_mark}\nbroker_groups.b = {{ nodes = 1, retire = true }}");
    for options in ["--dry-run", "--execute"] {
        let rejected = file.apply(&all_marked, options);
        assert_prints(&rejected, 2, "retires every broker group of the cluster (a, b)");
    }

    assert_prints(&file.apply(MARKED, ""), 6, "    + retire = true\n");
    assert_prints(&file.apply(MARKED, "--execute"), 0, "applied 1 change");
    wait_for_placement(&b, "t", &["b"]);
    assert_eq!(client("message receive t --group g", &file.endpoint)[0]["body"], "kept");
    assert_prints(&file.apply(MARKED, ""), 0, "nothing changes");
    let without = file.apply(ONLY_B, "");
    assert_eq!((without.code(), without.err().contains("not declared")), (0, false));

    // Topics may name a broker group that the same file admits, but no unknown one.
    let returning =
        format!("{BOTH}\ntopics.t.broker_groups = ['a']\ntopics.v.broker_groups = ['a']");
    for topic in ["topics.u.broker_groups = ['a', 'c']", "topics.w.broker_groups = ['c']"] {
        let invalid = file.apply(&format!("{returning}\n{topic}"), "--execute");
        assert_prints(&invalid, 3, "the cluster has no broker group c");
    }
    let fifo = format!("{BOTH}\ntopics.w = {{ type = 'fifo', broker_groups = ['a', 'b'] }}");
    assert_prints(&file.apply(&fifo, "--execute"), 2, "name only one in broker_groups");
    assert_prints(&file.apply(&returning, "--dry-run"), 0, "+ broker group a\n");
    assert_prints(&file.apply(&returning, "--execute"), 0, "applied 3 changes");
    wait_for_placement(&b, "t", &["a"]);

    b.ok("cluster drain-broker-group b --no-wait --execute");
    assert_prints(&file.apply(BOTH, "--execute"), 0, "    + retire = false\n");
    assert!(!b.text_command("cluster status").output().unwrap().out().contains("is draining"));
}

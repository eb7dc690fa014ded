//! Problems that lost, corrupt and stale files cause.

use std::fs;
use std::path::PathBuf;

use raftmq_test_cluster::shim::{Settings, Shim};

use super::{Prometheus, during, restart, try_client};
use crate::backup::{start_tiered, wait_for_tiering};
use crate::catalog::restore;
use crate::cluster::{Cluster, NodeExt, client, eventually};
use crate::recover::{SMALL_LOG, copy, corrupt, diverge, wait_for_equal_states};

/// Starts three nodes with `options`, and creates the topic `t`.
fn start(options: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.options = options.iter().map(|option| (*option).to_owned()).collect();
    (0..3).for_each(|node| cluster.run(node));
    cluster.wait_for_voters(&[1, 2, 3]);
    cluster.ok("topic create t");
    cluster
}

fn stop_all(cluster: &mut Cluster) {
    wait_for_equal_states(cluster);
    cluster.nodes.iter_mut().for_each(NodeExt::stop);
}

fn data(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.nodes[node].site.data_directory.clone()
}

fn number(cluster: &Cluster, node: usize, field: &str) -> u64 {
    eventually("the node responds", || cluster.status_of(node)?[field].as_u64())
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn damaged_files_wait_for_a_stopped_node() {
    // Each entry has its own segment.
    let cluster = &mut start(&["--segment-size=1B", "--scrub-interval=1ms"]);
    client("message send t to-be-corrupted", &cluster.nodes[0].client());
    cluster.send(0);
    let prometheus = Prometheus::start(&[cluster]);

    stop_all(cluster);
    for node in 0..2 {
        corrupt(&data(cluster, node), "to-be-corrupted");
        cluster.run(node);
    }
    prometheus
        .expect(cluster, &["warning log_corrupt broker-a-1", "warning log_corrupt broker-a-2"]);
    cluster.run(2);
    prometheus.expect(cluster, &[]);

    stop_all(cluster);
    fs::remove_file(data(cluster, 0).join("log/synced")).unwrap();
    cluster.run(0);
    prometheus.expect(cluster, &["warning log_unverified broker-a-1"]);
    (1..3).for_each(|node| cluster.run(node));
    prometheus.expect(cluster, &[]);

    stop_all(cluster);
    diverge(&data(cluster, 0));
    (0..2).for_each(|node| cluster.run(node));
    prometheus
        .expect(cluster, &["warning state_differs broker-a-1", "warning state_differs broker-a-2"]);
    cluster.run(2);
    prometheus.expect(cluster, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn majority_returns_with_stale_disks() {
    let cluster = &mut start(&[]);
    let prometheus = Prometheus::start(&[cluster]);
    stop_all(cluster);
    for node in 0..2 {
        copy(&data(cluster, node), &data(cluster, node).with_extension("stale"));
    }
    (0..3).for_each(|node| cluster.run(node));
    cluster.send(0);
    client("message send t x --count 100", &cluster.nodes[0].client());
    wait_for_equal_states(cluster);
    cluster.nodes[2].stop();
    let term = number(cluster, cluster.leader(), "term");
    cluster.nodes.iter_mut().for_each(NodeExt::kill);

    for node in 0..2 {
        fs::remove_dir_all(data(cluster, node)).unwrap();
        fs::rename(data(cluster, node).with_extension("stale"), data(cluster, node)).unwrap();
        cluster.run(node);
    }
    // The third node recognizes the other history by a later term at an index that it has committed.
    while number(cluster, cluster.leader(), "term") <= term {
        cluster.make_leader(cluster.nodes[cluster.follower()].id);
    }
    cluster.run(2);
    prometheus.expect(cluster, &["critical log_conflict broker-a-3"]);
    cluster.nodes[2].kill();
    fs::remove_dir_all(data(cluster, 2)).unwrap();
    cluster.run(2);
    prometheus.expect(cluster, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn follower_has_no_space_for_entries_or_a_snapshot() {
    let cluster = &mut start(&SMALL_LOG);
    let mut shim = Shim::create().unwrap();
    cluster.nodes[2].site.environment = shim.environment().into();
    restart(cluster, 2, &[]);
    cluster.make_leader(1);
    let prometheus = Prometheus::start(&[cluster]);
    let no_space = |path| Settings { path, no_space: true, ..Settings::default() };

    shim.set(&no_space(data(cluster, 2))).unwrap();
    let endpoint = cluster.nodes[0].client();
    during(
        || try_client("message send t x", &endpoint),
        || {
            prometheus.expect(
                cluster,
                &["warning node_not_ready broker-a-3", "warning disk_low broker-a-3"],
            )
        },
    );
    shim.set(&Settings::default()).unwrap();
    prometheus.expect(cluster, &[]);

    cluster.nodes[2].stop();
    let last_index = number(cluster, 0, "last_log_index");
    eventually("the leader has purged entries that the stopped node lacks", || {
        let send = format!("message send t {} --count 20", "x".repeat(50_000));
        try_client(&send, &endpoint);
        (number(cluster, cluster.leader(), "raft_first_index") > last_index + 1).then_some(())
    });
    shim.set(&no_space(data(cluster, 2).join("incoming"))).unwrap();
    cluster.run(2);
    prometheus.expect(cluster, &["warning snapshot_failed broker-a-3"]);
    shim.set(&Settings::default()).unwrap();
    prometheus.expect(cluster, &[]);
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn object_store_is_unavailable_after_a_restore() {
    let (mut cluster, tier) = start_tiered();
    let cluster = &mut cluster;
    client(
        &format!("message send t {} --count 50", "x".repeat(50_000)),
        &cluster.nodes[0].client(),
    );
    wait_for_tiering(cluster);
    let backups = cluster.dir.path().join("backups").display().to_string();
    cluster.ok(&format!("backup create {backups} --skip-tiered"));
    let prometheus = Prometheus::start(&[cluster]);
    prometheus.expect(cluster, &[]);

    cluster.nodes[0].stop();
    let away = tier.with_extension("away");
    fs::rename(&tier, &away).unwrap();
    // A file in place of the directory makes every request fail.
    fs::write(&tier, "").unwrap();
    restore(&backups, "broker-a", cluster);
    let expected = ["warning tiered_storage_failed broker-a-1", "info segments_inherited broker-a"];
    prometheus.expect(cluster, &expected);
    fs::remove_file(&tier).unwrap();
    fs::rename(&away, &tier).unwrap();
    prometheus.expect(cluster, &[]);
}

//! Tests of nodes whose system clock is wrong.

use crate::cluster::{Cluster, NodeExt, OutputExt, client, eventually};
use crate::groups::{bodies, send};
use crate::whole_cluster::printed;

/// An error that exceeds the default retention, in seconds.
const ERROR_S: i64 = 4 * 86_400;

/// Starts a broker group in which the message `old` of topic `t` is in a closed segment.
fn start(count: u64) -> Cluster {
    let mut cluster = Cluster::new(count);
    cluster
        .options
        .extend(["--segment-size=64KiB", "--retention-check-interval=100ms"].map(str::to_owned));
    (0..count as usize).for_each(|node| cluster.run(node));
    cluster.wait_for_voters(&(1..=count).collect::<Vec<_>>());
    cluster.ok("topic create t --queues 1");
    cluster.ok("topic create padding");
    cluster.ok("topic create later --type delay");
    send_and_seal(&cluster, "old");
    cluster
}

fn send_and_seal(cluster: &Cluster, body: &str) {
    let endpoint = cluster.nodes[0].client();
    send("t", body, &endpoint);
    client(&format!("message send padding {} --count 80", "x".repeat(1000)), &endpoint);
}

fn restart_with_error(cluster: &mut Cluster, error_s: i64) {
    cluster.nodes[0].stop();
    cluster.node_env = cluster.shim(error_s, 0);
    cluster.run(0);
    cluster.leader();
}

fn wait_for_status(cluster: &Cluster, text: &str) {
    eventually(text, || printed(cluster, "cluster status").contains(text).then_some(()));
}

fn assert_delays_are_right(cluster: &Cluster) {
    for arguments in ["late --delay 30m", "soon --delay 1s"] {
        client(&format!("message send later {arguments}"), &cluster.nodes[0].client());
    }
    let due = eventually("a message is due", || {
        Some(bodies(cluster, "later")).filter(|due| !due.is_empty())
    });
    assert_eq!(Vec::from_iter(due), ["soon"]);
}

#[test]
fn leader_with_a_wrong_clock_uses_the_time_of_its_only_follower() {
    let cluster = &mut start(3);
    cluster.nodes[2].stop();
    restart_with_error(cluster, ERROR_S);
    cluster.make_leader(1);
    wait_for_status(cluster, "s ahead of the time of its broker group");
    assert_delays_are_right(cluster);
    assert!(bodies(cluster, "t").contains("old"));
}

#[test]
fn single_node_recovers_from_a_wrong_clock_without_a_loss() {
    let cluster = &mut start(1);
    restart_with_error(cluster, ERROR_S);
    wait_for_status(cluster, "accept-clock-jump");
    restart_with_error(cluster, 0);
    assert_delays_are_right(cluster);
    assert!(bodies(cluster, "t").contains("old"));
    assert_eq!(cluster.ok("cluster accept-clock-jump --execute")["executed"], false);
}

#[test]
fn accepted_jump_expires_only_the_messages_before_it() {
    let cluster = &mut start(1);
    restart_with_error(cluster, ERROR_S);
    send_and_seal(cluster, "new");
    assert_eq!(cluster.cli("cluster accept-clock-jump").preview()["executed"], false);
    assert!(bodies(cluster, "t").contains("old"));
    cluster.ok("cluster accept-clock-jump --execute");
    eventually("the old message expires", || (!bodies(cluster, "t").contains("old")).then_some(()));
    assert!(bodies(cluster, "t").contains("new"));
}

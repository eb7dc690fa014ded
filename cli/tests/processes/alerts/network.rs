//! Problems that partitions and incomplete lists of peers cause.

use raftmq_test_cluster::net::{Link, Proxy};

use super::{Prometheus, restart};
use crate::cluster::{Cluster, Node};

/// The names of the ports of the three nodes in the proxy.
const PORTS: [&str; 3] = ["ports-1", "ports-2", "ports-3"];
/// The names of their processes. They differ from those of the ports, so that a link carries only the
/// connections that one side opens, and cutting it acts like a firewall.
const PROCESSES: [&str; 3] = ["process-1", "process-2", "process-3"];

/// Starts three nodes that reach each other through `proxy`. The first is the leader.
fn start(proxy: &Proxy) -> Cluster {
    let mut cluster = Cluster::new(3);
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        let mut site = node.site.clone();
        site.proxy = Some(proxy.host_proxy(PORTS[index]));
        *node = Node::new(node.id, &node.name, cluster.dir.path(), site).unwrap();
        node.site.proxy = Some(proxy.host_proxy(PROCESSES[index]));
    }
    (0..3).for_each(|node| cluster.run(node));
    cluster.wait_for_voters(&[1, 2, 3]);
    cluster.make_leader(1);
    cluster
}

/// Returns the link that carries the requests of the node `from` to the node `to`.
fn requests((from, to): (usize, usize)) -> Link {
    Link::new(PROCESSES[from], PORTS[to])
}

#[test]
#[ignore = "needs Prometheus: make extended JOB=alerts"]
fn links_of_a_follower_fail() {
    let proxy = Proxy::start(&[PORTS, PROCESSES].concat(), 0).unwrap();
    let cluster = &mut start(&proxy);
    let prometheus = Prometheus::start(&[cluster]);
    for (links, problem) in [
        (vec![(2, 0)], "warning leader_unreachable broker-a-3"),
        (vec![(0, 2)], "warning node_unreachable broker-a-3"),
        (vec![(0, 2), (2, 0), (1, 2), (2, 1)], "warning node_unreachable broker-a-3"),
    ] {
        let links: Vec<_> = links.into_iter().map(requests).collect();
        proxy.links().cut(&links).unwrap();
        prometheus.expect(cluster, &[problem]);
        proxy.links().heal();
        prometheus.expect(cluster, &[]);
    }

    let peers = cluster.nodes.split_off(1);
    restart(cluster, 0, &[]);
    cluster.nodes.extend(peers);
    prometheus.expect(cluster, &["warning members_incomplete broker-a-1"]);
    restart(cluster, 0, &[]);
    prometheus.expect(cluster, &[]);
}

//! Faults within one replicated broker group, which the plan `moves` shares with the plans that
//! simulate a single broker group.

use std::time::Duration;

use raftmq_env::net::LinkQuality;
use raftmq_env::{Disk, Process, draw, net};
use tokio::time::Instant;

use crate::cluster::{self, Cluster, REJOIN_TIMEOUT};

/// The nodes of a broker group. Each is identified by the `node_id` of its simulated process.
pub trait Replicas {
    fn ids(&self) -> std::vec::IntoIter<u64>;
    fn disk(&self, node_id: u64) -> Disk;
    fn process(&self, node_id: u64) -> Option<Process>;
    fn leader(&self) -> Option<u64>;
    /// Returns the minimum and maximum latency of a healthy link.
    fn delay_us(&self) -> (u64, u64);
    /// Records whether a fault keeps a node from participating, if the plan checks availability.
    fn set_impaired(&self, _node_id: u64, _is_impaired: bool) {}
    /// Restores the links between the nodes.
    fn heal_links(&self);
    /// Requests a leadership transfer, which may be rejected.
    async fn transfer(&self, from: u64, to: Option<u64>);
    /// Waits until every node is a caught-up voter. Returns `false` on timeout.
    async fn wait_for_healthy(&self, timeout: Duration) -> bool;
}

impl Replicas for Cluster {
    fn ids(&self) -> std::vec::IntoIter<u64> {
        Cluster::ids(self)
    }

    fn disk(&self, node_id: u64) -> Disk {
        Cluster::disk(self, node_id)
    }

    fn process(&self, node_id: u64) -> Option<Process> {
        Cluster::process(self, node_id)
    }

    fn leader(&self) -> Option<u64> {
        Cluster::leader(self)
    }

    fn delay_us(&self) -> (u64, u64) {
        self.plan.delay_us
    }

    fn set_impaired(&self, node_id: u64, is_impaired: bool) {
        Cluster::set_impaired(self, node_id, is_impaired);
    }

    fn heal_links(&self) {
        cluster::heal_links(self);
    }

    async fn transfer(&self, from: u64, to: Option<u64>) {
        cluster::transfer(self, from, to).await;
    }

    async fn wait_for_healthy(&self, timeout: Duration) -> bool {
        cluster::wait_for_healthy(self, timeout).await
    }
}

/// Throttles the links to a node to 10 ms per KiB.
pub fn slow_links_to(group: &impl Replicas, node_id: u64) {
    let quality = LinkQuality { delay_us: group.delay_us(), kib_us: 10_000, lost_permille: 0 };
    let others = group.ids().filter(|other| *other != node_id);
    others.for_each(|other| net::set_quality(other, node_id, quality));
}

/// Isolates a node by cutting its outbound links, its inbound links, or both.
pub fn isolate(group: &impl Replicas, node_id: u64, outbound: bool, inbound: bool) {
    group.set_impaired(node_id, true);
    for other in group.ids().filter(|other| *other != node_id) {
        net::set_cut(node_id, other, outbound);
        net::set_cut(other, node_id, inbound);
    }
}

/// Returns a random duration within the bounds.
pub fn random_duration(low_ms: u64, high_ms: u64) -> Duration {
    Duration::from_millis(draw().between(low_ms, high_ms))
}

/// Pauses a node until `duration` completes.
pub async fn pause(
    group: &impl Replicas,
    node_id: u64,
    process: &Process,
    duration: impl Future<Output = ()>,
) {
    group.set_impaired(node_id, true);
    process.pause();
    duration.await;
    process.resume();
    group.set_impaired(node_id, false);
}

/// Repeatedly pauses or isolates a wiped node while it receives a snapshot onto a slow disk.
/// Returns whether a snapshot began to arrive.
pub async fn interrupt_install(group: &impl Replicas, node_id: u64, rounds: u32) -> bool {
    let mut has_begun = false;
    let disk = group.disk(node_id);
    disk.set_faults(|faults| (faults.directory_op_us, faults.read_us) = ((50_000, 400_000), 50));
    for _ in 0..rounds {
        if wait_for_incoming_snapshot(&disk, Duration::from_secs(15)).await {
            has_begun = true;
            tokio::time::sleep(random_duration(0, 4000)).await;
        }
        // The outage lasts long enough for the peers to detect it.
        let outage = tokio::time::sleep(random_duration(5_500, 9_000));
        match group.process(node_id) {
            Some(process) if draw().one_in(2) => pause(group, node_id, &process, outage).await,
            _ => {
                isolate(group, node_id, true, true);
                outage.await;
                group.heal_links();
            }
        }
    }
    disk.set_faults(|faults| (faults.directory_op_us, faults.read_us) = ((0, 0), 0));
    has_begun
}

/// Repeatedly crashes a wiped node at a random disk operation after it has started to receive a
/// snapshot.
pub async fn kill_install(group: &impl Replicas, node_id: u64, rounds: u32) {
    let disk = group.disk(node_id);
    for _ in 0..rounds {
        if wait_for_incoming_snapshot(&disk, Duration::from_secs(15)).await {
            disk.set_faults(|faults| faults.crash_at_change = Some(draw().between(1, 250)));
        }
        tokio::time::sleep(random_duration(500, 2_000)).await;
    }
    disk.set_faults(|faults| faults.crash_at_change = None);
}

/// Makes the leader's disk reads hang while the wiped node `node_id` fetches a snapshot from it,
/// and transfers leadership to a third node. Returns the node whose reads hung, if any.
pub async fn hang_source(group: &impl Replicas, node_id: u64) -> Option<u64> {
    slow_links_to(group, node_id);
    let is_receiving =
        wait_for_incoming_snapshot(&group.disk(node_id), Duration::from_secs(15)).await;
    let source = group.leader().filter(|_| is_receiving);
    if let Some(source) = source {
        group.disk(source).set_faults(|faults| faults.read_us = 1_000_000_000);
        let successor = group.ids().find(|other| ![source, node_id].contains(other));
        for _ in 0..10 {
            group.transfer(source, successor).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        group.heal_links();
        // The wiped node waits a minute before it fetches the snapshot from another node.
        group.wait_for_healthy(REJOIN_TIMEOUT).await;
        group.disk(source).set_faults(|faults| faults.read_us = 0);
    }
    group.heal_links();
    source
}

/// Waits until a disk starts to receive a snapshot. Returns `false` on timeout.
pub async fn wait_for_incoming_snapshot(disk: &Disk, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if disk.files().iter().any(|path| path.starts_with("incoming")) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    false
}

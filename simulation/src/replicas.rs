//! Faults within one replicated broker group, which the plan `moves` shares with the plans that
//! simulate a single broker group.

use std::sync::Arc;
use std::time::Duration;

use raftmq_broker::Config;
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::net::LinkQuality;
use raftmq_env::{Disk, Process, draw, net, trace};
use tokio::time::Instant;

use crate::cluster::{self, Cluster, Crash, REJOIN_TIMEOUT, eventually};
use crate::loss::Loss;

/// The simulated host of the second process in `Fault::DuplicateNodeId`.
const DUPLICATE_NODE_HOST: u64 = 99;

/// The nodes of a broker group. Each is identified by the `node_id` of its simulated process.
pub trait Replicas {
    fn ids(&self) -> std::vec::IntoIter<u64>;
    fn disk(&self, node_id: u64) -> Disk;
    fn process(&self, node_id: u64) -> Option<Process>;
    fn broker(&self, node_id: u64) -> Option<Arc<SimulatedBroker>>;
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
    /// Waits until every node is a caught-up voter, and otherwise reports a violation.
    async fn wait_for_rejoin(&self);
    /// Kills a node, destroys the data that `loss` names on its disk, and restarts it.
    async fn lose(&self, node_id: u64, loss: Loss);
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

    fn broker(&self, node_id: u64) -> Option<Arc<SimulatedBroker>> {
        self.node(node_id).map(|(_, broker)| broker)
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

    async fn wait_for_rejoin(&self) {
        cluster::wait_for_rejoin(self).await;
    }

    async fn lose(&self, node_id: u64, loss: Loss) {
        let crash = Crash { loss, downtime: random_duration(10, 500), ..Crash::default() };
        self.kill(node_id, crash, "disk data loss");
        tokio::time::sleep(Duration::from_secs(1)).await;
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

/// Kills a node and destroys the data that `loss` names on its disk, then runs `during_restart` as
/// the node restarts.
///
/// Does nothing unless all nodes are healthy, because the group cannot survive two concurrent
/// losses.
pub async fn lose_disk(
    group: &impl Replicas,
    node_id: u64,
    loss: Loss,
    during_restart: impl Future<Output = ()>,
) {
    if group.wait_for_healthy(Duration::from_secs(10)).await {
        group.lose(node_id, loss).await;
        during_restart.await;
    }
}

/// Corrupts an old entry on a node, makes that node the leader, and wipes the node `other`, which
/// then needs that entry.
pub async fn corrupt_source(group: &impl Replicas, node_id: u64, other: u64) {
    lose_disk(group, node_id, Loss::OldEntry, group.wait_for_rejoin()).await;
    if let Some(leader) = group.leader().filter(|leader| *leader != node_id) {
        group.transfer(leader, Some(node_id)).await;
    }
    let catch_up = async { tokio::time::sleep(Duration::from_secs(20)).await };
    lose_disk(group, other, Loss::Everything, catch_up).await;
    // Wipe the node with the corrupt log, as an operator would.
    lose_disk(group, node_id, Loss::Everything, group.wait_for_rejoin()).await;
}

/// Waits until two nodes have repaired their logs from each other and elected a leader.
pub async fn wait_for_corrupt_pair(group: &impl Replicas) {
    if !eventually(Duration::from_secs(40), || group.leader().is_some()).await {
        trace::violation(format_args!("two nodes that need entries from each other did not start"));
    }
}

/// Waits until a node has diverged and rebuilt its state. Once it has diverged, `diverged_index`
/// returns a log index that the rebuilt state must reach.
pub async fn wait_for_repair(
    group: &impl Replicas,
    node_id: u64,
    diverged_index: impl Fn() -> Option<u64>,
) {
    let raft = |id| group.broker(id).map(|broker| broker.raft());
    let is_rebuilt = || {
        let own =
            raft(node_id).filter(|handle| !handle.is_quarantined()).map(|handle| handle.applied());
        own.zip(diverged_index()).is_some_and(|(own, index)| {
            own.position.map_or(0, |position| position.index) >= index
                && group
                    .ids()
                    .filter_map(raft)
                    .all(|other| other.applied().state_hash == own.state_hash)
        })
    };
    if !eventually(REJOIN_TIMEOUT, is_rebuilt).await {
        trace::violation(format_args!("node {node_id} did not repair its diverged state"));
    }
}

/// Runs a process with an empty disk on another host for a while. `config` gives it a member's ID.
pub async fn run_duplicate(config: impl FnOnce(&Process) -> Config) {
    let process = Process::start(DUPLICATE_NODE_HOST, draw().between(0, u64::MAX), Disk::default());
    let config = config(&process);
    tokio::spawn(process.run(async move {
        let on_fatal = Arc::new(|_: &std::io::Error| ());
        let broker = SimulatedBroker::start(config, on_fatal, |machine| machine).await;
        std::future::pending::<()>().await;
        drop(broker);
    }));
    tokio::time::sleep(Duration::from_secs(15)).await;
    process.kill("duplicate node stopped");
}

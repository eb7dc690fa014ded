//! Faults of single replicas: pauses, lost disks and interrupted snapshots.

use std::sync::Arc;
use std::time::Duration;

use raftmq_broker::Config;
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::net::LinkQuality;
use raftmq_env::{Disk, Process, draw, net, trace};
use tokio::time::Instant;

use crate::group::nodes::{
    BrokerGroup, Crash, REJOIN_TIMEOUT, heal_links, transfer, wait_for_healthy, wait_for_rejoin,
};
use crate::loss::Loss;
use crate::plan::Feature;
use crate::random::random_duration;
use crate::wait::eventually;

/// The simulated host of the second process in `Fault::DuplicateNodeId`.
const DUPLICATE_NODE_HOST: u64 = 99;

/// Throttles the links to a node to 10 ms per KiB.
pub fn slow_links_to(group: &BrokerGroup, node_id: u64) {
    let quality = LinkQuality { delay_us: group.plan.delay_us, kib_us: 10_000, lost_permille: 0 };
    let others = group.ids().filter(|other| *other != node_id);
    others.for_each(|other| net::set_quality(group.host(other), group.host(node_id), quality));
}

/// Isolates a node by cutting its outbound links, its inbound links, or both.
pub fn isolate(group: &BrokerGroup, node_id: u64, outbound: bool, inbound: bool) {
    group.set_impaired(node_id, true);
    for other in group.ids().filter(|other| *other != node_id) {
        net::set_cut(group.host(node_id), group.host(other), outbound);
        net::set_cut(group.host(other), group.host(node_id), inbound);
    }
}

/// Pauses a node until `duration` completes.
pub async fn pause(
    group: &BrokerGroup,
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
pub async fn interrupt_install(group: &BrokerGroup, node_id: u64, rounds: u32) {
    let disk = group.disk(node_id);
    disk.set_faults(|faults| (faults.directory_op_us, faults.read_us) = ((50_000, 400_000), 50));
    for _ in 0..rounds {
        if wait_for_incoming_snapshot(&disk, Duration::from_secs(15)).await {
            tokio::time::sleep(random_duration(0, 4000)).await;
        }
        // The outage lasts long enough for the peers to detect it.
        let outage = tokio::time::sleep(random_duration(5_500, 9_000));
        match group.process(node_id) {
            Some(process) if draw().one_in(2) => pause(group, node_id, &process, outage).await,
            _ => {
                isolate(group, node_id, true, true);
                outage.await;
                heal_links(group);
            }
        }
    }
    disk.set_faults(|faults| (faults.directory_op_us, faults.read_us) = ((0, 0), 0));
}

/// Repeatedly crashes a wiped node at a random disk operation after it has started to receive a
/// snapshot.
pub async fn kill_install(group: &BrokerGroup, node_id: u64, rounds: u32) {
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
/// and transfers leadership to a third node.
pub async fn hang_source(group: &BrokerGroup, node_id: u64) {
    slow_links_to(group, node_id);
    let is_receiving =
        wait_for_incoming_snapshot(&group.disk(node_id), Duration::from_secs(15)).await;
    let source = if is_receiving { group.leader() } else { None };
    if let Some(source) = source {
        group.disk(source).set_faults(|faults| faults.read_us = 1_000_000_000);
        let successor = group.ids().find(|other| ![source, node_id].contains(other));
        for _ in 0..10 {
            transfer(group, source, successor).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        heal_links(group);
        // The wiped node waits a minute before it fetches the snapshot from another node.
        wait_for_healthy(group, REJOIN_TIMEOUT).await;
        group.disk(source).set_faults(|faults| faults.read_us = 0);
        if group.plan.has(Feature::Moves) {
            // A move whose read already hangs would outlast the run.
            group.kill(source, Crash::default(), "restarted with a new disk controller");
        }
    }
    heal_links(group);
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
    group: &BrokerGroup,
    node_id: u64,
    loss: Loss,
    during_restart: impl Future<Output = ()>,
) {
    if wait_for_healthy(group, Duration::from_secs(10)).await {
        let crash = Crash { loss, downtime: random_duration(10, 500), ..Crash::default() };
        group.kill(node_id, crash, "disk data loss");
        tokio::time::sleep(Duration::from_secs(1)).await;
        during_restart.await;
    }
}

/// Corrupts an old entry on a node, makes that node the leader, and wipes the node `other`, which
/// then needs that entry.
pub async fn corrupt_source(group: &BrokerGroup, node_id: u64, other: u64) {
    lose_disk(group, node_id, Loss::OldEntry, wait_for_rejoin(group)).await;
    if let Some(leader) = group.leader().filter(|leader| *leader != node_id) {
        transfer(group, leader, Some(node_id)).await;
    }
    let catch_up = async { tokio::time::sleep(Duration::from_secs(20)).await };
    lose_disk(group, other, Loss::Everything, catch_up).await;
    // Wipe the node with the corrupt log, as an operator would.
    lose_disk(group, node_id, Loss::Everything, wait_for_rejoin(group)).await;
}

/// Waits until two nodes have repaired their logs from each other and elected a leader.
pub async fn wait_for_corrupt_pair(group: &BrokerGroup) {
    if !eventually(Duration::from_secs(40), || group.leader().is_some()).await {
        trace::violation(format_args!("two nodes that need entries from each other did not start"));
    }
}

/// Waits until a node has diverged and rebuilt its state. Once it has diverged, `diverged_index`
/// returns a log index that the rebuilt state must reach.
pub async fn wait_for_repair(
    group: &BrokerGroup,
    node_id: u64,
    diverged_index: impl Fn() -> Option<u64>,
) {
    let raft = |id| group.node(id).map(|(_, broker)| broker.raft());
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

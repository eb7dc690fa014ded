//! Wipes the leader of a source or a target, and disrupts the installation of its snapshot.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::net::LinkQuality;
use raftmq_env::{Disk, Process, trace};
use tokio::time::timeout;

use crate::catalog::world::{LINK_DELAY_US, World, pick, set_cut, set_quality};
use crate::cluster::{REJOIN_TIMEOUT, eventually, request_transfer};
use crate::loss::Loss;
use crate::replicas::{self, Replicas};
use crate::votes;

/// The time for which a fault waits for a snapshot to arrive.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(15);

/// The faults, which [`crate::plan::Fault`] documents.
#[derive(Clone, Copy, Debug)]
enum Fault {
    InterruptedInstall,
    KilledInstall,
    SlowJoin,
    HungSource,
    SmallDisk,
}

const FAULTS: [Fault; 5] = [
    Fault::InterruptedInstall,
    Fault::KilledInstall,
    Fault::SlowJoin,
    Fault::HungSource,
    Fault::SmallDisk,
];

/// The nodes of the broker group `index`.
pub struct Nodes<'a> {
    pub world: &'a World,
    pub index: usize,
}

impl Nodes<'_> {
    fn node(&self, host: u64) -> Option<(Process, Arc<SimulatedBroker>)> {
        self.world.nodes(self.index).into_iter().find(|(process, _)| process.node_id() == host)
    }

    /// Returns whether there is a leader, and every node is a caught-up voter.
    pub fn is_healthy(&self) -> bool {
        let Some((_, leader)) = self.world.leader(self.index) else { return false };
        let voter_count = leader.raft().members().iter().filter(|member| member.voter).count();
        let is_ready = |host| {
            let status = self.node(host).map(|(_, broker)| broker.raft().status());
            status.is_some_and(|status| status.not_ready.is_empty() && !status.is_fetching)
        };
        voter_count == self.ids().len() && self.ids().all(is_ready)
    }

    /// Returns whether the broker group tolerates a node that loses data or has a wrong clock.
    pub fn allows_faulty_replica(&self) -> bool {
        self.ids().len() > 1 && !self.world.has_faulty_replica.load(Ordering::Relaxed)
    }

    /// Returns whether the broker group tolerates a wiped node, which then needs a snapshot.
    pub fn allows_snapshot_fault(&self) -> bool {
        let nodes = self.world.nodes(self.index);
        self.allows_faulty_replica()
            && nodes.iter().all(|(_, broker)| broker.raft().status().raft_first_index > 1)
    }

    /// Restarts a node after a loss on its disk, and returns whether the disk had such data.
    pub async fn restart_with(&self, host: u64, loss: Loss) -> bool {
        let world = self.world;
        world.kill(host);
        let has_effect = loss.inject(&world.disk(host));
        let may_refuse_start = has_effect && loss.affects_durable_state();
        if may_refuse_start {
            votes::forget(host);
        }
        let started = timeout(REJOIN_TIMEOUT, Box::pin(world.start_node(self.index, host))).await;
        match started {
            Ok(Ok(())) => (),
            // An operator would wipe the disk.
            Ok(Err(_)) if may_refuse_start => {
                world.kill(host);
                world.disk(host).wipe();
                self.restart(host).await;
            }
            failed => trace::violation(format_args!(
                "host {host} lost {loss:?} and did not start: {failed:?}"
            )),
        }
        has_effect
    }

    async fn restart(&self, host: u64) {
        self.world.kill(host);
        Box::pin(self.world.start(self.index)).await;
    }
}

impl Replicas for Nodes<'_> {
    fn ids(&self) -> std::vec::IntoIter<u64> {
        self.world.broker_group(self.index).hosts.into_iter()
    }

    fn disk(&self, host: u64) -> Disk {
        self.world.disk(host)
    }

    fn process(&self, host: u64) -> Option<Process> {
        self.node(host).map(|(process, _)| process)
    }

    fn broker(&self, host: u64) -> Option<Arc<SimulatedBroker>> {
        self.node(host).map(|(_, broker)| broker)
    }

    fn leader(&self) -> Option<u64> {
        self.world.leader(self.index).map(|(process, _)| process.node_id())
    }

    fn delay_us(&self) -> (u64, u64) {
        LINK_DELAY_US
    }

    fn heal_links(&self) {
        let hosts = self.world.broker_group(self.index).hosts;
        let quality = LinkQuality { delay_us: LINK_DELAY_US, ..LinkQuality::default() };
        set_quality(&hosts, &hosts, quality);
        set_cut(&hosts, &hosts, false);
    }

    async fn transfer(&self, from: u64, to: Option<u64>) {
        let Some((process, broker)) = self.node(from) else { return };
        let successor = to.and_then(|host| self.node(host));
        let node_id = successor.map(|(_, successor)| successor.raft().status().node_id);
        request_transfer(&process, &broker, node_id).await;
    }

    async fn wait_for_rejoin(&self) {
        if !self.wait_for_healthy(REJOIN_TIMEOUT).await {
            let nodes = self.world.nodes(self.index);
            let reasons: Vec<_> =
                nodes.iter().map(|(_, broker)| broker.raft().status().not_ready).collect();
            let index = self.index;
            trace::violation(format_args!("broker group {index} stays unhealthy: {reasons:?}"));
        }
    }

    async fn lose(&self, host: u64, loss: Loss) {
        self.restart_with(host, loss).await;
    }

    async fn wait_for_healthy(&self, timeout: Duration) -> bool {
        eventually(timeout, || self.is_healthy()).await
    }
}

/// Makes a node build a snapshot in the background.
pub fn start_snapshot(process: &Process, broker: &SimulatedBroker) {
    let raft = broker.raft();
    tokio::spawn(process.run(async move { raft.snapshot().await }));
}

/// Injects a random snapshot fault, and waits until the wiped node has rejoined.
pub async fn inject(nodes: &Nodes<'_>) {
    let Some(fault) = pick(FAULTS) else { return };
    let Some(host) = nodes.leader() else { return };
    let world = nodes.world;
    trace::record(format_args!("fault {fault:?} hits broker group {}", nodes.index));
    world.kill(host);
    let used_bytes = world.disk(host).used_bytes();
    world.disk(host).wipe();
    votes::forget(host);
    // The move stalls until the election, so these snapshots can capture its current phase.
    for (process, broker) in world.nodes(nodes.index) {
        start_snapshot(&process, &broker);
    }
    Box::pin(world.start(nodes.index)).await;
    let has_effect = match fault {
        Fault::InterruptedInstall => replicas::interrupt_install(nodes, host, 1).await,
        Fault::KilledInstall => kill_install(nodes, host).await,
        Fault::SlowJoin => {
            replicas::slow_links_to(nodes, host);
            replicas::wait_for_incoming_snapshot(&world.disk(host), SNAPSHOT_TIMEOUT).await
        }
        Fault::HungSource => hang_source(nodes, host).await,
        Fault::SmallDisk => {
            limit_disk(nodes, host, used_bytes * 3 / 2).await;
            true
        }
    };
    nodes.wait_for_rejoin().await;
    nodes.heal_links();
    // Clients observe the installed state only if its node leads.
    if let Some(leader) = nodes.leader().filter(|leader| *leader != host) {
        nodes.transfer(leader, Some(host)).await;
    }
    if has_effect {
        world.record_coverage(&format!("{fault:?}"));
    }
}

/// Limits the disk of a node while it rejoins. The move may fill the disk, in which case the node
/// restarts with a larger one.
async fn limit_disk(nodes: &Nodes<'_>, host: u64, size_bytes: u64) {
    let disk = nodes.disk(host);
    disk.set_faults(|faults| faults.size_bytes = Some(size_bytes));
    let has_rejoined = nodes.wait_for_healthy(SNAPSHOT_TIMEOUT).await;
    disk.set_faults(|faults| faults.size_bytes = None);
    if !has_rejoined || nodes.process(host).is_none_or(|process| process.is_dead()) {
        nodes.restart(host).await;
    }
}

/// Crashes and restarts a node that receives a snapshot. Returns whether it has crashed.
async fn kill_install(nodes: &Nodes<'_>, host: u64) -> bool {
    let Some(process) = nodes.process(host) else { return false };
    tokio::select! {
        biased;
        _ = process.wait_for_exit() => (),
        () = replicas::kill_install(nodes, host, 1) => return false,
    }
    process.disk().crash(false);
    nodes.restart(host).await;
    true
}

/// Makes the reads of the node that sends the snapshot hang. Returns whether there was such a node.
async fn hang_source(nodes: &Nodes<'_>, host: u64) -> bool {
    let Some(source) = replicas::hang_source(nodes, host).await else { return false };
    nodes.wait_for_rejoin().await;
    // A read that already hangs would outlast the run.
    nodes.restart(source).await;
    true
}

//! The simulated nodes of a broker group. A supervisor task starts each node, monitors it and restarts it
//! after a crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_broker::{Config, Member, StartError, Tls};
use raftmq_env::disk::FAILED_FLUSH;
use raftmq_env::net::LinkQuality;
use raftmq_env::{Disk, Process, draw, net, trace};
use raftmq_raft_store::FatalError;
use raftmq_raft_store::commit_log::VoteRecord;

use super::invariants::Checks;
use super::{checkpoints, votes};
use crate::log_file;
use crate::loss::Loss;
use crate::plan::{Feature, PREFERRED_NODE, Plan, RETURN_DELAY, SMALL_DISK_BYTES};
use crate::wait::eventually;

/// Part of the error message for a full disk. Raft stopping with this error is not a violation.
const FULL_DISK: &str = "no storage space";

/// The time within which a node that lost its disk must become a voter again, absent other faults.
pub const REJOIN_TIMEOUT: Duration = Duration::from_secs(90);

/// The interval at which node status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The delay before the first transaction check, and the interval between checks.
const TRANSACTION_CHECK: Duration = Duration::from_secs(2);

/// A node that is at most this many entries behind the leader counts as caught up.
const CAUGHT_UP_ENTRIES: u64 = 256;

/// The number of nodes that can replace a member in one run.
const SPARE_NODES: u64 = 3;

/// The time after which all client requests to stopped nodes have timed out.
pub const CLIENT_TIMEOUTS_END: Duration = Duration::from_secs(6);

/// The site that is active at first, and its standby.
const SITES: [&str; 2] = ["main", "west"];
/// The one-way latency between the sites, in microseconds.
const SITE_DELAY_US: (u64, u64) = (15_000, 16_000);

/// The hosts of the name servers.
pub const NAME_SERVERS: [u64; 2] = [91, 92];
const FOUNDER: &str = "broker-0";

/// The nodes of one broker group.
pub struct BrokerGroup {
    /// The position in the cluster, from which the hosts are derived.
    pub index: usize,
    pub name: String,
    /// The number of nodes in the first site, which are the voters at first.
    pub size: u64,
    /// The number of nodes in the second site, whose IDs follow.
    standby_size: u64,
    /// The site of the voters, or `None` during a switch.
    active_site: Mutex<Option<&'static str>>,
    /// Whether nodes register with the name servers, from their next start.
    pub has_name_servers: AtomicBool,
    /// Whether clients can reach the nodes.
    pub is_reachable: AtomicBool,
    pub plan: Plan,
    pub checks: Arc<Checks>,
    /// The process whose disk holds the object store and the backups. It never dies.
    pub storage: Process,
    nodes: Vec<Mutex<Slot>>,
    /// The nodes that should run, in ascending order.
    members: Mutex<Vec<u64>>,
    /// Whether nodes are prevented from starting.
    is_stopped: AtomicBool,
}

/// The simulation's record of one node, which survives the node's restarts.
struct Slot {
    disk: Disk,
    process: Option<Process>,
    broker: Option<Arc<SimulatedBroker>>,
    next_crash: Crash,
    /// Whether a fault keeps the running node from participating in the group.
    is_impaired: bool,
    /// Whether the node has been seen as a caught-up voter since it last lost log entries or its
    /// vote.
    is_voter: bool,
    /// The error of the host's clock, with which each of its processes starts.
    clock_error_ms: i64,
    fate: Fate,
}

/// What the loss of a site has done to a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Member,
    /// The node stays down.
    Lost,
    /// The node runs with the log of a replaced broker group, which the checks no longer model.
    Replaced,
}

/// The parameters of a node's next crash.
#[derive(Clone, Copy, Debug)]
pub struct Crash {
    /// Whether the host loses power, and with it unflushed data.
    pub power_lost: bool,
    /// The time until the node restarts.
    pub downtime: Duration,
    /// The data that the disk loses while the node is down.
    pub loss: Loss,
}

impl Default for Crash {
    fn default() -> Self {
        let downtime = Duration::from_millis(300);
        Self { power_lost: false, downtime, loss: Loss::Nothing }
    }
}

impl BrokerGroup {
    /// Creates the nodes without starting them.
    pub fn new(index: usize, name: String, size: u64, plan: Plan, storage: Process) -> Arc<Self> {
        let capacity = plan.has(Feature::SmallDisks).then_some(SMALL_DISK_BYTES);
        let standby_size = plan.standby_size.min(size);
        let node_count = size + standby_size;
        let disks: Vec<Disk> = (0..node_count + SPARE_NODES).map(|_| Disk::new(capacity)).collect();
        let nodes = disks.iter().map(|disk| {
            disk.set_faults(|faults| faults.flush_us = plan.flush_us);
            Mutex::new(Slot {
                disk: disk.clone(),
                process: None,
                broker: None,
                next_crash: Crash::default(),
                is_impaired: false,
                is_voter: false,
                clock_error_ms: 0,
                fate: Fate::Member,
            })
        });
        let nodes = nodes.collect();
        let checks = Checks::new(disks, &plan);
        let members = Mutex::new((1..=node_count).collect());

        let group = Arc::new(Self {
            index,
            name,
            size,
            standby_size,
            active_site: Mutex::new(Some(SITES[0])),
            has_name_servers: AtomicBool::new(plan.has_several_groups()),
            is_reachable: AtomicBool::new(true),
            plan,
            checks,
            storage,
            nodes,
            members,
            is_stopped: AtomicBool::new(false),
        });
        group.checks.set_quorum(group.quorum_min());
        group
    }

    /// Returns the ids of the nodes that should run.
    pub fn ids(&self) -> std::vec::IntoIter<u64> {
        let mut ids = self.members.lock().clone();
        ids.retain(|node_id| self.slot(*node_id).fate == Fate::Member);
        ids.into_iter()
    }

    /// Returns the quorum of the smaller site.
    pub fn quorum_min(&self) -> usize {
        (if self.standby_size == 0 { self.size } else { self.standby_size }) as usize / 2 + 1
    }

    pub fn site(&self, node_id: u64) -> &'static str {
        SITES[usize::from(self.standby_size > 0 && node_id > self.size)]
    }

    fn is_active(&self, node_id: u64) -> bool {
        *self.active_site.lock() == Some(self.site(node_id))
    }

    /// Returns the ids of the nodes that should be voters.
    pub fn active_ids(&self) -> Vec<u64> {
        self.ids().filter(|node_id| self.is_active(*node_id)).collect()
    }

    /// Returns the hosts of the active site, and those of the standby.
    pub fn site_hosts(&self) -> [Vec<u64>; 2] {
        let in_site = |is_active| self.ids().filter(move |id| self.is_active(*id) == is_active);
        [true, false].map(|is_active| in_site(is_active).map(|id| self.host(id)).collect())
    }

    /// Records that the voters are about to change, and returns the standby site.
    pub fn begin_switch(&self) -> &'static str {
        self.ids().for_each(|node_id| self.slot(node_id).is_voter = false);
        SITES[usize::from(self.active_site.lock().take() == Some(SITES[0]))]
    }

    pub fn end_switch(&self, site: &'static str) {
        *self.active_site.lock() = Some(site);
    }

    pub fn set_fate(&self, node_id: u64, fate: Fate) {
        self.slot(node_id).fate = fate;
    }

    fn is_replaced(&self, node_id: u64) -> bool {
        self.slot(node_id).fate == Fate::Replaced
    }

    /// Starts all nodes, and keeps them running.
    pub fn start(self: &Arc<Self>) {
        heal_links(self);
        for node_id in self.ids() {
            tokio::spawn(self.clone().supervise(node_id));
        }
    }

    /// Returns the host of a node, which identifies it in the network and in the trace.
    pub fn host(&self, node_id: u64) -> u64 {
        10 * self.index as u64 + node_id
    }

    pub fn hosts(&self) -> Vec<u64> {
        self.ids().map(|node_id| self.host(node_id)).collect()
    }

    /// Returns the nodes that are up.
    pub fn nodes(&self) -> Vec<(Process, Arc<SimulatedBroker>)> {
        self.ids().filter_map(|node_id| self.node(node_id)).collect()
    }

    /// Returns the id of a random node.
    pub fn any_id(&self) -> u64 {
        let ids: Vec<_> = self.ids().collect();
        ids[draw().between(0, ids.len() as u64 - 1) as usize]
    }

    /// Returns the nodes that are up and have clients, which a standby has only after a switch.
    pub fn serving_nodes(&self) -> Vec<(Process, Arc<SimulatedBroker>)> {
        let serving = |id| self.node(id).filter(|(_, broker)| broker.raft().serves_clients(id));
        self.ids().filter_map(serving).collect()
    }

    /// Starts a node with a new id and an empty disk, if there is a spare one.
    pub fn start_spare(self: &Arc<Self>) -> Option<u64> {
        let node_id =
            self.ids().last().map(|last| last + 1).filter(|id| *id <= self.nodes.len() as u64)?;
        self.members.lock().push(node_id);
        tokio::spawn(self.clone().supervise(node_id));
        Some(node_id)
    }

    /// Kills a node permanently.
    pub fn retire(&self, node_id: u64) {
        self.members.lock().retain(|id| *id != node_id);
        self.kill(node_id, Crash::default(), "replaced");
    }

    /// Kills all nodes, runs `work`, and then lets the nodes restart.
    pub async fn while_stopped<T>(&self, work: impl Future<Output = T>) -> T {
        self.is_stopped.store(true, Ordering::Relaxed);
        let power_lost = draw().one_in(2);
        for node_id in self.ids() {
            self.kill(node_id, Crash { power_lost, ..Crash::default() }, "whole group stopped");
        }
        tokio::time::sleep(CLIENT_TIMEOUTS_END).await;
        let result = work.await;
        self.is_stopped.store(false, Ordering::Relaxed);
        result
    }

    /// Forgets a node's vote and voter status, because it lost log entries or its vote, or its data
    /// directory was replaced. It must rejoin as a new member.
    pub fn forget(&self, node_id: u64) {
        self.slot(node_id).is_voter = false;
        votes::forget(self.host(node_id));
    }

    /// Returns the `tiered_storage_url` setting: the object store location, if tiered storage is enabled.
    pub fn tiered_storage_url(&self) -> Option<String> {
        let location = self.storage.directory().join(self.tier_folder());
        self.plan.has(Feature::Tiering).then(|| location.display().to_string())
    }

    /// Returns the folder of this broker group in the object store.
    pub fn tier_folder(&self) -> String {
        format!("tier-{}", self.index)
    }

    /// Returns the process and the broker of the leader.
    pub fn leader_node(&self) -> Option<(Process, Arc<SimulatedBroker>)> {
        self.node(self.leader()?)
    }

    fn slot(&self, node_id: u64) -> parking_lot::MutexGuard<'_, Slot> {
        self.nodes[node_id as usize - 1].lock()
    }

    /// Returns the process and the broker of a node, if it is up.
    pub fn node(&self, node_id: u64) -> Option<(Process, Arc<SimulatedBroker>)> {
        let slot = self.slot(node_id);
        Some((slot.process.clone()?, slot.broker.clone()?))
    }

    /// Returns the process of a node, even if the node is still starting.
    pub fn process(&self, node_id: u64) -> Option<Process> {
        self.slot(node_id).process.clone()
    }

    /// Returns the disk of a node.
    pub fn disk(&self, node_id: u64) -> Disk {
        self.slot(node_id).disk.clone()
    }

    /// Returns the first node that considers itself the serving leader.
    pub fn leader(&self) -> Option<u64> {
        let is_leader = |node_id: &u64| {
            self.node(*node_id).is_some_and(|(_, broker)| broker.leading_term().is_some())
        };
        self.ids().find(is_leader)
    }

    /// Records whether a fault keeps a node from participating in the group.
    pub fn set_impaired(&self, node_id: u64, is_impaired: bool) {
        self.slot(node_id).is_impaired = is_impaired;
    }

    /// Sets the error of a host's wall clock, which survives restarts.
    pub fn set_clock_error_ms(&self, node_id: u64, error_ms: i64) {
        self.slot(node_id).clock_error_ms = error_ms;
        if let Some(process) = self.process(node_id) {
            process.set_clock_skew_ms(error_ms);
        }
    }

    /// Marks each node that is up, caught up and a voter, and returns whether all nodes are. Those of
    /// a standby must be learners instead. Returns `false` if there is no leader.
    pub fn refresh_voters(&self) -> bool {
        let Some((_, leader)) = self.leader_node() else {
            return false;
        };
        let members = leader.raft().members();
        let applied = leader.raft().status().applied_index;
        let mut all = true;
        for node_id in self.ids() {
            // A node that is still catching up reports an outdated membership.
            let is_active = self.is_active(node_id);
            let has_role =
                members.iter().any(|own| own.node_id == node_id && own.voter == is_active)
                    && self.node(node_id).is_some_and(|(_, broker)| {
                        let status = broker.raft().status();
                        status.is_member && status.applied_index + CAUGHT_UP_ENTRIES >= applied
                    });
            self.slot(node_id).is_voter |= has_role && is_active;
            all &= has_role;
        }
        all
    }

    /// Returns whether a quorum of voters is running and not impaired by a fault.
    pub fn is_healthy(&self) -> bool {
        let healthy = self.ids().filter(|node_id| {
            let slot = self.slot(*node_id);
            slot.broker.is_some() && slot.is_voter && !slot.is_impaired
        });
        let size = if self.is_active(1) { self.size } else { self.standby_size };
        healthy.count() as u64 > size / 2
    }

    /// Sets the parameters of a node's next crash, whenever it happens.
    pub fn set_next_crash(&self, node_id: u64, crash: Crash) {
        self.slot(node_id).next_crash = crash;
    }

    /// Kills the process of a node.
    pub fn kill(&self, node_id: u64, crash: Crash, reason: &str) {
        self.set_next_crash(node_id, crash);
        net::set_power(self.host(node_id), !crash.power_lost);
        if let Some(process) = self.process(node_id) {
            process.kill(reason);
        }
    }

    /// Returns whether every node is up, has its role, and has the same applied index, state hash and
    /// last log index.
    pub fn has_converged(&self) -> bool {
        let mut first = None;
        self.ids().all(|node_id| {
            let Some((_, broker)) = self.node(node_id) else { return false };
            let status = broker.raft().status();
            let progress = (status.applied_index, status.state_hash, status.last_log_index);
            status.is_voter() == self.is_active(node_id)
                && *first.get_or_insert(progress) == progress
        })
    }

    /// Starts a node and restarts it whenever it dies, until it is retired.
    async fn supervise(self: Arc<Self>, node_id: u64) {
        let disk = self.disk(node_id);
        let mut pre_crash: Option<PreCrashState> = None;
        for incarnation in 0.. {
            while self.is_stopped.load(Ordering::Relaxed) || self.slot(node_id).fate == Fate::Lost {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if !self.members.lock().contains(&node_id) {
                return;
            }
            net::set_power(self.host(node_id), true);
            let process = Process::start(self.host(node_id), incarnation, disk.clone());
            process.set_clock_skew_ms(self.slot(node_id).clock_error_ms);
            self.slot(node_id).process = Some(process.clone());
            trace::record(format_args!("{process:?} starts"));
            let start = process.run(start(self.clone(), node_id, process.clone()));
            tokio::select! {
                biased;
                _ = process.wait_for_exit() => (),
                started = start => self.on_started(node_id, &process, started, pre_crash.take()),
            }
            let reason = process.wait_for_exit().await;
            let crash = {
                let mut slot = self.slot(node_id);
                slot.broker = None;
                std::mem::take(&mut slot.next_crash)
            };
            // A crash that a disk fault triggers bypasses `kill`, so cut the power here too.
            if crash.power_lost {
                net::set_power(self.host(node_id), false);
            }
            let mut state = PreCrashState {
                last_index: log_file::last_index(&disk),
                vote: votes::last_persisted(self.host(node_id)),
                volume_id: self.checks.volume_id(self.host(node_id)),
                loss: Loss::Nothing,
            };
            disk.crash(crash.power_lost);
            tokio::time::sleep(crash.downtime).await;
            if crash.loss.inject(&disk) {
                state.loss = crash.loss;
                if crash.loss.affects_durable_state() {
                    self.forget(node_id);
                }
            }
            pre_crash = Some(state);
            trace::record(format_args!("{process:?} was down: {reason}"));
        }
    }

    /// Checks the outcome of a start against the state before the crash, and starts monitoring the
    /// node.
    fn on_started(
        self: &Arc<Self>,
        node_id: u64,
        process: &Process,
        started: Result<SimulatedBroker, StartError>,
        pre_crash: Option<PreCrashState>,
    ) {
        let loss = pre_crash.as_ref().map_or(Loss::Nothing, |state| state.loss);
        let broker = match started {
            Ok(broker) => broker,
            Err(error) if error.to_string().contains(FAILED_FLUSH) => {
                self.kill(node_id, Crash::default(), "disk failure during startup");
                return;
            }
            Err(error) => {
                if !loss.affects_durable_state() {
                    trace::violation(format_args!(
                        "node {node_id} failed to start although it lost no log entry or vote: \
                         {error}"
                    ));
                }
                // Wipe the disk, as an operator would.
                let crash = Crash { loss: Loss::Everything, ..Crash::default() };
                self.kill(node_id, crash, "failed to start");
                return;
            }
        };
        if let Some(pre_crash) = pre_crash {
            pre_crash.check(node_id, &broker);
        }
        let broker = Arc::new(broker);
        self.slot(node_id).broker = Some(broker.clone());
        if !self.is_replaced(node_id) {
            self.checks.check_status(process, &broker.raft().status());
            tokio::spawn(process.run(monitor(self.clone(), process.clone(), broker.clone())));
        }
        let exiting = process.clone();
        tokio::spawn(process.run(async move {
            let error = broker.raft().failed().await;
            let reason = error.to_string();
            if error == FatalError::Restart {
                return exiting.kill(&reason);
            }
            // The peers may delete an entry between the node's start and its attempt to apply its own
            // corrupt copy. The next start then fetches a snapshot.
            let needs_snapshot = loss == Loss::OldEntry && reason.contains("have expired");
            // A real broker exits when Raft stops.
            if needs_snapshot || reason.contains(FAILED_FLUSH) || reason.contains(FULL_DISK) {
                exiting.kill(&format!("Raft stopped: {reason}"));
                return;
            }
            trace::violation(format_args!("Raft stopped unexpectedly on node {node_id}: {reason}"));
        }));
    }
}

/// The durable state that a node must still have after a crash.
struct PreCrashState {
    last_index: Option<u64>,
    vote: Option<VoteRecord>,
    volume_id: String,
    loss: Loss,
}

impl PreCrashState {
    fn check(&self, node_id: u64, broker: &SimulatedBroker) {
        let raft = broker.raft();
        // A node with a new volume id (a new data directory) rejoins as a new member and is not
        // bound by the old state.
        if raft.status().volume_id != self.volume_id {
            return;
        }
        if self.loss == Loss::NewestEntry {
            trace::violation(format_args!("node {node_id} started with a corrupt log"));
        }
        let last = raft.log().last().map(|last| last.index);
        if last < self.last_index {
            trace::violation(format_args!(
                "node {node_id} lost {:?}: its log was flushed up to {:?} but ends at {last:?}, \
                 and it is still a voter",
                self.loss, self.last_index
            ));
        }
        let vote = raft.log().vote();
        // A `committed` vote only records which leader the node follows, so it conflicts with no
        // vote in that term. A vote for the node itself is safe too, because the node then grants
        // no other vote in that term.
        let is_compatible = |persisted: VoteRecord| {
            vote.is_some_and(|vote| {
                vote.term > persisted.term
                    || (vote.term == persisted.term
                        && (vote.node_id == persisted.node_id
                            || vote.committed
                            || persisted.committed
                            || vote.node_id == node_id))
            })
        };
        if let Some(persisted) = self.vote
            && !is_compatible(persisted)
        {
            trace::violation(format_args!(
                "node {node_id} lost {:?}: it persisted {persisted:?} but started with {vote:?}",
                self.loss
            ));
        }
    }
}

async fn start(
    group: Arc<BrokerGroup>,
    node_id: u64,
    process: Process,
) -> Result<SimulatedBroker, StartError> {
    process.set_open_files_max(group.plan.open_files_max);
    let config = config(&group, &process, node_id);
    let dying = process.clone();
    let on_fatal = Arc::new(move |error: &std::io::Error| {
        let reason = error.to_string();
        if !reason.contains(FAILED_FLUSH) {
            trace::violation(format_args!("{dying:?} exited with a fatal error: {reason}"));
        }
        dying.kill(&format!("fatal error: {error}"));
    });
    let checks = group.checks.clone();
    let watched = process.clone();
    let is_replaced = group.is_replaced(node_id);
    let watch = move |machine| if is_replaced { machine } else { checks.watch(&watched, machine) };
    SimulatedBroker::start(config, on_fatal, watch).await
}

/// Returns the configuration of a process that claims `node_id`. Its addresses use
/// `process.node_id()`, which is not the member's host if the process impersonates the member.
pub fn config(group: &BrokerGroup, process: &Process, node_id: u64) -> Config {
    let plan = &group.plan;
    let host = process.node_id();
    let address = |host: u64, port: u16| format!("{}:{port}", net::host_name(host));
    let host_of = |member: u64| if member == node_id { host } else { group.host(member) };
    let members = (group.members.lock().iter().copied())
        .map(|member| Member { node_id: member, peer_address: address(host_of(member), 8082) })
        .collect();
    let name_servers: &[u64] =
        if group.has_name_servers.load(Ordering::Relaxed) { &NAME_SERVERS } else { &[] };
    Config {
        broker_group: group.name.clone(),
        founder: FOUNDER.to_owned(),
        name_servers: name_servers.iter().map(|host| address(*host, 9876)).collect(),
        auto_create_topics: true,
        allow_anonymous: true,
        node_id,
        members,
        client_listen: address(host, 8081),
        client_advertise: address(host, 8081),
        peer_listen: address(host, 8082),
        zone: Some(format!("zone-{node_id}")),
        site: group.site(node_id).to_owned(),
        leader_zone: plan.has(Feature::Zones).then(|| format!("zone-{PREFERRED_NODE}")),
        leader_return_delay: RETURN_DELAY,
        // The files are never read. The setting makes the nodes count as authenticated.
        tls: Tls::Files {
            certificate: "node.crt".into(),
            key: "node.key".into(),
            ca: Some("ca.crt".into()),
        },
        segment_bytes: plan.segment_bytes,
        // The cluster must ignore the retention of the other broker groups, even while one is the owner.
        retention: if group.name == FOUNDER { plan.retention } else { Duration::from_secs(1) },
        retention_bytes: if plan.has(Feature::Tiering) { 0 } else { plan.retention_bytes },
        local_retention_bytes: if plan.has(Feature::Tiering) { plan.retention_bytes } else { 0 },
        tiered_storage_url: group.tiered_storage_url(),
        local_retention: plan.tier_after,
        retention_interval: plan.retention_interval,
        timing: plan.timing.clone(),
        transaction_timeout: TRANSACTION_CHECK,
        transaction_check_interval: TRANSACTION_CHECK,
        // Check transactions indefinitely instead of rolling them back.
        transaction_check_max: 0,
        ..Config::single(process.directory())
    }
}

/// Checks the checkpoints and the status of a node for as long as it runs.
async fn monitor(group: Arc<BrokerGroup>, process: Process, broker: Arc<SimulatedBroker>) {
    checkpoints::watch(&broker);
    // Stagger the polls of different nodes.
    tokio::time::sleep(draw().micros(0, 50_000)).await;
    loop {
        group.checks.check_status(&process, &broker.raft().status());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Restores every link to the plan's normal latency and removes all partitions.
pub fn heal_links(group: &BrokerGroup) {
    let site = |host| group.site(host - group.host(0));
    each_link(group, |from, to| {
        let delay_us = if site(from) == site(to) { group.plan.delay_us } else { SITE_DELAY_US };
        net::set_quality(from, to, LinkQuality { delay_us, ..LinkQuality::default() });
        net::set_cut(from, to, false);
    });
    group.ids().for_each(|node_id| group.set_impaired(node_id, false));
}

/// Calls `change` with the hosts at both ends of each directed link between two nodes.
pub fn each_link(group: &BrokerGroup, change: impl Fn(u64, u64)) {
    for from in group.ids() {
        for to in group.ids().filter(|to| *to != from) {
            change(group.host(from), group.host(to));
        }
    }
}

/// Requests a leadership transfer from node `from`, which has no effect unless it is the leader.
pub async fn transfer(group: &BrokerGroup, from: u64, to: Option<u64>) {
    if let Some((process, broker)) = group.node(from) {
        request_transfer(&process, &broker, to).await;
    }
}

/// Requests a leadership transfer from a running node.
async fn request_transfer(process: &Process, broker: &SimulatedBroker, to: Option<u64>) {
    let raft = broker.raft();
    let request = process.run(async move { raft.transfer_leader(to).await });
    // A rejection is a valid outcome.
    let _ = tokio::time::timeout(Duration::from_secs(6), request).await;
}

/// Waits until every node is a voter again, and reports a violation after `REJOIN_TIMEOUT`.
pub async fn wait_for_rejoin(group: &BrokerGroup) {
    if !wait_for_healthy(group, REJOIN_TIMEOUT).await {
        let state = |node_id| {
            let status = group.node(node_id)?.1.raft().status();
            Some((status.membership(), status.applied_index, status.problems))
        };
        let states: Vec<_> = group.ids().map(state).collect();
        trace::violation(format_args!(
            "a node did not rejoin as a voter within {} s despite no other faults: {states:?}",
            REJOIN_TIMEOUT.as_secs()
        ));
    }
}

/// Waits until every node is a caught-up voter that is fetching no snapshot or log segments.
/// Returns `false` on timeout.
pub async fn wait_for_healthy(group: &BrokerGroup, timeout: Duration) -> bool {
    let has_all =
        |id| group.node(id).is_some_and(|(_, broker)| !broker.raft().status().is_fetching);
    eventually(timeout, || group.refresh_voters() && group.ids().all(has_all)).await
}

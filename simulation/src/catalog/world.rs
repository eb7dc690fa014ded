//! The processes of the simulated cluster, and requests to them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_broker::{Config, Member, StartError, Tls};
use raftmq_env::disk::FAILED_FLUSH;
use raftmq_env::net::LinkQuality;
use raftmq_env::{Disk, Process, draw, net, task, trace};
use raftmq_namesrv::simulation::SimulatedNameServer;
use raftmq_proto::signature::Credentials;
use raftmq_raft_store::state_machine::Apply;
use raftmq_state::catalog::Kind;
use tonic::Status;

use super::divergence::{Divergence, DivergingMachine};
use super::model::Model;
use super::{forks, moves};
use crate::cluster::{FULL_DISK, start_storage};

/// The indexes of the broker groups that belong to the cluster.
pub const MEMBERS: Range<usize> = 0..3;
/// The hosts of the name servers.
pub const NAME_SERVERS: [u64; 2] = [1, 2];
/// The minimum and maximum latency of a healthy link in the plan `moves`.
pub const LINK_DELAY_US: (u64, u64) = (100, 2_000);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The configuration of a broker group.
#[derive(Clone)]
pub struct BrokerGroup {
    pub name: String,
    /// The host of each node, from which [`node_id`] derives its ID.
    pub hosts: Vec<u64>,
    pub has_name_servers: bool,
}

impl BrokerGroup {
    /// Returns the configuration of the member `index`.
    pub fn new(index: usize, node_count: u64) -> Self {
        Self {
            name: format!("broker-{index}"),
            hosts: (1..=node_count).map(|node_id| 10 * (index as u64 + 1) + node_id).collect(),
            has_name_servers: true,
        }
    }
}

#[derive(Default)]
struct Host {
    disk: Disk,
    process: Option<Process>,
    broker: Option<Arc<SimulatedBroker>>,
    name_server: Option<SimulatedNameServer>,
}

/// The statistics of a run, which `Report` documents.
#[derive(Clone, Default)]
pub struct Counts {
    pub faults: u64,
    pub coverage: BTreeMap<String, u64>,
    pub calls: u64,
    pub unknown: u64,
    pub acknowledged: u64,
    pub consumed: u64,
    pub restarts: u64,
}

/// All simulated hosts, and the model of what they must contain.
pub struct World {
    /// Whether the run follows the plan `moves`.
    pub has_moves: bool,
    /// Whether the run follows the plan `forks`, whose cluster requires authentication.
    pub has_forks: bool,
    /// Whether a node has had a wrong clock or lost its disk. A quorum tolerates only one such node.
    pub has_faulty_replica: AtomicBool,
    pub divergence: Arc<Mutex<Divergence>>,
    /// The process whose disk holds the object store, if the run uses tiered storage.
    pub storage: Option<Process>,
    /// The broker group that neither clients nor the operator can reach, if any.
    pub unreachable: Mutex<Option<usize>>,
    /// The [`MEMBERS`], followed by the copies and new members that the run has started.
    pub broker_groups: Mutex<Vec<BrokerGroup>>,
    hosts: Mutex<BTreeMap<u64, Host>>,
    pub model: Mutex<Model>,
    pub counts: Mutex<Counts>,
}

/// Returns a random item, or `None` if there is none.
pub fn pick<T>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items = Vec::from_iter(items);
    let last = items.len().checked_sub(1)?;
    Some(items.swap_remove(draw().between(0, last as u64) as usize))
}

/// Returns the index of a random broker group of the cluster.
pub fn any_member() -> usize {
    draw().between(0, MEMBERS.end as u64 - 1) as usize
}

/// Returns the ID of the node on `host`. Each host from 100 on runs the only node of a test copy.
pub fn node_id(host: u64) -> u64 {
    if host < 100 { host % 10 } else { 1 }
}

/// Returns the first user of a cluster that requires authentication.
pub fn operator() -> Credentials {
    Credentials {
        access_key: "operator".to_owned(),
        secret_key: "a-simulated-secret-key".to_owned(),
    }
}

impl World {
    /// Creates the cluster without starting it. One broker group has three nodes, and the others
    /// have one, which keeps a run short. All have one node in the plan `forks`, and in most runs of
    /// the plan `moves`.
    pub fn new(plan: Option<&str>) -> Arc<Self> {
        let has_moves = plan == Some(moves::PLAN);
        let has_forks = plan == Some(forks::PLAN);
        let has_replicas = if has_moves { draw().one_in(3) } else { !has_forks };
        let replicated = has_replicas.then(any_member);
        let broker_groups = MEMBERS.map(|index| {
            let node_count = if Some(index) == replicated { 3 } else { 1 };
            BrokerGroup::new(index, node_count)
        });
        // Snapshot faults need a replicated broker group with a log that tiering has purged.
        let untiered_one_in = if replicated.is_some() { 4 } else { 2 };
        let has_tiering = has_moves && !draw().one_in(untiered_one_in);
        Arc::new(Self {
            has_moves,
            has_forks,
            has_faulty_replica: AtomicBool::new(false),
            divergence: Arc::default(),
            storage: has_tiering.then(start_storage),
            unreachable: Mutex::default(),
            broker_groups: Mutex::new(broker_groups.collect()),
            hosts: Mutex::default(),
            model: Mutex::default(),
            counts: Mutex::default(),
        })
    }

    pub fn broker_group(&self, index: usize) -> BrokerGroup {
        self.broker_groups.lock()[index].clone()
    }

    pub fn disk(&self, host: u64) -> Disk {
        self.hosts.lock().entry(host).or_default().disk.clone()
    }

    /// Returns the location of a broker group's objects, if the run uses tiered storage.
    pub fn tiered_storage_url(&self, index: usize) -> Option<String> {
        let location = self.storage.as_ref()?.directory().join(format!("tier-{index}"));
        Some(location.display().to_string())
    }

    /// Records in the trace and in the report that a fault has taken effect.
    pub fn record_coverage(&self, kind: &str) {
        trace::record(format_args!("covered: {kind}"));
        *self.counts.lock().coverage.entry(kind.to_owned()).or_default() += 1;
    }

    /// Starts a process on `host`, unless one is running.
    pub fn start_process(&self, host: u64) -> Option<Process> {
        let mut hosts = self.hosts.lock();
        let slot = hosts.entry(host).or_default();
        let incarnation = match &slot.process {
            Some(previous) if !previous.is_dead() => return None,
            Some(previous) => previous.incarnation() + 1,
            None => 0,
        };
        self.counts.lock().restarts += incarnation.min(1);
        net::set_power(host, true);
        slot.process = Some(Process::start(host, incarnation, slot.disk.clone()));
        slot.process.clone()
    }

    pub fn start_name_server(&self, host: u64) {
        let Some(process) = self.start_process(host) else { return };
        let name_server = SimulatedNameServer::default();
        let service = name_server.service();
        self.hosts.lock().entry(host).or_default().name_server = Some(name_server);
        process.run_sync(|| {
            task::spawn(async move {
                let listener = net::Listener::bind(&address(host, 9876))?;
                let (incoming, _framed) = net::incoming(listener, usize::MAX)?;
                let server = tonic::transport::Server::builder()
                    .add_service(net::bind_service_to_node(service));
                anyhow::Ok(server.serve_with_incoming(incoming).await?)
            })
        });
    }

    /// Starts the nodes of a broker group that are not running.
    pub async fn start(&self, index: usize) {
        for host in self.broker_group(index).hosts {
            if let Err(error) = self.start_node(index, host).await {
                trace::violation(format_args!("host {host} failed to start: {error}"));
            }
        }
    }

    /// Starts one node of a broker group, unless it is running.
    pub async fn start_node(&self, index: usize, host: u64) -> Result<(), StartError> {
        let Some(process) = self.start_process(host) else { return Ok(()) };
        let config = self.config(index, host, &process);
        let dying = process.clone();
        let on_fatal = Arc::new(move |error: &std::io::Error| {
            let reason = error.to_string();
            if !reason.contains(FAILED_FLUSH) && !reason.contains(FULL_DISK) {
                trace::violation(format_args!("fatal error: {error}"));
            }
            dying.kill("fatal error");
        });
        let divergence = self.divergence.clone();
        let wrap = move |machine| -> Box<dyn Apply> {
            Box::new(DivergingMachine { machine, host, divergence })
        };
        let broker = process.run(SimulatedBroker::start(config, on_fatal, wrap)).await?;
        self.hosts.lock().entry(host).or_default().broker = Some(Arc::new(broker));
        Ok(())
    }

    /// Returns the configuration with which `process` acts as the node of `host`.
    pub fn config(&self, index: usize, host: u64, process: &Process) -> Config {
        let mut config = config(&self.broker_group(index), node_id(host), process);
        if self.has_moves {
            // Tiering and several faults need closed segments.
            config.segment_bytes = 8 << 10;
        }
        if self.has_forks {
            config.require_auth = true;
            config.bootstrap_user = Some(operator());
            // A signature carries the time of the system clock, which is not the simulated time.
            config.signature_age_max = Duration::ZERO;
        }
        if let Some(url) = self.tiered_storage_url(index) {
            enable_tiering(&mut config, url);
        }
        config
    }

    pub fn kill(&self, host: u64) {
        self.crash(host, false);
    }

    /// Kills the process on `host`. With `power_lost`, its disk loses unflushed data.
    pub fn crash(&self, host: u64, power_lost: bool) {
        let process = {
            let mut hosts = self.hosts.lock();
            let slot = hosts.entry(host).or_default();
            // A killed process runs no destructors.
            std::mem::forget(slot.broker.take());
            slot.name_server = None;
            slot.process.clone()
        };
        if let Some(process) = process.filter(|process| !process.is_dead()) {
            net::set_power(host, !power_lost);
            process.kill("injected crash");
            process.disk().crash(power_lost);
        }
    }

    pub fn kill_broker_group(&self, index: usize) {
        self.broker_group(index).hosts.into_iter().for_each(|host| self.kill(host));
    }

    /// Removes all partitions, and starts all processes of the cluster.
    pub async fn heal(&self) {
        let hosts: Vec<_> = self.hosts.lock().keys().copied().collect();
        set_cut(&hosts, &hosts, false);
        NAME_SERVERS.into_iter().for_each(|host| self.start_name_server(host));
        for index in MEMBERS {
            self.start(index).await;
        }
    }

    /// Returns the broker groups in the route of `topic` on the name server at `host`.
    pub fn route(&self, host: u64, topic: &str) -> Vec<String> {
        let name_server = self.hosts.lock().get(&host).and_then(|host| host.name_server.clone());
        name_server.map(|name_server| name_server.route(topic)).unwrap_or_default()
    }

    /// Returns the running broker groups whose own copy of the catalog places `topic` in them.
    pub fn placement(&self, topic: &str) -> Vec<usize> {
        let is_placed = |broker: &SimulatedBroker| {
            let state = broker.state().read();
            let entry = state.catalog.get(Kind::Topic, topic);
            entry.is_some_and(|entry| entry.is_placed_in(state.catalog.local_member_id))
        };
        MEMBERS
            .filter(|index| self.nodes(*index).iter().any(|(_, broker)| is_placed(broker)))
            .collect()
    }

    /// Returns the running nodes of a broker group.
    pub fn nodes(&self, index: usize) -> Vec<(Process, Arc<SimulatedBroker>)> {
        let broker_group = self.broker_group(index);
        let hosts = self.hosts.lock();
        let slots = broker_group.hosts.iter().filter_map(|host| hosts.get(host));
        slots.filter_map(|slot| slot.process.clone().zip(slot.broker.clone())).collect()
    }

    pub fn leader(&self, index: usize) -> Option<(Process, Arc<SimulatedBroker>)> {
        let leaders =
            self.nodes(index).into_iter().filter(|(_, broker)| broker.leading_term().is_some());
        leaders.max_by_key(|(_, broker)| broker.leading_term())
    }

    /// Runs a request on a random node of a broker group.
    pub async fn call<T, F>(
        &self,
        index: usize,
        call: impl FnOnce(Arc<SimulatedBroker>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
        T: Send + 'static,
    {
        if *self.unreachable.lock() == Some(index) {
            return Err(Status::unavailable("the broker group is unreachable"));
        }
        let (process, broker) =
            pick(self.nodes(index)).ok_or_else(|| Status::unavailable("no node is running"))?;
        self.counts.lock().calls += 1;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, process.run(call(broker)));
        let response = tokio::select! {
            biased;
            response = response => response.ok(),
            // The timeout would take about as long as a whole run of the plan `moves`.
            _ = process.wait_for_exit(), if self.has_moves => None,
        };
        response.unwrap_or_else(|| {
            self.counts.lock().unknown += 1;
            Err(Status::unknown("no response"))
        })
    }
}

/// Cuts or restores all links between two sets of hosts.
pub fn set_cut(hosts: &[u64], others: &[u64], is_cut: bool) {
    for host in hosts {
        for other in others {
            net::set_cut(*host, *other, is_cut);
            net::set_cut(*other, *host, is_cut);
        }
    }
}

/// Sets the quality of all links between two sets of hosts.
pub fn set_quality(hosts: &[u64], others: &[u64], quality: LinkQuality) {
    for host in hosts {
        for other in others {
            net::set_quality(*host, *other, quality);
            net::set_quality(*other, *host, quality);
        }
    }
}

fn address(host: u64, port: u16) -> String {
    format!("node-{host}:{port}")
}

/// Makes a node upload its segments so early that moves read from the object store.
fn enable_tiering(config: &mut Config, url: String) {
    config.tiered_storage_url = Some(url);
    config.local_retention = Duration::ZERO;
    config.retention_interval = Duration::from_millis(300);
}

fn config(broker_group: &BrokerGroup, own_id: u64, process: &Process) -> Config {
    let host = process.node_id();
    let members = broker_group.hosts.iter().map(|member| {
        let node_id = node_id(*member);
        let peer_host = if node_id == own_id { host } else { *member };
        Member { node_id, peer_address: address(peer_host, 8082) }
    });
    let name_servers = NAME_SERVERS.into_iter().filter(|_| broker_group.has_name_servers);
    Config {
        broker_group: broker_group.name.clone(),
        node_id: own_id,
        members: members.collect(),
        name_servers: name_servers.map(|host| address(host, 9876)).collect(),
        client_advertise: address(host, 8081),
        peer_listen: address(host, 8082),
        // The files are never read. The setting makes the nodes count as authenticated.
        tls: Tls::Files {
            certificate: "node.crt".into(),
            key: "node.key".into(),
            ca: Some("ca.crt".into()),
        },
        auto_create_topics: true,
        segment_bytes: 256 << 10,
        ..Config::single(process.directory())
    }
}

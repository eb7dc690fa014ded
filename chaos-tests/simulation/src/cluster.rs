//! The broker groups and name servers of a run, and requests to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::net::LinkQuality;
use raftmq_env::{Disk, Process, draw, net, task, trace};
use raftmq_namesrv::simulation::SimulatedNameServer;
use raftmq_state::catalog::Kind;
use tokio::time::sleep;
use tonic::Status;

use crate::group::nodes::{BrokerGroup, NAME_SERVERS};
use crate::history::History;
use crate::plan::Plan;
use crate::random::pick;

/// The number of the simulated host that holds the object store and the backups.
const STORAGE_HOST: u64 = 100;

/// The timeout of an admin request.
pub const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of a run that determines how the clients behave.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Faults are injected, and consumers abandon some messages.
    Faults,
    /// Consumers acknowledge every message.
    Healed,
    /// Producers have stopped.
    Draining,
}

pub struct Cluster {
    pub plan: Plan,
    pub groups: Vec<Arc<BrokerGroup>>,
    pub history: Mutex<History>,
    pub stage: Mutex<Stage>,
    /// The number of times that each fault and each action of the operator has occurred.
    pub coverage: Mutex<BTreeMap<String, u64>>,
    name_servers: Mutex<BTreeMap<u64, (Process, SimulatedNameServer)>>,
}

/// Calls an admin method on a random node of a broker group, and records the outcome in the trace.
macro_rules! admin {
    ($group:expr, $method:ident, $request:expr) => {{
        let group: &$crate::group::nodes::BrokerGroup = $group;
        let request = tonic::IntoRequest::into_request($request);
        raftmq_env::trace::record(format_args!("{}: {request:?}", group.name));
        let timeout = $crate::cluster::ADMIN_TIMEOUT;
        let response =
            $crate::cluster::call(group, timeout, async |node| node.admin().$method(request).await);
        let result = response.await;
        let error = result.as_ref().err().map(tonic::Status::message);
        raftmq_env::trace::record(format_args!("{}: error {error:?}", stringify!($method)));
        result
    }};
}
pub(crate) use admin;

/// Runs a request on a random node of a broker group that serves clients.
pub async fn call<T, F>(
    group: &BrokerGroup,
    timeout: Duration,
    request: impl FnOnce(Arc<SimulatedBroker>) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>> + Send + 'static,
    T: Send + 'static,
{
    let (process, broker) =
        pick(group.serving_nodes()).ok_or_else(|| Status::unavailable("no node is running"))?;
    tokio::select! {
        biased;
        response = process.run(Box::pin(request(broker))) => response,
        _ = process.wait_for_exit() => Err(Status::unknown("the node died")),
        () = sleep(timeout) => Err(Status::unknown("the request timed out")),
    }
}

impl Cluster {
    /// Creates the cluster without starting it.
    pub fn new(plan: Plan) -> Arc<Self> {
        let storage = start_storage();
        let group = |(index, size): (usize, &u64)| {
            BrokerGroup::new(index, format!("broker-{index}"), *size, plan.clone(), storage.clone())
        };
        let groups = plan.group_sizes.iter().enumerate().map(group).collect();
        Arc::new(Self {
            plan,
            groups,
            history: Mutex::default(),
            stage: Mutex::new(Stage::Faults),
            coverage: Mutex::default(),
            name_servers: Mutex::default(),
        })
    }

    /// Starts all broker groups at about the same time, while the name servers restart, and runs
    /// `first_request` for each. A single broker group runs without name servers.
    pub async fn start(&self, first_request: impl AsyncFn(&BrokerGroup)) {
        if !self.plan.has_several_groups() {
            return self.groups[0].start();
        }
        self.heal_links();
        let name_servers = NAME_SERVERS.map(async |host| {
            self.start_name_server(host);
            for _ in 0..draw().between(0, 2) {
                sleep(draw().micros(0, 4_000_000)).await;
                self.kill_name_server(host);
                sleep(draw().micros(0, 1_000_000)).await;
                self.start_name_server(host);
            }
        });
        let delay_max_us = if draw().one_in(2) { 1_000 } else { 5_000_000 };
        let groups = self.groups.iter().map(async |group| {
            sleep(draw().micros(0, delay_max_us)).await;
            group.start();
            while group.leader().is_none() {
                sleep(Duration::from_millis(1)).await;
            }
            first_request(group).await;
        });
        join(join_all(name_servers), join_all(groups)).await;
    }

    pub fn stage(&self) -> Stage {
        *self.stage.lock()
    }

    /// Records in the trace and in the report that a fault or an action has occurred.
    pub fn record_coverage(&self, kind: &str) {
        trace::record(format_args!("covered: {kind}"));
        *self.coverage.lock().entry(kind.to_owned()).or_default() += 1;
    }

    /// Returns how often [`Self::record_coverage`] was called with `kind`.
    pub fn count(&self, kind: &str) -> u64 {
        self.coverage.lock().get(kind).copied().unwrap_or(0)
    }

    pub fn any_group(&self) -> &Arc<BrokerGroup> {
        pick(&self.groups).expect("a cluster has a broker group")
    }

    pub fn groups_except(&self, group: &BrokerGroup) -> Vec<&Arc<BrokerGroup>> {
        self.groups.iter().filter(|other| other.index != group.index).collect()
    }

    pub fn hosts_except(&self, group: &BrokerGroup) -> Vec<u64> {
        self.groups_except(group).iter().flat_map(|other| other.hosts()).collect()
    }

    /// Returns the running nodes of all broker groups.
    pub fn nodes(&self) -> Vec<(Process, Arc<SimulatedBroker>)> {
        self.groups.iter().flat_map(|group| group.nodes()).collect()
    }

    /// Restores the links between the broker groups, and those to the name servers.
    pub fn heal_links(&self) {
        let quality = LinkQuality { delay_us: self.plan.delay_us, ..LinkQuality::default() };
        for group in &self.groups {
            let others = [&self.hosts_except(group), &NAME_SERVERS[..]].concat();
            set_cut(&group.hosts(), &others, false);
            set_quality(&group.hosts(), &others, quality);
        }
    }

    /// Starts a name server that is down.
    pub fn start_name_server(&self, host: u64) {
        let process = Process::start(host, draw().between(0, u64::MAX), Disk::default());
        let name_server = SimulatedNameServer::default();
        let service = name_server.service();
        self.name_servers.lock().insert(host, (process.clone(), name_server));
        process.run_sync(|| {
            task::spawn(async move {
                let listener = net::Listener::bind(&format!("node-{host}:9876"))?;
                let (incoming, _framed) = net::incoming(listener, usize::MAX)?;
                let server = tonic::transport::Server::builder()
                    .add_service(net::bind_service_to_node(service));
                anyhow::Ok(server.serve_with_incoming(incoming).await?)
            })
        });
    }

    pub fn kill_name_server(&self, host: u64) {
        let removed = self.name_servers.lock().remove(&host);
        if let Some((process, _)) = removed {
            process.kill("killed");
        }
    }

    /// Returns the names of the broker groups in the route of `topic` on the name server at `host`.
    pub fn route(&self, host: u64, topic: &str) -> Vec<String> {
        self.name_servers
            .lock()
            .get(&host)
            .map(|(_, server)| server.route(topic))
            .unwrap_or_default()
    }

    /// Returns the running broker groups whose own copy of the catalog places `topic` in them.
    pub fn placement(&self, topic: &str) -> Vec<usize> {
        let is_placed = |broker: &SimulatedBroker| {
            let state = broker.state().read();
            let entry = state.catalog.get(Kind::Topic, topic);
            entry.is_some_and(|entry| entry.is_placed_in(state.catalog.local_member_id))
        };
        let placed = self
            .groups
            .iter()
            .filter(|group| group.nodes().iter().any(|(_, broker)| is_placed(broker)));
        placed.map(|group| group.index).collect()
    }
}

/// Starts the process whose disk holds the object store.
fn start_storage() -> Process {
    let storage = Process::start(STORAGE_HOST, 0, Disk::default());
    storage.disk().set_faults(|faults| faults.flush_us = (1_000, 20_000));
    storage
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

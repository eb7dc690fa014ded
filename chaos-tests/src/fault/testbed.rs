//! The testbed: a cluster and the disks, clocks and network into which faults are injected.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use raftmq_history::{Action, FaultStage};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::net::Proxy;
use raftmq_test_cluster::net::namespaces::Namespaces;
use raftmq_test_cluster::shim::Shim;
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_workload::Recorder;
use raftmq_workload::Surge;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::{Effect, Fault};
use crate::disk::volume::Volume;
use crate::driver::Client;

/// The size of a volume (a broker's own file system): large enough for a drill (chaos test), and
/// small enough to fill.
const VOLUME_BYTES: u64 = 512 << 20;

/// The default name of a broker group. Most faults hit only this broker group.
pub const FIRST_BROKER_GROUP: &str = "broker-a";

/// The options for one run of a drill.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed of the random generators.
    pub seed: u64,
    /// The directory for the run's files, which must not exist yet.
    pub directory: PathBuf,
    /// Extra environment variables for each broker.
    pub environment: Vec<(String, String)>,
}

/// One step in the sequence of faults that a drill injects.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The fault to inject.
    pub fault: Fault,
    /// The duration of the fault.
    pub duration: Duration,
    /// The pause after the fault ends.
    pub cooldown: Duration,
    /// Whether the fault ends only when all brokers have caught up.
    pub wait_for_catch_up: bool,
}

/// A capability that a drill requires from the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// A proxied network whose links can fail.
    Network,
    /// A network namespace per server, with a packet filter.
    Namespaces,
    /// A file system per broker that can lose power.
    Volumes,
    /// The preloaded library that injects disk faults and clock skew.
    Shim,
    /// An official client and the toolchain that builds its driver, the program that wraps it.
    Client(Client),
}

impl Requirement {
    /// Returns the name shown by `chaos probe`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Namespaces => "namespaces",
            Self::Volumes => "volumes",
            Self::Shim => "shim",
            Self::Client(client) => client.name(),
        }
    }
}

/// A running cluster and the infrastructure that injects faults into it.
pub struct Testbed {
    // The field order is the drop order: processes stop before their disks and network go away.
    /// The server processes.
    pub cluster: Cluster,
    /// The shim (preloaded fault injection library) of each broker. Empty unless the drill requires
    /// shims.
    pub shims: Vec<Shim>,
    /// The volume of each broker. Empty unless the drill requires volumes.
    pub volumes: Vec<Volume>,
    /// The proxied network, if the drill requires it. Each host has the name of its server.
    pub network: Option<Proxy>,
    /// The network namespaces of the servers, if the drill requires them.
    pub namespaces: Option<Namespaces>,
    /// The switch for the workload that floods the brokers with sends.
    pub surge: Arc<Surge>,
    /// The only source of randomness for faults.
    pub random: ChaCha8Rng,
    recorder: Recorder,
    /// The fault in progress.
    current_fault: FaultRecord,
}

/// The description of a fault in the history, which is the run's log of operations and faults.
#[derive(Default)]
struct FaultRecord {
    name: String,
    /// The affected nodes or links.
    targets: Vec<String>,
    parameters: Value,
}

impl Testbed {
    /// Sets up the network, volumes and shims in `requirements`, and starts the cluster.
    ///
    /// # Errors
    /// Fails if the machine lacks a required capability or a server does not become ready.
    pub async fn start(
        size: ClusterSize,
        other_groups: &[(&str, usize)],
        requirements: &[Requirement],
        broker_options: &[&str],
        options: &Options,
        recorder: Recorder,
    ) -> anyhow::Result<Self> {
        let directory = &options.directory;
        let brokers: Vec<String> = (1..=size.brokers).map(|id| format!("broker-{id}")).collect();
        let name_servers = (1..=size.name_servers).map(|number| format!("namesrv-{number}"));
        let others = other_groups
            .iter()
            .flat_map(|(name, count)| (1..=*count).map(move |id| format!("{name}-{id}")));
        let hosts: Vec<String> =
            name_servers.chain(brokers.iter().cloned()).chain(others).collect();
        let needs = |need| requirements.contains(&need);

        let network = if needs(Requirement::Network) {
            let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
            Some(Proxy::start(&hosts, options.seed)?)
        } else {
            None
        };
        let namespaces =
            needs(Requirement::Namespaces).then(|| Namespaces::create(&hosts)).transpose()?;
        let mut volumes = Vec::new();
        let mut shims = Vec::new();
        for broker in &brokers {
            if needs(Requirement::Volumes) {
                volumes.push(Volume::create(directory, &format!("{broker}.disk"), VOLUME_BYTES)?);
            }
            if needs(Requirement::Shim) {
                shims.push(Shim::create()?);
            }
        }

        let site_for = |host: &str| {
            let mut site = ServerPlacement::loopback(directory, host);
            if let Some((pid, address)) =
                namespaces.as_ref().map(|namespaces| namespaces.locate(host))
            {
                site.namespace_pid = Some(pid);
                site.host = address;
            }
            site.proxy = network.as_ref().map(|network| network.host_proxy(host));
            if let Some(number) = brokers.iter().position(|broker| broker == host) {
                site.environment.clone_from(&options.environment);
                if let Some(volume) = volumes.get(number) {
                    site.data_directory = volume.path().join("data");
                }
                if let Some(shim) = shims.get(number) {
                    site.environment.extend(shim.environment());
                }
            }
            if site.namespace_pid.is_some() {
                // The servers listen on an address that is not loopback.
                let (name, value) = if host.starts_with("namesrv") {
                    ("RAFTMQ_ALLOW_PLAINTEXT", "all")
                } else {
                    ("RAFTMQ_ALLOW_ANONYMOUS", "true")
                };
                site.environment.push((name.to_owned(), value.to_owned()));
            }
            site
        };
        let mut cluster = Cluster::start_at(directory, size, broker_options, site_for).await?;
        // The first broker group founds the cluster, and therefore owns the catalog.
        cluster.wait_for_routes(1).await?;
        for (name, count) in other_groups {
            cluster.add_broker_group_at(directory, name, *count, broker_options, site_for).await?;
        }
        let random = ChaCha8Rng::seed_from_u64(options.seed.rotate_left(32));
        let surge = Arc::default();
        let current_fault = FaultRecord::default();
        Ok(Self {
            cluster,
            shims,
            volumes,
            network,
            namespaces,
            surge,
            random,
            recorder,
            current_fault,
        })
    }

    /// Injects the fault of `step`, and records its start, end and effect in the history.
    pub async fn inject(&mut self, step: &Step) -> anyhow::Result<()> {
        let name = step.fault.name();
        self.current_fault = FaultRecord { name: name.clone(), ..FaultRecord::default() };
        // Boxed because some faults have large futures.
        let result = Box::pin(step.fault.inject(self, step.duration)).await;
        let effect = result.with_context(|| format!("fault {name} failed"))?;
        if step.wait_for_catch_up {
            self.cluster.wait_for_all_caught_up().await?;
        }
        self.record(FaultStage::End, Some(effect));
        Ok(())
    }

    /// Records that the current fault starts on `brokers`.
    pub(super) fn record_start(&mut self, brokers: impl IntoIterator<Item = usize>) {
        let name = |broker| self.cluster.name(broker).to_owned();
        let names = brokers.into_iter().map(name).collect();
        self.record_start_with(names, json!({}));
    }

    /// Records that the current fault starts on the named nodes or links, with `parameters`.
    pub(super) fn record_start_with(&mut self, targets: Vec<String>, parameters: Value) {
        self.current_fault.targets = targets;
        self.current_fault.parameters = parameters;
        self.record(FaultStage::Begin, None);
    }

    fn record(&self, stage: FaultStage, effect: Option<Effect>) {
        let (bit, evidence) = effect.map(|effect| (effect.observed, effect.evidence)).unzip();
        let FaultRecord { name, targets, parameters } = &self.current_fault;
        let name = name.clone();
        let targets = targets.clone();
        let parameters = parameters.clone();
        let fault = Action::Fault { name, targets, stage, bit, evidence, parameters };
        self.recorder.observe(fault, None);
    }

    /// Clears all remaining faults and restarts every server that is down.
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        self.surge.set(false);
        if let Some(network) = &self.network {
            network.links().heal();
        }
        self.namespaces.as_ref().map(Namespaces::heal).transpose()?;
        for shim in &mut self.shims {
            shim.reset()?;
        }
        for volume in &self.volumes {
            volume.release()?;
        }
        for index in 0..self.cluster.broker_group_count() {
            let nodes = self.cluster.broker_group_mut(index);
            for broker in 0..nodes.size() {
                nodes.try_reap(broker)?;
                if !nodes.is_up(broker) {
                    nodes.restart(broker)?;
                }
            }
        }
        for number in 0..self.cluster.name_server_count() {
            if !self.cluster.is_name_server_up(number) {
                self.cluster.restart_name_server(number)?;
            }
        }
        Ok(())
    }
}

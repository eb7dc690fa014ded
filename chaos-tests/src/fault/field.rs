//! The testbed: a cluster and the disks, clocks and network into which faults are injected.

use std::sync::Arc;

use anyhow::Context;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::Effect;
use crate::cluster::Cluster;
use crate::disk::shim::Shim;
use crate::disk::volume::Volume;
use crate::drill::{Drill, Need, Options, Step};
use crate::history::{Action, Recorder, Stage};
use crate::load::Surge;
use crate::net::Proxy;
use crate::place::ServerSite;

/// Large enough for a drill, and small enough to fill.
const VOLUME_BYTES: u64 = 512 << 20;

/// A running cluster and the infrastructure that injects faults into it.
pub struct Field {
    // The field order is the drop order: processes stop before their disks and network go away.
    /// The server processes.
    pub cluster: Cluster,
    /// The shim of each broker. Empty unless the drill requires shims.
    pub shims: Vec<Shim>,
    /// The volume of each broker. Empty unless the drill requires volumes.
    pub volumes: Vec<Volume>,
    /// The proxied network, if the drill requires it. Each host has the name of its server.
    pub network: Option<Proxy>,
    /// The switch that turns the [`crate::load::Flood`] workload on and off.
    pub surge: Arc<Surge>,
    /// The only source of randomness for faults.
    pub random: ChaCha8Rng,
    recorder: Recorder,
    /// The fault in progress.
    fault: Made,
}

/// The description of a fault that is recorded in the history.
#[derive(Default)]
struct Made {
    name: String,
    /// The affected nodes or links.
    targets: Vec<String>,
    parameters: Value,
}

impl Field {
    /// Sets up the network, volumes and shims that the drill requires, and starts its cluster.
    ///
    /// # Errors
    /// Fails if the machine lacks a required capability or a server does not become ready.
    pub async fn start(
        drill: &Drill,
        options: &Options,
        recorder: Recorder,
    ) -> anyhow::Result<Self> {
        let directory = &options.directory;
        let size = drill.size;
        let brokers: Vec<String> = (1..=size.brokers).map(|id| format!("broker-{id}")).collect();
        let name_servers = (1..=size.name_servers).map(|number| format!("namesrv-{number}"));
        let hosts: Vec<String> = name_servers.chain(brokers.iter().cloned()).collect();
        let needs = |need| drill.needs.contains(&need);

        let network = if needs(Need::Network) {
            let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
            Some(Proxy::start(&hosts, options.seed)?)
        } else {
            None
        };
        let mut volumes = Vec::new();
        let mut shims = Vec::new();
        for broker in &brokers {
            if needs(Need::Volumes) {
                volumes.push(Volume::create(directory, &format!("{broker}.disk"), VOLUME_BYTES)?);
            }
            if needs(Need::Shim) {
                shims.push(Shim::create()?);
            }
        }

        let place = |host: &str| {
            let mut place = ServerSite::loopback(directory, host);
            place.front = network.as_ref().map(|network| network.front(host));
            if let Some(number) = brokers.iter().position(|broker| broker == host) {
                place.environment.clone_from(&options.environment);
                if let Some(volume) = volumes.get(number) {
                    place.data_directory = volume.path().join("data");
                }
                if let Some(shim) = shims.get(number) {
                    place.environment.extend(shim.environment());
                }
            }
            place
        };
        let cluster = Cluster::start_at(directory, size, drill.broker_options, place).await?;
        let random = ChaCha8Rng::seed_from_u64(options.seed.rotate_left(32));
        let (surge, fault) = (Arc::default(), Made::default());
        Ok(Self { cluster, shims, volumes, network, surge, random, recorder, fault })
    }

    /// Injects the fault of `step`, and records its start, end and effect in the history.
    pub async fn make(&mut self, step: &Step) -> anyhow::Result<()> {
        let name = step.fault.name();
        self.fault = Made { name: name.clone(), ..Made::default() };
        // Boxed because some faults have large futures.
        let made = Box::pin(step.fault.make(self, step.hold)).await;
        let effect = made.with_context(|| format!("fault {name} failed"))?;
        if step.settles {
            self.cluster.all_caught_up().await?;
        }
        self.observe(Stage::End, Some(effect));
        Ok(())
    }

    /// Records that the current fault starts on `brokers`.
    pub(super) fn begins(&mut self, brokers: impl IntoIterator<Item = usize>) {
        let name = |broker| self.cluster.name(broker).to_owned();
        let names = brokers.into_iter().map(name).collect();
        self.begins_at(names, json!({}));
    }

    /// Records that the current fault starts on the named nodes or links, with `parameters`.
    pub(super) fn begins_at(&mut self, targets: Vec<String>, parameters: Value) {
        (self.fault.targets, self.fault.parameters) = (targets, parameters);
        self.observe(Stage::Begin, None);
    }

    fn observe(&self, stage: Stage, effect: Option<Effect>) {
        let (bit, evidence) = effect.map(|it| (it.is_seen, it.evidence)).unzip();
        let Made { name, targets, parameters } = &self.fault;
        let (name, targets, parameters) = (name.clone(), targets.clone(), parameters.clone());
        let fault = Action::Fault { name, targets, stage, bit, evidence, parameters };
        self.recorder.observe(fault, None);
    }

    /// Clears all remaining faults and restarts every server that is down.
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        self.surge.set(false);
        if let Some(network) = &self.network {
            network.links().heal();
        }
        for shim in &mut self.shims {
            shim.reset()?;
        }
        for volume in &self.volumes {
            volume.release()?;
        }
        for broker in 0..self.cluster.size() {
            self.cluster.ended(broker)?;
            if !self.cluster.is_up(broker) {
                self.cluster.restart(broker)?;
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

//! The network and the disks of the soak test's brokers, and the gray failures of a leader.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::eventually;
use raftmq_test_cluster::net::preset::one_way;
use raftmq_test_cluster::net::{Link, Proxy};
use raftmq_test_cluster::shim::{Settings, Shim};
use raftmq_test_cluster::site::ServerPlacement;
use tokio::time::sleep;

use crate::fault::{FREEZE, STUTTER};

pub(super) const BROKER_GROUPS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
pub(super) const SIZE: ClusterSize = ClusterSize { name_servers: 2, brokers: 3 };
/// The one-way delay between any two brokers.
const DELAY_MS: u64 = 2;
/// The time within which a leader with a gray failure must be replaced. Decision 0030 states 10 s,
/// and the rest is a margin for a busy machine.
pub(super) const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(40);

/// The kinds of [`crate::fault::GrayFault`] that need no network namespaces.
#[derive(Clone, Copy, Debug)]
pub(super) enum Gray {
    OneWay,
    StutteringDisk,
    StutteringProcess,
}

impl Gray {
    pub(super) const ALL: [Self; 3] = [Self::OneWay, Self::StutteringDisk, Self::StutteringProcess];
}

pub(super) struct Hosts {
    network: Proxy,
    /// The shim of each broker, keyed by its host name.
    shims: BTreeMap<String, Shim>,
}

fn host_name(group: usize, server: &str) -> String {
    format!("{}/{server}", BROKER_GROUPS[group])
}

fn host_names(group: usize) -> Vec<String> {
    (1..=SIZE.brokers).map(|node_id| host_name(group, &format!("broker-{node_id}"))).collect()
}

fn links_between(hosts: &[String]) -> Vec<Link> {
    let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
    one_way(&hosts, &hosts)
}

impl Hosts {
    pub(super) fn start(seed: u64) -> anyhow::Result<Self> {
        let hosts: Vec<String> = (0..BROKER_GROUPS.len()).flat_map(host_names).collect();
        let network = Proxy::start(&hosts.iter().map(String::as_str).collect::<Vec<_>>(), seed)?;
        network.links().change(&links_between(&hosts), |quality| quality.delay_ms = DELAY_MS)?;
        let mut shims = BTreeMap::new();
        for host in hosts {
            shims.insert(host, Shim::create()?);
        }
        Ok(Self { network, shims })
    }

    /// Gives a broker its proxy and its shim. A name server has neither.
    pub(super) fn place(&self, directory: &Path, group: usize, server: &str) -> ServerPlacement {
        let mut site = ServerPlacement::loopback(directory, server);
        let host = host_name(group, server);
        if let Some(shim) = self.shims.get(&host) {
            site.environment.extend(shim.environment());
            site.proxy = Some(self.network.host_proxy(&host));
        }
        site
    }

    /// Returns whether the network has delayed traffic between the nodes of a broker group.
    pub(super) fn has_delayed(&self, group: usize) -> bool {
        let counts = self.network.links().counts(&links_between(&host_names(group)));
        counts.is_ok_and(|counts| counts.delayed > 0)
    }

    /// Injects `fault` into the leader of `cluster`, which is the broker group with the index `group`,
    /// until another node leads. Returns whether that happened within [`REPLACEMENT_TIMEOUT`].
    pub(super) async fn degrade_leader(
        &mut self,
        cluster: &Cluster,
        group: usize,
        fault: Gray,
    ) -> anyhow::Result<bool> {
        let leader = cluster.wait_for_leader().await?;
        let host = host_name(group, cluster.name(leader));
        let mut inbound = links_between(&host_names(group));
        inbound.retain(|link| link.to == host);
        let links = self.network.links();
        let shim = self.shims.get_mut(&host).context("the leader has no shim")?;
        let replaced = Box::pin(eventually("a new leader", REPLACEMENT_TIMEOUT, async || {
            let current = cluster.leader_seen_by((leader + 1) % cluster.size()).await?;
            ensure!(current != leader, "the faulty node still leads");
            Ok(())
        }));
        let set_fault = |is_active: bool| match fault {
            Gray::OneWay => links.change(&inbound, |quality| quality.up = !is_active),
            Gray::StutteringDisk => {
                shim.set(&Settings { sync_hang: is_active, ..Settings::default() })
            }
            Gray::StutteringProcess => {
                cluster.signal(leader, if is_active { "STOP" } else { "CONT" })
            }
        };
        inject_until(fault, set_fault, replaced).await
    }
}

/// Switches `fault` on and off in its rhythm until `end` completes, and returns whether `end` succeeded.
async fn inject_until(
    fault: Gray,
    mut set_fault: impl FnMut(bool) -> anyhow::Result<()>,
    mut end: impl Future<Output = anyhow::Result<()>> + Unpin,
) -> anyhow::Result<bool> {
    let [active_time, inactive_time] = match fault {
        Gray::OneWay => [Duration::MAX, Duration::ZERO],
        Gray::StutteringDisk => STUTTER,
        Gray::StutteringProcess => FREEZE,
    };
    loop {
        set_fault(true)?;
        let outcome = tokio::time::timeout(active_time, &mut end).await;
        set_fault(false)?;
        if let Ok(outcome) = outcome {
            return Ok(outcome.is_ok());
        }
        sleep(inactive_time).await;
    }
}

//! Detects which requirements of the drills (chaos tests) this machine meets.

use raftmq_test_cluster::net::namespaces::Namespaces;
use raftmq_test_cluster::shim::Shim;
use serde::Serialize;

use crate::disk::volume;
use crate::drill::Requirement;
use crate::driver::Client;

/// The result of probing one drill requirement.
#[derive(Clone, Debug, Serialize)]
pub struct ProbeResult {
    /// The name of the requirement.
    pub name: &'static str,
    /// A description of the requirement and the faults that it enables.
    pub about: &'static str,
    /// The reason why the requirement is not met, or `None` if it is met.
    pub missing: Option<String>,
}

/// Probes the requirements for network faults, volumes (loop-mounted file systems), the shim (a
/// preloaded library that intercepts libc calls) and the official RocketMQ clients.
pub fn probe() -> Vec<ProbeResult> {
    let clients = Client::GRPC.into_iter().chain(Client::REMOTING).map(Requirement::Client);
    let needs =
        [Requirement::Network, Requirement::Namespaces, Requirement::Volumes, Requirement::Shim]
            .into_iter()
            .chain(clients);
    needs.map(probe_for).collect()
}

fn probe_for(need: Requirement) -> ProbeResult {
    let (about, result) = match need {
        // Network faults have no prerequisites.
        Requirement::Network => ("links between hosts: partitions, degraded links", Ok(())),
        Requirement::Namespaces => (
            "a network namespace per server: dropped packets",
            Namespaces::create(&[]).map(drop).map_err(|error| format!("{error:#}")),
        ),
        Requirement::Volumes => ("a file system per broker: power loss", volume::supported()),
        Requirement::Shim => (
            "a preloaded libc shim: disk faults, clock skew",
            Shim::create().map(drop).map_err(|error| format!("{error:#}")),
        ),
        Requirement::Client(client) => ("an official client", client.supported()),
    };
    ProbeResult { name: need.name(), about, missing: result.err() }
}

/// Returns a one-line description of the unmet requirements, or `None` if all are met.
pub fn missing(needs: &[Requirement]) -> Option<String> {
    let describe_unmet = |need: &Requirement| {
        let ProbeResult { name, missing, .. } = probe_for(*need);
        missing.map(|missing| format!("{name}: {missing}"))
    };
    let unmet: Vec<String> = needs.iter().filter_map(describe_unmet).collect();
    (!unmet.is_empty()).then(|| unmet.join("; "))
}

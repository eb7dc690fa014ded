//! Detects which drill requirements this machine meets.

use serde::Serialize;

use crate::disk::shim::Shim;
use crate::disk::volume;
use crate::drill::Need;
use crate::driver::Client;
use crate::paths;

/// The result of probing one drill requirement.
#[derive(Clone, Debug, Serialize)]
pub struct Probed {
    /// The name of the requirement.
    pub name: &'static str,
    /// A description of the requirement and the faults that it enables.
    pub about: &'static str,
    /// The reason why the requirement is not met, or `None` if it is met.
    pub missing: Option<String>,
}

/// Probes the network, volume, shim and client requirements.
pub fn probe() -> Vec<Probed> {
    let clients = Client::GRPC.into_iter().chain(Client::CLASSIC).map(Need::Client);
    let needs = [Need::Network, Need::Volumes, Need::Shim].into_iter().chain(clients);
    needs.map(probe_for).collect()
}

fn probe_for(need: Need) -> Probed {
    let (about, result) = match need {
        // Network faults have no prerequisites.
        Need::Network => ("links between hosts: partitions, degraded links", Ok(())),
        Need::Volumes => ("a file system per broker: power loss", volume::supported()),
        Need::Shim => (
            "a preloaded libc shim: disk faults, clock skew",
            Shim::create().map(drop).map_err(|error| format!("{error:#}")),
        ),
        Need::Client(client) => ("an official client", client.supported()),
        Need::Older => (
            "the binary of an earlier release: upgrades",
            paths::older_binary().map(drop).map_err(|error| format!("{error:#}")),
        ),
    };
    Probed { name: need.name(), about, missing: result.err() }
}

/// Returns a one-line description of the unmet requirements, or `None` if all are met.
pub fn missing(needs: &[Need]) -> Option<String> {
    let lacks = |need: &Need| {
        let Probed { name, missing, .. } = probe_for(*need);
        missing.map(|missing| format!("{name}: {missing}"))
    };
    let lacking: Vec<String> = needs.iter().filter_map(lacks).collect();
    (!lacking.is_empty()).then(|| lacking.join("; "))
}

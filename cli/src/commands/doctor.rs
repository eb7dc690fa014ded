//! `raftmq doctor`: checks a cluster from a client's point of view and reports problems with their
//! remedies.
//!
//! This module collects observations from endpoints, admin ports and advertised addresses. The
//! `judge` module turns them into findings without any I/O.

mod checks;
mod client_ports;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use futures::future::join;
use futures::future::join_all;
use raftmq_client::Admin;
use raftmq_client::RpcError;
use raftmq_client::probe;
use raftmq_client::remoting;
use raftmq_proto::raftmq::ClusterStatusResponse;
use raftmq_proto::raftmq::ListSettingsRequest;
use raftmq_proto::raftmq::RouteMember;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::remoting::route::address_at;
use raftmq_proto::route::BROKER_NAME_COUNT;
use serde::Serialize;

use self::checks::AdvertisedAddress;
use self::checks::Endpoint;
use self::checks::Finding;
use self::checks::Observations;
use super::AdminArgs;
use super::EndpointArgs;
use super::cluster;
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::parse::now_ms;

/// The timeout for connecting to a server and receiving its first response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const AFTER_HELP: &str = "\
Examples:
  raftmq doctor                       on the machine that runs `raftmq dev`
  raftmq doctor --endpoint namesrv-1:8081,namesrv-2:8081 --admin broker-1:8083,broker-2:8083
  raftmq doctor --endpoint broker-1:8081 --topic orders      without a name server or admin port

Run this command on a client's machine. Without an admin port, it checks only addresses,
certificates and clocks, and lists the checks that it skipped.
The exit code is 1 if a problem is found.";

/// Check a cluster as clients on this machine see it, and suggest a fix for each problem.
///
/// Connects to every address that brokers advertise to clients, and checks the versions, clocks,
/// settings, disks and certificates of all nodes.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct DoctorArgs {
    /// Check the addresses in this topic's route; needed only if no name server or admin port is
    /// reachable
    #[arg(long, value_name = "TOPIC")]
    topic: Option<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Report {
    findings: Vec<Finding>,
    endpoint_count: usize,
    address_count: usize,
    /// The number of nodes whose versions, clocks, settings and disks were checked.
    node_count: usize,
    unchecked: Vec<SkippedCheck>,
}

/// A check that could not run from this machine (`what`), and the steps that enable it (`how`).
#[derive(Serialize)]
struct SkippedCheck {
    what: String,
    how: String,
}

/// An address advertised to clients: (broker name, address, whether it serves remoting clients).
type ProbeTarget = (String, String, bool);

pub async fn run(args: DoctorArgs) -> Result<(), Failure> {
    let (endpoints, admin) = (args.endpoint.endpoints(), args.admin.admin());
    let (observations, unchecked) =
        Box::pin(observe(endpoints, args.topic.as_deref(), &admin)).await;
    let report = Report {
        findings: checks::diagnose(&observations),
        endpoint_count: observations.endpoints.len(),
        address_count: observations.advertised.len(),
        node_count: observations.broker_groups.iter().map(|group| group.members.len()).sum(),
        unchecked,
    };
    args.output.print(&report, text)?;
    match report.findings.is_empty() {
        true => Ok(()),
        false => Err(Failure::failed("problems were found")),
    }
}

fn text(report: &Report) -> String {
    let mut text = String::new();
    for Finding { wrong, fix } in &report.findings {
        text.push_str(&format!("{wrong}\n  {fix}\n"));
    }
    if text.is_empty() {
        text.push_str("found nothing wrong\n");
    }
    let Report { endpoint_count, address_count, node_count, unchecked, .. } = report;
    text.push_str(&format!(
        "checked {endpoint_count} endpoints, {address_count} broker addresses and {node_count} \
         nodes\n"
    ));
    for SkippedCheck { what, how } in unchecked {
        text.push_str(&format!("not checked: {what}\n  {how}\n"));
    }
    text
}

async fn observe(
    endpoints: Vec<String>,
    topic: Option<&str>,
    admin: &Admin,
) -> (Observations, Vec<SkippedCheck>) {
    let requested_ms = now_ms();
    let nodes = async {
        // A failure is expected here: clients need not reach admin ports, and not every user may
        // read node status.
        match cluster::status_of_all_groups(admin).await {
            Ok((broker_groups, _)) => (broker_groups, None, now_ms()),
            Err(failure) => (Vec::new(), Some(skipped_admin_checks(&failure)), now_ms()),
        }
    };
    let endpoint_probes = endpoints.into_iter().map(async |address| {
        let response = probe::broker_groups(&address).await.map_err(cause);
        let (response, expired) = match response {
            Ok(Some((routes, expired))) => (Ok(Some(routes)), expired),
            Ok(None) => (Ok(None), Vec::new()),
            Err(cause) => (Err(cause), Vec::new()),
        };
        (Endpoint { address, response }, expired)
    });
    let ((broker_groups, skipped_admin_check, responded_ms), endpoints) =
        join(nodes, join_all(endpoint_probes)).await;
    let (endpoints, expired): (Vec<_>, Vec<_>) = endpoints.into_iter().unzip();
    let expired_broker_groups = expired.into_iter().flatten().collect();
    let restart_problems = restart_problems(admin, &broker_groups).await;
    let mut unchecked = Vec::from_iter(skipped_admin_check);
    let mut targets = advertised(&endpoints, &broker_groups);
    // If the set is not empty, a name server or an admin port has already supplied every address.
    if targets.is_empty() {
        for broker in endpoints.iter().filter(|endpoint| matches!(endpoint.response, Ok(None))) {
            unchecked.extend(client_ports::add_routes(&broker.address, topic, &mut targets).await);
        }
    }
    let advertised = join_all(targets.into_iter().map(probe_address)).await;
    let mut observations = Observations {
        endpoints,
        expired_broker_groups,
        advertised,
        broker_groups,
        restart_problems,
        servers: Vec::new(),
        requested_ms,
        responded_ms,
    };
    let (servers, requested_ms, responded_ms) =
        client_ports::inspect_servers(&addresses_without_status(&observations)).await;
    observations.servers = servers;
    if observations.broker_groups.is_empty() {
        (observations.requested_ms, observations.responded_ms) = (requested_ms, responded_ms);
    }
    (observations, unchecked)
}

fn skipped_admin_checks(failure: &Failure) -> SkippedCheck {
    // Drop the hint on the second line, which is meant for commands that require an admin port.
    let text = failure.to_string();
    let cause = text.lines().next().unwrap_or_default();
    SkippedCheck {
        what: format!("versions, settings, disks and replication of the nodes: {cause}"),
        how: "pass their admin ports with --admin, or also run `raftmq doctor` on a broker's \
              machine. With TLS this needs an admin certificate, and with authentication a user \
              with Get permission on the cluster (docs/security.md)"
            .to_owned(),
    }
}

/// Returns the reachable gRPC addresses of servers for which no admin port reported a status.
fn addresses_without_status(observations: &Observations) -> BTreeSet<&str> {
    let endpoints = observations.endpoints.iter().filter(|endpoint| endpoint.response.is_ok());
    let mut addresses = BTreeSet::from_iter(endpoints.map(|endpoint| endpoint.address.as_str()));
    let brokers = observations
        .advertised
        .iter()
        .filter(|target| target.error.is_none() && !target.is_remoting);
    addresses.extend(brokers.map(|broker| broker.address.as_str()));
    for broker_group in &observations.broker_groups {
        for status in cluster::statuses(broker_group) {
            addresses.remove(status.client_address.as_str());
        }
    }
    addresses
}

/// Describes each node that would fail to restart with its current configuration or certificates.
async fn restart_problems(admin: &Admin, broker_groups: &[ClusterStatusResponse]) -> Vec<String> {
    let members = broker_groups.iter().flat_map(|broker_group| {
        let reachable = broker_group.members.iter().filter(|member| member.unreachable.is_empty());
        reachable.map(move |member| (admin.for_broker_group(broker_group.group.as_str()), member))
    });
    let problems = members.map(async |(admin, member)| {
        let request = ListSettingsRequest { node_id: member.node_id };
        let problem = admin.call(request, AdminClient::list_settings).await.ok()?.restart_problem;
        let text = format!("{} would fail to restart: {problem}", member.broker_name);
        Some(text).filter(|_| !problem.is_empty())
    });
    join_all(problems).await.into_iter().flatten().collect()
}

/// Returns every address that brokers advertise to clients.
fn advertised(
    endpoints: &[Endpoint],
    broker_groups: &[ClusterStatusResponse],
) -> BTreeSet<ProbeTarget> {
    let routes = endpoints.iter().filter_map(|endpoint| endpoint.response.as_ref().ok());
    let routed = routes.flatten().flatten().flat_map(|route| route.members.clone());
    let members = broker_groups.iter().flat_map(|group| &group.members);
    let reported = members.filter_map(|member| {
        let status = member.status.as_ref()?;
        Some(RouteMember {
            broker_name: member.broker_name.clone(),
            client_address: status.client_address.clone(),
            remoting_port: status.remoting_port,
            ..RouteMember::default()
        })
    });
    let mut addresses = BTreeSet::new();
    for member in routed.chain(reported) {
        let name_indexes = (0..BROKER_NAME_COUNT).filter(|_| member.remoting_port > 0);
        let remoting_addresses = name_indexes.map(|name| (address_at(&member, name), true));
        for (address, is_remoting) in
            remoting_addresses.chain([(member.client_address.clone(), false)])
        {
            addresses.insert((member.broker_name.clone(), address, is_remoting));
        }
    }
    addresses
}

/// Checks whether a server responds at an advertised address.
async fn probe_address((broker, address, is_remoting): ProbeTarget) -> AdvertisedAddress {
    let response = match is_remoting {
        true => Box::pin(probe_remoting(&address)).await,
        false => probe::round_trip(&address).await.map(drop).map_err(cause),
    };
    AdvertisedAddress { broker, address, is_remoting, error: response.err() }
}

/// Sends a remoting request. Connecting is not enough, because the kernel accepts connections even
/// for a hung process.
async fn probe_remoting(address: &str) -> Result<(), String> {
    let server = remoting::Cluster::new(address.to_owned());
    // Every user is allowed to query the route of `TBW102`.
    match tokio::time::timeout(PROBE_TIMEOUT, server.queues("TBW102")).await {
        Ok(Err(remoting::RemotingError::Transport { source, .. })) => Err(source.to_string()),
        // An error response also proves that the server is alive.
        Ok(_) => Ok(()),
        Err(_) => Err(format!("no response within {PROBE_TIMEOUT:?}")),
    }
}

/// Formats `error` without the address, which the finding already contains.
fn cause(error: RpcError) -> String {
    match error {
        RpcError::Connect { cause, .. } => cause,
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_cluster_is_reported_as_such() {
        let (endpoint_count, address_count, node_count) = (1, 4, 1);
        let (findings, unchecked) = (Vec::new(), Vec::new());
        let report = Report { findings, endpoint_count, address_count, node_count, unchecked };
        assert!(text(&report).starts_with("found nothing wrong\n"));
    }
}

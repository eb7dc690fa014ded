//! Extends the servers' list of problems with the results of probes from a client's machine.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_admin::problems::{self, certificate_problem, missing_topics_problem};
use raftmq_client::ConnectError;
use raftmq_diagnostics::problem::{self, normalize};
use raftmq_proto::names;
use raftmq_proto::raftmq::{Problem, ProblemKind};
use raftmq_proto::route::broker_group_of;
use raftmq_transport::is_loopback;
use serde::Serialize;

use super::liveness::{self, Endpoint, Topology};
use super::{host, listeners};
use crate::failure::tls_hint;
use crate::{status, text};

/// The largest acceptable clock skew. Clocks synchronized with NTP differ by far less.
const CLOCK_TOLERANCE_MS: u64 = 2_000;

/// The state of a cluster as observed from this machine.
#[derive(Debug, Default)]
pub struct Observations {
    pub topology: Topology,
    /// The named listener of the endpoint, whose addresses `advertised` contains.
    pub listener: Option<String>,
    pub advertised: Vec<AdvertisedAddress>,
    /// The load balancers in the routes, each with the name of its broker group as `broker`.
    pub load_balancers: Vec<AdvertisedAddress>,
    /// The error with which the running nodes declined to report their status, as they do until a
    /// broker group with access control has formed.
    pub status_error: Option<String>,
    /// Data read from the client ports of servers for which no admin port reported a status.
    pub servers: Vec<ServerInfo>,
    /// The local time just before the servers' clocks were queried, as Unix time in milliseconds.
    pub requested_ms: u64,
    /// The local time just after the servers' clocks were queried, as Unix time in milliseconds.
    pub responded_ms: u64,
    pub unchecked: Vec<SkippedCheck>,
}

/// An address that a broker advertises to clients.
#[derive(Debug)]
pub struct AdvertisedAddress {
    pub broker: String,
    pub address: String,
    /// Whether the address serves remoting (RocketMQ 4) clients.
    pub is_remoting: bool,
    /// The probe error, or `None` if the address is reachable.
    pub error: Option<ConnectError>,
}

/// Information that a client port reveals without authentication.
#[derive(Debug)]
pub struct ServerInfo {
    pub address: String,
    /// The certificate's expiry as Unix time in milliseconds, or `None` if the port does not use
    /// TLS.
    pub certificate_expiry_ms: Option<u64>,
    /// The server's clock as Unix time in milliseconds, accurate to half a second.
    pub clock_ms: Option<u64>,
}

/// A check that could not run from this machine.
#[derive(Debug, Serialize)]
pub struct SkippedCheck {
    /// The check, and the reason why it could not run.
    pub what: String,
    /// The steps that enable it.
    pub how: String,
}

/// Replaces the remedy of `problem`, unless the `cause` of a failed connection is a certificate error.
fn with_connection_remedy(problem: Problem, cause: &ConnectError, remedy: &str) -> Problem {
    problem.with_remedy(tls_hint(cause).unwrap_or(remedy))
}

/// Returns the problems that the servers report or the probes reveal, most severe first.
pub fn problems(observations: &Observations) -> Vec<Problem> {
    let topology = &observations.topology;
    let mut found = problems::of_cluster(&topology.broker_groups, &topology.down_groups());
    if let Some(error) = &observations.status_error {
        let problem = problem::new(ProblemKind::NodeNotMember, "cluster", error);
        found.push(problem.with_remedy(status::NOT_SERVING_HINT));
    }
    for server in &observations.servers {
        let Some(expiry_ms) = server.certificate_expiry_ms else { continue };
        let certificate = format!("the certificate of the server at {}", server.address);
        found.extend(certificate_problem(
            &server.address,
            &certificate,
            expiry_ms,
            observations.responded_ms,
        ));
    }
    found.extend(check_clocks(observations));
    found.extend(check_endpoints(observations));
    found.extend(check_shared_name_servers(topology));
    found.extend(check_addresses(observations));
    found.extend(listeners::check(topology, observations.listener.as_deref()));
    if topology.may_name_topics() {
        for endpoint in &topology.endpoints {
            found
                .extend(missing_topics_problem(&endpoint.address, endpoint.missing_topics.clone()));
        }
    }
    normalize(found)
}

/// Returns each server's name and clock reading. Readings from client ports are less precise, so
/// they are used only if no admin port is reachable.
fn clock_readings(observations: &Observations) -> Vec<(String, u64)> {
    if observations.topology.broker_groups.is_empty() {
        let reading = |server: &ServerInfo| Some((server.address.clone(), server.clock_ms?));
        return observations.servers.iter().filter_map(reading).collect();
    }
    let members = observations.topology.members();
    members
        .filter_map(|member| Some((member.broker_name.clone(), member.status.as_ref()?.clock_ms)))
        .collect()
}

/// Reports clock skew. Each server read its clock between `requested_ms` and `responded_ms`.
fn check_clocks(observations: &Observations) -> Vec<Problem> {
    let requested_ms = observations.requested_ms;
    let responded_ms = observations.responded_ms;
    let clocks = clock_readings(observations);
    let ahead_ms = |clock_ms: u64| clock_ms.saturating_sub(responded_ms);
    let behind_ms = |clock_ms: u64| requested_ms.saturating_sub(clock_ms);
    let is_skewed = |ms: u64| ms > CLOCK_TOLERANCE_MS;
    let first = clocks.first().map_or(0, |(_, ms)| *ms);
    let tolerance_ms = CLOCK_TOLERANCE_MS + responded_ms.saturating_sub(requested_ms);
    let agree = clocks.iter().all(|(_, ms)| ms.abs_diff(first) <= tolerance_ms);
    if clocks.len() > 1 && agree {
        let off_ms = clocks.iter().map(|(_, ms)| ahead_ms(*ms).max(behind_ms(*ms))).min();
        let local_problem = |ms| {
            let off = text::duration_ms(ms);
            let summary =
                format!("the clock of this machine is {off} off; all nodes agree with each other");
            problem::new(ProblemKind::ClockSkew, "this machine", summary)
        };
        return off_ms.filter(|ms| is_skewed(*ms)).map(local_problem).into_iter().collect();
    }
    let check_node = |(name, clock_ms): &(String, u64)| {
        let off = match (ahead_ms(*clock_ms), behind_ms(*clock_ms)) {
            (ms, _) if is_skewed(ms) => format!("{} ahead of", text::duration_ms(ms)),
            (_, ms) if is_skewed(ms) => format!("{} behind", text::duration_ms(ms)),
            _ => return None,
        };
        let summary = format!("the clock of {name} is {off} this machine's clock");
        Some(problem::new(ProblemKind::ClockSkew, name, summary))
    };
    clocks.iter().filter_map(check_node).collect()
}

fn check_endpoints(observations: &Observations) -> Vec<Problem> {
    let topology = &observations.topology;
    // A leaderless broker group is expected to be absent from routes.
    let with_leader = topology.broker_groups.iter().filter(|group| group.leader().is_some());
    let mut known: BTreeSet<&str> = with_leader.map(|group| &*group.broker_group).collect();
    known.extend(topology.routes().map(|route| &*route.broker_group));
    // Only leaders register, so without one, an empty name server is not misconfigured.
    let has_other_cause = known.is_empty()
        && (observations.status_error.is_some()
            || !topology.broker_groups.is_empty()
            || !topology.down_groups().is_empty());
    let kind = ProblemKind::NameServerUnavailable;
    let mut found = Vec::new();
    if topology.broker_groups.is_empty()
        && topology.endpoints.iter().all(|endpoint| endpoint.response.is_err())
    {
        let summary = "no endpoint responds, so clients on this machine cannot find any broker";
        let problem = problem::new(ProblemKind::NoRoutes, "this machine", summary);
        found.push(problem.with_remedy("start a name server, or correct the endpoints"));
    }
    for Endpoint { address, response, .. } in &topology.endpoints {
        match response {
            Err(error) => {
                let cause = liveness::cause(error);
                let summary =
                    format!("no name server or broker is reachable at {address}: {cause}");
                let remedy = "start it, or give clients a different endpoint; if it requires TLS, set RAFTMQ_TLS_CA";
                found.push(with_connection_remedy(
                    problem::new(kind, address, summary),
                    &cause,
                    remedy,
                ));
            }
            Ok(None) => {}
            Ok(Some(_)) if has_other_cause => {}
            Ok(Some(routes)) => {
                let lacks = |broker_group: &&str| {
                    !routes.iter().any(|route| route.broker_group == **broker_group)
                };
                let missing: Vec<&str> = known.iter().copied().filter(lacks).collect();
                let summary = match (routes.is_empty(), missing.is_empty()) {
                    (true, _) => format!("name server {address} knows no broker group"),
                    (false, true) => continue,
                    (false, false) => {
                        format!("name server {address} does not know {}", missing.join(", "))
                    }
                };
                let remedy = if known.is_empty() {
                    "start the brokers, and list it in their `name_servers`. A new broker group \
                     registers once all its `members` run; `raftmq cluster status --admin` with a \
                     broker's admin port names those that it waits for"
                } else {
                    "add it to `name_servers` on every broker, and make sure they can reach it"
                };
                found.push(problem::new(kind, address, summary).with_remedy(remedy));
            }
        }
    }
    found
}

/// Reports clusters that share a name server and a topic name. Clients cannot distinguish such
/// topics.
fn check_shared_name_servers(topology: &Topology) -> Vec<Problem> {
    let mut found = Vec::new();
    for Endpoint { address, response, .. } in &topology.endpoints {
        let mut clusters: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for route in response.iter().flatten().flatten() {
            let topics = route.topics.iter().filter(|topic| names::is_user_topic(&topic.name));
            for topic in topics {
                clusters.entry(&topic.name).or_default().insert(&route.cluster);
            }
        }
        clusters.retain(|_, clusters| clusters.len() > 1);
        // Report only the first topic, because there may be many.
        if let Some((topic, clusters)) = clusters.first_key_value() {
            let topic = if topology.may_name_topics() { topic } else { "with the same name" };
            let clusters = clusters.iter().copied().collect::<Vec<_>>().join(" and ");
            let summary = format!(
                "name server {address} serves the clusters {clusters}, and each has a topic {topic}: \
                 clients send to all of them"
            );
            found.push(problem::new(ProblemKind::SharedNameServer, address, summary));
        }
    }
    found
}

fn check_addresses(observations: &Observations) -> Vec<Problem> {
    let kind = ProblemKind::AddressUnusable;
    let down = unreachable_brokers(&observations.topology);
    let down_groups = observations.topology.down_groups();
    let loopback = loopback_brokers(&observations.topology);
    let setting = match &observations.listener {
        Some(name) => format!("advertise (listener {name})"),
        None => "client_advertise".to_owned(),
    };
    let mut found = Vec::new();
    let mut brokers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for advertised in &observations.advertised {
        let AdvertisedAddress { broker, address, is_remoting, error } = advertised;
        brokers.entry(address).or_default().push(broker);
        if loopback.contains(&**broker) {
            if !is_remoting {
                let summary =
                    format!("{broker} advertises the loopback address {address} to clients");
                let remedy =
                    format!("set {setting} on that node to an address that clients can reach");
                found.push(problem::new(kind, broker, summary).with_remedy(remedy));
            }
            continue;
        }
        if let Some(cause) = error
            && !down.contains(&**broker)
            && !down_groups.iter().any(|down| down.name == broker_group_of(broker))
            && !observations.topology.has_removed(broker)
            && !(*is_remoting && has_unreachable_client_port(observations, broker))
        {
            let (clients, key) = if *is_remoting {
                ("RocketMQ 4 clients", format!("{setting} and remoting_advertise_port"))
            } else {
                ("clients", setting.clone())
            };
            let remedy = format!(
                "start that node; if it is running, set its {key} to an address that clients can \
                 reach, or open the port"
            );
            let summary =
                format!("{broker} directs {clients} to {address}, which is unreachable: {cause}");
            found.push(with_connection_remedy(
                problem::new(kind, address, summary),
                cause,
                &remedy,
            ));
        }
    }
    for AdvertisedAddress { broker, address, error, .. } in &observations.load_balancers {
        let Some(cause) = error else { continue };
        // A load balancer rejects connections while its broker group is down, which is reported itself.
        if down_groups.iter().any(|down| down.name == *broker) {
            continue;
        }
        let summary = format!("the load balancer of {broker}, {address}, is unreachable: {cause}");
        let remedy = "forward that address to the client ports of the ready nodes, or correct the \
                      setting load_balancer on each node";
        found.push(with_connection_remedy(problem::new(kind, address, summary), cause, remedy));
    }
    brokers.retain(|address, brokers| {
        brokers.len() > 1 && !is_load_balancer(observations, address, brokers)
    });
    for (address, brokers) in brokers {
        let summary =
            format!("{} advertise the same address to clients, {address}", brokers.join(" and "));
        let remedy = format!("set {setting} to a distinct address on each node");
        found.push(problem::new(kind, address, summary).with_remedy(remedy));
    }
    found
}

/// Returns whether the gRPC port of `broker` is unreachable, which explains its other ports too.
fn has_unreachable_client_port(observations: &Observations, broker: &str) -> bool {
    let mut all = observations.advertised.iter();
    all.any(|other| other.broker == broker && !other.is_remoting && other.error.is_some())
}

/// Returns whether `address` appears to be a load balancer: exactly the nodes of one broker group
/// advertise it, and its host is not one of those nodes.
fn is_load_balancer(observations: &Observations, address: &str, brokers: &[&str]) -> bool {
    let broker_group = brokers.first().map(|broker| broker_group_of(broker));
    let is_in_broker_group = |broker: &str| Some(broker_group_of(broker)) == broker_group;
    let mut all = observations.advertised.iter().map(|advertised| &*advertised.broker);
    all.all(|broker| is_in_broker_group(broker) == brokers.contains(&broker))
        && !observations.topology.members().any(|member| {
            is_in_broker_group(&member.broker_name) && host(&member.peer_address) == host(address)
        })
}

/// Returns the brokers that their peers cannot reach. The servers report them.
fn unreachable_brokers(topology: &Topology) -> BTreeSet<&str> {
    let members = topology.members().filter(|member| !member.unreachable.is_empty());
    members.map(|member| &*member.broker_name).collect()
}

/// Returns the brokers that advertise a loopback address to clients although their peer address is
/// not a loopback address.
fn loopback_brokers(topology: &Topology) -> BTreeSet<&str> {
    let misconfigured = topology.members().filter(|member| {
        let client = member.status.as_ref().map_or("", |status| &status.client_address);
        is_loopback(client) && !is_loopback(&member.peer_address)
    });
    misconfigured.map(|member| &*member.broker_name).collect()
}

#[cfg(test)]
mod tests;

//! Queries name servers, admin ports and client ports for the facts (observations) from which the
//! diagnostic commands derive their findings.

mod client_ports;

use std::collections::BTreeSet;
use std::mem;
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use raftmq_client::{Admin, AdminError, ConnectError, probe, remoting};
use raftmq_diagnostics::lag::Samples;
use raftmq_proto::raftmq::{
    ClusterStatusResponse, DescribeGroupRequest, DescribeTopicRequest, DescribeTopicResponse,
    ListGroupsRequest, ListRoutesResponse, ListTopicsRequest, ListUsersRequest, RouteMember,
    TopicPermission,
};
use raftmq_proto::rpc;

use super::liveness::{Endpoint, Topology, cause};
use super::not_writable::{Sender, TopicSample};
use super::probes::{AdvertisedAddress, SkippedCheck};
use super::{listeners, not_writable, probes, slow};
use crate::parse::now_ms;
use crate::status::Overview;
use crate::{Exit, Failure, status};

/// The timeout for connecting to a server and receiving its first response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between the two samples from which rates are computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of latency probes. The fastest one counts, so that an outlier is ignored.
const LATENCY_PROBES: usize = 3;

/// An address advertised to clients: (broker name, address, whether it serves remoting clients).
type ProbeTarget = (String, String, bool);

/// Queries a cluster through its admin ports and the endpoints that clients use.
pub struct Collector {
    /// The client for the admin ports.
    pub admin: Admin,
    /// The addresses that clients start from.
    pub endpoints: Vec<String>,
}

impl Collector {
    /// Probes every endpoint, node and advertised address. The route of `topic` supplies the
    /// addresses if no name server or admin port is reachable.
    pub(crate) async fn probe(&self, topic: Option<&str>) -> probes::Observations {
        let mut requested_ms = now_ms();
        let nodes = async { (status::overview(&self.admin).await, now_ms()) };
        let ((nodes, mut responded_ms), endpoints) = join(nodes, self.probe_endpoints()).await;
        // A failure is expected here: clients need not reach admin ports, and not every user may
        // read node status.
        let mut status_error = None;
        let mut unchecked = Vec::new();
        let Overview { broker_groups, missing, .. } = nodes.unwrap_or_else(|error| {
            if is_declined_by_a_broker(&error, &endpoints) {
                status_error = Some(error.to_string());
            } else {
                unchecked.push(skipped_admin_checks(&error));
            }
            Overview::default()
        });
        let listener = listeners::of_endpoints(&endpoints).await;
        let mut topology = Topology { endpoints, broker_groups, missing };
        for broker_group in &mut topology.broker_groups {
            listeners::select(broker_group, listener.as_deref());
        }
        let mut targets = advertised(&topology, listener.as_deref());
        // Neither a name server nor an admin port has listed any address, so ask the endpoints that
        // are brokers. They respond with `Ok(None)` instead of a list of routes.
        if targets.is_empty() {
            for Endpoint { address, response, .. } in &topology.endpoints {
                if let Ok(None) = response {
                    unchecked.extend(client_ports::add_routes(address, topic, &mut targets).await);
                }
            }
        }
        let advertised = join_all(targets.into_iter().map(probe_address)).await;
        // Only the default listener has load balancers.
        let load_balancers: BTreeSet<ProbeTarget> = topology
            .routes()
            .filter(|route| listener.is_none() && !route.load_balancer.is_empty())
            .map(|route| (route.broker_group.clone(), route.load_balancer.clone(), false))
            .collect();
        let load_balancers = join_all(load_balancers.into_iter().map(probe_address)).await;
        let (servers, before_ms, after_ms) =
            client_ports::inspect_servers(&addresses_without_status(&topology, &advertised)).await;
        if topology.broker_groups.is_empty() {
            requested_ms = before_ms;
            responded_ms = after_ms;
        }
        probes::Observations {
            topology,
            listener,
            advertised,
            load_balancers,
            status_error,
            servers,
            requested_ms,
            responded_ms,
            unchecked,
        }
    }

    /// Describes the restricted topics and the paused consumer groups. Listing them needs a quorum
    /// and a permission, so the result is empty if a broker group in `topology` has no leader, and
    /// failures are ignored.
    pub(crate) async fn restrictions(&self, topology: &Topology) -> BTreeSet<String> {
        let admin = &self.admin;
        let broker_groups = &topology.broker_groups;
        let mut found = BTreeSet::new();
        if broker_groups.is_empty() || broker_groups.iter().any(|group| group.leader().is_none()) {
            return found;
        }
        let topics = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS).await;
        for topic in topics.unwrap_or_default().topics {
            if topic.settings().permission() != TopicPermission::ReadWrite {
                let permission = topic.settings().permission().name();
                found.insert(format!("topic {} has permission {permission}", topic.name));
            }
        }
        let groups = admin.call(ListGroupsRequest::default(), rpc::LIST_GROUPS).await;
        let groups = groups.unwrap_or_default().groups.into_iter();
        let paused = groups.filter(|group| group.settings().paused());
        found.extend(paused.map(|group| format!("consumer group {} is paused", group.name)));
        found
    }

    /// Collects enough of the topology to find broker groups that are down or have no leader. Omits
    /// the endpoints if the user has restricted the command to one broker group.
    pub(crate) async fn liveness(&self) -> Topology {
        let (overview, mut endpoints) =
            join(status::overview(&self.admin), self.probe_endpoints()).await;
        if self.admin.broker_group().is_some() {
            endpoints.clear();
        }
        // Ignore errors, because not every user may read node status.
        let Overview { broker_groups, missing, .. } = overview.unwrap_or_default();
        Topology { endpoints, broker_groups, missing }
    }

    /// Samples a consumer group twice.
    pub(crate) async fn lag(&self, name: String) -> Result<Samples, Failure> {
        let request = DescribeGroupRequest { name, local: false };
        let describe = async || self.admin.call(request.clone(), rpc::DESCRIBE_GROUP).await;
        let before = describe().await?;
        let started_at = Instant::now();
        tokio::time::sleep(Samples::interval_after(&before)).await;
        let after = describe().await?;
        Ok(Samples { before, after, interval: started_at.elapsed() })
    }

    /// Samples a topic twice, preferring a broker group that currently rejects sends. Also fetches
    /// the account named `user` if the cluster requires authentication.
    pub(crate) async fn topic(
        &self,
        name: String,
        user: Option<String>,
    ) -> Result<not_writable::Observations, Failure> {
        let admin = &self.admin;
        let request = DescribeTopicRequest { name: name.clone(), local: false };
        let (part_name, before) = match describe_one_part(admin, &request).await {
            Ok((part_name, part)) => (part_name, Ok(part)),
            // A permission error concerns the caller and reveals nothing about the topic.
            Err(
                error @ AdminError::Rejected {
                    code: tonic::Code::PermissionDenied | tonic::Code::Unauthenticated,
                    ..
                },
            ) => return Err(error.into()),
            Err(error) => (String::new(), Err(error)),
        };
        let before = TopicSample::from(before);
        let started_at = Instant::now();
        let worst = worst_broker_group(admin).await?;
        let admin = scoped(admin, &part_name);
        // A leaderless broker group could not respond, so assume that it has the topic too, unless
        // the topic's placement rules that out.
        let may_have_topic =
            worst.leader().is_none() && before.may_be_placed_in(&worst.broker_group);
        let broker_group =
            if may_have_topic || part_name.is_empty() || worst.broker_group == part_name {
                worst
            } else {
                worst_broker_group(&admin).await?
            };
        let routes = join_all(self.endpoints.iter().map(async |endpoint| {
            let route = probe::route(endpoint, &name).await;
            (endpoint.clone(), route.map(drop))
        }));
        let (routes, ()) = join(routes, tokio::time::sleep(SAMPLE_INTERVAL)).await;
        let after = TopicSample::from(admin.call(request, rpc::DESCRIBE_TOPIC).await);
        let mut observations = not_writable::Observations {
            broker_group,
            before,
            after,
            interval: started_at.elapsed(),
            routes,
            is_default_endpoint: false,
            topic: name,
            sender: None,
        };
        if observations.requires_auth()
            && let Some(name) = user
        {
            let request = ListUsersRequest { local: false };
            let users = self.admin.call(request, rpc::LIST_USERS).await?.users;
            let user = users.into_iter().find(|user| user.name == name);
            observations.sender = Some(Sender { name, user });
        }
        Ok(observations)
    }

    /// Measures the two round trips that a send needs, from the client to the leader and from the
    /// leader to a quorum, in the broker group that is likely the slowest.
    pub(crate) async fn latency(&self) -> Result<slow::Observations, Failure> {
        let mut broker_group = worst_broker_group(&self.admin).await?;
        if broker_group.statuses().any(|status| !status.listeners.is_empty()) {
            let listener = listeners::of_endpoints(&self.probe_endpoints().await).await;
            listeners::select(&mut broker_group, listener.as_deref());
        }
        let leader = broker_group.leader().map(|leader| leader.client_address.clone());
        let Some(leader) = leader else {
            return Ok(slow::Observations { broker_group, ..slow::Observations::default() });
        };
        let leader_round_trip = probe::round_trip(&leader).await.ok();
        // Time the same read with and without leadership confirmation. The difference is the round
        // trip to a quorum.
        let admin = self.admin.for_broker_group(broker_group.broker_group.as_str());
        let local = measure_read_latency(&admin, true).await;
        let confirmed = measure_read_latency(&admin, false).await;
        let quorum_round_trip = confirmed.saturating_sub(local);
        Ok(slow::Observations { leader_round_trip, quorum_round_trip, broker_group })
    }

    async fn probe_endpoints(&self) -> Vec<Endpoint> {
        let probes = self.endpoints.iter().map(async |address| {
            let mut listed = probe::broker_groups(address).await;
            let (expired_groups, missing_topics) = match &mut listed {
                Ok(Some(listed)) => (
                    mem::take(&mut listed.unreachable_broker_groups),
                    mem::take(&mut listed.missing_topics),
                ),
                _ => Default::default(),
            };
            let routes = |listed: ListRoutesResponse| {
                listed.routes.into_iter().filter_map(|listed| listed.route).collect::<Vec<_>>()
            };
            let response = listed.map(|listed| listed.map(routes));
            Endpoint { address: address.clone(), response, expired_groups, missing_topics }
        });
        join_all(probes).await
    }
}

/// Restricts `admin` to the broker group that an item of a response names. The name is empty if the
/// response covers only one broker group.
fn scoped(admin: &Admin, broker_group: &str) -> Admin {
    if broker_group.is_empty() { admin.clone() } else { admin.for_broker_group(broker_group) }
}

/// Describes a topic in one of the broker groups that have it, because each enforces the rate limit
/// separately. Prefers one that rejects sends.
async fn describe_one_part(
    admin: &Admin,
    request: &DescribeTopicRequest,
) -> Result<(String, DescribeTopicResponse), AdminError> {
    let whole = admin.call(request.clone(), rpc::DESCRIBE_TOPIC).await?;
    let names: BTreeSet<_> = whole.queues.iter().map(|queue| queue.broker_group.clone()).collect();
    let mut parts = Vec::new();
    for name in names.into_iter().filter(|name| !name.is_empty()) {
        let described = scoped(admin, &name).call(request.clone(), rpc::DESCRIBE_TOPIC).await;
        if let Ok(part) = described {
            parts.push((name, part));
        }
    }
    let chosen = parts.into_iter().max_by_key(|(_, part)| !part.block_reason.is_empty());
    Ok(chosen.unwrap_or((String::new(), whole)))
}

/// Returns the status of the broker group that the user selected. Without a selection, chooses a
/// leaderless one, or else one with an unreachable node, or else the one with the slowest disk.
async fn worst_broker_group(admin: &Admin) -> Result<ClusterStatusResponse, Failure> {
    let worst =
        status::overview(admin).await?.broker_groups.into_iter().max_by_key(|broker_group| {
            let disk_waits = broker_group.statuses().map(|status| status.disk_wait_ms);
            let is_degraded = broker_group.members.iter().any(|member| member.status.is_none());
            (broker_group.leader().is_none(), is_degraded, disk_waits.max())
        });
    worst.ok_or_else(|| {
        let name = admin.broker_group().unwrap_or_default();
        Failure::new(Exit::Unavailable, format!("no node of broker group {name} is reachable"))
    })
}

async fn measure_read_latency(admin: &Admin, local: bool) -> Duration {
    let mut fastest = Duration::MAX;
    for _ in 0..LATENCY_PROBES {
        let sent_at = Instant::now();
        // No consumer group has an empty name, so the request does almost no work.
        let request = DescribeGroupRequest { name: String::new(), local };
        let response = admin.call(request, rpc::DESCRIBE_GROUP).await;
        fastest = fastest.min(sent_at.elapsed());
        // A request that gets no response is already evidence of slowness, so stop probing.
        if !matches!(response, Ok(_) | Err(AdminError::Rejected { .. })) {
            break;
        }
    }
    fastest
}

/// Returns whether a running broker, rather than a name server without routes, declined a request.
fn is_declined_by_a_broker(error: &AdminError, endpoints: &[Endpoint]) -> bool {
    let is_name_server = |address: &String| {
        let mut endpoints = endpoints.iter().filter(|endpoint| endpoint.address == *address);
        endpoints.any(|endpoint| matches!(endpoint.response, Ok(Some(_))))
    };
    matches!(error, AdminError::Unavailable(causes)
        if !causes.iter().any(|(address, _)| is_name_server(address)))
}

fn skipped_admin_checks(cause: &AdminError) -> SkippedCheck {
    SkippedCheck {
        what: format!("versions, settings, disks and replication of the nodes: {cause}"),
        how: "pass their admin ports with --admin, or also run `raftmq doctor` on a broker's \
              machine. With TLS this needs an admin certificate, and with authentication a user \
              with Get permission on the cluster (docs/guides/tls.md)"
            .to_owned(),
    }
}

/// Returns the reachable gRPC addresses of servers for which no admin port reported a status.
fn addresses_without_status<'a>(
    topology: &'a Topology,
    advertised: &'a [AdvertisedAddress],
) -> BTreeSet<&'a str> {
    let endpoints = topology.endpoints.iter().filter(|endpoint| endpoint.response.is_ok());
    let mut addresses: BTreeSet<_> = endpoints.map(|endpoint| endpoint.address.as_str()).collect();
    let brokers = advertised.iter().filter(|target| target.error.is_none() && !target.is_remoting);
    addresses.extend(brokers.map(|broker| broker.address.as_str()));
    for broker_group in &topology.broker_groups {
        for status in broker_group.statuses() {
            addresses.remove(status.client_address.as_str());
        }
    }
    addresses
}

/// Returns every address that brokers advertise to the clients of `listener`.
fn advertised(topology: &Topology, listener: Option<&str>) -> BTreeSet<ProbeTarget> {
    let routed = topology.routes().flat_map(|route| route.members.clone());
    let reported = topology.members().filter_map(|member| {
        let status = member.status.as_ref()?;
        Some(RouteMember {
            broker_name: member.broker_name.clone(),
            client_address: status.client_address.clone(),
            remoting_port: status.remoting_port,
            listeners: status.listeners.clone(),
            ..RouteMember::default()
        })
    });
    let mut addresses = BTreeSet::new();
    for member in routed.chain(reported).filter_map(|member| member.on_listener(listener)) {
        if member.remoting_port > 0 {
            addresses.insert((member.broker_name.clone(), member.remoting_address(), true));
        }
        addresses.insert((member.broker_name, member.client_address, false));
    }
    addresses
}

/// Checks whether a server responds at an advertised address.
async fn probe_address((broker, address, is_remoting): ProbeTarget) -> AdvertisedAddress {
    let response = if is_remoting {
        Box::pin(probe_remoting(&address)).await
    } else {
        probe::round_trip(&address).await.map(drop).map_err(|error| cause(&error))
    };
    AdvertisedAddress { broker, address, is_remoting, error: response.err() }
}

/// Sends a remoting request. Connecting is not enough, because the kernel accepts connections even
/// for a hung process.
async fn probe_remoting(address: &str) -> Result<(), ConnectError> {
    let server = remoting::Cluster::new(address.to_owned());
    // Every user is allowed to query the route of `TBW102`.
    match tokio::time::timeout(PROBE_TIMEOUT, server.queues("TBW102")).await {
        Ok(Err(remoting::RemotingError::Transport { source, .. })) => {
            Err(ConnectError::of(&source))
        }
        // An error response also proves that the server is alive.
        Ok(_) => Ok(()),
        Err(_) => Err(ConnectError::timed_out(PROBE_TIMEOUT)),
    }
}

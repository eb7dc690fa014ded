//! Registers the broker group's route with the name servers while this node is the leader. Every
//! node also announces its own addresses, so that admin tools find it without a leader.
//!
//! Each name server has a dedicated task, so that an unreachable one does not delay the others.
//! A change to the leader, the members or the topics triggers a registration before the next
//! heartbeat is due. A registration contains only the topics that have changed since the previous
//! one, so its cost does not depend on the number of topics.
//!
//! A broker group registers only while it is a member of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_diagnostics::problem;
use raftmq_env::net::Channel;
use raftmq_env::sync::Mutex;
use raftmq_env::{net, task};
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::{
    DiscoveredNode, GroupRoute, ProblemKind, RegisterRequest, RegisterResponse,
};
use raftmq_raft_store::timer::sleep_aligned;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use crate::node::Node;
use crate::node::name_servers::{Attempt, NAME_SERVER_TIMEOUT};
use crate::peers::{CONNECT_TIMEOUT, request_with_timeout};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which a name server drops the route without a heartbeat. It spans four heartbeat
/// intervals.
const TTL: Duration = Duration::from_secs(8);
/// The pause between two resolutions of the name servers' host names.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(4);
/// The time for which the other host names wait for the first lookup of one.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a route is not registered with a name server.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("invalid address")]
    InvalidAddress,
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error("{}", describe_error(.0))]
    Request(Box<Status>),
    /// The name server rejected the route.
    #[error("{}", .0.rejection)]
    Rejected(Box<RegisterResponse>),
}

/// The responses of one name server in this node's current term as the leader.
#[derive(Default)]
struct Session {
    /// The cluster ID of the previous registration, if it was rejected. A restarted name server has
    /// forgotten who held each name, and makes such a broker group yield to the previous holder.
    rejected_cluster_id: Option<u64>,
    /// The revision of the last route that it accepted.
    revision: Option<u64>,
}

/// Sends heartbeats to every address of the configured name servers until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if !node.config.name_servers.is_empty() {
            stop.run_until_cancelled(follow_addresses(&node)).await;
        }
    })
}

/// Runs one task for each address to which the configured host names currently resolve.
async fn follow_addresses(node: &Node) {
    let names = &node.config.name_servers;
    let mut resolved: Vec<_> = names.iter().map(|name| vec![name.clone()]).collect();
    let mut tasks = BTreeMap::<String, AbortOnDropHandle<()>>::new();
    loop {
        let mut lookups = Vec::new();
        for (name, addresses) in names.iter().zip(&mut resolved) {
            lookups.push(resolve(name, addresses));
        }
        join_all(lookups).await;
        let current: BTreeSet<_> = resolved.concat().into_iter().collect();
        node.name_servers.send_modify(|attempts| {
            attempts.retain(|address, _| current.contains(address));
            for address in &current {
                attempts.entry(address.clone()).or_insert(Attempt::Failed(0));
            }
        });
        let removed: Vec<_> =
            tasks.extract_if(.., |address, _| !current.contains(address)).collect();
        for (address, task) in removed {
            task.abort();
            let _aborted = task.await;
            node.peers.close_name_server_channel(&address);
            node.record_listing(&address, None);
            report(node, &address, None);
        }
        for address in current {
            tasks.entry(address).or_insert_with_key(|address| {
                AbortOnDropHandle::new(task::spawn(serve_name_server(
                    node.clone(),
                    address.clone(),
                )))
            });
        }
        sleep_aligned(RESOLVE_INTERVAL).await;
    }
}

/// Replaces `addresses` with those of the servers that `name` stands for, unless the lookup fails.
async fn resolve(name: &str, addresses: &mut Vec<String>) {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, net::resolve(name)).await.unwrap_or_default();
    if !found.is_empty() {
        *addresses = server_addresses(name, found);
    }
}

/// Returns one address for each server. A dual-stack server has one in each address family.
fn server_addresses(name: &str, found: Vec<SocketAddr>) -> Vec<String> {
    let (ipv4, ipv6): (BTreeSet<_>, BTreeSet<_>) = found.into_iter().partition(SocketAddr::is_ipv4);
    if ipv4.len() == 1 && ipv6.len() == 1 {
        // The server may listen on either address, and a connection to the name tries both.
        return vec![name.to_owned()];
    }
    let family = if ipv6.len() > ipv4.len() { ipv6 } else { ipv4 };
    family.iter().map(SocketAddr::to_string).collect()
}

/// Sends heartbeats to one name server, and keeps its listing in the directory current.
async fn serve_name_server(node: Node, name_server: String) {
    let polls = async {
        loop {
            node.poll_name_server(&name_server).await;
            sleep_aligned(HEARTBEAT_INTERVAL).await;
        }
    };
    tokio::join!(biased; polls, send_heartbeats(&node, &name_server));
}

async fn send_heartbeats(node: &Node, name_server: &str) {
    let mut leadership = node.leadership.clone();
    let mut metadata = node.metadata.clone();
    let mut session = Session::default();
    let mut announced = None;
    loop {
        leadership.mark_unchanged();
        metadata.mark_unchanged();
        let nodes = node.routed_nodes();
        let announcement = announce(node, name_server, &mut announced);
        tokio::join!(biased; announcement, send_heartbeat(node, name_server, &mut session));
        tokio::select! {
            Ok(()) = leadership.changed() => (),
            Ok(()) = metadata.changed() => (),
            () = node.wait_for_address_change(&nodes), if node.leading_term().is_some() => (),
            () = sleep_aligned(HEARTBEAT_INTERVAL) => (),
        }
    }
}

/// Registers the route if this node is the leader, and publishes the outcome.
async fn send_heartbeat(node: &Node, name_server: &str, session: &mut Session) {
    let revision = node.state.read().revision;
    let started_at = Instant::now();
    let mut attempt = Attempt::Failed(revision);
    let mut failure = None;
    if node.leading_term().is_none() || !node.is_in_cluster() {
        *session = Session::default();
        reserve_name(node, name_server).await;
    } else if let Err(error) = register(node, name_server, session).await {
        if matches!(&error, RegistrationError::Rejected(response) if response.is_duplicate) {
            attempt = Attempt::Duplicate;
        } else if started_at.elapsed() >= CONNECT_TIMEOUT {
            attempt = Attempt::TimedOut;
        }
        failure = Some(format!("failed to register with name server {name_server}: {error}"));
    } else {
        attempt = Attempt::Accepted(revision);
    }
    report(node, name_server, failure);
    node.name_servers.send_modify(|attempts| {
        if let Some(last) = attempts.get_mut(name_server) {
            *last = attempt;
        }
    });
}

/// The reason why the last registration has failed, by the address of the name server.
#[derive(Default)]
struct Failures(Mutex<BTreeMap<String, String>>);

/// Records the outcome of a registration with `name_server`, and updates the node's problems.
fn report(node: &Node, name_server: &str, failure: Option<String>) {
    let name_servers = node.name_servers();
    let failures = node.extension::<Failures>();
    let mut failures = failures.0.lock();
    match failure {
        Some(failure) => failures.insert(name_server.to_owned(), failure),
        None => failures.remove(name_server),
    };
    let kind = ProblemKind::NameServerUnavailable;
    let problems = failures.iter().map(|(address, failure)| problem::new(kind, address, failure));
    node.raft.problems.replace(kind, problems);
    let has_route = name_servers.iter().any(|address| !failures.contains_key(address));
    let summary = (!has_route).then(|| {
        let name = &node.config.broker_group;
        format!(
            "no name server has the route of broker group {name}, so new clients cannot find it"
        )
    });
    node.update_problem(ProblemKind::NoRoutes, summary);
}

/// Announces this node's addresses. A failure is not reported, because the leader's registration
/// fails for the same reasons, and the caller retries after `HEARTBEAT_INTERVAL`.
/// `last` holds the previous announcement, which a series of topic changes need not repeat.
async fn announce(node: &Node, name_server: &str, last: &mut Option<(DiscoveredNode, Instant)>) {
    let announcement = node.announcement();
    if last
        .as_ref()
        .is_some_and(|(sent, at)| *sent == announcement && at.elapsed() < HEARTBEAT_INTERVAL / 8)
    {
        return;
    }
    *last = Some((announcement.clone(), Instant::now()));
    if let Some(mut client) = node.peers.name_server_client(name_server) {
        let request = request_with_timeout(NAME_SERVER_TIMEOUT, announcement);
        let _failed = client.announce_node(request).await;
    }
}

/// Reports a leaderless broker group to a name server, so that no other group can claim its name.
async fn reserve_name(node: &Node, name_server: &str) {
    let route = node.route_without_topics();
    if route.is_leaderless
        && node.raft.is_member()
        && let Some(mut client) = node.peers.name_server_client(name_server)
    {
        // The caller retries after `HEARTBEAT_INTERVAL`.
        let _failed = send_route(node, &mut client, route).await;
    }
}

/// Registers the changes since the last accepted route, or all topics if the name server needs them.
async fn register(
    node: &Node,
    name_server: &str,
    session: &mut Session,
) -> Result<(), RegistrationError> {
    let client = node.peers.name_server_client(name_server);
    let mut client = client.ok_or(RegistrationError::InvalidAddress)?;
    let cluster_id = node.catalog().version().cluster_id;
    let was_rejected = session.rejected_cluster_id == Some(cluster_id);
    let with_previous_result = |route| GroupRoute { was_rejected, ..route };
    // Without known changes, ask first: a name server that is down or rejects the route does not
    // need all topics.
    let route =
        session.revision.and_then(|revision| node.route_changes(revision)).unwrap_or_else(|| {
            let route = node.route_without_topics();
            GroupRoute { base_revision: Some(route.revision), ..route }
        });
    let mut revision = route.revision;
    let mut response = send_route(node, &mut client, with_previous_result(route)).await?;
    if response.needs_topics {
        let route = node.route().await.ok_or(RegistrationError::ShuttingDown)?;
        revision = route.revision;
        response = send_route(node, &mut client, with_previous_result(route)).await?;
    }
    session.rejected_cluster_id = (!response.rejection.is_empty()).then_some(cluster_id);
    if !response.rejection.is_empty() {
        return Err(RegistrationError::Rejected(Box::new(response)));
    }
    session.revision = Some(revision);
    Ok(())
}

async fn send_route(
    node: &Node,
    client: &mut NameServerClient<Channel>,
    route: GroupRoute,
) -> Result<RegisterResponse, RegistrationError> {
    let request = RegisterRequest { route: Some(route), ttl_ms: TTL.as_millis() as u64 };
    let response = client.register(request_with_timeout(NAME_SERVER_TIMEOUT, request)).await;
    let response = response.map_err(|status| RegistrationError::Request(Box::new(status)))?;
    let response = response.into_inner();
    if let Some(successor) = response.successor.clone() {
        Box::pin(node.raft.obey_successor(successor)).await;
    }
    Ok(response)
}

/// Describes a failed request. Adds a hint to errors that may indicate a wrong port, such as the
/// name server's remoting port.
fn describe_error(status: &Status) -> String {
    let text = match status.message() {
        "" => status.code().to_string(),
        text => text.to_owned(),
    };
    match status.code() {
        Code::Unimplemented | Code::Unknown | Code::Cancelled | Code::Internal => {
            format!("{text} (check that this is a name server's `listen` port and TLS matches)")
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_stands_for_one_address_of_each_server() {
        let servers = |found: &[&str]| {
            server_addresses("ns:1", found.iter().map(|text| text.parse().unwrap()).collect())
        };
        assert_eq!(
            servers(&["10.0.0.2:1", "10.0.0.1:1", "[::1]:1", "[::2]:1"]),
            ["10.0.0.1:1", "10.0.0.2:1"]
        );
        assert_eq!(servers(&["[::1]:1"]), ["[::1]:1"]);
        assert_eq!(servers(&["10.0.0.1:1", "[::1]:1"]), ["ns:1"]);
    }

    #[test]
    fn protocol_errors_hint_at_a_wrong_port() {
        for status in [Status::unknown("transport error"), Status::unimplemented("")] {
            let text = describe_error(&status);
            assert!(text.contains(" (check that this is a name server's `listen` port"), "{text}");
            assert!(!text.starts_with(' '), "{text}");
        }
        assert_eq!(
            describe_error(&Status::unavailable("connection refused")),
            "connection refused"
        );
    }
}

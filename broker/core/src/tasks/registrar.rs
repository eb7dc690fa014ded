//! Registers the broker group's route with the name servers while this node is the leader. Every
//! node also announces its own addresses, so that admin tools find it without a leader.
//!
//! Each name server has a dedicated task, so that an unreachable one does not delay the others.
//! Connections are reused, and the host name is resolved again when one breaks. A change to the
//! leader, the members or the topics triggers a registration before the next heartbeat is due.
//!
//! The topic list is sent only when a name server requests it, so the cost of a heartbeat does not
//! depend on the number of topics. Any topic change resends the whole list; with many topics,
//! changes are batched.
//!
//! A new broker group adopts the cluster ID and the metadata of the other groups before it
//! registers, so that clients routed to it find their topics and consumer groups. The leader of an
//! established group also syncs its metadata with the other groups first, but waits only a bounded
//! time (see `metadata_sync`).

use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_env::net::Channel;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::{GroupRoute, RegisterRequest, RegisterResponse};
use raftmq_raft_store::Problem;
use raftmq_raft_store::timer::sleep_aligned;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};

use super::metadata_sync;
use crate::node::cluster_view::ClusterError;
use crate::node::{Node, cluster_view};
use crate::peers::request_with_timeout;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which a name server drops the route without a heartbeat. It spans four heartbeat
/// intervals.
const TTL: Duration = Duration::from_secs(8);
/// The pause, per existing topic and at most `HEARTBEAT_INTERVAL` in total, before a topic change
/// triggers another registration. The pause scales because the whole topic list is sent.
const PAUSE_PER_TOPIC: Duration = Duration::from_micros(50);

/// The reason why a route is not registered with a name server.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("invalid address")]
    InvalidAddress,
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error(transparent)]
    Sync(#[from] ClusterError),
    #[error("{}", describe_error(.0))]
    Request(Box<Status>),
    /// The name server rejected the route for this reason.
    #[error("{0}")]
    Rejected(String),
}

/// Sends heartbeats to `name_server` until `stop` is cancelled.
pub fn run(node: Node, name_server: String, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut leadership = node.leadership.clone();
        let mut metadata = node.metadata.clone();
        let mut was_accepted = None;
        loop {
            leadership.mark_unchanged();
            metadata.mark_unchanged();
            let addresses = node.remoting_addresses();
            let registration = async {
                match node.leading_term() {
                    Some(_) => register(&node, &name_server, &mut was_accepted).await,
                    None => {
                        was_accepted = None;
                        reserve_name(&node, &name_server).await;
                        Ok(())
                    }
                }
            };
            let ((), registered) =
                tokio::join!(biased; announce(&node, &name_server), registration);
            let warning = registered
                .err()
                .map(|error| format!("failed to register with name server {name_server}: {error}"));
            node.raft.problems.update(Problem::Registration(name_server.clone()), warning);
            let topic_count = node.state.read().topics.len() as u32;
            let pause_end = Instant::now() + HEARTBEAT_INTERVAL.min(PAUSE_PER_TOPIC * topic_count);
            let changed = async {
                let changed = metadata.changed().await;
                tokio::time::sleep_until(pause_end).await;
                changed
            };
            tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = leadership.changed() => (),
                Ok(()) = changed => (),
                () = node.wait_for_address_change(&addresses), if node.leading_term().is_some() => (),
                () = sleep_aligned(HEARTBEAT_INTERVAL) => (),
            }
        }
    })
}

/// Announces this node's addresses. A failure is not reported, because the leader's registration
/// fails for the same reasons, and the caller retries after `HEARTBEAT_INTERVAL`.
async fn announce(node: &Node, name_server: &str) {
    if let Some(mut client) = node.peers.name_server_client(name_server) {
        let request = request_with_timeout(cluster_view::NAME_SERVER_TIMEOUT, node.announcement());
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
        let _failed = send_route(&mut client, route).await;
    }
}

/// Registers the route. `was_accepted` stores the result of the previous registration, which is
/// sent along. A restarted name server has forgotten which group owned each name and which cluster
/// it served, and uses these results to prefer the previous ones.
async fn register(
    node: &Node,
    name_server: &str,
    was_accepted: &mut Option<bool>,
) -> Result<(), RegistrationError> {
    if !node.wait_for_sync().await {
        return Ok(());
    }
    if node.state.read().cluster_id == 0 {
        Box::pin(metadata_sync::sync(node)).await?;
    }
    let client = node.peers.name_server_client(name_server);
    let mut client = client.ok_or(RegistrationError::InvalidAddress)?;
    let previous = *was_accepted;
    let with_previous_result = |route| GroupRoute {
        was_rejected: previous == Some(false),
        was_accepted: previous == Some(true),
        ..route
    };
    let mut response =
        send_route(&mut client, with_previous_result(node.route_without_topics())).await?;
    if response.needs_topics {
        let route = node.route().await.ok_or(RegistrationError::ShuttingDown)?;
        response = send_route(&mut client, with_previous_result(route)).await?;
    }
    *was_accepted = Some(response.rejection.is_empty());
    if response.rejection.is_empty() {
        Ok(())
    } else {
        Err(RegistrationError::Rejected(response.rejection))
    }
}

async fn send_route(
    client: &mut NameServerClient<Channel>,
    route: GroupRoute,
) -> Result<RegisterResponse, RegistrationError> {
    let request = RegisterRequest { route: Some(route), ttl_ms: TTL.as_millis() as u64 };
    let response =
        client.register(request_with_timeout(cluster_view::NAME_SERVER_TIMEOUT, request)).await;
    response
        .map(Response::into_inner)
        .map_err(|status| RegistrationError::Request(Box::new(status)))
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

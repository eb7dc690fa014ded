//! Tells every name server about this group, while this node leads it.
//!
//! Each name server has a task of its own, so that a dead one delays nobody. Connections to it are kept, and its name is
//! resolved again when one breaks. Changes of leader, members or topics are sent at once.
//!
//! Topics are sent only when a name server asks for them: a heartbeat costs the same however many there are. When one changes,
//! all are sent: where there are many, several changes go out together.
//!
//! A new group first takes over the id of the cluster and what its other groups have: clients that are sent to it find their
//! topics and consumer groups there. Every other leader waits for its sync for a bounded time (`definitions`).

use std::time::Duration;

use raftmq_env::net::Channel;
use raftmq_proto::raftmq::GroupRoute;
use raftmq_proto::raftmq::RegisterRequest;
use raftmq_proto::raftmq::RegisterResponse;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::Response;
use tonic::Status;

use super::definitions;
use crate::node::Node;
use crate::node::neighbours;
use crate::node::peers::in_time;

const HEARTBEAT: Duration = Duration::from_secs(2);
/// Without a heartbeat a name server drops the route after this long; three may be lost.
const TTL: Duration = Duration::from_secs(8);
/// Shortest time between a registration and the next one for changed topics, for each topic that there is: all are sent.
const PAUSE_FOR_EACH: Duration = Duration::from_micros(50);

/// Runs until `stop`.
pub(crate) async fn run(node: Node, name_server: String, stop: CancellationToken) {
    let mut leadership = node.leadership.clone();
    let mut metadata = node.metadata.clone();
    let mut was_accepted = None;
    loop {
        leadership.mark_unchanged();
        metadata.mark_unchanged();
        let registered = match node.leading_term() {
            Some(_) => register(&node, &name_server, &mut was_accepted).await,
            None => {
                was_accepted = None;
                keep_name(&node, &name_server).await;
                Ok(())
            }
        };
        let trouble = registered
            .err()
            .map(|error| format!("name server {name_server} gets no routes: {error}"));
        node.raft.note_trouble(&name_server, trouble.unwrap_or_default());
        let topic_count = node.state.read().topics.len() as u32;
        let pause = HEARTBEAT.min(PAUSE_FOR_EACH * topic_count);
        let changed = async {
            tokio::time::sleep(pause).await;
            metadata.changed().await
        };
        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = leadership.changed() => (),
            Ok(()) = changed => (),
            () = tokio::time::sleep(HEARTBEAT) => (),
        }
    }
}

/// Tells a name server that this group still exists while it has no leader, so that no other group gets its name.
async fn keep_name(node: &Node, name_server: &str) {
    let route = node.route_without_topics();
    if route.is_leaderless
        && node.raft.is_member()
        && let Some(mut client) = node.registry(name_server)
    {
        // The next heartbeat tries again.
        let _failed = tell(&mut client, route).await;
    }
}

/// `was_accepted`: what the name server said last. One that has restarted does not know to which group a name belongs, nor
/// which cluster it served.
async fn register(
    node: &Node,
    name_server: &str,
    was_accepted: &mut Option<bool>,
) -> Result<(), String> {
    if !node.until_synced().await {
        return Ok(());
    }
    if node.state.read().cluster_id == 0 {
        Box::pin(definitions::sync(node)).await?;
    }
    let client = node.registry(name_server);
    let mut client = client.ok_or_else(|| "the address is invalid".to_owned())?;
    let before = *was_accepted;
    let with = |route| GroupRoute {
        was_refused: before == Some(false),
        was_accepted: before == Some(true),
        ..route
    };
    let mut answer = tell(&mut client, with(node.route_without_topics())).await?;
    if answer.needs_topics {
        let route = node.route().await.ok_or_else(|| "this node is shutting down".to_owned())?;
        answer = tell(&mut client, with(route)).await?;
    }
    *was_accepted = Some(answer.refusal.is_empty());
    if answer.refusal.is_empty() { Ok(()) } else { Err(answer.refusal) }
}

async fn tell(
    client: &mut NameServerClient<Channel>,
    route: GroupRoute,
) -> Result<RegisterResponse, String> {
    let request = RegisterRequest { route: Some(route), ttl_ms: TTL.as_millis() as u64 };
    let answer = client.register(in_time(neighbours::TIMEOUT, request)).await;
    answer.map(Response::into_inner).map_err(|status| cause(&status))
}

/// Why a call failed. The error alone does not say that the port is wrong, such as when it is the one for RocketMQ 4 clients.
fn cause(status: &Status) -> String {
    let text = match status.message() {
        "" => status.code().to_string(),
        text => text.to_owned(),
    };
    match status.code() {
        Code::Unimplemented | Code::Unknown | Code::Cancelled | Code::Internal => {
            format!("{text} (is that `listen` of a name server, with TLS set as here?)")
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_port_than_that_for_brokers_is_named_as_a_cause() {
        for status in [Status::unknown("transport error"), Status::unimplemented("")] {
            let text = cause(&status);
            assert!(text.contains(" (is that `listen` of a name server"), "{text}");
            assert!(!text.starts_with(' '), "{text}");
        }
        assert_eq!(cause(&Status::unavailable("connection refused")), "connection refused");
    }
}

//! Queries about the remoting connections of any node in the broker group.
//!
//! Only the node that holds a connection knows its current state. The leader needs that state for
//! rare decisions, so it queries the node instead of relying on reports that may be late or lost.

use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::ClientKey;
use raftmq_proto::remoting::codes;
use raftmq_raft_store::{MemberInfo, is_refused};
use serde::{Deserialize, Serialize};

use crate::connection_table::{ConnectionId, ConnectionTable, Outlet, QueueKey};
use raftmq_admin::shared_ids::SharedClientId;
use raftmq_core::clients::notification::ClientQuery;
use raftmq_core::node::Node;
use raftmq_core::remote::Destination;
use raftmq_core::request::{BrokerRequest, HandlerFuture, Receiver, RequestContext, Resources};

/// The timeout of a query. It leaves time to complete a lock request, for which clients wait 1 s.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a consumer to report its start time, which is below `QUERY_TIMEOUT`.
const CONSUMER_START_TIMEOUT: Duration = Duration::from_millis(400);
/// The maximum number of shared client IDs that a node examines or reports.
const SHARED_IDS_MAX: usize = 1000;

/// A query to the node that holds the connections in question.
#[derive(Serialize, Deserialize)]
pub(super) enum ConnectionQuery {
    /// Queries whether a connection is open.
    IsOpen(ConnectionId),
    /// Requests the time at which the consumer of `group` behind a connection was created.
    ConsumerStart { connection: ConnectionId, client_id: String, group: String },
    /// Queries whether a client is connected, or an unidentified one consumes from the queues.
    IsActive { client_id: String, queues: Vec<QueueKey> },
}

impl BrokerRequest for ConnectionQuery {
    const NAME: &'static str = "query-connections";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = ConnectionReport;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { Ok(self.report(node).await) })
    }
}

/// The response to a [`ConnectionQuery`].
#[derive(Serialize, Deserialize)]
pub(super) enum ConnectionReport {
    Found(bool),
    ConsumerStart(Option<u64>),
}

impl ConnectionQuery {
    /// Executes the query on the connections of `node`.
    async fn report(&self, node: &Node) -> ConnectionReport {
        let table = node.extension::<ConnectionTable>();
        match self {
            Self::IsOpen(id) => ConnectionReport::Found(table.is_open(*id)),
            Self::ConsumerStart { connection, client_id, group } => {
                let start_ms = query_consumer_start(node, *connection, client_id, group).await;
                ConnectionReport::ConsumerStart(start_ms)
            }
            Self::IsActive { client_id, queues } => ConnectionReport::Found(
                node.clients.is_connected(client_id) || table.has_anonymous_reader(queues),
            ),
        }
    }
}

async fn query_consumer_start(
    node: &Node,
    connection: ConnectionId,
    client_id: &str,
    group: &str,
) -> Option<u64> {
    let Outlet { address, notifications } =
        node.extension::<ConnectionTable>().outlet(connection)?;
    let fields = [
        ("consumerGroup", group),
        ("clientId", ClientKey::id_of(client_id)),
        ("jstackEnable", "false"),
    ];
    let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let query = ClientQuery { code: codes::GET_CONSUMER_RUNNING_INFO, fields, body: vec![] };
    let response = node.clients.query_stream(address, notifications, query);
    let body = tokio::time::timeout(CONSUMER_START_TIMEOUT, response).await.ok()??.body;
    Some(parse_start_time(&body).unwrap_or(0))
}

/// Returns the client IDs that several processes use on this node.
pub(super) fn local_shared_ids(node: &Node, only_group: Option<&str>) -> Vec<SharedClientId> {
    let table = node.extension::<ConnectionTable>();
    let mut shared = Vec::new();
    for client_id in &table.shared_client_ids(SHARED_IDS_MAX) {
        if only_group.is_some_and(|group| !node.clients.is_member(client_id, group)) {
            continue;
        }
        let groups = node.clients.profile(client_id).map(|profile| profile.groups);
        for (group, member) in groups.unwrap_or_default() {
            // Broadcasting consumers divide no queues, so they can safely share an ID.
            if member.broadcasts || only_group.is_some_and(|only| only != group) {
                continue;
            }
            let addresses = table.process_addresses(client_id, &group);
            if addresses.len() > 1 && shared.len() < SHARED_IDS_MAX {
                shared.push(SharedClientId { group, client_id: client_id.clone(), addresses });
            }
        }
    }
    shared
}

/// Sends a query to a member, which may be this node. Returns `None` if it does not respond.
async fn query_connections(
    node: &Node,
    member: &MemberInfo,
    query: &ConnectionQuery,
    timeout: Duration,
) -> Option<ConnectionReport> {
    if member.node_id == node.config.node_id {
        return Some(query.report(node).await);
    }
    let asks_for_activity =
        matches!(query, ConnectionQuery::IsActive { .. } | ConnectionQuery::IsOpen(_));
    match node.call_peer(Destination::member(node, &member.peer_address), query, timeout).await {
        Ok(report) => Some(report),
        // A node whose port is closed is not running, so it has no clients.
        Err(status) if asks_for_activity && is_refused(&status) => {
            Some(ConnectionReport::Found(false))
        }
        Err(_) => None,
    }
}

fn reachable_member(node: &Node, node_id: u64) -> Option<MemberInfo> {
    let mut members = node.raft.serving_members().into_iter();
    members.find(|member| member.node_id == node_id && !member.unreachable)
}

/// Returns whether a node is reachable and one of its connections is open. Returns `None` if a
/// reachable node does not respond in time.
pub(super) async fn is_connection_open(
    node: &Node,
    node_id: u64,
    id: ConnectionId,
) -> Option<bool> {
    let Some(member) = reachable_member(node, node_id) else { return Some(false) };
    let query = ConnectionQuery::IsOpen(id);
    let report = query_connections(node, &member, &query, QUERY_TIMEOUT).await?;
    Some(matches!(report, ConnectionReport::Found(true)))
}

/// Returns the time at which the consumer of `group` behind a connection of a node was created,
/// by the client's clock, or 0 if its response has none. Returns `None` after a timeout.
pub(super) async fn consumer_start(
    node: &Node,
    (node_id, connection): (u64, ConnectionId),
    client_id: &str,
    group: &str,
) -> Option<u64> {
    let client_id = client_id.to_owned();
    let group = group.to_owned();
    let query = ConnectionQuery::ConsumerStart { connection, client_id, group };
    let member = reachable_member(node, node_id)?;
    match query_connections(node, &member, &query, QUERY_TIMEOUT).await? {
        ConnectionReport::ConsumerStart(start_ms) => start_ms,
        ConnectionReport::Found(_) => None,
    }
}

/// Returns whether any node has a connection of the client or an unidentified consumer of one
/// of the queues. Returns `None` if a node does not respond, because the client may have
/// reconnected to a node that only the leader cannot reach.
pub(super) async fn is_consumer_active(
    node: &Node,
    client_id: &str,
    queues: Vec<QueueKey>,
) -> Option<bool> {
    let query = ConnectionQuery::IsActive { client_id: client_id.to_owned(), queues };
    let members = node.raft.serving_members();
    let reports =
        members.iter().map(|member| query_connections(node, member, &query, QUERY_TIMEOUT));
    let mut is_complete = true;
    for report in join_all(reports).await {
        match report {
            Some(ConnectionReport::Found(true)) => return Some(true),
            Some(_) => (),
            None => is_complete = false,
        }
    }
    is_complete.then_some(false)
}

/// Reads the start time from a `ConsumerRunningInfo`. The body is searched instead of parsed,
/// because it has objects as map keys and is therefore not valid JSON.
fn parse_start_time(body: &str) -> Option<u64> {
    let (_, value) = body.split_once("\"PROP_CONSUMER_START_TIMESTAMP\":")?;
    let value = value.trim_start_matches([' ', '"']);
    value.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

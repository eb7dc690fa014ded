//! Queries about the client connections of any node in the broker group.
//!
//! Only the node that holds a connection knows its current state. The leader needs that state for
//! rare decisions, so it queries the node instead of relying on reports that may be late or lost.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::ClientKey;
use raftmq_proto::remoting::codes;
use raftmq_raft_store::{MemberInfo, is_refused};
use serde::{Deserialize, Serialize};

use super::Destination;
use crate::clients::connections::{ConnectionId, QueueKey};
use crate::clients::listing::{ClientFilter, ClientPage};
use crate::clients::notification::ClientQuery;
use crate::node::Node;
use crate::request::{BrokerRequest, HandleError, Receiver, RequestContext, Resources};

/// The timeout of a query. It leaves time to complete a lock request, for which clients wait 1 s.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a consumer to report its start time, which is below `QUERY_TIMEOUT`.
const CONSUMER_START_TIMEOUT: Duration = Duration::from_millis(400);
/// The timeout for a node to list its clients.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of shared client IDs that a node examines or reports.
const SHARED_IDS_MAX: usize = 1000;

/// A query to the node that holds the connections in question.
#[derive(Serialize, Deserialize)]
pub(crate) enum ConnectionQuery {
    /// Asks whether a connection is open.
    IsOpen(ConnectionId),
    /// Requests the time at which the consumer of `group` behind a connection was created.
    ConsumerStart { connection: ConnectionId, client_id: String, group: String },
    /// Asks whether a client is connected, or an unidentified one consumes from the queues.
    IsActive { client_id: String, queues: Vec<QueueKey> },
    /// Requests the shared client IDs of one consumer group, or of all groups.
    SharedIds(Option<String>),
    /// Requests a page of the connected clients of both protocols.
    Clients(ClientFilter),
}

#[tonic::async_trait]
impl BrokerRequest for ConnectionQuery {
    const NAME: &'static str = "query-connections";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = ConnectionReport;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    async fn handle(&self, node: &Node, _: &RequestContext) -> Result<Self::Response, HandleError> {
        Ok(node.report_connections(self).await)
    }
}

/// The response to a [`ConnectionQuery`].
#[derive(Serialize, Deserialize)]
pub(crate) enum ConnectionReport {
    Found(bool),
    ConsumerStart(Option<u64>),
    SharedIds(Vec<SharedClientId>),
    Clients(Option<ClientPage>),
}

/// A client ID that several processes of one consumer group use.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SharedClientId {
    pub(crate) group: String,
    pub(crate) client_id: String,
    /// The `ip:port` of one connection of each process.
    pub(crate) addresses: Vec<String>,
}

impl Node {
    /// Executes a query about this node's connections.
    async fn report_connections(&self, query: &ConnectionQuery) -> ConnectionReport {
        match query {
            ConnectionQuery::IsOpen(id) => ConnectionReport::Found(self.connections.is_open(*id)),
            ConnectionQuery::ConsumerStart { connection, client_id, group } => {
                let start_ms = self.query_consumer_start(*connection, client_id, group).await;
                ConnectionReport::ConsumerStart(start_ms)
            }
            ConnectionQuery::IsActive { client_id, queues } => ConnectionReport::Found(
                self.clients.is_connected(client_id)
                    || self.connections.has_anonymous_reader(queues),
            ),
            ConnectionQuery::SharedIds(group) => {
                ConnectionReport::SharedIds(self.local_shared_ids(group.as_deref()))
            }
            ConnectionQuery::Clients(filter) => {
                let filter = filter.clone();
                let list =
                    move |node: &Self| node.clients.list(&filter, |group| node.topics_of(group));
                ConnectionReport::Clients(Box::pin(self.spawn_blocking(list)).await)
            }
        }
    }

    /// Returns the topics in which a consumer group has offsets.
    fn topics_of(&self, group: &str) -> Vec<String> {
        let all: Vec<_> = {
            let state = self.state.read();
            let Some(group) = state.group(group) else { return Vec::new() };
            state.consumer_states.ids_for_group(group.id()).collect()
        };
        self.state.flat_map_in_steps(&all, |state, ids| {
            Some(state.topics.get(&ids.topic)?.record.name.clone())
        })
    }

    /// Returns the ID of each member with the page of its clients that `filter` selects, or with
    /// `None` if it does not respond.
    pub async fn list_clients(&self, filter: ClientFilter) -> Vec<(u64, Option<ClientPage>)> {
        let query = &ConnectionQuery::Clients(filter);
        let members = self.raft.members();
        let pages = members.into_iter().map(|member| async move {
            let timeout = if member.unreachable { QUERY_TIMEOUT } else { LISTING_TIMEOUT };
            match self.query_connections(&member, query, timeout).await {
                Some(ConnectionReport::Clients(page)) => (member.node_id, page),
                _ => (member.node_id, None),
            }
        });
        join_all(pages).await
    }

    async fn query_consumer_start(
        &self,
        connection: ConnectionId,
        client_id: &str,
        group: &str,
    ) -> Option<u64> {
        let outlet = self.connections.outlet(connection)?;
        let fields = [
            ("consumerGroup", group),
            ("clientId", ClientKey::id_of(client_id)),
            ("jstackEnable", "false"),
        ];
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let query = ClientQuery { code: codes::GET_CONSUMER_RUNNING_INFO, fields, body: vec![] };
        let response = self.clients.query_connection(connection, outlet, query);
        let body = tokio::time::timeout(CONSUMER_START_TIMEOUT, response).await.ok()??.body;
        Some(parse_start_time(&body).unwrap_or(0))
    }

    fn local_shared_ids(&self, only_group: Option<&str>) -> Vec<SharedClientId> {
        let mut shared = Vec::new();
        for client_port in self.connections.shared_client_ids(SHARED_IDS_MAX) {
            let client_id = &client_port.0;
            if only_group.is_some_and(|group| !self.clients.is_member(client_id, group)) {
                continue;
            }
            let groups = self.clients.profile(client_id).map(|profile| profile.groups);
            for (group, member) in groups.unwrap_or_default() {
                // Broadcasting consumers divide no queues, so they can safely share an ID.
                if member.broadcasts || only_group.is_some_and(|only| only != group) {
                    continue;
                }
                let addresses = self.connections.process_addresses(&client_port, &group);
                if addresses.len() > 1 && shared.len() < SHARED_IDS_MAX {
                    shared.push(SharedClientId { group, client_id: client_id.clone(), addresses });
                }
            }
        }
        shared
    }

    /// Sends a query to a member, which may be this node. Returns `None` if it does not respond.
    async fn query_connections(
        &self,
        member: &MemberInfo,
        query: &ConnectionQuery,
        timeout: Duration,
    ) -> Option<ConnectionReport> {
        if member.node_id == self.config.node_id {
            return Some(self.report_connections(query).await);
        }
        let asks_for_activity =
            matches!(query, ConnectionQuery::IsActive { .. } | ConnectionQuery::IsOpen(_));
        match self.call_peer(Destination::member(self, &member.peer_address), query, timeout).await
        {
            Ok(report) => Some(report),
            // A node whose port is closed is not running, so it has no clients.
            Err(status) if asks_for_activity && is_refused(&status) => {
                Some(ConnectionReport::Found(false))
            }
            Err(_) => None,
        }
    }

    fn reachable_member(&self, node_id: u64) -> Option<MemberInfo> {
        let mut members = self.raft.members().into_iter();
        members.find(|member| member.node_id == node_id && !member.unreachable)
    }

    /// Returns whether a node is reachable and one of its connections is open. Returns `None` if a
    /// reachable node does not respond in time.
    pub(crate) async fn is_connection_open(&self, node_id: u64, id: ConnectionId) -> Option<bool> {
        let Some(member) = self.reachable_member(node_id) else { return Some(false) };
        let query = ConnectionQuery::IsOpen(id);
        let report = self.query_connections(&member, &query, QUERY_TIMEOUT).await?;
        Some(matches!(report, ConnectionReport::Found(true)))
    }

    /// Returns the time at which the consumer of `group` behind a connection of a node was created,
    /// by the client's clock, or 0 if its response has none. Returns `None` after a timeout.
    pub(crate) async fn consumer_start(
        &self,
        (node_id, connection): (u64, ConnectionId),
        client_id: &str,
        group: &str,
    ) -> Option<u64> {
        let client_id = client_id.to_owned();
        let group = group.to_owned();
        let query = ConnectionQuery::ConsumerStart { connection, client_id, group };
        let member = self.reachable_member(node_id)?;
        match self.query_connections(&member, &query, QUERY_TIMEOUT).await? {
            ConnectionReport::ConsumerStart(start_ms) => start_ms,
            _ => None,
        }
    }

    /// Returns whether any node has a connection of the client or an unidentified consumer of one
    /// of the queues. Returns `None` if a node does not respond, because the client may have
    /// reconnected to a node that only the leader cannot reach.
    pub(crate) async fn is_consumer_active(
        &self,
        client_id: &str,
        queues: Vec<QueueKey>,
    ) -> Option<bool> {
        let query = ConnectionQuery::IsActive { client_id: client_id.to_owned(), queues };
        let members = self.raft.members();
        let reports =
            members.iter().map(|member| self.query_connections(member, &query, QUERY_TIMEOUT));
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

    /// Returns the client IDs that several processes use on any reachable node, sorted by consumer
    /// group and ID. `group` restricts the result to one consumer group.
    pub(crate) async fn shared_client_ids(&self, group: Option<&str>) -> Vec<SharedClientId> {
        let query = ConnectionQuery::SharedIds(group.map(str::to_owned));
        let mut members = self.raft.members();
        members.retain(|member| !member.unreachable);
        let reports =
            members.iter().map(|member| self.query_connections(member, &query, QUERY_TIMEOUT));
        let mut merged = BTreeMap::new();
        for report in join_all(reports).await {
            let Some(ConnectionReport::SharedIds(ids)) = report else { continue };
            merged.extend(ids.into_iter().map(|id| ((id.group.clone(), id.client_id.clone()), id)));
        }
        merged.into_values().collect()
    }
}

/// Reads the start time from a `ConsumerRunningInfo`. The body is searched instead of parsed,
/// because it has objects as map keys and is therefore not valid JSON.
fn parse_start_time(body: &str) -> Option<u64> {
    let (_, value) = body.split_once("\"PROP_CONSUMER_START_TIMESTAMP\":")?;
    let value = value.trim_start_matches([' ', '"']);
    value.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

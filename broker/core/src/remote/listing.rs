//! Lists and disconnects the clients that are connected to each node of the broker group.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::Destination;
use super::visibility::Visibility;
use crate::clients::disconnect::{ClosedConnections, Disconnect};
use crate::clients::listing::{ClientFilter, ClientPage};
use crate::node::Node;
use crate::request::{BrokerRequest, HandlerFuture, Receiver, RequestContext, Resources};

/// The timeout for a node to list or disconnect its clients.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a node that the leader cannot reach.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(500);

/// A request for a page of the clients that are connected to the receiving node.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListClients(ClientFilter, Visibility);

impl BrokerRequest for ListClients {
    const NAME: &'static str = "list-local-clients";
    const RECEIVER: Receiver = Receiver::AnyNode;
    /// The page, or `None` if the node is stopping.
    type Response = Option<ClientPage>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { Ok(node.list_local_clients(self).await) })
    }
}

impl BrokerRequest for Disconnect {
    const NAME: &'static str = "disconnect-local-client";
    const RECEIVER: Receiver = Receiver::AnyNode;
    /// The connections of each selected client, or `None` if the node is stopping.
    type Response = Option<Vec<ClosedConnections>>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        let request = self.clone();
        Box::pin(async move {
            Ok(node.spawn_blocking(move |node| node.clients.disconnect(&request)).await)
        })
    }
}

impl Node {
    async fn list_local_clients(&self, request: &ListClients) -> Option<ClientPage> {
        let visibility = request.1.clone();
        let filter = ClientFilter { user: visibility.client_owner(), ..request.0.clone() };
        let list = move |node: &Self| {
            let mut page = node.clients.list(&filter, |group| {
                let mut topics = node.topics_of(group);
                topics.retain(|topic| visibility.sees_topic(topic));
                topics
            });
            // A client may have declared names before its user lost the permission for them.
            for client in &mut page.clients {
                client.groups.retain(|group| visibility.sees_group(group));
                client.published_topics.retain(|topic| visibility.sees_topic(topic));
                client.subscribed_topics.retain(|topic| visibility.sees_topic(topic));
            }
            page
        };
        Box::pin(self.spawn_blocking(list)).await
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

    /// Returns the ID of each member with the page of its visible clients that `filter` selects, or with
    /// `None` if it does not respond.
    pub fn list_clients(
        &self,
        filter: ClientFilter,
        visibility: Visibility,
    ) -> BoxFuture<'_, Vec<(u64, Option<ClientPage>)>> {
        self.call_members(ListClients(filter, visibility))
    }

    /// Returns the ID of each member with the connections that it has closed, or with `None` if it does
    /// not respond.
    pub fn disconnect_client(
        &self,
        request: Disconnect,
    ) -> BoxFuture<'_, Vec<(u64, Option<Vec<ClosedConnections>>)>> {
        self.call_members(request)
    }

    /// Executes `request` on all members concurrently.
    fn call_members<C, T>(&self, request: C) -> BoxFuture<'_, Vec<(u64, Option<T>)>>
    where
        C: BrokerRequest<Response = Option<T>>,
        T: Send + 'static,
    {
        Box::pin(async move {
            let request = &request;
            let responses = self.raft.serving_members().into_iter().map(|member| async move {
                let timeout = if member.unreachable { UNREACHABLE_TIMEOUT } else { MEMBER_TIMEOUT };
                let response = if member.node_id == self.config.node_id {
                    let context = RequestContext::internal(self, timeout);
                    request.handle(self, &context).await.ok()
                } else {
                    let destination = Destination::member(self, &member.peer_address);
                    self.call_peer(destination, request, timeout).await.ok()
                };
                (member.node_id, response.flatten())
            });
            join_all(responses).await
        })
    }
}

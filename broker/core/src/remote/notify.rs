//! Delivers notifications to clients, through a peer if the client is connected to another node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_raft_store::MemberInfo;
use serde::{Deserialize, Serialize};

use super::Destination;
use crate::clients::notification::{ClientQuery, ClientQueryResponse, Notification, Recipient};
use crate::clients::{CLIENT_QUERY_TIMEOUT, StandbyMembers};
use crate::node::Node;
use crate::request::{
    BrokerRequest, HandlerFuture, Receiver, RequestContext, RequestError, Resources,
};

/// The timeout for a peer to pass a notification to one of its clients.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for another broker group to pass a notification to one of its clients. It leaves
/// time to try a further group before a remoting request times out.
const BROKER_GROUP_NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Passes a notification to a client. The response is the recipient's client ID, if one was found.
#[derive(Serialize, Deserialize)]
pub(crate) struct Notify {
    recipient: Recipient,
    notification: Notification,
    /// The IDs of the clients that must not be selected.
    excluded: BTreeSet<String>,
    /// Whether the receiver also tries the other nodes of its broker group.
    tries_peers: bool,
    /// The log index that the receiver must have applied before it authorizes a recipient.
    applied_index: Option<u64>,
}

impl BrokerRequest for Notify {
    const NAME: &'static str = "notify";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = Option<String>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn payload_bytes(&self) -> usize {
        const OTHER_FIELDS_BYTES: usize = 4 << 10;
        match &self.notification {
            Notification::CheckTransaction { message, .. }
            | Notification::Reply { reply: message, .. } => {
                message.bytes().len() + OTHER_FIELDS_BYTES
            }
            _ => 0,
        }
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            if let Some(index) = self.applied_index {
                let applied = node.raft.wait_for_index(index).await;
                applied.map_err(|error| RequestError::Unavailable(error.to_string()))?;
            }
            if self.tries_peers {
                return Ok(node
                    .notify_except(&self.recipient, &self.notification, &self.excluded)
                    .await);
            }
            Ok(node.notify_local(&self.recipient, &self.notification, &self.excluded))
        })
    }
}

/// Sends an admin query to a client of the receiving node, and returns the client's response.
#[derive(Serialize, Deserialize)]
pub(crate) struct QueryClient {
    recipient: Recipient,
    query: ClientQuery,
}

impl BrokerRequest for QueryClient {
    const NAME: &'static str = "query-client";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = Option<ClientQueryResponse>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { Ok(node.clients.query(&self.recipient, self.query.clone()).await) })
    }
}

/// Notifies the consumers of the receiving node that their consumer groups have changed.
#[derive(Serialize, Deserialize)]
pub(crate) struct NotifyMembers {
    groups: BTreeSet<String>,
    /// The new copies of those groups whose members a next leader could not learn otherwise.
    standby: StandbyMembers,
}

impl BrokerRequest for NotifyMembers {
    const NAME: &'static str = "notify-members";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            node.clients.store_standby(self.standby.clone());
            node.clients.notify_members(&self.groups);
            Ok(())
        })
    }
}

impl Node {
    /// Sends a notification to its recipient and returns whether one was found. Tries each peer in
    /// sequence if the recipient is not connected to this node.
    pub fn notify<'a>(
        &'a self,
        recipient: &'a Recipient,
        notification: &'a Notification,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            self.notify_except(recipient, notification, &BTreeSet::new()).await.is_some()
        })
    }

    /// Like [`Self::notify`], but skips the clients in `excluded`, and returns the recipient's client ID.
    pub(crate) async fn notify_except(
        &self,
        recipient: &Recipient,
        notification: &Notification,
        excluded: &BTreeSet<String>,
    ) -> Option<String> {
        match self.notify_local(recipient, notification, excluded) {
            None => self.notify_peers(self.peer_members(), recipient, notification, excluded).await,
            client_id => client_id,
        }
    }

    /// Like [`Self::notify`], but also tries the other broker groups of the cluster, one after
    /// another. A client is connected only to the broker groups that it has used. Unreachable peers
    /// are tried last, because waiting for a frozen one uses up most of a remoting request's time.
    pub fn notify_in_cluster<'a>(
        &'a self,
        recipient: &'a Recipient,
        notification: &'a Notification,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let excluded = &BTreeSet::new();
            if self.notify_local(recipient, notification, excluded).is_some() {
                return true;
            }
            let mut reachable = self.peer_members();
            let unreachable =
                reachable.split_off(reachable.partition_point(|peer| !peer.unreachable));
            self.notify_peers(reachable, recipient, notification, excluded).await.is_some()
                || self
                    .notify_other_broker_groups(recipient, notification, excluded)
                    .await
                    .is_some()
                || self.notify_peers(unreachable, recipient, notification, excluded).await.is_some()
        })
    }

    /// Returns the ID of the client to which one of `peers` has passed the notification.
    async fn notify_peers(
        &self,
        peers: Vec<MemberInfo>,
        recipient: &Recipient,
        notification: &Notification,
        excluded: &BTreeSet<String>,
    ) -> Option<String> {
        // A transaction check contains a message, so the peer must know the current policies.
        let is_restricted = self.settings().require_auth()
            && matches!(notification, Notification::CheckTransaction { .. });
        let applied = if is_restricted { self.raft.applied().position } else { None };
        let request = Notify {
            recipient: recipient.clone(),
            notification: notification.clone(),
            tries_peers: false,
            excluded: excluded.clone(),
            applied_index: applied.map(|position| position.index),
        };
        for MemberInfo { node_id, peer_address, .. } in peers {
            let peer = Destination::member(self, &peer_address);
            match self.call_peer(peer, &request, NOTIFY_TIMEOUT).await {
                Ok(None) => (),
                Ok(client_id) => return client_id,
                Err(status) => tracing::debug!(%status, node_id, "failed to forward notification"),
            }
        }
        None
    }

    /// Returns the ID of the client to which another broker group has passed the notification.
    pub(crate) async fn notify_other_broker_groups(
        &self,
        recipient: &Recipient,
        notification: &Notification,
        excluded: &BTreeSet<String>,
    ) -> Option<String> {
        let request = Notify {
            recipient: recipient.clone(),
            notification: notification.clone(),
            tries_peers: true,
            excluded: excluded.clone(),
            applied_index: None,
        };
        for group in self.running_broker_groups().await.iter() {
            let leader = Destination::leader_of(group);
            match self.call_peer(leader, &request, BROKER_GROUP_NOTIFY_TIMEOUT).await {
                Ok(Some(client_id)) => return Some(client_id),
                Ok(None) => (),
                Err(status) => {
                    let broker_group = &group.name;
                    tracing::debug!(%status, broker_group, "failed to forward notification");
                }
            }
        }
        None
    }

    /// Queues a notification for a recipient on this node. Returns `None` if no recipient is
    /// connected or has capacity. Transaction checks go only to clients that are authorized to
    /// publish to the topic.
    pub(crate) fn notify_local(
        &self,
        recipient: &Recipient,
        notification: &Notification,
        excluded: &BTreeSet<String>,
    ) -> Option<String> {
        self.clients.notify(recipient, notification, |id, client| match notification {
            _ if excluded.contains(id) => false,
            Notification::CheckTransaction { message, .. } => {
                self.may_end_transactions(client, message.view().topic)
            }
            _ => true,
        })
    }

    /// Sends an admin request to a remoting client on any node. Returns `None` if the client is not
    /// connected or does not respond.
    pub fn query_client<'a>(
        &'a self,
        recipient: &'a Recipient,
        query: &'a ClientQuery,
    ) -> BoxFuture<'a, Option<ClientQueryResponse>> {
        Box::pin(async move {
            if let Some(response) = self.clients.query(recipient, query.clone()).await {
                return Some(response);
            }
            let request = QueryClient { recipient: recipient.clone(), query: query.clone() };
            for MemberInfo { node_id, peer_address, .. } in self.peer_members() {
                let peer = Destination::member(self, &peer_address);
                match self.call_peer(peer, &request, CLIENT_QUERY_TIMEOUT).await {
                    Ok(Some(response)) => return Some(response),
                    Ok(None) => (),
                    Err(status) => {
                        tracing::debug!(%status, node_id, "failed to forward a client query")
                    }
                }
            }
            None
        })
    }

    /// Notifies the members of `groups`, on all nodes, that their group has changed.
    pub fn notify_members(&self, groups: BTreeSet<String>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.clients.notify_members(&groups);
            // A node that is stopping has closed its connections, so it lacks its own clients.
            let term = self.leading_term().filter(|_| !self.stop.is_cancelled());
            let standby = term.map(|term| self.clients.copy_members(term, &groups));
            let request = &NotifyMembers { groups, standby: standby.unwrap_or_default() };
            let requests = self.peer_members().into_iter().map(|member| async move {
                let peer = Destination::member(self, &member.peer_address);
                if let Err(status) = self.call_peer(peer, request, NOTIFY_TIMEOUT).await {
                    let node_id = member.node_id;
                    tracing::debug!(%status, node_id, "failed to forward a consumer group change");
                }
            });
            futures::future::join_all(requests).await;
        })
    }

    /// Returns the other nodes of the broker group, reachable nodes first.
    fn peer_members(&self) -> Vec<MemberInfo> {
        peers_by_reachability(self.config.node_id, self.raft.serving_members())
    }
}

/// Returns all members except `node_id`. Unreachable nodes come last, so that they do not delay
/// notifications to the clients of healthy nodes.
fn peers_by_reachability(node_id: u64, mut members: Vec<MemberInfo>) -> Vec<MemberInfo> {
    members.retain(|member| member.node_id != node_id);
    members.sort_by_key(|member| member.unreachable);
    members
}

#[cfg(test)]
mod tests {
    use crate::log::Record;
    use raftmq_proto::raftmq as wire;
    use tokio::sync::mpsc;

    use super::*;
    use crate::clients::{Profile, TestClient, test_profile};
    use crate::node::test_util::single_node_fixture_with;
    use raftmq_state::command::Command;

    #[test]
    fn unreachable_peers_are_tried_last() {
        let member =
            |node_id| MemberInfo { node_id, unreachable: node_id == 1, ..Default::default() };
        let peers = peers_by_reachability(3, [1, 2, 3, 4].map(member).into());
        assert_eq!(peers.iter().map(|peer| peer.node_id).collect::<Vec<_>>(), [2, 4, 1]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn transaction_checks_skip_unauthorized_producers() {
        let (node, raft, _directory) =
            single_node_fixture_with(|config| config.require_auth = true).await;
        node.wait_for_leadership().await;
        let app = wire::UserRecord { name: "app".to_owned(), is_super: true, ..Default::default() };
        let put = Command::PutUser(wire::PutUser { user: Some(app) });
        node.proposer.propose(&put).await.unwrap();
        let mut acl = node.acl.clone();
        drop(acl.wait_for(|acl| acl.user("app").is_some()).await.unwrap());
        let connect = |user: &str| {
            let profile = Profile {
                user: Some(user.to_owned()),
                producer_groups: ["g".to_owned()].into(),
                ..test_profile(TestClient::Remoting, &[])
            };
            node.clients.register(user, profile, None).unwrap();
            let (stream, receiver) = mpsc::channel(4);
            node.clients.stream_opened(user, stream, None);
            receiver
        };
        let mut unauthorized = connect("other");
        let mut authorized = connect("app");
        let message = wire::Message { topic: "t".to_owned(), ..Default::default() };
        let message = Record::new(message).into();
        let check =
            Notification::CheckTransaction { transaction_id: "1".to_owned(), message, number: 1 };
        let producer = Recipient::ProducerIn("g".to_owned());
        // Notify twice, because round-robin selection would otherwise pick each producer once.
        for _ in 0..2 {
            assert!(node.notify(&producer, &check).await);
            assert!(authorized.try_recv().is_ok() && unauthorized.try_recv().is_err());
        }
        node.clients.remove("app");
        assert!(!node.notify(&producer, &check).await, "no authorized producer remains");
        raft.shutdown().await;
    }
}

//! Notifications that the broker pushes to clients, through a peer if the client is connected to
//! another node.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::MemberInfo;
use serde::Deserialize;
use serde::Serialize;

use super::Node;
use super::clients::ANSWERS_WITHIN;
use super::peers::Peer;
use super::peers::in_time;
use crate::log::Record;

/// The timeout for a peer to pass a notification to one of its clients.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// A notification for a client. Each protocol encodes it in its wire format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Notice {
    /// A transaction check: the producer must report whether the transaction was committed.
    CheckTransaction { transaction_id: String, message: Box<Record> },
    /// Another client has taken over the named lite topic, so the recipient must not request it
    /// again.
    LiteTopicTaken(String),
    /// The members or subscriptions of the named consumer group have changed.
    MembersChanged(String),
    /// The offsets of a consumer group were reset. `offsets` holds `(queue_id, offset)` pairs.
    OffsetsReset { group: String, topic: String, offsets: Vec<(u32, u64)> },
    /// A request to the client, whose response must carry `number` as its correlation ID.
    Question { number: i32, question: Question },
    /// The reply message of a request-reply exchange that the client started.
    Reply { reply: Box<Record>, sent_ms: u64 },
}

/// An admin request to a remoting client, in the form of a remoting command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Question {
    pub(crate) code: i32,
    pub(crate) fields: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

/// A remoting client's response to a [`Question`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClientAnswer {
    pub(crate) code: i32,
    pub(crate) remark: String,
    /// The response body, in JSON.
    pub(crate) body: String,
}

impl Notice {
    /// Returns the approximate memory usage of the notification while it is queued.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::CheckTransaction { message, .. } => message.bytes().len(),
            Self::LiteTopicTaken(name) | Self::MembersChanged(name) => name.len(),
            Self::OffsetsReset { group, topic, offsets } => {
                group.len() + topic.len() + size_of_val(offsets.as_slice())
            }
            Self::Question { question, .. } => question.body.len(),
            Self::Reply { reply, .. } => reply.bytes().len(),
        }
    }
}

/// The recipient of a notification.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Recipient {
    /// The client with the given ID.
    Client(String),
    /// Any gRPC client that publishes to the given topic.
    ProducerOf(String),
    /// Any remoting client in the given producer group.
    ProducerIn(String),
}

impl Node {
    /// Sends a notification to its recipient and returns whether one was found. Tries each peer in
    /// sequence if the recipient is not connected to this node.
    pub(crate) async fn notify(&self, recipient: &Recipient, notice: &Notice) -> bool {
        if self.notify_here(recipient, notice) {
            return true;
        }
        let Ok(encoded) = rmp_serde::to_vec_named(&(recipient, notice)) else { return false };
        let notice = wire::RelayedNotice { notice: encoded.into() };
        for (node_id, mut peer) in self.others() {
            match peer.notify(in_time(ASK_TIMEOUT, notice.clone())).await {
                Ok(answer) if answer.get_ref().told => return true,
                Ok(_) => (),
                Err(status) => tracing::debug!(%status, node_id, "failed to forward notification"),
            }
        }
        false
    }

    /// Queues a notification for a recipient on this node. Returns `false` if no recipient is
    /// connected or has capacity. Transaction checks go only to clients that are authorized to
    /// publish to the topic.
    pub(crate) fn notify_here(&self, recipient: &Recipient, notice: &Notice) -> bool {
        self.clients.notify(recipient, notice, |client| match notice {
            Notice::CheckTransaction { message, .. } => {
                self.may_end_transactions(client, &message.topic)
            }
            _ => true,
        })
    }

    /// Sends an admin request to a remoting client on any node. Returns `None` if the client is not
    /// connected or does not respond.
    pub(crate) async fn ask(&self, client_id: &str, question: &Question) -> Option<ClientAnswer> {
        if let Some(answer) = self.clients.ask(client_id, question.clone()).await {
            return Some(answer);
        }
        let recipient = Recipient::Client(client_id.to_owned());
        let notice = Notice::Question { number: 0, question: question.clone() };
        let notice = rmp_serde::to_vec_named(&(recipient, notice)).ok()?;
        let notice = wire::RelayedNotice { notice: notice.into() };
        for (node_id, mut peer) in self.others() {
            match peer.notify(in_time(ANSWERS_WITHIN, notice.clone())).await {
                Ok(answer) if answer.get_ref().told => {
                    return rmp_serde::from_slice(&answer.into_inner().answer).ok();
                }
                Ok(_) => (),
                Err(status) => tracing::debug!(%status, node_id, "failed to forward client query"),
            }
        }
        None
    }

    /// Notifies the members of `groups`, on all nodes, that their group has changed.
    pub(crate) async fn notify_members(&self, groups: BTreeSet<String>) {
        self.clients.notify_members(&groups);
        let changed = wire::ChangedGroups { groups: groups.into_iter().collect() };
        let told = self.others().map(|(node_id, mut peer)| {
            let changed = in_time(ASK_TIMEOUT, changed.clone());
            async move {
                if let Err(status) = peer.notify_members(changed).await {
                    tracing::debug!(%status, node_id, "failed to forward a consumer group change");
                }
            }
        });
        futures::future::join_all(told).await;
    }

    /// Returns clients for the other nodes of the broker group, reachable nodes first.
    fn others(&self) -> impl Iterator<Item = (u64, Peer)> {
        let others = others_of(self.config.node_id, self.raft.members()).into_iter();
        others.filter_map(|it| Some((it.node_id, self.peer(&it.peer_address)?)))
    }
}

/// Returns all members except `node_id`. Unreachable nodes come last, so that they do not delay
/// notifications to the clients of healthy nodes.
fn others_of(node_id: u64, mut members: Vec<MemberInfo>) -> Vec<MemberInfo> {
    members.retain(|it| it.node_id != node_id);
    members.sort_by_key(|it| it.silent);
    members
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::broker::assemble_alone_with;
    use crate::node::clients::ClientKind;
    use crate::node::clients::Profile;
    use crate::node::clients::profile;
    use crate::state::command::Command;

    #[test]
    fn a_node_that_does_not_answer_is_asked_last() {
        let member = |node_id| MemberInfo { node_id, silent: node_id == 1, ..Default::default() };
        let others = others_of(3, [1, 2, 3, 4].map(member).into());
        assert_eq!(Vec::from_iter(others.iter().map(|it| it.node_id)), [2, 4, 1]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_may_not_send_is_not_asked_about_the_transactions_of_its_producer_group() {
        let (node, raft, _directory) =
            assemble_alone_with(|config| config.require_auth = true).await;
        node.until_leading().await;
        let app = wire::UserRecord { name: "app".to_owned(), is_super: true, ..Default::default() };
        let put = Command::PutUser(wire::PutUser { user: Some(app), replaces: 0 });
        node.proposer.propose(&put).await.unwrap();
        let mut rules = node.rules.clone();
        drop(rules.wait_for(|rules| rules.user("app").is_some()).await.unwrap());
        let connect = |user: &str| {
            let profile = Profile {
                user: Some(user.to_owned()),
                producer_groups: ["g".to_owned()].into(),
                ..profile(ClientKind::Classic, &[])
            };
            node.clients.introduce(user, profile, None).unwrap();
            let (stream, told) = mpsc::channel(4);
            node.clients.stream_opened(user, stream);
            told
        };
        let (mut foreign, mut own) = (connect("other"), connect("app"));
        let message = wire::Message { topic: "t".to_owned(), ..Default::default() };
        let message = Box::new(Record::new(message));
        let check = Notice::CheckTransaction { transaction_id: "1".to_owned(), message };
        let producer = Recipient::ProducerIn("g".to_owned());
        // Notify twice, because round-robin selection would otherwise pick each producer once.
        for _ in 0..2 {
            assert!(node.notify(&producer, &check).await);
            assert!(own.try_recv().is_ok() && foreign.try_recv().is_err());
        }
        node.clients.remove("app");
        assert!(!node.notify(&producer, &check).await, "no authorized producer remains");
        raft.shutdown().await;
    }
}

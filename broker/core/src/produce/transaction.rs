//! Transactional messages: applies a producer's commit or rollback, and sends transaction checks
//! for unresolved half messages.
//!
//! The state machine uses replicated timers to decide when a check is due and when a transaction is
//! abandoned.

use bytes::Bytes;
use futures::StreamExt;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::TransactionResolution;
use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use serde::{Deserialize, Serialize};

use crate::clients::notification::{Notification, Recipient};
use crate::metrics::SeriesKey;
use crate::node::Node;
use crate::request::{BrokerRequest, HandleError, RequestContext, RequestError, Resources};
use raftmq_state::command::Command;
use raftmq_state::{CommandReply, TransactionCheck};

/// The property that holds the producer group of a remoting client's half message. Any producer in
/// that group can resolve a transaction check.
const PRODUCER_GROUP: &str = "PGROUP";
/// The maximum number of concurrent transaction checks. A check may ask the other nodes for a
/// producer, and then waits for a timeout if one of them is unresponsive.
const CONCURRENT_CHECKS_MAX: usize = 32;

/// A request to commit or roll back a transaction. It is rejected if the transaction is unknown or
/// already has the opposite outcome.
#[derive(Debug, Serialize, Deserialize)]
pub struct EndTransaction {
    /// The topic that the half message was sent to.
    pub topic: String,
    /// The ID from the send response or from a transaction check. Must not be blank.
    pub transaction_id: String,
    /// Whether to commit the message rather than roll it back.
    pub commit: bool,
}

impl BrokerRequest for EndTransaction {
    const NAME: &'static str = "end-transaction";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.topic)
    }

    fn validate(&self, _: &Node) -> Result<(), RequestError> {
        if self.transaction_id.trim().is_empty() {
            return Err(RequestError::NoTransactionId);
        }
        Ok(())
    }

    async fn handle(&self, node: &Node, _: &RequestContext) -> Result<(), HandleError> {
        let resolution = if self.commit {
            TransactionResolution::Commit
        } else {
            TransactionResolution::Rollback
        };
        let topic_id = node.topic_id(&self.topic)?;
        let command = Command::EndTransaction(wire::EndTransaction {
            topic_id: topic_id.get(),
            transaction_id: Bytes::from(self.transaction_id.clone()),
            resolution: resolution.into(),
        });
        let ended = match node.proposer.propose(&command).await?.into_result()? {
            CommandReply::TransactionEnded(ended) => ended,
            other => panic!("unexpected reply to ending a transaction: {other:?}"),
        };
        let was_committed = ended.how() == Outcome::Committed;
        if was_committed == self.commit {
            let name = if was_committed {
                "rocketmq_commit_messages_total"
            } else {
                "rocketmq_rollback_messages_total"
            };
            node.counters.add(SeriesKey::topic(topic_id), &[(name, 1)]);
            return Ok(());
        }
        let how = match ended.how() {
            Outcome::Committed => "committed",
            Outcome::RolledBack => "rolled back",
            Outcome::GivenUp => "rolled back (no producer responded to the last check)",
            Outcome::Unknown => "ended",
        };
        let (transaction_id, how) = (self.transaction_id.clone(), how.to_owned());
        Err(RequestError::TransactionEnded { transaction_id, how, ended_ms: ended.ended_ms }.into())
    }
}

pub(crate) fn count_abandoned(node: &Node, topic_id: TopicId) {
    node.counters.add(SeriesKey::topic(topic_id), &[("raftmq_transactions_given_up_total", 1)]);
}

/// Sends a transaction check for each half message to a producer, which may be connected to any
/// node. If no producer is reachable, the next scheduled check tries again.
pub(crate) async fn send_checks(node: Node, checks: Vec<TransactionCheck>) {
    let checks = futures::stream::iter(checks);
    checks.for_each_concurrent(CONCURRENT_CHECKS_MAX, |check| send_check(&node, check)).await;
}

async fn send_check(node: &Node, check: TransactionCheck) {
    let topic =
        node.state.read().topics.get(&check.topic_id).map(|topic| topic.record.name.clone());
    let Some(topic) = topic else { return };
    let message = match node.read_one(&check.entry).await {
        Ok(message) => message,
        Err(error) => {
            tracing::error!(%error, topic, "failed to read a half message");
            return;
        }
    };
    let transaction_id = String::from_utf8_lossy(&check.transaction_id).into_owned();
    let recipient = match message.properties.get(PRODUCER_GROUP) {
        Some(producer_group) => Recipient::ProducerIn(producer_group.clone()),
        None => Recipient::ProducerOf(topic),
    };
    let notification =
        Notification::CheckTransaction { transaction_id, message: Box::new(message) };
    let outcome =
        if node.notify(&recipient, &notification).await { "asked" } else { "no_producer" };
    metrics::counter!("raftmq_transaction_checks_total", "outcome" => outcome).increment(1);
}

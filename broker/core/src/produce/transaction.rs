//! Transactional messages: applies a producer's commit or rollback.
//!
//! `tasks::transaction_checks` sends producers checks for the transactions that they have not ended.

use bytes::Bytes;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::TransactionResolution;
use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use raftmq_proto::time::LogTime;
use serde::{Deserialize, Serialize};

use super::check_queue::QueuedChecks;
use crate::metrics::SeriesKey;
use crate::node::Node;
use crate::request::{
    BrokerRequest, HandleError, HandlerFuture, RequestContext, RequestError, Resources, TopicAccess,
};

/// A request to commit or roll back a transaction. It is rejected if the transaction is unknown or
/// already has the opposite outcome.
#[derive(Debug, Serialize, Deserialize)]
pub struct EndTransaction {
    /// The topic that the half message was sent to.
    pub topic: String,
    /// The ID from the send response or from a transaction check. Must not be blank.
    pub transaction_id: String,
    /// The outcome of the producer's local transaction.
    pub resolution: Resolution,
    /// Whether the request is the response to a transaction check.
    pub is_check_response: bool,
}

/// The outcome of a producer's local transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution {
    /// The message is delivered.
    Commit,
    /// The message is discarded.
    Rollback,
    /// The transaction stays pending.
    Unknown,
}

impl BrokerRequest for EndTransaction {
    const NAME: &'static str = "end-transaction";
    type Response = ();

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::EndTransaction)
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.topic)
    }

    fn validate(&self, _: &Node) -> Result<(), RequestError> {
        if self.transaction_id.trim().is_empty() {
            return Err(RequestError::NoTransactionId);
        }
        Ok(())
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move { self.execute(node).await })
    }
}

impl EndTransaction {
    /// Returns whether the leader needs the request.
    pub fn has_effect(&self) -> bool {
        self.resolution != Resolution::Unknown || self.is_check_response
    }

    /// Ends the transaction, for a producer or an operator. Must run on the leader.
    pub async fn execute(&self, node: &Node) -> Result<(), HandleError> {
        let topic_id = node.topic_id(&self.topic)?;
        let transaction_id = Bytes::from(self.transaction_id.clone());
        node.extension::<QueuedChecks>().record_response(
            topic_id,
            &transaction_id,
            self.is_check_response,
        );
        let resolution = match self.resolution {
            Resolution::Commit => TransactionResolution::Commit,
            Resolution::Rollback => TransactionResolution::Rollback,
            Resolution::Unknown => return Ok(()),
        };
        let command = wire::EndTransaction {
            topic_id: topic_id.get(),
            transaction_id,
            resolution: resolution.into(),
        };
        let ended = node.proposer.execute(command).await??;
        let was_committed = ended.outcome() == Outcome::Committed;
        if was_committed == (self.resolution == Resolution::Commit) {
            let name = if was_committed {
                "rocketmq_commit_messages_total"
            } else {
                "rocketmq_rollback_messages_total"
            };
            node.counters.add(SeriesKey::topic(topic_id), &[(name, 1)]);
            return Ok(());
        }
        let how = match ended.outcome() {
            Outcome::Committed => "committed",
            Outcome::RolledBack => "rolled back",
            Outcome::ChecksExhausted => "rolled back (a week after its last check)",
            Outcome::Unknown => "ended",
        };
        let transaction_id = self.transaction_id.clone();
        let how = how.to_owned();
        Err(RequestError::TransactionEnded {
            transaction_id,
            how,
            ended_ms: node.to_wall(LogTime(ended.ended_ms)),
        }
        .into())
    }
}

pub(crate) fn count_expired(node: &Node, topic_id: TopicId) {
    node.counters.add(SeriesKey::topic(topic_id), &[("raftmq_transactions_expired_total", 1)]);
}

//! Requests that settle in-flight deliveries: acknowledge, change the invisible time, dead-letter,
//! and release on client shutdown.
//!
//! Each request is replicated as commands. Repeating a request that succeeded succeeds again.

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use serde::Deserialize;
use serde::Serialize;

use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::call::Subject;
use crate::call::handle;
use crate::log::clock;
use crate::metrics::Counted;
use crate::node::Node;
use crate::state::CommandReply;
use crate::state::RELEASED_MAX;
use crate::state::command;
use crate::state::command::Command;

/// A request to acknowledge deliveries. Each one succeeds or fails independently.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ack {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) receipt_handles: Vec<String>,
}

impl Call for Ack {
    const NAME: &'static str = "ack";
    /// One result per receipt handle.
    type Answer = Vec<Result<(), Refusal>>;

    fn shares_stream(&self) -> bool {
        // Even a tiny handle can produce a full error message, so only small batches are sure to
        // have a small response.
        self.receipt_handles.len() <= 32
    }

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<Self::Answer, Failure> {
        let ids = ids(node, &self.group, &self.topic)?;
        let mut submitted = Vec::with_capacity(self.receipt_handles.len());
        for receipt_handle in &self.receipt_handles {
            submitted.push(match receipt(node, ids, receipt_handle) {
                Ok(receipt) => {
                    let command = Command::Ack(wire::Ack { receipt: Some(receipt) });
                    Ok(node.proposer.slot().await?.submit(&command))
                }
                Err(refusal) => Err(refusal),
            });
        }
        let mut outcomes = Vec::with_capacity(submitted.len());
        for submitted in submitted {
            outcomes.push(match submitted {
                Err(refusal) => Err(refusal),
                Ok(submitted) => match submitted.outcome().await? {
                    CommandReply::Rejected(rejection) => Err(rejection.into()),
                    _ => Ok(()),
                },
            });
        }
        Ok(outcomes)
    }
}

/// A request to change the time at which an in-flight message becomes visible again.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChangeInvisible {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) receipt_handle: String,
    pub(crate) invisible: Duration,
    /// Whether the consumer did not process the message, so that the next delivery does not count
    /// as another attempt.
    pub(crate) suspend: bool,
}

impl Call for ChangeInvisible {
    const NAME: &'static str = "change-invisible";
    /// The new receipt handle.
    type Answer = String;

    fn shares_stream(&self) -> bool {
        true
    }

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<String, Failure> {
        let ids = ids(node, &self.group, &self.topic)?;
        let receipt = receipt(node, ids, &self.receipt_handle)?;
        let now_ms = clock::not_before(node.state.read().time_ms);
        let command = Command::ChangeInvisible(wire::ChangeInvisible {
            receipt: Some(receipt),
            visible_at_ms: now_ms + self.invisible.as_millis() as u64,
            suspended: self.suspend,
        });
        match node.proposer.propose(&command).await? {
            CommandReply::Changed { nonce } => {
                Ok(handle::encode(&wire::Receipt { nonce, ..receipt }, node.raft.broker_group_id()))
            }
            CommandReply::Rejected(rejection) => Err(rejection.into()),
            other => panic!("unexpected reply to an invisible time change: {other:?}"),
        }
    }
}

/// A request to move an in-flight message to its group's dead-letter topic.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GiveUp {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) receipt_handle: String,
}

impl Call for GiveUp {
    const NAME: &'static str = "give-up";
    type Answer = ();

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<(), Failure> {
        let ids = ids(node, &self.group, &self.topic)?;
        let receipt = receipt(node, ids, &self.receipt_handle)?;
        let command =
            Command::DeadLetter(wire::DeadLetter { receipt: Some(receipt), exhausted: false });
        match node.proposer.propose(&command).await? {
            CommandReply::Rejected(rejection) => Err(rejection.into()),
            _ => {
                count_dead_letter(node, ids);
                Ok(())
            }
        }
    }
}

/// A notification that the client is shutting down. The deliveries that it owns become visible, and
/// its lite topic subscriptions are removed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Leave;

impl Call for Leave {
    const NAME: &'static str = "leave";
    type Answer = ();

    fn subject(&self) -> Subject<'_> {
        Subject::default()
    }

    /// If a proposal fails, the remaining deliveries become visible when their invisible time
    /// expires.
    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<(), Failure> {
        let client_id = &caller.client_id;
        node.clients.seen(client_id, caller.access.user.as_deref())?;
        node.clients.remove(client_id);
        let command = Command::ReleaseClient(wire::ReleaseClient {
            client_id: client_id.clone(),
            visible_at_ms: clock::now_ms(),
        });
        loop {
            // Avoid a log entry if the client holds nothing. That is the usual case, and many
            // clients may shut down at once.
            let count = node.state.read().consumptions.held_count(client_id).min(RELEASED_MAX);
            if count == 0 {
                return Ok(());
            }
            let command = command::encode(&command).changing(count);
            match node.proposer.propose_encoded(command).await? {
                CommandReply::Moved { count } if count >= RELEASED_MAX as u64 => (),
                _ => return Ok(()),
            }
        }
    }
}

pub(crate) fn count_dead_letter(node: &Node, ids: (u32, u32)) {
    node.counters.add(Counted::consumed(ids), &[("rocketmq_send_to_dlq_messages_total", 1)]);
}

fn ids(node: &Node, group: &str, topic: &str) -> Result<(u32, u32), Refusal> {
    let topic_id = node.topic_id(topic)?;
    Ok((node.group_id(group)?, topic_id))
}

/// Decodes a receipt handle and checks that it belongs to this group, topic and broker group.
/// Another broker group may use the same group and topic ids.
fn receipt(node: &Node, ids: (u32, u32), receipt_handle: &str) -> Result<wire::Receipt, Refusal> {
    let found = handle::decode_with_maker(receipt_handle).filter(|(receipt, maker)| {
        (receipt.group_id, receipt.topic_id) == ids && *maker == node.raft.broker_group_id()
    });
    found.map(|(receipt, _)| receipt).ok_or(Refusal::ForeignReceipt)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::assemble_alone;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_receipt_of_another_broker_group_is_refused() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let made = wire::Receipt { group_id: 1, topic_id: 2, ..Default::default() };
        let own = node.raft.broker_group_id();
        let foreign = Err(Refusal::ForeignReceipt);
        for (maker, outcome) in [(own, Ok(made)), (own + 1, foreign)] {
            assert_eq!(receipt(&node, (1, 2), &handle::encode(&made, maker)), outcome);
        }
        raft.shutdown().await;
    }
}

//! Local transactions, which acknowledge and send with one command. Unlike a half message, such a
//! transaction stores nothing before its commit. Its sends to other broker groups pass through `outbox`.

use std::collections::BTreeSet;

use raftmq_env::time::Instant;
use raftmq_proto::names::{self, command_line};
use raftmq_proto::raftmq as wire;
use raftmq_state::catalog::Kind;
use raftmq_state::{ApplyError, Decision, command};
use serde::{Deserialize, Serialize};

use crate::clients::traffic::Transfer;
use crate::consume::{Ack, ack};
use crate::node::Node;
use crate::node::placement::{BrokerGroupId, Placement};
use crate::outbox;
use crate::produce::{SendMessages, count_discarded};
use crate::request::operation::{ACK_MESSAGE, CONSUME_DERIVED, SEND_MESSAGE};
use crate::request::{
    BrokerRequest, HandleError, HandlerFuture, Operation, Permission, RequestContext, RequestError,
    Resources, TopicAccess, handle,
};

/// The maximum size of a transaction in bytes.
pub const BYTES_MAX: usize = 16 << 20;
/// The size with which an acknowledgement counts. A message counts with at least this size.
pub const OPERATION_BYTES_MIN: usize = 256;
const ID_BYTES_MAX: usize = 128;

/// A request to acknowledge deliveries and to store messages atomically. Use `Service::commit` to send it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Commit {
    /// An ID that is unique among the user's transactions with the same topics. A retry within the deduplication
    /// window succeeds without an effect.
    pub id: String,
    /// The messages to store.
    pub sends: Vec<SendMessages>,
    /// The deliveries to acknowledge. The commit fails if any of them is no longer in flight.
    pub acks: Vec<Ack>,
}

/// The final outcome of a [`Commit`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// This or an earlier attempt has committed the transaction.
    Committed,
    /// The transaction is aborted for this reason, so no attempt with its ID commits it.
    Aborted(RequestError),
}

/// Checks the size of a transaction.
///
/// # Errors
/// Returns [`RequestError::TooLarge`] if `bytes` exceeds [`BYTES_MAX`].
pub fn check_size(bytes: usize) -> Result<(), RequestError> {
    if bytes <= BYTES_MAX {
        return Ok(());
    }
    Err(RequestError::TooLarge(format!(
        "the transaction has {bytes} bytes, and the limit is {BYTES_MAX}, where each message and \
         acknowledgement counts at least {OPERATION_BYTES_MIN}; commit more often"
    )))
}

impl BrokerRequest for Commit {
    const NAME: &'static str = "commit-transaction";
    type Response = Outcome;

    fn resources(&self) -> Resources<'_> {
        Resources { topic: self.topics().next(), group: None }
    }

    fn permissions(&self, commit: &'static Operation) -> Vec<Permission<'_>> {
        let ack = if commit.has_derived_group { CONSUME_DERIVED } else { ACK_MESSAGE };
        let sends = self.sends.iter().flat_map(|send| send.permissions(SEND_MESSAGE));
        let acks = self.acks.iter().flat_map(|part| part.permissions(ack));
        [(commit, Resources::default())].into_iter().chain(sends).chain(acks).collect()
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Consume)
    }

    fn payload_bytes(&self) -> usize {
        self.sends.iter().map(SendMessages::payload_bytes).sum()
    }

    fn transfer(&self, outcome: &Self::Response) -> Option<Transfer<'_>> {
        let Outcome::Committed = outcome else { return None };
        let last = self.sends.last()?;
        Transfer::sent(&last.topic, self.sends.iter().flat_map(|send| &send.messages))
    }

    fn decoded_bytes(&self) -> usize {
        self.sends.iter().map(SendMessages::decoded_bytes).sum()
    }

    fn validate(&self, node: &Node) -> Result<(), RequestError> {
        if !(1..=ID_BYTES_MAX).contains(&self.id.len()) {
            return Err(RequestError::Invalid(format!(
                "the transaction id has {} bytes; use 1 to {ID_BYTES_MAX}",
                self.id.len()
            )));
        }
        let sizes = self.sends.iter().flat_map(SendMessages::sizes);
        let sent_bytes: usize = sizes.map(|bytes| bytes.max(OPERATION_BYTES_MIN)).sum();
        let ack_count: usize = self.acks.iter().map(|ack| ack.receipt_handles.len()).sum();
        check_size(sent_bytes + ack_count * OPERATION_BYTES_MIN)?;
        self.acks.iter().try_for_each(|ack| ack.validate(node))?;
        self.sends.iter().try_for_each(|send| send.validate(node))
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let header = wire::CommitHeader {
                id: caller.key_for(&self.id).to_string().into(),
                topics_hash: self.topics_hash(),
                ..Default::default()
            };
            let error = match self.propose_until_stable(node, caller, &header).await {
                Ok(()) => return Ok(Outcome::Committed),
                Err(HandleError::Rejected(error)) => error,
                Err(error) => return Err(error),
            };
            // An earlier attempt may have committed before the reason for this rejection arose.
            if abort_unless_committed(node, header).await? == Decision::Committed {
                return Ok(Outcome::Committed);
            }
            if self
                .topics()
                .next()
                .is_some_and(|first| node.state.read().moves.export(first).is_some())
            {
                return Err(ApplyError::TopicMoved.into());
            }
            Ok(Outcome::Aborted(self.explain_move(node, error)))
        })
    }
}

impl Commit {
    /// Iterates over the topics of all acknowledgements and sends.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &str> {
        let acknowledged = self.acks.iter().map(|ack| ack.topic.as_str());
        acknowledged.chain(self.sends.iter().map(|send| send.topic.as_str()))
    }

    /// Returns the hash that distinguishes a retry from another transaction with the same ID and user.
    fn topics_hash(&self) -> u64 {
        let topics: BTreeSet<_> = self.topics().collect();
        topics.into_iter().map(command::key_hash).fold(0, u64::wrapping_add)
    }

    /// Replaces an error that a move has caused. During a move, a broker group can lack a topic that the
    /// catalog places there.
    fn explain_move(&self, node: &Node, error: RequestError) -> RequestError {
        let exists = |topic: &str| node.state.read().catalog.get(Kind::Topic, topic).is_some();
        let is_moving = match &error {
            RequestError::Rejected(ApplyError::TopicMoved) => true,
            RequestError::Rejected(ApplyError::TopicNotFound) => self.topics().all(exists),
            RequestError::TopicNotFound(topic) => exists(topic),
            _ => false,
        };
        if !is_moving {
            return error;
        }
        RequestError::Misplaced(format!(
            "a topic of the transaction is moving to or from broker group {}; repeat the transaction \
             after the move",
            node.config.broker_group
        ))
    }

    /// Decodes the receipt handles. Rejects a delivery that another broker group holds.
    fn receipts(
        &self,
        node: &Node,
        caller: &RequestContext,
    ) -> Result<Vec<wire::Receipt>, RequestError> {
        let mut receipts = Vec::new();
        for part in &self.acks {
            let ids = ack::resolve_ids(node, caller, &part.group, &part.topic);
            for text in &part.receipt_handles {
                let receipt = ids.clone().and_then(|ids| ack::decode_receipt(node, ids, text));
                receipts.push(receipt.map_err(|error| {
                    self.explain_split(node, &part.topic, text).unwrap_or(error)
                })?);
            }
        }
        Ok(receipts)
    }

    /// Returns the error for a delivery of `topic` that another broker group holds, and reports it.
    fn explain_split(
        &self,
        node: &Node,
        topic: &str,
        receipt_handle: &str,
    ) -> Option<RequestError> {
        let catalog = node.catalog();
        let issuer = catalog.find_member(handle::decode_with_issuer(receipt_handle)?.1)?;
        let local = &node.config.broker_group;
        let is_held_there =
            Placement::of(node, topic)?.current.contains(&BrokerGroupId(issuer.broker_group_id));
        if issuer.name == *local || !is_held_there {
            return None;
        }
        let text = format!(
            "a transaction can receive from only one broker group, but has received from topic {} in \
             {local} and from topic {topic} in {}; move all its queues with `{}`",
            self.acks[0].topic,
            issuer.name,
            command_line("topic move", topic, &format!("--to {local}"))
        );
        outbox::report_split_transaction(node, text.clone());
        Some(RequestError::Misplaced(text))
    }

    /// Proposes the commit, and repeats that if one of its targets was fenced or deleted meanwhile. The
    /// sends to a fenced topic then enter the outbox, and those to a temporary destination are discarded.
    async fn propose_until_stable(
        &self,
        node: &Node,
        caller: &RequestContext,
        header: &wire::CommitHeader,
    ) -> Result<(), HandleError> {
        let mut was_moved = false;
        loop {
            let (late, sends): (Vec<_>, Vec<_>) =
                self.sends.iter().partition(|send| is_late_reply(node, send));
            let outcome = self.propose(node, caller, header.clone(), &sends).await;
            let is_moved = matches!(
                outcome,
                Err(HandleError::Rejected(RequestError::Rejected(ApplyError::TopicMoved)))
            );
            match outcome {
                Ok(()) => {
                    count_discarded(late.iter().map(|send| send.messages.len()).sum());
                    return Ok(());
                }
                Err(_) if is_moved && !was_moved => was_moved = true,
                Err(HandleError::Rejected(_))
                    if sends.iter().any(|send| is_late_reply(node, send)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn propose(
        &self,
        node: &Node,
        caller: &RequestContext,
        mut header: wire::CommitHeader,
        sends: &[&SendMessages],
    ) -> Result<(), HandleError> {
        let started = Instant::now();
        header.receipts = self.receipts(node, caller)?;
        let (local, remote) = outbox::split(node, sends)?;
        let _outbox_permit = outbox::reserve(node, &remote)?;
        let streams = remote.iter().filter_map(|record| record.stream.clone()).collect();
        header.outbox = remote;
        let mut sends = Vec::new();
        let mut held_permits = Vec::new();
        for part in &local {
            let (send, permits) = part.admit(node, caller, &part.sizes()).await?;
            sends.push(send);
            held_permits.push(permits);
        }

        let topic_ids: Vec<_> = sends.iter().map(|send| send.topic_id).collect();
        let receipts = header.receipts.clone();
        let decision = node.proposer.execute(command::Commit { header, sends }).await??;
        if decision == Decision::Aborted {
            let text =
                "an earlier attempt has rolled the transaction back; repeat it with a new id";
            return Err(RequestError::Invalid(text.to_owned()).into());
        }
        outbox::wake(node, streams);
        for receipt in &receipts {
            ack::record_processed(node, caller, receipt.ids(), receipt);
        }
        for (part, topic_id) in local.iter().zip(topic_ids) {
            part.record_metrics(node, topic_id, &part.sizes(), 0, started);
        }
        Ok(())
    }
}

/// Aborts a transaction that has not ended yet, and returns how it has ended.
async fn abort_unless_committed(
    node: &Node,
    header: wire::CommitHeader,
) -> Result<Decision, HandleError> {
    let header = wire::CommitHeader { aborts: true, ..header };
    Ok(node.proposer.execute(command::Commit { header, sends: Vec::new() }).await??)
}

/// Returns whether this broker group knows that the temporary destination of `send` no longer exists.
fn is_late_reply(node: &Node, send: &SendMessages) -> bool {
    let is_missing_here = |placement: Placement| {
        placement.current == [BrokerGroupId::of(node)]
            && node.state.read().topic(&send.topic).is_none()
    };
    names::is_ephemeral(&send.topic) && Placement::of(node, &send.topic).is_none_or(is_missing_here)
}

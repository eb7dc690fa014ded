//! Requests that settle in-flight deliveries: acknowledge, change the invisible time, dead-letter,
//! and release on client shutdown.
//!
//! Each request takes effect through commands in the Raft log. A client that missed the response
//! can safely retry.

use std::time::Duration;

use raftmq_proto::ids::GroupTopic;
use raftmq_proto::{names, raftmq as wire};
use serde::{Deserialize, Serialize};

use crate::metrics::SeriesKey;
use crate::node::Node;
use crate::request::{
    BrokerRequest, HandlerFuture, RequestContext, RequestError, Resources, TopicAccess, handle,
};
use raftmq_raft_store::ProposeError;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, Delivery, RELEASE_BATCH_MAX, State, command};

/// A request to acknowledge deliveries. Each one succeeds or fails independently.
#[derive(Debug, Serialize, Deserialize)]
pub struct Ack {
    /// The topic from which the messages were received.
    pub topic: String,
    /// The consumer group that received the messages.
    pub group: String,
    /// The handles of the deliveries. The response has one result for each, in the same order.
    pub receipt_handles: Vec<String>,
}

impl BrokerRequest for Ack {
    const NAME: &'static str = "ack";
    /// One result per receipt handle.
    type Response = Vec<Result<(), RequestError>>;

    fn is_multiplexed(&self) -> bool {
        // Only requests with a small response may share one stream to the leader. Even a tiny
        // handle can produce a full error message, so the size of the batch is limited.
        self.receipt_handles.len() <= 32
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Settle(
            self.receipt_handles.first().map_or(0, |first| handle::issuer(first)),
        ))
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let ids = resolve_ids(node, caller, &self.group, &self.topic)?;
            let mut submitted = Vec::with_capacity(self.receipt_handles.len());
            for receipt_handle in &self.receipt_handles {
                submitted.push(match decode_receipt(node, ids, receipt_handle) {
                    Ok(receipt) => {
                        let command = Command::Ack(wire::Ack {
                            receipt: Some(receipt),
                            filtered: false,
                            expired: false,
                        });
                        let slot = node.proposer.slot().await?;
                        let is_urgent = holds_up_consumer(&node.state.read(), &receipt);
                        Ok((
                            receipt,
                            if is_urgent {
                                slot.submit_urgent(&command)
                            } else {
                                slot.submit(&command)
                            },
                        ))
                    }
                    Err(error) => Err(error),
                });
            }
            let mut outcomes = Vec::with_capacity(submitted.len());
            for submitted in submitted {
                outcomes.push(match submitted {
                    Err(error) => Err(error),
                    Ok((receipt, submitted)) => {
                        let outcome = submitted.outcome().await?.into_result();
                        if matches!(outcome, Err(ApplyError::TopicMoved)) {
                            return Err(ApplyError::TopicMoved.into());
                        }
                        record_processed(node, caller, ids, &receipt);
                        outcome.map(drop).map_err(Into::into)
                    }
                });
            }
            // A replaced leader may not know that the topic has moved to the issuer of a handle.
            if outcomes.contains(&Err(RequestError::ForeignReceipt)) {
                Box::pin(node.raft.confirm_leadership())
                    .await
                    .map_err(|_| ProposeError::NotLeader)?;
            }
            Ok(outcomes)
        })
    }
}

/// Returns whether later messages of the queue may be waiting for this acknowledgement, so that a
/// delay would reduce the consumer's throughput. Simple consumers and FIFO consumers may
/// acknowledge synchronously, whereas other push consumers do not wait for the response.
fn holds_up_consumer(state: &State, receipt: &wire::Receipt) -> bool {
    let topic = state.topics.get(&receipt.topic_id());
    let queue = topic.and_then(|topic| topic.queue(receipt.queue_id()));
    if queue.is_none_or(|queue| receipt.offset >= queue.max.get().saturating_sub(1)) {
        return false;
    }
    let inflight = state.delivery(receipt).and_then(Delivery::inflight);
    inflight.is_none_or(|inflight| inflight.client_id().is_none())
        || state.keeps_order(receipt.ids())
        || state
            .groups
            .get(&receipt.group_id())
            .is_some_and(|group| group.settings().prefetch() > 0)
}

/// Frees the capacity of a delivery in its consumer's prefetch window.
pub(crate) fn record_processed(
    node: &Node,
    caller: &RequestContext,
    ids: GroupTopic,
    receipt: &wire::Receipt,
) {
    if let Some(window) = node.dispatchers.windows.get(&caller.client_key, ids) {
        window.record_ack(receipt, node.log_time());
    }
}

/// A request to change the time at which an in-flight message becomes visible again.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeInvisible {
    /// The topic from which the message was received.
    pub topic: String,
    /// The consumer group that received the message.
    pub group: String,
    /// The handle of the delivery. The response contains the handle that replaces it.
    pub receipt_handle: String,
    /// The new invisible time, counted from when the leader handles the request. If a push consumer has
    /// failed the message, the leader extends it to the consumer group's backoff.
    pub invisible: Duration,
    /// Whether the consumer did not process the message, so that the next delivery does not count
    /// as another attempt.
    pub suspend: bool,
}

impl BrokerRequest for ChangeInvisible {
    const NAME: &'static str = "change-invisible";
    /// The new receipt handle.
    type Response = String;

    fn is_multiplexed(&self) -> bool {
        true
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Settle(handle::issuer(&self.receipt_handle)))
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, String> {
        Box::pin(async move {
            let ids = resolve_ids(node, caller, &self.group, &self.topic)?;
            let receipt = decode_receipt(node, ids, &self.receipt_handle)?;
            let now = node.log_time();
            let mut invisible_ms = self.invisible.as_millis() as u64;
            if !self.suspend {
                invisible_ms =
                    invisible_ms.max(backoff_ms(&node.state.read(), &receipt).unwrap_or(0));
            }
            let command = wire::ChangeInvisible {
                receipt: Some(receipt),
                visible_at_ms: (now + invisible_ms).get(),
                suspended: self.suspend,
                undelivered: false,
            };
            let nonce = node.proposer.execute(command).await??;
            record_processed(node, caller, ids, &receipt);
            Ok(handle::encode(&wire::Receipt { nonce, ..receipt }, node.raft.broker_group_id()))
        })
    }
}

/// Returns the backoff after a push consumer has failed a delivery that is not the last attempt. Some clients
/// ignore the backoff in their settings, and would use up all attempts within seconds.
fn backoff_ms(state: &State, receipt: &wire::Receipt) -> Option<u64> {
    let settings = state.groups.get(&receipt.group_id())?.settings();
    let delivery = state.delivery(receipt)?.inflight()?;
    if delivery.client_id().is_none() || delivery.attempt >= settings.max_attempts() {
        return None;
    }
    // A remoting push consumer has its own default, which the application can override.
    let default = || delivery.is_owned().then(wire::Backoff::of_push_consumers);
    Some(settings.backoff.clone().or_else(default)?.delay_ms(delivery.attempt))
}

/// A request to move an in-flight message to its group's dead-letter topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForwardToDeadLetter {
    /// The topic from which the message was received.
    pub topic: String,
    /// The consumer group that received the message.
    pub group: String,
    /// The handle of the delivery, which must belong to this group and topic.
    pub receipt_handle: String,
}

impl BrokerRequest for ForwardToDeadLetter {
    const NAME: &'static str = "forward-to-dead-letter";
    type Response = ();

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Settle(handle::issuer(&self.receipt_handle)))
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            let ids = resolve_ids(node, caller, &self.group, &self.topic)?;
            let receipt = decode_receipt(node, ids, &self.receipt_handle)?;
            let command = wire::DeadLetter { receipt: Some(receipt), exhausted: false };
            node.proposer.execute(command).await??;
            record_processed(node, caller, ids, &receipt);
            count_dead_letter(node, receipt.ids());
            Ok(())
        })
    }
}

/// A notification that the client is shutting down. The in-flight messages that it received as a
/// push consumer become visible without costing an attempt, and its lite topic subscriptions are removed.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientTermination {
    /// The only consumer group that the client leaves. With `None`, it is unregistered.
    pub group: Option<String>,
}

impl BrokerRequest for ClientTermination {
    const NAME: &'static str = "leave";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    /// If a proposal fails, the remaining deliveries become visible when their invisible time
    /// expires.
    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            let client_id = &caller.client_key;
            let group_id = self.group.as_deref().map(|group| node.group_id(group)).transpose()?;
            if group_id.is_none() {
                node.clients.remove(client_id);
            }
            node.dispatchers.windows.close(client_id, group_id);
            Box::pin(super::broadcast::leave(node, caller, self.group.as_deref())).await?;
            let command = Command::ReleaseClient(wire::ReleaseClient {
                client_id: client_id.to_string(),
                visible_at_ms: node.log_time().get(),
                group_id: group_id.unwrap_or_default().get(),
            });
            loop {
                // Avoid a log entry if the client has no delivery or subscription to release. That is
                // the usual case, and many clients may shut down at once.
                let count = node.state.read().consumer_states.releasable_count(client_id);
                if count == 0 {
                    return Ok(());
                }
                let command = command::encode(&command).with_changes(count.min(RELEASE_BATCH_MAX));
                let reply = node.proposer.propose_encoded(command).await?;
                if reply.of::<wire::ReleaseClient>()? < RELEASE_BATCH_MAX as u64 {
                    return Ok(());
                }
            }
        })
    }
}

/// Counts a message that a consumer group has dead-lettered in the metrics.
pub fn count_dead_letter(node: &Node, ids: GroupTopic) {
    let ids = GroupTopic::new(node.state.read().dead_letter_owner(ids.group), ids.topic);
    node.counters.add(SeriesKey::consumed(ids), &[("rocketmq_send_to_dlq_messages_total", 1)]);
}

/// Returns the IDs under which the caller receives from a topic as a member of `group`.
pub(crate) fn resolve_ids(
    node: &Node,
    caller: &RequestContext,
    group: &str,
    topic: &str,
) -> Result<GroupTopic, RequestError> {
    let state = node.state.read();
    let topic = state.topic(topic).ok_or_else(|| RequestError::TopicNotFound(topic.to_owned()))?;
    let mut group =
        state.group(group).ok_or_else(|| RequestError::GroupNotFound(group.to_owned()))?;
    if let Some(own) = super::broadcast::own_group(caller, group) {
        group = state.group(&own).ok_or(RequestError::GroupNotFound(own))?;
    }
    Ok(GroupTopic::new(group.id(), topic.id()))
}

/// Decodes a receipt handle and checks that it belongs to this consumer group and topic, or to the
/// group's retry topic, and that this broker group (Raft group) issued it. Another broker group may
/// use the same consumer group and topic ids.
pub(crate) fn decode_receipt(
    node: &Node,
    ids: GroupTopic,
    receipt_handle: &str,
) -> Result<wire::Receipt, RequestError> {
    let is_retry = |issued: GroupTopic| {
        let state = node.state.read();
        let group = state.groups.get(&ids.group);
        let retries = group.and_then(|group| state.topic(&names::retry_topic(&group.name)));
        issued.group == ids.group && retries.is_some_and(|retries| retries.id() == issued.topic)
    };
    let (receipt, issuer) =
        handle::decode_with_issuer(receipt_handle).ok_or(RequestError::ForeignReceipt)?;
    if issuer == node.raft.broker_group_id() && (receipt.ids() == ids || is_retry(receipt.ids())) {
        return Ok(receipt);
    }
    moved_receipt(&node.state.read(), ids, receipt, issuer).ok_or(RequestError::ForeignReceipt)
}

/// Translates a receipt that `issuer` has issued before the queue moved to this broker group.
fn moved_receipt(
    state: &State,
    ids: GroupTopic,
    receipt: wire::Receipt,
    issuer: u64,
) -> Option<wire::Receipt> {
    let mut origins = state.topics.get(&ids.topic)?.record.origins.iter();
    let origin = origins
        .find(|origin| origin.broker_group_id == issuer && origin.topic_id == receipt.topic_id)?;
    Some(wire::Receipt {
        group_id: ids.group.get(),
        topic_id: ids.topic.get(),
        queue_id: receipt.queue_id.checked_add(origin.first_queue)?,
        ..receipt
    })
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::{GroupId, TopicId};

    use super::*;
    use crate::consume::fill;
    use crate::dispatch::{new_pop, take_new};
    use crate::node::test_util::single_node_fixture;
    use raftmq_state::command::NewMessage;

    #[tokio::test(flavor = "multi_thread")]
    async fn acknowledgement_is_urgent_if_later_messages_may_wait_for_it() {
        for (fifo, owner, expected) in [(false, "", true), (false, "c", false), (true, "c", true)] {
            let (node, raft, _directory) = single_node_fixture().await;
            let message =
                |id: &'static str| NewMessage { message_id: id.into(), ..Default::default() };
            fill(&node, fifo, vec![message("first"), message("last")]).await;
            let pop = new_pop(vec![take_new(0, 0..2)], 1 << 50);
            let pop = wire::Pop { renew_client_id: owner.to_owned(), ..pop };
            node.proposer.propose(&Command::Pop(pop)).await.unwrap();
            let is_urgent = [0, 1].map(|offset| {
                let receipt =
                    wire::Receipt { group_id: 1, topic_id: 1, offset, ..Default::default() };
                holds_up_consumer(&node.state.read(), &receipt)
            });
            assert_eq!(is_urgent, [expected, false], "{fifo} {owner}");
            raft.shutdown().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn receipt_from_another_broker_group_is_rejected() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let issued = wire::Receipt { group_id: 1, topic_id: 2, ..Default::default() };
        let broker_group_id = node.raft.broker_group_id();
        let foreign = Err(RequestError::ForeignReceipt);
        for (issuer, outcome) in [(broker_group_id, Ok(issued)), (broker_group_id + 1, foreign)] {
            assert_eq!(
                decode_receipt(
                    &node,
                    GroupTopic::new(GroupId(1), TopicId(2)),
                    &handle::encode(&issued, issuer)
                ),
                outcome
            );
        }
        raft.shutdown().await;
    }
}

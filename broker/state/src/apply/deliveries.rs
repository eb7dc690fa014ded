//! Commands for in-flight messages: acknowledge them, change their invisible time, renew that time
//! for live clients, and release the messages of a departed client for redelivery.

use raftmq_proto::ids::TopicQueue;
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply};
use crate::{Delivery, Inflight, Renewal, Topic};

/// The maximum number of deliveries (records of unconsumed messages) and lite topic subscriptions
/// that one command releases or removes. Log entries are applied one at a time, so a larger command
/// would delay all later ones.
pub const RELEASE_BATCH_MAX: usize = 1000;

impl ApplyContext<'_> {
    /// Returns `Ok(true)` if the receipt is valid, `Ok(false)` if its message is already consumed,
    /// and `ReceiptExpired` otherwise.
    pub(super) fn check_receipt(&self, receipt: &wire::Receipt) -> Result<bool, ApplyError> {
        match self.delivery_for(receipt) {
            None if self.is_blocked(receipt) => Err(ApplyError::ReceiptExpired),
            None => Ok(false),
            Some(delivery) if delivery.is_receipt_valid(receipt.nonce, self.now) => Ok(true),
            Some(_) => Err(ApplyError::ReceiptExpired),
        }
    }

    pub(super) fn ack(&mut self, receipt: &wire::Receipt) -> ApplyResult {
        if self.check_receipt(receipt)? {
            self.consume(receipt);
        }
        Ok(CommandReply::Done)
    }

    /// Ends an acknowledged delivery. The consumer of a JMS queue takes a dead letter out of its topic, so
    /// that no redrive repeats it.
    pub(super) fn consume(&mut self, receipt: &wire::Receipt) {
        let ids = receipt.ids();
        self.remove_delivery(ids, receipt.queue_id(), receipt.offset());
        if self.state.topics.get(&ids.topic).is_some_and(Topic::is_dead_letter_topic)
            && let Some(group) = self.state.groups.get(&ids.group)
            && group.settings().binding.as_ref().is_some_and(|binding| binding.keeps_unmatched)
        {
            self.remove_message(ids.topic, receipt.queue_id(), receipt.offset());
        }
    }

    pub(super) fn change_invisible(&mut self, command: &wire::ChangeInvisible) -> ApplyResult {
        let receipt = command.receipt.unwrap_or_default();
        let nonce = self.nonce();
        let time = self.now;
        let delivery = self.delivery_for(&receipt);
        let record = delivery.and_then(|delivery| delivery.change_invisible(command, nonce, time));
        let record = record.ok_or(ApplyError::ReceiptExpired)?;
        let nonce = record.nonce;
        self.postpone(&receipt, record);
        Ok(CommandReply::InvisibleTimeChanged { nonce })
    }

    pub(super) fn renew(&mut self, command: &wire::Renew) -> ApplyResult {
        for (receipt, renewal) in Renewal::all(command) {
            let delivery = self.state.delivery(receipt);
            let record = delivery.and_then(|delivery| delivery.renew(receipt.nonce, renewal));
            let Some(record) = record else { continue };
            self.put_delivery(receipt.ids(), receipt.queue_id(), receipt.offset(), record.into());
            if !matches!(renewal, Renewal::Until(_)) && crate::is_lite(receipt.queue_id()) {
                // The message is no longer renewed, so another subscriber of its lite topic can
                // receive it once its invisible time has ended.
                self.lite_topics_to_wake
                    .push(TopicQueue::new(receipt.topic_id(), receipt.queue_id()));
            }
        }
        self.state.messages_out.current += command.messages_out;
        Ok(CommandReply::Done)
    }

    pub(super) fn release_client(&mut self, command: &wire::ReleaseClient) -> ApplyResult {
        let pairs = self.state.consumer_states.ids_for_client(&command.client_id);
        let consumer_states =
            pairs.filter_map(|ids| Some((ids, self.state.consumer_states.get(&ids)?)));
        let mut released = Vec::new();
        for (ids, consumer_state) in consumer_states {
            for (queue_id, offset) in consumer_state.owned_by(&command.client_id) {
                if released.len() >= RELEASE_BATCH_MAX {
                    break;
                }
                let delivery = consumer_state.delivery(queue_id, offset);
                let record = delivery.and_then(|delivery| delivery.release(ids.group, command));
                released.extend(record.map(|record| (ids, queue_id, offset, record)));
            }
        }
        let mut count = released.len();
        for (ids, queue_id, offset, record) in released {
            self.put_delivery(ids, queue_id, offset, record.into());
        }
        if command.group_id == 0 {
            count += self.release_lite_subscriptions(&command.client_id, RELEASE_BATCH_MAX - count);
        }
        Ok(CommandReply::Processed { count: count as u64 })
    }

    pub(super) fn release(&mut self, command: &wire::Release) -> ApplyResult {
        for (receipt, has_failed) in command.outcomes() {
            if self.check_receipt(receipt) == Ok(true) {
                self.return_to_queue(receipt, |delivery| delivery.return_to_queue(has_failed));
            }
        }
        Ok(CommandReply::Done)
    }

    /// Makes the message at the position in `receipt` visible with `transition`, and wakes its consumers.
    pub(super) fn return_to_queue(
        &mut self,
        receipt: &wire::Receipt,
        transition: impl FnOnce(&Delivery) -> Option<Inflight>,
    ) {
        let Some(record) = self.state.delivery(receipt).and_then(transition) else { return };
        self.put_delivery(receipt.ids(), receipt.queue_id(), receipt.offset(), record.into());
        let queue = TopicQueue::new(receipt.topic_id(), receipt.queue_id());
        if crate::is_lite(receipt.queue_id()) {
            self.lite_topics_to_wake.push(queue);
        } else {
            self.queues_to_wake.push(queue);
        }
    }
}

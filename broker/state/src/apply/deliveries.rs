//! Commands for in-flight messages: acknowledge, change the invisible time, renew and release.

use raftmq_proto::ids::TopicQueue;
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, State};

/// The maximum number of deliveries, or lite subscriptions of a disconnected client, that one
/// command removes. The limit keeps one entry from delaying later entries for long.
pub const RELEASE_BATCH_MAX: usize = 1000;

impl ApplyContext<'_> {
    /// Returns `Ok(true)` if the receipt is valid, `Ok(false)` if its message is already consumed,
    /// and `ReceiptExpired` otherwise.
    pub(super) fn check_receipt(
        &self,
        state: &State,
        receipt: &wire::Receipt,
    ) -> Result<bool, ApplyError> {
        match state.delivery(receipt) {
            None if self.is_blocked(state, receipt) => Err(ApplyError::ReceiptExpired),
            None => Ok(false),
            Some(delivery) if delivery.is_receipt_valid(receipt.nonce, self.time_ms) => Ok(true),
            Some(_) => Err(ApplyError::ReceiptExpired),
        }
    }

    pub(super) fn ack(&mut self, state: &mut State, receipt: &wire::Receipt) -> ApplyResult {
        if self.check_receipt(state, receipt)? {
            let ids = receipt.ids();
            self.remove_delivery(state, ids, receipt.queue_id(), receipt.offset());
        }
        Ok(CommandReply::Done)
    }

    pub(super) fn change_invisible(
        &mut self,
        state: &mut State,
        command: &wire::ChangeInvisible,
    ) -> ApplyResult {
        let receipt = command.receipt.unwrap_or_default();
        let (nonce, time_ms) = (self.nonce(), self.time_ms);
        let delivery = state.delivery(&receipt);
        let record =
            delivery.and_then(|delivery| delivery.change_invisible(command, nonce, time_ms));
        let record = record.ok_or(ApplyError::ReceiptExpired)?;
        let nonce = record.nonce;
        let ids = receipt.ids();
        self.put_delivery(state, ids, receipt.queue_id(), receipt.offset(), record.into());
        Ok(CommandReply::InvisibleTimeChanged { nonce })
    }

    pub(super) fn renew(&mut self, state: &mut State, command: &wire::Renew) -> ApplyResult {
        let renewed = command.receipts.iter().map(|receipt| (receipt, Some(command.visible_at_ms)));
        let abandoned = command.abandoned.iter().map(|receipt| (receipt, None));
        for (receipt, visible_at_ms) in renewed.chain(abandoned) {
            let delivery = state.delivery(receipt);
            let record = delivery.and_then(|delivery| delivery.renew(receipt.nonce, visible_at_ms));
            let Some(record) = record else { continue };
            let ids = receipt.ids();
            self.put_delivery(state, ids, receipt.queue_id(), receipt.offset(), record.into());
            if visible_at_ms.is_none() && crate::is_lite(receipt.queue_id()) {
                // Another subscriber can now receive the message.
                self.lite_topics_to_wake
                    .push(TopicQueue::new(receipt.topic_id(), receipt.queue_id()));
            }
        }
        state.messages_out.current += command.messages_out;
        Ok(CommandReply::Done)
    }

    pub(super) fn release_client(
        &mut self,
        state: &mut State,
        command: &wire::ReleaseClient,
    ) -> ApplyResult {
        let pairs = state.consumer_states.ids_for_client(&command.client_id);
        let consumer_states: Vec<_> =
            pairs.filter_map(|ids| Some((ids, state.consumer_states.get(&ids)?))).collect();
        let mut released = Vec::new();
        for (ids, consumer_state) in consumer_states {
            for (queue_id, offset) in consumer_state.owned_by(&command.client_id) {
                if released.len() >= RELEASE_BATCH_MAX {
                    break;
                }
                let delivery = consumer_state.delivery(queue_id, offset);
                let record = delivery.and_then(|delivery| delivery.release(command));
                released.extend(record.map(|record| (ids, queue_id, offset, record)));
            }
        }
        let mut count = released.len();
        for (ids, queue_id, offset, record) in released {
            self.put_delivery(state, ids, queue_id, offset, record.into());
        }
        count +=
            self.release_lite_subscriptions(state, &command.client_id, RELEASE_BATCH_MAX - count);
        Ok(CommandReply::Processed { count: count as u64 })
    }
}

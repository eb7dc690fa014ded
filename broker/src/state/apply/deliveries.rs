//! Commands for in-flight messages: acknowledge, change the invisible time, renew and release.

use raftmq_proto::raftmq as wire;

use super::CommandReply;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use crate::state;

/// The maximum number of deliveries, or lite subscriptions of a disconnected client, that one
/// command removes. The limit keeps one entry from delaying later entries for long.
pub(crate) const RELEASED_MAX: usize = 1000;

impl Step<'_> {
    /// Returns `Ok(true)` if the receipt is valid, `Ok(false)` if its message is already consumed,
    /// and `ReceiptExpired` otherwise.
    pub(super) fn is_current(
        &self,
        state: &State,
        receipt: &wire::Receipt,
    ) -> Result<bool, Rejection> {
        match state.delivery(receipt) {
            None if self.is_held_behind(state, receipt) => Err(Rejection::ReceiptExpired),
            None => Ok(false),
            Some(delivery) if delivery.is_current(receipt.nonce, self.time_ms) => Ok(true),
            Some(_) => Err(Rejection::ReceiptExpired),
        }
    }

    pub(super) fn ack(&mut self, state: &mut State, receipt: &wire::Receipt) -> Outcome {
        if self.is_current(state, receipt)? {
            let ids = (receipt.group_id, receipt.topic_id);
            self.remove_delivery(state, ids, receipt.queue_id, receipt.offset);
        }
        Ok(CommandReply::Done)
    }

    pub(super) fn change_invisible(
        &mut self,
        state: &mut State,
        command: &wire::ChangeInvisible,
    ) -> Outcome {
        let receipt = command.receipt.unwrap_or_default();
        let (nonce, time_ms) = (self.nonce(), self.time_ms);
        let delivery = state.delivery(&receipt);
        let record = delivery.and_then(|it| it.change_invisible(command, nonce, time_ms));
        let record = record.ok_or(Rejection::ReceiptExpired)?;
        let nonce = record.nonce;
        let ids = (receipt.group_id, receipt.topic_id);
        self.put_delivery(state, ids, receipt.queue_id, receipt.offset, record.into());
        Ok(CommandReply::Changed { nonce })
    }

    pub(super) fn renew(&mut self, state: &mut State, command: &wire::Renew) -> Outcome {
        let renewed = command.receipts.iter().map(|it| (it, Some(command.visible_at_ms)));
        let abandoned = command.abandoned.iter().map(|it| (it, None));
        for (receipt, visible_at_ms) in renewed.chain(abandoned) {
            let delivery = state.delivery(receipt);
            let record = delivery.and_then(|it| it.renew(receipt.nonce, visible_at_ms));
            let Some(record) = record else { continue };
            let ids = (receipt.group_id, receipt.topic_id);
            self.put_delivery(state, ids, receipt.queue_id, receipt.offset, record.into());
            if visible_at_ms.is_none() && state::is_lite(receipt.queue_id) {
                // Another subscriber can now receive the message.
                self.lite.push((receipt.topic_id, receipt.queue_id));
            }
        }
        state.messages_out.now += command.messages_out;
        Ok(CommandReply::Done)
    }

    pub(super) fn release_client(
        &mut self,
        state: &mut State,
        command: &wire::ReleaseClient,
    ) -> Outcome {
        let known = state.consumptions.ids_of_client(&command.client_id);
        let known: Vec<_> =
            known.filter_map(|ids| Some((ids, state.consumptions.get(&ids)?))).collect();
        let mut released = Vec::new();
        for (ids, consumption) in known {
            for (queue_id, offset) in consumption.owned_by(&command.client_id) {
                if released.len() >= RELEASED_MAX {
                    break;
                }
                let delivery = consumption.delivery(queue_id, offset);
                let record = delivery.and_then(|it| it.release(command));
                released.extend(record.map(|record| (ids, queue_id, offset, record)));
            }
        }
        let mut count = released.len();
        for (ids, queue_id, offset, record) in released {
            self.put_delivery(state, ids, queue_id, offset, record.into());
        }
        count += self.leave_lite(state, &command.client_id, RELEASED_MAX - count);
        Ok(CommandReply::Moved { count: count as u64 })
    }
}

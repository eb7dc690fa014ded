//! Replays the commands that commit a transaction or return deliveries to their queue.

use raftmq_proto::ids::GroupId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::history_event::Kind;

use super::History;
use raftmq_state::Delivery;

impl History {
    /// Replays the acknowledgements of a commit. The replay cannot check the receipts of other
    /// messages, so it assumes that they are valid until [`Self::retract_commit`] is called.
    pub(super) fn commit(&mut self, header: &wire::CommitHeader) {
        if header.aborts {
            return;
        }
        let time_ms = self.time_ms;
        for receipt in &header.receipts {
            let Some((index, state)) = self.state_for_receipt(receipt) else { continue };
            let Some(delivery) = &state.delivery else { continue };
            let attempt = delivery.attempt();
            if delivery.is_receipt_valid(receipt.nonce, time_ms) {
                state.committed = state.delivery.take();
                self.push_end(index, receipt.group_id(), Kind::Acked, |event| {
                    event.attempt = attempt
                });
            } else {
                self.push_event(index, receipt.group_id(), Kind::TooLate, attempt);
            }
        }
    }

    /// Removes the acknowledgement of a commit, if there is one. The leader has selected the message
    /// again, which shows that the commit was rejected.
    pub(super) fn retract_commit(&mut self, index: usize, group_id: GroupId) {
        let Some(state) = self.group_states.get_mut(&(index, group_id)) else { return };
        let Some(delivery) = state.committed.take() else { return };
        state.delivery = delivery.return_to_queue(true).map(Delivery::from);
        let acked = state.end.take();
        self.events.retain(|event| Some(event) != acked.as_ref());
    }

    pub(super) fn release(&mut self, release: &wire::Release) {
        let time_ms = self.time_ms;
        for (receipt, has_failed) in release.outcomes() {
            let Some((index, state)) = self.state_for_receipt(receipt) else { continue };
            let delivery = state.delivery.as_ref();
            if delivery.is_some_and(|delivery| delivery.is_receipt_valid(receipt.nonce, time_ms)) {
                self.return_delivery(index, receipt.group_id(), has_failed, Kind::Returned);
            }
        }
    }

    pub(super) fn release_claim(&mut self, release: &wire::ReleaseClaim) {
        let is_owned = |delivery: &Delivery| {
            delivery.client_id().is_some_and(|owner| **owner == *release.owner)
        };
        let states = self.group_states.iter();
        let owned = states.filter(|(_, state)| state.delivery.as_ref().is_some_and(is_owned));
        let owned: Vec<_> = owned.map(|(key, _)| *key).collect();
        for (index, group_id) in owned {
            self.return_delivery(index, group_id, false, Kind::Released);
        }
    }

    fn return_delivery(&mut self, index: usize, group_id: GroupId, has_failed: bool, kind: Kind) {
        let Some(state) = self.group_states.get_mut(&(index, group_id)) else { return };
        let Some(delivery) = &state.delivery else { return };
        let attempt = delivery.attempt();
        let Some(record) = delivery.return_to_queue(has_failed) else { return };
        state.delivery = Some(record.into());
        self.push_event(index, group_id, kind, attempt);
    }
}

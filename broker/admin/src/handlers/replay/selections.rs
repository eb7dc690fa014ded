//! Follows each selection of the message through the commands that carry its receipt.
//!
//! A pop is only the leader's proposal. The state machine may reject it because of other messages,
//! which the history does not see. It issues receipts only for the pops that it accepts, so a
//! receipt in the log or in the state proves the pop. The response may still have been lost, so a
//! selection is reported as a delivery only once the consumer has used its receipt.

use raftmq_proto::ClientKey;
use raftmq_proto::ids::{GroupId, GroupTopic};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::history_event::{Cause, Kind};
use raftmq_state::{Delivery, Inflight, PopContext, Renewal};

use super::{End, GroupState, History, Key};

/// A pop that names the message.
#[derive(Debug)]
pub(super) struct Selection {
    /// The index of the selection's event in the history.
    event_index: usize,
    /// The kind that the event gets if the selection is proven to be a delivery.
    delivered_kind: Kind,
    is_pop_proven: bool,
    /// The delivery, if the state machine accepted the pop. Its attempt is 0 if that is unknown.
    delivery: Delivery,
    /// The nonces of all receipts for the delivery.
    nonces: Vec<u64>,
    status: Status,
}

/// Whether later commands have ended the delivery of a selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    Open,
    /// A command may have ended the delivery, and the log does not show whether it took effect.
    Uncertain,
    Over,
}

/// The origin of a command that carries a receipt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Consumer,
    /// The leader, for a message that it has sent to the consumer.
    Leader,
    /// The leader, for a message that has not reached the consumer.
    Undelivered,
}

/// The effect of a command that carries a receipt, as far as the log proves it.
enum Effect<'a> {
    Applied(Key, &'a mut Selection),
    Unknown(Key),
    Ignored,
}

impl Selection {
    /// Records that the state machine has accepted the pop, and returns whether that was unknown.
    fn prove_pop(&mut self, events: &mut [wire::HistoryEvent], origin: Origin) -> bool {
        let was_unknown = !self.is_pop_proven;
        self.is_pop_proven = true;
        if was_unknown && origin != Origin::Undelivered {
            events[self.event_index].attempt = self.delivery.attempt();
        }
        was_unknown
    }

    /// Records that the consumer has received the message.
    fn prove_delivery(&self, events: &mut [wire::HistoryEvent]) {
        events[self.event_index].set_kind(self.delivered_kind);
    }
}

impl GroupState {
    /// Raises the status of all selections to at least `status`.
    pub(super) fn close(&mut self, status: Status) {
        for selection in &mut self.selections {
            selection.status = selection.status.max(status);
        }
    }

    /// Returns whether the message may be in flight.
    pub(super) fn may_be_in_flight(&self) -> bool {
        self.selections.iter().any(|selection| selection.status != Status::Over)
    }

    /// Marks the selections that a pop may replace, and returns the pop's attempt number, or 0 if
    /// that depends on a command whose effect is unknown.
    fn replace(&mut self, successor: impl Fn(&Delivery) -> Option<Inflight>) -> u32 {
        // Without a selection, an earlier pop has deferred the message.
        let mut attempt = u32::from(self.is_touched && !self.may_be_in_flight());
        for selection in
            self.selections.iter_mut().filter(|selection| selection.status != Status::Over)
        {
            let is_known = selection.is_pop_proven
                && selection.status == Status::Open
                && selection.delivery.attempt() > 0;
            attempt = 0;
            if let Some(record) = successor(&selection.delivery) {
                selection.status = Status::Uncertain;
                attempt = if is_known { record.attempt } else { 0 };
            }
        }
        attempt
    }
}

impl History {
    pub(super) fn pop(&mut self, nonce: u64, pop: &wire::Pop) {
        for (index, position) in self.positions.clone().into_iter().enumerate() {
            if position.topic_id != pop.topic_id() {
                continue;
            }
            for part in pop.queues.iter().filter(|part| part.queue_id() == position.queue_id) {
                self.pop_queue((index, pop.group_id()), nonce, pop, part);
            }
        }
    }

    /// Lists what the leader decided about the message in one queue of a pop.
    fn pop_queue(&mut self, key: Key, nonce: u64, pop: &wire::Pop, part: &wire::QueuePop) {
        let offset = self.positions[key.0].offset.get();
        let context = PopContext::new(pop, nonce, self.time);
        let is_new = (part.from_offset..part.next_offset).contains(&offset);
        let is_named = [&part.again, &part.reread, &part.dropped]
            .iter()
            .any(|offsets| offsets.contains(&offset));
        if !is_new && !is_named {
            let is_beyond = part.next_offset > part.from_offset && part.from_offset > offset;
            if is_beyond && !self.state(key).is_touched {
                // No command has moved the cursor past the message, so it was created beyond it.
                let event = self.event(Kind::StartedAfter, &self.positions[key.0]);
                self.state(key).end = End::Event(event);
            }
            return;
        }
        let state = self.state(key);
        // The leader still sees the message, which puts an end in doubt unless a receipt proved it.
        let is_finished = state.end.event().is_some_and(|end| {
            matches!(end.kind(), Kind::Acked | Kind::Expired | Kind::DeadLettered)
        });
        if !is_finished && state.end.event().is_some() {
            state.end = End::Unknown;
        }
        let selected = if part.reread.contains(&offset) {
            Some((Kind::Repeated, state.replace(|delivery| context.retried_delivery(delivery))))
        } else if part.again.contains(&offset) {
            Some((Kind::Delivered, state.replace(|delivery| context.next_delivery(delivery))))
        } else if part.taken.contains(&offset) {
            Some((Kind::Delivered, pop.imported_attempts.max(1)))
        } else {
            None
        };
        state.is_touched = true;
        if let Some((kind, attempt)) = selected {
            let mut record = context.first_delivery(0);
            record.attempt = attempt;
            self.select(key, pop, kind, record);
        } else if part.held.contains(&offset) {
            self.push_event(key, Kind::HeldBack, 0);
        } else if !is_finished {
            state.close(Status::Uncertain);
            let is_dead_letter = self.dead_letters_unwanted && part.dropped.contains(&offset);
            if is_dead_letter {
                self.push_end(key, Kind::DeadLettered, |end| end.set_cause(Cause::FilterAbsent));
            } else {
                self.push_end(key, Kind::Filtered, |_| ());
            }
        }
    }

    fn select(&mut self, key: Key, pop: &wire::Pop, kind: Kind, record: Inflight) {
        // An import records the earlier attempts of a retry, and delivers nothing.
        let is_import = pop.imported_attempts > 0;
        let selection = Selection {
            event_index: self.events.len(),
            delivered_kind: if is_import { Kind::HeldBack } else { kind },
            is_pop_proven: false,
            nonces: vec![record.nonce],
            delivery: record.into(),
            status: Status::Open,
        };
        self.state(key).selections.push(selection);
        let event =
            self.push_event(key, if is_import { Kind::HeldBack } else { Kind::Selected }, 0);
        ClientKey::id_of(&pop.client_id).clone_into(&mut event.client_id);
        event.until_ms = pop.visible_at_ms;
    }

    /// Proves the selection that the current state of a group holds as `record`.
    pub(crate) fn confirm_delivery(&mut self, key: Key, record: &Inflight) {
        let Some(state) = self.group_states.get_mut(&key) else { return };
        if let Some(selection) =
            state.selections.iter_mut().find(|selection| selection.nonces[0] == record.nonce)
        {
            selection.delivery = record.clone().into();
            selection.prove_pop(&mut self.events, Origin::Leader);
        }
    }

    /// Records that a group has passed the message at the end of the log. If the last command for
    /// the message was an acknowledgement, it has therefore taken effect.
    pub(crate) fn confirm_passed(&mut self, key: Key) {
        let Some(GroupState { end: End::Event(end), .. }) = self.group_states.get_mut(&key) else {
            return;
        };
        if end.kind() == Kind::AckRequested
            && let Some(event) = self.events.iter_mut().rfind(|event| **event == *end)
        {
            event.set_kind(Kind::Acked);
            end.set_kind(Kind::Acked);
        }
    }

    /// Proves the selection that `receipt` belongs to, and determines the effect of its command,
    /// which the state machine applies if `is_valid` holds.
    fn effect(
        &mut self,
        receipt: &wire::Receipt,
        origin: Origin,
        is_valid: impl FnOnce(&Delivery) -> bool,
    ) -> Effect<'_> {
        let place = (receipt.topic_id(), receipt.queue_id(), receipt.offset());
        let Some(index) = self.position_index(place) else { return Effect::Ignored };
        let key = (index, receipt.group_id());
        let state = self.group_states.entry(key).or_default();
        let found = state
            .selections
            .iter()
            .rposition(|selection| selection.nonces.contains(&receipt.nonce));
        let Some(found) = found else {
            // The pop precedes the entries that were read, or an uncertain change issued the receipt.
            let is_ended = state.end.event().is_some();
            return if is_ended { Effect::Ignored } else { Effect::Unknown(key) };
        };
        let (earlier, rest) = state.selections.split_at_mut(found);
        let selection = &mut rest[0];
        let status = selection.status;
        if origin == Origin::Consumer {
            selection.prove_delivery(&mut self.events);
        }
        if selection.prove_pop(&mut self.events, origin) && status != Status::Over {
            for replaced in earlier {
                replaced.status = Status::Over;
            }
            state.end = End::Open;
        }
        if status == Status::Over || !is_valid(&selection.delivery) {
            // A repeated acknowledgement succeeds, so it is not late.
            if origin == Origin::Consumer && state.end.event().is_none() {
                let attempt = selection.delivery.attempt();
                self.push_event(key, Kind::TooLate, attempt);
            }
            Effect::Ignored
        } else if status == Status::Uncertain {
            Effect::Unknown(key)
        } else {
            Effect::Applied(key, &mut self.state(key).selections[found])
        }
    }

    /// Ends the deliveries of a group with an event.
    fn finish(&mut self, key: Key, kind: Kind, attempt: u32) {
        self.state(key).close(Status::Over);
        self.push_end(key, kind, |event| event.attempt = attempt);
    }

    /// Lists an acknowledgement whose effect is unknown.
    fn request_ack(&mut self, key: Key, attempt: u32) {
        self.state(key).close(Status::Uncertain);
        self.push_end(key, Kind::AckRequested, |event| event.attempt = attempt);
    }

    pub(super) fn ack(&mut self, ack: &wire::Ack) {
        let receipt = ack.receipt.unwrap_or_default();
        let (kind, origin) = if ack.filtered {
            (Kind::Filtered, Origin::Undelivered)
        } else if ack.expired {
            (Kind::Expired, Origin::Undelivered)
        } else {
            (Kind::Acked, Origin::Consumer)
        };
        let time = self.time;
        match self
            .effect(&receipt, origin, |delivery| delivery.is_receipt_valid(receipt.nonce, time))
        {
            Effect::Applied(key, selection) => {
                let attempt = selection.delivery.attempt();
                self.finish(key, kind, attempt);
            }
            Effect::Unknown(key) if origin == Origin::Consumer => self.request_ack(key, 0),
            Effect::Unknown(key) => self.state(key).end = End::Unknown,
            Effect::Ignored => (),
        }
    }

    /// Lists the acknowledgements of a commit, which any of its other messages may have made fail.
    pub(super) fn commit(&mut self, header: &wire::CommitHeader) {
        if header.aborts {
            return;
        }
        let time = self.time;
        for receipt in &header.receipts {
            let is_valid = |delivery: &Delivery| delivery.is_receipt_valid(receipt.nonce, time);
            match self.effect(receipt, Origin::Consumer, is_valid) {
                Effect::Applied(key, selection) => {
                    let attempt = selection.delivery.attempt();
                    self.request_ack(key, attempt);
                }
                Effect::Unknown(key) => self.request_ack(key, 0),
                Effect::Ignored => (),
            }
        }
    }

    pub(super) fn dead_letter(&mut self, command: &wire::DeadLetter) {
        let receipt = command.receipt.unwrap_or_default();
        let origin = if command.exhausted { Origin::Leader } else { Origin::Consumer };
        let time = self.time;
        match self.effect(&receipt, origin, |delivery| delivery.should_dead_letter(command, time)) {
            Effect::Applied(key, selection) => {
                let attempt = selection.delivery.attempt();
                // An operator's command also sets `exhausted`, but does not wait for the invisible time.
                let is_over = command.exhausted && selection.delivery.is_visible(time);
                let cause = if is_over { self.exhaustion(key) } else { Cause::Rejected };
                self.finish(key, Kind::DeadLettered, attempt);
                self.events.last_mut().expect("an event was just added").set_cause(cause);
            }
            Effect::Unknown(key) => self.state(key).end = End::Unknown,
            Effect::Ignored => (),
        }
    }

    /// Returns how the last attempt of a group has ended without an acknowledgement.
    fn exhaustion(&self, key: Key) -> Cause {
        self.last_event(key).map_or(Cause::TimedOut, |last| match last.kind() {
            Kind::InvisibleChanged if !last.is_failure => Cause::Postponed,
            Kind::InvisibleChanged | Kind::Returned => Cause::Rejected,
            Kind::Released => Cause::Disconnected,
            _ => Cause::TimedOut,
        })
    }

    pub(super) fn change_invisible(&mut self, nonce: u64, change: &wire::ChangeInvisible) {
        let receipt = change.receipt.unwrap_or_default();
        let origin = if change.undelivered { Origin::Undelivered } else { Origin::Consumer };
        let time = self.time;
        let changed = |delivery: &Delivery| delivery.change_invisible(change, nonce, time);
        if let Effect::Applied(key, selection) =
            self.effect(&receipt, origin, |delivery| changed(delivery).is_some())
            && let Some(record) = changed(&selection.delivery)
        {
            let attempt = record.attempt;
            // Only the deliveries of push consumers belong to a client, and those change the time only to retry.
            let is_failure = selection.delivery.client_id().is_some() && !change.suspended;
            selection.nonces.push(record.nonce);
            selection.delivery = record.into();
            let event = self.push_event(key, Kind::InvisibleChanged, attempt);
            event.until_ms = change.visible_at_ms;
            event.is_failure = is_failure;
        }
    }

    pub(super) fn release(&mut self, release: &wire::Release) {
        let time = self.time;
        for (receipt, has_failed) in release.outcomes() {
            let is_valid = |delivery: &Delivery| delivery.is_receipt_valid(receipt.nonce, time);
            if let Effect::Applied(key, selection) =
                self.effect(receipt, Origin::Consumer, is_valid)
                && let Some(record) = selection.delivery.return_to_queue(has_failed)
            {
                let attempt = record.attempt;
                selection.delivery = record.into();
                self.push_event(key, Kind::Returned, attempt);
            }
        }
    }

    pub(super) fn renew(&mut self, renew: &wire::Renew) {
        for (receipt, renewal) in Renewal::all(renew) {
            let is_lost = matches!(renewal, Renewal::Lost);
            let origin = if is_lost { Origin::Undelivered } else { Origin::Leader };
            let Effect::Applied(key, selection) = self.effect(receipt, origin, |_| true) else {
                continue;
            };
            let Some(record) = selection.delivery.renew(receipt.nonce, renewal) else { continue };
            let client_id = record.client_id().map_or("", |key| ClientKey::id_of(key)).to_owned();
            let attempt = record.attempt;
            selection.delivery = record.into();
            if !matches!(renewal, Renewal::Until(_)) {
                continue;
            }
            // Renewals occur every few seconds while a consumer works, so consecutive ones are
            // merged into one event.
            let group = self.names.group(key.1);
            let place = Some(self.names.position(&self.positions[key.0]));
            let last =
                self.events.iter_mut().rfind(|event| event.group == group && event.place == place);
            let event = match last {
                Some(last) if last.kind() == Kind::Renewed => last,
                _ => self.push_event(key, Kind::Renewed, attempt),
            };
            event.client_id = client_id;
            event.count += 1;
            event.until_ms = renew.visible_at_ms;
        }
    }

    pub(super) fn release_client(&mut self, release: &wire::ReleaseClient) {
        let released = self.release_all(|group_id, delivery| delivery.release(group_id, release));
        for (key, attempt) in released {
            let event = self.push_event(key, Kind::Released, attempt);
            ClientKey::id_of(&release.client_id).clone_into(&mut event.client_id);
            event.until_ms = release.visible_at_ms;
        }
    }

    pub(super) fn release_claim(&mut self, release: &wire::ReleaseClaim) {
        let released = self.release_all(|_, delivery| {
            let is_owned = **delivery.client_id()? == *release.owner;
            if is_owned { delivery.release_claim(release) } else { None }
        });
        for (key, attempt) in released {
            self.push_event(key, Kind::Released, attempt);
        }
    }

    /// Applies a command that carries no receipts to all selections. Returns the deliveries that it
    /// has certainly released, with their attempt numbers.
    fn release_all(
        &mut self,
        release: impl Fn(GroupId, &Delivery) -> Option<Inflight>,
    ) -> Vec<(Key, u32)> {
        let mut released = Vec::new();
        for (key, state) in &mut self.group_states {
            for selection in &mut state.selections {
                let Some(record) = release(key.1, &selection.delivery) else { continue };
                if selection.is_pop_proven && selection.status == Status::Open {
                    released.push((*key, record.attempt));
                }
                selection.delivery = record.into();
            }
        }
        released
    }

    /// Calls [`GroupState::close`] wherever `matches` holds for the topic's name and the IDs.
    pub(super) fn close_all(&mut self, status: Status, matches: impl Fn(&str, GroupTopic) -> bool) {
        for ((index, group_id), state) in &mut self.group_states {
            let topic_id = self.positions[*index].topic_id;
            if matches(&self.names.topic(topic_id), GroupTopic::new(*group_id, topic_id)) {
                state.close(status);
            }
        }
    }
}

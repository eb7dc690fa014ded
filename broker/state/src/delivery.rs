//! State transitions of a single message that a consumer group has not consumed yet.
//!
//! Each transition is a pure function of the delivery, the command and the log's timestamp. The
//! `apply` module stores the results, and the history of a message checks receipts with the same
//! functions.
//!
//! The `consumer_state` module handles the order within a message group and tracks deadlines.

use std::sync::Arc;

use raftmq_proto::ids::{GroupId, GroupTopic};
use raftmq_proto::time::LogTime;
use raftmq_proto::{ClientKey, raftmq as wire};

use crate::acl::{client_hash, user_hash};

/// The invisible time that each automatic renewal grants. The leader renews a delivery on behalf of
/// its owner, the push consumer that received it, while that client is alive.
pub const RENEWAL_MS: u64 = 30_000;

/// The visible time of all returned messages, which leaves their order to their offsets.
const RETURNED_AT: LogTime = LogTime(0);

/// An unconsumed message before the consumer group's cursor, which is the offset in the queue at
/// which the group reads new messages.
#[derive(Clone, Debug, PartialEq)]
pub enum Delivery {
    /// The message was skipped for now, because it waits for an earlier message of its message
    /// group or matches only another consumer's filter. A queue may have hundreds of thousands of
    /// such messages.
    Deferred {
        /// The hash of the message's message group, or 0 if it has none.
        message_group_hash: u64,
    },
    /// The message has been delivered but not acknowledged.
    Inflight(Box<Inflight>),
}

/// Determines what happens to an in-flight message when its invisible time ends.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum InflightState {
    /// The message becomes visible again and its receipt expires.
    #[default]
    Timed,
    /// Like `Timed`, but the consumer did not process the message, so redelivery does not increase
    /// the attempt number.
    Suspended,
    /// The leader renews the invisible time while this client is alive.
    Owned(Arc<str>),
    /// The delivery is not renewed for this client, which is presumed dead or does not use renewal, so
    /// the message becomes visible again. The receipt stays valid until the message is redelivered.
    Expiring(Arc<str>),
}

raftmq_proto::integer_newtype! {
    /// The receive requests to which an expired delivery returns. Commands and records store it in their
    /// field `filter_hash`.
    Audience(u64)
}

impl Audience {
    /// Returns the requests whose filter has this hash, which is 0 for those without a filter.
    pub fn of_filter(hash: u64) -> Self {
        Self(hash)
    }

    /// Returns the requests for `topic`, which get its messages from their group's retry topic.
    pub fn of_original_topic(topic: &str) -> Self {
        Self(crate::command::key_hash(topic))
    }
}

/// A delivered but unacknowledged message. The state store holds it as a [`wire::InflightRecord`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inflight {
    pub(crate) state: InflightState,
    /// The delivery attempt number, starting at 1.
    pub attempt: u32,
    /// The end of the invisible time.
    pub visible_at: LogTime,
    /// The value that a receipt must contain to match this delivery.
    pub nonce: u64,
    /// The time of the latest delivery.
    pub delivered_at: LogTime,
    pub(crate) message_group_hash: u64,
    /// The hash of the receive request's attempt ID, which a client repeats when it retries the
    /// request, or 0 if it had none.
    pub attempt_hash: u64,
    pub(crate) previous_nonce: u64,
    pub(crate) audience: Audience,
    /// The [`user_hash`] of the user that received the message, or 0 without access control.
    pub user_hash: u64,
    /// The [`client_hash`] of the client that received the message, or 0 without access control.
    pub client_hash: u32,
    /// Whether an earlier delivery may have reached an application without costing an attempt.
    pub is_redelivered: bool,
}

/// The leader's decision about a delivery that it renews for a client.
#[derive(Clone, Copy, Debug)]
pub enum Renewal {
    /// The message stays invisible until this log time.
    Until(LogTime),
    /// The client is dead, or has held the message for too long.
    Abandoned,
    /// The client has not confirmed the arrival of the message, so the attempt does not count.
    Lost,
}

impl Renewal {
    /// Iterates over the receipts of `command` with their decisions.
    pub fn all(command: &wire::Renew) -> impl Iterator<Item = (&wire::Receipt, Self)> {
        let lists = [
            (&command.receipts, Self::Until(LogTime(command.visible_at_ms))),
            (&command.abandoned, Self::Abandoned),
            (&command.lost, Self::Lost),
        ];
        lists
            .into_iter()
            .flat_map(|(receipts, renewal)| receipts.iter().map(move |receipt| (receipt, renewal)))
    }
}

/// A pop command that is being applied. It creates the in-flight record for each popped message.
#[derive(Debug)]
pub struct PopContext<'a> {
    command: &'a wire::Pop,
    state: InflightState,
    pub(crate) user_hash: u64,
    client_hash: u32,
    nonce: u64,
    time: LogTime,
}

impl<'a> PopContext<'a> {
    /// Creates the context. `nonce` identifies the resulting deliveries, and `time` is the
    /// timestamp of the log entry.
    pub fn new(command: &'a wire::Pop, nonce: u64, time: LogTime) -> Self {
        let state = match command.renew_client_id.as_str() {
            "" if command.prefetches => InflightState::Expiring(command.client_id.as_str().into()),
            "" => InflightState::Timed,
            client_id => InflightState::Owned(client_id.into()),
        };
        let (user_hash, client_hash) = ClientKey::user_of(&command.client_id)
            .map_or((0, 0), |user| (user_hash(user), client_hash(&command.client_id)));
        Self { command, state, user_hash, client_hash, nonce, time }
    }

    /// Returns the consumer group and the topic.
    pub fn ids(&self) -> GroupTopic {
        self.command.ids()
    }

    /// Returns the owner for which the deliveries are renewed, or an empty string.
    pub(crate) fn owner(&self) -> &str {
        &self.command.renew_client_id
    }

    /// Returns the record for the first delivery of a message, or for an imported retry.
    pub fn first_delivery(&self, message_group_hash: u64) -> Inflight {
        Inflight {
            state: self.state.clone(),
            attempt: self.command.imported_attempts.max(1),
            visible_at: LogTime(self.command.visible_at_ms),
            nonce: self.nonce,
            delivered_at: self.time,
            message_group_hash,
            attempt_hash: self.command.attempt_hash,
            previous_nonce: 0,
            audience: Audience(self.command.filter_hash),
            user_hash: self.user_hash,
            client_hash: self.client_hash,
            is_redelivered: false,
        }
    }

    /// Returns the record for redelivering an expired message or for delivering a deferred one.
    /// Returns `None` if the message is still invisible.
    pub fn next_delivery(&self, delivery: &Delivery) -> Option<Inflight> {
        let first = self.first_delivery(delivery.message_group_hash());
        match delivery {
            _ if !delivery.is_visible(self.time) => None,
            Delivery::Deferred { .. } => Some(first),
            Delivery::Inflight(last) => {
                let attempt = last.attempt + u32::from(last.state != InflightState::Suspended);
                Some(Inflight { attempt, is_redelivered: last.is_redelivered, ..first })
            }
        }
    }

    /// Returns the record for a receive request that is retried because its response was lost. The
    /// attempt number stays the same. Returns `None` if the attempt ID does not match.
    pub fn retried_delivery(&self, delivery: &Delivery) -> Option<Inflight> {
        let attempt_hash = self.command.attempt_hash;
        let last = delivery
            .inflight()
            .filter(|inflight| attempt_hash != 0 && inflight.attempt_hash == attempt_hash)?;
        let Inflight { attempt, message_group_hash, audience, is_redelivered, .. } = *last;
        Some(Inflight {
            attempt,
            audience,
            is_redelivered,
            ..self.first_delivery(message_group_hash)
        })
    }
}

impl Inflight {
    /// Returns the client for which the delivery is or was auto-renewed.
    pub fn client_id(&self) -> Option<&Arc<str>> {
        match &self.state {
            InflightState::Owned(client_id) | InflightState::Expiring(client_id) => Some(client_id),
            InflightState::Timed | InflightState::Suspended => None,
        }
    }

    /// Returns whether the leader auto-renews the delivery for its client.
    pub fn is_owned(&self) -> bool {
        matches!(self.state, InflightState::Owned(_))
    }

    /// Returns whether the message is still reserved for its consumer at `time`.
    pub fn is_held(&self, time: LogTime) -> bool {
        self.is_owned() || self.visible_at > time
    }

    /// Returns whether the consumer has returned the message to its queue.
    pub(crate) fn is_returned(&self) -> bool {
        self.visible_at == RETURNED_AT
    }

    /// Converts the times of the delivery to the log time of another broker group.
    pub(crate) fn convert_times(&mut self, convert: impl Fn(LogTime) -> LogTime) {
        if !self.is_returned() {
            self.visible_at = convert(self.visible_at);
        }
        self.delivered_at = convert(self.delivered_at);
    }

    /// Returns whether the consumer has set the invisible time, as it does to schedule a retry.
    pub fn is_postponed(&self) -> bool {
        self.previous_nonce != 0
    }

    /// Returns whether an owned delivery has been renewed. The first renewal happens only after the
    /// message was sent to the client, so this tells a new leader that it was sent.
    pub fn is_renewed(&self) -> bool {
        self.visible_at > self.delivered_at + RENEWAL_MS
    }

    /// Returns the attempt number to compare with the group's limit. It is 0 for a suspended
    /// delivery, which is never the final attempt.
    pub(super) fn counted_attempts(&self) -> u32 {
        if self.state == InflightState::Suspended { 0 } else { self.attempt }
    }

    /// Returns whether the invisible time has ended and the message should be redelivered.
    pub(super) fn is_redeliverable(&self, time: LogTime, max_attempts: u32) -> bool {
        // An owned delivery may have expired merely because this node was stalled or down and could
        // not renew it. It is redelivered only after the leader has marked it as `Expiring` or
        // released it.
        self.visible_at <= time && self.counted_attempts() < max_attempts && !self.is_owned()
    }
}

impl Delivery {
    /// Returns the attempt number, or 0 if the message is deferred.
    pub fn attempt(&self) -> u32 {
        self.inflight().map_or(0, |inflight| inflight.attempt)
    }

    pub(crate) fn message_group_hash(&self) -> u64 {
        match self {
            Self::Deferred { message_group_hash } => *message_group_hash,
            Self::Inflight(inflight) => inflight.message_group_hash,
        }
    }

    /// Returns whether the message has not been delivered yet.
    pub(crate) fn is_deferred(&self) -> bool {
        self.inflight().is_none()
    }

    /// Returns the in-flight record, or `None` if the message is deferred.
    pub fn inflight(&self) -> Option<&Inflight> {
        match self {
            Self::Deferred { .. } => None,
            Self::Inflight(inflight) => Some(inflight),
        }
    }

    /// Returns the client for which the delivery is or was auto-renewed.
    pub fn client_id(&self) -> Option<&Arc<str>> {
        self.inflight()?.client_id()
    }

    /// Returns whether the message is deferred or its invisible time has ended by `time`.
    pub fn is_visible(&self, time: LogTime) -> bool {
        self.inflight().is_none_or(|inflight| inflight.visible_at <= time)
    }

    /// Returns whether the message is protected from retention: it is in flight and its invisible
    /// time ends at or after `since`. A message that became visible earlier and was not received
    /// again is not protected.
    pub fn is_pinned(&self, since: LogTime) -> bool {
        self.inflight().is_some_and(|inflight| inflight.visible_at >= since)
    }

    /// Returns whether a receipt with this nonce (delivery number) can acknowledge the message.
    pub fn is_receipt_valid(&self, nonce: u64, time: LogTime) -> bool {
        // No receipt is valid for a message that was deferred again after an offset reset.
        self.inflight().filter(|inflight| inflight.nonce == nonce).is_some_and(|inflight| {
            match inflight.state {
                // The client knows the deadline, so the receipt expires with it.
                InflightState::Timed | InflightState::Suspended => inflight.visible_at > time,
                InflightState::Owned(_) | InflightState::Expiring(_) => true,
            }
        })
    }

    /// Returns whether `command` moves this message to the dead-letter topic. A client's request
    /// needs a valid receipt. When the leader finds all attempts exhausted, the receipt may have
    /// expired.
    pub fn should_dead_letter(&self, command: &wire::DeadLetter, time: LogTime) -> bool {
        let nonce = command.receipt.unwrap_or_default().nonce;
        if command.exhausted {
            self.inflight().is_some_and(|inflight| inflight.nonce == nonce)
        } else {
            self.is_receipt_valid(nonce, time)
        }
    }

    /// Changes the invisible time at the client's request and assigns the new `nonce`. Returns
    /// `None` if the receipt is no longer valid.
    pub fn change_invisible(
        &self,
        command: &wire::ChangeInvisible,
        nonce: u64,
        time: LogTime,
    ) -> Option<Inflight> {
        let inflight = self.inflight()?;
        let previous_nonce = command.receipt.unwrap_or_default().nonce;
        // A client that missed the response retries with the receipt that the change replaced.
        let is_retry = inflight.previous_nonce != 0 && inflight.previous_nonce == previous_nonce;
        let is_valid = if is_retry {
            inflight.visible_at > time
        } else {
            self.is_receipt_valid(previous_nonce, time)
        };
        is_valid.then_some(Inflight {
            // An explicit invisible time turns off automatic renewal.
            state: if command.suspended { InflightState::Suspended } else { InflightState::Timed },
            visible_at: LogTime(command.visible_at_ms),
            nonce: if is_retry { inflight.nonce } else { nonce },
            // The client evidently received the message, so it will not retry the receive request.
            attempt_hash: 0,
            previous_nonce,
            ..*inflight
        })
    }

    /// Extends or ends the renewal for the owner. Returns `None` if the delivery has been replaced.
    pub fn renew(&self, nonce: u64, renewal: Renewal) -> Option<Inflight> {
        let inflight = self.inflight().filter(|inflight| inflight.nonce == nonce)?;
        let client_id = inflight.client_id()?.clone();
        Some(match renewal {
            Renewal::Until(visible_at) => {
                Inflight { state: InflightState::Owned(client_id), visible_at, ..*inflight }
            }
            Renewal::Abandoned => {
                Inflight { state: InflightState::Expiring(client_id), ..*inflight }
            }
            Renewal::Lost => Inflight { state: InflightState::Suspended, ..*inflight },
        })
    }

    /// Makes the message visible at the time in `command`, because its client has shut down. That costs
    /// no attempt, unless the delivery had already expired. Returns `None` if the command does not
    /// cover this delivery, which belongs to the consumer group `group_id`.
    pub fn release(&self, group_id: GroupId, command: &wire::ReleaseClient) -> Option<Inflight> {
        let inflight = self.inflight()?;
        let is_covered = **self.client_id()? == command.client_id
            && [0, group_id.get()].contains(&command.group_id);
        let visible_at = LogTime(command.visible_at_ms);
        let state = if inflight.is_held(visible_at) {
            InflightState::Suspended
        } else {
            InflightState::Timed
        };
        is_covered.then_some(Inflight { state, visible_at, ..*inflight })
    }

    /// Makes the message visible at once. Only a failed delivery costs an attempt.
    pub fn return_to_queue(&self, has_failed: bool) -> Option<Inflight> {
        let state = if has_failed { InflightState::Timed } else { InflightState::Suspended };
        Some(Inflight { state, visible_at: RETURNED_AT, attempt_hash: 0, ..*self.inflight()? })
    }

    /// Returns the message to its queue because its claim has ended, which costs no attempt.
    pub fn release_claim(&self, command: &wire::ReleaseClaim) -> Option<Inflight> {
        let mut returned = self.return_to_queue(false)?;
        returned.is_redelivered |= command.is_abrupt;
        Some(returned)
    }

    /// Converts the delivery to its state store record.
    pub fn to_record(&self) -> wire::InflightRecord {
        let message_group_hash = self.message_group_hash();
        let Self::Inflight(inflight) = self else {
            return wire::InflightRecord { message_group_hash, ..Default::default() };
        };
        wire::InflightRecord {
            attempt: inflight.attempt,
            visible_at_ms: inflight.visible_at.get(),
            nonce: inflight.nonce,
            delivered_ms: inflight.delivered_at.get(),
            renew_client_id: inflight.client_id().map_or("", |client_id| client_id).to_owned(),
            message_group_hash,
            attempt_hash: inflight.attempt_hash,
            changed_from: inflight.previous_nonce,
            suspended: inflight.state == InflightState::Suspended,
            abandoned: matches!(inflight.state, InflightState::Expiring(_)),
            filter_hash: inflight.audience.get(),
            user_hash: inflight.user_hash,
            client_hash: inflight.client_hash,
            is_redelivered: inflight.is_redelivered,
        }
    }
}

impl From<Inflight> for Delivery {
    fn from(inflight: Inflight) -> Self {
        Self::Inflight(Box::new(inflight))
    }
}

impl From<wire::InflightRecord> for Delivery {
    fn from(record: wire::InflightRecord) -> Self {
        if record.attempt == 0 {
            return Self::Deferred { message_group_hash: record.message_group_hash };
        }
        let state = match record.renew_client_id.as_str() {
            "" if record.suspended => InflightState::Suspended,
            "" => InflightState::Timed,
            client_id if record.abandoned => InflightState::Expiring(client_id.into()),
            client_id => InflightState::Owned(client_id.into()),
        };
        Self::from(Inflight {
            state,
            attempt: record.attempt,
            visible_at: LogTime(record.visible_at_ms),
            nonce: record.nonce,
            delivered_at: LogTime(record.delivered_ms),
            message_group_hash: record.message_group_hash,
            attempt_hash: record.attempt_hash,
            previous_nonce: record.changed_from,
            audience: Audience(record.filter_hash),
            user_hash: record.user_hash,
            client_hash: record.client_hash,
            is_redelivered: record.is_redelivered,
        })
    }
}

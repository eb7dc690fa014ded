//! The rules for one message that a consumer group was given: what each command makes of it.
//!
//! Pure functions of a delivery, a command and the time in the log. `state::apply` carries them out, and the
//! history of a message (`log::history`) reads the log with the same rules.
//!
//! Not here: the order within a message group, and which message is due next (`state::consumption`).

use std::sync::Arc;

use raftmq_proto::raftmq as wire;

/// How long a living owner keeps a message without looking again.
pub(crate) const RENEWAL_MS: u64 = 30_000;

/// A message that the cursor of a group has passed and that is not consumed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Delivery {
    /// It was never handed out. There may be hundreds of thousands of these in a queue.
    HeldBack {
        /// See [`IndexEntry::message_group_hash`](super::IndexEntry::message_group_hash).
        message_group_hash: u64,
    },
    /// It was handed out and not acknowledged.
    Out(Box<Out>),
}

/// What happens to a message that is out when its time ends.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum OutState {
    /// It comes back, and its receipt ends.
    #[default]
    Timed,
    /// The same, but the consumer did not try it: the next delivery is no further attempt.
    Suspended,
    /// The leader renews it while this client lives.
    Owned(Arc<str>),
    /// This client was taken for gone, so it comes back. Until somebody receives it, its receipt is good.
    Abandoned(Arc<str>),
}

/// A message that was handed out. The fields are described at [`wire::InflightRecord`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Out {
    pub(crate) state: OutState,
    pub(crate) attempt: u32,
    pub(crate) visible_at_ms: u64,
    pub(crate) nonce: u64,
    pub(crate) delivered_ms: u64,
    pub(crate) message_group_hash: u64,
    pub(crate) attempt_hash: u64,
    pub(crate) changed_from: u64,
    pub(crate) filter_hash: u64,
}

/// A checkout under way, with what it gives to each message.
#[derive(Debug)]
pub(crate) struct Handover<'a> {
    command: &'a wire::Checkout,
    state: OutState,
    nonce: u64,
    time_ms: u64,
}

impl<'a> Handover<'a> {
    /// `nonce` names the deliveries that it makes; `time_ms` is that of the log.
    pub(crate) fn new(command: &'a wire::Checkout, nonce: u64, time_ms: u64) -> Self {
        let state = match command.renew_client_id.as_str() {
            "" => OutState::Timed,
            client_id => OutState::Owned(client_id.into()),
        };
        Self { command, state, nonce, time_ms }
    }

    /// Of the group and the topic.
    pub(crate) fn ids(&self) -> (u32, u32) {
        (self.command.group_id, self.command.topic_id)
    }

    /// The first delivery of a message.
    pub(crate) fn first(&self, message_group_hash: u64) -> Out {
        Out {
            state: self.state.clone(),
            attempt: 1,
            visible_at_ms: self.command.visible_at_ms,
            nonce: self.nonce,
            delivered_ms: self.time_ms,
            message_group_hash,
            attempt_hash: self.command.attempt_hash,
            changed_from: 0,
            filter_hash: self.command.filter_hash,
        }
    }

    /// The next delivery of a message whose time ran out, or the first of one that was held back.
    pub(crate) fn again(&self, delivery: &Delivery) -> Option<Out> {
        let first = self.first(delivery.message_group_hash());
        match delivery {
            _ if !delivery.is_free(self.time_ms) => None,
            Delivery::HeldBack { .. } => Some(first),
            Delivery::Out(last) => Some(match last.state {
                OutState::Suspended => Out { attempt: last.attempt, ..first },
                _ => Out { attempt: last.attempt + 1, ..first },
            }),
        }
    }

    /// The same delivery for the same attempt, whose answer got lost.
    pub(crate) fn repeated(&self, delivery: &Delivery) -> Option<Out> {
        let attempt_hash = self.command.attempt_hash;
        let last =
            delivery.out().filter(|it| attempt_hash != 0 && it.attempt_hash == attempt_hash)?;
        let Out { attempt, message_group_hash, filter_hash, .. } = *last;
        Some(Out { attempt, filter_hash, ..self.first(message_group_hash) })
    }
}

impl Out {
    /// The client for which it is or was renewed.
    pub(crate) fn client_id(&self) -> Option<&Arc<str>> {
        match &self.state {
            OutState::Owned(client_id) | OutState::Abandoned(client_id) => Some(client_id),
            OutState::Timed | OutState::Suspended => None,
        }
    }

    /// Whether it is kept for its client.
    pub(crate) fn is_owned(&self) -> bool {
        matches!(self.state, OutState::Owned(_))
    }

    /// Whether a delivery that is kept for its client was renewed: a leader knew that it had arrived.
    pub(crate) fn is_renewed(&self) -> bool {
        self.visible_at_ms > self.delivered_ms + RENEWAL_MS
    }

    /// The attempts that count: a delivery that was suspended is never the last one.
    pub(super) fn counted_attempts(&self) -> u32 {
        if self.state == OutState::Suspended { 0 } else { self.attempt }
    }

    /// Whether its time has run out, and another delivery is to follow.
    pub(super) fn came_back(&self, time_ms: u64, max_attempts: u32) -> bool {
        // Only `upkeep` knows whether an owner has gone: while this node stood still or was down, nobody could renew.
        self.visible_at_ms <= time_ms && self.counted_attempts() < max_attempts && !self.is_owned()
    }
}

impl Delivery {
    /// How often it was handed out.
    pub(crate) fn attempt(&self) -> u32 {
        self.out().map_or(0, |out| out.attempt)
    }

    pub(crate) fn message_group_hash(&self) -> u64 {
        match self {
            Self::HeldBack { message_group_hash } => *message_group_hash,
            Self::Out(out) => out.message_group_hash,
        }
    }

    /// Whether it was never handed out.
    pub(crate) fn is_held_back(&self) -> bool {
        self.out().is_none()
    }

    /// `None`: it is held back.
    pub(crate) fn out(&self) -> Option<&Out> {
        match self {
            Self::HeldBack { .. } => None,
            Self::Out(out) => Some(out),
        }
    }

    /// See [`Out::client_id`].
    pub(super) fn client_id(&self) -> Option<&Arc<str>> {
        self.out()?.client_id()
    }

    /// Whether nobody has it at this time.
    pub(crate) fn is_free(&self, time_ms: u64) -> bool {
        self.out().is_none_or(|out| out.visible_at_ms <= time_ms)
    }

    /// Whether it was handed out and its invisible time ended, or ends, at `since_ms` or later. What was visible for
    /// longer and not received again counts as abandoned.
    pub(crate) fn is_held(&self, since_ms: u64) -> bool {
        self.out().is_some_and(|out| out.visible_at_ms >= since_ms)
    }

    /// Whether the receipt with this nonce is good: the message may be acknowledged with it.
    pub(crate) fn is_current(&self, nonce: u64, time_ms: u64) -> bool {
        // Held back again after a reset: no receipt is good.
        self.out().filter(|out| out.nonce == nonce).is_some_and(|out| match out.state {
            // Its client was told when the time ends.
            OutState::Timed | OutState::Suspended => out.visible_at_ms > time_ms,
            OutState::Owned(_) | OutState::Abandoned(_) => true,
        })
    }

    /// Whether the message goes to the dead letters.
    pub(crate) fn is_given_up(&self, command: &wire::DeadLetter, time_ms: u64) -> bool {
        let nonce = command.receipt.unwrap_or_default().nonce;
        match command.exhausted {
            true => self.out().is_some_and(|out| out.nonce == nonce),
            false => self.is_current(nonce, time_ms),
        }
    }

    /// The client asks for another invisible time. `nonce` names the delivery from now on.
    pub(crate) fn change_invisible(
        &self,
        command: &wire::ChangeInvisible,
        nonce: u64,
        time_ms: u64,
    ) -> Option<Out> {
        let out = self.out()?;
        let changed_from = command.receipt.unwrap_or_default().nonce;
        // A client that lost the answer asks again with the receipt that the change replaced.
        let again = out.changed_from != 0 && out.changed_from == changed_from;
        let is_current = match again {
            true => out.visible_at_ms > time_ms,
            false => self.is_current(changed_from, time_ms),
        };
        is_current.then_some(Out {
            // It gets the time that it asked for: no more renewal.
            state: if command.suspended { OutState::Suspended } else { OutState::Timed },
            visible_at_ms: command.visible_at_ms,
            nonce: if again { out.nonce } else { nonce },
            // The answer with the message arrived.
            attempt_hash: 0,
            changed_from,
            ..*out
        })
    }

    /// The leader keeps it for its client until `visible_at_ms`; `None`: no longer, since the client is gone or has had it
    /// for too long.
    pub(crate) fn renew(&self, nonce: u64, visible_at_ms: Option<u64>) -> Option<Out> {
        let out = self.out().filter(|out| out.nonce == nonce)?;
        let client_id = out.client_id()?.clone();
        Some(match visible_at_ms {
            Some(visible_at_ms) => Out { state: OutState::Owned(client_id), visible_at_ms, ..*out },
            None => Out { state: OutState::Abandoned(client_id), ..*out },
        })
    }

    /// Its client has left.
    pub(crate) fn release(&self, command: &wire::ReleaseClient) -> Option<Out> {
        let (out, client_id) = (self.out()?, self.client_id()?);
        let released = Out { state: OutState::Timed, visible_at_ms: command.visible_at_ms, ..*out };
        (**client_id == command.client_id).then_some(released)
    }

    /// As it lies in the tables.
    pub(crate) fn record(&self) -> wire::InflightRecord {
        let message_group_hash = self.message_group_hash();
        let Self::Out(out) = self else {
            return wire::InflightRecord { message_group_hash, ..Default::default() };
        };
        wire::InflightRecord {
            attempt: out.attempt,
            visible_at_ms: out.visible_at_ms,
            nonce: out.nonce,
            delivered_ms: out.delivered_ms,
            renew_client_id: out.client_id().map_or("", |client_id| client_id).to_owned(),
            message_group_hash,
            attempt_hash: out.attempt_hash,
            changed_from: out.changed_from,
            suspended: out.state == OutState::Suspended,
            abandoned: matches!(out.state, OutState::Abandoned(_)),
            filter_hash: out.filter_hash,
        }
    }
}

impl From<Out> for Delivery {
    fn from(out: Out) -> Self {
        Self::Out(Box::new(out))
    }
}

impl From<wire::InflightRecord> for Delivery {
    fn from(record: wire::InflightRecord) -> Self {
        if record.attempt == 0 {
            return Self::HeldBack { message_group_hash: record.message_group_hash };
        }
        let state = match record.renew_client_id.as_str() {
            "" if record.suspended => OutState::Suspended,
            "" => OutState::Timed,
            client_id if record.abandoned => OutState::Abandoned(client_id.into()),
            client_id => OutState::Owned(client_id.into()),
        };
        Self::from(Out {
            state,
            attempt: record.attempt,
            visible_at_ms: record.visible_at_ms,
            nonce: record.nonce,
            delivered_ms: record.delivered_ms,
            message_group_hash: record.message_group_hash,
            attempt_hash: record.attempt_hash,
            changed_from: record.changed_from,
            filter_hash: record.filter_hash,
        })
    }
}

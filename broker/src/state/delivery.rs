//! The rules for one message that a consumer group was given: what each command makes of it.
//!
//! Pure functions of a delivery, a command and the time in the log. `state::apply` carries them out, and the
//! history of a message (`log::history`) reads the log with the same rules.
//!
//! Not here: the order within a message group, and which message is due next (`state::consumption`).

use raftmq_proto::raftmq as wire;

/// A message that the cursor of a group has passed and that is not consumed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Delivery {
    /// It was never handed out. There may be hundreds of thousands of these in a queue.
    HeldBack {
        /// See [`IndexEntry::message_group_hash`](super::IndexEntry::message_group_hash).
        message_group_hash: u64,
    },
    /// It was handed out and not acknowledged.
    Out(Box<wire::InflightRecord>),
}

/// A checkout under way, with what it gives to each message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handover<'a> {
    pub(crate) command: &'a wire::Checkout,
    /// Names the deliveries that it makes.
    pub(crate) nonce: u64,
    /// Milliseconds since 1970, as the log counts them.
    pub(crate) time_ms: u64,
}

impl Handover<'_> {
    /// Of the group and the topic.
    pub(crate) fn ids(&self) -> (u32, u32) {
        (self.command.group_id, self.command.topic_id)
    }

    /// The first delivery of a message.
    pub(crate) fn first(&self, message_group_hash: u64) -> wire::InflightRecord {
        wire::InflightRecord {
            attempt: 1,
            visible_at_ms: self.command.visible_at_ms,
            nonce: self.nonce,
            delivered_ms: self.time_ms,
            renew_client_id: self.command.renew_client_id.clone(),
            group_hash: message_group_hash,
            attempt_hash: self.command.attempt_hash,
            changed_from: 0,
            suspended: false,
            abandoned: false,
            filter_hash: self.command.filter_hash,
        }
    }

    /// The next delivery of a message whose time ran out, or the first of one that was held back.
    pub(crate) fn again(&self, delivery: &Delivery) -> Option<wire::InflightRecord> {
        let first = self.first(delivery.message_group_hash());
        match delivery {
            _ if !delivery.is_free(self.time_ms) => None,
            Delivery::HeldBack { .. } => Some(first),
            Delivery::Out(last) => Some(wire::InflightRecord {
                // A suspended delivery did not count.
                attempt: last.attempt + u32::from(!last.suspended),
                ..first
            }),
        }
    }

    /// The same delivery for the same attempt, whose answer got lost.
    pub(crate) fn repeated(&self, delivery: &Delivery) -> Option<wire::InflightRecord> {
        let attempt_hash = self.command.attempt_hash;
        let record =
            delivery.out().filter(|it| attempt_hash != 0 && it.attempt_hash == attempt_hash)?;
        Some(wire::InflightRecord {
            visible_at_ms: self.command.visible_at_ms,
            nonce: self.nonce,
            delivered_ms: self.time_ms,
            renew_client_id: self.command.renew_client_id.clone(),
            abandoned: false,
            changed_from: 0,
            ..record.clone()
        })
    }
}

impl Delivery {
    /// How often it was handed out.
    pub(crate) fn attempt(&self) -> u32 {
        self.out().map_or(0, |record| record.attempt)
    }

    pub(crate) fn message_group_hash(&self) -> u64 {
        match self {
            Self::HeldBack { message_group_hash } => *message_group_hash,
            Self::Out(record) => record.group_hash,
        }
    }

    /// Whether it was never handed out.
    pub(crate) fn is_held_back(&self) -> bool {
        self.out().is_none()
    }

    /// The record of a message that was handed out.
    pub(crate) fn out(&self) -> Option<&wire::InflightRecord> {
        match self {
            Self::HeldBack { .. } => None,
            Self::Out(record) => Some(record),
        }
    }

    /// As it lies in the tables.
    pub(crate) fn record(&self) -> wire::InflightRecord {
        match self {
            Self::HeldBack { message_group_hash } => {
                wire::InflightRecord { group_hash: *message_group_hash, ..Default::default() }
            }
            Self::Out(record) => (**record).clone(),
        }
    }

    /// Whether nobody has it at this time.
    pub(crate) fn is_free(&self, time_ms: u64) -> bool {
        self.out().is_none_or(|record| record.visible_at_ms <= time_ms)
    }

    /// Whether it was handed out and its invisible time ended, or ends, at `since_ms` or later. What was visible for
    /// longer and not received again counts as abandoned.
    pub(crate) fn is_held(&self, since_ms: u64) -> bool {
        self.out().is_some_and(|record| record.visible_at_ms >= since_ms)
    }

    /// Whether the receipt with this nonce is good: the message may be acknowledged with it.
    pub(crate) fn is_current(&self, nonce: u64, time_ms: u64) -> bool {
        // Held back again after a reset: no receipt is good.
        self.out().is_some_and(|record| {
            // A client that asked for a time was told when it ends; for others it is renewed.
            let in_time = !record.renew_client_id.is_empty() || record.visible_at_ms > time_ms;
            record.nonce == nonce && in_time
        })
    }

    /// Whether the message goes to the dead letters.
    pub(crate) fn is_given_up(&self, command: &wire::DeadLetter, time_ms: u64) -> bool {
        let nonce = command.receipt.unwrap_or_default().nonce;
        match command.exhausted {
            true => self.out().is_some_and(|record| record.nonce == nonce),
            false => self.is_current(nonce, time_ms),
        }
    }

    /// The client asks for another invisible time. `nonce` names the delivery from now on.
    pub(crate) fn change_invisible(
        &self,
        command: &wire::ChangeInvisible,
        nonce: u64,
        time_ms: u64,
    ) -> Option<wire::InflightRecord> {
        let record = self.out()?;
        let changed_from = command.receipt.unwrap_or_default().nonce;
        // A client that lost the answer asks again with the receipt that the change replaced.
        let again = record.changed_from != 0 && record.changed_from == changed_from;
        let is_current = match again {
            true => record.visible_at_ms > time_ms,
            false => self.is_current(changed_from, time_ms),
        };
        is_current.then(|| wire::InflightRecord {
            visible_at_ms: command.visible_at_ms,
            nonce: if again { record.nonce } else { nonce },
            // It gets the time that it asked for: no more renewal.
            renew_client_id: String::new(),
            // The answer with the message arrived.
            attempt_hash: 0,
            changed_from,
            suspended: command.suspended,
            ..record.clone()
        })
    }

    /// The leader keeps it for its client until `visible_at_ms`; `None`: no longer, since the client has had it
    /// for too long.
    pub(crate) fn renew(
        &self,
        nonce: u64,
        visible_at_ms: Option<u64>,
    ) -> Option<wire::InflightRecord> {
        let record = self.out()?;
        let is_kept = record.nonce == nonce && !record.renew_client_id.is_empty();
        is_kept.then(|| wire::InflightRecord {
            visible_at_ms: visible_at_ms.unwrap_or(record.visible_at_ms),
            abandoned: visible_at_ms.is_none(),
            ..record.clone()
        })
    }

    /// Its client has gone.
    pub(crate) fn release(&self, command: &wire::ReleaseClient) -> Option<wire::InflightRecord> {
        let record = self.out().filter(|record| record.renew_client_id == command.client_id)?;
        Some(wire::InflightRecord {
            visible_at_ms: command.visible_at_ms,
            renew_client_id: String::new(),
            abandoned: false,
            ..record.clone()
        })
    }
}

impl From<wire::InflightRecord> for Delivery {
    fn from(record: wire::InflightRecord) -> Self {
        match record.attempt {
            0 => Self::HeldBack { message_group_hash: record.group_hash },
            _ => Self::Out(Box::new(record)),
        }
    }
}

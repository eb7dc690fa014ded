//! The settings that follow from a JMS destination or subscription. Every way to create one uses them.

use crate::names;
use crate::raftmq::{
    Binding, DestinationKind, GroupSettings, MessageType, Retention, Start, TopicSettings, start,
};

/// The number of queues of a JMS destination: one for each `JMSPriority` (Jakarta Messaging 3.1,
/// section 3.4.10).
pub const QUEUE_COUNT: u32 = 10;
/// The maximum length of a client ID or a subscription name, in bytes.
pub const NAME_BYTES_MAX: usize = 512;
/// The maximum length of the selector of a named subscription in bytes. Every node stores it.
pub const SELECTOR_BYTES_MAX: usize = 4 << 10;

impl DestinationKind {
    /// Returns the name of the kind in messages, such as `JMS queue`.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Unspecified => "topic",
            Self::Queue => "JMS queue",
            Self::Topic => "JMS topic",
        }
    }
}

impl TopicSettings {
    /// Returns the settings that every JMS destination of this kind has. The other fields are absent.
    pub fn of_destination(kind: DestinationKind) -> Self {
        use MessageType::{Delay, Fifo, Normal, Transaction};
        Self {
            message_types: [Normal, Fifo, Delay, Transaction].map(i32::from).to_vec(),
            until_consumed: Some(true),
            destination_kind: Some(kind.into()),
            ..Self::default()
        }
    }

    /// Returns whether the topic is a JMS queue or a JMS topic.
    pub fn is_destination(&self) -> bool {
        self.destination_kind() != DestinationKind::Unspecified
    }

    /// Returns whether each queue of the topic stands for a priority. Higher queue IDs are delivered first.
    pub fn has_priorities(&self) -> bool {
        self.is_destination() || self.message_types.contains(&MessageType::Priority.into())
    }
}

impl Binding {
    /// Returns the binding of the consumer group that reads `topic` as a queue.
    pub fn of_queue(topic: &str) -> Self {
        Self { topic: topic.to_owned(), keeps_unmatched: true, ..Self::default() }
    }

    /// Returns the name of the consumer group of a queue or of a durable subscription.
    pub fn durable_group(&self) -> String {
        if self.keeps_unmatched {
            names::queue_group(&self.topic)
        } else {
            self.subscription_group(names::SUBSCRIPTION_PREFIX)
        }
    }

    /// Returns the name of the consumer group of a named subscription, which starts with `prefix`.
    pub fn subscription_group(&self, prefix: &str) -> String {
        names::derived_group(prefix, &self.name, &[&self.user, &self.client_id])
    }
}

impl GroupSettings {
    /// Returns the default settings of the consumer group of a queue or subscription. A queue starts at the
    /// first message, and a subscription at the end.
    pub fn of_binding(binding: Binding) -> Self {
        let end = Start { kind: start::Kind::Latest.into(), timestamp_ms: 0 };
        Self {
            max_attempts: Some(Self::ATTEMPTS_DEFAULT),
            fifo: Some(true),
            start: (!binding.keeps_unmatched).then_some(end),
            dead_letter_retention: Some(Retention { retention_ms: 0, until_consumed: true }),
            binding: Some(Box::new(binding)),
            ..Self::default()
        }
    }
}

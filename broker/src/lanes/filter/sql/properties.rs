//! The message properties that a SQL92 condition can reference.
//!
//! These are the producer's user properties and the message fields that RocketMQ stores as system
//! properties, under RocketMQ's names.

use std::borrow::Cow;

use raftmq_proto::raftmq::Message;

/// A source of named string properties.
pub trait Properties {
    /// Returns the value of the property, or `None` if it is not set.
    fn property(&self, name: &str) -> Option<Cow<'_, str>>;
}

/// Exposes the system and user properties of a message to a condition.
pub struct Seen<'a> {
    /// The message to filter.
    pub message: &'a Message,
    /// Whether the message was read from a dead-letter topic.
    pub is_dead_letter: bool,
}

impl Properties for Seen<'_> {
    fn property(&self, name: &str) -> Option<Cow<'_, str>> {
        // A producer may use a system property's name. Its value applies if the system property is
        // not set.
        let own = || self.message.properties.get(name).map(|text| Cow::Borrowed(text.as_str()));
        self.of_system(name).or_else(own)
    }
}

impl Seen<'_> {
    fn of_system(&self, name: &str) -> Option<Cow<'_, str>> {
        let message = self.message;
        match name {
            "TAGS" => set(message.tag.as_deref()?),
            "KEYS" => match message.keys.as_slice() {
                [] => None,
                [key] => set(key),
                keys => Some(Cow::Owned(keys.join(" "))),
            },
            "UNIQ_KEY" => set(&message.message_id),
            "__SHARDINGKEY" => set(message.message_group.as_deref()?),
            "TIMER_DELIVER_MS" => Some(Cow::Owned(message.deliver_at_ms?.to_string())),
            "BORN_TIMESTAMP" => Some(Cow::Owned(message.born_ms?.to_string())),
            "__BORNHOST" => set(&message.born_host),
            "TRACE_CONTEXT" => set(message.trace_context.as_deref()?),
            "DLQ_ORIGIN_TOPIC" if self.is_dead_letter => set(&message.topic),
            "DLQ_ORIGIN_MESSAGE_ID" if self.is_dead_letter => set(&message.message_id),
            _ => None,
        }
    }
}

/// Treats an empty field as not set.
fn set(text: &str) -> Option<Cow<'_, str>> {
    (!text.is_empty()).then_some(Cow::Borrowed(text))
}

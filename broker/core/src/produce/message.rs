//! Derives a message's type and properties from its fields.

use std::borrow::Cow;

use bytes::Bytes;
use raftmq_proto::limits::DEDUPLICATION_VALUE_BYTES_MAX;
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::view::MessageView;
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::command;

/// The property in which remoting clients store the keys of a message, separated by spaces.
pub const KEYS: &str = "KEYS";

/// The property in which remoting clients store the message group.
pub const SHARDING_KEY: &str = "__SHARDINGKEY";

/// The property that holds the producer group of a remoting client's half message. Any producer in
/// that group can respond to a transaction check.
pub const PRODUCER_GROUP: &str = "PGROUP";

/// The property that marks a message as a tombstone for its key in a compacted topic. An empty body
/// has the same effect, but the official Java clients cannot send one.
pub const DELETE_KEY: &str = "DELETE_KEY";

/// Returns whether the message is a tombstone that deletes its key from a compacted topic.
pub fn deletes_key(message: &wire::Message) -> bool {
    message.body.is_empty() || message.properties.contains_key(DELETE_KEY)
}

/// Returns the value of the property by which `topic` deduplicates the message, unless it is empty.
///
/// A copy from `raftmq migrate` has none. Copying a backlog brings messages into one
/// deduplication window that were sent far apart.
pub(super) fn deduplication_value<'a>(
    topic: &wire::TopicSettings,
    message: &'a wire::Message,
) -> Option<Cow<'a, str>> {
    let value = match topic.deduplication_property() {
        "" => return None,
        KEYS => Cow::Owned(message.keys.join(" ")),
        property => Cow::Borrowed(message.properties.get(property)?.as_str()),
    };
    let is_copy = message.properties.contains_key(names::COPY_OF);
    (!value.trim().is_empty() && !is_copy).then_some(value)
}

/// Returns the key by which `topic` deduplicates the message, which is empty if there is none.
pub fn deduplication_key(topic: &wire::TopicSettings, message: &wire::Message) -> Bytes {
    // A message that was stored before the topic got the setting can have a longer value.
    deduplication_value(topic, message)
        .filter(|value| value.len() <= DEDUPLICATION_VALUE_BYTES_MAX)
        .map(|value| command::deduplication_key(topic.deduplication_property(), &value))
        .unwrap_or_default()
}

/// Returns the type of a message: transactional if it is a half message, otherwise the type that
/// its fields imply.
pub fn message_type(message: &wire::Message, is_half: bool) -> MessageType {
    if is_half {
        MessageType::Transaction
    } else if message.deliver_at_ms.is_some() {
        MessageType::Delay
    } else if message.message_group.is_some() {
        MessageType::Fifo
    } else if message.lite_topic.is_some() {
        MessageType::Lite
    } else if message.priority.is_some() {
        MessageType::Priority
    } else {
        MessageType::Normal
    }
}

/// Returns the keys of a message that are not empty, separated by spaces.
pub fn joined_keys<'a>(message: &MessageView<'a>) -> Cow<'a, str> {
    if let [key] = message.keys[..] {
        return key.into();
    }
    let keys = message.keys.iter().copied().filter(|key| !key.is_empty());
    keys.collect::<Vec<_>>().join(" ").into()
}

/// Returns the typed fields of a message that remoting clients see as properties. `keys` is the result of
/// [`joined_keys`].
pub fn system_properties<'a>(
    message: &MessageView<'a>,
    keys: &'a str,
) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    let fields = [
        ("UNIQ_KEY", Some(message.message_id)),
        ("TAGS", message.tag),
        (KEYS, Some(keys).filter(|keys| !keys.is_empty())),
        (SHARDING_KEY, message.message_group),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name, value?)))
}

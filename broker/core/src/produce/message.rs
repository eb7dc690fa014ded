//! Derives a message's type and properties from its fields.

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::MessageType;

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

/// Returns the user and system properties of a message as remoting clients see them. `keys` holds
/// the message's keys, joined by spaces.
pub fn properties<'a>(
    message: &'a wire::Message,
    keys: &'a str,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let user_properties =
        message.properties.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let fields = [
        ("UNIQ_KEY", Some(message.message_id.as_str())),
        ("TAGS", message.tag.as_deref()),
        ("KEYS", Some(keys).filter(|keys| !keys.is_empty())),
        (SHARDING_KEY, message.message_group.as_deref()),
    ];
    user_properties.chain(fields.into_iter().filter_map(|(name, value)| Some((name, value?))))
}

//! Outgoing and received messages, and their conversion to and from protobuf.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use md5::{Digest as _, Md5};
use raftmq_proto::v2::{DigestType, Encoding, Message, MessageType, Resource, SystemProperties};

use super::MessageId;

/// A message to be sent.
#[derive(Clone, Debug)]
pub struct OutgoingMessage {
    /// The message ID, which stays the same across retries so that the server can deduplicate.
    pub id: MessageId,
    /// The body, from 1 byte to 4 MiB. In a compacted topic, an empty body deletes the key.
    pub body: Bytes,
    /// The tag by which consumers can filter.
    pub tag: Option<String>,
    /// The keys by which the message can be searched.
    pub keys: Vec<String>,
    /// The user properties.
    pub properties: BTreeMap<String, String>,
    /// The message group, for FIFO topics. The messages of one group are delivered in the order in
    /// which they were sent.
    pub message_group: Option<String>,
    /// The earliest delivery time by the server's clock, for DELAY topics.
    pub deliver_at: Option<SystemTime>,
    /// The priority, for PRIORITY topics.
    pub priority: Option<u32>,
    /// The lite topic, for LITE topics. Its subscribers receive its messages in order.
    pub lite_topic: Option<String>,
}

impl OutgoingMessage {
    /// Creates a message with a new ID and only a body.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self {
            id: MessageId::generate(),
            body: body.into(),
            tag: None,
            keys: Vec::new(),
            properties: BTreeMap::new(),
            message_group: None,
            deliver_at: None,
            priority: None,
            lite_topic: None,
        }
    }

    /// Returns the protobuf form of this message for a queue of `topic`.
    pub fn to_wire(&self, topic: &str, queue_id: i32) -> Message {
        let system_properties = SystemProperties {
            tag: self.tag.clone(),
            keys: self.keys.clone(),
            message_id: self.id.to_string(),
            body_encoding: Encoding::Identity.into(),
            message_type: self.message_type().into(),
            born_timestamp: Some(SystemTime::now().into()),
            delivery_timestamp: self.deliver_at.map(Into::into),
            message_group: self.message_group.clone(),
            lite_topic: self.lite_topic.clone(),
            priority: self.priority.map(|priority| i32::try_from(priority).unwrap_or(i32::MAX)),
            queue_id,
            ..SystemProperties::default()
        };
        Message {
            topic: Some(resource(topic)),
            user_properties: self.properties.clone().into_iter().collect(),
            system_properties: Some(system_properties),
            body: self.body.clone(),
        }
    }

    /// Returns the message type. Like the official clients, it reports one type even if several
    /// apply. Servers derive the type from fields such as `message_group` instead.
    fn message_type(&self) -> MessageType {
        if self.message_group.is_some() {
            MessageType::Fifo
        } else if self.deliver_at.is_some() {
            MessageType::Delay
        } else if self.priority.is_some() {
            MessageType::Priority
        } else if self.lite_topic.is_some() {
            MessageType::Lite
        } else {
            MessageType::Normal
        }
    }
}

/// A received message, with the receipt handle needed to acknowledge it.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The ID that the producer assigned. It is a string because only 5.x clients use the format of
    /// `MessageId`.
    pub message_id: String,
    /// The topic to which the message was sent.
    pub topic: String,
    /// The body as the producer sent it.
    pub body: Bytes,
    /// The tag by which consumers can filter.
    pub tag: Option<String>,
    /// The keys by which the message can be searched.
    pub keys: Vec<String>,
    /// The user properties.
    pub properties: BTreeMap<String, String>,
    /// The ID of the queue that contains the message.
    pub queue_id: i32,
    /// The zero-based offset of the message in its queue.
    pub queue_offset: i64,
    /// The delivery attempt, starting at 1.
    pub attempt: i32,
    /// The handle that identifies this delivery in an acknowledgement.
    pub receipt_handle: String,
    /// The creation time of the message, by the producer's clock.
    pub born: Option<SystemTime>,
    /// The time at which the message was stored, by the server's clock.
    pub stored: Option<SystemTime>,
    /// Whether the body does not match its MD5 digest. It is `false` if the server sent no MD5
    /// digest.
    pub is_corrupted: bool,
    /// The name of the broker that delivered the message.
    pub broker_name: String,
}

impl Delivery {
    pub(crate) fn from_wire(message: Message, broker_name: &str) -> Self {
        let system = message.system_properties.unwrap_or_default();
        let is_corrupted = is_corrupted(&system, &message.body);
        Self {
            topic: message.topic.unwrap_or_default().name,
            properties: message.user_properties.into_iter().collect(),
            born: system.born_timestamp.and_then(|time| time.try_into().ok()),
            stored: system.store_timestamp.and_then(|time| time.try_into().ok()),
            message_id: system.message_id,
            tag: system.tag,
            keys: system.keys,
            queue_id: system.queue_id,
            queue_offset: system.queue_offset.unwrap_or_default(),
            attempt: system.delivery_attempt.unwrap_or_default(),
            receipt_handle: system.receipt_handle.unwrap_or_default(),
            body: message.body,
            is_corrupted,
            broker_name: broker_name.to_owned(),
        }
    }
}

/// Returns the protobuf reference to the topic or consumer group `name`.
pub fn resource(name: &str) -> Resource {
    Resource { name: name.to_owned(), ..Resource::default() }
}

/// Returns whether `body` does not match its MD5 digest, which official servers send as upper-case
/// hex. Other digest types are not checked.
fn is_corrupted(system: &SystemProperties, body: &[u8]) -> bool {
    let md5 = system.body_digest.as_ref().filter(|digest| digest.r#type() == DigestType::Md5);
    md5.is_some_and(|digest| hex::encode_upper(Md5::digest(body)) != digest.checksum)
}

#[cfg(test)]
mod tests {
    use raftmq_proto::v2::Digest;

    use super::*;

    fn received(digest: Option<Digest>) -> Delivery {
        let mut wire = OutgoingMessage::new("hello").to_wire("demo", 3);
        if let Some(system) = &mut wire.system_properties {
            system.body_digest = digest;
        }
        Delivery::from_wire(wire, "broker-a-1")
    }

    fn md5(checksum: &str) -> Option<Digest> {
        Some(Digest { r#type: DigestType::Md5.into(), checksum: checksum.to_owned() })
    }

    #[test]
    fn message_round_trips_through_the_wire_format() {
        let mut message = OutgoingMessage::new("hello");
        message.tag = Some("tag".to_owned());
        message.keys = vec!["key".to_owned()];
        message.properties.insert("name".to_owned(), "value".to_owned());
        let delivery = Delivery::from_wire(message.to_wire("demo", 3), "broker-a-1");
        assert_eq!(delivery.message_id, message.id.to_string());
        assert_eq!(delivery.topic, "demo");
        assert_eq!(delivery.body, message.body);
        assert_eq!(delivery.tag, message.tag);
        assert_eq!(delivery.keys, message.keys);
        assert_eq!(delivery.properties, message.properties);
        assert_eq!(delivery.queue_id, 3);
        assert!(delivery.born.is_some());
    }

    #[test]
    fn message_type_is_derived_from_the_properties() {
        let kind = |message: OutgoingMessage| {
            message.to_wire("demo", 0).system_properties.unwrap().message_type()
        };
        let plain = || OutgoingMessage::new("x");
        let at = Some(SystemTime::now());
        assert_eq!(kind(plain()), MessageType::Normal);
        let fifo = OutgoingMessage { message_group: Some("g".to_owned()), ..plain() };
        assert_eq!(kind(fifo), MessageType::Fifo);
        assert_eq!(kind(OutgoingMessage { deliver_at: at, ..plain() }), MessageType::Delay);
        assert_eq!(kind(OutgoingMessage { priority: Some(0), ..plain() }), MessageType::Priority);
        let lite = OutgoingMessage { lite_topic: Some("l".to_owned()), ..plain() };
        assert_eq!(kind(lite), MessageType::Lite);
    }

    #[test]
    fn digest_mismatch_marks_the_body_as_corrupt() {
        assert!(!received(md5("5D41402ABC4B2A76B9719D911017C592")).is_corrupted);
        assert!(received(md5("00000000000000000000000000000000")).is_corrupted);
        assert!(!received(None).is_corrupted);
    }
}

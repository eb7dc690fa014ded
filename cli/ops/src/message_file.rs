//! The JSON Lines format in which commands save messages (`docs/guides/standby.md#saved-messages`).

use std::collections::BTreeMap;
use std::io;

use raftmq_core::request::compression::decompressed_body;
use raftmq_proto::raftmq::{Message, PropertyType};
use serde::Serialize;

/// One line of the file. A field without a value is omitted.
#[derive(Debug, Serialize)]
pub struct SavedMessage {
    topic: String,
    message_id: String,
    message_type: String,
    #[serde(flatten)]
    body: Body,
    #[serde(skip_serializing_if = "Option::is_none")]
    tag: Option<String>,
    keys: Vec<String>,
    properties: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    property_types: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lite_topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    born_ms: Option<u64>,
    born_host: String,
    stored_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_context: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    flag: Option<i32>,
    /// The other sections of a JMS message, in the encoding of AMQP.
    #[serde(skip_serializing_if = "String::is_empty")]
    envelope_hex: String,
}

/// The uncompressed body: text if it is valid UTF-8, and otherwise hexadecimal.
#[derive(Debug, Serialize)]
enum Body {
    #[serde(rename = "body")]
    Text(String),
    #[serde(rename = "body_hex")]
    Hex(String),
}

impl SavedMessage {
    /// Describes a message that was stored at the Unix time `stored_ms`.
    ///
    /// # Errors
    /// Fails if its body cannot be decompressed.
    pub fn new(message: Message, stored_ms: u64) -> io::Result<Self> {
        let body = String::from_utf8(decompressed_body(&message.view())?.into_owned());
        let message_type = short_name(message.message_type().as_str_name(), "MESSAGE_TYPE_");
        let extension = message.extension.unwrap_or_default();
        let type_name = |number| {
            short_name(
                PropertyType::try_from(number).unwrap_or_default().as_str_name(),
                "PROPERTY_TYPE_",
            )
        };
        let types = extension.property_types.into_iter();
        Ok(Self {
            topic: message.topic,
            message_id: message.message_id,
            message_type,
            body: body.map_or_else(|error| Body::Hex(hex::encode(error.as_bytes())), Body::Text),
            tag: message.tag,
            keys: message.keys,
            properties: message.properties.into_iter().collect(),
            property_types: types.map(|(name, number)| (name, type_name(number))).collect(),
            message_group: message.message_group,
            lite_topic: message.lite_topic,
            priority: message.priority,
            deliver_at_ms: match message.deliver_after_ms {
                0 => message.deliver_at_ms,
                delay_ms => Some(stored_ms.saturating_add(delay_ms)),
            },
            expires_at_ms: Some(extension.expires_at_ms).filter(|time| *time != 0),
            born_ms: message.born_ms,
            born_host: message.born_host,
            stored_ms,
            trace_context: message.trace_context,
            flag: Some(message.flag).filter(|flag| *flag != 0),
            envelope_hex: hex::encode(extension.envelope),
        })
    }
}

fn short_name(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase()
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::{MessageExtension, MessageType};
    use serde_json::json;

    use super::*;

    #[test]
    fn line_has_a_binary_body_an_absolute_delay_and_property_types() {
        let property_types = [("n".to_owned(), PropertyType::Int.into())].into();
        let message = Message {
            topic: "t".into(),
            message_id: "id".into(),
            message_type: MessageType::Delay.into(),
            body: vec![0xff, 0].into(),
            properties: [("n".to_owned(), "7".to_owned())].into(),
            deliver_after_ms: 50,
            extension: Some(MessageExtension { property_types, ..Default::default() }.into()),
            ..Default::default()
        };
        let expected = json!({
            "topic": "t", "message_id": "id", "message_type": "delay", "body_hex": "ff00", "keys": [],
            "properties": {"n": "7"}, "property_types": {"n": "int"}, "deliver_at_ms": 1050,
            "born_host": "", "stored_ms": 1000,
        });
        assert_eq!(json!(SavedMessage::new(message, 1000).unwrap()), expected);
    }
}

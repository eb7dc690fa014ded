//! The JSON Lines format in which commands save messages (`docs/guides/operate.md#export-and-import`).

pub mod export;
pub mod import;

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmq_client::AdminError;
use raftmq_core::request::compression::decompressed_body;
use raftmq_proto::raftmq::{Message, MessageExtension, PropertyType};
use serde::{Deserialize, Serialize};
use tonic::Code;

/// The time for which a request is repeated.
const PATIENCE: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const PROPERTY_TYPE_PREFIX: &str = "PROPERTY_TYPE_";

/// One line of the file. A field without a value is omitted.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a JSON object with the fields of a message")]
pub struct SavedMessage {
    topic: String,
    message_id: String,
    message_type: String,
    /// The uncompressed body if it is valid UTF-8. Otherwise `body_hex` has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_hex: Option<String>,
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
    #[serde(skip_serializing_if = "String::is_empty")]
    broker_group: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue_id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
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
                PROPERTY_TYPE_PREFIX,
            )
        };
        let types = extension.property_types.into_iter();
        Ok(Self {
            topic: message.topic,
            message_id: message.message_id,
            message_type,
            body_hex: body.as_ref().err().map(|error| hex::encode(error.as_bytes())),
            body: body.ok(),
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
            ..Self::default()
        })
    }

    /// Returns the message to send. The broker derives its type, and gives it a new position and store time.
    fn into_message(self) -> Result<Message, String> {
        let decode = |field: &str, text: &str| {
            hex::decode(text)
                .map(Bytes::from)
                .map_err(|error| format!("{field} is invalid: {error}"))
        };
        let body = match (self.body, self.body_hex) {
            (Some(text), None) => text.into(),
            (None, Some(text)) => decode("body_hex", &text)?,
            _ => return Err("a message needs either body or body_hex".to_owned()),
        };
        let mut property_types = self.property_types;
        property_types.retain(|name, _| self.properties.contains_key(name));
        let types = property_types.into_iter().map(|(name, kind)| {
            let known = PropertyType::from_str_name(
                &(PROPERTY_TYPE_PREFIX.to_owned() + &kind.to_uppercase()),
            );
            let known =
                known.ok_or_else(|| format!("the type {kind:?} of property {name} is unknown"))?;
            Ok((name, known.into()))
        });
        let extension = MessageExtension {
            expires_at_ms: self.expires_at_ms.unwrap_or(0),
            property_types: types.collect::<Result<_, String>>()?,
            envelope: decode("envelope_hex", &self.envelope_hex)?,
            origin_hash: 0,
        };
        Ok(Message {
            topic: self.topic,
            message_id: self.message_id,
            body,
            tag: self.tag,
            keys: self.keys,
            properties: self.properties.into_iter().collect(),
            message_group: self.message_group,
            lite_topic: self.lite_topic,
            priority: self.priority,
            deliver_at_ms: self.deliver_at_ms,
            born_ms: self.born_ms,
            born_host: self.born_host,
            trace_context: self.trace_context,
            flag: self.flag.unwrap_or(0),
            extension: (extension != MessageExtension::default()).then(|| extension.into()),
            ..Message::default()
        })
    }
}

/// Repeats a request that is safe to repeat through an election or a rate limit.
async fn persist<T, F>(call: impl Fn() -> F) -> Result<T, AdminError>
where
    F: Future<Output = Result<T, AdminError>>,
{
    let deadline = Instant::now() + PATIENCE;
    loop {
        match call().await {
            Err(
                AdminError::Unavailable(_)
                | AdminError::Unknown { .. }
                | AdminError::Rejected { code: Code::ResourceExhausted, .. },
            ) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

fn short_name(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase()
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::MessageType;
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

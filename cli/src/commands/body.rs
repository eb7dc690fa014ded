//! Formats the producer-supplied content of a message for text and JSON output.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftmq_client::Delivery;
use raftmq_proto::raftmq::PeekMessagesResponse;
use raftmq_proto::v2::Message;
use serde::Serialize;

/// Formats each message of `peeked` with `text`, which also gets the message's broker group. That
/// is empty if the request covered only one.
pub fn peeked_text(peeked: &PeekMessagesResponse, text: fn(&str, &Message) -> String) -> String {
    let broker_groups =
        peeked.broker_groups.iter().map(String::as_str).chain(std::iter::repeat(""));
    broker_groups.zip(&peeked.messages).map(|(name, message)| text(name, message)).collect()
}

/// The body of a message, with its tag, keys and properties.
#[derive(Serialize)]
pub struct ContentView {
    #[serde(flatten)]
    pub body: BodyView,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    keys: Vec<String>,
    properties: BTreeMap<String, String>,
}

impl ContentView {
    pub fn new(
        body: &Bytes,
        tag: Option<String>,
        keys: Vec<String>,
        properties: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        let properties = properties.into_iter().collect();
        Self { body: BodyView::new(body), tag, keys, properties }
    }

    pub fn from_delivery(delivery: &Delivery) -> Self {
        let Delivery { body, tag, keys, properties, .. } = delivery;
        Self::new(body, tag.clone(), keys.clone(), properties.clone())
    }

    pub fn labels(&self) -> Vec<String> {
        let tag = self.tag.iter().map(|tag| format!("tag {tag}"));
        let keys = self.keys.iter().map(|key| format!("key {key}"));
        let properties = self.properties.iter().map(|(key, value)| format!("{key}={value}"));
        tag.chain(keys).chain(properties).collect()
    }
}

/// A message body: text if it is valid UTF-8, otherwise hexadecimal.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BodyView {
    Body(String),
    BodyHex(String),
}

impl BodyView {
    pub fn new(body: &Bytes) -> Self {
        match std::str::from_utf8(body) {
            Ok(text) => BodyView::Body(text.to_owned()),
            Err(_) => BodyView::BodyHex(body.iter().map(|byte| format!("{byte:02x}")).collect()),
        }
    }

    /// Returns the start of the body for text output.
    pub fn excerpt(&self) -> String {
        const CHARACTERS_MAX: usize = 400;
        let text = match self {
            BodyView::Body(text) => text,
            BodyView::BodyHex(digits) => &format!("(binary) {digits}"),
        };
        let shown: String = text.chars().take(CHARACTERS_MAX).collect();
        match text.chars().count() {
            all if all > CHARACTERS_MAX => format!("{shown}… ({all} characters)"),
            _ => shown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_serialize_as_text_or_hex() {
        let json = |body: &'static [u8]| {
            serde_json::to_string(&BodyView::new(&Bytes::from_static(body))).unwrap()
        };
        assert_eq!(json(b"hello"), r#"{"body":"hello"}"#);
        assert_eq!(json(b"\xff\x00"), r#"{"body_hex":"ff00"}"#);
    }

    #[test]
    fn excerpts_are_truncated() {
        assert!(BodyView::Body("x".repeat(1000)).excerpt().ends_with("… (1000 characters)"));
    }
}

//! Formats the producer-supplied content of a message for text and JSON output.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftmq_client::Delivery;
use raftmq_proto::raftmq::{MessageAttributes, PeekMessagesResponse, PropertyType};
use raftmq_proto::v2::Message;
use serde::Serialize;

use crate::output;

/// Formats each message of `peeked` with `text`, which also gets the message's broker group. That
/// is empty if the request covered only one.
pub fn peeked_text(peeked: &PeekMessagesResponse, text: fn(&str, &Message) -> String) -> String {
    let broker_groups =
        peeked.broker_groups.iter().map(String::as_str).chain(std::iter::repeat(""));
    let mut shown = String::new();
    for (index, (name, message)) in broker_groups.zip(&peeked.messages).enumerate() {
        shown += &text(name, message);
        shown += &attributes_text(peeked.attributes.get(index));
    }
    shown
}

/// Returns a line each for the property types and the expiry time of a message, if it has them.
pub fn attributes_text(attributes: Option<&MessageAttributes>) -> String {
    let Some(attributes) = attributes else { return String::new() };
    let mut text = String::new();
    let types = attributes.property_types.iter();
    let mut types: Vec<_> =
        types.map(|(name, kind)| format!("{name} ({})", type_name(*kind))).collect();
    types.sort();
    if !types.is_empty() {
        text += &output::lines([format!("  typed properties: {}", types.join(", "))]);
    }
    if attributes.expires_at_ms > 0 {
        text += &format!("  expires {}\n", output::time_ms(attributes.expires_at_ms));
    }
    text
}

fn type_name(number: i32) -> String {
    let name = PropertyType::try_from(number).map_or("unknown", |kind| kind.as_str_name());
    name.trim_start_matches("PROPERTY_TYPE_").to_lowercase()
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
    fn property_types_and_expiry_are_shown_only_if_present() {
        assert_eq!(attributes_text(Some(&MessageAttributes::default())), "");
        let property_types = [("size".to_owned(), i32::from(PropertyType::Int))].into();
        let attributes = MessageAttributes { expires_at_ms: 1_609_459_200_000, property_types };
        let expected = "  typed properties: size (int)\n  expires 2021-01-01T00:00:00Z\n";
        assert_eq!(attributes_text(Some(&attributes)), expected);
    }

    #[test]
    fn excerpts_are_truncated() {
        assert!(BodyView::Body("x".repeat(1000)).excerpt().ends_with("… (1000 characters)"));
    }
}

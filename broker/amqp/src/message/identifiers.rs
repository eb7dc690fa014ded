//! Converts between the four types of AMQP message ID and the strings that Qpid JMS shows for them.
//! Applications put these strings into selectors.

use raftmq_filter::jms::ID_PREFIX;

use super::value::Value;

const UUID: &str = "ID:AMQP_UUID:";
const ULONG: &str = "ID:AMQP_ULONG:";
const BINARY: &str = "ID:AMQP_BINARY:";
/// The prefix of a string that would otherwise look like another type.
const STRING: &str = "ID:AMQP_STRING:";
/// The prefix of a message ID that does not start with `ID:`.
const NO_PREFIX: &str = "ID:AMQP_NO_PREFIX:";

/// Returns the `JMSMessageID` for a `message-id` field.
pub(super) fn message_id(id: Value<'_>) -> Option<String> {
    match id {
        Value::String(text) if !text.starts_with(ID_PREFIX) => Some([NO_PREFIX, text].concat()),
        _ => correlation_id(id),
    }
}

/// Returns the `JMSCorrelationID` for a `correlation-id` field.
pub(super) fn correlation_id(id: Value<'_>) -> Option<String> {
    Some(match id {
        Value::String(text) if split(text).is_some() => [STRING, text].concat(),
        Value::String(text) => text.to_owned(),
        Value::Ulong(number) => format!("{ULONG}{number}"),
        Value::Uuid(bytes) => format!("{UUID}{}", uuid_text(bytes)),
        Value::Binary(bytes) => format!("{BINARY}{}", hex::encode_upper(bytes)),
        _ => return None,
    })
}

/// Reverses [`message_id`] and [`correlation_id`]. A binary ID borrows from `buffer`.
pub(super) fn to_value<'a>(text: &'a str, buffer: &'a mut Vec<u8>) -> Value<'a> {
    typed_value(text, buffer).unwrap_or(Value::String(text))
}

fn typed_value<'a>(text: &'a str, buffer: &'a mut Vec<u8>) -> Option<Value<'a>> {
    Some(match split(text)? {
        (ULONG, digits) => Value::Ulong(digits.parse().ok()?),
        (UUID, digits) => Value::Uuid(hex::decode(digits.replace('-', "")).ok()?.try_into().ok()?),
        (BINARY, digits) => {
            *buffer = hex::decode(digits).ok()?;
            Value::Binary(buffer)
        }
        (_, rest) => Value::String(rest),
    })
}

/// Splits an ID after the prefix that names its type.
fn split(text: &str) -> Option<(&'static str, &str)> {
    let prefixes = [UUID, ULONG, BINARY, STRING, NO_PREFIX];
    prefixes.into_iter().find_map(|prefix| Some((prefix, text.strip_prefix(prefix)?)))
}

/// Formats a UUID as in RFC 9562.
pub(super) fn uuid_text(bytes: [u8; 16]) -> String {
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|range| hex::encode(&bytes[range])).join("-")
}

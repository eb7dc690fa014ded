//! The string encoding of message properties: a sequence of `name`, `\x01`, `value`, `\x02`.

use std::collections::BTreeMap;

const NAME_END: char = '\u{1}';
const VALUE_END: char = '\u{2}';
/// The ASCII character SUB, which replaces a separator within a name or value.
const SUBSTITUTE: &str = "\u{1a}";
/// The buffer capacity in bytes that is enough for the properties of a typical message.
const TYPICAL_BYTES: usize = 256;

/// Parses encoded properties (`MessageDecoder.string2messageProperties` in RocketMQ). Like the
/// clients, it skips entries that have no name separator.
pub fn parse(text: &str) -> BTreeMap<String, String> {
    pairs(text).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Iterates over the names and values that [`parse`] would collect, including repeated names.
pub fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split(VALUE_END).filter_map(|property| property.split_once(NAME_END))
}

/// Encodes properties (`MessageDecoder.messageProperties2String` in RocketMQ). The format has no
/// escape sequences, so a separator within a name or value becomes U+001A. This keeps the size that
/// the broker checked when the message was sent.
pub fn encode<'a>(properties: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::with_capacity(TYPICAL_BYTES);
    for (name, value) in properties {
        push_without_separators(&mut text, name);
        text.push(NAME_END);
        push_without_separators(&mut text, value);
        text.push(VALUE_END);
    }
    text
}

fn push_without_separators(text: &mut String, part: &str) {
    // The search for the minimum has no early exit, so the compiler can vectorize it.
    if part.bytes().fold(u8::MAX, u8::min) > VALUE_END as u8 {
        text.push_str(part);
    } else {
        text.push_str(&part.replace([NAME_END, VALUE_END], SUBSTITUTE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_cannot_inject_a_property() {
        let text = encode([("a\u{2}TAGS", "b\u{2}DELAY\u{1}3")]);
        assert_eq!(text, "a\u{1a}TAGS\u{1}b\u{1a}DELAY\u{1a}3\u{2}");
    }

    #[test]
    fn properties_round_trip() {
        let properties = parse("a\u{1}1\u{2}b\u{1}\u{2}c");
        assert_eq!(properties, BTreeMap::from([("a".into(), "1".into()), ("b".into(), "".into())]));
        let text = encode(properties.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        assert_eq!(text, "a\u{1}1\u{2}b\u{1}\u{2}");
    }
}

//! The string encoding of message properties: a sequence of `name`, `\x01`, `value`, `\x02`.

use std::collections::BTreeMap;

const NAME_END: char = '\u{1}';
const VALUE_END: char = '\u{2}';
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
/// escaping, so names and values must not contain either separator.
pub fn encode<'a>(properties: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::with_capacity(TYPICAL_BYTES);
    for (name, value) in properties {
        text.push_str(name);
        text.push(NAME_END);
        text.push_str(value);
        text.push(VALUE_END);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_round_trip() {
        let properties = parse("a\u{1}1\u{2}b\u{1}\u{2}c");
        assert_eq!(properties, BTreeMap::from([("a".into(), "1".into()), ("b".into(), "".into())]));
        let text = encode(properties.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        assert_eq!(text, "a\u{1}1\u{2}b\u{1}\u{2}");
    }
}

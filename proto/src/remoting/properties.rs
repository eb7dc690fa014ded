//! The string encoding of message properties: a sequence of `name`, `\x01`, `value`, `\x02`.

use std::collections::BTreeMap;

const NAME_END: char = '\u{1}';
const VALUE_END: char = '\u{2}';

/// Parses encoded properties (`MessageDecoder.string2messageProperties` in RocketMQ). Like the
/// clients, it skips entries that have no name separator.
pub fn parse(text: &str) -> BTreeMap<String, String> {
    let properties = text.split(VALUE_END).filter_map(|property| property.split_once(NAME_END));
    properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Encodes properties (`MessageDecoder.messageProperties2String` in RocketMQ). The format has no
/// escaping, so names and values must not contain either separator.
pub fn encode<'a>(properties: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::new();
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

//! The properties of a message as one text: name, `\x01`, value, `\x02`, again and again.

use std::collections::BTreeMap;

const NAME_END: char = '\u{1}';
const VALUE_END: char = '\u{2}';

/// Properties in a text; what has no name or no value is left out, as clients do.
pub fn parse(text: &str) -> BTreeMap<String, String> {
    let properties = text.split(VALUE_END).filter_map(|property| property.split_once(NAME_END));
    properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The text of properties, of which none holds one of the two separators.
pub fn to_text<'a>(properties: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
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
    fn a_text_comes_back() {
        let properties = parse("a\u{1}1\u{2}b\u{1}\u{2}c");
        assert_eq!(properties, BTreeMap::from([("a".into(), "1".into()), ("b".into(), "".into())]));
        let text = to_text(properties.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        assert_eq!(text, "a\u{1}1\u{2}b\u{1}\u{2}");
    }
}

//! The `extFields` map of a remoting header (`RemotingCommand` in RocketMQ).

use std::collections::BTreeMap;
use std::fmt;
use std::fmt::{Display, Write};

/// The initial buffer capacity in bytes, which is enough for a typical send request.
const INITIAL_BYTES: usize = 256;
const INITIAL_FIELD_COUNT: usize = 16;

/// The string-to-string map of a remoting header (`RemotingCommand.extFields` in RocketMQ).
///
/// All names and values share one buffer. A send request has a dozen fields, and allocating a map
/// of strings for them was more expensive than storing the message.
#[derive(Clone, Default)]
pub struct Fields {
    text: String,
    /// The byte offsets of each field in `text`: name start, value start and value end.
    bounds: Vec<[usize; 3]>,
}

impl Fields {
    /// Returns the value of a field, or `None` if the field is absent.
    pub fn get(&self, name: &str) -> Option<&str> {
        let [_, value, end] = self.bounds[self.position(name)?];
        Some(&self.text[value..end])
    }

    /// Sets a field, replacing any previous value.
    pub fn set(&mut self, name: &str, value: impl Display) {
        if let Some(earlier) = self.position(name) {
            self.bounds.remove(earlier);
        }
        if self.bounds.is_empty() {
            self.text.reserve(INITIAL_BYTES);
            self.bounds.reserve(INITIAL_FIELD_COUNT);
        }
        let begin = self.text.len();
        self.text.push_str(name);
        // Writing to a `String` cannot fail.
        let _ = write!(self.text, "{value}");
        self.bounds.push([begin, begin + name.len(), self.text.len()]);
    }

    /// Returns the total size of all names and values in bytes, including replaced values.
    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Returns all fields, sorted by name.
    pub fn sorted(&self) -> BTreeMap<&str, &str> {
        self.iter().collect()
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.bounds.iter().position(|&[begin, value, _]| {
            // Comparing with `==` would call `memcmp`, which is slower for very short names.
            value - begin == name.len()
                && self.text.as_bytes()[begin..value].iter().eq(name.as_bytes())
        })
    }

    /// Iterates over the fields in insertion order.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let texts =
            |&[name, value, end]: &[usize; 3]| (&self.text[name..value], &self.text[value..end]);
        self.bounds.iter().map(texts)
    }
}

impl PartialEq for Fields {
    fn eq(&self, other: &Self) -> bool {
        self.sorted() == other.sorted()
    }
}

impl fmt::Debug for Fields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sorted().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If a request repeats a field, the ACL signature check (which covers all fields, sorted by
    /// name) and the request handler must see the same value.
    #[test]
    fn last_value_of_a_duplicate_field_wins() {
        let mut fields = Fields::default();
        [("b", "first"), ("ab", "é"), ("b", "second")]
            .iter()
            .for_each(|(name, value)| fields.set(name, value));
        assert_eq!((fields.get("b"), fields.get("a")), (Some("second"), None));
        assert_eq!(Vec::from_iter(fields.sorted()), [("ab", "é"), ("b", "second")]);
    }
}

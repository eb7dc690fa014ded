//! The `extFields` map of a remoting header (`RemotingCommand` in RocketMQ).

use std::collections::BTreeMap;
use std::fmt;
use std::fmt::{Display, Write};
use std::ops::Range;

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
    bounds: Vec<Bounds>,
}

/// The location of a field in [`Fields::text`], as byte offsets. A header has at most 16 MiB.
#[derive(Clone, Copy)]
struct Bounds {
    /// The [`fingerprint`] of the name.
    fingerprint: u32,
    name: u32,
    value: u32,
    end: u32,
}

impl Bounds {
    fn name(self) -> Range<usize> {
        self.name as usize..self.value as usize
    }

    fn value(self) -> Range<usize> {
        self.value as usize..self.end as usize
    }
}

/// Summarizes a name by its length and its first and last byte, so that a lookup skips most other
/// fields with one comparison.
#[inline]
fn fingerprint(name: &str) -> u32 {
    let bytes = name.as_bytes();
    let [first, last] = [bytes.first(), bytes.last()].map(|byte| byte.copied().unwrap_or(0));
    u32::from_le_bytes([first, last, bytes.len() as u8, 0])
}

impl Fields {
    /// Returns the value of a field, or `None` if the field is absent.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&str> {
        Some(&self.text[self.bounds[self.position(name)?].value()])
    }

    /// Sets a field, replacing any previous value.
    pub fn set(&mut self, name: &str, value: impl Display) {
        // Writing to a `String` cannot fail.
        let _ = self.set_with(name, |text| write!(text, "{value}"));
    }

    /// Sets a field to the text that `append` appends to its argument.
    pub(super) fn set_with<T>(&mut self, name: &str, append: impl FnOnce(&mut String) -> T) -> T {
        if let Some(earlier) = self.position(name) {
            self.bounds.remove(earlier);
        }
        if self.bounds.is_empty() {
            self.text.reserve(INITIAL_BYTES);
            self.bounds.reserve(INITIAL_FIELD_COUNT);
        }
        let begin = self.text.len() as u32;
        self.text.push_str(name);
        let outcome = append(&mut self.text);
        let value = begin + name.len() as u32;
        let end = self.text.len() as u32;
        self.bounds.push(Bounds { fingerprint: fingerprint(name), name: begin, value, end });
        outcome
    }

    /// Returns the total size of all names and values in bytes, including replaced values.
    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Frees the spare capacity.
    pub fn shrink_to_fit(&mut self) {
        self.text.shrink_to_fit();
        self.bounds.shrink_to_fit();
    }

    /// Returns all fields, sorted by name.
    pub fn sorted(&self) -> BTreeMap<&str, &str> {
        self.iter().collect()
    }

    #[inline]
    fn position(&self, name: &str) -> Option<usize> {
        let fingerprint = fingerprint(name);
        self.bounds.iter().position(|field| {
            field.fingerprint == fingerprint
                && self.text.as_bytes()[field.name()] == *name.as_bytes()
        })
    }

    /// Iterates over the fields in insertion order.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        self.bounds.iter().map(|field| (&self.text[field.name()], &self.text[field.value()]))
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

    #[test]
    fn names_with_the_same_fingerprint_are_distinct() {
        let mut fields = Fields::default();
        fields.set("axb", 1);
        fields.set("ayb", 2);
        assert_eq!(
            ["axb", "ayb", "azb"].map(|name| fields.get(name)),
            [Some("1"), Some("2"), None]
        );
    }
}

//! The named texts of a header.

use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Display;
use std::fmt::Write;

/// Bytes and number of fields that a send usually stays below.
const USUAL_BYTES: usize = 256;
const USUAL_COUNT: usize = 16;

/// Names and values.
///
/// They share one buffer: a send has a dozen, and a map of strings cost more than storing its message.
#[derive(Clone, Default)]
pub struct Fields {
    text: String,
    /// For each field: where in `text` its name begins, where its value begins, and where that ends.
    bounds: Vec<[usize; 3]>,
}

impl Fields {
    /// The value of a field.
    pub fn get(&self, name: &str) -> Option<&str> {
        let [_, value, end] = self.bounds[self.position(name)?];
        Some(&self.text[value..end])
    }

    /// Adds a field, or replaces it.
    pub fn set(&mut self, name: &str, value: impl Display) {
        if let Some(earlier) = self.position(name) {
            self.bounds.remove(earlier);
        }
        if self.bounds.is_empty() {
            self.text.reserve(USUAL_BYTES);
            self.bounds.reserve(USUAL_COUNT);
        }
        let begin = self.text.len();
        self.text.push_str(name);
        // Writing to a text does not fail.
        let _ = write!(self.text, "{value}");
        self.bounds.push([begin, begin + name.len(), self.text.len()]);
    }

    /// Bytes of all names and values.
    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    /// All fields by name.
    pub fn sorted(&self) -> BTreeMap<&str, &str> {
        self.iter().collect()
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.bounds.iter().position(|&[begin, value, _]| {
            // Not `==`, which calls the C library for names of one letter.
            value - begin == name.len()
                && self.text.as_bytes()[begin..value].iter().eq(name.as_bytes())
        })
    }

    /// All fields in the order in which they were set.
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

    /// Otherwise a signature could cover one value while the broker uses the other.
    #[test]
    fn the_later_of_two_values_counts_everywhere() {
        let mut fields = Fields::default();
        [("b", "first"), ("ab", "é"), ("b", "second")]
            .iter()
            .for_each(|(name, value)| fields.set(name, value));
        assert_eq!((fields.get("b"), fields.get("a")), (Some("second"), None));
        assert_eq!(Vec::from_iter(fields.sorted()), [("ab", "é"), ("b", "second")]);
    }
}

//! The list of intended differences in `differences.toml`.

use anyhow::Context;
use serde::Deserialize;

/// The contents of `differences.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IntendedDifferences {
    difference: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// The explanation for users, in Markdown.
    text: String,
    /// The patterns of the observed differences that the entry explains.
    #[serde(default)]
    covers: Vec<String>,
}

impl IntendedDifferences {
    pub fn load() -> anyhow::Result<Self> {
        let text = crate::read(&crate::data_directory().join("differences.toml"))?;
        toml::from_str(&text).context("failed to parse differences.toml")
    }

    /// Returns the observed differences that no pattern matches.
    pub fn unlisted<'a>(&self, observed: &'a [String]) -> Vec<&'a str> {
        let is_listed = |line: &str| self.patterns().any(|pattern| matches(pattern, line));
        observed.iter().map(String::as_str).filter(|line| !is_listed(line)).collect()
    }

    /// Returns the patterns that match no observed difference.
    pub fn obsolete(&self, observed: &[String]) -> Vec<&str> {
        let occurs = |pattern: &str| observed.iter().any(|line| matches(pattern, line));
        self.patterns().filter(|pattern| !occurs(pattern)).collect()
    }

    /// Renders the explanations as a Markdown list.
    pub fn markdown(&self) -> String {
        let item = |entry: &Entry| format!("- {}\n", entry.text.trim().replace('\n', "\n  "));
        self.difference.iter().map(item).collect()
    }

    fn patterns(&self) -> impl Iterator<Item = &str> {
        self.difference.iter().flat_map(|entry| &entry.covers).map(String::as_str)
    }
}

/// Returns whether `pattern` matches all of `text`. A `*` matches any characters.
pub fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == text };
    text.strip_prefix(prefix).is_some_and(|rest| {
        (0..=rest.len()).filter_map(|start| rest.get(start..)).any(|rest| matches(pattern, rest))
    })
}

#[test]
fn unlisted_and_obsolete_differences_are_reported() {
    let list = "[[difference]]\ntext = 'x'\ncovers = ['* | code | 0 -> 1', 'b | *']";
    let list: IntendedDifferences = toml::from_str(list).unwrap();
    let observed = ["a | code | 0 -> 1", "a | code | 0 -> 17"].map(str::to_owned);
    assert_eq!(list.unlisted(&observed), ["a | code | 0 -> 17"]);
    assert_eq!(list.obsolete(&observed), ["b | *"]);
}

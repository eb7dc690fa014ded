//! RocketMQ's SQL92 subset for filtering messages by their properties.
//!
//! A condition is compiled once with [`Expression::parse`] and then evaluated on many messages. The
//! lexer produces tokens, the parser builds and type-checks a syntax tree, and the evaluator
//! applies it to a [`Properties`] source. `docs/concepts/filters.md` specifies the grammar and the
//! evaluation rules.
//!
//! Invariants:
//!
//! - No input makes parsing or evaluation panic or overflow the stack. Nesting is limited to
//!   `DEPTH_MAX` levels.
//! - A syntax tree has at most a few nodes per input character.
//! - Expressions with equal source text are equal.

mod ast;
mod evaluate;
mod filter_cache;
mod lexer;
mod parser;
mod properties;

#[cfg(test)]
mod naive_test;
#[cfg(test)]
mod rules_test;

use std::sync::Arc;

use self::ast::Node;
use self::evaluate::is_true;
pub use self::properties::{MessageProperties, Properties};
use crate::SHORT_BYTES_MAX;

/// The maximum nesting depth of parentheses, signs and operators.
const DEPTH_MAX: usize = 128;

/// The characters that separate tokens.
const WHITESPACE: [char; 5] = [' ', '\t', '\n', '\r', '\x0c'];

/// A compiled SQL92 condition.
#[derive(Debug)]
pub struct Expression {
    /// The source text without surrounding whitespace.
    source: Box<str>,
    /// The syntax tree, or `None` if the source is longer than `SHORT_BYTES_MAX`. To bound their
    /// memory, such trees are kept only in a process-wide LRU cache and parsed again on a miss.
    root: Option<Arc<Node>>,
}

/// A syntax or type error in a SQL92 condition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("filter expression, column {column}: expected {expected}")]
pub struct SyntaxError {
    /// The 1-based position of the error, in characters.
    pub column: usize,
    /// A description of the input that would have been valid at that position.
    pub expected: String,
}

impl Expression {
    /// Compiles a condition.
    ///
    /// # Errors
    /// Returns a [`SyntaxError`] for the leftmost position at which `text` violates the grammar.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        let source = text.trim_matches(WHITESPACE);
        let parse = || parser::parse(text).map(Arc::new);
        let root = if source.len() <= SHORT_BYTES_MAX {
            parse().map(Some)
        } else {
            filter_cache::get_or_parse(source, parse).map(|_| None)
        };
        let root = root.map_err(|error| SyntaxError {
            column: text.get(..error.offset).map_or(0, |before| before.chars().count()) + 1,
            expected: error.expected,
        })?;
        Ok(Self { source: source.into(), root })
    }

    /// Returns the trimmed source text, which compiles to an equal expression.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns whether the condition evaluates to true for these properties. SQL's third truth
    /// value, `UNKNOWN`, does not match.
    pub fn matches(&self, properties: &impl Properties) -> bool {
        if let Some(root) = &self.root {
            return is_true(root, properties);
        }
        // The source was parsed before, so parsing it again cannot fail.
        let root =
            filter_cache::get_or_parse(&self.source, || parser::parse(&self.source).map(Arc::new));
        root.is_ok_and(|root| is_true(&root, properties))
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Eq for Expression {}

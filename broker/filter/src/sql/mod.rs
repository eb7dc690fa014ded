//! RocketMQ's SQL92 subset and JMS selectors, which filter messages by their properties.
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
//! - Expressions with the same dialect and source text are equal.

mod ast;
mod evaluate;
mod filter_cache;
mod lexer;
mod parser;
mod properties;
mod selector;

#[cfg(test)]
mod naive_test;
#[cfg(test)]
mod rules_test;

use std::sync::Arc;

use raftmq_proto::raftmq::FilterType;

use self::ast::Node;
use self::evaluate::is_true;
use self::lexer::ParseError;
pub use self::properties::{MessageProperties, Properties};
use self::selector::Selector;
pub use self::selector::excluding_origin;
use crate::SHORT_BYTES_MAX;

/// The maximum nesting depth of parentheses, signs and operators.
const DEPTH_MAX: usize = 128;

/// The characters that separate tokens.
pub(crate) const WHITESPACE: [char; 5] = [' ', '\t', '\n', '\r', '\x0c'];

/// The language of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Dialect {
    Sql92,
    Selector,
}

impl Dialect {
    fn parse(self, text: &str) -> Result<Arc<Tree>, Box<ParseError>> {
        Ok(Arc::new(match self {
            Self::Sql92 => Tree::Sql92(parser::parse(text)?),
            Self::Selector => Tree::Selector(Selector::parse(text)?),
        }))
    }
}

/// The input that determines a syntax tree.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Source {
    dialect: Dialect,
    /// The text without surrounding whitespace.
    text: Box<str>,
}

/// The syntax tree of a condition in either dialect.
#[derive(Debug)]
enum Tree {
    Sql92(Node),
    Selector(Selector),
}

impl Tree {
    fn matches(&self, properties: &impl Properties) -> bool {
        match self {
            Self::Sql92(root) => is_true(root, properties),
            Self::Selector(selector) => {
                properties.message().is_some_and(|message| selector.matches(message))
            }
        }
    }
}

/// A compiled SQL92 condition or selector.
#[derive(Debug)]
pub struct Expression {
    source: Source,
    /// The syntax tree, or `None` if the source is longer than `SHORT_BYTES_MAX`. To bound their
    /// memory, such trees are kept only in a process-wide LRU cache and parsed again on a miss.
    root: Option<Arc<Tree>>,
}

/// A syntax or type error in a SQL92 condition or selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("filter expression, column {column}: expected {expected}")]
pub struct SyntaxError {
    /// The 1-based position of the error, in characters.
    pub column: usize,
    /// A description of the input that would have been valid at that position.
    pub expected: String,
}

impl Expression {
    /// Compiles a SQL92 condition.
    ///
    /// # Errors
    /// Returns a [`SyntaxError`] for the leftmost position at which `text` violates the grammar.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        Self::compile(Dialect::Sql92, text)
    }

    /// Compiles a selector.
    ///
    /// # Errors
    /// Returns a [`SyntaxError`] if `text` violates the grammar, a type rule or a limit.
    pub fn parse_selector(text: &str) -> Result<Self, SyntaxError> {
        Self::compile(Dialect::Selector, text)
    }

    fn compile(dialect: Dialect, text: &str) -> Result<Self, SyntaxError> {
        let source = Source { dialect, text: text.trim_matches(WHITESPACE).into() };
        let parse = || dialect.parse(text);
        let root = if source.text.len() <= SHORT_BYTES_MAX {
            parse().map(Some)
        } else {
            filter_cache::get_or_parse(&source, parse).map(|_| None)
        };
        let root = root.map_err(|error| SyntaxError {
            column: text.get(..error.offset).map_or(0, |before| before.chars().count()) + 1,
            expected: error.expected,
        })?;
        Ok(Self { source, root })
    }

    /// Returns the trimmed source text, which compiles to an equal expression.
    pub fn source(&self) -> &str {
        &self.source.text
    }

    /// Returns the filter type of the expression's dialect.
    pub fn filter_type(&self) -> FilterType {
        match self.source.dialect {
            Dialect::Sql92 => FilterType::Sql,
            Dialect::Selector => FilterType::Selector,
        }
    }

    /// See [`crate::Filter::correlation_id`].
    pub fn correlation_id(&self) -> Option<&str> {
        match self.root.as_deref()? {
            Tree::Selector(selector) => selector.correlation_id(),
            Tree::Sql92(_) => None,
        }
    }

    /// Returns whether the condition evaluates to true for these properties. SQL's third truth
    /// value, `UNKNOWN`, does not match.
    pub fn matches(&self, properties: &impl Properties) -> bool {
        if let Some(root) = &self.root {
            return root.matches(properties);
        }
        // The source was parsed before, so parsing it again cannot fail.
        let root =
            filter_cache::get_or_parse(&self.source, || self.source.dialect.parse(self.source()));
        root.is_ok_and(|root| root.matches(properties))
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Eq for Expression {}

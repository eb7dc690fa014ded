//! The abstract syntax tree of a SQL92 condition.
//!
//! AND and OR take any number of operands, so a long list of alternatives does not deepen the tree.

use std::collections::BTreeSet;

/// A node of the syntax tree.
#[derive(Debug)]
pub(super) enum Node {
    /// A reference to a message property by name.
    Property(Box<str>),
    Literal(Literal),
    /// A conjunction of at least two operands.
    And(Vec<Node>),
    /// A disjunction of at least two operands.
    Or(Vec<Node>),
    Not(Box<Node>),
    IsNull {
        value: Box<Node>,
        negated: bool,
    },
    Compare {
        comparison: Comparison,
        left: Box<Node>,
        right: Box<Node>,
    },
    Between {
        value: Box<Node>,
        low: Box<Node>,
        high: Box<Node>,
        negated: bool,
    },
    In {
        property: Box<str>,
        values: BTreeSet<Box<str>>,
        negated: bool,
    },
    Search {
        search: SubstringOp,
        value: Box<Node>,
        text: Box<str>,
        negated: bool,
    },
}

/// A literal value in the condition.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Literal {
    Null,
    Boolean(bool),
    Integer(i64),
    Float(f64),
    Text(Box<str>),
}

/// A binary comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// A substring operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubstringOp {
    Contains,
    StartsWith,
    EndsWith,
}

/// The static type of an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueType {
    Null,
    Number,
    Text,
    /// TRUE, FALSE or a predicate.
    Boolean,
    /// A message property, whose string value is coerced to the type that it is compared with.
    Property,
}

impl Node {
    pub(super) fn value_type(&self) -> ValueType {
        match self {
            Self::Property(_) => ValueType::Property,
            Self::Literal(Literal::Null) => ValueType::Null,
            Self::Literal(Literal::Integer(_) | Literal::Float(_)) => ValueType::Number,
            Self::Literal(Literal::Text(_)) => ValueType::Text,
            _ => ValueType::Boolean,
        }
    }
}

impl ValueType {
    /// Returns the name of the type for error messages.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Null => "NULL",
            Self::Number => "a number",
            Self::Text => "a string",
            Self::Boolean => "a condition",
            Self::Property => "a property",
        }
    }
}

//! The evaluator for SQL92 conditions.
//!
//! It uses three-valued logic: true, false and unknown ([`Value::Null`]). Operands are evaluated
//! from left to right with short-circuiting. A property is a string that is coerced to the type of
//! the other operand, according to the table in `docs/concepts/filters.md`.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::Properties;
use super::ast::{Comparison, Literal, Node, SubstringOp};

/// The value of a subexpression.
#[derive(Clone, Debug, PartialEq)]
enum Value<'a> {
    /// NULL, which is also the truth value "unknown".
    Null,
    Boolean(bool),
    Integer(i64),
    Float(f64),
    Text(Cow<'a, str>),
}

/// The error for applying `<`, `<=`, `>` or `>=` to two strings that are not both numbers. It
/// aborts the evaluation, so the message does not match.
#[derive(Debug)]
struct NotComparable;

/// Returns whether the condition evaluates to true.
pub(super) fn is_true(condition: &Node, properties: &impl Properties) -> bool {
    matches!(evaluate_truth(condition, properties), Ok(Some(true)))
}

/// Compares two literals. Returns `None` unless both are numbers.
pub(super) fn order_numbers(left: &Literal, right: &Literal) -> Option<Ordering> {
    number_order(&left.into(), &right.into())
}

/// Evaluates a node as a truth value, where `None` is unknown.
fn evaluate_truth(
    node: &Node,
    properties: &impl Properties,
) -> Result<Option<bool>, NotComparable> {
    Ok(match evaluate_value(node, properties)? {
        Value::Null => None,
        Value::Boolean(truth) => Some(truth),
        Value::Text(text) => Some(parse_bool(&text)),
        // The parser rejects a number that is used as a condition.
        Value::Integer(_) | Value::Float(_) => Some(false),
    })
}

fn evaluate_value<'a>(
    node: &'a Node,
    properties: &'a impl Properties,
) -> Result<Value<'a>, NotComparable> {
    let truth = match node {
        Node::Property(name) => {
            return Ok(properties.property(name).map_or(Value::Null, Value::Text));
        }
        Node::Literal(literal) => return Ok(literal.into()),
        Node::And(operands) => evaluate_junction(false, operands, properties)?,
        Node::Or(operands) => evaluate_junction(true, operands, properties)?,
        Node::Not(operand) => evaluate_truth(operand, properties)?.map(|truth| !truth),
        Node::IsNull { value: operand, negated } => {
            Some((evaluate_value(operand, properties)? == Value::Null) != *negated)
        }
        Node::Compare { comparison, left, right } => {
            let left = evaluate_value(left, properties)?;
            compare(*comparison, &left, &evaluate_value(right, properties)?)?
        }
        Node::Between { value: operand, low, high, negated } => {
            let operand = evaluate_value(operand, properties)?;
            let (below, above) = if *negated {
                (Comparison::Less, Comparison::Greater)
            } else {
                (Comparison::GreaterOrEqual, Comparison::LessOrEqual)
            };
            let low = compare(below, &operand, &evaluate_value(low, properties)?)?;
            // BETWEEN is the AND of both comparisons, so a false one decides the result. NOT
            // BETWEEN is their OR, so a true one decides it.
            if low == Some(*negated) {
                low
            } else {
                let high = compare(above, &operand, &evaluate_value(high, properties)?)?;
                if high == Some(*negated) { high } else { low.and(high) }
            }
        }
        Node::In { property, values, negated } => {
            properties.property(property).map(|text| values.contains(&*text) != *negated)
        }
        Node::Search { search, value: operand, text: needle, negated } => {
            match evaluate_value(operand, properties)? {
                Value::Text(text) => Some(search.matches(&text, needle) != *negated),
                _ => None,
            }
        }
    };
    Ok(truth.map_or(Value::Null, Value::Boolean))
}

/// Evaluates AND (`decisive` is false) or OR (`decisive` is true). Returns `decisive` at the first
/// operand with that value. Otherwise the result is unknown if any operand is unknown.
fn evaluate_junction(
    decisive: bool,
    operands: &[Node],
    properties: &impl Properties,
) -> Result<Option<bool>, NotComparable> {
    let mut outcome = Some(!decisive);
    for operand in operands {
        match evaluate_truth(operand, properties)? {
            Some(truth) if truth == decisive => return Ok(Some(decisive)),
            Some(_) => {}
            None => outcome = None,
        }
    }
    Ok(outcome)
}

/// Compares two values. The result is unknown if either is NULL, and false for every operator if a
/// string cannot be coerced to the other operand's type.
fn compare(
    comparison: Comparison,
    left: &Value<'_>,
    right: &Value<'_>,
) -> Result<Option<bool>, NotComparable> {
    let order = match (left, right) {
        (Value::Null, _) | (_, Value::Null) => return Ok(None),
        (Value::Text(left), Value::Text(right)) if comparison.is_ordering() => {
            let (Some(left), Some(right)) = (parse_float(left), parse_float(right)) else {
                return Err(NotComparable);
            };
            left.partial_cmp(&right)
        }
        (Value::Text(left), Value::Text(right)) => Some(left.cmp(right)),
        (Value::Text(left), Value::Boolean(right)) => Some(parse_bool(left).cmp(right)),
        (Value::Boolean(left), Value::Text(right)) => Some(left.cmp(&parse_bool(right))),
        (Value::Boolean(left), Value::Boolean(right)) => Some(left.cmp(right)),
        (Value::Text(left), Value::Integer(right)) => {
            parse_integer(left).map(|left| left.cmp(right))
        }
        (Value::Integer(left), Value::Text(right)) => {
            parse_integer(right).map(|right| left.cmp(&right))
        }
        (Value::Text(left), Value::Float(right)) => {
            parse_float(left).and_then(|left| left.partial_cmp(right))
        }
        (Value::Float(left), Value::Text(right)) => {
            parse_float(right).and_then(|right| left.partial_cmp(&right))
        }
        // Both are numbers, because the parser rejects comparing a number with a boolean.
        _ => number_order(left, right),
    };
    Ok(Some(order.is_some_and(|order| comparison.holds(order))))
}

fn number_order(left: &Value<'_>, right: &Value<'_>) -> Option<Ordering> {
    match (left, right) {
        (Value::Integer(left), Value::Integer(right)) => Some(left.cmp(right)),
        (Value::Integer(left), Value::Float(right)) => (*left as f64).partial_cmp(right),
        (Value::Float(left), Value::Integer(right)) => left.partial_cmp(&(*right as f64)),
        (Value::Float(left), Value::Float(right)) => left.partial_cmp(right),
        _ => None,
    }
}

/// Coerces a string to a boolean. Anything but a case-insensitive "true" is false.
pub(super) fn parse_bool(text: &str) -> bool {
    text.eq_ignore_ascii_case("true")
}

/// Coerces a string to a 64-bit integer.
fn parse_integer(text: &str) -> Option<i64> {
    text.parse().ok()
}

/// Coerces a decimal string to a float. Rejects "inf" and "nan".
pub(super) fn parse_float(text: &str) -> Option<f64> {
    let decimal = |byte: u8| byte.is_ascii_digit() || b"+-.eE".contains(&byte);
    if text.bytes().all(decimal) { text.parse().ok() } else { None }
}

impl Comparison {
    pub(super) fn is_ordering(self) -> bool {
        !matches!(self, Self::Equal | Self::NotEqual)
    }

    pub(super) fn holds(self, order: Ordering) -> bool {
        match self {
            Self::Equal => order.is_eq(),
            Self::NotEqual => order.is_ne(),
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
            Self::Greater => order.is_gt(),
            Self::GreaterOrEqual => order.is_ge(),
        }
    }
}

impl SubstringOp {
    fn matches(self, text: &str, needle: &str) -> bool {
        match self {
            Self::Contains => text.contains(needle),
            Self::StartsWith => text.starts_with(needle),
            Self::EndsWith => text.ends_with(needle),
        }
    }
}

impl<'a> From<&'a Literal> for Value<'a> {
    fn from(literal: &'a Literal) -> Self {
        match literal {
            Literal::Null => Self::Null,
            Literal::Boolean(value) => Self::Boolean(*value),
            Literal::Integer(value) => Self::Integer(*value),
            Literal::Float(value) => Self::Float(*value),
            Literal::Text(text) => Self::Text(Cow::Borrowed(text)),
        }
    }
}

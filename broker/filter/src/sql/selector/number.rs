//! The numbers of selectors, with Java's binary numeric promotion.

use std::cmp::Ordering;

/// A number. All integer types are widened to 64 bits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Number {
    Long(i64),
    Float(f32),
    Double(f64),
}

/// A binary arithmetic operator.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

impl Number {
    /// Compares two numbers. Returns `None` if one is NaN.
    pub(super) fn order(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Long(left), Self::Long(right)) => Some(left.cmp(&right)),
            _ => self.promoted(other).partial_cmp(&other.promoted(self)),
        }
    }

    /// Returns the value that the number has in a floating-point operation with `other`.
    fn promoted(self, other: Self) -> f64 {
        match (self, other) {
            (Self::Long(value), Self::Float(_)) => f64::from(value as f32),
            (Self::Long(value), _) => value as f64,
            (Self::Float(value), _) => f64::from(value),
            (Self::Double(value), _) => value,
        }
    }
}

impl Operator {
    /// Applies the operator. Returns `None` for an integer division by zero.
    pub(super) fn apply(self, left: Number, right: Number) -> Option<Number> {
        let approximate = || self.on_floats(left.promoted(right), right.promoted(left));
        Some(match (left, right) {
            (Number::Long(left), Number::Long(right)) => {
                Number::Long(self.on_integers(left, right)?)
            }
            (Number::Double(_), _) | (_, Number::Double(_)) => Number::Double(approximate()),
            _ => Number::Float(approximate() as f32),
        })
    }

    fn on_integers(self, left: i64, right: i64) -> Option<i64> {
        match self {
            Self::Add => Some(left.wrapping_add(right)),
            Self::Subtract => Some(left.wrapping_sub(right)),
            Self::Multiply => Some(left.wrapping_mul(right)),
            Self::Divide => (right != 0).then(|| left.wrapping_div(right)),
        }
    }

    fn on_floats(self, left: f64, right: f64) -> f64 {
        match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
        }
    }
}

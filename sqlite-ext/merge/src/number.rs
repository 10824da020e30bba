//! Adds and subtracts SQLite's numbers without an intermediate overflow.

use std::ops::{Add, Sub};

use maniac_base::Value;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Number {
    Integer(i128),
    Real(f64),
}

impl Number {
    pub(crate) const ZERO: Number = Number::Integer(0);

    /// Returns `None` for NULL, a text or a blob.
    pub(crate) fn of(value: &Value<'_>) -> Option<Number> {
        match value {
            Value::Integer(value) => Some(Number::Integer((*value).into())),
            Value::Real(value) => Some(Number::Real(*value)),
            _ => None,
        }
    }

    /// Like [`Number::of`], but NULL counts as 0.
    pub(crate) fn or_zero(value: &Value<'_>) -> Option<Number> {
        if value.is_null() {
            Some(Number::ZERO)
        } else {
            Number::of(value)
        }
    }

    /// Returns `None` if the number is out of range.
    pub(crate) fn value(self) -> Option<Value<'static>> {
        match self {
            Number::Integer(value) => value.try_into().ok().map(Value::Integer),
            Number::Real(value) => value.is_finite().then_some(Value::Real(value)),
        }
    }

    pub(crate) fn real(self) -> f64 {
        match self {
            Number::Integer(value) => value as f64,
            Number::Real(value) => value,
        }
    }
}

impl Add for Number {
    type Output = Number;

    fn add(self, other: Number) -> Number {
        match (self, other) {
            (Number::Integer(one), Number::Integer(other)) => Number::Integer(one + other),
            _ => Number::Real(self.real() + other.real()),
        }
    }
}

impl Sub for Number {
    type Output = Number;

    fn sub(self, other: Number) -> Number {
        match (self, other) {
            (Number::Integer(one), Number::Integer(other)) => Number::Integer(one - other),
            _ => Number::Real(self.real() - other.real()),
        }
    }
}

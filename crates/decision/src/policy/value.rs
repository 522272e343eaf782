//! The values that expressions operate on.
//!
//! Values of different types are neither equal nor unequal: the comparison fails, and the call is
//! denied. An agent therefore cannot bypass a rule about the number `100` by sending the string
//! `"100"`.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::params::canonical_number;
use crate::params::json::Value;
use crate::policy::decimal::{self, Decimal};

crate::stored! {
    /// A constant in a policy rule.
    pub enum Scalar {
        /// A string.
        0 Text(String),
        /// A number. Rules compare numbers by value, so 1 equals 1.0.
        1 Number(Decimal),
        /// A Boolean.
        2 Bool(bool),
        /// The JSON value `null`.
        3 Null,
    }
}

/// A value during evaluation. Methods return `None` if they do not apply to the value's type.
#[derive(Debug, Clone)]
pub(super) enum Operand<'a> {
    Null,
    Bool(bool),
    /// A constant or computed number, in JSON notation.
    Number(Cow<'a, str>),
    /// A number from the call's arguments, as it was written.
    ArgumentNumber(&'a str),
    Text(Cow<'a, str>),
    /// A list from the call's arguments.
    Array(&'a [Value<'a>]),
    /// A list that an expression constructed.
    List(Vec<Operand<'a>>),
    /// An object from the call's arguments, sorted by key.
    Object(&'a [(Cow<'a, str>, Value<'a>)]),
    Tags(&'a BTreeMap<String, String>),
}

impl<'a> From<&'a Scalar> for Operand<'a> {
    fn from(scalar: &'a Scalar) -> Self {
        match scalar {
            Scalar::Text(text) => Self::Text(text.into()),
            Scalar::Number(number) => Self::Number(number.as_str().into()),
            Scalar::Bool(boolean) => Self::Bool(*boolean),
            Scalar::Null => Self::Null,
        }
    }
}

impl<'a> Operand<'a> {
    pub fn from_json(value: &'a Value<'a>) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(boolean) => Self::Bool(*boolean),
            Value::Number(literal) => Self::ArgumentNumber(literal),
            Value::String(text) => Self::Text(text.as_ref().into()),
            Value::Array(items) => Self::Array(items),
            Value::Object(fields) => Self::Object(fields),
        }
    }

    /// Returns the number as the tool will interpret it.
    ///
    /// An argument with a fraction or an exponent is rounded to a double first. Otherwise,
    /// `99.99999999999999999` would be below a limit of 100 here, but equal to 100 in the tool.
    pub fn number(&self) -> Option<Cow<'_, str>> {
        match self {
            Self::Number(number) => Some(number.as_ref().into()),
            Self::ArgumentNumber(literal) => canonical_number(literal),
            _ => None,
        }
    }

    /// Compares two scalars of the same type for equality. Any value can be compared with null.
    pub fn equals(&self, other: &Self) -> Option<bool> {
        match other {
            Self::Null => Some(matches!(self, Self::Null)),
            _ => self.order(other).map(Ordering::is_eq),
        }
    }

    /// Orders two strings, two Booleans or two numbers.
    pub fn order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Text(left), Self::Text(right)) => Some(left.cmp(right)),
            (Self::Bool(left), Self::Bool(right)) => Some(left.cmp(right)),
            _ => Some(decimal::order(&self.number()?, &other.number()?)),
        }
    }

    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the number of items in a list.
    pub fn length(&self) -> Option<usize> {
        match self {
            Self::Array(items) => Some(items.len()),
            Self::List(items) => Some(items.len()),
            _ => None,
        }
    }

    /// Returns the number of Unicode scalar values in a string, or the number of items in a list.
    pub fn size(&self) -> Option<usize> {
        self.length().or_else(|| Some(self.text()?.chars().count()))
    }

    pub fn item(&self, index: usize) -> Option<Self> {
        match self {
            Self::Array(items) => items.get(index).map(Self::from_json),
            Self::List(items) => items.get(index).cloned(),
            _ => None,
        }
    }

    /// Looks up a key.
    ///
    /// Returns `Some(None)` if the key is absent or this value is null. Returns `None` if this
    /// value is a list or another scalar, for which the lookup is a type error.
    pub fn field(&self, key: &str) -> Option<Option<Self>> {
        match self {
            Self::Object(fields) => match fields.binary_search_by(|(name, _)| name.as_ref().cmp(key)) {
                Ok(index) => Some(Some(Self::from_json(&fields.get(index)?.1))),
                Err(_) => Some(None),
            },
            Self::Tags(tags) => Some(tags.get(key).map(|tag| Self::Text(tag.into()))),
            Self::Null => Some(None),
            _ => None,
        }
    }

    /// Returns the fuel needed to create, copy or compare this value. The amounts are rough
    /// relative costs. A small integer is cheap, but any other number needs exact decimal
    /// arithmetic.
    pub fn fuel_cost(&self) -> usize {
        match self {
            Self::Number(Cow::Borrowed(number)) | Self::ArgumentNumber(number)
                if number.parse::<i64>().is_ok() =>
            {
                1
            }
            Self::Number(number) => 48 + number.len(),
            Self::ArgumentNumber(number) => 48 + number.len(),
            Self::Text(text) => 1 + text.len() / 16,
            Self::List(items) => 4 + items.iter().map(Self::fuel_cost).sum::<usize>(),
            _ => 1,
        }
    }
}

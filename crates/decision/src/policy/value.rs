//! The values that predicates and expressions compare, and how. Values of different types are neither equal nor unequal:
//! `"100"` does not slip past a rule about 100.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::params::canonical_number;
use crate::params::json::Value;
use crate::policy::decimal::{self, Decimal};

crate::stored! {
    /// Holds what a value is compared with. Numbers are equal as numbers: 1 is 1.0.
    pub enum Scalar {
        0 Text(String),
        1 Number(Decimal),
        2 Bool(bool),
        3 Null,
    }
}

/// A value that a rule looks at. Whatever cannot be said of one is `None`.
#[derive(Debug, Clone)]
pub(super) enum Operand<'a> {
    Null,
    Bool(bool),
    /// As JSON writes it.
    Number(Cow<'a, str>),
    /// A number among the arguments, as it was written.
    Written(&'a str),
    Text(Cow<'a, str>),
    /// A list among the arguments.
    Array(&'a [Value<'a>]),
    /// One that an expression made.
    List(Vec<Operand<'a>>),
    /// Sorted by key.
    Object(&'a [(Cow<'a, str>, Value<'a>)]),
    Tags(&'a BTreeMap<String, String>),
}

impl<'a> From<&'a Scalar> for Operand<'a> {
    fn from(scalar: &'a Scalar) -> Self {
        match scalar {
            Scalar::Text(text) => Self::Text(text.into()),
            Scalar::Number(number) => Self::Number(number.as_str().into()),
            Scalar::Bool(truth) => Self::Bool(*truth),
            Scalar::Null => Self::Null,
        }
    }
}

impl<'a> Operand<'a> {
    pub fn of(value: &'a Value<'a>) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(truth) => Self::Bool(*truth),
            Value::Number(written) => Self::Written(written),
            Value::String(text) => Self::Text(text.as_ref().into()),
            Value::Array(items) => Self::Array(items),
            Value::Object(fields) => Self::Object(fields),
        }
    }

    /// An argument as the tool will read it: a fraction or exponent as its double, so that digits too fine for a double do
    /// not slip a value past a limit.
    pub fn number(&self) -> Option<Cow<'_, str>> {
        match self {
            Self::Number(number) => Some(number.as_ref().into()),
            Self::Written(written) => canonical_number(written),
            _ => None,
        }
    }

    /// Compares plain values of one type; whether a value is null can be said of every value.
    pub fn equals(&self, other: &Self) -> Option<bool> {
        match other {
            Self::Null => Some(matches!(self, Self::Null)),
            _ => self.order(other).map(Ordering::is_eq),
        }
    }

    pub fn order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Text(one), Self::Text(other)) => Some(one.cmp(other)),
            (Self::Bool(one), Self::Bool(other)) => Some(one.cmp(other)),
            _ => Some(decimal::order(&self.number()?, &other.number()?)),
        }
    }

    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The items of a list.
    pub fn length(&self) -> Option<usize> {
        match self {
            Self::Array(items) => Some(items.len()),
            Self::List(items) => Some(items.len()),
            _ => None,
        }
    }

    /// The characters of a text (Unicode scalar values), or the items of a list.
    pub fn size(&self) -> Option<usize> {
        self.length().or_else(|| Some(self.text()?.chars().count()))
    }

    pub fn item(&self, place: usize) -> Option<Self> {
        match self {
            Self::Array(items) => items.get(place).map(Self::of),
            Self::List(items) => items.get(place).cloned(),
            _ => None,
        }
    }

    /// What a key leads to, if it is there. Nothing is in a null; what is in a list or a plain value nobody can say.
    pub fn field(&self, key: &str) -> Option<Option<Self>> {
        match self {
            Self::Object(fields) => match fields.binary_search_by(|(name, _)| name.as_ref().cmp(key)) {
                Ok(place) => Some(Some(Self::of(&fields.get(place)?.1))),
                Err(_) => Some(None),
            },
            Self::Tags(tags) => Some(tags.get(key).map(|tag| Self::Text(tag.into()))),
            Self::Null => Some(None),
            _ => None,
        }
    }

    /// The same of keys, one inside the other.
    pub fn find(self, keys: &[String]) -> Option<Option<Self>> {
        keys.iter()
            .try_fold(Some(self), |at, key| at.map_or(Some(None), |at| at.field(key)))
    }

    /// What it takes to make, copy or compare it.
    pub fn steps(&self) -> usize {
        match self {
            Self::Number(Cow::Borrowed(number)) | Self::Written(number) if number.parse::<i64>().is_ok() => 1,
            Self::Number(number) => 48 + number.len(),
            Self::Written(number) => 48 + number.len(),
            Self::Text(text) => 1 + text.len() / 16,
            Self::List(items) => 4 + items.iter().map(Self::steps).sum::<usize>(),
            _ => 1,
        }
    }
}

//! One question about a call's arguments: hit, missed, or not to be judged.

use std::cmp::Ordering;

use crate::params::json::Value;
use crate::policy::decimal::Decimal;
use crate::policy::value::{Operand, Scalar};
use crate::value::pattern::Pattern;

/// A path has at most this many keys.
pub const PATH_MAX: usize = 8;
/// A list of choices has at most this many.
pub const CHOICES_MAX: usize = 64;
/// A key, a text or a pattern of a rule has at most this many bytes.
pub const TEXT_MAX: usize = 256;

crate::stored! {
    /// Asks about one value among the arguments.
    pub struct Predicate {
        /// Keys from the arguments' object inwards; through objects only.
        0 path: Vec<String>,
        1 test: Test,
    }

    /// Says what must hold of the value; all but the first two need one.
    pub enum Test {
        /// The key is there, even if its value is null.
        0 Exists,
        1 Absent,
        2 Equals(Scalar),
        3 NotEquals(Scalar),
        4 OneOf(Vec<Scalar>),
        5 NoneOf(Vec<Scalar>),
        6 LessThan(Decimal),
        7 AtMost(Decimal),
        8 GreaterThan(Decimal),
        9 AtLeast(Decimal),
        /// The whole text fits.
        10 Matches(Pattern),
        11 NotMatches(Pattern),
        /// A text has more characters (Unicode scalar values), or a list more items.
        12 LongerThan(u32),
    }
}

impl Predicate {
    /// None where it has no answer: the value is missing, or of another type.
    pub(crate) fn holds(&self, params: &Value<'_>) -> Option<bool> {
        let found = Operand::of(params).find(&self.path)?;
        let value = found.as_ref();
        let order = |limit: &Decimal| value?.order(&Operand::Number(limit.as_str().into()));
        match &self.test {
            Test::Exists => Some(value.is_some()),
            Test::Absent => Some(value.is_none()),
            Test::Equals(scalar) => value?.equals(&scalar.into()),
            Test::NotEquals(scalar) => value?.equals(&scalar.into()).map(|equal| !equal),
            Test::OneOf(choices) => is_one_of(choices, value?),
            Test::NoneOf(choices) => is_one_of(choices, value?).map(|one| !one),
            Test::LessThan(limit) => order(limit).map(Ordering::is_lt),
            Test::AtMost(limit) => order(limit).map(Ordering::is_le),
            Test::GreaterThan(limit) => order(limit).map(Ordering::is_gt),
            Test::AtLeast(limit) => order(limit).map(Ordering::is_ge),
            Test::Matches(pattern) => Some(pattern.matches(value?.text()?)),
            Test::NotMatches(pattern) => Some(!pattern.matches(value?.text()?)),
            Test::LongerThan(length) => Some(u32::try_from(value?.size()?).unwrap_or(u32::MAX) > *length),
        }
    }

    /// Names the part of the predicate that is out of its bounds.
    pub(crate) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(1..=PATH_MAX).contains(&self.path.len()) {
            return Err(("path", "has 1 to 8 keys"));
        }
        if self.path.iter().any(|key| key.len() > TEXT_MAX) {
            return Err(("path", "has keys of at most 256 bytes"));
        }
        match &self.test {
            Test::Equals(scalar) | Test::NotEquals(scalar) if is_too_long(scalar) => {
                Err(("test", "has a text of at most 256 bytes"))
            }
            Test::OneOf(choices) | Test::NoneOf(choices) if !(1..=CHOICES_MAX).contains(&choices.len()) => {
                Err(("test", "has 1 to 64 choices"))
            }
            Test::OneOf(choices) | Test::NoneOf(choices) if choices.iter().any(is_too_long) => {
                Err(("test", "has texts of at most 256 bytes"))
            }
            _ => Ok(()),
        }
    }
}

fn is_too_long(scalar: &Scalar) -> bool {
    matches!(scalar, Scalar::Text(text) if text.len() > TEXT_MAX)
}

/// Tells whether the value is one of the choices; unjudged where it is of none of their types.
fn is_one_of(choices: &[Scalar], value: &Operand<'_>) -> Option<bool> {
    let mut judged = None;
    for choice in choices {
        match value.equals(&choice.into()) {
            Some(true) => return Some(true),
            // That a value is not null says nothing of what it is.
            Some(false) if *choice != Scalar::Null => judged = Some(false),
            Some(false) | None => {}
        }
    }
    judged
}

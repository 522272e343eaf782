//! Predicates, which are the tests in a policy rule's `when` list.
//!
//! A predicate tests one argument. It is true or false, or it cannot be evaluated because the
//! argument is missing or has the wrong type.

use std::cmp::Ordering;

use crate::params::json::Value;
use crate::policy::decimal::Decimal;
use crate::policy::value::{Operand, Scalar};
use crate::value::wildcard_pattern::Pattern;
use crate::work_limit::Fuel;

/// The maximum number of keys in a path.
pub const PATH_MAX: usize = 8;
/// The maximum number of values in a `OneOf` or `NoneOf` test.
pub const CHOICES_MAX: usize = 64;
/// The maximum length of a key, string or pattern in a rule, in bytes.
pub const TEXT_MAX: usize = 256;

crate::stored! {
    /// A test on one argument.
    pub struct Predicate {
        /// The key path of the argument. It can descend into objects, but not into lists.
        0 path: Vec<String>,
        /// The test to apply.
        1 test: Test,
    }

    /// A test on a value. Only `Exists` and `Absent` can be evaluated if the value is missing.
    pub enum Test {
        /// The key is present, even if its value is null.
        0 Exists,
        /// The key is not present.
        1 Absent,
        /// The value equals the operand.
        2 Equals(Scalar),
        /// The value does not equal the operand.
        3 NotEquals(Scalar),
        /// The value equals one of the operands.
        4 OneOf(Vec<Scalar>),
        /// The value equals none of the operands.
        5 NoneOf(Vec<Scalar>),
        /// The number is less than the operand.
        6 LessThan(Decimal),
        /// The number is less than or equal to the operand.
        7 AtMost(Decimal),
        /// The number is greater than the operand.
        8 GreaterThan(Decimal),
        /// The number is greater than or equal to the operand.
        9 AtLeast(Decimal),
        /// The entire string matches the pattern.
        10 Matches(Pattern),
        /// The string does not match the pattern.
        11 NotMatches(Pattern),
        /// The string has more than this many Unicode scalar values, or the list has more items.
        12 LongerThan(u32),
    }
}

impl Predicate {
    /// Evaluates the predicate. Returns `None` if the value is missing or has the wrong type, or if
    /// the fuel runs out.
    pub(crate) fn evaluate(&self, params: &Value<'_>, fuel: &mut Fuel) -> Option<bool> {
        let found = Operand::from_json(params).find(&self.path)?;
        let value = found.as_ref();
        fuel.take_for_condition(match (&self.test, value) {
            (Test::Exists | Test::Absent, _) | (_, None) => self.path.len(),
            (Test::Matches(pattern) | Test::NotMatches(pattern), Some(value)) => {
                pattern.fuel_cost(value.text()?)
            }
            (Test::OneOf(choices) | Test::NoneOf(choices), Some(Operand::Text(_))) => choices.len(),
            (Test::OneOf(choices) | Test::NoneOf(choices), Some(value)) => choices.len() * value.fuel_cost(),
            (_, Some(value)) => value.fuel_cost(),
        })?;
        let order = |limit: &Decimal| value?.order(&Operand::Number(limit.as_str().into()));
        match &self.test {
            Test::Exists => Some(value.is_some()),
            Test::Absent => Some(value.is_none()),
            Test::Equals(scalar) => value?.equals(&scalar.into()),
            Test::NotEquals(scalar) => value?.equals(&scalar.into()).map(|equal| !equal),
            Test::OneOf(choices) => is_one_of(choices, value?),
            Test::NoneOf(choices) => is_one_of(choices, value?).map(|is_member| !is_member),
            Test::LessThan(limit) => order(limit).map(Ordering::is_lt),
            Test::AtMost(limit) => order(limit).map(Ordering::is_le),
            Test::GreaterThan(limit) => order(limit).map(Ordering::is_gt),
            Test::AtLeast(limit) => order(limit).map(Ordering::is_ge),
            Test::Matches(pattern) => Some(pattern.matches(value?.text()?)),
            Test::NotMatches(pattern) => Some(!pattern.matches(value?.text()?)),
            Test::LongerThan(length) => Some(u32::try_from(value?.size()?).unwrap_or(u32::MAX) > *length),
        }
    }

    /// Validates the predicate. An error contains the invalid field and the requirement that it
    /// violates.
    pub(crate) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(1..=PATH_MAX).contains(&self.path.len()) {
            return Err(("path", "must have 1 to 8 keys"));
        }
        if self.path.iter().any(|key| key.len() > TEXT_MAX) {
            return Err(("path", "must have keys of at most 256 bytes"));
        }
        let values = match &self.test {
            Test::Equals(scalar) | Test::NotEquals(scalar) => std::slice::from_ref(scalar),
            Test::OneOf(choices) | Test::NoneOf(choices) => choices.as_slice(),
            _ => return Ok(()),
        };
        if !(1..=CHOICES_MAX).contains(&values.len()) {
            return Err(("test", "must have 1 to 64 values"));
        }
        let is_too_long = |scalar: &Scalar| matches!(scalar, Scalar::Text(text) if text.len() > TEXT_MAX);
        if values.iter().any(is_too_long) {
            return Err(("test", "must not contain a string longer than 256 bytes"));
        }
        Ok(())
    }
}

/// Returns whether `value` equals one of `choices`, or `None` if none of them has its type.
fn is_one_of(choices: &[Scalar], value: &Operand<'_>) -> Option<bool> {
    let mut result = None;
    for choice in choices {
        match value.equals(&choice.into()) {
            Some(true) => return Some(true),
            // Any value can be compared with null, so a mismatch with null does not show that the
            // value has an expected type.
            Some(false) if *choice != Scalar::Null => result = Some(false),
            Some(false) | None => {}
        }
    }
    result
}

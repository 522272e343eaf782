//! Exact comparison and arithmetic for decimal numbers in policy rules.

use std::cmp::{Ordering, Reverse};
use std::fmt;

use minicbor::{Decode, Encode};

use crate::params::json::Value;

/// A decimal number in its original JSON notation, such as `100`, `0.1` or `-2.5e3`.
#[derive(Encode, Decode, Debug, Clone, PartialEq, Eq)]
#[cbor(transparent)]
pub struct Decimal(#[n(0)] String);

impl Decimal {
    /// The maximum length, in characters.
    pub const LEN_MAX: usize = 64;

    /// Parses a JSON number. Returns `None` if `text` is not a number or is too long.
    pub fn parse(text: &str) -> Option<Decimal> {
        match Value::parse(text.as_bytes(), 0) {
            Ok(Value::Number(number)) if number.len() <= Self::LEN_MAX => Some(Decimal(number.to_owned())),
            _ => None,
        }
    }

    /// Returns the number as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Compares two JSON numbers exactly.
pub(super) fn order(left: &str, right: &str) -> Ordering {
    match (left.parse::<i64>(), right.parse::<i64>()) {
        (Ok(left), Ok(right)) => left.cmp(&right),
        _ => SortKey::new(left).cmp(&SortKey::new(right)),
    }
}

/// The number `units × 10^exponent`. Arithmetic never rounds, and returns `None` on overflow.
#[derive(Clone, Copy)]
pub(super) struct Exact {
    units: i128,
    exponent: i32,
}

impl Exact {
    /// Parses a JSON number. Returns `None` if its digits or its exponent overflow.
    pub fn parse(number: &str) -> Option<Exact> {
        let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
        let exponent: i32 = exponent.parse().ok()?;
        let decimals = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        Some(Exact {
            units: mantissa.replace('.', "").parse().ok()?,
            exponent: exponent.checked_sub(i32::try_from(decimals).ok()?)?,
        })
    }

    /// Converts both numbers to the smaller exponent and applies `op`, which adds or subtracts.
    pub fn combine(self, other: Exact, op: fn(i128, i128) -> Option<i128>) -> Option<Exact> {
        let exponent = self.exponent.min(other.exponent);
        let units = |number: Exact| {
            let scale = 10_i128.checked_pow(number.exponent.abs_diff(exponent))?;
            number.units.checked_mul(scale)
        };
        Some(Exact {
            units: op(units(self)?, units(other)?)?,
            exponent,
        })
    }

    /// Multiplies by `10^decimals` and rounds up. Returns `None` if the number is negative or overflows.
    pub fn to_fixed_point(self, decimals: i32) -> Option<u128> {
        let (units, shift) = (
            u128::try_from(self.units).ok()?,
            self.exponent.checked_add(decimals)?,
        );
        let scale = 10_u128.saturating_pow(shift.unsigned_abs());
        if shift < 0 {
            Some(units.div_ceil(scale))
        } else {
            units.checked_mul(scale)
        }
    }

    pub fn times(self, other: Exact) -> Option<Exact> {
        Some(Exact {
            units: self.units.checked_mul(other.units)?,
            exponent: self.exponent.checked_add(other.exponent)?,
        })
    }
}

impl fmt::Display for Exact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.exponent {
            0 => write!(f, "{}", self.units),
            exponent => write!(f, "{}e{exponent}", self.units),
        }
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A form of a number whose derived ordering is the numerical order.
///
/// A nonzero number is normalized to `±0.d₁d₂d₃… × 10^point`, without leading or trailing zeros.
/// The variants contain `point` and the digits.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Negative(Reverse<(i64, String)>),
    Zero,
    Positive((i64, String)),
}

/// Exponents are clamped to this magnitude, which far exceeds the number of digits in any input.
const EXPONENT_MAX: i64 = i64::MAX / 4;

impl SortKey {
    fn new(number: &str) -> SortKey {
        let unsigned = number.trim_prefix('-');
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = format!("{integer}{fraction}");
        let significant = digits.trim_start_matches('0');
        let leading_zeros = digits.len().saturating_sub(significant.len());
        let significant = significant.trim_end_matches('0');
        if significant.is_empty() {
            return SortKey::Zero;
        }
        let length = |count: usize| i64::try_from(count).unwrap_or(EXPONENT_MAX);
        let point = parse_exponent(exponent)
            .saturating_add(length(integer.len()))
            .saturating_sub(length(leading_zeros));
        let magnitude = (point, significant.to_owned());
        if number.starts_with('-') {
            SortKey::Negative(Reverse(magnitude))
        } else {
            SortKey::Positive(magnitude)
        }
    }
}

/// Parses an exponent of any length and clamps it to `EXPONENT_MAX`.
fn parse_exponent(text: &str) -> i64 {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let exponent = text.parse().unwrap_or(sign * EXPONENT_MAX);
    exponent.clamp(-EXPONENT_MAX, EXPONENT_MAX)
}

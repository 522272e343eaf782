//! Amounts of money in nano-dollars, and ratios in parts per billion.
//!
//! Both are integers, so arithmetic is exact and gives the same result on every replica.

use std::fmt;
use std::str::FromStr;

use minicbor::{Decode, Encode};

const NANOS_PER_DOLLAR: u64 = 1_000_000_000;
/// The number of decimal places needed to represent one nano-dollar.
const DECIMALS_MAX: usize = 9;

/// A signed amount of money in billionths of a US dollar.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cbor(transparent)]
pub struct NanoUsd(#[n(0)] i64);

impl NanoUsd {
    /// Zero dollars.
    pub const ZERO: NanoUsd = NanoUsd(0);
    /// The largest amount, about 9.2 billion dollars.
    pub const MAX: NanoUsd = NanoUsd(i64::MAX);
    /// The most negative amount.
    pub const MIN: NanoUsd = NanoUsd(i64::MIN);

    /// Creates an amount from nano-dollars.
    pub const fn new(nanos: i64) -> Self {
        NanoUsd(nanos)
    }

    /// Returns the amount in nano-dollars.
    pub const fn nanos(self) -> i64 {
        self.0
    }

    /// Adds two amounts. Returns `None` on overflow.
    pub fn checked_add(self, other: NanoUsd) -> Option<NanoUsd> {
        self.0.checked_add(other.0).map(NanoUsd)
    }

    /// Subtracts `other`. Returns `None` on overflow.
    pub fn checked_sub(self, other: NanoUsd) -> Option<NanoUsd> {
        self.0.checked_sub(other.0).map(NanoUsd)
    }

    /// Adds two amounts, saturating on overflow.
    pub fn saturating_add(self, other: NanoUsd) -> NanoUsd {
        NanoUsd(self.0.saturating_add(other.0))
    }

    /// Subtracts `other`, saturating on overflow.
    pub fn saturating_sub(self, other: NanoUsd) -> NanoUsd {
        NanoUsd(self.0.saturating_sub(other.0))
    }

    /// Returns whether the amount is less than zero.
    pub const fn is_negative(self) -> bool {
        self.0 < 0
    }

    /// Returns whether `self / total <= ratio`, without rounding. Returns `false` if `total` is not
    /// positive.
    pub fn ratio_at_most(self, total: NanoUsd, ratio: PerBillion) -> bool {
        total.0 > 0 && self.scaled() <= total.times(ratio)
    }

    /// Returns whether `self / total < ratio`, without rounding. Returns `false` if `total` is not
    /// positive.
    pub fn ratio_below(self, total: NanoUsd, ratio: PerBillion) -> bool {
        total.0 > 0 && self.scaled() < total.times(ratio)
    }

    fn scaled(self) -> i128 {
        i128::from(self.0) * i128::from(PerBillion::ONE.0)
    }

    fn times(self, ratio: PerBillion) -> i128 {
        i128::from(self.0) * i128::from(ratio.0)
    }
}

/// Formats the exact amount in dollars with at least two decimal places, such as `5.00` or
/// `0.000000001`.
impl fmt::Display for NanoUsd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let magnitude = self.0.unsigned_abs();
        let sign = if self.0 < 0 { "-" } else { "" };
        let digits = format!("{:09}", magnitude % NANOS_PER_DOLLAR);
        let significant = digits.trim_end_matches('0');
        write!(f, "{sign}{}.{significant:0<2}", magnitude / NANOS_PER_DOLLAR)
    }
}

/// Parses an exact amount in dollars: an optional `-`, digits, and at most nine decimal places.
impl FromStr for NanoUsd {
    type Err = MoneyError;

    fn from_str(text: &str) -> Result<Self, MoneyError> {
        let negative = text.starts_with('-');
        let amount = text.trim_prefix('-');
        let (dollars, fraction) = match amount.split_once('.') {
            Some((dollars, fraction)) if !fraction.is_empty() => (dollars, fraction),
            Some(_) => return Err(MoneyError::NotDecimal),
            None => (amount, ""),
        };
        let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        if dollars.is_empty() || !is_digits(dollars) || !is_digits(fraction) {
            return Err(MoneyError::NotDecimal);
        }
        if fraction.len() > DECIMALS_MAX {
            return Err(MoneyError::TooPrecise);
        }
        let nanos: i128 = format!("{dollars}{fraction:0<9}")
            .parse()
            .map_err(|_| MoneyError::OutOfRange)?;
        let signed = if negative { -nanos } else { nanos };
        i64::try_from(signed)
            .map(NanoUsd)
            .map_err(|_| MoneyError::OutOfRange)
    }
}

/// The reason why a string is not a valid amount of money.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MoneyError {
    /// The string is not a plain decimal number.
    #[error("an amount must be a decimal number of dollars, such as 5.00")]
    NotDecimal,
    /// The amount is more precise than one nano-dollar.
    #[error("an amount must have at most nine decimal places")]
    TooPrecise,
    /// The amount does not fit in a [`NanoUsd`].
    #[error("an amount must not exceed 9223372036.854775807 dollars")]
    OutOfRange,
}

/// A ratio from 0 to 1, in parts per billion.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cbor(transparent)]
pub struct PerBillion(#[n(0)] u32);

impl PerBillion {
    /// The ratio 0.
    pub const ZERO: PerBillion = PerBillion(0);
    /// The ratio 1.
    pub const ONE: PerBillion = PerBillion(1_000_000_000);

    /// Creates a ratio from parts per billion. Returns `None` if it is greater than 1.
    pub const fn new(parts: u32) -> Option<PerBillion> {
        if parts <= Self::ONE.0 {
            Some(PerBillion(parts))
        } else {
            None
        }
    }

    /// Creates a ratio from a percentage. Returns `None` if it is greater than 100.
    pub fn from_percent(percent: u8) -> Option<PerBillion> {
        Self::new(Self::ONE.0 / 100 * u32::from(percent))
    }

    /// Returns the ratio in parts per billion.
    pub const fn parts(self) -> u32 {
        self.0
    }
}

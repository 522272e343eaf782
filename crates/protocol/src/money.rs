//! Conversion between the floating-point numbers in messages and the integers that are used
//! internally.
//!
//! The agent protocol (SP/1.0) represents amounts and ratios as doubles. Replicas must compute
//! identical results, so the rest of Haltgate uses only integers: nano-USD for amounts and parts
//! per billion for ratios (docs/internals/specification.md, section 5).

use haltgate_decision::{NanoUsd, PerBillion};

use crate::validate::{ValidationError, reject};

/// The largest accepted amount in USD. It is slightly below the range of an `i64` in nano-USD.
const DOLLARS_MAX: f64 = 9.2e9;
/// [`DOLLARS_MAX`] in nano-USD.
const NANOS_MAX: i64 = 9_200_000_000_000_000_000;
const NANOS_PER_DOLLAR: f64 = 1e9;
const PARTS_PER_WHOLE: f64 = 1e9;

/// Parses an amount that a message contains twice: as a double in USD, and as an optional integer
/// in nano-USD. Returns `None` if the double is 0 and the integer is absent.
///
/// # Errors
/// Fails if either field is invalid (see [`dollars`] and [`exact`]), or if both are set and differ.
pub fn amount(
    usd_field: &'static str,
    usd: f64,
    nanos_field: &'static str,
    nanos: Option<i64>,
) -> Result<Option<NanoUsd>, ValidationError> {
    let rounded = dollars(usd_field, usd)?;
    let exact = nanos.map(|nanos| exact(nanos_field, nanos)).transpose()?;
    match exact {
        Some(exact) if rounded != NanoUsd::ZERO && rounded != exact => reject(
            nanos_field,
            format!("differs from {usd_field}; set only one of the two fields"),
        ),
        Some(exact) => Ok(Some(exact)),
        None => Ok((rounded != NanoUsd::ZERO).then_some(rounded)),
    }
}

/// Parses an amount in nano-USD.
///
/// # Errors
/// Fails if the amount is negative or above 9.2e9 USD.
pub fn exact(field: &'static str, nanos: i64) -> Result<NanoUsd, ValidationError> {
    if !(0..=NANOS_MAX).contains(&nanos) {
        return reject(field, format!("must be 0 to {NANOS_MAX} nano-USD"));
    }
    Ok(NanoUsd::new(nanos))
}

/// Parses a balance in USD, which may be negative.
///
/// # Errors
/// Fails if [`dollars`] rejects its absolute value.
pub fn signed(field: &'static str, usd: f64) -> Result<NanoUsd, ValidationError> {
    let amount = dollars(field, usd.abs())?;
    Ok(match usd < 0.0 {
        true => NanoUsd::ZERO.saturating_sub(amount),
        false => amount,
    })
}

/// Parses an amount in USD and rounds it to the nearest nano-USD.
///
/// # Errors
/// Fails if the amount is NaN, infinite, negative or above 9.2e9 USD, or if it is nonzero and
/// rounds to 0.
pub fn dollars(field: &'static str, usd: f64) -> Result<NanoUsd, ValidationError> {
    if !(0.0..=DOLLARS_MAX).contains(&usd) {
        return reject(field, "must be between 0 and 9.2 billion USD");
    }
    // Splitting a double into its integer and fractional parts is exact. Scaling them separately
    // keeps the rounding error of large amounts as small as that of small ones.
    let fraction = to_i64((usd.fract() * NANOS_PER_DOLLAR).round());
    let nanos = to_i64(usd.trunc())
        .saturating_mul(to_i64(NANOS_PER_DOLLAR))
        .saturating_add(fraction);
    if nanos == 0 && usd != 0.0 {
        return reject(
            field,
            "is too small and would round to 0; use 0 or at least 0.000000001 USD",
        );
    }
    Ok(NanoUsd::new(nanos))
}

/// Converts an amount to USD, rounded to the nearest double.
pub fn to_dollars(amount: NanoUsd) -> f64 {
    to_f64(amount.nanos()) / NANOS_PER_DOLLAR
}

/// Parses a ratio from 0.0 to 1.0 and rounds it to parts per billion.
///
/// # Errors
/// Fails if the ratio is NaN or out of range, or if it is nonzero and rounds to 0.
pub fn ratio(field: &'static str, value: f64) -> Result<PerBillion, ValidationError> {
    if !(0.0..=1.0).contains(&value) {
        return reject(field, "must be a ratio from 0.0 to 1.0");
    }
    let parts = u32::try_from(to_i64((value * PARTS_PER_WHOLE).round())).unwrap_or(u32::MAX);
    if parts == 0 && value != 0.0 {
        return reject(field, "is too small and would round to 0; use 0 or at least 1e-9");
    }
    PerBillion::new(parts).ok_or_else(|| ValidationError::new(field, "must be a ratio from 0.0 to 1.0"))
}

/// Converts a ratio to a double from 0.0 to 1.0.
pub fn to_ratio(ratio: PerBillion) -> f64 {
    f64::from(ratio.parts()) / PARTS_PER_WHOLE
}

#[expect(
    clippy::as_conversions,
    reason = "`i64` has no `TryFrom<f64>`, and callers pass whole numbers within ±9.2e18"
)]
fn to_i64(value: f64) -> i64 {
    value as i64
}

#[expect(
    clippy::as_conversions,
    reason = "`f64` has no `From<i64>`, and rounding is acceptable because the result is only displayed"
)]
fn to_f64(value: i64) -> f64 {
    value as f64
}

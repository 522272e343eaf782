//! Conversions for floating-point numbers in JSON arguments and test vectors.
//!
//! This is the only module of the deterministic crates that uses floating point. Its results are
//! canonical strings and integers, so no float reaches the replicated state or the Raft log.

use crate::value::money::NanoUsd;

/// Python uses scientific notation if the decimal exponent is outside this range.
const POSITIONAL_EXPONENTS: std::ops::Range<i32> = -4..16;

/// Formats a non-integer JSON number as the Python reference implementation does.
///
/// Returns `None` if the number overflows a double.
pub(crate) fn canonical_float(text: &str) -> Option<String> {
    let value: f64 = text.parse().ok()?;
    if !value.is_finite() {
        return None;
    }
    // Like Python's `repr`, Rust's `{:e}` prints the shortest digits that parse to the same double.
    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    if POSITIONAL_EXPONENTS.contains(&exponent) {
        let positional = value.to_string();
        let suffix = if positional.contains('.') { "" } else { ".0" };
        return Some(positional + suffix);
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    Some(format!("{mantissa}e{sign}{:02}", exponent.unsigned_abs()))
}

/// Converts a JSON number to billionths (nano-dollars or parts per billion), rounding to the
/// nearest value and saturating on overflow. Returns `None` if `text` is not a number.
pub fn billionths(text: &str) -> Option<NanoUsd> {
    let value: f64 = text.parse().ok()?;
    let saturated = if value.is_sign_negative() {
        NanoUsd::MIN
    } else {
        NanoUsd::MAX
    };
    Some(format!("{value:.9}").parse().unwrap_or(saturated))
}

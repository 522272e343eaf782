//! The values that a budget adds up from an argument. They are integers that count millionths.

use crate::params::json::Value;
use crate::policy::decimal::{Decimal, Exact};
use crate::policy::value::Operand;

const DECIMALS: i32 = 6;
const ONE: u64 = 1_000_000;
/// One trillion, in millionths.
const MAX: i64 = 1_000_000_000_000_000_000;

/// Reads the argument at a path such as `payment.amount`, which can be a number or a string. Returns
/// `None` if it is missing or [`parse`] rejects it.
pub fn from_argument(params: &Value<'_>, path: &str) -> Option<i64> {
    let value = path
        .split('.')
        .try_fold(Operand::from_json(params), |value, key| value.field(key)?)?;
    match value.text() {
        Some(text) => parse(text),
        None => parse(&value.number()?),
    }
}

/// Converts a JSON number to millionths, rounding up so that small values cannot avoid a budget.
/// Returns `None` unless it is between 0 and one trillion.
pub fn parse(text: &str) -> Option<i64> {
    let millionths = Exact::parse(Decimal::parse(text)?.as_str())?.to_fixed_point(DECIMALS)?;
    i64::try_from(millionths)
        .ok()
        .filter(|millionths| *millionths <= MAX)
}

/// Formats millionths as a decimal number without trailing zeros.
pub fn format(millionths: i64) -> String {
    let (sign, size) = (if millionths < 0 { "-" } else { "" }, millionths.unsigned_abs());
    let text = format!("{sign}{}.{:06}", size / ONE, size % ONE);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::{Value, format, from_argument};

    #[test]
    fn arguments_are_rounded_up_or_rejected() {
        for (json, expected) in [
            ("100", Some("100")),
            ("0", Some("0")),
            ("0.1", Some("0.1")),
            ("1e2", Some("100")),
            ("\"12.50\"", Some("12.5")),
            ("1e-300", Some("0.000001")),
            ("1e12", Some("1000000000000")),
            ("1000000000001", None),
            ("1e300", None),
            ("-1e-9", None),
            ("\"1,000\"", None),
            ("true", None),
            ("null", None),
            ("[1]", None),
        ] {
            let text = format!(r#"{{"a":{{"b":{json}}}}}"#);
            let params = Value::parse(text.as_bytes(), 8).unwrap();
            assert_eq!(
                from_argument(&params, "a.b").map(format).as_deref(),
                expected,
                "{json}"
            );
            assert_eq!(from_argument(&params, "b"), None);
        }
    }
}

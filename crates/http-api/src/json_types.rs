//! JSON representations of amounts, 64-bit integers and times.
//!
//! Many JSON parsers store numbers as doubles, so amounts and 64-bit integers are written as
//! strings to avoid losing precision. Responses use `Amount` and `Uint64String`, and requests use
//! `Price` and `Count`.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use haltgate_decision::NanoUsd;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use utoipa::openapi::schema::{Object, OneOf, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// An exact amount in US dollars, as a decimal string. It can be negative.
#[derive(Debug, Clone, Copy, ToSchema)]
#[schema(value_type = String, pattern = r"^-?[0-9]+(\.[0-9]{1,9})?$", example = "0.01")]
pub struct Amount(pub NanoUsd);

impl Serialize for Amount {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// An exact, nonnegative cost in US dollars, as a decimal string.
#[derive(Debug, Clone, Copy, ToSchema)]
#[schema(value_type = String, pattern = r"^[0-9]{1,9}(\.[0-9]{1,9})?$", example = "0.01")]
pub struct Price(pub NanoUsd);

impl<'de> Deserialize<'de> for Price {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Self).map_err(de::Error::custom)
    }
}

/// An unsigned 64-bit integer, as a decimal string.
#[derive(Debug, Clone, Copy, ToSchema)]
#[schema(value_type = String, pattern = "^[0-9]{1,20}$", example = "7")]
pub struct Uint64String(pub u64);

impl Serialize for Uint64String {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// The largest integer that every JSON parser reads exactly.
pub const EXACT_MAX: u64 = (1 << 53) - 1;

/// An unsigned 64-bit integer in a request. It is accepted as a string, or as a number up to
/// `EXACT_MAX`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Count(pub u64);

impl Count {
    /// Returns the value, or `u32::MAX` if it is larger than that.
    pub fn saturating_u32(self) -> u32 {
        u32::try_from(self.0).unwrap_or(u32::MAX)
    }
}

impl PartialSchema for Count {
    fn schema() -> RefOr<Schema> {
        // The schema is stricter than the parser. Every number of 18 digits is in range, but a
        // pattern that allowed 20 digits would also match numbers above `u64::MAX`.
        let text = Object::builder()
            .schema_type(Type::String)
            .pattern(Some("^[0-9]{1,18}$"));
        let number = Object::builder()
            .schema_type(Type::Integer)
            .minimum(Some(0))
            .maximum(Some(EXACT_MAX));
        OneOf::builder().item(text).item(number).into()
    }
}

impl ToSchema for Count {}

impl<'de> Deserialize<'de> for Count {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CountVisitor;

        impl Visitor<'_> for CountVisitor {
            type Value = Count;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(
                    f,
                    "an integer from 0 to {}, written as a string if it is greater than {EXACT_MAX}",
                    u64::MAX
                )
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Count, E> {
                match number {
                    0..=EXACT_MAX => Ok(Count(number)),
                    _ => Err(E::invalid_value(de::Unexpected::Unsigned(number), &self)),
                }
            }

            // JSON does not distinguish 7.0 from 7.
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Count, E> {
                // Parsing the text rejects fractions and negative numbers.
                let integer = format!("{number}").parse().ok();
                integer
                    .filter(|integer| *integer <= EXACT_MAX)
                    .map(Count)
                    .ok_or_else(|| E::invalid_value(de::Unexpected::Float(number), &self))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Count, E> {
                parse_digits(text)
                    .map(Count)
                    .ok_or_else(|| E::invalid_value(de::Unexpected::Str(text), &self))
            }
        }

        deserializer.deserialize_any(CountVisitor)
    }
}

/// Parses a number that consists only of decimal digits. Unlike `str::parse`, it rejects a `+`
/// sign.
pub fn parse_digits(text: &str) -> Option<u64> {
    let has_only_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| has_only_digits)
}

/// Deserializes a map of strings, and rejects duplicate keys.
pub fn deserialize_unique_map<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<HashMap<String, String>, D::Error> {
    struct PairsVisitor;

    impl<'de> Visitor<'de> for PairsVisitor {
        type Value = HashMap<String, String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object of strings")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut pairs = HashMap::new();
            while let Some((name, text)) = map.next_entry::<String, String>()? {
                if pairs.contains_key(&name) {
                    return Err(de::Error::custom(format!("duplicate field `{name}`")));
                }
                pairs.insert(name, text);
            }
            Ok(pairs)
        }
    }

    deserializer.deserialize_map(PairsVisitor)
}

/// Formats nanoseconds since the Unix epoch as RFC 3339, with a precision of one second. Returns
/// `None` unless `nanos` is positive.
pub fn time(nanos: i64) -> Option<String> {
    let nanos = u64::try_from(nanos).ok().filter(|nanos| *nanos > 0)?;
    Some(humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(nanos)).to_string())
}

/// Converts an empty string to `None`.
pub fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// A response that can let a tool run. Its header says when the node last checked the kill switch.
pub type Checked<T> = ([(&'static str, u64); 1], axum::Json<T>);

/// Adds the header `haltgate-checked-after-ms` to a response.
pub fn checked<T>(after: std::time::Duration, body: T) -> Checked<T> {
    let millis = u64::try_from(after.as_millis()).unwrap_or(0);
    ([("haltgate-checked-after-ms", millis)], axum::Json(body))
}

#[cfg(test)]
mod tests {
    use super::Count;

    #[test]
    fn count_accepts_only_exactly_representable_values() {
        for (text, count) in [
            ("7", Some(7)),
            ("7.0", Some(7)),
            (r#""7""#, Some(7)),
            ("9007199254740991", Some(9_007_199_254_740_991)),
            ("9007199254740993", None),
            (r#""18446744073709551615""#, Some(u64::MAX)),
            ("7.5", None),
            ("-1", None),
            ("-0", None),
            ("1e400", None),
            (r#""+7""#, None),
            (r#""""#, None),
        ] {
            let parsed = serde_json::from_str::<Count>(text).ok();
            assert_eq!(parsed.map(|count| count.0), count, "{text}");
        }
    }
}

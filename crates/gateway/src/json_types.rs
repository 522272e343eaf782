//! Values as JSON has them: no amount is a double, and no 64-bit number is one.

use std::collections::HashMap;
use std::fmt;

use decision::NanoUsd;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use time::OffsetDateTime;
use utoipa::openapi::schema::{Object, OneOf, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// Dollars, exactly.
#[derive(Debug, Clone, Copy, ToSchema)]
#[schema(value_type = String, pattern = r"^-?[0-9]+(\.[0-9]{1,9})?$", example = "0.01")]
pub struct Amount(pub NanoUsd);

impl Serialize for Amount {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// What something costs: dollars, exactly.
#[derive(Debug, Clone, Copy, ToSchema)]
#[schema(value_type = String, pattern = r"^[0-9]{1,9}(\.[0-9]{1,9})?$", example = "0.01")]
pub struct Price(pub NanoUsd);

impl<'de> Deserialize<'de> for Price {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Self).map_err(de::Error::custom)
    }
}

/// A number of 64 bits, written as text.
#[derive(Debug, Clone, Copy, ToSchema)]
#[schema(value_type = String, pattern = "^[0-9]{1,20}$", example = "7")]
pub struct Uint64String(pub u64);

impl Serialize for Uint64String {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// Above this a number of JSON means another one to some of those who read it.
pub const EXACT_MAX: u64 = (1 << 53) - 1;

/// A number of 64 bits, taken as text; as a number while all who read JSON agree on it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Count(pub u64);

impl PartialSchema for Count {
    fn schema() -> RefOr<Schema> {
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
        struct Read;

        impl Visitor<'_> for Read {
            type Value = Count;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(
                    f,
                    "a whole number from 0 to {}, as a string where it is above {EXACT_MAX}",
                    u64::MAX
                )
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Count, E> {
                match number {
                    0..=EXACT_MAX => Ok(Count(number)),
                    _ => Err(E::invalid_value(de::Unexpected::Unsigned(number), &self)),
                }
            }

            // 7.0 is the number 7.
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Count, E> {
                let whole = format!("{number}").parse().ok();
                whole
                    .filter(|whole| *whole <= EXACT_MAX)
                    .map(Count)
                    .ok_or_else(|| E::invalid_value(de::Unexpected::Float(number), &self))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Count, E> {
                let digits = text.bytes().all(|byte| byte.is_ascii_digit());
                let number = text.parse().ok().filter(|_| digits);
                number
                    .map(Count)
                    .ok_or_else(|| E::invalid_value(de::Unexpected::Str(text), &self))
            }
        }

        deserializer.deserialize_any(Read)
    }
}

/// Names with texts, each name once.
pub fn pairs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<HashMap<String, String>, D::Error> {
    struct Read;

    impl<'de> Visitor<'de> for Read {
        type Value = HashMap<String, String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object of strings")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut given: A) -> Result<Self::Value, A::Error> {
            let mut pairs = HashMap::new();
            while let Some((name, text)) = given.next_entry::<String, String>()? {
                if pairs.contains_key(&name) {
                    return Err(de::Error::custom(format!("duplicate field `{name}`")));
                }
                pairs.insert(name, text);
            }
            Ok(pairs)
        }
    }

    deserializer.deserialize_map(Read)
}

/// Nanoseconds since the epoch as RFC 3339 to the second; none where there is no time.
pub fn time(nanos: i64) -> Option<String> {
    let at = OffsetDateTime::from_unix_timestamp(nanos.div_euclid(1_000_000_000)).ok()?;
    let (date, hour, minute, second) = (at.date(), at.hour(), at.minute(), at.second());
    (nanos > 0).then(|| format!("{date}T{hour:02}:{minute:02}:{second:02}Z"))
}

/// Text, where there is any.
pub fn some(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::Count;

    #[test]
    fn a_count_is_read_where_every_reader_means_the_same() {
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
            let read = serde_json::from_str::<Count>(text).ok();
            assert_eq!(read.map(|count| count.0), count, "{text}");
        }
    }
}

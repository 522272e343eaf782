//! Serialization of enums in guard files. A value is written as its protobuf name in lowercase,
//! without the enum's prefix. For example, `HITL_ON_DENY` becomes `on_deny`.

use serde::{Deserialize as _, Deserializer, Serializer};

use crate::proto::shackle::v1 as proto;

/// The range of numbers that is searched for an enum's values, because prost cannot list them.
const NUMBERS: std::ops::Range<i32> = 0..32;

/// Defines a module for `#[serde(with = "...")]` for each enum. An entry consists of the module
/// name, the enum, the prefix to remove, and `optional` if the enum is used in optional fields.
macro_rules! string_enum {
    ($($module:ident $enum:ident $prefix:literal $(, $optional:ident)?;)*) => {$(
        pub(crate) mod $module {
            use super::*;

            $(/// The same functions for an optional field. An absent field is skipped.
            pub(crate) mod $optional {
                use serde::{Deserializer, Serializer};

                pub(crate) fn serialize<S: Serializer>(number: &Option<i32>, serializer: S) -> Result<S::Ok, S::Error> {
                    super::serialize(&number.unwrap_or_default(), serializer)
                }

                pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<i32>, D::Error> {
                    super::deserialize(deserializer).map(Some)
                }
            })?

            fn values() -> impl Iterator<Item = (i32, String)> {
                NUMBERS.filter_map(|number| {
                    let value = proto::$enum::try_from(number).ok()?;
                    Some((number, short_name($prefix, value.as_str_name())?))
                })
            }

            pub(crate) fn serialize<S: Serializer>(number: &i32, serializer: S) -> Result<S::Ok, S::Error> {
                write(values(), *number, serializer)
            }

            pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
                read(values(), deserializer)
            }
        }
    )*};
}

string_enum! {
    budget_scope BudgetScope "", optional;
    hitl_mode HitlMode "HITL_", optional;
    unsettled_policy UnsettledPolicy "UNSETTLED_POLICY_", optional;
    trip_policy TripPolicy "TRIP_POLICY_", optional;
    pause_scope PauseScope "PAUSE_SCOPE_", optional;
    guard_mode GuardMode "GUARD_MODE_", optional;
    latch_scope LatchScope "LATCH_SCOPE_", optional;
    unresolved_policy UnresolvedPolicy "UNRESOLVED_POLICY_", optional;
    record_arguments RecordArguments "RECORD_ARGUMENTS_", optional;
    rule_effect RuleEffect "RULE_EFFECT_";
}

/// Returns the name of a value in guard files, or `None` for the `UNSPECIFIED` value.
fn short_name(prefix: &str, name: &str) -> Option<String> {
    let short_name = name.trim_prefix(prefix).to_ascii_lowercase();
    (short_name != "unspecified").then_some(short_name)
}

fn write<S: Serializer>(
    mut values: impl Iterator<Item = (i32, String)>,
    number: i32,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match values.find(|(value, _)| *value == number) {
        Some((_, short_name)) => serializer.serialize_str(&short_name),
        None => Err(serde::ser::Error::custom(format!("unknown enum value {number}"))),
    }
}

fn read<'de, D: Deserializer<'de>>(
    values: impl Iterator<Item = (i32, String)>,
    deserializer: D,
) -> Result<i32, D::Error> {
    let input = String::deserialize(deserializer)?;
    let mut valid_names = Vec::new();
    for (number, short_name) in values {
        if short_name == input {
            return Ok(number);
        }
        valid_names.push(short_name);
    }
    Err(serde::de::Error::custom(format!(
        "unknown value {input:?}; expected one of {}",
        valid_names.join(", ")
    )))
}

/// Returns whether a value equals protobuf's zero value.
pub(crate) fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

//! Deserializes the tables of a guard file into a flat [`GuardConfig`].
//!
//! Each value goes directly from the document to the message's own deserializer, so that an error
//! keeps its line number and its path.

use std::fmt;

use prost::Message as _;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde::{Deserialize as _, Deserializer};

use super::{BREAKERS, COMMON_KEYS, TABLES};
use crate::proto::shackle::v1::{Breakers, GuardConfig};

/// The fields of [`Breakers`], which `build.rs` lists.
const BREAKER_FIELDS: &str = env!("BREAKER_FIELDS");

/// Deserializes a guard that has the tables of a guard file.
///
/// # Errors
/// Fails if a key is unknown, repeated or in the wrong table, or if a value has the wrong type.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<GuardConfig, D::Error> {
    Section(None).deserialize(deserializer)
}

/// A table of the file, or `None` for the top level.
#[derive(Clone, Copy, PartialEq)]
struct Section(Option<&'static str>);

/// The kind of a key.
#[derive(Clone, Copy)]
enum Kind {
    Table,
    GuardField,
    BreakerField,
}

/// Returns all keys. No name appears twice.
fn keys() -> Vec<(Section, &'static str, Kind)> {
    let mut keys = Vec::from_iter(
        COMMON_KEYS
            .iter()
            .map(|key| (Section(None), *key, Kind::GuardField)),
    );
    for &(table, fields) in TABLES {
        keys.push((Section(None), table, Kind::Table));
        keys.extend(
            fields
                .iter()
                .map(|key| (Section(Some(table)), *key, Kind::GuardField)),
        );
    }
    keys.extend(
        BREAKER_FIELDS
            .split(',')
            .map(|key| (Section(Some(BREAKERS)), key, Kind::BreakerField)),
    );
    keys
}

impl Section {
    /// Looks up a key of this section. The error says where a key of another section belongs.
    fn find(self, name: &str) -> Result<(&'static str, Kind), String> {
        match keys().into_iter().find(|(_, key, _)| *key == name) {
            Some((section, key, kind)) if section == self => Ok((key, kind)),
            Some((Self(Some(table)), ..)) => Err(format!(
                "`{name}` belongs in the guard's `[{table}]` table, as `{table}.{name}`"
            )),
            Some(_) => Err(format!(
                "`{name}` belongs at the top level of the guard, before its first table"
            )),
            None => {
                let known = keys().into_iter().filter(|(section, ..)| *section == self);
                let known = Vec::from_iter(known.map(|(_, key, _)| key)).join("`, `");
                Err(format!("unknown field `{name}`, expected one of `{known}`"))
            }
        }
    }
}

impl<'de> DeserializeSeed<'de> for Section {
    type Value = GuardConfig;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<GuardConfig, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Section {
    type Value = GuardConfig;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a table")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<GuardConfig, A::Error> {
        let (mut config, mut seen) = (GuardConfig::default(), Vec::new());
        while let Some((key, kind)) = map.next_key_seed(KeyOf(self))? {
            if seen.contains(&key) {
                return Err(A::Error::duplicate_field(key));
            }
            seen.push(key);
            let entry = MapAccessDeserializer::new(CurrentEntry {
                key: Some(key),
                map: &mut map,
            });
            let part = match kind {
                Kind::Table => map.next_value_seed(Self(Some(key)))?,
                Kind::GuardField => GuardConfig::deserialize(entry)?,
                Kind::BreakerField => GuardConfig {
                    breakers: Some(Breakers::deserialize(entry)?),
                    ..GuardConfig::default()
                },
            };
            config
                .merge(part.encode_to_vec().as_slice())
                .map_err(A::Error::custom)?;
        }
        Ok(config)
    }
}

/// Deserializes a key that must be in the given section.
struct KeyOf(Section);

impl<'de> DeserializeSeed<'de> for KeyOf {
    type Value = (&'static str, Kind);

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        self.0
            .find(&String::deserialize(deserializer)?)
            .map_err(D::Error::custom)
    }
}

/// A map with one entry: the one whose key has just been read from `map`.
struct CurrentEntry<'m, A> {
    key: Option<&'static str>,
    map: &'m mut A,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for CurrentEntry<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        self.key
            .take()
            .map(|key| seed.deserialize(StrDeserializer::new(key)))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

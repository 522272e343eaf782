//! The JSON form of each type that a field of a detail can have.

use haltgate_decision::{Digest, HaltMode, NanoUsd, Timestamp, hex, unhex};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// The type of a field. `#[serde(with = "JsonField")]` calls the first two functions.
pub(super) trait JsonField: Sized {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error>;
    fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error>;

    /// See [`Detail::list_bytes`](crate::Detail::list_bytes).
    fn list_bytes(&self) -> usize {
        0
    }
}

/// Implements [`JsonField`], or only its required functions, with a type's own serde traits.
macro_rules! unchanged {
    () => {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serde::Serialize::serialize(self, serializer)
        }

        fn deserialize<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            serde::Deserialize::deserialize(deserializer)
        }
    };
    ($($type:ty),+) => { $(impl JsonField for $type { unchanged!(); })+ };
}
pub(super) use unchanged;

unchanged!(String, bool, u8, i16, u32, u64, usize);

impl<T: JsonField + Serialize + DeserializeOwned> JsonField for Vec<T> {
    unchanged!();

    fn list_bytes(&self) -> usize {
        self.iter()
            .map(T::list_bytes)
            .fold(size_of_val(self.as_slice()), usize::saturating_add)
    }
}

impl<T: JsonField + Serialize + DeserializeOwned> JsonField for Box<T> {
    unchanged!();

    fn list_bytes(&self) -> usize {
        T::list_bytes(self)
    }
}

impl<T: JsonField> JsonField for Option<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Some(value) => T::serialize(value, serializer),
            None => serializer.serialize_none(),
        }
    }

    fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::Null => Ok(None),
            value => T::deserialize(value).map(Some).map_err(D::Error::custom),
        }
    }

    fn list_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::list_bytes)
    }
}

/// Implements [`JsonField`]. Each row lists types, an expression that writes a value, and an
/// expression that reads it or gives `None`.
macro_rules! converted {
    ($($($type:ty),+ => |$value:ident| $write:expr, |$json:ident: $json_type:ty| $read:expr;)*) => {$($(
        impl JsonField for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let $value = self;
                Serialize::serialize(&$write, serializer)
            }

            fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let $json: $json_type = Deserialize::deserialize(deserializer)?;
                $read.ok_or_else(|| D::Error::custom("the value is malformed"))
            }
        }
    )+)*};
}

converted! {
    NanoUsd => |amount| amount.nanos(), |nanos: i64| Some(Self::new(nanos));
    Timestamp => |time| time.nanos(), |nanos: u64| Some(Self::from_nanos(nanos));
    HaltMode => |value| value.as_str(), |name: String| Self::from_name(&name);
    Digest => |digest| hex(digest.as_bytes()), |text: String| Self::from_hex(&text);
    [u8; 32] => |bytes| hex(bytes), |text: String| unhex(&text).and_then(|bytes| bytes.try_into().ok());
}

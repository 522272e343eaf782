//! The audit export format, which `audit export` writes and `audit verify` reads.
//!
//! An export is a JSON Lines file that contains every entry, seal and public key. A seal contains
//! the signature of a range of consecutive entries. Bytes are encoded as lowercase hexadecimal,
//! and amounts are in nano-USD.

#![expect(missing_docs, reason = "the types in the `audit` crate describe the fields")]

mod unique_keys;

use haltgate_audit::{Detail, Entry, Kind, PublicKey, Seal, facts};
use haltgate_decision::{DenyReason, NanoUsd, Timestamp, Verdict, hex, unhex};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use crate::enum_map::{deny_reason, read_deny_reason};

/// One line of an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Line {
    Key(KeyLine),
    Entry(Box<EntryLine>),
    Seal(SealLine),
}

/// A public signing key, with the sequence numbers of the entries that registered and retired it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyLine {
    pub key_id: String,
    pub public_key: String,
    pub node: String,
    pub registered_sequence: u64,
    #[serde(deserialize_with = "required_nullable")]
    pub retired_sequence: Option<u64>,
}

/// Deserializes a field that may be null but must be present, so that removing it is detected.
fn required_nullable<'de, D: Deserializer<'de>, T: Deserialize<'de>>(json: D) -> Result<Option<T>, D::Error> {
    Option::deserialize(json)
}

/// Defines `EntryLine` and its conversions from `json_name: JsonType = entry_field;` lines.
/// Omitting a field of [`Entry`] is a compile error.
macro_rules! entry_line {
    ($($(#[$attribute:meta])* $field:ident: $type:ty = $entry_field:ident;)*) => {
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct EntryLine {
            $($(#[$attribute])* pub $field: $type,)*
            /// The JSON form of `facts`. It is not hashed, so reading an entry recomputes it.
            #[serde(deserialize_with = "unique_keys::deserialize")]
            pub decoded_facts: Value,
        }

        impl From<&Entry> for EntryLine {
            fn from(entry: &Entry) -> Self {
                Self { $($field: ExportField::write(&entry.$entry_field),)* decoded_facts: facts::to_json(entry) }
            }
        }

        impl TryFrom<EntryLine> for Entry {
            type Error = MalformedFieldError;

            fn try_from(line: EntryLine) -> Result<Self, MalformedFieldError> {
                let entry = Self { $($entry_field: ExportField::read(line.$field).ok_or(MalformedFieldError(stringify!($field)))?,)* };
                if line.decoded_facts != facts::to_json(&entry) {
                    return Err(MalformedFieldError("decoded_facts"));
                }
                Ok(entry)
            }
        }
    };
}

entry_line! {
    sequence: u64 = sequence;
    kind: String = kind;
    entry_id: String = entry_id;
    timestamp_ns: u64 = timestamp;
    session_id: String = session_id;
    agent_id: String = agent_id;
    organization_id: String = organization_id;
    call_number: u64 = call_number;
    tool_name: String = tool_name;
    tool_params_hash: String = tool_params_hash;
    #[serde(deserialize_with = "required_nullable")]
    verdict: Option<String> = verdict;
    deny_reason: i32 = deny_reason;
    budget_before_nanos: i64 = budget_before;
    budget_after_nanos: i64 = budget_after;
    operator_id: String = operator_id;
    previous_entry_hash: String = previous_hash;
    reason: String = reason;
    all_reasons: Vec<String> = all_reasons;
    log_term: u64 = log_term;
    log_index: u64 = log_index;
    policy_digest: String = policy_digest;
    approval_id: String = approval_id;
    info_digest: String = info_digest;
    #[serde(deserialize_with = "required_nullable")]
    nonce: Option<u64> = nonce;
    request_id: String = request_id;
    chain_id: String = chain_id;
    #[serde(serialize_with = "in_hashed_order", deserialize_with = "unique_keys::deserialize")]
    detail: Value = detail;
    #[serde(default, skip_serializing_if = "String::is_empty")]
    facts: String = facts;
    #[serde(default, skip_serializing_if = "String::is_empty")]
    authenticated_by_node: String = authenticated_by_node;
    #[serde(default, skip_serializing_if = "String::is_empty")]
    credential_id: String = credential_id;
    #[serde(default, skip_serializing_if = "Option::is_none")]
    attribution: Option<String> = attribution;
}

/// Writes the fields of a detail in the order in which they are hashed. A `Value` would sort them.
fn in_hashed_order<S: Serializer>(value: &Value, serializer: S) -> Result<S::Ok, S::Error> {
    match Detail::from_json(value) {
        Some(detail) => detail.serialize(serializer),
        None => value.serialize(serializer),
    }
}

/// Converts a field of [`Entry`] to and from its type in the export.
trait ExportField<Json>: Sized {
    fn write(&self) -> Json;
    /// Returns `None` if the value is malformed.
    fn read(json: Json) -> Option<Self>;
}

impl<T: Clone> ExportField<T> for T {
    fn write(&self) -> T {
        self.clone()
    }

    fn read(json: T) -> Option<T> {
        Some(json)
    }
}

impl ExportField<String> for Vec<u8> {
    fn write(&self) -> String {
        hex(self)
    }

    fn read(json: String) -> Option<Self> {
        unhex(&json)
    }
}

/// The facts are the encoded inputs of a verdict. An empty string means that there are none.
impl ExportField<String> for Option<facts::Bytes> {
    fn write(&self) -> String {
        self.as_ref().map_or(String::new(), |bytes| hex(bytes))
    }

    fn read(json: String) -> Option<Self> {
        let bytes = unhex(&json)?;
        Some((!bytes.is_empty()).then(|| bytes.into()))
    }
}

impl<const N: usize> ExportField<String> for [u8; N] {
    fn write(&self) -> String {
        hex(self)
    }

    fn read(json: String) -> Option<Self> {
        unhex(&json)?.try_into().ok()
    }
}

impl ExportField<Value> for Detail {
    fn write(&self) -> Value {
        json!(self)
    }

    fn read(json: Value) -> Option<Self> {
        Self::from_json(&json)
    }
}

impl ExportField<String> for Kind {
    fn write(&self) -> String {
        self.as_str().to_owned()
    }

    fn read(json: String) -> Option<Self> {
        Self::from_name(&json)
    }
}

impl ExportField<u64> for Timestamp {
    fn write(&self) -> u64 {
        self.nanos()
    }

    fn read(json: u64) -> Option<Self> {
        Some(Self::from_nanos(json))
    }
}

impl ExportField<i64> for NanoUsd {
    fn write(&self) -> i64 {
        self.nanos()
    }

    fn read(json: i64) -> Option<Self> {
        Some(Self::new(json))
    }
}

impl ExportField<Option<String>> for Option<Verdict> {
    fn write(&self) -> Option<String> {
        self.map(|verdict| verdict.as_str().to_owned())
    }

    fn read(json: Option<String>) -> Option<Self> {
        match json {
            Some(name) => Verdict::from_name(&name).map(Some),
            None => Some(None),
        }
    }
}

/// A denial reason is exported as its protobuf enum number.
impl ExportField<i32> for DenyReason {
    fn write(&self) -> i32 {
        deny_reason(*self).into()
    }

    fn read(json: i32) -> Option<Self> {
        read_deny_reason("deny_reason", json).ok()
    }
}

/// The signature over the entries `from` to `to`, inclusive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SealLine {
    pub from: u64,
    pub to: u64,
    pub key_id: String,
    pub chain_signature: String,
}

/// The named field of an export line has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the field {0} is malformed")]
pub struct MalformedFieldError(&'static str);

impl From<&PublicKey> for KeyLine {
    fn from(key: &PublicKey) -> Self {
        Self {
            key_id: key.key_id.clone(),
            public_key: hex(&key.public),
            node: key.node.clone(),
            registered_sequence: key.registered_at,
            retired_sequence: key.retired_at,
        }
    }
}

impl From<&Seal> for SealLine {
    fn from(seal: &Seal) -> Self {
        Self {
            from: seal.from,
            to: seal.to,
            key_id: seal.key_id.clone(),
            chain_signature: hex(&seal.chain_signature),
        }
    }
}

impl TryFrom<SealLine> for Seal {
    type Error = MalformedFieldError;

    fn try_from(line: SealLine) -> Result<Self, MalformedFieldError> {
        Ok(Self {
            from: line.from,
            to: line.to,
            key_id: line.key_id,
            chain_signature: unhex_array(&line.chain_signature, "chain_signature")?,
        })
    }
}

/// Decodes hexadecimal that must contain exactly `N` bytes. `field` is used in the error.
pub fn unhex_array<const N: usize>(text: &str, field: &'static str) -> Result<[u8; N], MalformedFieldError> {
    let array = unhex(text).and_then(|bytes| bytes.try_into().ok());
    array.ok_or(MalformedFieldError(field))
}

#[cfg(test)]
mod tests {
    use haltgate_audit::{Detail, Entry, Kind, Seal};
    use haltgate_decision::{NanoUsd, Timestamp, Verdict};

    use super::{EntryLine, Line, SealLine};

    #[test]
    fn entry_round_trips() {
        let entry = Entry {
            sequence: 7,
            verdict: Some(Verdict::Deny),
            nonce: Some(u64::MAX),
            budget_after: NanoUsd::new(-5),
            tool_params_hash: vec![0xab; 32],
            all_reasons: vec!["a".to_owned(), "b".to_owned()],
            detail: Detail::Note {
                note: "x \" y\n".to_owned(),
            },
            authenticated_by_node: "n2".to_owned(),
            facts: Some(vec![1, 2].into()),
            ..Entry::blank(Kind::Verdict, Timestamp::from_nanos(u64::MAX))
        };
        let text = serde_json::to_string(&Line::Entry(Box::new(EntryLine::from(&entry)))).unwrap();
        let Line::Entry(line) = serde_json::from_str(&text).unwrap() else {
            panic!("{text}")
        };
        assert_eq!(Entry::try_from(*line).unwrap(), entry);
    }

    #[test]
    fn detail_is_written_as_it_is_hashed() {
        let entry = Entry {
            detail: Detail::Pruned {
                from: 1,
                to: u64::MAX,
            },
            ..Entry::blank(Kind::AuditPruned, Timestamp::ZERO)
        };
        let text = serde_json::to_string(&EntryLine::from(&entry)).unwrap();
        assert!(
            text.contains(&String::from_utf8(entry.detail.canonical_bytes()).unwrap()),
            "{text}"
        );
        assert_eq!(
            Entry::try_from(serde_json::from_str::<EntryLine>(&text).unwrap()),
            Ok(entry)
        );
    }

    #[test]
    fn seal_round_trips() {
        let seal = Seal {
            from: 1,
            to: 2,
            key_id: "k".to_owned(),
            chain_signature: [3; 64],
        };
        let text = serde_json::to_string(&Line::Seal(SealLine::from(&seal))).unwrap();
        let Line::Seal(line) = serde_json::from_str(&text).unwrap() else {
            panic!("{text}")
        };
        assert_eq!(Seal::try_from(line).unwrap(), seal);
    }

    #[test]
    fn malformed_field_is_named_in_the_error() {
        let line = EntryLine::from(&Entry::blank(Kind::Genesis, Timestamp::ZERO));
        for (corrupted, field) in [
            (
                EntryLine {
                    kind: "x".to_owned(),
                    ..line.clone()
                },
                "kind",
            ),
            (
                EntryLine {
                    entry_id: "00".to_owned(),
                    ..line.clone()
                },
                "entry_id",
            ),
            (
                EntryLine {
                    verdict: Some("allow".to_owned()),
                    ..line.clone()
                },
                "verdict",
            ),
            (
                EntryLine {
                    deny_reason: 99,
                    ..line.clone()
                },
                "deny_reason",
            ),
            (
                EntryLine {
                    policy_digest: "A0".to_owned(),
                    ..line.clone()
                },
                "policy_digest",
            ),
            (
                EntryLine {
                    info_digest: "0".to_owned(),
                    ..line.clone()
                },
                "info_digest",
            ),
        ] {
            assert_eq!(
                Entry::try_from(corrupted).unwrap_err().to_string(),
                format!("the field {field} is malformed")
            );
        }
    }
}

//! Conversion of audit entries, seals (signatures over a range of entries), keys and checkpoints.
//!
//! Servers convert them to messages, and clients convert them back to verify them. The round trip
//! is exact, because a client must reproduce the bytes that were hashed and signed.
//!
//! The messages come from two protobuf packages. `shackle` belongs to the SP/1.0 protocol and
//! defines the audit entry, and `proto` is Haltgate's own audit service.
//!
//! The entries form a hash chain.

use haltgate_audit::{Checkpoint, Detail, Entry, EntrySignature, Kind, PublicKey, Seal};
use haltgate_decision::{NanoUsd, Timestamp, Verdict};
use prost_types::value::Kind as ValueKind;
use serde_json::{Map, Value, json};
use uuid::Uuid;

use crate::agent::{nanoseconds, verdict};
use crate::enum_map;
use crate::money;
use crate::proto::haltgate::audit::v1 as proto;
use crate::proto::shackle::v1 as shackle;
use crate::validate::{ValidationError, parse_enum, reject};

/// The range of audit entries that a client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The sequence number of the first entry, 1 or more.
    pub from: u64,
    /// The sequence number of the last entry, or `None` for no limit.
    pub to: Option<u64>,
    /// Whether to keep sending new entries after reaching the newest one.
    pub follow: bool,
}

/// Parses the range of an `Audit.Stream` request.
///
/// # Errors
/// Fails if `to_sequence` is less than `from_sequence` or is combined with `follow`.
pub fn range(message: &proto::AuditStreamRequest) -> Result<Range, ValidationError> {
    let from = message.from_sequence.max(1);
    let to = match message.to_sequence {
        0 => None,
        _ if message.follow => {
            return reject(
                "to_sequence",
                "cannot be combined with follow; set only one of them",
            );
        }
        to if to < from => return reject("to_sequence", "must not be less than from_sequence"),
        to => Some(to),
    };
    Ok(Range {
        from,
        to,
        follow: message.follow,
    })
}

/// Converts an entry to a message, with its own signature if the client requested one. The
/// derived fields are omitted, because the readers of a stream decode the entries themselves.
pub fn entry_message(entry: &Entry, signature: Option<&EntrySignature>) -> shackle::AuditEntry {
    shackle::AuditEntry {
        entry_id: Uuid::from_bytes(entry.entry_id).to_string(),
        timestamp_ns: nanoseconds(entry.timestamp),
        session_id: entry.session_id.clone(),
        agent_id: entry.agent_id.clone(),
        organization_id: entry.organization_id.clone(),
        call_number: entry.call_number,
        tool_name: entry.tool_name.clone(),
        tool_params_hash: entry.tool_params_hash.clone(),
        verdict: entry
            .verdict
            .map_or(shackle::Verdict::Unspecified, verdict)
            .into(),
        deny_reason: enum_map::deny_reason(entry.deny_reason).into(),
        budget_before_usd: money::to_dollars(entry.budget_before),
        budget_after_usd: money::to_dollars(entry.budget_after),
        operator_id: entry.operator_id.clone(),
        signature: signature
            .map(|signed| signed.signature.to_vec())
            .unwrap_or_default(),
        previous_entry_hash: entry.previous_hash.to_vec(),
        sequence: entry.sequence,
        kind: entry.kind.as_str().to_owned(),
        reason: entry.reason.clone(),
        all_reasons: entry.all_reasons.clone(),
        log_term: entry.log_term,
        log_index: entry.log_index,
        policy_digest: entry.policy_digest.clone(),
        approval_id: entry.approval_id.clone(),
        info_digest: entry.info_digest.clone(),
        key_id: signature.map(|signed| signed.key_id.clone()).unwrap_or_default(),
        chain_id: entry.chain_id.clone(),
        budget_before_nanos: Some(entry.budget_before.nanos()),
        budget_after_nanos: Some(entry.budget_after.nanos()),
        nonce: entry.nonce.unwrap_or(0),
        request_id: entry.request_id.clone(),
        canonical_detail: entry.detail.canonical_bytes(),
        detail: None,
        decoded_facts: None,
        facts: entry.facts().to_vec(),
        authenticated_by_node: entry.authenticated_by_node.clone(),
        credential_id: entry.credential_id.clone(),
        attribution: entry.attribution.clone().unwrap_or_default(),
    }
}

/// Works like [`entry_message`], and adds the derived fields `detail` and `decoded_facts`.
pub fn decoded_entry_message(entry: &Entry, signature: Option<&EntrySignature>) -> shackle::AuditEntry {
    shackle::AuditEntry {
        detail: json!(entry.detail).as_object().map(struct_message),
        decoded_facts: haltgate_audit::facts::to_json(entry)
            .as_object()
            .map(struct_message),
        ..entry_message(entry, signature)
    }
}

fn struct_message(object: &Map<String, Value>) -> prost_types::Struct {
    let fields = object
        .iter()
        .map(|(name, value)| (name.clone(), value_message(value)));
    prost_types::Struct {
        fields: fields.collect(),
    }
}

fn value_message(value: &Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => ValueKind::NullValue(0),
        Value::Bool(value) => ValueKind::BoolValue(*value),
        // A number in a `Struct` is a double, which cannot represent every 64-bit integer.
        Value::Number(number) => ValueKind::StringValue(number.to_string()),
        Value::String(text) => ValueKind::StringValue(text.clone()),
        Value::Array(items) => ValueKind::ListValue(prost_types::ListValue {
            values: items.iter().map(value_message).collect(),
        }),
        Value::Object(object) => ValueKind::StructValue(struct_message(object)),
    };
    prost_types::Value { kind: Some(kind) }
}

/// Returns an entry's detail for display. A detail that this version cannot decode is empty.
pub fn detail(message: &shackle::AuditEntry) -> Detail {
    Detail::from_canonical_bytes(&message.canonical_detail).unwrap_or_default()
}

/// Parses an entry, restoring exactly the values that were hashed. A signature in the message is
/// ignored, because verification relies on seals. The derived fields `detail` and `decoded_facts`
/// are ignored too.
///
/// # Errors
/// Fails if a field is malformed. This function does not check that the entry is authentic.
pub fn entry(message: &shackle::AuditEntry) -> Result<Entry, ValidationError> {
    Ok(Entry {
        sequence: message.sequence,
        kind: Kind::from_name(&message.kind)
            .ok_or_else(|| ValidationError::new("kind", "is not a known audit entry kind"))?,
        entry_id: parse_uuid(&message.entry_id)
            .ok_or_else(|| ValidationError::new("entry_id", "must be a lowercase UUID"))?,
        timestamp: Timestamp::from_nanos(
            u64::try_from(message.timestamp_ns)
                .map_err(|_| ValidationError::new("timestamp_ns", "must be 0 or more"))?,
        ),
        session_id: message.session_id.clone(),
        agent_id: message.agent_id.clone(),
        organization_id: message.organization_id.clone(),
        call_number: message.call_number,
        tool_name: message.tool_name.clone(),
        tool_params_hash: digest_or_empty("tool_params_hash", &message.tool_params_hash)?,
        verdict: parse_verdict(message.verdict)?,
        deny_reason: enum_map::read_deny_reason("deny_reason", message.deny_reason)?,
        budget_before: NanoUsd::new(message.budget_before_nanos.unwrap_or(0)),
        budget_after: NanoUsd::new(message.budget_after_nanos.unwrap_or(0)),
        operator_id: message.operator_id.clone(),
        previous_hash: fixed_bytes("previous_entry_hash", &message.previous_entry_hash)?,
        reason: message.reason.clone(),
        all_reasons: message.all_reasons.clone(),
        log_term: message.log_term,
        log_index: message.log_index,
        policy_digest: digest_or_empty("policy_digest", &message.policy_digest)?,
        approval_id: message.approval_id.clone(),
        info_digest: digest_or_empty("info_digest", &message.info_digest)?,
        // A call never has the nonce 0, so 0 can represent an absent nonce.
        nonce: (message.nonce != 0).then_some(message.nonce),
        request_id: message.request_id.clone(),
        chain_id: message.chain_id.clone(),
        detail: Detail::from_canonical_bytes(&message.canonical_detail).ok_or_else(|| {
            ValidationError::new("canonical_detail", "is not a known detail in canonical form")
        })?,
        facts: (!message.facts.is_empty()).then(|| message.facts.clone().into()),
        authenticated_by_node: message.authenticated_by_node.clone(),
        credential_id: message.credential_id.clone(),
        attribution: (!message.attribution.is_empty()).then(|| message.attribution.clone()),
    })
}

/// Converts a seal to a message.
pub fn seal_message(seal: &Seal) -> proto::Seal {
    proto::Seal {
        from: seal.from,
        to: seal.to,
        key_id: seal.key_id.clone(),
        chain_signature: seal.chain_signature.to_vec(),
    }
}

/// Parses a seal without verifying its signature.
///
/// # Errors
/// Fails if the signature has the wrong length, or if the range is invalid.
pub fn seal(message: &proto::Seal) -> Result<Seal, ValidationError> {
    let seal = Seal {
        from: message.from,
        to: message.to,
        key_id: message.key_id.clone(),
        chain_signature: fixed_bytes("chain_signature", &message.chain_signature)?,
    };
    seal.check_shape()
        .map_err(|error| ValidationError::new("to", error.to_string()))?;
    Ok(seal)
}

/// Converts the public part of an audit signing key to a message.
pub fn key_message(key: &PublicKey) -> proto::PublicKey {
    proto::PublicKey {
        key_id: key.key_id.clone(),
        public_key: key.public.to_vec(),
        node: key.node.clone(),
        registered_sequence: key.registered_at,
        retired_sequence: key.retired_at.unwrap_or(0),
    }
}

/// Parses the public part of an audit signing key.
///
/// # Errors
/// Fails if the key is not 32 bytes long or does not match its ID.
pub fn key(message: &proto::PublicKey) -> Result<PublicKey, ValidationError> {
    let public = fixed_bytes("public_key", &message.public_key)?;
    if haltgate_audit::crypto::signer::key_id(&public) != message.key_id {
        return reject("key_id", "does not match public_key");
    }
    Ok(PublicKey {
        key_id: message.key_id.clone(),
        public,
        node: message.node.clone(),
        registered_at: message.registered_sequence,
        retired_at: (message.retired_sequence != 0).then_some(message.retired_sequence),
    })
}

/// Converts a signed checkpoint to a message. `key_ids` lists the keys that signed it.
pub fn checkpoint_message(checkpoint: &Checkpoint, key_ids: Vec<String>) -> proto::Checkpoint {
    proto::Checkpoint {
        chain_id: checkpoint.chain_id.clone(),
        size: checkpoint.size,
        head_hash: checkpoint.head.to_vec(),
        root_hash: checkpoint.root.to_vec(),
        key_ids,
        note: checkpoint.to_note(),
    }
}

/// Parses a verdict. Returns `None` if it is unspecified.
pub fn parse_verdict(value: i32) -> Result<Option<Verdict>, ValidationError> {
    Ok(match parse_enum("verdict", value)? {
        shackle::Verdict::Unspecified => None,
        shackle::Verdict::Allow => Some(Verdict::Allow),
        shackle::Verdict::Deny => Some(Verdict::Deny),
        shackle::Verdict::Hitl => Some(Verdict::Hitl),
    })
}

fn fixed_bytes<const N: usize>(field: &'static str, bytes: &[u8]) -> Result<[u8; N], ValidationError> {
    bytes
        .try_into()
        .map_err(|_| ValidationError::new(field, format!("must be {N} bytes")))
}

fn digest_or_empty(field: &'static str, bytes: &[u8]) -> Result<Vec<u8>, ValidationError> {
    match bytes.len() {
        0 | 32 => Ok(bytes.to_vec()),
        _ => reject(field, "must be 32 bytes or empty"),
    }
}

fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    let uuid = Uuid::try_parse(text).ok()?;
    // Formatting the result again rejects every form except lowercase with hyphens.
    (uuid.to_string() == text).then_some(uuid.into_bytes())
}

//! The canonical encoding of audit entries, which is the input for hashes and signatures.
//!
//! It is independent of the storage and wire formats, and simple enough for an auditor to
//! reimplement. Section 16 of `docs/internals/specification.md` defines it.
//!
//! SP/1.0 (the SHACKLE Protocol) is the published protocol that Haltgate implements and extends. It
//! defines the fields 1–15 of an audit entry, of which field 14 is a signature over the fields
//! 1–13.

use haltgate_decision::Verdict;
use sha2::{Digest as _, Sha256};

use crate::entry::Entry;

/// The domain separator for entry hashes.
const ENTRY_LABEL: &[u8] = b"haltgate audit entry v1\n";

/// The initial buffer capacity. A typical entry takes 400–700 bytes, so one allocation is enough.
const ENTRY_BYTES_TYPICAL: usize = 1024;

/// Returns the SHA-256 hash of an entry's canonical bytes. The next entry links to this hash, and
/// it is the entry's leaf in the Merkle tree.
pub fn hash(entry: &Entry) -> [u8; 32] {
    Sha256::digest(canonical_bytes(entry)).into()
}

/// Returns the bytes that are hashed for an entry.
///
/// They consist of a domain separator, SP/1.0's fields 1–13 and 15, and Haltgate's own fields,
/// whose tags start at 100. Each field is encoded as a 1-byte tag, a 4-byte big-endian length and
/// the value. Tag 103 is repeated for each reason, tag 114 has an empty value if there is no nonce,
/// and tags above 116 are omitted if the field is not set. Signatures and the key ID are not
/// included.
pub fn canonical_bytes(entry: &Entry) -> Vec<u8> {
    // Destructuring makes the compiler reject a new field until it is handled here. The fields that
    // are ignored here are written by `signed_fields`.
    let Entry {
        sequence,
        kind,
        entry_id: _,
        timestamp: _,
        session_id: _,
        agent_id: _,
        organization_id: _,
        call_number: _,
        tool_name: _,
        tool_params_hash: _,
        verdict: _,
        deny_reason: _,
        budget_before: _,
        budget_after: _,
        operator_id: _,
        previous_hash,
        reason,
        all_reasons,
        log_term,
        log_index,
        policy_digest,
        approval_id,
        info_digest,
        nonce,
        request_id,
        chain_id,
        detail,
        authenticated_by_node,
        credential_id,
        facts,
        attribution,
    } = entry;
    let mut fields = Fields::starting_with(ENTRY_LABEL);
    fields.signed_fields(entry);
    fields.bytes(15, previous_hash);
    fields.number(100, *sequence);
    fields.number(101, kind.number());
    fields.bytes(102, reason.as_bytes());
    for reason in all_reasons {
        fields.bytes(103, reason.as_bytes());
    }
    fields.number(104, *log_term);
    fields.number(105, *log_index);
    fields.bytes(106, policy_digest);
    fields.bytes(107, approval_id.as_bytes());
    fields.bytes(108, info_digest);
    fields.bytes(110, chain_id.as_bytes());
    match nonce {
        Some(nonce) => fields.number(114, *nonce),
        None => fields.bytes(114, &[]),
    }
    fields.bytes(115, request_id.as_bytes());
    fields.bytes(116, &detail.canonical_bytes());
    if let Some(facts) = facts {
        fields.bytes(117, facts);
    }
    if !authenticated_by_node.is_empty() {
        fields.bytes(120, authenticated_by_node.as_bytes());
    }
    if !credential_id.is_empty() {
        fields.bytes(121, credential_id.as_bytes());
    }
    if let Some(attribution) = attribution {
        fields.bytes(123, attribution.as_bytes());
    }
    fields.0
}

/// Returns the bytes that an entry's signature (field 14 of SP/1.0's `AuditEntry`) covers, which
/// are exactly the fields 1–13 in order.
pub fn signed_bytes(entry: &Entry) -> Vec<u8> {
    let mut fields = Fields::starting_with(&[]);
    fields.signed_fields(entry);
    fields.0
}

/// A writer for the tag-length-value encoding described in [`canonical_bytes`].
struct Fields(Vec<u8>);

impl Fields {
    fn starting_with(label: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(ENTRY_BYTES_TYPICAL);
        bytes.extend_from_slice(label);
        Self(bytes)
    }

    fn signed_fields(&mut self, entry: &Entry) {
        self.bytes(1, &entry.entry_id);
        self.number(2, entry.timestamp.nanos());
        self.bytes(3, entry.session_id.as_bytes());
        self.bytes(4, entry.agent_id.as_bytes());
        self.bytes(5, entry.organization_id.as_bytes());
        self.number(6, entry.call_number);
        self.bytes(7, entry.tool_name.as_bytes());
        self.bytes(8, &entry.tool_params_hash);
        self.number(9, entry.verdict.map_or(0, Verdict::number));
        self.number(10, entry.deny_reason.number());
        self.bytes(11, &entry.budget_before.nanos().to_be_bytes());
        self.bytes(12, &entry.budget_after.nanos().to_be_bytes());
        self.bytes(13, entry.operator_id.as_bytes());
    }

    fn number(&mut self, tag: u8, value: u64) {
        self.bytes(tag, &value.to_be_bytes());
    }

    fn bytes(&mut self, tag: u8, value: &[u8]) {
        self.0.push(tag);
        push_with_length(&mut self.0, value);
    }
}

/// Appends the 4-byte big-endian length of `value`, followed by `value`.
pub(crate) fn push_with_length(bytes: &mut Vec<u8>, value: &[u8]) {
    // INVARIANT: Messages are limited to 1 MiB, so the length fits.
    let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(value);
}

#[cfg(test)]
mod tests;

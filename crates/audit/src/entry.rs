//! The audit entry, which records one event.
//!
//! The audit log is a chain of entries, each of which contains the hash of the previous one. SP/1.0
//! (the SHACKLE Protocol) is the published protocol that Haltgate implements and extends.

use haltgate_decision::Decision;
use haltgate_decision::value::money::NanoUsd;
use haltgate_decision::value::time::Timestamp;
use haltgate_decision::verdict::{DenyReason, Verdict};
use minicbor::bytes::ByteVec;
use sha2::{Digest as _, Sha256};

use crate::detail::Detail;
use crate::kind::Kind;

haltgate_decision::stored! {
    /// One audit entry. It has the fields 1–13 and 15 of the SP/1.0 protocol's `AuditEntry`,
    /// followed by Haltgate's own fields. Section 16 of `docs/internals/specification.md` defines
    /// them.
    ///
    /// The state machine creates entries, so they are identical on every replica. Signatures are
    /// stored separately in a [`Seal`](crate::seal::Seal). Fields that do not apply to the entry's
    /// kind are empty or zero.
    pub struct Entry {
        /// The position in the chain, starting at 1. Set by [`link`](crate::chain::link).
        0 sequence: u64,
        /// The kind of event that the entry records.
        1 kind: Kind,
        /// A UUIDv7 derived from the timestamp, chain ID and sequence number. Set by
        /// [`link`](crate::chain::link).
        #[cbor(with = "minicbor::bytes")]
        2 entry_id: [u8; 16],
        /// The cluster's time as stored in the Raft log, in nanoseconds since the Unix epoch.
        3 timestamp: Timestamp,
        /// The session that the event concerns.
        4 session_id: String,
        /// The agent that the event concerns.
        5 agent_id: String,
        /// The organization that the event concerns.
        6 organization_id: String,
        /// The number that the agent gave the call, unique within its session, or 0 if there is no
        /// call.
        7 call_number: u64,
        /// The tool that was called.
        8 tool_name: String,
        /// The 32-byte SHA-256 hash of the canonical parameters, or empty if there is no call.
        #[cbor(with = "minicbor::bytes")]
        9 tool_params_hash: Vec<u8>,
        /// The verdict, or `None` for kinds that do not decide a call.
        10 verdict: Option<Verdict>,
        /// The SP/1.0 code for a DENY verdict, and `Unspecified` otherwise.
        11 deny_reason: DenyReason,
        /// The amount that was available in the session's balance before this entry.
        12 budget_before: NanoUsd,
        /// The amount that was available in the session's balance after this entry.
        13 budget_after: NanoUsd,
        /// The operator, approver or node that acted, or empty if an agent's call caused the entry.
        14 operator_id: String,
        /// The hash of the previous entry, or all zeros for the first entry. Set by
        /// [`link`](crate::chain::link).
        #[cbor(with = "minicbor::bytes")]
        15 previous_hash: [u8; 32],
        /// The reason for the event. For a verdict, it is the exact reason string from the
        /// specification.
        16 reason: String,
        /// Every reason that applied, starting with the one that decided the verdict.
        17 all_reasons: Vec<String>,
        /// The term of the Raft log entry that produced this entry.
        18 log_term: u64,
        /// The index of the Raft log entry that produced this entry. All audit entries from one
        /// batch have the same index.
        19 log_index: u64,
        /// The 32-byte SHA-256 hash of the guard configuration that applied, or empty.
        #[cbor(with = "minicbor::bytes")]
        20 policy_digest: Vec<u8>,
        /// The approval request that the event concerns.
        21 approval_id: String,
        /// The 32-byte SHA-256 hash of the exact bytes that were displayed to an approver, or
        /// empty.
        #[cbor(with = "minicbor::bytes")]
        22 info_digest: Vec<u8>,
        /// The call's nonce, if it had one.
        23 nonce: Option<u64>,
        /// The idempotency key of the request that caused the entry.
        24 request_id: String,
        /// The ID of the cluster's chain. Set by [`link`](crate::chain::link).
        25 chain_id: String,
        /// The fields that depend on the kind, such as the scope of a halt.
        26 detail: Detail,
        /// The node that authenticated the caller or created the command itself, or empty if there
        /// is none.
        #[cbor(default)]
        27 authenticated_by_node: String,
        /// The ID of the API key that the caller presented, or empty if the caller used a
        /// certificate.
        #[cbor(default)]
        28 credential_id: String,
        /// The encoded inputs of the event (see [`facts`](crate::facts)), or the body of a guard.
        29 facts: Option<ByteVec>,
        /// The team, the user and the tags of the call, the session or the new API key, in the text
        /// form of [`Attribution`](haltgate_decision::Attribution).
        31 attribution: Option<String>,
    }
}

impl Entry {
    /// Returns an entry with all other fields empty, for use with struct update syntax.
    pub fn blank(kind: Kind, timestamp: Timestamp) -> Self {
        Self {
            sequence: 0,
            kind,
            entry_id: [0; 16],
            timestamp,
            session_id: String::new(),
            agent_id: String::new(),
            organization_id: String::new(),
            call_number: 0,
            tool_name: String::new(),
            tool_params_hash: Vec::new(),
            verdict: None,
            deny_reason: DenyReason::Unspecified,
            budget_before: NanoUsd::ZERO,
            budget_after: NanoUsd::ZERO,
            operator_id: String::new(),
            previous_hash: [0; 32],
            reason: String::new(),
            all_reasons: Vec::new(),
            log_term: 0,
            log_index: 0,
            policy_digest: Vec::new(),
            approval_id: String::new(),
            info_digest: Vec::new(),
            nonce: None,
            request_id: String::new(),
            chain_id: String::new(),
            detail: Detail::Empty,
            authenticated_by_node: String::new(),
            credential_id: String::new(),
            facts: None,
            attribution: None,
        }
    }

    /// Sets the verdict and the reasons from a decision.
    #[must_use]
    pub fn decided(mut self, decision: &Decision) -> Self {
        let reasons = std::iter::once(&decision.reason).chain(&decision.also);
        self.verdict = Some(decision.verdict);
        self.deny_reason = match decision.verdict {
            Verdict::Deny => decision.reason.deny_reason(),
            Verdict::Allow | Verdict::Hitl => DenyReason::Unspecified,
        };
        self.reason = decision.reason.code().into_owned();
        self.all_reasons = reasons.map(|reason| reason.code().into_owned()).collect();
        self
    }

    /// Returns the encoded facts, or an empty slice if there are none.
    pub fn facts(&self) -> &[u8] {
        self.facts.as_ref().map_or(&[], |facts| facts)
    }

    /// Returns the guard's body if this entry records a guard. `policy_digest` is the SHA-256 hash
    /// of these bytes.
    pub fn guard_body(&self) -> Option<&[u8]> {
        let records_guard = matches!(
            self.kind,
            Kind::Genesis | Kind::GuardPut | Kind::GuardDeleted | Kind::GuardRecorded | Kind::LimitsSet
        );
        (records_guard && self.facts.is_some()).then(|| self.facts())
    }
}

/// The reason in the settlement of a tool that ran although its call was not allowed.
pub const RAN_WITHOUT_ALLOW: &str = "ran_without_allow";

/// Returns the reason in the entry that registers a delegated session. A search for this reason
/// finds the children of `parent_session`.
pub fn delegation_reason(parent_session: &str) -> String {
    format!("delegated by session/{parent_session}")
}

/// Truncates `entries` so that their facts and attributions take about `remaining` bytes. The
/// entry that reaches the limit is the last one kept.
///
/// Limiting the number of entries would not be enough, because an entry that contains a guard is
/// much larger than the others.
pub fn truncate_to_bytes(mut entries: Vec<Entry>, mut remaining: usize) -> Vec<Entry> {
    entries.retain(|entry| {
        let fits = remaining > 0;
        remaining = remaining
            .saturating_sub(entry.facts().len())
            .saturating_sub(entry.attribution.as_ref().map_or(0, String::len));
        fits
    });
    entries
}

const ENTRY_ID_LABEL: &[u8] = b"haltgate audit entry id v1\n";

/// Derives an entry's UUIDv7 from its time in milliseconds and a SHA-256 hash of the timestamp,
/// sequence number and chain ID.
///
/// SP/1.0 signs the entry ID (field 1) but not the sequence number. Deriving the ID in this way
/// makes the signature cover both.
pub fn entry_id(timestamp: Timestamp, chain_id: &str, sequence: u64) -> [u8; 16] {
    let nanoseconds = timestamp.nanos();
    let digest = Sha256::new()
        .chain_update(ENTRY_ID_LABEL)
        .chain_update(nanoseconds.to_be_bytes())
        .chain_update(sequence.to_be_bytes())
        .chain_update(chain_id.as_bytes())
        .finalize();
    // A UUIDv7 starts with the low 6 bytes of the time in milliseconds. The hash supplies the other
    // 10 bytes.
    let mut bytes = [0_u8; 16];
    let milliseconds = (nanoseconds / 1_000_000).to_be_bytes();
    let source = milliseconds.iter().skip(2).chain(digest.iter());
    for (byte, value) in bytes.iter_mut().zip(source) {
        *byte = *value;
    }
    // Set the UUID version (7) in byte 6 and the variant (binary 10) in byte 8.
    let [.., version, _, variant, _, _, _, _, _, _, _] = &mut bytes;
    *version = (*version & 0x0f) | 0x70;
    *variant = (*variant & 0x3f) | 0x80;
    bytes
}

#[cfg(test)]
mod tests {
    use haltgate_decision::value::time::Timestamp;

    use super::{Entry, Kind, entry_id};

    #[test]
    fn kind_numbers_names_and_encodings_are_consistent() {
        for (index, kind) in Kind::ALL.iter().enumerate() {
            assert_eq!(Kind::from_name(kind.as_str()), Some(*kind));
            assert!(
                Kind::ALL[..index]
                    .iter()
                    .all(|other| other.number() < kind.number())
            );
            let stored = minicbor::to_vec(kind).unwrap();
            assert_eq!(stored, minicbor::to_vec(kind.number()).unwrap(), "{kind}");
        }
    }

    #[test]
    fn entry_id_is_a_uuid_v7_that_depends_on_all_inputs() {
        let id = entry_id(Timestamp::from_nanos(1_700_000_000_123_456_789), "chain", 9);
        assert_eq!(id[..6], 1_700_000_000_123_u64.to_be_bytes()[2..]);
        assert_eq!(id[6] >> 4, 7);
        assert_eq!(id[8] >> 6, 2);
        assert_ne!(
            id,
            entry_id(Timestamp::from_nanos(1_700_000_000_123_456_789), "chain", 10)
        );
        assert_ne!(
            id,
            entry_id(Timestamp::from_nanos(1_700_000_000_123_456_789), "other", 9)
        );
        assert_ne!(
            id,
            entry_id(Timestamp::from_nanos(1_700_000_000_123_456_788), "chain", 9)
        );
    }

    #[test]
    fn truncation_keeps_the_entry_that_reaches_the_limit() {
        let mut entry = Entry::blank(Kind::GuardPut, Timestamp::ZERO);
        entry.facts = Some(vec![0; 10].into());
        let count_after_truncation = |bytes| super::truncate_to_bytes(vec![entry.clone(); 3], bytes).len();
        assert_eq!([1, 10, 11, 99].map(count_after_truncation), [1, 1, 2, 3]);
    }

    #[test]
    fn entry_round_trips_through_cbor() {
        let mut entry = Entry::blank(Kind::Verdict, Timestamp::from_nanos(5));
        entry.nonce = Some(7);
        entry.all_reasons = vec!["a".into(), "b".into()];
        entry.tool_params_hash = vec![1; 32];
        let stored = minicbor::to_vec(&entry).unwrap();
        assert_eq!(minicbor::decode::<Entry>(&stored).unwrap(), entry);
    }
}

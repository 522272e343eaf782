use decision::Decision;
use decision::value::money::NanoUsd;
use decision::value::time::Timestamp;
use decision::verdict::{DenyReason, Verdict};
use minicbor::bytes::ByteVec;
use sha2::{Digest as _, Sha256};

decision::stored! {
    /// One audit entry: fields 1–13 and 15 of SP/1.0's `AuditEntry`, then Haltgate's own (docs/internals/specification.md 16).
    ///
    /// `apply` makes it, so it has the same bytes on every replica. Signatures are not inside it: they follow in a
    /// [`Seal`](crate::seal::Seal). A field that does not apply to the kind stays blank.
    pub struct Entry {
        /// Position in the chain, from 1; set by [`link`](crate::chain::link).
        0 sequence: u64,
        1 kind: Kind,
        /// UUIDv7 made from time, chain and sequence; set by [`link`](crate::chain::link).
        #[cbor(with = "minicbor::bytes")]
        2 entry_id: [u8; 16],
        /// Log time, nanoseconds since 1970.
        3 timestamp: Timestamp,
        4 session_id: String,
        5 agent_id: String,
        6 organization_id: String,
        /// The agent's number for the call, unique in its session; 0 where there is no call.
        7 call_number: u64,
        8 tool_name: String,
        /// SHA-256 of the canonical parameters: 32 bytes, or empty where there is no call.
        #[cbor(with = "minicbor::bytes")]
        9 tool_params_hash: Vec<u8>,
        /// What was decided; `None` for kinds that decide no call.
        10 verdict: Option<Verdict>,
        11 deny_reason: DenyReason,
        /// Available in the session's account before this entry, nano-USD.
        12 budget_before: NanoUsd,
        /// Available in the session's account after this entry, nano-USD.
        13 budget_after: NanoUsd,
        /// Who acted: the operator, approver or node; empty where an agent's call acted.
        14 operator_id: String,
        /// Hash of the previous entry, zero before the first; set by [`link`](crate::chain::link).
        #[cbor(with = "minicbor::bytes")]
        15 previous_hash: [u8; 32],
        /// The normative reason, verbatim.
        16 reason: String,
        /// Every reason that applied, the one that decided first.
        17 all_reasons: Vec<String>,
        /// Raft term of the log entry that made this one.
        18 log_term: u64,
        /// Raft index of the log entry that made this one; a batch makes several audit entries with one index.
        19 log_index: u64,
        /// SHA-256 of the guard configuration in force: 32 bytes or empty.
        #[cbor(with = "minicbor::bytes")]
        20 policy_digest: Vec<u8>,
        21 approval_id: String,
        /// SHA-256 of the exact bytes an approver was shown: 32 bytes or empty.
        #[cbor(with = "minicbor::bytes")]
        22 info_digest: Vec<u8>,
        23 nonce: Option<u64>,
        24 request_id: String,
        /// The cluster's chain; set by [`link`](crate::chain::link).
        25 chain_id: String,
        /// What the other fields do not say, as text: the scope of a halt, a key change, a membership.
        26 detail: String,
        /// The node that vouches for what was asked: it saw the certificate, or made the command itself. Empty where
        /// nobody does.
        #[cbor(default)]
        27 authenticated_by_node: String,
        /// The key that who asked has shown; empty where it was a certificate.
        #[cbor(default)]
        28 credential_id: String,
        /// What the entry was made from ([`facts`](crate::facts)), or the body of its guard.
        29 facts: Option<ByteVec>,
        /// What its person signed ([`Proof`](crate::signed_command::Proof)); of the first entry, the authorities that it begins with.
        30 signed_command: Option<String>,
    }
}

impl Entry {
    /// Gives an entry of this kind and log time with every other field blank, for `..` updates.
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
            detail: String::new(),
            authenticated_by_node: String::new(),
            credential_id: String::new(),
            facts: None,
            signed_command: None,
        }
    }

    /// The same entry, saying what was decided.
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

    /// Empty where it has none.
    pub fn facts(&self) -> &[u8] {
        self.facts.as_ref().map_or(&[], |facts| facts)
    }

    /// The bytes that `policy_digest` is the SHA-256 of, where the entry puts a guard on record.
    pub fn guard_body(&self) -> Option<&[u8]> {
        let is_of_guard = matches!(self.kind, Kind::Genesis | Kind::GuardPut | Kind::GuardRecorded);
        (is_of_guard && self.facts.is_some()).then(|| self.facts())
    }
}

/// Ends a run of entries with the one whose facts and order fill so many bytes: those with a guard's body are far larger than others.
pub fn up_to_bytes(mut entries: Vec<Entry>, mut left: usize) -> Vec<Entry> {
    entries.retain(|entry| {
        let fits = left > 0;
        let signed_command = entry.signed_command.as_ref().map_or(0, String::len);
        left = left.saturating_sub(entry.facts().len()).saturating_sub(signed_command);
        fits
    });
    entries
}

decision::string_enum! {
    /// What an entry records. Numbers are hashed and stored: a number once given is never reused.
    pub enum Kind {
        /// The first entry of a chain.
        1 Genesis "genesis",
        2 Verdict "verdict",
        3 Settlement "settlement",
        4 HoldExpired "hold_expired",
        5 SessionRegistered "session_registered",
        6 SessionResumed "session_resumed",
        8 SessionEnded "session_ended",
        9 SessionPaused "session_paused",
        10 SessionUnpaused "session_unpaused",
        11 CircuitReset "circuit_reset",
        12 BudgetSet "budget_set",
        13 BudgetGranted "budget_granted",
        14 GuardPut "guard_put",
        15 HaltEngaged "halt_engaged",
        16 HaltReleased "halt_released",
        /// A node's public key joined the key ring; `detail` is a [`KeyChange`](crate::crypto::keyring::KeyChange).
        17 KeyRegistered "key_registered",
        /// A node's public key was replaced; `detail` is a [`KeyChange`](crate::crypto::keyring::KeyChange).
        18 KeyRotated "key_rotated",
        19 MembershipChanged "membership_changed",
        /// An authentication that was refused and is kept on record.
        20 AccessDenied "access_denied",
        /// Made by a test or a demonstration, never by a call.
        21 Fixture "fixture",
        /// From here on the rules are those of another version.
        22 VersionActivated "version_activated",
        /// A node's public key signs no entry after this one; `detail` is its id.
        23 KeyRetired "key_retired",
        /// An agent, or what runs below a guard, goes on after a trip; `detail` is the scope.
        24 LatchReset "latch_reset",
        /// The body of a guard that was put before entries had bodies.
        25 GuardRecorded "guard_recorded",
        /// The parameters of a held call were put before its approvers.
        32 ApprovalShown "approval_shown",
        33 ApprovalDecided "approval_decided",
        34 ApprovalExpired "approval_expired",
        // 35–47 are kept free for approvals.
        /// The first of two people asked for a halt's release.
        48 ReleaseRequested "release_requested",
        /// A drain's time was over.
        49 HaltExpired "halt_expired",
        /// An operator corrected what a call was charged.
        50 Adjustment "adjustment",
        /// A single-use authorization was used.
        51 TicketRedeemed "ticket_redeemed",
        /// A key was made for callers without a certificate; `detail` is its id, whose it is, and its end.
        52 CredentialIssued "credential_issued",
        53 CredentialRevoked "credential_revoked",
        /// A certificate no longer counts; `detail` is the mark that names it.
        54 IdentityRevoked "identity_revoked",
        55 IdentityReinstated "identity_reinstated",
        /// The first of two people asked for it.
        56 ReinstateRequested "reinstate_requested",
        /// A person opened the console in a browser; `detail` is the session's id and its latest end.
        57 ConsoleSignedIn "console_signed_in",
        /// Browser sessions of a person ended; `detail` is whose, and how many.
        58 ConsoleEnded "console_ended",
        /// Other authorities say whose orders count; `order` has them.
        59 AuthoritiesSet "authorities_set",
        /// An operator took labels off a session and its agent; `detail` is which, with their counts.
        66 LabelsCleared "labels_cleared",
        /// A meter's use reached one of its thresholds; `reason` is the percentage, `detail` the meter and its figures.
        69 BudgetAlert "budget_alert",
        /// A period in which a meter was used is over; `detail` is the same.
        70 PeriodClosed "period_closed",
        /// A slice was carved from an account, or returned to it.
        71 Allocation "allocation",
        /// A session's circuit opened; `reason` is why.
        76 CircuitTripped "circuit_tripped",
    }
}

const ENTRY_ID_LABEL: &[u8] = b"haltgate audit entry id v1\n";

/// Gives the UUIDv7 of an entry: its milliseconds, then bits of SHA-256 over time, sequence and chain.
///
/// It binds the sequence, which SP/1.0 does not sign, to field 1, which it does.
pub fn entry_id(timestamp: Timestamp, chain_id: &str, sequence: u64) -> [u8; 16] {
    let nanoseconds = timestamp.nanos();
    let digest = Sha256::new()
        .chain_update(ENTRY_ID_LABEL)
        .chain_update(nanoseconds.to_be_bytes())
        .chain_update(sequence.to_be_bytes())
        .chain_update(chain_id.as_bytes())
        .finalize();
    let mut bytes = [0_u8; 16];
    let milliseconds = (nanoseconds / 1_000_000).to_be_bytes();
    let source = milliseconds.iter().skip(2).chain(digest.iter());
    for (byte, from) in bytes.iter_mut().zip(source) {
        *byte = *from;
    }
    let [.., version, _, variant, _, _, _, _, _, _, _] = &mut bytes;
    *version = (*version & 0x0f) | 0x70;
    *variant = (*variant & 0x3f) | 0x80;
    bytes
}

#[cfg(test)]
mod tests {
    use super::{Entry, Kind, entry_id};
    use decision::value::time::Timestamp;

    #[test]
    fn numbers_words_and_stored_bytes_of_kinds_agree_and_are_unique() {
        for (place, kind) in Kind::ALL.iter().enumerate() {
            assert_eq!(Kind::from_name(kind.as_str()), Some(*kind));
            assert!(
                Kind::ALL[..place]
                    .iter()
                    .all(|other| other.number() < kind.number())
            );
            let stored = minicbor::to_vec(kind).unwrap();
            assert_eq!(stored, minicbor::to_vec(kind.number()).unwrap(), "{kind}");
        }
    }

    #[test]
    fn entry_id_is_a_uuid_version_7_of_its_millisecond() {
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
    fn a_run_ends_with_the_entry_that_fills_its_bytes() {
        let mut entry = Entry::blank(Kind::GuardPut, Timestamp::ZERO);
        entry.facts = Some(vec![0; 10].into());
        let kept = |bytes| super::up_to_bytes(vec![entry.clone(); 3], bytes).len();
        assert_eq!([1, 10, 11, 99].map(kept), [1, 1, 2, 3]);
    }

    #[test]
    fn stored_entry_reads_back_the_same() {
        let mut entry = Entry::blank(Kind::Verdict, Timestamp::from_nanos(5));
        entry.nonce = Some(7);
        entry.all_reasons = vec!["a".into(), "b".into()];
        entry.tool_params_hash = vec![1; 32];
        let stored = minicbor::to_vec(&entry).unwrap();
        assert_eq!(minicbor::decode::<Entry>(&stored).unwrap(), entry);
    }
}

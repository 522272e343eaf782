//! Errors from signing, parsing and verifying audit data.
//!
//! The audit log is a chain of numbered entries, each of which contains the hash of the previous
//! one. A seal signs a range of entries.

use thiserror::Error;

/// The first verification failure in an audit log.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("entry {sequence}: {cause}")]
pub struct ChainError {
    /// The sequence number of the entry that is invalid or missing.
    pub sequence: u64,
    /// The check that failed.
    pub cause: Error,
}

/// The reason why audit data could not be signed, parsed or verified.
///
/// All of these errors are permanent. Retrying with the same input gives the same error.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the comment on each variant describes its fields")]
pub enum Error {
    /// The input starts at entry `found`, which is later than the expected first entry.
    #[error("the start of the log is missing: the first entry is {found}")]
    HeadTruncated { found: u64 },
    /// The sequence numbers skip ahead to `found`.
    #[error("the entry is missing: the log skips ahead to entry {found}")]
    Missing { found: u64 },
    /// The sequence numbers go back to `found`.
    #[error("found entry {found} instead of this entry: an entry was inserted, duplicated or moved")]
    Misplaced { found: u64 },
    /// The entry has the unexpected chain ID `found`.
    #[error("the entry belongs to a different audit log, whose chain ID is {found:?}")]
    OtherChain { found: String },
    /// The entry's hash differs from the `previous_hash` of the next entry.
    #[error("the entry was modified: its hash does not match the next entry's previous_hash")]
    Altered,
    /// The entry's `previous_hash` differs from the hash of the last sealed or trusted entry.
    #[error("previous_hash does not match the hash of the preceding entry")]
    Unlinked,
    /// The entry ID is not the one that [`entry_id`](crate::entry::entry_id) derives.
    #[error("the entry ID does not match the entry's timestamp, chain ID and sequence number")]
    WrongEntryId,
    /// The verifier received no entries.
    #[error("there are no entries to verify")]
    Empty,
    /// The hash of entry 1 differs from the pinned hash.
    #[error(
        "the genesis hash (the hash of entry 1) does not match the expected (pinned) hash: this is a different audit log or a forgery"
    )]
    OtherGenesis,

    /// The chain signature of the seal for the entries `from..=to` is invalid.
    #[error(
        "invalid signature for the range of entries {from} to {to}: entries in that range were modified, removed or reordered"
    )]
    ChainSignature { from: u64, to: u64 },
    /// A seal starts at `from` and not directly after the previous seal.
    #[error(
        "the next signed range should start at this entry, but starts at entry {from}: signatures are missing, duplicated or out of order"
    )]
    SealNotContiguous { from: u64 },
    /// A seal ends at entry `to`, which the verifier has not received.
    #[error("the entry is missing, although the log contains a signature for the entries up to {to}")]
    SealBeyondEntries { to: u64 },
    /// The range `from..=to` is invalid or too long.
    #[error("malformed signature for entries {from} to {to}: the range is invalid or too long")]
    SealMalformed { from: u64, to: u64 },
    /// The log ends at entry `to` with unsealed entries, and the caller does not allow that.
    #[error("this entry and all later entries, up to entry {to}, are not signed")]
    Unsealed { to: u64 },
    /// More than `max` consecutive entries have no seal.
    #[error("too many consecutive entries are not signed: the limit is {max}")]
    TooManyUnsealed { max: u64 },
    /// The key `key_id` is not in the key ring.
    #[error(
        "unknown signing key {key_id:?}: the key is not one of the trusted keys, and no signed entry in the audit log registers the key"
    )]
    UnknownKey { key_id: String },
    /// The key `key_id` was used after the entry `retired_at`, which retired it.
    #[error("signing key {key_id:?} was retired at entry {retired_at} and cannot sign later entries")]
    RetiredKey { key_id: String, retired_at: u64 },
    /// The public key `key_id` is malformed or weak.
    #[error("key {key_id:?} is not a valid Ed25519 public key")]
    InvalidKey { key_id: String },
    /// The key ring already has a key with the ID `key_id`.
    #[error("key ID {key_id:?} is already in use")]
    KeyIdTaken { key_id: String },
    /// The key ring already has `max` keys.
    #[error("too many signing keys: the limit is {max}")]
    TooManyKeys { max: u64 },
    /// The `detail` of an entry about a signing key does not match the entry's kind.
    #[error("malformed record of a signing key's registration or retirement")]
    KeyChangeMalformed,
    /// The bytes are not an encoded ticket.
    #[error("malformed ticket: pass the signed ticket from the ALLOW response unchanged")]
    TicketMalformed,
    /// The ticket's signature was not made by the key that the ticket names.
    #[error("the ticket's signature is invalid")]
    TicketSignature,
    /// The entries are not between 1 and `max` consecutive entries of one chain.
    #[error(
        "cannot sign or verify this range of audit entries: a range must contain 1 to {max} consecutive entries from the same audit log"
    )]
    InvalidSealRange { max: u64 },

    /// A checkpoint covers `size` entries, but the log has fewer.
    #[error(
        "the end of the log is missing: a signed checkpoint shows that the log had at least {size} entries"
    )]
    TailTruncated { size: u64 },
    /// The hash of entry `size` differs from the head hash in a checkpoint.
    #[error(
        "the checkpoint for {size} entries does not match the log: the hash of the last entry that the checkpoint covers is different in the log"
    )]
    CheckpointHead { size: u64 },
    /// The Merkle root of the first `size` entries differs from the root in a checkpoint.
    #[error("the checkpoint for {size} entries has a different Merkle root than the log")]
    CheckpointRoot { size: u64 },
    /// A checkpoint ends at entry `size`, before the verified range starts.
    #[error(
        "cannot compare the checkpoint with the log: the checkpoint covers only the first {size} entries, and verification started at a later entry"
    )]
    CheckpointNotCompared { size: u64 },
    /// A checkpoint has the unexpected chain ID `found`.
    #[error("the checkpoint belongs to a different audit log, whose chain ID is {found:?}")]
    CheckpointChain { found: String },
    /// The text is not a checkpoint in the signed note format, for the given `reason`.
    #[error("malformed checkpoint: {reason}")]
    CheckpointMalformed { reason: &'static str },
    /// The checkpoint has an invalid signature for the known key `key_id`.
    #[error("the checkpoint's signature by key {key_id:?} is invalid")]
    CheckpointSignature { key_id: String },
    /// No key in the key ring has signed the checkpoint.
    #[error("the checkpoint is not signed by any trusted key")]
    CheckpointUnsigned,
    /// The `chain_id` cannot be used as a key name in a signed note.
    #[error(
        "invalid audit log ID (chain ID) {chain_id:?}: the ID must not be empty or contain whitespace, a control character or '+'"
    )]
    ChainIdUnusable { chain_id: String },
    /// The text is not a C2SP verifier key for Ed25519 cosignatures.
    #[error(
        "invalid witness key: expected the witness's Ed25519 public key in the form NAME+HASH+KEY, with no space or '+' in NAME"
    )]
    WitnessKeyMalformed,
    /// The cosignature of the witness `name` is missing or invalid.
    #[error("the checkpoint has no valid cosignature from witness {name}")]
    NotCosigned { name: String },
}

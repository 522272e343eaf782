//! Offline verification of an audit log, as defined in section 16 of
//! `docs/internals/specification.md`.
//!
//! Each entry contains the hash of the previous one. A *seal* signs a range of entries. It has one
//! *chain signature* over the hash of the last entry, which covers all earlier entries. A
//! *checkpoint* is a signed statement of the log's length, last hash and Merkle root.
//!
//! Verification answers two separate questions. The first is whether the log is internally
//! consistent, which means that its hashes, signatures and checkpoints all match. The second is
//! whether it is authentic. A forger can build a consistent log with new keys, so authenticity
//! requires a [`TrustAnchor`] that was obtained outside the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::canonical_encoding;
use crate::chain::ChainHead;
use crate::crypto::keyring::KeyRing;
use crate::crypto::signer::{is_bootstrap_key, key_id};
use crate::detail::Detail;
use crate::entry::{Entry, entry_id};
use crate::error::{ChainError, Error};
use crate::kind::Kind;
use crate::seal::Seal;
use crate::transparency::checkpoint::Checkpoint;
use crate::transparency::merkle::Frontier;

/// The maximum number of entries that are buffered while they wait for a seal. This limits the
/// buffer to about 100 MB.
pub const UNSEALED_MAX: u64 = 1 << 20;

/// A streaming verifier for an audit log. See the [crate documentation](crate) for an example.
///
/// Push the entries in order, and push each seal after the entries that it covers. After the first
/// error, every call returns that same error.
///
/// Within a sealed range, the chain signature authenticates the last hash, and the verifier follows
/// the links backward from there. An error therefore names the modified entry and not its neighbor.
///
/// A key becomes valid once the entry that registers it has been sealed by a key that was already
/// valid. The first key of a chain is accepted without that proof, so callers must check
/// [`Verified::anchored`] to learn how much of the log is authenticated.
#[derive(Debug, Clone)]
pub struct Verifier {
    /// The position at which verification started.
    start: Start,
    /// The trusted keys, and the keys learned from the log so far.
    ring: KeyRing,
    /// The IDs of the keys that the caller supplied as trusted.
    trusted_ids: BTreeSet<String>,
    /// The chain ID that the caller expects.
    expected_chain_id: Option<String>,
    /// The hash of entry 1 that the caller expects.
    expected_genesis: Option<[u8; 32]>,
    /// The hash of entry 1, once it has been pushed.
    genesis: Option<[u8; 32]>,
    /// The part of the log that trust anchors have authenticated so far.
    anchored: AnchoredRange,
    /// Seals that arrived before the entry that registers the chain's first key. They cannot be
    /// checked without that key, so they are retried after each key registration.
    early_seals: Vec<Seal>,
    /// The checkpoints that the log must match.
    checkpoints: Vec<PinnedCheckpoint>,
    /// The last entry that was pushed. Its chain ID comes from `start` or from the first entry.
    head: Option<ChainHead>,
    /// The sequence number of the first entry that was pushed.
    first: u64,
    /// The number of entries that were pushed.
    entries: u64,
    /// The Merkle tree up to `head`, or `None` if the tree before the first entry is unknown.
    tree: Option<Frontier>,
    /// The sequence number and hash of the last sealed entry. Initially, it is the position before
    /// the first entry, if that is known.
    sealed: Option<(u64, [u8; 32])>,
    /// The entries that no seal covers yet.
    pending: VecDeque<Pending>,
    /// Mismatches with checkpoints. A mismatch does not show which entry was modified, so these are
    /// reported only if no specific entry is found to be the cause.
    checkpoint_errors: Vec<ChainError>,
    /// The first error, which every later call returns again.
    failure: Option<ChainError>,
}

/// The position in the chain at which verification starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Starts at entry 1.
    Genesis,
    /// Starts directly after a trusted entry.
    After {
        /// The position and hash of the trusted entry.
        head: ChainHead,
        /// The Merkle tree up to that entry. Without it, Merkle roots are not checked.
        tree: Option<Frontier>,
    },
    /// Starts without any knowledge of earlier entries. Merkle roots are not checked.
    At {
        /// The sequence number of the first entry.
        sequence: u64,
    },
}

/// How to treat entries at the end of the log that no seal covers yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsealed {
    /// Fails verification.
    Refuse,
    /// Accepts the entries and counts them in [`Verified::unsealed`].
    Allow,
}

/// The result of verifying an internally consistent log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The number of entries that were checked.
    pub entries: u64,
    /// The sequence number of the first entry.
    pub first: u64,
    /// The sequence number of the last entry.
    pub last: u64,
    /// The head of the chain after the last entry.
    pub head: ChainHead,
    /// The hash of entry 1, if verification started there.
    pub genesis: Option<[u8; 32]>,
    /// The Merkle root up to `last`, if the tree before `first` was known.
    pub root: Option<[u8; 32]>,
    /// The number of entries at the end that no seal covers.
    pub unsealed: u64,
    /// The trusted keys, and the keys that sealed entries registered.
    pub ring: KeyRing,
    /// The part of the log that trust anchors authenticate.
    pub anchored: AnchoredRange,
}

/// The prefix of a log that is authenticated by information from outside the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnchoredRange {
    /// The last authenticated entry, or 0 if there is none. The hash chain authenticates all
    /// earlier entries.
    pub to: u64,
    /// Each trust anchor that matched, with the last entry that it authenticates directly.
    pub anchors: BTreeMap<TrustAnchor, u64>,
}

/// Information from outside the log that the log was found to match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrustAnchor {
    /// The trusted entry that precedes the first verified entry, or its hash.
    Head,
    /// The chain ID or the hash of entry 1, and the key from which the chain ID was derived.
    Genesis,
    /// A checkpoint for this number of entries.
    Checkpoint(u64),
    /// The trusted key with this ID.
    Key(String),
}

/// A checkpoint, and whether it has been compared with its last entry.
#[derive(Debug, Clone)]
struct PinnedCheckpoint {
    checkpoint: Checkpoint,
    compared: bool,
}

/// The parts of an entry that are buffered until a seal covers it.
#[derive(Debug, Clone)]
struct Pending {
    sequence: u64,
    hash: [u8; 32],
    previous_hash: [u8; 32],
    /// Whether the entry ID matches the timestamp, chain ID and sequence number.
    has_valid_id: bool,
    /// The whole entry, if it changes a key. The change takes effect only once it is sealed.
    key_change: Option<Box<Entry>>,
}

impl Verifier {
    /// Creates a verifier that trusts the given keys. Keys that the log registers are added once
    /// their entries are sealed.
    pub fn new(start: Start, trusted: KeyRing) -> Self {
        let mut anchored = AnchoredRange::default();
        if let Start::After { head, .. } = &start {
            anchored.add(TrustAnchor::Head, head.sequence);
        }
        // Determine what is known before the first entry: the head, the Merkle tree and the last
        // sealed position.
        let (head, tree, sealed) = match &start {
            Start::Genesis => (None, Some(Frontier::default()), Some((0, [0; 32]))),
            Start::After { head, tree } => {
                let tree = tree.clone().filter(|tree| tree.size() == head.sequence);
                (Some(head.clone()), tree, Some((head.sequence, head.hash)))
            }
            Start::At { .. } => (None, None, None),
        };
        Self {
            start,
            trusted_ids: trusted.iter().map(|key| key.key_id.clone()).collect(),
            ring: trusted,
            expected_chain_id: None,
            expected_genesis: None,
            genesis: None,
            anchored,
            early_seals: Vec::new(),
            checkpoints: Vec::new(),
            head,
            first: 0,
            entries: 0,
            tree,
            sealed,
            pending: VecDeque::new(),
            checkpoint_errors: Vec::new(),
            failure: None,
        }
    }

    /// Adds a checkpoint that was stored outside the cluster. Call this before pushing the
    /// checkpoint's last entry, or verification will fail.
    pub fn with_checkpoint(mut self, checkpoint: Checkpoint) -> Self {
        self.checkpoints.push(PinnedCheckpoint {
            checkpoint,
            compared: false,
        });
        if let (0, Start::After { head, .. }) = (self.entries, &self.start) {
            let (sequence, hash) = (head.sequence, head.hash);
            self.compare_with_checkpoints(sequence, &hash);
        }
        self
    }

    /// Requires entry 1 to have this hash.
    pub fn pinned(mut self, genesis: [u8; 32]) -> Self {
        self.expected_genesis = Some(genesis);
        self
    }

    /// Requires the log to have this chain ID. The ID is checked at entry 1.
    pub fn expect_chain(mut self, chain_id: impl Into<String>) -> Self {
        self.expected_chain_id = Some(chain_id.into());
        self
    }

    /// Checks the position of the next entry and buffers it until its seal arrives.
    pub fn push_entry(&mut self, entry: &Entry) -> Result<(), ChainError> {
        self.check_not_failed()?;
        let result = self.accept_entry(entry);
        self.remember_failure(result)
    }

    /// Verifies the next seal. It must start directly after the previous seal, and all of its
    /// entries must have been pushed.
    pub fn push_seal(&mut self, seal: &Seal) -> Result<(), ChainError> {
        self.check_not_failed()?;
        // Seals must be checked in order, so this one waits if an earlier one is waiting or if the
        // chain's first key is still unknown.
        if !self.early_seals.is_empty() || !self.admit_first_key(seal) {
            self.early_seals.push(seal.clone());
            return Ok(());
        }
        let result = self.accept_seal(seal);
        self.remember_failure(result)
    }

    /// Completes verification by checking the unsealed entries and every checkpoint.
    pub fn finish(mut self, unsealed: Unsealed) -> Result<Verified, ChainError> {
        self.check_not_failed()?;
        // Any remaining early seal uses a key that the log never registered. `accept_seal` reports
        // that error.
        for seal in std::mem::take(&mut self.early_seals) {
            self.accept_seal(&seal)?;
        }
        let head = match self.head.clone() {
            Some(head) if self.entries > 0 => head,
            _ => return Err(error_at(self.next_sequence(), Error::Empty)),
        };
        for PinnedCheckpoint { checkpoint, .. } in &self.checkpoints {
            check_checkpoint_origin(checkpoint, &head.chain_id, &self.ring)?;
        }
        // A checkpoint authenticates the last hash, as a chain signature does. If that hash
        // differs, report the last entry as the invalid one.
        let last_entry_error = self.checkpoint_errors.iter().find(|error| {
            error.sequence == head.sequence && matches!(error.cause, Error::CheckpointHead { .. })
        });
        if let Some(error) = last_entry_error {
            return Err(error.clone());
        }
        self.check_links(self.pending.len())?;
        if let Some(error) = self.checkpoint_errors.into_iter().next() {
            return Err(error);
        }
        for pinned in &self.checkpoints {
            check_compared(pinned, head.sequence)?;
        }
        if let (Some(first), Unsealed::Refuse) = (self.pending.front(), unsealed) {
            return Err(error_at(first.sequence, Error::Unsealed { to: head.sequence }));
        }
        Ok(Verified {
            entries: self.entries,
            first: self.first,
            last: head.sequence,
            root: self.tree.map(|tree| tree.root()),
            head,
            genesis: self.genesis,
            unsealed: count(self.pending.len()),
            ring: self.ring,
            anchored: self.anchored,
        })
    }

    /// Checks an entry's position, buffers it, and advances the head and the Merkle tree. If the
    /// entry registers a key, the seals that are waiting for the first key are retried.
    fn accept_entry(&mut self, entry: &Entry) -> Result<(), ChainError> {
        let sequence = self.next_sequence();
        let has_valid_id = entry.entry_id == entry_id(entry.timestamp, &entry.chain_id, entry.sequence);
        self.check_position(entry, sequence, has_valid_id)?;
        if count(self.pending.len()) >= UNSEALED_MAX {
            return Err(error_at(sequence, Error::TooManyUnsealed { max: UNSEALED_MAX }));
        }
        let hash = canonical_encoding::hash(entry);
        if sequence == 1 {
            self.genesis = Some(hash);
            self.check_genesis(entry, hash)?;
        }
        self.pending.push_back(Pending {
            sequence,
            hash,
            previous_hash: entry.previous_hash,
            has_valid_id,
            key_change: matches!(entry.kind, Kind::KeyRegistered | Kind::KeyRetired)
                .then(|| Box::new(entry.clone())),
        });
        if let Some(tree) = &mut self.tree {
            tree.push(&hash);
        }
        if self.entries == 0 {
            self.first = sequence;
        }
        self.entries = self.entries.saturating_add(1);
        self.head = Some(ChainHead {
            chain_id: entry.chain_id.clone(),
            sequence,
            hash,
        });
        self.compare_with_checkpoints(sequence, &hash);
        if entry.kind == Kind::KeyRegistered {
            for seal in std::mem::take(&mut self.early_seals) {
                self.push_seal(&seal)?;
            }
        }
        Ok(())
    }

    /// Checks entry 1 against the chain ID and hash that the caller expects, if any.
    fn check_genesis(&mut self, entry: &Entry, hash: [u8; 32]) -> Result<(), ChainError> {
        if let Some(expected) = &self.expected_chain_id
            && *expected != entry.chain_id
        {
            let found = entry.chain_id.clone();
            return Err(error_at(1, Error::OtherChain { found }));
        }
        if self.expected_genesis.is_some_and(|expected| expected != hash) {
            return Err(error_at(1, Error::OtherGenesis));
        }
        if self.expected_chain_id.is_some() || self.expected_genesis.is_some() {
            self.anchored.add(TrustAnchor::Genesis, 1);
        }
        Ok(())
    }

    /// Adds the chain's first key to the ring without authorization, because no earlier key exists.
    /// Does nothing unless `seal` is the chain's first seal and its key is not already trusted.
    ///
    /// Returns whether the seal can be checked now. If the entry that registers the key has not
    /// been pushed yet, the seal must wait.
    fn admit_first_key(&mut self, seal: &Seal) -> bool {
        let is_first = self.start == Start::Genesis && self.sealed == Some((0, [0; 32]));
        if !is_first || self.trusted_ids.contains(&seal.key_id) {
            return true;
        }
        let registered = self.pending.iter().find_map(|entry| {
            let Detail::KeyRegistered { public_key, node } = &entry.key_change.as_deref()?.detail else {
                return None;
            };
            (key_id(public_key) == seal.key_id).then_some((*public_key, node, entry.sequence))
        });
        let Some((public, node, sequence)) = registered else {
            return false;
        };
        // Any error is reported later, when the registering entry is sealed.
        let _ = self.ring.register(public, node, sequence);
        true
    }

    /// Checks that the entry has the expected sequence number and chain ID.
    fn check_position(&self, entry: &Entry, expected: u64, has_valid_id: bool) -> Result<(), ChainError> {
        let found = entry.sequence;
        if found != expected {
            let cause = match (found > expected, self.entries) {
                (true, 0) => Error::HeadTruncated { found },
                (true, _) => Error::Missing { found },
                (false, _) => Error::Misplaced { found },
            };
            return Err(error_at(expected, cause));
        }
        match &self.head {
            Some(head) if head.chain_id != entry.chain_id => {
                let found = entry.chain_id.clone();
                Err(error_at(expected, Error::OtherChain { found }))
            }
            // The first entry determines the chain ID, so its entry ID must be derived from that
            // ID.
            None if !has_valid_id => Err(error_at(expected, Error::WrongEntryId)),
            _ => Ok(()),
        }
    }

    /// Compares the entry at `sequence` with the checkpoints that end there, and records any
    /// mismatch.
    fn compare_with_checkpoints(&mut self, sequence: u64, hash: &[u8; 32]) {
        for PinnedCheckpoint { checkpoint, compared } in &mut self.checkpoints {
            let size = checkpoint.size;
            if size != sequence || *compared {
                continue;
            }
            *compared = true;
            if checkpoint.head != *hash {
                let error = error_at(sequence, Error::CheckpointHead { size });
                self.checkpoint_errors.push(error);
                continue;
            }
            self.anchored.add(TrustAnchor::Checkpoint(size), size);
            let root = self.tree.as_ref().map(Frontier::root);
            if root.is_some_and(|root| root != checkpoint.root) {
                let error = error_at(sequence, Error::CheckpointRoot { size });
                self.checkpoint_errors.push(error);
            }
        }
    }

    /// Verifies a seal, applies the key changes in its range, and extends the authenticated range.
    fn accept_seal(&mut self, seal: &Seal) -> Result<(), ChainError> {
        let from = match self.sealed {
            Some((sealed, _)) => sealed.saturating_add(1),
            None => self.first,
        };
        // If verification starts in the middle of a chain, the first seal may start earlier.
        let may_begin_before = from == self.first && self.start != Start::Genesis;
        let begins_before = may_begin_before && seal.from <= from && seal.to >= from;
        if seal.from != from && !begins_before {
            return Err(error_at(from, Error::SealNotContiguous { from: seal.from }));
        }
        seal.check_shape().map_err(|cause| error_at(from, cause))?;
        // Count the buffered entries that the seal covers. The seal's last entry must be among
        // them.
        let is_covered = |entry: &&Pending| entry.sequence <= seal.to;
        let covered = self.pending.iter().take_while(is_covered).count();
        let last = covered.checked_sub(1).and_then(|index| self.pending.get(index));
        let Some(last) = last.filter(|last| last.sequence == seal.to) else {
            let cause = Error::SealBeyondEntries { to: seal.to };
            return Err(error_at(self.next_sequence(), cause));
        };
        self.check_signature(seal, from, last, covered)?;
        let sealed = Some((last.sequence, last.hash));
        for entry in self.pending.drain(..covered) {
            if let Some(change) = entry.key_change {
                self.ring
                    .learn(&change)
                    .map_err(|cause| error_at(entry.sequence, cause))?;
            }
        }
        self.sealed = sealed;
        // An entry in this range may have retired the key that signed the range.
        let key = self.ring.signing(&seal.key_id, seal.to);
        let key = key.map_err(|cause| error_at(seal.to, cause))?;
        // The range is authenticated if its key is trusted, is the key that the expected chain ID
        // was derived from, or was registered by an entry that is already authenticated.
        let has_genesis = self.anchored.anchors.contains_key(&TrustAnchor::Genesis);
        let is_anchored = has_genesis && is_bootstrap_key(self.chain_id(), &key.public);
        if self.trusted_ids.contains(&key.key_id) {
            self.anchored.add(TrustAnchor::Key(key.key_id.clone()), seal.to);
        } else if is_anchored {
            self.anchored.add(TrustAnchor::Genesis, seal.to);
        } else if (1..=self.anchored.to).contains(&key.registered_at) {
            self.anchored.to = self.anchored.to.max(seal.to);
        }
        Ok(())
    }

    /// Verifies a seal against the first `covered` pending entries, from `from` to `last`.
    ///
    /// If the signature is valid, the last hash is correct, so a broken link identifies the
    /// modified entry. Otherwise, only the range is known, and the error names its last entry.
    fn check_signature(
        &self,
        seal: &Seal,
        from: u64,
        last: &Pending,
        covered: usize,
    ) -> Result<(), ChainError> {
        let key = self.ring.signing(&seal.key_id, seal.to);
        let key = key.map_err(|cause| error_at(from, cause))?;
        seal.verify_head(key, self.chain_id(), &last.hash)
            .map_err(|cause| error_at(seal.to, cause))?;
        self.check_links(covered)
    }

    /// Follows the links of the first `covered` pending entries backward, assuming that the hash of
    /// the last one is correct.
    fn check_links(&self, covered: usize) -> Result<(), ChainError> {
        let mut next: Option<&Pending> = None;
        for entry in self.pending.iter().take(covered).rev() {
            if next.is_some_and(|next| next.previous_hash != entry.hash) {
                return Err(error_at(entry.sequence, Error::Altered));
            }
            next = Some(entry);
        }
        if let (Some(first), Some((_, sealed_hash))) = (next, self.sealed)
            && first.previous_hash != sealed_hash
        {
            return Err(error_at(first.sequence, Error::Unlinked));
        }
        let mut entries = self.pending.iter().take(covered);
        match entries.find(|entry| !entry.has_valid_id) {
            Some(entry) => Err(error_at(entry.sequence, Error::WrongEntryId)),
            None => Ok(()),
        }
    }

    fn chain_id(&self) -> &str {
        self.head.as_ref().map_or("", |head| &head.chain_id)
    }

    /// Returns the sequence number of the next entry.
    fn next_sequence(&self) -> u64 {
        match (&self.head, &self.start) {
            (Some(head), _) => head.sequence.saturating_add(1),
            (None, Start::At { sequence }) => *sequence,
            (None, _) => 1,
        }
    }

    fn check_not_failed(&self) -> Result<(), ChainError> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn remember_failure(&mut self, outcome: Result<(), ChainError>) -> Result<(), ChainError> {
        self.failure = outcome.clone().err();
        outcome
    }
}

impl AnchoredRange {
    fn add(&mut self, anchor: TrustAnchor, to: u64) {
        self.to = self.to.max(to);
        self.anchors.insert(anchor, to);
    }
}

/// Checks that a checkpoint belongs to this chain and is signed by a known key.
fn check_checkpoint_origin(
    checkpoint: &Checkpoint,
    chain_id: &str,
    ring: &KeyRing,
) -> Result<(), ChainError> {
    if checkpoint.chain_id != chain_id {
        let found = checkpoint.chain_id.clone();
        return Err(error_at(checkpoint.size, Error::CheckpointChain { found }));
    }
    let signed = checkpoint.verify(ring);
    signed.map(drop).map_err(|cause| error_at(checkpoint.size, cause))
}

/// Checks that the checkpoint's last entry was among the verified entries.
fn check_compared(pinned: &PinnedCheckpoint, last: u64) -> Result<(), ChainError> {
    let size = pinned.checkpoint.size;
    if size > last {
        return Err(error_at(last.saturating_add(1), Error::TailTruncated { size }));
    }
    if !pinned.compared {
        return Err(error_at(size, Error::CheckpointNotCompared { size }));
    }
    Ok(())
}

fn error_at(sequence: u64, cause: Error) -> ChainError {
    ChainError { sequence, cause }
}

fn count(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub(crate) mod tests;

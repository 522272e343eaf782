//! The logic of a witness, and the text formats for its requests and for inclusion proofs.
//!
//! A witness runs outside the cluster and remembers the last checkpoint that it cosigned. It
//! cosigns a new one only with a consistency proof, so it never endorses a fork or a rollback. The
//! formats are defined by the [C2SP](https://c2sp.org) specifications tlog-witness and tlog-proof.
//!
//! A consistency proof shows that a newer tree only appends to an older one, and an inclusion proof
//! shows that a tree contains an entry.

use std::collections::BTreeSet;
use std::fmt;

use base64ct::{Base64, Encoding as _};

use crate::canonical_encoding;
use crate::crypto::keyring::{KeyRing, from_base64};
use crate::crypto::signer::Signer;
use crate::entry::Entry;
use crate::transparency::checkpoint::Checkpoint;
use crate::transparency::merkle::{Frontier, extends, includes};
use crate::transparency::signed_note::WitnessKey;

const PROOF_HEADER: &str = "c2sp.org/tlog-proof@v1\n";
/// The maximum number of hashes in a proof, as specified by C2SP.
const HASHES_MAX: usize = 63;

/// A proof that a checkpoint includes one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inclusion {
    /// Additional data that accompanies the proof. It is not authenticated.
    pub extra: Vec<u8>,
    /// The zero-based leaf index, which is the entry's sequence number minus one.
    pub index: u64,
    /// The sibling hashes from the leaf up to the root.
    pub hashes: Vec<[u8; 32]>,
    /// The checkpoint whose root the proof leads to.
    pub checkpoint: Checkpoint,
}

impl Inclusion {
    /// Parses the text that `Display` writes. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.strip_prefix(PROOF_HEADER)?;
        let (extra, text) = text
            .strip_prefix("extra ")
            .map_or(Some(("", text)), |rest| rest.split_once('\n'))?;
        let (index, hashes, note) = parse_proof(text.strip_prefix("index ")?)?;
        Some(Self {
            extra: Base64::decode_vec(extra).ok()?,
            index,
            hashes,
            checkpoint: Checkpoint::parse(note).ok()?,
        })
    }

    /// Returns whether the checkpoint includes `entry`. The caller must verify the checkpoint's
    /// signatures separately.
    pub fn proves(&self, entry: &Entry) -> bool {
        let leaf = canonical_encoding::hash(entry);
        entry.chain_id == self.checkpoint.chain_id
            && entry.sequence.checked_sub(1) == Some(self.index)
            && includes(self.checkpoint.tree(), self.index, &leaf, &self.hashes)
    }
}

impl fmt::Display for Inclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PROOF_HEADER)?;
        if !self.extra.is_empty() {
            writeln!(f, "extra {}", Base64::encode_string(&self.extra))?;
        }
        let proof = format_proof(self.index, &self.hashes, &self.checkpoint);
        write!(f, "index {proof}")
    }
}

/// Formats a request to cosign `checkpoint` for a witness whose latest checkpoint has `old`
/// entries. `hashes` is the consistency proof between the two.
pub fn request(old: u64, hashes: &[[u8; 32]], checkpoint: &Checkpoint) -> String {
    format!("old {}", format_proof(old, hashes, checkpoint))
}

fn format_proof(number: u64, hashes: &[[u8; 32]], checkpoint: &Checkpoint) -> String {
    let hashes: String = hashes
        .iter()
        .map(|hash| Base64::encode_string(hash) + "\n")
        .collect();
    format!("{number}\n{hashes}\n{}", checkpoint.to_note())
}

/// Parses a number, the hashes on the following lines, and the checkpoint note after an empty line.
fn parse_proof(text: &str) -> Option<(u64, Vec<[u8; 32]>, &str)> {
    let (head, note) = text.split_once("\n\n")?;
    let mut lines = head.split('\n');
    let digits = lines.next()?;
    let number: u64 = digits.parse().ok()?;
    let hashes = lines
        .by_ref()
        .take(HASHES_MAX)
        .map(from_base64)
        .collect::<Option<_>>()?;
    (number.to_string() == digits && lines.next().is_none()).then_some((number, hashes, note))
}

/// Cosigns the checkpoints of one chain, provided that each one extends the previous one.
#[derive(Debug)]
pub struct Witness {
    /// The witness's name and public key.
    pub key: WitnessKey,
    /// The witness's private key.
    pub signer: Signer,
    /// The ID of the chain that the witness monitors.
    pub chain_id: String,
    /// The minimum number of distinct nodes that must have signed a checkpoint.
    pub signers: usize,
}

/// The reason why a witness refuses to cosign a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WitnessError {
    /// The request cannot be parsed, or its old size exceeds the checkpoint's size.
    #[error("malformed add-checkpoint request")]
    Malformed,
    /// The checkpoint has an unexpected origin.
    #[error("cannot cosign the checkpoint: this witness monitors a different audit log")]
    OtherChain,
    /// The checkpoint lacks enough valid signatures by current keys of distinct nodes.
    #[error("too few nodes have signed the checkpoint with keys that this witness knows")]
    Unsigned,
    /// The witness's latest checkpoint has this size, which differs from the old size in the
    /// request. C2SP requires the response to contain only the number.
    #[error("{0}")]
    SizeMismatch(u64),
    /// The checkpoint does not extend the witness's latest checkpoint.
    #[error(
        "cannot cosign the checkpoint: the consistency proof does not show that the new checkpoint extends the last one that this witness signed"
    )]
    Inconsistent,
}

impl Witness {
    /// Handles an add-checkpoint request. Returns the checkpoint with the verified node signatures,
    /// followed by the witness's cosignature with the Unix time `seconds`.
    ///
    /// INVARIANT: The caller must durably store the result as `latest` before it responds or
    /// handles another request.
    pub fn add(
        &self,
        keys: &KeyRing,
        latest: Option<&Checkpoint>,
        request: &str,
        seconds: u64,
    ) -> Result<Checkpoint, WitnessError> {
        let (old_size, proof, note) = request
            .strip_prefix("old ")
            .and_then(parse_proof)
            .ok_or(WitnessError::Malformed)?;
        if note.lines().next() != Some(&Checkpoint::origin_for_chain(&self.chain_id)) {
            return Err(WitnessError::OtherChain);
        }
        let mut checkpoint = Checkpoint::parse(note).map_err(|_| WitnessError::Malformed)?;
        let mut signed = checkpoint.signed(keys).map_err(|_| WitnessError::Unsigned)?;
        // Count at most one signature per node, and ignore retired keys.
        let mut nodes = BTreeSet::new();
        signed.retain(|(key, _)| key.retired_at.is_none() && nodes.insert(&key.node));
        if signed.len() < self.signers.max(1) {
            return Err(WitnessError::Unsigned);
        }
        if old_size > checkpoint.size {
            return Err(WitnessError::Malformed);
        }
        // A tree is a (size, root) pair. Before its first checkpoint, the witness knows the empty
        // tree.
        let latest_tree = latest.map_or((0, Frontier::default().root()), Checkpoint::tree);
        if old_size != latest_tree.0 {
            return Err(WitnessError::SizeMismatch(latest_tree.0));
        }
        // The consistency proof covers only the Merkle root, so compare the hash of the last entry
        // too.
        let has_other_head =
            latest.is_some_and(|latest| old_size == checkpoint.size && latest.head != checkpoint.head);
        if has_other_head || !extends(checkpoint.tree(), latest_tree, &proof) {
            return Err(WitnessError::Inconsistent);
        }
        let cosignature = self.key.cosign(&self.signer, &checkpoint.body(), seconds);
        checkpoint.signatures = signed
            .into_iter()
            .map(|(_, line)| line.clone())
            .chain([cosignature])
            .collect();
        Ok(checkpoint)
    }
}

#[cfg(test)]
mod tests;

//! Proofs as they travel (C2SP tlog-proof, tlog-witness), and what a witness signs (docs/internals/specification.md 16.5).

use std::collections::BTreeSet;
use std::fmt;

use base64ct::{Base64, Encoding as _};

use crate::canonical;
use crate::crypto::keyring::{KeyRing, from_base64};
use crate::crypto::signer::Signer;
use crate::entry::Entry;
use crate::transparency::checkpoint::Checkpoint;
use crate::transparency::merkle::{Frontier, extends, includes};
use crate::transparency::signed_note::WitnessKey;

const PROOF: &str = "c2sp.org/tlog-proof@v1\n";
/// Hashes of one proof, by C2SP.
const HASHES_MAX: usize = 63;

/// Shows that one entry is in a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inclusion {
    /// Travels with it; nothing vouches for it.
    pub extra: Vec<u8>,
    /// The entry's sequence, less one.
    pub index: u64,
    pub hashes: Vec<[u8; 32]>,
    pub checkpoint: Checkpoint,
}

impl Inclusion {
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.strip_prefix(PROOF)?;
        let (extra, text) = text
            .strip_prefix("extra ")
            .map_or(Some(("", text)), |it| it.split_once('\n'))?;
        let (index, hashes, note) = read(text.strip_prefix("index ")?)?;
        Some(Self {
            extra: Base64::decode_vec(extra).ok()?,
            index,
            hashes,
            checkpoint: Checkpoint::parse(note).ok()?,
        })
    }

    /// Says nothing of who signed the checkpoint.
    pub fn shows(&self, entry: &Entry) -> bool {
        entry.chain_id == self.checkpoint.chain_id
            && entry.sequence.checked_sub(1) == Some(self.index)
            && includes(
                self.checkpoint.tree(),
                self.index,
                &canonical::hash(entry),
                &self.hashes,
            )
    }
}

impl fmt::Display for Inclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PROOF)?;
        if !self.extra.is_empty() {
            writeln!(f, "extra {}", Base64::encode_string(&self.extra))?;
        }
        write!(f, "index {}", written(self.index, &self.hashes, &self.checkpoint))
    }
}

/// Asks a witness that has seen `old` entries to go on to a checkpoint.
pub fn request(old: u64, hashes: &[[u8; 32]], checkpoint: &Checkpoint) -> String {
    format!("old {}", written(old, hashes, checkpoint))
}

fn written(number: u64, hashes: &[[u8; 32]], checkpoint: &Checkpoint) -> String {
    let hashes: String = hashes
        .iter()
        .map(|hash| Base64::encode_string(hash) + "\n")
        .collect();
    format!("{number}\n{hashes}\n{}", checkpoint.to_note())
}

fn read(text: &str) -> Option<(u64, Vec<[u8; 32]>, &str)> {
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

/// Cosigns the checkpoints of one chain, as long as each goes on from the one before.
#[derive(Debug)]
pub struct Witness {
    pub key: WitnessKey,
    pub signer: Signer,
    pub chain_id: String,
    /// How many nodes must have signed.
    pub signers: usize,
}

/// Why a witness does not cosign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Declined {
    #[error("this is no request to add a checkpoint")]
    Malformed,
    #[error("this witness follows another chain")]
    OtherChain,
    #[error("too few nodes have signed it with keys that this witness knows")]
    Unsigned,
    /// It has seen so many entries, not as many as the request says.
    #[error("{0}")]
    Has(u64),
    #[error("the proof does not lead from the last checkpoint to this one")]
    Inconsistent,
}

impl Witness {
    /// Gives the request's checkpoint with the signatures that were verified and, last, its own.
    ///
    /// INVARIANT: the caller makes that the `latest`, durably, before it shows it or takes the next request.
    pub fn add(
        &self,
        keys: &KeyRing,
        latest: Option<&Checkpoint>,
        request: &str,
        seconds: u64,
    ) -> Result<Checkpoint, Declined> {
        let (old, proof, note) = request
            .strip_prefix("old ")
            .and_then(read)
            .ok_or(Declined::Malformed)?;
        if note.lines().next() != Some(&Checkpoint::origin_of(&self.chain_id)) {
            return Err(Declined::OtherChain);
        }
        let mut new = Checkpoint::parse(note).map_err(|_| Declined::Malformed)?;
        let mut signed = new.signed(keys).map_err(|_| Declined::Unsigned)?;
        let mut nodes = BTreeSet::new();
        signed.retain(|(key, _)| key.retired_at.is_none() && nodes.insert(&key.node));
        if signed.len() < self.signers.max(1) {
            return Err(Declined::Unsigned);
        }
        if old > new.size {
            return Err(Declined::Malformed);
        }
        let seen = latest.map_or((0, Frontier::default().root()), Checkpoint::tree);
        if old != seen.0 {
            return Err(Declined::Has(seen.0));
        }
        let has_other_head = latest.is_some_and(|latest| old == new.size && latest.head != new.head);
        if has_other_head || !extends(new.tree(), seen, &proof) {
            return Err(Declined::Inconsistent);
        }
        let own = self.key.cosign(&self.signer, &new.body(), seconds);
        new.signatures = signed
            .into_iter()
            .map(|(_, line)| line.clone())
            .chain([own])
            .collect();
        Ok(new)
    }
}

#[cfg(test)]
mod tests;

//! Seals, which sign ranges of audit entries.
//!
//! Signing is too slow for the request path, so the leader signs committed entries in the
//! background. Section 16.2 of `docs/internals/specification.md` defines the format.
//!
//! A seal has one signature, over the hash of the last entry in its range. That hash depends on
//! every field of every earlier entry, so the signature covers them all.
//!
//! SP/1.0, the published protocol that Haltgate implements, also defines a signature for a single
//! entry. These signatures are not stored. [`SealedRange`] computes them on request.
//!
//! They detect nothing that a seal does not, but an organization's auditor receives only some
//! entries and cannot check a seal. Each node has its own key, so the log shows who signed a range.

use crate::canonical_encoding::{self, push_with_length};
use crate::chain::{ChainHead, is_chain_leading_to};
use crate::crypto::keyring::{KeyRing, PublicKey};
use crate::crypto::signer::Signer;
use crate::entry::Entry;
use crate::error::Error;

/// The maximum number of entries in one seal. A verifier keeps a whole range in memory, which
/// typically takes a few megabytes.
pub const SEAL_ENTRIES_MAX: u64 = 4096;

/// The domain separator for chain signatures.
const SEAL_LABEL: &[u8] = b"haltgate audit seal v1\n";

haltgate_decision::stored! {
    /// The signature for one range of entries.
    ///
    /// The seals of a chain cover consecutive ranges without gaps. A seal is not an audit entry.
    pub struct Seal {
        /// The sequence number of the first entry.
        0 from: u64,
        /// The sequence number of the last entry.
        1 to: u64,
        /// The ID of the key that made the signature.
        2 key_id: String,
        /// An Ed25519 signature over a domain separator, the chain ID, the range and the hash of
        /// the last entry. It covers the other entries through the hash chain.
        #[cbor(with = "minicbor::bytes")]
        3 chain_signature: [u8; 64],
    }
}

/// Signs a range of entries.
///
/// # Errors
/// Returns [`Error::InvalidSealRange`] unless `entries` are 1 to [`SEAL_ENTRIES_MAX`] consecutive, linked
/// entries of one chain.
pub fn seal(signer: &Signer, entries: &[Entry]) -> Result<Seal, Error> {
    let max = SEAL_ENTRIES_MAX;
    let (last, earlier) = entries.split_last().ok_or(Error::InvalidSealRange { max })?;
    if u64::try_from(entries.len()).unwrap_or(u64::MAX) > max || !is_chain_leading_to(earlier, last) {
        return Err(Error::InvalidSealRange { max });
    }
    Ok(Seal::sign(
        signer,
        earlier.first().unwrap_or(last).sequence,
        &ChainHead::at(last),
    ))
}

impl Seal {
    /// Signs the range from the entry `from` to the entry `last`. This authenticates the earlier
    /// entries only if the caller has checked or computed their links.
    pub fn sign(signer: &Signer, from: u64, last: &ChainHead) -> Self {
        let message = chain_message(&last.chain_id, from, last.sequence, &last.hash);
        Self {
            from,
            to: last.sequence,
            key_id: signer.key_id().to_owned(),
            chain_signature: signer.sign(&message),
        }
    }

    /// Returns the number of entries in the range.
    pub fn entry_count(&self) -> usize {
        usize::try_from(self.to.saturating_add(1).saturating_sub(self.from)).unwrap_or(usize::MAX)
    }

    /// Returns whether the range contains the entry `sequence`.
    pub fn covers(&self, sequence: u64) -> bool {
        (self.from..=self.to).contains(&sequence)
    }

    /// Checks that the range is valid and is not too long.
    pub fn check_shape(&self) -> Result<(), Error> {
        let (from, to) = (self.from, self.to);
        match to.checked_sub(from) {
            Some(distance) if from > 0 && distance < SEAL_ENTRIES_MAX => Ok(()),
            _ => Err(Error::SealMalformed { from, to }),
        }
    }

    /// Verifies that `entries` are exactly the entries that `key` sealed, in order.
    ///
    /// # Errors
    /// Fails if the entries do not match the range or are not linked, or if the signature is not
    /// valid for `key`.
    pub fn verify(&self, key: &PublicKey, entries: &[Entry]) -> Result<(), Error> {
        self.check_shape()?;
        let (from, to, max) = (self.from, self.to, SEAL_ENTRIES_MAX);
        let range = entries
            .split_last()
            .filter(|_| entries.len() == self.entry_count());
        let (last, earlier) = range.ok_or(Error::InvalidSealRange { max })?;
        if last.sequence != to || !is_chain_leading_to(earlier, last) {
            return Err(Error::ChainSignature { from, to });
        }
        self.verify_head(key, &last.chain_id, &canonical_encoding::hash(last))
    }

    /// Verifies the signature against the hash of the last entry. This authenticates the other
    /// entries only if the caller has checked or computed their links.
    pub fn verify_head(&self, key: &PublicKey, chain_id: &str, last_hash: &[u8; 32]) -> Result<(), Error> {
        let (from, to) = (self.from, self.to);
        let is_valid = key.verifies(
            &chain_message(chain_id, from, to, last_hash),
            &self.chain_signature,
        );
        is_valid.ok_or(Error::ChainSignature { from, to })
    }
}

/// A range of entries that has been verified against its seal.
///
/// This is the only way to sign a single entry, so that a node never signs an entry that was
/// modified on its disk.
#[derive(Debug)]
pub struct SealedRange(Vec<Entry>);

impl SealedRange {
    /// Verifies `entries` against `seal`, whose key must be in `keys`.
    pub fn verify(seal: &Seal, keys: &KeyRing, entries: Vec<Entry>) -> Result<Self, Error> {
        seal.verify(keys.signing(&seal.key_id, seal.to)?, &entries)?;
        Ok(Self(entries))
    }

    /// Signs an entry. Returns `None` unless it is identical to an entry of this range.
    pub fn sign_entry(&self, signer: &Signer, entry: &Entry) -> Option<EntrySignature> {
        self.0.contains(entry).then(|| EntrySignature {
            key_id: signer.key_id().to_owned(),
            signature: signer.sign(&canonical_encoding::signed_bytes(entry)),
        })
    }
}

/// The signature of a single entry, which is field 14 of SP/1.0's `AuditEntry`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntrySignature {
    /// The ID of the key that made the signature.
    pub key_id: String,
    /// An Ed25519 signature over the entry's fields 1–13.
    pub signature: [u8; 64],
}

impl EntrySignature {
    /// Returns whether `key` made this signature for `entry`.
    pub fn verifies(&self, key: &PublicKey, entry: &Entry) -> bool {
        key.verifies(&canonical_encoding::signed_bytes(entry), &self.signature)
    }
}

fn chain_message(chain_id: &str, from: u64, to: u64, last_hash: &[u8; 32]) -> Vec<u8> {
    let mut message = SEAL_LABEL.to_vec();
    push_with_length(&mut message, chain_id.as_bytes());
    message.extend_from_slice(&from.to_be_bytes());
    message.extend_from_slice(&to.to_be_bytes());
    message.extend_from_slice(last_hash);
    message
}

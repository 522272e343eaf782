//! Seals, which sign ranges of audit entries.
//!
//! Signing is too slow for the request path, so the leader signs committed entries in the
//! background. Section 16.2 of `docs/internals/specification.md` defines the format.
//!
//! SP/1.0, the published protocol that Haltgate implements, requires one signature per entry. That
//! signature covers only the entry's fields 1–13, and not the hash that links the entry to the
//! previous one. A seal therefore also has a chain signature, which covers every field and link.

use crate::canonical_encoding::{self, push_with_length};
use crate::chain::is_chain_leading_to;
use crate::crypto::keyring::PublicKey;
use crate::crypto::signer::Signer;
use crate::entry::Entry;
use crate::error::Error;

/// The maximum number of entries in one seal. 4,096 signatures take about 100 ms to compute and 256
/// KiB to store, which is the size limit of a Raft log entry.
pub const SEAL_ENTRIES_MAX: u64 = 4096;

/// The domain separator for chain signatures.
const SEAL_LABEL: &[u8] = b"haltgate audit seal v1\n";

decision::stored! {
    /// The signatures for one range of entries.
    ///
    /// The seals of a chain cover consecutive ranges without gaps. A seal is not an audit entry.
    pub struct Seal {
        /// The sequence number of the first entry.
        0 from: u64,
        /// The sequence number of the last entry.
        1 to: u64,
        /// The ID of the key that made all the signatures.
        2 key_id: String,
        /// One Ed25519 signature per entry, in order. Each is computed over the entry's fields
        /// 1–13.
        #[cbor(with = "crate::cbor_array")]
        3 signatures: Vec<[u8; 64]>,
        /// An Ed25519 signature over a domain separator, the chain ID, the range and the hash of
        /// the last entry. It covers the other entries through the hash chain.
        #[cbor(with = "minicbor::bytes")]
        4 chain_signature: [u8; 64],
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
    let (from, to) = (earlier.first().unwrap_or(last).sequence, last.sequence);
    let message = chain_message(&last.chain_id, from, to, &canonical_encoding::hash(last));
    Ok(Seal {
        from,
        to,
        key_id: signer.key_id().to_owned(),
        signatures: entries
            .iter()
            .map(|entry| signer.sign(&canonical_encoding::signed_bytes(entry)))
            .collect(),
        chain_signature: signer.sign(&message),
    })
}

impl Seal {
    /// Checks that the range is valid, is not too long, and has one signature per entry.
    pub fn check_shape(&self) -> Result<(), Error> {
        let signatures = u64::try_from(self.signatures.len()).unwrap_or(u64::MAX);
        let (from, to) = (self.from, self.to);
        let count = to.checked_sub(from).and_then(|distance| distance.checked_add(1));
        if from == 0 || count != Some(signatures) || signatures > SEAL_ENTRIES_MAX {
            return Err(Error::SealMalformed { from, to, signatures });
        }
        Ok(())
    }

    /// Verifies all signatures against the entries of the range, which must be in order.
    ///
    /// # Errors
    /// Fails if the entries do not match the range, or if a signature is not valid for `key`.
    pub fn verify(&self, key: &PublicKey, entries: &[Entry]) -> Result<(), Error> {
        self.check_shape()?;
        let (from, to, max) = (self.from, self.to, SEAL_ENTRIES_MAX);
        let last = entries.last().filter(|_| entries.len() == self.signatures.len());
        let last = last.ok_or(Error::InvalidSealRange { max })?;
        if !self.chain_signature_verifies(key, &last.chain_id, &canonical_encoding::hash(last)) {
            return Err(Error::ChainSignature { from, to });
        }
        let messages: Vec<Vec<u8>> = entries.iter().map(canonical_encoding::signed_bytes).collect();
        let signed = messages.iter().map(Vec::as_slice).zip(&self.signatures);
        let is_valid = key.verifies_batch(&signed.collect::<Vec<_>>());
        is_valid.then_some(()).ok_or(Error::EntrySignature)
    }

    /// Returns whether the chain signature is valid for `key` and a range that ends in `last_hash`.
    pub fn chain_signature_verifies(&self, key: &PublicKey, chain_id: &str, last_hash: &[u8; 32]) -> bool {
        let message = chain_message(chain_id, self.from, self.to, last_hash);
        key.verifies(&message, &self.chain_signature)
    }

    /// Returns whether the signature of the entry `sequence` is valid for `key` and `signed_bytes`.
    pub fn entry_signature_verifies(&self, key: &PublicKey, sequence: u64, signed_bytes: &[u8]) -> bool {
        // Use the batch equation even for one signature, so that the result always agrees with
        // `verify`.
        self.signature(sequence)
            .is_some_and(|signature| key.verifies_batch(&[(signed_bytes, signature)]))
    }

    /// Returns the signature of an entry, or `None` if it is outside the range.
    pub fn signature(&self, sequence: u64) -> Option<&[u8; 64]> {
        let offset = sequence.checked_sub(self.from)?;
        self.signatures.get(usize::try_from(offset).ok()?)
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

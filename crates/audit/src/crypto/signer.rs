//! Ed25519 signing keys, and the identifiers that are derived from public keys.

use std::fmt;

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use haltgate_decision::{Digest, hex};

/// An Ed25519 signing key. It is zeroized on drop, and its `Debug` output shows only the key ID.
pub struct Signer {
    key: SigningKey,
    key_id: String,
}

impl Signer {
    /// Creates a key from a 32-byte secret seed (RFC 8032). The caller must generate the seed from
    /// a secure random source.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        let key = SigningKey::from_bytes(seed);
        let key_id = key_id(&key.verifying_key().to_bytes());
        Self { key, key_id }
    }

    /// Returns the [`key_id`] of the public key.
    pub fn key_id(&self) -> &str {
        &self.key_id
    }

    /// Returns the public key.
    pub fn public(&self) -> [u8; 32] {
        self.key.verifying_key().to_bytes()
    }

    pub(crate) fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.key.sign(message).to_bytes()
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer")
            .field("key_id", &self.key_id)
            .finish_non_exhaustive()
    }
}

/// Verifies a signature in strict mode, which rejects malleable signatures and weak keys.
pub fn verifies(public: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    VerifyingKey::from_bytes(public)
        .and_then(|key| key.verify_strict(message, &Signature::from_slice(signature)?))
        .is_ok()
}

/// Returns whether the bytes are a well-formed Ed25519 public key that is not weak. Anyone can
/// forge signatures for a weak key.
pub fn is_valid_key(public: &[u8; 32]) -> bool {
    VerifyingKey::from_bytes(public).is_ok_and(|key| !key.is_weak())
}

/// Returns the ID of a public key, which is the first 8 bytes of its SHA-256 hash in hexadecimal.
pub fn key_id(public: &[u8; 32]) -> String {
    fingerprint(public, 8)
}

/// Builds the ID of a new chain from random bytes and the public key of the node that bootstraps
/// the cluster.
///
/// The ID commits to that key. An auditor who knows the chain ID or the hash of the first entry can
/// therefore authenticate the first signing key.
pub fn chain_id(random: &[u8; 8], bootstrap_key: &[u8; 32]) -> String {
    format!("{}-{}", hex(random), fingerprint(bootstrap_key, 16))
}

/// Returns whether `chain_id` was derived from this public key by [`chain_id`].
pub fn is_bootstrap_key(chain_id: &str, public: &[u8; 32]) -> bool {
    chain_id
        .split_once('-')
        .is_some_and(|(_, bootstrap_key)| bootstrap_key == fingerprint(public, 16))
}

fn fingerprint(public: &[u8; 32], bytes: usize) -> String {
    hex(Digest::sha256(public).as_bytes().get(..bytes).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::Signer;

    #[test]
    fn debug_output_shows_only_the_key_id() {
        let signer = Signer::from_seed(&[7; 32]);
        assert_eq!(signer.key_id().len(), 16);
        assert_eq!(
            format!("{signer:?}"),
            format!("Signer {{ key_id: {:?}, .. }}", signer.key_id())
        );
    }
}

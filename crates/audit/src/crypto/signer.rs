use std::fmt;

use decision::{Digest, hex};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};

/// A node's Ed25519 signing key; it is wiped when dropped and never printed.
pub struct Signer {
    key: SigningKey,
    key_id: String,
}

impl Signer {
    /// Takes the 32 secret bytes of RFC 8032; drawing them is the caller's work.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        let key = SigningKey::from_bytes(seed);
        let key_id = key_id(&key.verifying_key().to_bytes());
        Self { key, key_id }
    }

    pub fn key_id(&self) -> &str {
        &self.key_id
    }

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

/// Tells whether a key made the signature, by the strict rules (no malleable or weak ones).
pub(crate) fn verifies(public: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    VerifyingKey::from_bytes(public)
        .and_then(|key| key.verify_strict(message, &Signature::from_slice(signature)?))
        .is_ok()
}

/// Gives the id of a public key: the first 8 bytes of its SHA-256, in hex.
pub fn key_id(public: &[u8; 32]) -> String {
    digits(public, 8)
}

/// Names a new chain after its founder's key and some random digits: who knows the chain's id, or the hash of its first
/// entry, knows whose key began it (docs/internals/specification.md 16.3).
pub fn chain_id(random: &[u8; 8], founder: &[u8; 32]) -> String {
    format!("{}-{}", hex(random), digits(founder, 16))
}

/// Tells whether a chain is named after this key; chains of earlier releases are named after none.
pub fn is_founder(chain_id: &str, public: &[u8; 32]) -> bool {
    chain_id
        .split_once('-')
        .is_some_and(|(_, founder)| founder == digits(public, 16))
}

fn digits(public: &[u8; 32], bytes: usize) -> String {
    hex(Digest::sha256(public).as_bytes().get(..bytes).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::Signer;

    #[test]
    fn printed_signer_shows_its_key_id_only() {
        let signer = Signer::from_seed(&[7; 32]);
        assert_eq!(signer.key_id().len(), 16);
        assert_eq!(
            format!("{signer:?}"),
            format!("Signer {{ key_id: {:?}, .. }}", signer.key_id())
        );
    }
}

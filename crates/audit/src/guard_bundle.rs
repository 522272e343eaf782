//! Signed bundles of guards.
//!
//! A bundle is a set of guards that are written together. The policy owner signs the scope and
//! digest of each guard, and the state machine verifies that signature before it stores them.
//!
//! A guard's digest is the hash of its contents.

use haltgate_decision::Digest;

use crate::crypto::signer::{Signer, verifies};

/// The signed text of a bundle. It consists of a domain separator followed by one line per guard,
/// with the guard's scope and digest, in the order in which the guards are written.
#[derive(Debug)]
pub struct Bundle(String);

impl Bundle {
    /// Builds the text from the scope and digest of each guard.
    pub fn new(guards: impl IntoIterator<Item = (String, Digest)>) -> Self {
        let mut text = "haltgate bundle v1\n".to_owned();
        for (scope, digest) in guards {
            text.push_str(&format!("{scope} {digest}\n"));
        }
        Self(text)
    }

    /// Returns the text that is signed.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Signs the bundle with an Ed25519 key.
    pub fn sign(&self, signer: &Signer) -> [u8; 64] {
        signer.sign(self.0.as_bytes())
    }

    /// Returns whether `signature` is a valid signature of this bundle by the key `public`.
    pub fn is_signed(&self, public: &[u8; 32], signature: &[u8]) -> bool {
        verifies(public, self.0.as_bytes(), signature)
    }
}

#[cfg(test)]
mod tests {
    use super::{Bundle, Digest, Signer};

    #[test]
    fn signature_covers_exactly_the_bundle_text() {
        let bundle = |scope: &str| Bundle::new([(scope.to_owned(), Digest::new([0xab; 32]))]);
        assert_eq!(
            bundle("org/acme").text(),
            format!("haltgate bundle v1\norg/acme {}\n", "ab".repeat(32))
        );
        let signer = Signer::from_seed(&[1; 32]);
        let signature = bundle("org/acme").sign(&signer);
        assert!(bundle("org/acme").is_signed(&signer.public(), &signature));
        assert!(!bundle("org/other").is_signed(&signer.public(), &signature));
    }
}

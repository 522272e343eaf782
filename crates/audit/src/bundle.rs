//! Guards that are put together, as whoever answers for them signs them.

use decision::Digest;
use ed25519_dalek::{Signature, VerifyingKey};

use crate::crypto::signer::Signer;

/// What is signed: a label, then a line for each guard with its scope and its digest, in the order in which they are put.
#[derive(Debug)]
pub struct Bundle(String);

impl Bundle {
    pub fn of(guards: impl IntoIterator<Item = (String, Digest)>) -> Self {
        let lines = guards
            .into_iter()
            .map(|(scope, digest)| format!("{scope} {digest}\n"));
        Self(
            std::iter::once("haltgate bundle v1\n".to_owned())
                .chain(lines)
                .collect(),
        )
    }

    pub fn text(&self) -> &str {
        &self.0
    }

    pub fn sign(&self, signer: &Signer) -> [u8; 64] {
        signer.sign(self.0.as_bytes())
    }

    pub fn is_signed(&self, public: &[u8; 32], signature: &[u8]) -> bool {
        let checked = VerifyingKey::from_bytes(public)
            .and_then(|key| key.verify_strict(self.0.as_bytes(), &Signature::from_slice(signature)?));
        checked.is_ok()
    }
}

/// Says whether these bytes are a public key that only its owner can sign for.
pub fn is_key(public: &[u8; 32]) -> bool {
    VerifyingKey::from_bytes(public).is_ok_and(|key| !key.is_weak())
}

#[cfg(test)]
mod tests {
    use super::{Bundle, Digest, Signer};

    #[test]
    fn these_bytes_are_signed_and_no_others() {
        let of = |scope: &str| Bundle::of([(scope.to_owned(), Digest::new([0xab; 32]))]);
        assert_eq!(
            of("org/acme").text(),
            format!("haltgate bundle v1\norg/acme {}\n", "ab".repeat(32))
        );
        let signer = Signer::from_seed(&[1; 32]);
        let signature = of("org/acme").sign(&signer);
        assert!(of("org/acme").is_signed(&signer.public(), &signature));
        assert!(!of("org/other").is_signed(&signer.public(), &signature));
    }
}

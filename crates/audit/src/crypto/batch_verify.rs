//! Batch verification of Ed25519 signatures that were made with one key.
//!
//! Verifying a signature in a batch costs about a fifth as much as verifying it alone.
//!
//! This module uses the cofactored equation from RFC 8032, section 5.1.7,
//! `[8][s]B = [8]R + [8][k]A`, and rejects an `R` of small order. It multiplies each signature's
//! equation by a 128-bit coefficient and checks the sum. The coefficients are derived from a hash
//! of the whole batch, so the signer cannot choose them and all nodes compute the same result. The
//! cofactor ensures that a signature is accepted in a batch exactly if it is accepted alone.

use std::iter::once;

use curve25519_dalek::constants::ED25519_BASEPOINT_POINT as B;
use curve25519_dalek::edwards::{CompressedEdwardsY, EdwardsPoint};
use curve25519_dalek::scalar::Scalar;
use curve25519_dalek::traits::{IsIdentity as _, VartimeMultiscalarMul as _};
use sha2::{Digest as _, Sha512};

/// The domain separator for deriving the coefficients.
const LABEL: &[u8] = b"haltgate signatures together v1\n";

/// Returns whether every `(message, signature)` pair is valid for the key `public`.
pub(crate) fn verify_batch(public: &[u8; 32], signed: &[(&[u8], &[u8; 64])]) -> bool {
    let parse = |(message, signature): &(&[u8], &[u8; 64])| Terms::parse(public, message, signature);
    let Some(key) = CompressedEdwardsY(*public).decompress() else {
        return false;
    };
    let Some(batch) = signed.iter().map(parse).collect::<Option<Vec<_>>>() else {
        return false;
    };
    // Derive one coefficient per signature. Without them, the errors of two invalid signatures
    // could cancel out in the sum.
    let mut digest = Sha512::new_with_prefix(LABEL);
    for terms in &batch {
        digest.update(terms.k.as_bytes());
        digest.update(terms.s.as_bytes());
    }
    let seed = digest.finalize();
    let coefficient = |number: u64| {
        let digest = Sha512::new_with_prefix(seed).chain_update(number.to_be_bytes());
        let digest: [u8; 64] = digest.finalize().into();
        let low_bytes = digest.first_chunk().copied().unwrap_or_default();
        Scalar::from(u128::from_le_bytes(low_bytes))
    };
    let coefficients: Vec<Scalar> = (0..).map(coefficient).take(batch.len()).collect();
    let sum = |select: fn(&Terms) -> Scalar| -> Scalar {
        batch
            .iter()
            .zip(&coefficients)
            .map(|(terms, coefficient)| select(terms) * coefficient)
            .sum()
    };
    // With the coefficients z, compute -(Σ z·s)B + (Σ z·k)A + Σ z·R. Eight times this point is the
    // identity if every signature is valid.
    let scalars = [-sum(|terms| terms.s), sum(|terms| terms.k)]
        .into_iter()
        .chain(coefficients.iter().copied());
    let points = once(B).chain(once(key)).chain(batch.iter().map(|terms| terms.r));
    let total = EdwardsPoint::vartime_multiscalar_mul(scalars, points);
    total.mul_by_cofactor().is_identity()
}

/// The terms that one signature contributes to the verification equation. In that equation, `B` is
/// the base point and `A` is the public key.
struct Terms {
    /// The point `R`, which is the first half of the signature.
    r: EdwardsPoint,
    /// The second half of the signature.
    s: Scalar,
    /// The hash of `R`, the public key and the message.
    k: Scalar,
}

impl Terms {
    /// Returns `None` if `R` or `s` is not encoded canonically, or if `R` has small order.
    fn parse(public: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> Option<Self> {
        let (encoded_r, s) = (signature.first_chunk()?, signature.last_chunk()?);
        let r = CompressedEdwardsY(*encoded_r).decompress()?;
        if !is_canonical(encoded_r) || r.is_small_order() {
            return None;
        }
        let k = Sha512::new_with_prefix(encoded_r)
            .chain_update(public)
            .chain_update(message);
        Some(Self {
            r,
            s: Option::from(Scalar::from_canonical_bytes(*s))?,
            k: Scalar::from_bytes_mod_order_wide(&k.finalize().into()),
        })
    }
}

/// Returns whether a point's encoding is canonical. RFC 8032 requires the y coordinate, without the
/// sign bit of x, to be less than 2^255 − 19.
fn is_canonical(encoded: &[u8; 32]) -> bool {
    // 2^255 − 19 in little-endian order is 0xed, then 30 bytes of 0xff, then 0x7f.
    let [low, rest @ .., high] = encoded;
    *low < 0xed || rest.iter().any(|byte| *byte != 0xff) || high & 0x7f != 0x7f
}

#[cfg(test)]
mod tests {
    use curve25519_dalek::constants::{ED25519_BASEPOINT_POINT, EIGHT_TORSION};
    use curve25519_dalek::scalar::Scalar;
    use ed25519_dalek::{Signer as _, SigningKey};
    use sha2::{Digest as _, Sha512};

    use super::verify_batch;

    /// Returns messages of different lengths with their signatures.
    fn signed(key: &SigningKey, count: usize) -> Vec<(Vec<u8>, [u8; 64])> {
        let message = |number: usize| vec![u8::try_from(number % 256).unwrap(); number % 300];
        (0..count)
            .map(|number| (message(number), key.sign(&message(number)).to_bytes()))
            .collect()
    }

    fn verify(key: &SigningKey, signed: &[(Vec<u8>, [u8; 64])]) -> bool {
        let borrowed: Vec<(&[u8], &[u8; 64])> = signed
            .iter()
            .map(|(message, signature)| (message.as_slice(), signature))
            .collect();
        verify_batch(&key.verifying_key().to_bytes(), &borrowed)
    }

    #[test]
    fn any_flipped_bit_fails_the_batch() {
        let key = SigningKey::from_bytes(&[7; 32]);
        for count in [0, 1, 2, 17, 300] {
            assert!(verify(&key, &signed(&key, count)), "{count}");
        }
        let good = signed(&key, 40);
        for bit in 0..512 {
            let mut bad = good.clone();
            bad[bit % 40].1[bit / 8] ^= 1 << (bit % 8);
            assert!(!verify(&key, &bad), "bit {bit}");
        }
        let mut swapped = good.clone();
        let (first, second) = (swapped[1].1, swapped[2].1);
        (swapped[1].1, swapped[2].1) = (second, first);
        assert!(!verify(&key, &swapped));
        assert!(!verify(&SigningKey::from_bytes(&[8; 32]), &good));
    }

    #[test]
    fn small_order_and_noncanonical_points_are_rejected() {
        let key = SigningKey::from_bytes(&[7; 32]);
        let public = key.verifying_key().to_bytes();
        // y = 1 and y = 2^255 - 18 both encode the identity point, which corresponds to the nonce
        // 0.
        let (mut identity, mut noncanonical) = ([0; 32], [0xff; 32]);
        identity[0] = 1;
        (noncanonical[0], noncanonical[31]) = (0xee, 0x7f);
        for r in [identity, noncanonical] {
            let k = Sha512::new_with_prefix(r).chain_update(public).chain_update([1]);
            let k = Scalar::from_bytes_mod_order_wide(&k.finalize().into());
            let signature: [u8; 64] = [r, (k * key.to_scalar()).to_bytes()].concat().try_into().unwrap();
            assert!(!verify(&key, &[(vec![1], signature)]), "{r:02x?}");
        }
    }

    /// A signature with a torsion component passes some Ed25519 verification equations and fails
    /// others. If batch and single verification disagreed about it, the key's owner could write a
    /// log that every node accepts but an auditor rejects.
    #[test]
    fn batch_and_single_verification_agree() {
        let key = SigningKey::from_bytes(&[7; 32]);
        let public = key.verifying_key().to_bytes();
        let others = signed(&key, 9);
        for (number, torsion) in (0_u8..).zip(EIGHT_TORSION) {
            let nonce = Scalar::from(u64::from(number) + 5);
            let r = (ED25519_BASEPOINT_POINT * nonce + torsion).compress().to_bytes();
            let k = Sha512::new_with_prefix(r)
                .chain_update(public)
                .chain_update([number]);
            let k = Scalar::from_bytes_mod_order_wide(&k.finalize().into());
            let s = (nonce + k * key.to_scalar()).to_bytes();
            let signature: [u8; 64] = [r, s].concat().try_into().unwrap();
            let crafted = (vec![number], signature);
            assert!(verify(&key, std::slice::from_ref(&crafted)), "alone, {number}");
            let mut batch = others.clone();
            batch.push(crafted);
            assert!(verify(&key, &batch), "together, {number}");
        }
    }
}

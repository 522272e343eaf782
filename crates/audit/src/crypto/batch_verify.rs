//! Many Ed25519 signatures of one key, checked in one equation: each costs a fifth of what it costs alone.
//!
//! The equation is that of RFC 8032, 5.1.7, with the cofactor: `[8][s]B = [8]R + [8][k]A`, and R of small order is refused.
//! For many, each side is summed,
//! every signature times a number of 128 bits that whoever signed could not choose: it comes from a digest over all of
//! them. Alone or together, a signature is taken or refused alike, on every node.

use std::iter::once;

use curve25519_dalek::constants::ED25519_BASEPOINT_POINT as B;
use curve25519_dalek::edwards::{CompressedEdwardsY, EdwardsPoint};
use curve25519_dalek::scalar::Scalar;
use curve25519_dalek::traits::{IsIdentity as _, VartimeMultiscalarMul as _};
use sha2::{Digest as _, Sha512};

/// Separates the numbers of this equation from all else that is hashed.
const LABEL: &[u8] = b"haltgate signatures together v1\n";

/// Tells whether a key made all of these signatures, each over its message.
pub(crate) fn all_verify(public: &[u8; 32], signed: &[(&[u8], &[u8; 64])]) -> bool {
    let read = |(message, signature): &(&[u8], &[u8; 64])| Signed::read(public, message, signature);
    let (Some(key), Some(all)) = (
        CompressedEdwardsY(*public).decompress(),
        signed.iter().map(read).collect::<Option<Vec<_>>>(),
    ) else {
        return false;
    };
    let mut digest = Sha512::new_with_prefix(LABEL);
    for one in &all {
        digest.update(one.k.as_bytes());
        digest.update(one.s.as_bytes());
    }
    let seed = digest.finalize();
    let factor = |number: u64| {
        let digest = Sha512::new_with_prefix(seed).chain_update(number.to_be_bytes());
        let digest: [u8; 64] = digest.finalize().into();
        let half = digest.first_chunk().copied().unwrap_or_default();
        Scalar::from(u128::from_le_bytes(half))
    };
    let factors: Vec<Scalar> = (0..).map(factor).take(all.len()).collect();
    let sum = |of: fn(&Signed) -> Scalar| -> Scalar {
        all.iter()
            .zip(&factors)
            .map(|(one, factor)| of(one) * factor)
            .sum()
    };
    let scalars = [-sum(|one| one.s), sum(|one| one.k)]
        .into_iter()
        .chain(factors.iter().copied());
    let points = once(B).chain(once(key)).chain(all.iter().map(|one| one.r));
    let left = EdwardsPoint::vartime_multiscalar_mul(scalars, points);
    left.mul_by_cofactor().is_identity()
}

/// One signature over a message, as the equation has it.
struct Signed {
    r: EdwardsPoint,
    s: Scalar,
    k: Scalar,
}

impl Signed {
    fn read(public: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> Option<Self> {
        let (bytes, s) = (signature.first_chunk()?, signature.last_chunk()?);
        let r = Some(bytes)
            .filter(|bytes| is_reduced(bytes))
            .and_then(|bytes| CompressedEdwardsY(*bytes).decompress())?;
        let k = Sha512::new_with_prefix(bytes)
            .chain_update(public)
            .chain_update(message);
        (!r.is_small_order()).then_some(())?;
        Some(Self {
            r,
            s: Option::from(Scalar::from_canonical_bytes(*s))?,
            k: Scalar::from_bytes_mod_order_wide(&k.finalize().into()),
        })
    }
}

/// Whether a point's encoding is the one that RFC 8032 takes: its y, without the sign of x, is below 2^255 − 19.
fn is_reduced(encoded: &[u8; 32]) -> bool {
    let [least, rest @ .., most] = encoded;
    *least < 0xed || rest.iter().any(|byte| *byte != 0xff) || most & 0x7f != 0x7f
}

#[cfg(test)]
mod tests {
    use curve25519_dalek::constants::{ED25519_BASEPOINT_POINT, EIGHT_TORSION};
    use curve25519_dalek::scalar::Scalar;
    use ed25519_dalek::{Signer as _, SigningKey};
    use sha2::{Digest as _, Sha512};

    use super::all_verify;

    /// Messages of different lengths, and a key's signatures over them.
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
        all_verify(&key.verifying_key().to_bytes(), &borrowed)
    }

    #[test]
    fn one_flipped_bit_anywhere_spoils_all() {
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
    fn points_of_small_order_and_other_encodings_are_refused() {
        let key = SigningKey::from_bytes(&[7; 32]);
        let public = key.verifying_key().to_bytes();
        // 1 and 2^255 - 18 are one point, the neutral one, whose nonce is 0.
        let (mut neutral, mut other) = ([0; 32], [0xff; 32]);
        neutral[0] = 1;
        (other[0], other[31]) = (0xee, 0x7f);
        for r in [neutral, other] {
            let k = Sha512::new_with_prefix(r).chain_update(public).chain_update([1]);
            let k = Scalar::from_bytes_mod_order_wide(&k.finalize().into());
            let signature: [u8; 64] = [r, (k * key.to_scalar()).to_bytes()].concat().try_into().unwrap();
            assert!(!verify(&key, &[(vec![1], signature)]), "{r:02x?}");
        }
    }

    /// Only who has the key can make these. Taken together at times and refused alone, they would spoil an export of
    /// what every node had taken.
    #[test]
    fn what_is_taken_together_is_taken_alone() {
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
            let mut all = others.clone();
            all.push(crafted);
            assert!(verify(&key, &all), "together, {number}");
        }
    }
}

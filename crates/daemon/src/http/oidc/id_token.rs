//! What a provider's token says of somebody (`oidc`): it counts where the provider signed it, for us alone, and not long ago.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind, Result as Checked};
use jsonwebtoken::jwk::{Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::signature::{Error as Unsigned, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, decode, decode_header};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RSA_PSS_2048_8192_SHA256, RsaParameters,
    RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::{Map, Value};

pub type Claims = Map<String, Value>;

/// Those of a provider's keys that can be read, and sign.
pub fn readable(keys: Vec<Value>) -> JwkSet {
    let read = keys
        .into_iter()
        .filter_map(|key| serde_json::from_value::<Jwk>(key).ok());
    let signs = |key: &Jwk| key.common.public_key_use != Some(PublicKeyUse::Encryption);
    JwkSet {
        keys: read.filter(signs).collect(),
    }
}

/// The key that a token names; where there is only one, it need not.
pub fn key_of(token: &str, keys: &JwkSet) -> Option<DecodingKey> {
    let key = match (decode_header(token).ok()?.kid, keys.keys.as_slice()) {
        (Some(named), _) => keys.find(&named)?,
        (None, [only]) => only,
        (None, _) => return None,
    };
    DecodingKey::from_jwk(key).ok()
}

/// The claims of a token that counts.
///
/// # Errors
/// Why it does not, in words that quote nothing of it.
pub fn verified(token: &str, keys: &JwkSet, issuer: &str, client_id: &str) -> Result<Claims, &'static str> {
    let header = decode_header(token).map_err(|error| why(&error))?;
    let key = key_of(token, keys).ok_or("the provider has no such key")?;
    // INVARIANT: a token chooses only among ways to sign that need a key which the provider has alone: see `verifier`.
    let mut valid = Validation::new(header.alg);
    valid.set_required_spec_claims(&["aud", "exp", "iss", "sub"]);
    valid.set_audience(&[client_id]);
    valid.set_issuer(&[issuer]);
    valid.validate_nbf = true;
    let claims = decode::<Claims>(token, &key, &valid)
        .map_err(|error| why(&error))?
        .claims;
    let is_shared = claims
        .get("aud")
        .and_then(Value::as_array)
        .is_some_and(|all| all.len() > 1);
    match claims.get("azp") {
        None if !is_shared => Ok(claims),
        Some(party) if party.as_str() == Some(client_id) => Ok(claims),
        _ => Err("it was given to another client"),
    }
}

fn why(error: &Error) -> &'static str {
    match error.kind() {
        ErrorKind::ExpiredSignature => "its time is over",
        ErrorKind::ImmatureSignature => "its time has not begun",
        ErrorKind::InvalidIssuer => "another issuer gave it",
        ErrorKind::InvalidAudience => "it is for another client",
        ErrorKind::InvalidSignature => "it is not signed by the provider",
        ErrorKind::InvalidAlgorithm | ErrorKind::UnsupportedAlgorithm => {
            "it is signed in a way that proves nothing here"
        }
        _ => "it cannot be read",
    }
}

/// Tokens are checked by the library that checks TLS. It signs none.
pub static BY_RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    way: SignatureScheme,
    key: DecodingKey,
}

#[derive(Clone, Copy)]
enum SignatureScheme {
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

/// Public keys alone: who knows a shared secret could sign as well, and `none` is no way at all.
fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Checked<Box<dyn JwtVerifier>> {
    let way = match algorithm {
        Algorithm::RS256 => SignatureScheme::Rsa(&RSA_PKCS1_2048_8192_SHA256),
        Algorithm::PS256 => SignatureScheme::Rsa(&RSA_PSS_2048_8192_SHA256),
        Algorithm::ES256 => SignatureScheme::Curve(&ECDSA_P256_SHA256_FIXED),
        Algorithm::EdDSA => SignatureScheme::Curve(&ED25519),
        _ => return Err(ErrorKind::UnsupportedAlgorithm.into()),
    };
    if key.family() != algorithm.family() {
        return Err(ErrorKind::InvalidAlgorithm.into());
    }
    Ok(Box::new(RingVerifier {
        algorithm: *algorithm,
        way,
        key: key.clone(),
    }))
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Unsigned> {
        let verified = match (self.way, self.key.kind()) {
            (SignatureScheme::Rsa(way), DecodingKeyKind::RsaModulusExponent { n, e }) => {
                RsaPublicKeyComponents { n, e }.verify(way, message, signature)
            }
            (SignatureScheme::Curve(way), DecodingKeyKind::SecretOrDer(key)) => {
                UnparsedPublicKey::new(way, key).verify(message, signature)
            }
            _ => return Err(Unsigned::new()),
        };
        verified.map_err(|_unspecified| Unsigned::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

#[cfg(test)]
mod tests {
    use super::{BY_RING, verified};
    use jsonwebtoken::jwk::JwkSet;
    use serde::Deserialize;

    /// Made by another library, with keys that nobody has any more.
    const TOKENS: &str = include_str!("../../../tests/id_tokens.json");

    #[derive(Deserialize)]
    struct Tokens {
        signed: Vec<String>,
        /// With a public key as a shared secret; not at all; in other ways; with the key of another; with one that is gone.
        forged: Vec<String>,
    }

    #[test]
    fn only_what_the_provider_signed_counts_for_whom_it_is() {
        let _same = BY_RING.install_default();
        let keys: JwkSet = serde_json::from_str(TOKENS).unwrap();
        let Tokens { signed, forged } = serde_json::from_str(TOKENS).unwrap();
        let read = |token: &str| verified(token, &keys, "https://id.example", "haltgate");
        assert_eq!((signed.len(), forged.len()), (4, 7));
        for token in &signed {
            assert_eq!(read(token).unwrap()["sub"], "ada", "{token}");
            assert!(verified(token, &keys, "https://id.example/", "haltgate").is_err());
            assert!(verified(token, &keys, "https://id.example", "another").is_err());
            let (rest, signature) = token.rsplit_once('.').unwrap();
            let (header, claims) = rest.split_once('.').unwrap();
            let other = signed.iter().find(|other| *other != token).unwrap();
            let of_other = other.rsplit('.').next().unwrap();
            for changed in [
                format!("{header}.{claims}."),
                format!("{header}.{claims}.{of_other}"),
                format!("{header}.{}.{signature}", claims.replacen('e', "f", 1)),
            ] {
                assert!(read(&changed).is_err(), "{changed}");
            }
        }
        for token in &forged {
            assert!(read(token).is_err(), "{token}");
        }
    }
}

//! Validates OpenID Connect ID tokens.
//!
//! A token is valid if the identity provider signed it, it was issued to this client, and it has
//! not expired. Only asymmetric signature algorithms are accepted, which prevents JWT algorithm
//! confusion attacks.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind, Result as JwtResult};
use jsonwebtoken::jwk::{Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::signature::{Error as SignatureError, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, decode, decode_header};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RSA_PSS_2048_8192_SHA256, RsaParameters,
    RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::{Map, Value};

pub type Claims = Map<String, Value>;

/// The reason why an ID token is invalid. The messages never quote the token.
#[derive(Debug, thiserror::Error)]
pub enum IdTokenError {
    #[error("the signing key is not among the identity provider's keys")]
    UnknownKey,
    #[error(
        "the token was issued to another application (its azp claim does not match the configured client ID)"
    )]
    AuthorizedParty,
    #[error("the token's nonce does not match this sign-in attempt")]
    Nonce,
    #[error("{}", describe(.0))]
    Jwt(#[from] Error),
}

/// Returns the provider's signing keys, skipping encryption keys and keys that cannot be parsed.
pub fn signing_keys(keys: Vec<Value>) -> JwkSet {
    let parse = |key| serde_json::from_value::<Jwk>(key).ok();
    let mut keys: Vec<_> = keys.into_iter().filter_map(parse).collect();
    keys.retain(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption));
    JwkSet { keys }
}

/// Returns the key that the token's `kid` header names. The header is optional if there is only one
/// key.
pub fn find_key(token: &str, keys: &JwkSet) -> Option<DecodingKey> {
    let key = match (decode_header(token).ok()?.kid, keys.keys.as_slice()) {
        (Some(key_id), _) => keys.find(&key_id)?,
        (None, [only]) => only,
        (None, _) => return None,
    };
    DecodingKey::from_jwk(key).ok()
}

/// Validates a token and returns its claims. The caller must check the nonce.
pub fn verify(token: &str, keys: &JwkSet, issuer: &str, client_id: &str) -> Result<Claims, IdTokenError> {
    let header = decode_header(token)?;
    let key = find_key(token, keys).ok_or(IdTokenError::UnknownKey)?;
    // INVARIANT: the token chooses its algorithm, but `verifier` accepts only asymmetric ones.
    let mut validation = Validation::new(header.alg);
    validation.set_required_spec_claims(&["aud", "exp", "iss", "sub"]);
    validation.set_audience(&[client_id]);
    validation.set_issuer(&[issuer]);
    validation.validate_nbf = true;
    let claims = decode::<Claims>(token, &key, &validation)?.claims;
    // The authorized party (`azp`) must be this client. It may be omitted only if the token has a
    // single audience.
    let audiences = claims.get("aud").and_then(Value::as_array).map_or(1, Vec::len);
    match claims.get("azp") {
        None if audiences <= 1 => Ok(claims),
        Some(party) if party.as_str() == Some(client_id) => Ok(claims),
        _ => Err(IdTokenError::AuthorizedParty),
    }
}

fn describe(error: &Error) -> &'static str {
    match error.kind() {
        ErrorKind::ExpiredSignature => "token has expired",
        ErrorKind::ImmatureSignature => "token is not valid yet",
        ErrorKind::InvalidIssuer => "token was issued by another issuer",
        ErrorKind::InvalidAudience => "token was issued for another client",
        ErrorKind::InvalidSignature => "the signature is invalid",
        ErrorKind::InvalidAlgorithm | ErrorKind::UnsupportedAlgorithm => {
            "the signature algorithm is not allowed"
        }
        _ => "token is malformed",
    }
}

/// Verifies tokens with `ring`, which TLS already uses. It cannot sign tokens.
pub static RING_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    scheme: SignatureScheme,
    key: DecodingKey,
}

#[derive(Clone, Copy)]
enum SignatureScheme {
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

/// Returns a verifier for an asymmetric algorithm. HMAC is rejected because every holder of the
/// secret could forge tokens, and `none` has no signature.
fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> JwtResult<Box<dyn JwtVerifier>> {
    let scheme = match algorithm {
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
        scheme,
        key: key.clone(),
    }))
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), SignatureError> {
        let verified = match (self.scheme, self.key.kind()) {
            (SignatureScheme::Rsa(scheme), DecodingKeyKind::RsaModulusExponent { n, e }) => {
                RsaPublicKeyComponents { n, e }.verify(scheme, message, signature)
            }
            (SignatureScheme::Curve(scheme), DecodingKeyKind::SecretOrDer(key)) => {
                UnparsedPublicKey::new(scheme, key).verify(message, signature)
            }
            _ => return Err(SignatureError::new()),
        };
        verified.map_err(|_unspecified| SignatureError::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::jwk::JwkSet;
    use serde::Deserialize;

    use super::{RING_PROVIDER, verify};

    /// Tokens created with an independent library. The private keys were discarded.
    const TOKENS: &str = include_str!("../../../tests/id_tokens.json");

    #[derive(Deserialize)]
    struct Tokens {
        signed: Vec<String>,
        /// Tokens that use a public key as an HMAC secret, no signature, an unsupported algorithm,
        /// a foreign key or an unknown key.
        forged: Vec<String>,
    }

    #[test]
    fn only_correctly_signed_tokens_for_this_client_are_accepted() {
        let _installed = RING_PROVIDER.install_default();
        let keys: JwkSet = serde_json::from_str(TOKENS).unwrap();
        let Tokens { signed, forged } = serde_json::from_str(TOKENS).unwrap();
        let read = |token: &str| verify(token, &keys, "https://id.example", "haltgate");
        assert_eq!((signed.len(), forged.len()), (4, 7));
        for token in &signed {
            assert_eq!(read(token).unwrap()["sub"], "ada", "{token}");
            assert!(verify(token, &keys, "https://id.example/", "haltgate").is_err());
            assert!(verify(token, &keys, "https://id.example", "another").is_err());
            let (rest, signature) = token.rsplit_once('.').unwrap();
            let (header, claims) = rest.split_once('.').unwrap();
            let other = signed.iter().find(|other| *other != token).unwrap();
            let other_signature = other.rsplit('.').next().unwrap();
            for changed in [
                format!("{header}.{claims}."),
                format!("{header}.{claims}.{other_signature}"),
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

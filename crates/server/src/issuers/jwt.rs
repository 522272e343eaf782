//! Checks JSON Web Tokens (JWTs).
//!
//! Only asymmetric signature algorithms are accepted, which prevents algorithm confusion attacks.
//! Keys and key URLs in a token's header are ignored.

use std::time::Duration;

use base64ct::{Base64UrlUnpadded, Encoding as _};
use haltgate_decision::{DurationNs, Timestamp};
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result as JwtResult};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::signature::{Error as SignatureError, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, decode};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RSA_PSS_2048_8192_SHA256, RsaParameters,
    RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::{Map, Value};

pub type Claims = Map<String, Value>;

/// How far an issuer's clock may differ from this node's.
pub const CLOCK_SKEW_MAX: DurationNs = DurationNs::from_secs(60);

/// The check that a token failed. The messages contain nothing from the token, so they are safe to
/// log, and the log's limit on repeated lines applies to them.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum JwtError {
    #[error("the token is malformed; expected a signed JWT with the claims iss, aud, sub and exp")]
    Malformed,
    #[error("the token's algorithm is not allowed; use RS256, PS256, ES256 or EdDSA with a matching key")]
    Algorithm,
    #[error("the token's issuer is not trusted; compare its iss claim with `haltgate access issuer list`")]
    Issuer,
    #[error("the token's audience is wrong; compare its aud claim with `haltgate access issuer list`")]
    Audience,
    #[error("a person's ID token cannot be used as an API key; run `haltgate login`")]
    IdToken,
    #[error("the token has expired; get a new one from its issuer")]
    Expired,
    #[error("the token is not valid yet; check the clocks of the issuer and of this node")]
    NotYetValid,
    #[error("the token is valid for more than 48 hours; request a shorter lifetime from its issuer")]
    LongLived,
    #[error("the token's signing key is not among the issuer's keys; get a new token")]
    UnknownKey,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token was issued to another application (its azp claim does not match client_id)")]
    AuthorizedParty,
    #[error("the token's nonce does not match this sign-in attempt")]
    Nonce,
}

/// A token whose signature has not been checked. Its contents only select an issuer and a key.
pub struct UnverifiedJwt<'a> {
    text: &'a str,
    header: Claims,
    claims: Claims,
    algorithm: Algorithm,
    pub expires_at: Timestamp,
}

impl<'a> UnverifiedJwt<'a> {
    /// Parses a token and checks its algorithm.
    pub fn parse(text: &'a str) -> Result<Self, JwtError> {
        let mut objects = text
            .split('.')
            .map(|part| serde_json::from_slice::<Claims>(&Base64UrlUnpadded::decode_vec(part).ok()?).ok());
        let mut next = || objects.next().flatten().ok_or(JwtError::Malformed);
        let (header, claims) = (next()?, next()?);
        // No critical extension is supported (RFC 7515, section 4.1.11).
        if header.contains_key("crit") {
            return Err(JwtError::Malformed);
        }
        let algorithm = header
            .get("alg")
            .and_then(|name| name.as_str()?.parse::<Algorithm>().ok());
        Ok(Self {
            text,
            algorithm: algorithm
                .filter(|algorithm| scheme(*algorithm).is_some())
                .ok_or(JwtError::Algorithm)?,
            expires_at: claims.get("exp").and_then(timestamp).ok_or(JwtError::Malformed)?,
            header,
            claims,
        })
    }

    pub fn key_id(&self) -> Option<&str> {
        self.header.get("kid")?.as_str()
    }

    pub fn is_from(&self, issuer: &str) -> bool {
        self.claims.get("iss").and_then(Value::as_str) == Some(issuer)
    }

    pub fn is_for(&self, audience: &str) -> bool {
        let audiences = self.claims.get("aud").map(as_list).unwrap_or_default();
        audiences.iter().any(|value| value.as_str() == Some(audience))
    }

    /// Checks that the token is already valid, and has not been expired for `grace` or longer.
    pub fn check_times(&self, now: Timestamp, grace: DurationNs) -> Result<(), JwtError> {
        if self.expires_at.plus(grace) <= now {
            return Err(JwtError::Expired);
        }
        for start in ["nbf", "iat"]
            .into_iter()
            .filter_map(|name| self.claims.get(name))
        {
            if timestamp(start).ok_or(JwtError::Malformed)? > now.plus(CLOCK_SKEW_MAX) {
                return Err(JwtError::NotYetValid);
            }
        }
        Ok(())
    }

    /// Checks the signature, the issuer and the audience, but not the times. Returns the claims.
    pub fn verify(&self, key: &Jwk, issuer: &str, audience: &str) -> Result<Claims, JwtError> {
        let _already_installed = RING_PROVIDER.install_default();
        let key = DecodingKey::from_jwk(key).map_err(|_| JwtError::UnknownKey)?;
        // INVARIANT: the token chooses its algorithm, but `verifier` accepts only asymmetric ones.
        let mut validation = Validation::new(self.algorithm);
        validation.set_required_spec_claims(&["aud", "exp", "iss", "sub"]);
        validation.set_audience(&[audience]);
        validation.set_issuer(&[issuer]);
        validation.validate_exp = false;
        let decoded = decode::<Claims>(self.text, &key, &validation);
        decoded
            .map(|token| token.claims)
            .map_err(|error| match error.kind() {
                ErrorKind::InvalidIssuer => JwtError::Issuer,
                ErrorKind::InvalidAudience => JwtError::Audience,
                ErrorKind::InvalidSignature => JwtError::Signature,
                ErrorKind::InvalidAlgorithm => JwtError::Algorithm,
                _ => JwtError::Malformed,
            })
    }
}

/// Applies the further checks for an ID token (OpenID Connect Core 1.0, section 3.1.3.7).
pub fn check_id_token(claims: &Claims, client_id: &str, nonce: Option<&str>) -> Result<(), JwtError> {
    if nonce.is_some() && claims.get("nonce").and_then(Value::as_str) != nonce {
        return Err(JwtError::Nonce);
    }
    // The authorized party (`azp`) may be omitted only if the token has a single audience.
    match (claims.get("azp"), claims.get("aud").map(as_list)) {
        (None, Some([_])) => Ok(()),
        (Some(party), _) if party.as_str() == Some(client_id) => Ok(()),
        _ => Err(JwtError::AuthorizedParty),
    }
}

/// Returns the items of a claim that is either a list or a single value.
pub fn as_list(claim: &Value) -> &[Value] {
    claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice)
}

fn timestamp(seconds: &Value) -> Option<Timestamp> {
    let since_epoch = Duration::try_from_secs_f64(seconds.as_f64()?).ok()?;
    u64::try_from(since_epoch.as_nanos())
        .ok()
        .map(Timestamp::from_nanos)
}

/// Verifies tokens with `ring`, which TLS already uses. It cannot sign tokens.
static RING_PROVIDER: CryptoProvider = CryptoProvider {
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

/// Returns the scheme of an asymmetric algorithm. HMAC is rejected because every holder of the
/// secret could forge tokens.
fn scheme(algorithm: Algorithm) -> Option<SignatureScheme> {
    Some(match algorithm {
        Algorithm::RS256 => SignatureScheme::Rsa(&RSA_PKCS1_2048_8192_SHA256),
        Algorithm::PS256 => SignatureScheme::Rsa(&RSA_PSS_2048_8192_SHA256),
        Algorithm::ES256 => SignatureScheme::Curve(&ECDSA_P256_SHA256_FIXED),
        Algorithm::EdDSA => SignatureScheme::Curve(&ED25519),
        _ => return None,
    })
}

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> JwtResult<Box<dyn JwtVerifier>> {
    let scheme = scheme(*algorithm).ok_or(ErrorKind::UnsupportedAlgorithm)?;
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

    use super::{Claims, JwtError, UnverifiedJwt};

    /// Tokens created with an independent library. The private keys were discarded.
    const TOKENS: &str = include_str!("../../tests/id_tokens.json");

    #[derive(Deserialize)]
    struct Tokens {
        signed: Vec<String>,
        /// Tokens that use a public key as an HMAC secret, no signature, an unsupported algorithm,
        /// a foreign key or an unknown key.
        forged: Vec<String>,
    }

    fn verify(token: &str, keys: &JwkSet, issuer: &str, audience: &str) -> Result<Claims, JwtError> {
        let token = UnverifiedJwt::parse(token)?;
        let key = token
            .key_id()
            .and_then(|id| keys.find(id))
            .ok_or(JwtError::UnknownKey)?;
        token.verify(key, issuer, audience)
    }

    #[test]
    fn only_correctly_signed_tokens_for_this_client_are_accepted() {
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

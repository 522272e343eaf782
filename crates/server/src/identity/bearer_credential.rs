//! Bearer credentials for callers that have no client certificate.
//!
//! An API key has the form `hg_<id>_<secret>`, and a saved login `hg_login_<id>_<secret>`. The fixed
//! prefix lets secret scanners find both. Browsers use a console token, which is stored in a cookie.
//! The cluster stores only the SHA-256 digest of each secret.

use std::fmt;

use haltgate_cluster::{Entropy as _, SystemEntropy};
use haltgate_decision::{CredentialId, Digest};

const PREFIX: &str = "hg_";
/// The prefix of a login token.
pub const LOGIN_PREFIX: &str = "hg_login_";
const BASE62: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The number of base62 characters that encode 128 random bits.
const ID_LENGTH: usize = 22;
/// The number of base62 characters that encode 256 random bits.
const SECRET_LENGTH: usize = 43;
/// The number of hexadecimal digits (128 bits) of a token's digest that identify a console session.
/// Authentication compares the full digest.
const CONSOLE_SESSION_ID_LENGTH: usize = 32;

/// An API key or a login token, including its secret, which `Debug` omits.
#[derive(Debug)]
pub struct ApiKey {
    pub id: CredentialId,
    secret: Secret,
}

impl ApiKey {
    pub fn generate() -> Self {
        loop {
            // Parsing cannot fail, because every alphanumeric string of this length is a valid ID.
            // The loop runs once, and exists only to avoid an `unwrap`.
            if let Ok(id) = CredentialId::parse(&random_text(BASE62, ID_LENGTH)) {
                let secret = Secret(random_text(BASE62, SECRET_LENGTH));
                return Self { id, secret };
            }
        }
    }

    /// Parses a key that a caller presented. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text
            .strip_prefix(LOGIN_PREFIX)
            .or(text.strip_prefix(PREFIX))?
            .split_once('_')?;
        Some(Self {
            id: CredentialId::parse(id).ok()?,
            secret: Secret::parse(secret)?,
        })
    }

    /// Builds a key whose secret a client has chosen. Returns `None` if the secret is malformed.
    pub fn with_secret(id: CredentialId, secret: &str) -> Option<Self> {
        Some(Self {
            id,
            secret: Secret::parse(secret)?,
        })
    }

    /// Returns the complete key, including the secret.
    pub fn expose(&self) -> String {
        format!("{PREFIX}{}_{}", self.id, self.secret.0)
    }

    /// Returns the digest of the secret, which is the form that the cluster stores.
    pub fn digest(&self) -> Digest {
        Digest::sha256(self.secret.0.as_bytes())
    }

    /// Derives another secret. It cannot be computed from anything that the cluster stores.
    pub fn derive(&self, purpose: &str) -> Digest {
        Digest::sha256(format!("haltgate {purpose} v1\n{}", self.secret.0).as_bytes())
    }

    /// Returns the complete token of a login, including the secret.
    pub fn expose_login(&self) -> String {
        self.expose().replacen(PREFIX, LOGIN_PREFIX, 1)
    }
}

/// The 256-bit random secret of a console login link or browser session.
#[derive(Debug)]
pub struct ConsoleToken {
    id: CredentialId,
    secret: Secret,
}

impl ConsoleToken {
    /// Generates a random token.
    pub fn generate() -> Self {
        loop {
            // Parsing cannot fail here either, so this loop also runs once.
            if let Some(token) = Self::parse(&random_text(BASE62, SECRET_LENGTH)) {
                return token;
            }
        }
    }

    /// Parses a token from a login link or a cookie. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let secret = Secret::parse(text)?;
        let digest = Digest::sha256(text.as_bytes()).to_string();
        let id = CredentialId::parse(digest.get(..CONSOLE_SESSION_ID_LENGTH)?).ok()?;
        Some(Self { id, secret })
    }

    /// Returns the ID of the console session, which is derived from the digest.
    pub fn id(&self) -> &CredentialId {
        &self.id
    }

    /// Returns the secret that the browser presents.
    pub fn secret(&self) -> &str {
        &self.secret.0
    }

    /// Returns the digest of the secret, which is the form that the cluster stores.
    pub fn digest(&self) -> Digest {
        Digest::sha256(self.secret.0.as_bytes())
    }
}

/// The secret part of a credential, which `Debug` does not print.
struct Secret(String);

impl Secret {
    fn parse(text: &str) -> Option<Self> {
        let is_valid = text.len() == SECRET_LENGTH && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_valid.then(|| Self(text.to_owned()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

/// Returns `count` uniformly random characters of an ASCII alphabet.
pub fn random_text(alphabet: &[u8], count: usize) -> String {
    let mut text = String::with_capacity(count);
    while text.len() < count {
        let mut random = [0; 64];
        SystemEntropy.fill(&mut random);
        // Rejection sampling avoids modulo bias. No alphabet has more than 64 characters.
        let chosen = random
            .iter()
            .filter_map(|byte| alphabet.get(usize::from(byte % 64)));
        text.extend(chosen.copied().map(char::from).take(count - text.len()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::ApiKey;

    #[test]
    fn api_key_round_trips_and_debug_omits_secret() {
        let key = ApiKey::generate();
        let text = key.expose();
        assert_eq!(text.len(), 3 + 22 + 1 + 43);
        let read = ApiKey::parse(&text).unwrap();
        assert_eq!((&read.id, read.digest()), (&key.id, key.digest()));
        assert_ne!(ApiKey::generate().digest(), key.digest());
        // The secret starts at byte 26, after `hg_`, the ID and `_`. The whole key has 69 bytes.
        assert!(!format!("{key:?}").contains(&text[26..]));
        for malformed in [
            "",
            "hg_",
            "hg_a_b",
            &text[..68],
            &format!("{text}a"),
            &text.replace("hg_", "sk_"),
        ] {
            assert!(ApiKey::parse(malformed).is_none(), "{malformed}");
        }
    }
}

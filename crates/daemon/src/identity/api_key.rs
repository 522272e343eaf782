//! What callers show who have no certificate: agents a key, `hg_<id>_<secret>`, whose prefix lets scanners find it where it
//! leaked; browsers what their cookie has.

use std::fmt;

use cluster::{Entropy as _, SystemEntropy};
use decision::{CredentialId, Digest};

const PREFIX: &str = "hg_";
const LETTERS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// Letters of 128 and of 256 random bits.
const ID: usize = 22;
const SECRET: usize = 43;
/// Letters of a digest that name a browser's session: 128 bits, and all of them are compared.
const PASS_ID: usize = 32;

/// A key as its holder has it. It is never printed but to whoever issued it.
pub struct ApiKey {
    pub id: CredentialId,
    secret: String,
}

impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl ApiKey {
    pub fn generate() -> Self {
        loop {
            // No text of letters and digits is refused.
            if let Ok(id) = CredentialId::parse(&letters(ID)) {
                return Self {
                    id,
                    secret: letters(SECRET),
                };
            }
        }
    }

    /// Reads what a caller shows; none where it is no key.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
        let is_secret = secret.len() == SECRET && secret.bytes().all(|byte| byte.is_ascii_alphanumeric());
        Some(Self {
            id: CredentialId::parse(id).ok()?,
            secret: secret.to_owned(),
        })
        .filter(|_| is_secret)
    }

    pub fn expose(&self) -> String {
        format!("{PREFIX}{}_{}", self.id, self.secret)
    }

    /// What the cluster keeps of it.
    pub fn digest(&self) -> Digest {
        Digest::of(self.secret.as_bytes())
    }
}

/// What opens the console: 256 random bits, whose SHA-256 says which session it is.
pub struct ConsoleToken {
    id: CredentialId,
    secret: String,
}

impl fmt::Debug for ConsoleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pass")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl ConsoleToken {
    pub fn generate() -> Self {
        loop {
            if let Some(pass) = Self::parse(&letters(SECRET)) {
                return pass;
            }
        }
    }

    /// Reads what a link or a cookie has; none where it is nothing of ours.
    pub fn parse(text: &str) -> Option<Self> {
        let is_secret = text.len() == SECRET && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let digest = Digest::of(text.as_bytes()).to_string();
        let id = CredentialId::parse(digest.get(..PASS_ID)?).ok()?;
        is_secret.then(|| Self {
            id,
            secret: text.to_owned(),
        })
    }

    pub fn id(&self) -> &CredentialId {
        &self.id
    }

    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// What the cluster keeps of it.
    pub fn digest(&self) -> Digest {
        Digest::of(self.secret.as_bytes())
    }
}

/// So many letters, each as likely as any other.
fn letters(count: usize) -> String {
    let mut text = String::with_capacity(count);
    while text.len() < count {
        let mut drawn = [0; 64];
        SystemEntropy.fill(&mut drawn);
        // Four times all letters are 248: higher numbers would make some likelier.
        let fair = drawn.iter().filter(|byte| **byte < 248);
        let letter = |byte: &u8| LETTERS.get(usize::from(byte % 62)).copied().map(char::from);
        text.extend(fair.filter_map(letter).take(count - text.len()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::ApiKey;

    #[test]
    fn a_key_reads_back_and_tells_nothing_by_its_way() {
        let key = ApiKey::generate();
        let shown = key.expose();
        assert_eq!(shown.len(), 3 + 22 + 1 + 43);
        let read = ApiKey::parse(&shown).unwrap();
        assert_eq!((&read.id, read.digest()), (&key.id, key.digest()));
        assert_ne!(ApiKey::generate().digest(), key.digest());
        assert!(!format!("{key:?}").contains(&shown[26..]));
        for wrong in [
            "",
            "hg_",
            "hg_a_b",
            &shown[..68],
            &format!("{shown}a"),
            &shown.replace("hg_", "sk_"),
        ] {
            assert!(ApiKey::parse(wrong).is_none(), "{wrong}");
        }
    }
}

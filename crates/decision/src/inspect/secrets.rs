//! Detection of API keys, access tokens and private keys in arbitrary strings.
//!
//! Detection relies on the well-known prefixes and markers that issuers put in their secrets. It
//! does not find passwords or other secrets without such a marker.

use crate::inspector_signal::{Signal, Signals};

/// Known secret formats: their prefixes, their minimum length, and the signal to report.
const SECRET_FORMATS: [(&[&str], usize, Signal); 5] = [
    (&["AKIA", "ASIA", "sk_live_", "rk_live_"], 20, Signal::SecretKey),
    (&["sk-", "AIza", "hg_"], 32, Signal::SecretKey),
    (
        &["ghp_", "gho_", "ghu_", "ghs_", "ghr_", "github_pat_", "glpat-"],
        16,
        Signal::SecretToken,
    ),
    (
        &[
            "xoxb-", "xoxp-", "xoxa-", "xapp-", "eyJhbGci", "eyJ0eXAi", "eyJraWQi",
        ],
        20,
        Signal::SecretToken,
    ),
    (&["npm_", "hf_", "pypi-"], 36, Signal::SecretToken),
];

/// Returns the signals for the secrets in `text`.
pub(super) fn detect(text: &str) -> Signals {
    let mut found = Signals::NONE;
    // No recognized secret is shorter than 16 bytes.
    if text.len() < 16 {
        return found;
    }
    let has_key = text.contains("PRIVATE KEY-----") || text.contains("PRIVATE KEY BLOCK-----");
    found.insert_if(Signal::SecretPrivateKey, has_key);
    let mut previous: &[u8] = b"";
    let is_separator = |byte: &u8| !byte.is_ascii_alphanumeric() && !matches!(byte, b'_' | b'-');
    for word in text.as_bytes().split(is_separator) {
        // Exclude identifiers from source code, which tend to have short parts and no digits.
        let looks_random = || {
            let mut parts = word.split(|byte| matches!(byte, b'_' | b'-'));
            word.iter().any(u8::is_ascii_digit) || parts.any(|part| part.len() >= 20)
        };
        if word.len() >= 16 && looks_random() {
            for (prefixes, min_length, signal) in SECRET_FORMATS {
                let has_prefix = || prefixes.iter().any(|prefix| word.starts_with(prefix.as_bytes()));
                found.insert_if(signal, word.len() >= min_length && has_prefix());
            }
            // A random-looking word after `Bearer` is a token, whatever its prefix.
            found.insert_if(Signal::SecretToken, previous == b"Bearer");
        }
        previous = word;
    }
    found
}

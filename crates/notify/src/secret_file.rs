//! Reads secret files. They are read on every use, so secrets can be rotated without a restart.

use std::path::Path;

use base64ct::{Base64, Encoding as _};
use hmac::{Hmac, KeyInit as _};
use sha2::Sha256;

use crate::error::ChannelError;

/// Returns the trimmed contents of a secret file.
///
/// An empty file is an error. A file can be empty briefly while it is being replaced, and an
/// attacker could forge an HMAC signature that uses an empty key.
pub fn read(file: &Path) -> Result<String, ChannelError> {
    let text = std::fs::read_to_string(file)
        .map_err(|error| ChannelError::UnreadableSecret(file.to_owned(), error))?;
    match text.trim() {
        "" => Err(ChannelError::EmptySecret(file.to_owned())),
        secret => Ok(secret.to_owned()),
    }
}

/// Returns an HMAC that is keyed with the Standard Webhooks secret in a file.
pub fn webhook_hmac(file: &Path) -> Result<Hmac<Sha256>, ChannelError> {
    parse_webhook_secret(&read(file)?).ok_or_else(|| ChannelError::InvalidSecret(file.display().to_string()))
}

/// Returns an HMAC that is keyed with a Standard Webhooks secret (`whsec_…`). Keys shorter than 24
/// bytes are rejected because they could be guessed.
pub fn parse_webhook_secret(secret: &str) -> Option<Hmac<Sha256>> {
    let key = Base64::decode_vec(secret.trim_prefix("whsec_")).ok();
    key.filter(|key| (24..=64).contains(&key.len()))
        .and_then(|key| Hmac::new_from_slice(&key).ok())
}

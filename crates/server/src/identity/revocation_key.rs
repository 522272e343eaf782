//! Derives the keys by which a certificate can be revoked, and validates a revocation, both for a
//! running cluster and for a restore.

use haltgate_conversions::admin;
use haltgate_decision::identity::parse_uri;
use haltgate_decision::{Digest, hex};
use haltgate_protocol::ValidationError;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_state_machine::command::{Principal, SetRevocation};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Returns the two identifiers, other than its identity, by which a certificate can be revoked: its
/// serial number and the digest of its public key. The list is empty if the certificate is
/// malformed, in which case it has no identity either.
pub fn revocation_keys(der: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return Vec::new();
    };
    let serial = serial_revocation_key(certificate.raw_serial());
    let key = Digest::sha256(certificate.public_key().raw);
    vec![serial, format!("spki/{key}")]
}

/// Formats a certificate's serial number as a revocation key.
pub(crate) fn serial_revocation_key(raw: &[u8]) -> String {
    format!("serial/{}", hex(raw).trim_start_matches('0'))
}

/// Parses an `Identities.Revoke` request.
pub(crate) fn parse_revocation(
    message: &proto::IdentitiesRevokeRequest,
    by: Principal,
) -> Result<SetRevocation, ValidationError> {
    let revocation = admin::revoke(message, by)?;
    check_revocation_key(&revocation.revocation_key)?;
    Ok(revocation)
}

/// Rejects a revocation key that no certificate can have. Otherwise a typo would look like a
/// successful revocation.
fn check_revocation_key(revocation_key: &str) -> Result<(), ValidationError> {
    let is_hex = |digits: &str, min_len: usize| {
        digits.len() >= min_len && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    };
    let is_valid = match revocation_key.split_once('/') {
        Some(("serial", serial)) => is_hex(serial, 1),
        Some(("spki", hash)) => is_hex(hash, 64) && hash.len() == 64,
        // Any other key must be an identity path. The trust domain `x` is only a placeholder.
        _ => parse_uri("x", &format!("spiffe://x/{revocation_key}")).is_ok(),
    };
    if is_valid {
        return Ok(());
    }
    let reason = "must have the form org/ORG/ROLE/NAME, cluster/ROLE/NAME, node/ID, serial/HEX or spki/HEX";
    Err(ValidationError::new("identity", reason))
}

//! Validates a revocation, both for a running cluster and for a restore.

use haltgate_state_machine::command::{Principal, SetRevocation};
use haltgate_wire::proto::haltgate::admin::v1 as proto;
use haltgate_wire::{ValidationError, admin};

use crate::identity::parse_uri;

/// Parses an `Identities.Revoke` request.
pub fn parse_revocation(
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

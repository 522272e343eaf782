//! Maps a caller to the key under which its resource usage is counted.

use haltgate_decision::identity::Identity;
use haltgate_limits::QuotaKey;

/// Returns the key of an authenticated caller, which counts against both its identity and its
/// organization.
pub fn for_identity(identity: &Identity) -> QuotaKey {
    let organization = match identity {
        // Agents that use up their organization's share must not block the proxy's reports.
        Identity::Proxy { .. } => None,
        _ => identity.organization().map(|id| id.as_str()),
    };
    let key = QuotaKey::new(organization, &identity.to_string());
    match identity {
        Identity::User { .. } if !identity.is_member() => key.reserved(),
        _ => key,
    }
}

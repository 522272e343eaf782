//! Maps a caller to the key under which its resource usage is counted.

use std::net::{IpAddr, Ipv6Addr};

use haltgate_cluster::QuotaKey;

use crate::identity::Identity;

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

/// Returns the key of an unauthenticated client: its IPv4 address or its IPv6 /64 prefix. A client
/// usually controls a whole /64, so individual IPv6 addresses would let it evade the quota.
pub fn for_address(address: IpAddr) -> QuotaKey {
    let network = match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from(u128::from(v6) & !u128::from(u64::MAX)).into(),
        v4 @ IpAddr::V4(_) => v4,
    };
    QuotaKey::new(None, &network.to_string())
}

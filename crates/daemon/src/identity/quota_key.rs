//! Whose share of a room something takes: an identity's and its organization's, or an address's that has no name yet.

use std::net::{IpAddr, Ipv6Addr};

use cluster::QuotaKey;

use crate::identity::Identity;

pub fn for_identity(identity: &Identity) -> QuotaKey {
    QuotaKey::new(
        identity.organization().map(|id| id.as_str()),
        &identity.to_string(),
    )
}

/// Whoever has one address of a network has them all: the first 64 bits of IPv6, an address of IPv4.
pub fn for_address(address: IpAddr) -> QuotaKey {
    let network = match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(six) => match six.to_ipv4_mapped() {
            Some(four) => four.into(),
            None => Ipv6Addr::from(u128::from(six) & !u128::from(u64::MAX)).into(),
        },
    };
    QuotaKey::new(None, &network.to_string())
}

//! The LLM proxies that forward requests while they cannot reach the cluster.
//!
//! A halt does not stop such a proxy until the proxy learns of it. The leases are replicated, so
//! that any later leader can name a proxy that it has never been in contact with.

use haltgate_decision::{DurationNs, OrganizationId, Timestamp};

/// The maximum number of leases, which share one row. Organizations' own proxies can have half.
pub const LEASES_MAX: usize = 256;
/// The maximum number of leases of one organization's own proxies.
pub const ORGANIZATION_LEASES_MAX: usize = 32;
/// The age from which an unchanged lease is written again.
pub const LEASE_WRITE_INTERVAL: DurationNs = DurationNs::from_secs(30);
/// How long a lease outlasts its timeout. This covers [`LEASE_WRITE_INTERVAL`] and a slow response.
const LEASE_MARGIN: DurationNs = DurationNs::from_secs(60);

haltgate_decision::stored! {
    /// The leases of all proxies.
    #[derive(Default)]
    pub struct ProxyLeases {
        /// The leases. An expired one is removed when any lease is renewed.
        0 all: Vec<ProxyLease>,
    }

    /// The record that a proxy process may be forwarding requests without verdicts.
    pub struct ProxyLease {
        /// The identity in the proxy's certificate, which its replicas share.
        0 identity: String,
        /// The name of the process.
        1 instance: String,
        /// The organization that it serves, or `None` for all.
        2 organization: Option<OrganizationId>,
        /// How long it forwards requests after its last contact.
        3 outage_timeout: DurationNs,
        /// The halt epoch that it has confirmed.
        4 halt_epoch: u64,
        /// The log time at which the lease was last written.
        5 renewed_at: Timestamp,
    }
}

impl ProxyLease {
    /// Returns the time by which the proxy has stopped forwarding, unless it renews the lease.
    pub fn expires_at(&self) -> Timestamp {
        self.renewed_at.plus(self.outage_timeout).plus(LEASE_MARGIN)
    }
}

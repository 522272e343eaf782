//! Revocations, which reject certificates that are otherwise valid.
//!
//! A revocation lasts until a user reinstates the identity or certificate.

use haltgate_decision::Timestamp;

use crate::owner::Owner;
use crate::row::halt::FirstRequest;

/// The maximum number of revocations. Every node stores all of them in memory.
pub const REVOKED_MAX: usize = 10_000;
/// The maximum number of revocations per organization. The same number is reserved for cluster-wide
/// roles.
pub const REVOKED_PER_ORGANIZATION_MAX: usize = 500;
/// The maximum length of a revocation key in bytes.
pub const REVOCATION_KEY_BYTES_MAX: usize = 256;

haltgate_decision::stored! {
    /// One revocation.
    ///
    /// Its revocation key is an identity (`org/acme/admin/ann`), `serial/` followed by a
    /// certificate's serial number, or `spki/` followed by the SHA-256 digest of its public key.
    /// The last two are in lowercase hexadecimal.
    pub struct Revoked {
        /// The identity that made the revocation.
        0 by: String,
        /// The log time of the revocation.
        1 at: Timestamp,
        /// The reason that was given.
        2 reason: String,
        /// Whether reinstating requires two users.
        3 two_person: bool,
        /// The first user's request to reinstate.
        4 reinstate_requested: Option<FirstRequest>,
    }
}

impl Revoked {
    /// Returns the party that made the revocation.
    pub fn owner(&self) -> Owner {
        Owner::of_identity(&self.by)
    }
}

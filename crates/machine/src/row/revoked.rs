//! Certificates that no longer count, though their chain and their time are good.

use decision::Timestamp;

use crate::row::halt::PendingRelease;

/// Marks of certificates that may be revoked at once: each node keeps them all in memory.
pub const REVOKED_MAX: usize = 10_000;
/// Of these, what one organization may revoke, and what is kept for cluster-wide roles.
pub const REVOKED_OF_ONE_MAX: usize = 500;
/// Longest mark, bytes: an identity's name, or a serial number or key digest in hexadecimal.
pub const MARK_BYTES_MAX: usize = 256;

decision::stored! {
    /// One mark by which nodes refuse a certificate: the identity it names (`org/acme/admin/ann`), `serial/` and its
    /// number, or `spki/` and the SHA-256 of its public key, in lower-case hexadecimal.
    pub struct Revoked {
        0 by: String,
        1 at: Timestamp,
        2 reason: String,
        /// Two people have to take it back.
        3 two_person: Option<bool>,
        /// The first of them.
        4 reinstate_requested: Option<PendingRelease>,
    }
}

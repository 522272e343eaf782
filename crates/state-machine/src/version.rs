//! State machine versions, which make rolling upgrades safe.
//!
//! Every replica must produce the same replies, rows and audit entries for the same log, even while
//! the nodes run different binaries. The cluster row therefore stores the active version, and
//! [`apply`](crate::apply) behaves as that version, not as the newest one that the binary supports.
//! An admin raises the active version with `haltgate cluster activate-version` after upgrading
//! every node.
//!
//! Any change to a reply, a row encoding or an audit entry needs a new version: raise [`VERSION`],
//! and run the new behavior only if the active version is high enough. A command or field that older
//! binaries cannot decode must also be rejected before it is proposed, until its version is active.

use crate::row::Fault;

/// The newest version that this binary supports.
pub const VERSION: u32 = if cfg!(feature = "next-version") {
    TEST_VERSION
} else {
    1
};
/// The oldest version that this binary supports.
pub const OLDEST: u32 = 1;

/// The version that the `next-version` Cargo feature adds, so that tests can run a cluster of mixed
/// versions. It differs only in the reason that is recorded when an agent ends its session.
pub(crate) const TEST_VERSION: u32 = 2;

/// Checks that this binary supports `version`.
///
/// # Errors
/// Returns [`Fault::Version`] if it does not. The node must stop, but its data is intact.
pub fn check(version: u32) -> Result<(), Fault> {
    if (OLDEST..=VERSION).contains(&version) {
        return Ok(());
    }
    Err(Fault::Version {
        needs: version,
        oldest: OLDEST,
        newest: VERSION,
    })
}

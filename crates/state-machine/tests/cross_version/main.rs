//! Tests version activation, and behavior that must be the same in every state machine version.
//!
//! A build supports the versions from `OLDEST` to `VERSION`. The suite `simulation` runs these
//! tests a second time with the `next-version` feature, which sets `VERSION` to `OLDEST + 1`.

#![expect(
    clippy::unwrap_used,
    reason = "a panic fails the test and reports its location"
)]

mod authenticating_node;
mod fixture;
mod guard_digests;
mod guard_recording_after_restore;
#[path = "../machine/restore_helpers.rs"]
mod restore_helpers;
mod seal_validation;
mod state_digest;
mod stored_halt_replies;
mod version_activation;

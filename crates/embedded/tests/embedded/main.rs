//! Tests the embedded library through its public interface.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod approvals;
mod audit_log;
mod fixture;
mod parity;
mod sessions;
mod vectors;

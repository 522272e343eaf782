//! Tests of trip policies, session limits, permissions and scope names. Most of them iterate over a
//! table of cases, which would be too repetitive as a golden script.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a panic fails the test and reports its location"
)]

mod fixture;
#[path = "../properties/log_batches.rs"]
mod log_batches;
mod scopes;
mod session_limits;
mod storage_faults;
mod trip_policies;

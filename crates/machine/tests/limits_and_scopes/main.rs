//! Tests of trip policies, session limits, permissions and scope names. Most of them iterate over a
//! table of cases, which would be too repetitive as a golden script.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a panic fails the test and reports its location"
)]

mod fixture;
#[path = "../properties/log.rs"]
mod log;
mod scopes;
mod session_limits;
mod storage_faults;
mod trip_policies;

//! Test support for running Haltgate as real processes, with real TLS, RocksDB and disks.
//!
//! The crate has two users: the process tests in `tests/process_tests`, and the `chaos` program,
//! which is described in `chaos/README.md`. Both use these modules:
//!
//! - [`cluster`] starts, kills and queries `haltgate` processes, and creates clients for them.
//! - [`background_load`] runs agents that make calls continuously and record every response.
//! - [`grpc_requests`] has common gRPC requests, such as storing a guard or registering a session.
//! - [`audit_export`] reads an audit export, and [`audit_checks`] compares it with the recorded
//!   responses.
//!
//! The `chaos` program also uses [`simulated_hosts`], which gives each node a separate network
//! namespace, disk and clock, [`faults`], which defines the faults, and [`run`], which injects them
//! and checks the invariants.
//!
//! All network traffic stays on the loopback interface or in private namespaces. Every wait has a
//! timeout, and every process that the crate starts is also stopped by it.
//!
//! A test belongs here if it needs real node processes. A fault that can be simulated belongs in
//! `tests/tests/simulation`, and a test of the API in `crates/server/tests/node`.

#![deny(missing_docs)]
#![expect(
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

pub mod audit_checks;
pub mod audit_export;
pub mod background_load;
pub mod cluster;
pub mod faults;
pub mod grpc_requests;
pub mod run;
pub mod simulated_hosts;

//! Runs of real processes: what is built is what is tested, over real TLS, RocksDB and disks.
//!
//! ```text
//!   Cluster ─ haltgate local-cluster, server, init ─► three processes on loopback
//!      │ kill -9, stop, start again, wipe
//!      ├─► cli(who, …)      the binary itself, as an operator
//!      ├─► client(who)      the Rust client, as an agent
//!      └─► chain(node)      what one node's audit log says
//!   people ─ guards put, sessions opened, calls
//!   Load ─ agents that call until told to stop; every answer is kept, to be found in the chains
//!   run ─ the program `chaos`: all that on a `rig` of hosts, under `faults` that a seed draws (chaos/README.md)
//! ```
//!
//! Everything talks to loopback or to namespaces of its own only, is bounded in time, and ends the processes that it started.

#![expect(
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

pub mod audit_export;
pub mod checks;
pub mod cluster;
pub mod faults;
pub mod grpc_ops;
pub mod load;
pub mod rig;
pub mod run;

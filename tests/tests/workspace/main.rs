//! Tests that span several crates: fixed scenarios on a simulated or in-memory cluster, and checks
//! of the repository's conventions.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod clock_skew;
mod concurrent_reads;
mod membership_and_failover;
mod module_graph;
mod module_layers;
mod size_limits;
mod tidy;

//! Tests that span several crates: fixed scenarios on a simulated or in-memory cluster, and checks
//! of the repository's conventions.

mod clock_skew;
mod concurrent_reads;
mod membership_and_failover;
mod module_graph;
mod module_layers;
mod size_limits;
mod tidy;

//! The framework for deterministic simulation tests.
//!
//! A simulation runs a complete cluster on one thread, with a simulated network, disks and clocks,
//! so that a seed reproduces a test run exactly. [`sim`] runs the cluster, [`fault_injector`]
//! injects faults, [`history`] records the clients' requests and responses, and [`invariants`]
//! checks the result. See docs/internals/testing.md.
//!
//! The simulation and the checks of the repository's structure belong in this package. A test of
//! one crate belongs in that crate, and one that needs real node processes in `chaos`.

#![expect(
    missing_debug_implementations,
    reason = "turmoil's types do not implement Debug"
)]

pub mod fault_injector;
pub mod history;
pub mod invariants;
pub mod sim;

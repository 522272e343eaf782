//! Integration tests of the store's public API, on RocksDB and on the in-memory backend.
//!
//! The modules with a `path` attribute are the state machine's random command generator, which
//! `random_logs` reuses.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic in a test helper fails the test"
)]

mod backup;
mod benchmarks;
mod budget_benchmark;
mod corruption;
mod data_directory;
mod fixture;
mod format_compat;
#[path = "../../../state-machine/tests/machine/generator.rs"]
mod generator;
mod history;
#[path = "../../../state-machine/tests/machine/log_batches.rs"]
mod log_batches;
mod power_loss;
mod raft_storage;
mod random_logs;
mod recorded_arguments;
mod replay;
#[path = "../../../state-machine/tests/machine/sample_budgets.rs"]
mod sample_budgets;
#[path = "../../../state-machine/tests/machine/sample_values.rs"]
mod sample_values;
#[path = "../../../state-machine/tests/machine/seed.rs"]
mod seed;
mod sigkill;
mod snapshots;
#[path = "../../../state-machine/tests/machine/state_lookup.rs"]
mod state_lookup;
#[path = "../../../state-machine/tests/machine/step.rs"]
mod step;

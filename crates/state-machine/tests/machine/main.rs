//! Integration tests of the state machine. `../README.md` describes them.
//!
//! Other crates include the random command generator by path, so its modules refer to each other
//! through `super`. `extreme_amounts.rs` is not declared here because only the CLI's tests use it.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod call_performance;
mod generator;
mod limits_and_scopes;
mod log_batches;
mod log_compatibility;
mod parallel_call_retries;
mod properties;
mod queries;
mod rare_commands;
mod remembered_answers;
mod restore_helpers;
mod rule_precedence;
mod sample_budgets;
mod sample_values;
mod scripts;
mod seed;
mod service_keys;
mod sign_in;
mod state_lookup;
mod step;
mod two_person_reinstatement;

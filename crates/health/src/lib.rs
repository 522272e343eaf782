//! Finds the problems of a cluster, and suggests a command to fix each one.
//!
//! `haltgate status` shows the problems that [`status`] finds. `haltgate status check` uses
//! [`check_cluster`], which also checks credentials, guards and detectors.
//!
//! # What belongs here
//!
//! This crate has the read-only queries, and the rules and thresholds that make a condition a
//! [`Problem`]. The warnings that a node reports about itself belong in `server`, the checks of
//! hooks in `coding-agents`, and arguments and printing in `cli`.

mod checks;
mod error;
pub mod price_table;
mod problem;
pub mod status;

pub use checks::check_cluster;
pub use error::QueryError;
pub use problem::Problem;

//! The implementation of openraft's storage traits.
//!
//! `log_store` stores the log and the vote, using `log_cache` for recent entries and `log_writer`
//! for group commit. `state_machine` applies committed entries.

#[cfg(feature = "fault-injection")]
mod injected_bugs;
pub(crate) mod log_cache;
pub(crate) mod log_store;
pub(crate) mod log_writer;
pub(crate) mod state_machine;

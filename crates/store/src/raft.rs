//! The implementation of openraft's storage traits.
//!
//! `log_store` stores the log and the vote, using `log_cache` for recent entries and `log_writer`
//! for group commit. `state_machine` applies committed entries. `type_config` defines the Raft
//! types, and `codec` defines how they are encoded on disk.

pub(crate) mod codec;
pub(crate) mod log_cache;
pub(crate) mod log_store;
pub(crate) mod log_writer;
pub(crate) mod state_machine;
pub(crate) mod type_config;

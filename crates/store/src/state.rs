//! The replicated state: the database that holds the state machine's rows, and its caches.
//!
//! There is one writer, the task that applies log entries. It reads through `row_cache`, which in
//! turn uses `negative_cache` and `timer_cache`. All other tasks use `state_reader`.
//! `active_database` tracks which database is active, because installing a snapshot replaces it,
//! and it publishes apply progress.

pub(crate) mod active_database;
pub(crate) mod negative_cache;
pub(crate) mod row_cache;
pub(crate) mod rows;
pub(crate) mod timer_cache;

//! Storage for the audit log.
//!
//! New audit entries are written to the state database, atomically with the rows that they
//! describe. Once they have been signed (sealed), `history` moves them to a separate database.
//! `reader` presents both parts as one log.
//!
//! The `archive` crate compresses entries for the history, and keeps them after they are pruned.

pub(crate) mod history;
pub(crate) mod reader;

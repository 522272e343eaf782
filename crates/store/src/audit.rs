//! Storage for the audit log.
//!
//! New audit entries are written to the state database, atomically with the rows that they
//! describe. Once they have been signed (sealed), `history` moves them to a separate database.
//! `reader` presents both parts as one log.
//!
//! The `archive` crate compresses old entries, and stores those that are pruned from this node.

pub(crate) mod history;
pub(crate) mod reader;

//! Storage for the audit log.
//!
//! New audit entries are written to the state database, atomically with the rows that they
//! describe. Once they have been signed (sealed), `archive` moves them to a separate database.
//! `reader` presents both parts as one log.

pub(crate) mod archive;
pub(crate) mod block;
pub(crate) mod reader;
pub(crate) mod segment;

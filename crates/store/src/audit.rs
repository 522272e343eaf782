//! Storage for the audit log.
//!
//! New audit entries are written to the state database, atomically with the rows that they
//! describe. Once they have been signed (sealed), `history` moves them to a separate database.
//! `reader` presents both parts as one log.
//!
//! `block` compresses entries for the history, and `segment` defines the files of the archive,
//! which keeps the entries after they have been pruned from the history.

pub(crate) mod block;
pub(crate) mod history;
pub(crate) mod reader;
pub(crate) mod segment;

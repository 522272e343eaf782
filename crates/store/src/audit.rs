//! Storage for the audit log.
//!
//! New audit entries are written to the state database, atomically with the rows that they
//! describe.
//! `archive` later moves sealed entries to a separate database, and `reader` presents both parts as
//! one log.

pub(crate) mod archive;
pub(crate) mod reader;

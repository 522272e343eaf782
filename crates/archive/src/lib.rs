//! The compressed files of the audit log, and the directory or bucket that stores them.
//!
//! A [`Segment`] is one file in an [`ObjectStorage`]. Archives and backups use the same segments,
//! and a node's own history uses the [`block`]s that they contain. This crate does not depend on
//! RocksDB, so the audit tools can read the files without a node. Nodes and witnesses also share
//! the [`key_file`] with which they sign the log.
//!
//! `cluster` decides when to archive, and `audit` verifies signatures.

#![deny(missing_docs)]

pub mod block;
pub mod key_file;
mod object_storage;
mod segment;

pub use block::{DECODED_BYTES_MAX, SegmentFormatError};
pub use object_storage::{Location, ObjectStorage, ObjectStorageError, StoredSegment};
pub use segment::{EntryRange, SEGMENT_ENTRIES, Segment};

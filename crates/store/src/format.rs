//! The types and encodings that the log, the state and the snapshots share.
//!
//! `type_config` defines the Raft types, and `codec` defines how they are encoded on disk.
//! `snapshot_file` defines the layout of a snapshot.

pub(crate) mod codec;
pub(crate) mod snapshot_file;
pub(crate) mod type_config;

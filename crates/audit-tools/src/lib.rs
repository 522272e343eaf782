//! The programs that work on audit logs outside a node: export, verification, compliance reports,
//! witnesses and inclusion proofs. They read the log from a cluster, a file, an archive or a backup.
//!
//! The hashes, signatures and proofs themselves belong in `audit`, the format of segments in
//! `archive`, and command-line arguments and the creation of backups in `cli`.

pub mod archive;
pub mod backup_catalog;
pub mod checkpoint;
mod error;
mod evidence;
pub mod explain;
mod export;
pub mod inclusion_proof;
pub mod report;
pub mod stream;
pub mod trust_anchors;
pub mod verify;
pub mod witness;

pub use error::ToolError;
pub use export::export;

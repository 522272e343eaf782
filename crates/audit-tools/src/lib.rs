//! The programs that work on audit logs outside a node: export, verification, compliance reports,
//! witnesses and the copy of the log in a backup.
//!
//! The hashes, signatures and proofs themselves belong in `audit`, the format of segments in
//! `store`, and command-line arguments in `cli`.

mod archive;
pub mod backup_catalog;
pub mod backup_log;
pub mod checkpoint;
mod error;
mod evidence;
mod export;
pub mod report;
mod stream;
pub mod trust_anchors;
pub mod verify;
pub mod witness;

pub use error::ToolError;
pub use export::export;

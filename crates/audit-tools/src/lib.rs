//! The programs that work on audit logs outside a node: export, verification, compliance reports,
//! witnesses, inclusion proofs and backups.
//!
//! The hashes, signatures and proofs themselves belong in `audit`, the format of segments in
//! `store`, restoring a data directory in `server`, and command-line arguments in `cli`.

mod archive;
pub mod backup;
pub mod checkpoint;
mod error;
mod evidence;
pub mod explain;
mod export;
pub mod inclusion_proof;
pub mod report;
mod stream;
pub mod trust_anchors;
pub mod verify;
pub mod witness;

pub use error::ToolError;
pub use export::export;

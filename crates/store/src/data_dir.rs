//! The data directory, which contains a node's databases, snapshots and identity.
//!
//! The [`DataDir`] trait is implemented by a real directory (`fs`), in memory (`volatile`) and by
//! a simulation for tests (`memory`). The `metadata` module documents the layout on disk.

mod fs;
#[cfg(feature = "testing")]
pub(crate) mod memory;
pub(crate) mod metadata;
mod volatile;
mod watermark;

use std::fmt;
use std::io;
use std::sync::Arc;

pub(crate) use fs::FsDataDir;
pub(crate) use volatile::VolatileDataDir;

use crate::data_dir::metadata::Identity;
use crate::error::StoreError;
use crate::format::snapshot_file::{Chunk, SnapshotData, SnapshotInfo};
use crate::kv::KvStore;
use crate::kv::disk_space::DiskMonitor;
use crate::pending_call_params::PendingParams;

/// The operations on a data directory that span more than one database.
pub(crate) trait DataDir: fmt::Debug + Send + Sync {
    /// Returns the node's identity.
    fn identity(&self) -> Identity;
    /// Durably records the cluster that this node belongs to.
    fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError>;

    /// Returns a lower bound for the number of log entries that this node has both synced and
    /// applied (see the `watermark` module).
    fn watermark(&self) -> Result<u64, StoreError>;
    /// Stores the watermark without syncing it. A failure is only logged.
    fn set_watermark(&self, count: u64);

    /// Creates an empty state database next to the active one, replacing any unfinished one.
    fn new_state(&self) -> Result<Arc<dyn KvStore>, StoreError>;
    /// Makes the new state database the one that the next start opens. The caller must have synced
    /// it.
    fn activate_new_state(&self) -> Result<(), StoreError>;

    /// Opens the history database, creating it if necessary.
    fn history(&self) -> Result<Arc<dyn KvStore>, StoreError>;

    /// Starts writing a snapshot to a temporary file.
    fn new_snapshot(&self) -> Result<Box<dyn SnapshotWriter>, StoreError>;
    /// Durably makes a finished snapshot the current one, unless the current one is intact and at
    /// least as new. Returns the snapshot that is current afterward.
    fn commit_snapshot(&self, data: &SnapshotData) -> Result<SnapshotData, StoreError>;
    /// Returns the current snapshot.
    fn snapshot(&self) -> Option<SnapshotData>;

    /// Returns the store for the parameters of pending calls.
    fn pending_params(&self) -> PendingParams;
    /// Returns the monitor for the directory's free disk space.
    fn disk_monitor(&self) -> DiskMonitor;
}

/// A snapshot file that is being written.
pub(crate) trait SnapshotWriter: fmt::Debug + Send {
    /// Appends the next chunk. Every chunk except the last must be full.
    fn append(&mut self, chunk: Chunk) -> io::Result<()>;
    /// Writes the footer and syncs the file.
    fn finish(self: Box<Self>, info: SnapshotInfo) -> io::Result<SnapshotData>;
}

#[cfg(test)]
mod tests;

//! Where a node's databases and snapshots rest: a directory, or memory in a simulation.

pub(crate) mod disk_space;
mod fs;
pub(crate) mod metadata;

use std::fmt;
use std::io;
use std::sync::Arc;

use crate::data_dir::disk_space::DiskMonitor;
use crate::data_dir::metadata::Identity;
use crate::error::StoreError;
use crate::kv::KvStore;
use crate::pending_params::PendingParams;
use crate::snapshot::{Chunk, SnapshotData, SnapshotInfo};

pub(crate) use fs::DirectoryHome;

pub(crate) trait DataDir: fmt::Debug + Send + Sync {
    fn identity(&self) -> Identity;
    /// Joins the cluster, durably.
    fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError>;

    /// Makes an empty state beside the live one, in the place of any that was not finished.
    fn new_state(&self) -> Result<Arc<dyn KvStore>, StoreError>;
    /// Makes the new state, which is durable, the one that the next start opens.
    fn use_new_state(&self) -> Result<(), StoreError>;

    /// Where old audit entries are; made where it is missing.
    fn archive(&self) -> Result<Arc<dyn KvStore>, StoreError>;

    /// Begins a snapshot file; it is not a snapshot before it is kept.
    fn new_snapshot(&self) -> Result<Box<dyn SnapshotWriter>, StoreError>;
    /// Makes a finished snapshot the current one, durably, unless a newer one is; gives the current one.
    fn keep_snapshot(&self, data: &SnapshotData) -> Result<SnapshotData, StoreError>;
    fn snapshot(&self) -> Option<SnapshotData>;

    /// Where the arguments of held calls are.
    fn held(&self) -> PendingParams;
    /// How much may still be written.
    fn room(&self) -> DiskMonitor;
}

/// A snapshot file that is being written.
pub(crate) trait SnapshotWriter: Send {
    /// Appends the next chunk: all but the last are full.
    fn append(&mut self, chunk: Chunk) -> io::Result<()>;
    /// Makes it durable.
    fn finish(self: Box<Self>, info: SnapshotInfo) -> io::Result<SnapshotData>;
}

#[cfg(test)]
mod tests;

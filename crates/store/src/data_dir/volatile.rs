//! A data directory whose contents exist only in the memory of the process.
//!
//! The databases are ordinary RocksDB databases on an in-memory file system, so they compress and
//! compact their data as they do on a disk. This is safe only for a cluster with one member, whose
//! state ends with the process.
//!
//! A directory in `/dev/shm` would not exist on macOS, and would outlive a killed process. A full
//! node refuses calls, because discarding audit entries or budgets would be worse than stopping.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::data_dir::metadata::Identity;
use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::StoreError;
use crate::format::snapshot_file::{Chunk, SnapshotData, SnapshotInfo};
use crate::kv::KvStore;
use crate::kv::disk_space::DiskMonitor;
use crate::kv::rocks::{Kind, Missing, RocksStore};
use crate::pending_call_params::PendingParams;

#[derive(Debug)]
pub(crate) struct VolatileDataDir {
    /// The RocksDB bindings create an empty directory here for each database.
    dir: PathBuf,
    cache_bytes: usize,
    identity: Mutex<Identity>,
    snapshot: Mutex<Option<SnapshotData>>,
    pending_params: PendingParams,
    disk_monitor: DiskMonitor,
}

impl VolatileDataDir {
    pub fn new(dir: &Path, cache_bytes: usize, bytes_max: u64) -> Result<Self, StoreError> {
        Ok(Self {
            dir: dir.to_owned(),
            cache_bytes,
            identity: Mutex::new(Identity::generate()?),
            snapshot: Mutex::new(None),
            pending_params: PendingParams::in_memory(),
            disk_monitor: DiskMonitor::for_memory(bytes_max),
        })
    }

    /// Creates an empty database, whose size counts toward the memory limit.
    pub fn create_db(&self, name: &str, kind: Kind) -> Result<Arc<dyn KvStore>, StoreError> {
        let path = self.dir.join(name);
        let db = RocksStore::open(&path, kind, Missing::Create, self.cache_bytes, &self.disk_monitor)?;
        let db: Arc<dyn KvStore> = Arc::new(db);
        self.disk_monitor.count_in_memory(&db);
        Ok(db)
    }
}

impl DataDir for VolatileDataDir {
    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        *identity = identity.with_cluster_id(cluster_id)?;
        Ok(())
    }

    fn watermark(&self) -> Result<u64, StoreError> {
        Ok(0)
    }

    /// The watermark is needed only after a restart, which this directory does not survive.
    fn set_watermark(&self, _count: u64) {}

    fn new_state(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        Err(cannot_install())
    }

    fn activate_new_state(&self) -> Result<(), StoreError> {
        Err(cannot_install())
    }

    fn history(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        self.create_db("history", Kind::History)
    }

    fn new_snapshot(&self) -> Result<Box<dyn SnapshotWriter>, StoreError> {
        Ok(Box::<MemorySnapshotWriter>::default())
    }

    fn commit_snapshot(&self, data: &SnapshotData) -> Result<SnapshotData, StoreError> {
        Ok(keep_newest(&mut self.snapshot.lock(), data))
    }

    fn snapshot(&self) -> Option<SnapshotData> {
        self.snapshot.lock().clone()
    }

    fn pending_params(&self) -> PendingParams {
        self.pending_params.clone()
    }

    fn disk_monitor(&self) -> DiskMonitor {
        self.disk_monitor.clone()
    }
}

/// Only a follower installs snapshots, and the only member of a cluster is never one.
fn cannot_install() -> StoreError {
    StoreError::io("installing a snapshot in memory")(io::Error::from(io::ErrorKind::Unsupported))
}

/// Replaces `current` with `data` if that is newer, and returns the snapshot that is then current.
pub(super) fn keep_newest(current: &mut Option<SnapshotData>, data: &SnapshotData) -> SnapshotData {
    match current {
        Some(current) if current.info().applied >= data.info().applied => current.clone(),
        // A received snapshot holds a permit that blocks further transfers, so the stored copy
        // must not keep it.
        Some(_) | None => current.insert(data.without_permit()).clone(),
    }
}

#[derive(Debug, Default)]
pub(super) struct MemorySnapshotWriter(Vec<Chunk>);

impl SnapshotWriter for MemorySnapshotWriter {
    fn append(&mut self, chunk: Chunk) -> io::Result<()> {
        self.0.push(chunk);
        Ok(())
    }

    fn finish(self: Box<Self>, info: SnapshotInfo) -> io::Result<SnapshotData> {
        Ok(SnapshotData::in_memory(self.0, info))
    }
}

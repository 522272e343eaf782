//! An in-memory data directory for tests.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::data_dir::metadata::Identity;
use crate::data_dir::volatile::{MemorySnapshotWriter, keep_newest};
use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::StoreError;
use crate::format::snapshot_file::SnapshotData;
use crate::kv::KvStore;
use crate::kv::disk_space::DiskMonitor;
use crate::kv::memory::{CrashSurvival, MemoryDisk};
use crate::pending_call_params::PendingParams;

/// The simulated data directory of one node. Clones share the same data, which outlives the node.
#[derive(Debug, Clone)]
pub struct MemoryNode(Arc<Mutex<Disks>>);

#[derive(Debug)]
struct Disks {
    identity: Identity,
    log: MemoryDisk,
    state: MemoryDisk,
    /// The state that a snapshot is being loaded into, until it is activated.
    new_state: Option<MemoryDisk>,
    history: MemoryDisk,
    watermark: u64,
    snapshot: Option<SnapshotData>,
    pending_params: PendingParams,
}

impl MemoryNode {
    /// Creates an empty data directory for the node with this Raft ID.
    pub fn new(raft_id: u64) -> Self {
        Self(Arc::new(Mutex::new(Disks {
            identity: Identity {
                cluster_id: String::new(),
                raft_id,
                created_at: 0,
            },
            log: MemoryDisk::default(),
            state: MemoryDisk::default(),
            new_state: None,
            history: MemoryDisk::default(),
            watermark: 0,
            snapshot: None,
            pending_params: PendingParams::in_memory(),
        })))
    }

    /// Simulates a crash of all disks (see [`MemoryDisk::crash`]), and discards any state that was
    /// being installed.
    pub fn crash(&self, survival: CrashSurvival) {
        let mut disks = self.0.lock();
        disks.log.crash(survival);
        // The databases are independent, so each one loses a different number of writes.
        let vary = |bits| match survival {
            CrashSurvival::Prefix(seed) => CrashSurvival::Prefix(seed.rotate_left(bits)),
            CrashSurvival::Nothing | CrashSurvival::Everything => survival,
        };
        disks.state.crash(vary(32));
        disks.history.crash(vary(16));
        disks.watermark = match vary(48) {
            CrashSurvival::Nothing => 0,
            CrashSurvival::Prefix(seed) => seed % disks.watermark.saturating_add(1),
            CrashSurvival::Everything => disks.watermark,
        };
        disks.new_state = None;
        if survival == CrashSurvival::Nothing {
            disks.pending_params = PendingParams::in_memory();
        }
    }

    /// Returns an independent copy, like a file system backup of the data directory. Pending
    /// parameters are not copied.
    pub fn copy(&self) -> Self {
        let disks = self.0.lock();
        Self(Arc::new(Mutex::new(Disks {
            identity: disks.identity.clone(),
            log: disks.log.copy(),
            state: disks.state.copy(),
            new_state: None,
            history: disks.history.copy(),
            watermark: disks.watermark,
            snapshot: disks.snapshot.clone(),
            pending_params: PendingParams::in_memory(),
        })))
    }

    /// Returns the disk of the Raft log.
    pub fn log(&self) -> MemoryDisk {
        self.0.lock().log.clone()
    }

    /// Returns the disk of the active state. Installing a snapshot replaces it.
    pub fn state(&self) -> MemoryDisk {
        self.0.lock().state.clone()
    }
}

impl DataDir for MemoryNode {
    fn pending_params(&self) -> PendingParams {
        self.0.lock().pending_params.clone()
    }

    fn disk_monitor(&self) -> DiskMonitor {
        DiskMonitor::unbounded()
    }

    fn identity(&self) -> Identity {
        self.0.lock().identity.clone()
    }

    fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        let mut disks = self.0.lock();
        disks.identity = disks.identity.with_cluster_id(cluster_id)?;
        Ok(())
    }

    fn watermark(&self) -> Result<u64, StoreError> {
        Ok(self.0.lock().watermark)
    }

    fn set_watermark(&self, count: u64) {
        self.0.lock().watermark = count;
    }

    fn new_state(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let disk = MemoryDisk::default();
        let db = disk.attach();
        self.0.lock().new_state = Some(disk);
        Ok(Arc::new(db))
    }

    fn activate_new_state(&self) -> Result<(), StoreError> {
        let mut disks = self.0.lock();
        let missing = || StoreError::corrupt("no new state database has been created");
        disks.state = disks.new_state.take().ok_or_else(missing)?;
        Ok(())
    }

    fn history(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        Ok(Arc::new(self.0.lock().history.attach()))
    }

    fn new_snapshot(&self) -> Result<Box<dyn SnapshotWriter>, StoreError> {
        Ok(Box::<MemorySnapshotWriter>::default())
    }

    fn commit_snapshot(&self, data: &SnapshotData) -> Result<SnapshotData, StoreError> {
        Ok(keep_newest(&mut self.0.lock().snapshot, data))
    }

    fn snapshot(&self) -> Option<SnapshotData> {
        self.0.lock().snapshot.clone()
    }
}

use std::io;
use std::sync::Arc;

use crate::data_dir::disk_space::DiskMonitor;
use crate::data_dir::metadata::Identity;
use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::StoreError;
use crate::guarded::Guarded;
use crate::kv::KvStore;
use crate::kv::memory::{CrashSurvival, MemoryDisk};
use crate::pending_params::PendingParams;
use crate::snapshot::{Chunk, SnapshotData, SnapshotInfo};

/// All that a simulated node has on disk: a cheap handle that survives the node.
#[derive(Debug, Clone)]
pub struct MemoryNode(Arc<Guarded<Disks>>);

#[derive(Debug)]
struct Disks {
    identity: Identity,
    log: MemoryDisk,
    state: MemoryDisk,
    new_state: Option<MemoryDisk>,
    archive: MemoryDisk,
    snapshot: Option<SnapshotData>,
    held: PendingParams,
}

impl MemoryNode {
    /// Makes the empty disks of a node with this Raft id.
    pub fn new(raft_id: u64) -> Self {
        Self(Arc::new(Guarded::new(Disks {
            identity: Identity {
                cluster_id: String::new(),
                raft_id,
                created_at: 0,
            },
            log: MemoryDisk::default(),
            state: MemoryDisk::default(),
            new_state: None,
            archive: MemoryDisk::default(),
            snapshot: None,
            held: PendingParams::in_memory(),
        })))
    }

    /// Loses power: see [`MemoryDisk::crash`]. A state that was being installed goes.
    pub fn crash(&self, kept: CrashSurvival) {
        let mut disks = self.0.lock();
        disks.log.crash(kept);
        // The disks are written apart: what one keeps says nothing of the others.
        let other = |bits| match kept {
            CrashSurvival::Prefix(seed) => CrashSurvival::Prefix(seed.rotate_left(bits)),
            CrashSurvival::Nothing | CrashSurvival::Everything => kept,
        };
        disks.state.crash(other(32));
        disks.archive.crash(other(16));
        disks.new_state = None;
        if kept == CrashSurvival::Nothing {
            disks.held = PendingParams::in_memory();
        }
    }

    /// Another node's worth of disks with what is on these now: what a backup of the data directory is.
    pub fn copy(&self) -> Self {
        let disks = self.0.lock();
        Self(Arc::new(Guarded::new(Disks {
            identity: disks.identity.clone(),
            log: disks.log.copy(),
            state: disks.state.copy(),
            new_state: None,
            archive: disks.archive.copy(),
            snapshot: disks.snapshot.clone(),
            held: PendingParams::in_memory(),
        })))
    }

    pub fn log(&self) -> MemoryDisk {
        self.0.lock().log.clone()
    }

    /// The disk of the live state; an install puts another in its place.
    pub fn state(&self) -> MemoryDisk {
        self.0.lock().state.clone()
    }
}

impl DataDir for MemoryNode {
    fn held(&self) -> PendingParams {
        self.0.lock().held.clone()
    }

    fn room(&self) -> DiskMonitor {
        DiskMonitor::without_end()
    }

    fn identity(&self) -> Identity {
        self.0.lock().identity.clone()
    }

    fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        let mut disks = self.0.lock();
        disks.identity = disks.identity.joined(cluster_id)?;
        Ok(())
    }

    fn new_state(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let disk = MemoryDisk::default();
        let session = disk.attach();
        self.0.lock().new_state = Some(disk);
        Ok(Arc::new(session))
    }

    fn use_new_state(&self) -> Result<(), StoreError> {
        let mut disks = self.0.lock();
        match disks.new_state.take() {
            Some(state) => {
                disks.state = state;
                Ok(())
            }
            None => Err(StoreError::Damaged("there is no new state".to_owned())),
        }
    }

    fn archive(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        Ok(Arc::new(self.0.lock().archive.attach()))
    }

    fn new_snapshot(&self) -> Result<Box<dyn SnapshotWriter>, StoreError> {
        Ok(Box::new(MemorySink(Vec::new())))
    }

    fn keep_snapshot(&self, data: &SnapshotData) -> Result<SnapshotData, StoreError> {
        let current = &mut self.0.lock().snapshot;
        match current {
            Some(current) if current.info().applied >= data.info().applied => Ok(current.clone()),
            Some(_) | None => Ok(current.insert(data.kept()).clone()),
        }
    }

    fn snapshot(&self) -> Option<SnapshotData> {
        self.0.lock().snapshot.clone()
    }
}

struct MemorySink(Vec<Chunk>);

impl SnapshotWriter for MemorySink {
    fn append(&mut self, chunk: Chunk) -> io::Result<()> {
        self.0.push(chunk);
        Ok(())
    }

    fn finish(self: Box<Self>, info: SnapshotInfo) -> io::Result<SnapshotData> {
        Ok(SnapshotData::in_memory(self.0, info))
    }
}

//! Manages a node's snapshots: builds new ones and receives them from peers.
//!
//! An interrupted transfer is retained, so that the sender can resume it at the next chunk.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::{SnapshotError, StoreError};
use crate::executor::Executor;
use crate::raft::log_store::LogGrowth;
use crate::snapshot::{self, Chunk, SnapshotData, SnapshotInfo};
use crate::state::current::CurrentState;
use crate::testing::fail_point;

/// Builds and receives snapshots, and provides the current one for sending.
#[derive(Debug, Clone)]
pub struct Snapshots {
    // Fields are dropped in order, so the databases are closed before the directory is unlocked.
    current: Arc<CurrentState>,
    log: LogGrowth,
    data_dir: Arc<dyn DataDir>,
    receiving: Arc<Semaphore>,
    /// An interrupted transfer that can be resumed.
    interrupted: Arc<Mutex<Option<Transfer>>>,
    building: Arc<Semaphore>,
    executor: Executor,
}

impl Snapshots {
    pub(crate) fn new(
        data_dir: Arc<dyn DataDir>,
        current: Arc<CurrentState>,
        log: LogGrowth,
        executor: Executor,
    ) -> Self {
        Self {
            data_dir,
            current,
            log,
            receiving: Arc::new(Semaphore::new(1)),
            interrupted: Arc::default(),
            building: Arc::new(Semaphore::new(1)),
            executor,
        }
    }

    /// Returns the number of bytes appended to the log since the last snapshot was built.
    pub fn log_growth(&self) -> u64 {
        self.log.bytes()
    }

    /// Returns the age of the current snapshot, or the time since the store was opened if there is
    /// none.
    pub fn age(&self) -> Duration {
        match self.executor {
            Executor::Threads => self
                .log
                .age(self.current().and_then(|current| current.modified())),
            #[cfg(feature = "testing")]
            Executor::Inline => Duration::ZERO,
        }
    }

    /// Reclaims the disk space of purged log entries.
    ///
    /// # Errors
    /// Fails if the log database fails.
    pub async fn compact_log(&self) -> Result<(), StoreError> {
        let log = self.log.clone();
        let result = self.executor.run(move || log.compact_purged()).await;
        result.map_err(StoreError::io("compacting the log"))?
    }

    /// Builds a snapshot of the current state at low priority, and makes it the current snapshot.
    ///
    /// # Errors
    /// Fails if another build is in progress, or if the disk is full or fails. The previous
    /// snapshot then stays current.
    pub async fn build(&self) -> Result<SnapshotData, StoreError> {
        let permit = Arc::clone(&self.building).try_acquire_owned();
        let permit = permit.map_err(|_| StoreError::Busy("another snapshot build"))?;
        // A node that builds its own snapshot no longer needs a partly received one.
        drop(self.interrupted.lock().take());
        let (current, data_dir, growth) = (
            Arc::clone(&self.current),
            Arc::clone(&self.data_dir),
            self.log.bytes(),
        );
        let building = move || {
            let built = snapshot::build(&current, data_dir.as_ref());
            drop(permit);
            built
        };
        let built = self.executor.spawn_low_priority(building).await;
        let built = built.map_err(StoreError::io("building a snapshot"))??;
        self.log.subtract(growth);
        Ok(built)
    }

    /// Returns the current snapshot, or `None` if none has been built or installed.
    pub fn current(&self) -> Option<SnapshotData> {
        self.data_dir.snapshot()
    }

    /// Returns the number of chunks that an interrupted transfer of this snapshot has already
    /// delivered.
    pub fn received(&self, info: &SnapshotInfo) -> u64 {
        let interrupted = self.interrupted.lock();
        let same = interrupted.as_ref().filter(|transfer| transfer.info == *info);
        same.map_or(0, |transfer| transfer.next)
    }

    /// Starts receiving the snapshot that `info` describes, or resumes its interrupted transfer.
    ///
    /// # Errors
    /// Fails if the snapshot belongs to another cluster, if there is not enough disk space, or if
    /// another snapshot is being received or waiting to be installed.
    pub fn receive(&self, info: SnapshotInfo) -> Result<SnapshotReceiver, StoreError> {
        self.data_dir.identity().joined(&info.cluster_id)?;
        let receiving = |transfer| SnapshotReceiver {
            transfer: Some(transfer),
            interrupted: Arc::clone(&self.interrupted),
            executor: self.executor,
        };
        // An interrupted transfer of a different snapshot is dropped here, which releases its
        // permit.
        let interrupted = self.interrupted.lock().take();
        if let Some(transfer) = interrupted.filter(|transfer| transfer.info == info) {
            return Ok(receiving(transfer));
        }
        let permit = Arc::clone(&self.receiving).try_acquire_owned();
        let permit = permit.map_err(|_| StoreError::Busy("another snapshot transfer"))?;
        // Space is needed for both the snapshot file and the new state database.
        let fits = self.data_dir.disk_monitor().fits(info.bytes.saturating_mul(2));
        fits.map_err(StoreError::io("receiving a snapshot"))?;
        let writer = self.data_dir.new_snapshot()?;
        Ok(receiving(Transfer {
            info,
            writer,
            next: 0,
            hasher: Sha256::new(),
            permit,
        }))
    }
}

/// Receives a snapshot chunk by chunk. If the receiver is dropped early, a later one can resume the
/// transfer.
#[derive(Debug)]
pub struct SnapshotReceiver {
    /// `None` after the transfer has finished or been aborted.
    transfer: Option<Transfer>,
    interrupted: Arc<Mutex<Option<Transfer>>>,
    executor: Executor,
}

/// A partly received snapshot.
struct Transfer {
    info: SnapshotInfo,
    writer: Box<dyn SnapshotWriter>,
    next: u64,
    hasher: Sha256,
    permit: OwnedSemaphorePermit,
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        if let Some(transfer) = self.transfer.take() {
            *self.interrupted.lock() = Some(transfer);
        }
    }
}

impl SnapshotReceiver {
    /// Returns the number of the next expected chunk.
    pub fn next(&self) -> u64 {
        self.transfer.as_ref().map_or(0, |transfer| transfer.next)
    }

    /// Verifies and writes the next chunk.
    ///
    /// # Errors
    /// Fails if the chunk is out of order, has the wrong size or is corrupt. The expected chunk can
    /// then be sent again. A write error or a repeated chunk 0 aborts the transfer.
    pub fn chunk(&mut self, chunk: Chunk) -> Result<(), StoreError> {
        let transfer = self.transfer.as_mut().ok_or(SnapshotError::Aborted)?;
        let is_restart = chunk.number == 0 && transfer.next > 0;
        let result = transfer.chunk(chunk);
        // After a write error, the file may contain part of a chunk. A sender that restarts at
        // chunk 0 does not know about the earlier chunks, so its next attempt needs a new transfer.
        if is_restart || matches!(&result, Err(error) if !matches!(error, StoreError::Snapshot(_))) {
            self.transfer = None;
        }
        result
    }

    /// Verifies the whole snapshot and syncs it, after which it can be installed.
    ///
    /// # Errors
    /// Fails if chunks are missing, if the hash does not match, or if the file cannot be written.
    pub async fn finish(mut self) -> Result<SnapshotData, StoreError> {
        let missing = |transfer: &Transfer| transfer.next != transfer.info.chunks;
        if let Some(transfer) = self.transfer.as_ref().filter(|transfer| missing(transfer)) {
            return Err(SnapshotError::Incomplete(transfer.next, transfer.info.chunks).into());
        }
        let transfer = self.transfer.take().ok_or(SnapshotError::Aborted)?;
        transfer.finish(self.executor).await
    }
}

impl Transfer {
    fn chunk(&mut self, chunk: Chunk) -> Result<(), StoreError> {
        let next = self.next;
        if chunk.number != next {
            return Err(SnapshotError::ChunkOrder(chunk.number, next).into());
        }
        if self.info.chunk_size(next) != Some(chunk.bytes.len()) {
            return Err(SnapshotError::ChunkSize(next, chunk.bytes.len()).into());
        }
        chunk.check()?;
        let sha256 = chunk.sha256;
        self.writer
            .append(chunk)
            .map_err(StoreError::io("receiving a snapshot"))?;
        fail_point!(ChunkReceived);
        self.hasher.update(sha256);
        self.next = next.saturating_add(1);
        Ok(())
    }

    async fn finish(self, executor: Executor) -> Result<SnapshotData, StoreError> {
        let Self {
            info,
            writer,
            hasher,
            permit,
            ..
        } = self;
        if <[u8; 32]>::from(hasher.finalize()) != info.sha256 {
            return Err(SnapshotError::Checksum.into());
        }
        let file = || StoreError::io("receiving a snapshot");
        let data = executor
            .run(move || writer.finish(info))
            .await
            .map_err(file())?
            .map_err(file())?;
        fail_point!(SnapshotReceived);
        Ok(data.with_permit(permit))
    }
}

impl fmt::Debug for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transfer")
            .field("info", &self.info)
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

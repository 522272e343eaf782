//! Manages a node's snapshots: builds new ones and receives them from peers.
//!
//! An interrupted transfer is retained, so that the sender can resume it at the next chunk.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::blocking_executor::Executor;
use crate::context::StoreContext;
use crate::data_dir::SnapshotWriter;
use crate::error::{SnapshotError, StoreError};
use crate::fail_point;
use crate::format::snapshot_file::{Chunk, SnapshotData, SnapshotInfo};
use crate::snapshot;
use crate::snapshot::log_growth::LogGrowth;

/// Builds and receives snapshots, and provides the current one for sending.
#[derive(Debug, Clone)]
pub struct Snapshots {
    // Fields are dropped in order, so the databases are closed before the directory is unlocked.
    log: LogGrowth,
    ctx: StoreContext,
    /// Has one permit, which is held from the start of a transfer until the received snapshot is
    /// installed or dropped.
    receiving: Arc<Semaphore>,
    /// An interrupted transfer that can be resumed.
    interrupted: Arc<Mutex<Option<Transfer>>>,
    /// Has one permit, so that only one build runs at a time.
    building: Arc<Semaphore>,
}

impl Snapshots {
    pub(crate) fn new(ctx: StoreContext, log: LogGrowth) -> Self {
        Self {
            log,
            ctx,
            receiving: Arc::new(Semaphore::new(1)),
            interrupted: Arc::default(),
            building: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the number of bytes appended to the log since the last snapshot was built.
    pub fn log_growth(&self) -> u64 {
        self.log.bytes()
    }

    /// Returns the age of the current snapshot, or the time since the store was opened if there is
    /// none.
    pub fn age(&self) -> Duration {
        match self.ctx.executor {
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
        let compact = move || log.compact_purged();
        self.ctx.executor.run("compacting the log", compact).await?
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
        let (ctx, growth) = (self.ctx.clone(), self.log.bytes());
        let building = move || {
            let built = snapshot::build(&ctx.current, ctx.data_dir.as_ref());
            drop(permit);
            built
        };
        let built = self.ctx.executor.spawn_low_priority(building).await;
        let built = built.map_err(StoreError::io("building a snapshot"))??;
        self.log.subtract(growth);
        Ok(built)
    }

    /// Returns the current snapshot, or `None` if none has been built or installed.
    pub fn current(&self) -> Option<SnapshotData> {
        self.ctx.data_dir.snapshot()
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
        // This only checks that the snapshot belongs to this node's cluster.
        self.ctx.data_dir.identity().with_cluster_id(&info.cluster_id)?;
        let receiving = |transfer| SnapshotReceiver {
            transfer: Some(transfer),
            interrupted: Arc::clone(&self.interrupted),
            executor: self.ctx.executor,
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
        let needed = info.bytes.saturating_mul(2);
        let fits = self.ctx.data_dir.disk_monitor().check_space_for(needed);
        fits.map_err(StoreError::io("receiving a snapshot"))?;
        let writer = self.ctx.data_dir.new_snapshot()?;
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
    /// The place where the transfer is saved if this receiver is dropped early.
    interrupted: Arc<Mutex<Option<Transfer>>>,
    executor: Executor,
}

/// A partly received snapshot.
#[derive(Debug)]
struct Transfer {
    info: SnapshotInfo,
    writer: Box<dyn SnapshotWriter>,
    /// The number of the next expected chunk.
    next: u64,
    /// Hashes the hashes of the chunks that have been received.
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
        // `StoreError::Snapshot` means that the chunk was rejected before it was written. Any other
        // error is a write error, after which the file may contain part of a chunk. A sender that
        // restarts at chunk 0 does not know about the earlier chunks, so its next attempt also
        // needs a new transfer.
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
        if let Some(transfer) = &self.transfer
            && transfer.next != transfer.info.chunks
        {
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
        if <[u8; 32]>::from(self.hasher.finalize()) != self.info.sha256 {
            return Err(SnapshotError::Checksum.into());
        }
        let finish = move || self.writer.finish(self.info);
        let data = executor.run("receiving a snapshot", finish).await?;
        let data = data.map_err(StoreError::io("receiving a snapshot"))?;
        fail_point!(SnapshotReceived);
        Ok(data.with_permit(self.permit))
    }
}

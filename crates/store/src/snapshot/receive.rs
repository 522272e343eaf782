use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::StoreError;
use crate::executor::Executor;
use crate::guarded::Guarded;
use crate::raft::log_store::Growth;
use crate::snapshot::{self, Chunk, SnapshotData, SnapshotInfo};
use crate::state::current::CurrentState;
use crate::testing::failpoint::Point;

/// The snapshots of a node: the current one, to be sent, and one that is being received.
#[derive(Debug, Clone)]
pub struct Snapshots {
    // Dropped in this order: the databases close, the directory is unlocked.
    live: Arc<CurrentState>,
    log: Growth,
    home: Arc<dyn DataDir>,
    receiving: Arc<Semaphore>,
    /// What came of one whose transfer was cut off.
    cut_off: Arc<Guarded<Option<Transfer>>>,
    building: Arc<Semaphore>,
    work: Executor,
}

impl Snapshots {
    pub(crate) fn new(home: Arc<dyn DataDir>, live: Arc<CurrentState>, log: Growth, work: Executor) -> Self {
        Self {
            home,
            live,
            log,
            receiving: Arc::new(Semaphore::new(1)),
            cut_off: Arc::default(),
            building: Arc::new(Semaphore::new(1)),
            work,
        }
    }

    /// Bytes that the log has taken in since the last snapshot was built.
    pub fn log_growth(&self) -> u64 {
        self.log.bytes()
    }

    /// How old the current snapshot is; before the first, how long this process runs.
    pub fn age(&self) -> Duration {
        match self.work {
            Executor::Threads => self.log.age(self.current().and_then(|current| current.made())),
            Executor::Inline => Duration::ZERO,
        }
    }

    /// Gives back the room of log entries that were purged.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn give_back_purged(&self) -> Result<(), StoreError> {
        let log = self.log.clone();
        let working = self.work.run(move || log.give_back_purged()).await;
        working.map_err(StoreError::file("compacting the log"))?
    }

    /// Builds a snapshot of the state as it is when this begins, and makes it the current one.
    ///
    /// # Errors
    /// The disk is full or fails, or one is being built. The snapshot before it stays.
    pub async fn build(&self) -> Result<SnapshotData, StoreError> {
        let permit = Arc::clone(&self.building).try_acquire_owned();
        let permit = permit.map_err(|_| StoreError::Busy("building another snapshot"))?;
        // A node that builds its own needs no part of another's.
        drop(self.cut_off.lock().take());
        let (live, home, before) = (Arc::clone(&self.live), Arc::clone(&self.home), self.log.bytes());
        let building = move || {
            let built = snapshot::build(&live, home.as_ref());
            drop(permit);
            built
        };
        let built = self.work.spawn_low_priority(building).await;
        let built = built.map_err(StoreError::file("building a snapshot"))??;
        self.log.begin_after(before);
        Ok(built)
    }

    /// The current snapshot; none before the first was built or installed.
    pub fn current(&self) -> Option<SnapshotData> {
        self.home.snapshot()
    }

    /// The number of the first chunk of a snapshot that has not come; 0 where nothing of it is here.
    pub fn received(&self, info: &SnapshotInfo) -> u64 {
        let cut_off = self.cut_off.lock();
        let same = cut_off.as_ref().filter(|transfer| transfer.info == *info);
        same.map_or(0, |transfer| transfer.next)
    }

    /// Begins to receive the snapshot that a peer describes, or goes on where its transfer was cut off.
    ///
    /// # Errors
    /// It is another cluster's, or one is being received or waits to be installed.
    pub fn receive(&self, info: SnapshotInfo) -> Result<Receiving, StoreError> {
        self.home.identity().joined(&info.cluster_id)?;
        let receiving = |transfer| Receiving {
            transfer: Some(transfer),
            cut_off: Arc::clone(&self.cut_off),
            work: self.work,
        };
        // Another's part goes, and with it its place.
        let cut_off = self.cut_off.lock().take();
        if let Some(transfer) = cut_off.filter(|transfer| transfer.info == info) {
            return Ok(receiving(transfer));
        }
        let permit = Arc::clone(&self.receiving).try_acquire_owned();
        let permit = permit.map_err(|_| StoreError::Busy("receiving another snapshot"))?;
        // Its file, and the state that is made of it beside the one in use.
        let fits = self.home.room().fits(info.bytes.saturating_mul(2));
        fits.map_err(StoreError::file("receiving a snapshot"))?;
        let sink = self.home.new_snapshot()?;
        Ok(receiving(Transfer {
            info,
            sink,
            next: 0,
            whole: Sha256::new(),
            permit,
        }))
    }
}

/// A snapshot that comes in chunk by chunk. Where it is dropped before its end, what came waits for the next transfer.
#[derive(Debug)]
pub struct Receiving {
    /// None once it is whole.
    transfer: Option<Transfer>,
    cut_off: Arc<Guarded<Option<Transfer>>>,
    work: Executor,
}

/// What has come of a snapshot.
struct Transfer {
    info: SnapshotInfo,
    sink: Box<dyn SnapshotWriter>,
    next: u64,
    whole: Sha256,
    permit: OwnedSemaphorePermit,
}

impl Drop for Receiving {
    fn drop(&mut self) {
        if let Some(transfer) = self.transfer.take() {
            *self.cut_off.lock() = Some(transfer);
        }
    }
}

impl Receiving {
    /// The number of the chunk that comes next.
    pub fn next(&self) -> u64 {
        self.transfer.as_ref().map_or(0, |transfer| transfer.next)
    }

    /// Takes in the next chunk.
    ///
    /// # Errors
    /// It is not the next one, not as long as it must be, or damaged; the one asked for can be sent again.
    pub fn chunk(&mut self, chunk: Chunk) -> Result<(), StoreError> {
        let over = || StoreError::Snapshot("nothing more is taken of it".to_owned());
        let transfer = self.transfer.as_mut().ok_or_else(over)?;
        let begins_anew = chunk.number == 0 && transfer.next > 0;
        let taken = transfer.chunk(chunk);
        // Part of a chunk may be in the file; and whoever does not know what came sends all of it again.
        if begins_anew || matches!(&taken, Err(error) if !matches!(error, StoreError::Snapshot(_))) {
            self.transfer = None;
        }
        taken
    }

    /// Checks the whole and makes it durable; then it can be installed.
    ///
    /// # Errors
    /// Chunks are missing, or the whole is not what was described.
    pub async fn finish(mut self) -> Result<SnapshotData, StoreError> {
        let missing = |transfer: &Transfer| transfer.next != transfer.info.chunks;
        if let Some(transfer) = self.transfer.as_ref().filter(|transfer| missing(transfer)) {
            return Err(StoreError::Snapshot(format!(
                "{} of {} chunks came",
                transfer.next, transfer.info.chunks
            )));
        }
        let whole = self.transfer.take().map(|transfer| transfer.finish(self.work));
        match whole {
            Some(finishing) => finishing.await,
            None => Err(StoreError::Snapshot("it was finished before".to_owned())),
        }
    }
}

impl Transfer {
    fn chunk(&mut self, chunk: Chunk) -> Result<(), StoreError> {
        let next = self.next;
        if chunk.number != next {
            return Err(StoreError::Snapshot(format!(
                "chunk {} came, {next} is next",
                chunk.number
            )));
        }
        if self.info.chunk_size(next) != Some(chunk.bytes.len()) {
            return Err(StoreError::Snapshot(format!(
                "chunk {next} has {} bytes",
                chunk.bytes.len()
            )));
        }
        chunk.check()?;
        let sha256 = chunk.sha256;
        self.sink
            .append(chunk)
            .map_err(StoreError::file("receiving a snapshot"))?;
        Point::ChunkReceived.reached();
        self.whole.update(sha256);
        self.next = next.saturating_add(1);
        Ok(())
    }

    async fn finish(self, work: Executor) -> Result<SnapshotData, StoreError> {
        let Self {
            info,
            sink,
            whole,
            permit,
            ..
        } = self;
        if <[u8; 32]>::from(whole.finalize()) != info.sha256 {
            return Err(StoreError::Snapshot(
                "the whole is not what was described".to_owned(),
            ));
        }
        let file = || StoreError::file("receiving a snapshot");
        let data = work
            .run(move || sink.finish(info))
            .await
            .map_err(file())?
            .map_err(file())?;
        Point::SnapshotReceived.reached();
        Ok(data.holding(permit))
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

//! The growth of the Raft log, which determines when the next snapshot is due.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use crate::db_keys;
use crate::error::StoreError;
use crate::format::codec;
use crate::kv::{self, Keyspace, KvStore, Op};

/// Tracks the growth of the log since the last snapshot, and reclaims the space of purged entries.
#[derive(Debug, Clone)]
pub(crate) struct LogGrowth {
    db: Arc<dyn KvStore>,
    /// The number of bytes that have been appended since the last snapshot.
    bytes: Arc<AtomicU64>,
    /// The time at which the log was opened.
    opened: SystemTime,
}

impl LogGrowth {
    /// Counts the whole existing log as growth, so that the next snapshot is built early rather
    /// than late.
    pub fn new(db: Arc<dyn KvStore>) -> Self {
        Self {
            bytes: Arc::new(AtomicU64::new(db.size())),
            db,
            opened: SystemTime::now(),
        }
    }

    pub fn add(&self, ops: &[Op]) {
        let bytes = u64::try_from(kv::size(ops)).unwrap_or(u64::MAX);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Subtracts the growth that a new snapshot covers.
    pub fn subtract(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns the time since `snapshot_time`, or since the log was opened if there is no snapshot.
    pub fn age(&self, snapshot_time: Option<SystemTime>) -> Duration {
        snapshot_time.unwrap_or(self.opened).elapsed().unwrap_or_default()
    }

    /// Reclaims the disk space of purged entries.
    pub fn compact_purged(&self) -> Result<(), StoreError> {
        let Some(purged) = codec::read_purged(self.db.as_ref())? else {
            return Ok(());
        };
        let until = db_keys::number(purged.index.saturating_add(1));
        Ok(self.db.compact(Keyspace::LogEntries, &until)?)
    }
}

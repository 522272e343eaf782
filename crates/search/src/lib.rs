//! The search index of the audit log.
//!
//! Each node builds its own index from its own copy of the log, in an SQLite database. The index is
//! disposable: it is not replicated or backed up, and it is rebuilt if it is missing, is damaged or
//! belongs to another log. It stores the sequence numbers of entries, and a search reads the
//! entries themselves from the log.
//!
//! The request path shares no lock or queue with the index. A low-priority thread (`indexer`) polls
//! the log and adds new entries (`batch`). If that thread is slow or fails, searches (`query`)
//! report that the index is behind, and verdicts are not affected.
//!
//! This crate contains the index, its queries and the thread that updates it. The format of an
//! entry belongs in `audit`, the log itself in `store`, the parsing of search requests in
//! `conversions`, and the RPC handlers and their authorization in `server`.

#![deny(missing_docs)]

mod batch;
mod database;
mod indexer;
mod postings;
mod query;
#[cfg(feature = "testing")]
mod sample_log;
mod simulation;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use haltgate_audit::{ChainHead, Entry, canonical_encoding};
use haltgate_store::{StateReader, StoreError};
use parking_lot::Mutex;
use rusqlite::ErrorCode;
use tokio::sync::watch;

use self::database::Database;
pub use self::indexer::Indexer;
#[cfg(feature = "testing")]
pub use self::sample_log::SampleLog;
pub use self::simulation::SimulationEntries;

/// The name of the index's directory in the data directory.
pub const DIRECTORY: &str = "search";
/// How long the index may be ahead of the log before it is rebuilt. After a crash, the log is
/// briefly shorter than it was, until Raft has applied the newest commands again.
const AHEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The search index of one node.
#[derive(Debug)]
pub struct AuditIndex {
    /// The directory of the database, or `None` if it is in memory.
    directory: Option<PathBuf>,
    /// The database, or `None` until it has been opened and compared with the log.
    database: Mutex<Option<Database>>,
    status: watch::Sender<Status>,
    /// Set by a search that has found damage, so that the indexer rebuilds the index.
    is_damaged: AtomicBool,
    /// When the indexer first found that the database has more entries than the log.
    ahead_since: Mutex<Option<Instant>>,
    /// The number of rebuilds that the metrics do not include yet.
    rebuilds: AtomicU64,
}

/// The progress of the index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Status {
    /// The sequence number of the newest indexed entry, or 0 if there is none.
    pub sequence: u64,
    /// Why the index is not advancing. Tenants see this text, so it contains no details.
    pub problem: Option<&'static str>,
}

/// The audit log that is indexed.
pub trait Log {
    /// Returns the ID of the chain and the sequence number of its newest entry, or `None` if the
    /// node has no log yet.
    fn head(&self) -> Result<Option<(String, u64)>, StoreError>;
    /// Returns the sequence number of the oldest entry that has not been pruned.
    fn first(&self) -> Result<u64, StoreError> {
        Ok(1)
    }
    /// Returns one entry, or `None` if it does not exist yet.
    fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError>;
    /// Returns up to `max` consecutive entries, starting at `from`.
    fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError>;
}

impl Log for StateReader {
    fn first(&self) -> Result<u64, StoreError> {
        Ok(self.retention()?.pruned_to.saturating_add(1))
    }

    fn head(&self) -> Result<Option<(String, u64)>, StoreError> {
        Ok(self
            .chain()?
            .map(|chain| (chain.head.chain_id, chain.head.sequence)))
    }

    fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        StateReader::entry(self, sequence)
    }

    fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        StateReader::entries(self, from, max)
    }
}

/// The reason why the index could not be updated or searched.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The index must be rebuilt.
    #[error("the search index is damaged or belongs to another audit log: {0}")]
    Invalid(String),
    /// The operating system could not read or write the index. A later attempt may succeed.
    #[error("cannot access the search index: {0}")]
    Io(String),
    /// The audit log could not be read.
    #[error("cannot read the audit log: {0}")]
    Log(#[from] StoreError),
    /// Disk space is low, and the remainder is reserved for the Raft log and the state.
    #[error("disk space is low")]
    DiskLow,
    /// A query did not finish before its deadline.
    #[error("the query took too long")]
    Deadline,
}

impl IndexError {
    /// Returns a sentence for users that reveals no paths or contents.
    pub fn explanation(&self) -> &'static str {
        match self {
            Self::Invalid(_) => "The search index was invalid and is being rebuilt.",
            Self::Io(_) => "The node cannot read or write its search index. See the node's log.",
            Self::Log(StoreError::NotBackfilled(_)) => {
                "The node is still fetching older audit entries from its peers."
            }
            Self::Log(StoreError::Pruned(_)) => "Old audit entries were pruned during the search. Try again.",
            Self::Log(_) => "The node cannot read its audit log. See the node's log.",
            Self::DiskLow => "Indexing is paused because the node is low on disk space.",
            Self::Deadline => "The query took too long. Select a shorter time range.",
        }
    }
}

impl From<rusqlite::Error> for IndexError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(
                ErrorCode::DiskFull
                | ErrorCode::SystemIoFailure
                | ErrorCode::CannotOpen
                | ErrorCode::PermissionDenied
                | ErrorCode::OutOfMemory
                | ErrorCode::DatabaseBusy,
            ) => Self::Io(error.to_string()),
            // All statements are fixed, so any other error means that the file has wrong contents.
            _ => Self::Invalid(error.to_string()),
        }
    }
}

impl From<std::io::Error> for IndexError {
    fn from(error: std::io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

impl AuditIndex {
    /// Creates an index in `directory`, or in memory if that is `None`. This performs no I/O.
    pub fn new(directory: Option<PathBuf>) -> Self {
        Self {
            directory,
            database: Mutex::new(None),
            status: watch::Sender::default(),
            is_damaged: AtomicBool::new(false),
            ahead_since: Mutex::new(None),
            rebuilds: AtomicU64::new(0),
        }
    }

    /// Returns the progress of the index. This does not wait for the indexer.
    pub fn status(&self) -> Status {
        *self.status.borrow()
    }

    /// Returns the number of times that the index was discarded since the last call.
    pub fn take_rebuilds(&self) -> u64 {
        self.rebuilds.swap(0, Ordering::Relaxed)
    }

    /// Adds the next batch of entries, and returns whether there were any. If `has_space` is false,
    /// this only opens the index, so that it can be searched.
    ///
    /// # Errors
    /// Fails if the index cannot advance now. An invalid index has then been discarded, and the
    /// next call starts to rebuild it.
    pub fn advance(&self, log: &impl Log, has_space: bool) -> Result<bool, IndexError> {
        let mut result = self.try_advance(log, has_space);
        if matches!(result, Err(IndexError::Invalid(_))) {
            result = self.discard().and(result);
        }
        let problem = result.as_ref().err().map(IndexError::explanation);
        self.status.send_modify(|status| status.problem = problem);
        result
    }

    fn try_advance(&self, log: &impl Log, has_space: bool) -> Result<bool, IndexError> {
        let Some((chain_id, newest)) = log.head()? else {
            return Ok(false);
        };
        if self.is_damaged.load(Ordering::Relaxed) {
            return Err(IndexError::Invalid("a search has failed".to_owned()));
        }
        let open = self.database.lock().as_ref().map(Database::check_file);
        if open.transpose()?.is_none() {
            let database = Database::open(self.directory.as_deref())?;
            if !self.check_matches(&database.head, log, &chain_id, newest)? {
                return Ok(false);
            }
            let sequence = database.head.sequence;
            *self.database.lock() = Some(database);
            self.publish(sequence);
        }
        let first = log.first()?;
        if let Some(database) = self.database.lock().as_mut() {
            database.trim(first)?;
        }
        let indexed = self.status().sequence;
        if indexed >= newest {
            return Ok(false);
        }
        if !has_space {
            return Err(IndexError::DiskLow);
        }
        // The log is read without the lock, so that searches can run between two batches.
        let Some(batch) = batch::Batch::read(log, first.max(indexed + 1), newest)? else {
            return Ok(false);
        };
        if let Some(database) = self.database.lock().as_mut() {
            batch.write(database)?;
            self.publish(database.head.sequence);
        }
        Ok(true)
    }

    /// Checks that a stored index that ends at `head` was built from this log. Returns `false` if
    /// that cannot be known yet. The hash of an entry covers all earlier entries, so one comparison
    /// is enough.
    fn check_matches(
        &self,
        head: &ChainHead,
        log: &impl Log,
        chain_id: &str,
        newest: u64,
    ) -> Result<bool, IndexError> {
        let invalid = |reason: &str| Err(IndexError::Invalid(reason.to_owned()));
        if head.sequence == 0 {
            return Ok(true);
        }
        if head.chain_id != chain_id {
            return invalid("its chain ID is different");
        }
        if head.sequence > newest {
            let since = *self.ahead_since.lock().get_or_insert_with(Instant::now);
            return match since.elapsed() < AHEAD_TIMEOUT {
                true => Ok(false),
                false => invalid("it has more entries than the log"),
            };
        }
        // All indexed entries have been pruned, so their rows are about to be deleted.
        if head.sequence < log.first()? {
            return Ok(true);
        }
        match log.entry(head.sequence)? {
            Some(entry) if canonical_encoding::hash(&entry) == head.hash => Ok(true),
            Some(_) | None => invalid("its last entry is different"),
        }
    }

    /// Closes and deletes the database.
    fn discard(&self) -> Result<(), IndexError> {
        self.close();
        self.publish(0);
        if let Some(directory) = self.directory.as_ref().filter(|directory| directory.exists()) {
            std::fs::remove_dir_all(directory)?;
        }
        self.is_damaged.store(false, Ordering::Relaxed);
        self.rebuilds.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn close(&self) {
        *self.database.lock() = None;
    }

    fn publish(&self, sequence: u64) {
        self.status.send_replace(Status {
            sequence,
            problem: None,
        });
    }

    /// Runs a query. While there is no usable database, the result is empty and has the indexed
    /// sequence number 0, which tells the caller that the index is behind.
    fn query<T: Default>(
        &self,
        query: impl FnOnce(&Database) -> Result<T, IndexError>,
    ) -> Result<T, IndexError> {
        let database = self.database.lock();
        let usable = database
            .as_ref()
            .filter(|_| !self.is_damaged.load(Ordering::Relaxed));
        match usable.map(query) {
            Some(Err(error @ IndexError::Invalid(_))) => {
                tracing::warn!(%error, "a search of the audit log failed");
                self.is_damaged.store(true, Ordering::Relaxed);
                self.status
                    .send_modify(|status| status.problem = Some(error.explanation()));
                Ok(T::default())
            }
            Some(result) => result,
            None => Ok(T::default()),
        }
    }
}

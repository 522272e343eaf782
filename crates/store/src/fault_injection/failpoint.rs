//! Failpoints: named positions between related writes at which a test can crash the process.
//!
//! `HALTGATE_CRASH=BatchWritten` makes the process send itself SIGKILL when it first reaches that
//! failpoint, and `HALTGATE_CRASH=BatchWritten:20` when it reaches it for the twentieth time.
//!
//! `chaos/tests/process_tests/crash_recovery.rs` crashes a node at every failpoint. It reads the
//! list of variants from this file, so keep each variant on a separate line.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Signal, getpid, kill_process};

/// A position at which a test can crash the process.
#[derive(Debug, Clone, Copy)]
pub enum Failpoint {
    /// The databases of a new data directory exist, but `IDENTITY` does not.
    DirectoryHalfMade,
    /// The cluster ID has been written to `IDENTITY`.
    ClusterIdStored,
    /// A vote is about to be written.
    BeforeVote,
    /// A vote is durable, but openraft has not been notified.
    VoteSynced,
    /// New log entries can be replicated, but they have not been queued for writing.
    EntriesReadable,
    /// New log entries are durable, but openraft has not been notified.
    EntriesSynced,
    /// The log is truncated in memory, but not on disk.
    BeforeTruncation,
    /// The truncation is durable.
    TruncationSynced,
    /// The state is durable, and the log has not been purged yet.
    BeforePurge,
    /// The purge is durable.
    PurgeSynced,
    /// A group of applied entries is about to be added to the write buffer.
    BeforeBatch,
    /// A group is in the write buffer and the watermark is updated, but no reply has been sent.
    BatchWritten,
    /// A group that changes the membership is about to be added to the write buffer.
    BeforeMembership,
    /// A group that changes the membership is in the write buffer.
    MembershipWritten,
    /// The write buffer is about to be written to the state database.
    BeforeBufferWrite,
    /// The write buffer has been written to the state database, which has not been synced.
    BufferWritten,
    /// The snapshot file lacks its last chunk and its footer.
    SnapshotHalfBuilt,
    /// The snapshot file is complete under a temporary name, and the state has not been synced.
    SnapshotBuilt,
    /// The snapshot has its final name, and the previous snapshot still exists.
    SnapshotRenamed,
    /// One chunk of an incoming snapshot has been written.
    ChunkReceived,
    /// An incoming snapshot is durable, but it has not been installed.
    SnapshotReceived,
    /// One chunk of a snapshot has been loaded into the new state database.
    StateHalfLoaded,
    /// The new state database is complete, but the old one is still active.
    StateLoaded,
    /// The received snapshot is the current one, and it is newer than the active state.
    SnapshotCommitted,
    /// The new state is active. The old state still exists, and the log still belongs to it.
    StateSwitched,
    /// Some audit entries have been copied to the history, which has not been synced.
    EntriesHalfCopied,
    /// Audit entries are durable in the history, and they are still in the state.
    EntriesCopied,
    /// The copied audit entries have been deleted from the state.
    EntriesLeftState,
    /// A segment is in the archive, but not yet in the node's listing of it.
    SegmentUploaded,
    /// The audit log records the pruning of entries that are still in the history.
    BeforePruning,
    /// Entries have been deleted from the history, which has not been synced.
    EntriesPruned,
    /// A restore has loaded the old cluster's rows, but it has not engaged the kill switch.
    BackupLoaded,
    /// A restore has completed one step of converting the rows.
    RestoreHalfDone,
    /// A restore has written everything, but the `RESTORING` marker still exists.
    RestoreDone,
}

impl Failpoint {
    /// Kills the process if this failpoint is selected.
    pub fn hit(self) {
        if self.is_selected() {
            eprintln!("crash at {self:?}");
            // SIGKILL prevents destructors and exit handlers from running.
            if kill_process(getpid(), Signal::KILL).is_err() {
                std::process::abort();
            }
        }
    }

    fn is_selected(self) -> bool {
        static HITS: AtomicU64 = AtomicU64::new(1);
        let Ok(selected) = std::env::var("HALTGATE_CRASH") else {
            return false;
        };
        let (name, count) = selected.split_once(':').unwrap_or((&selected, "1"));
        name == format!("{self:?}") && count.parse() == Ok(HITS.fetch_add(1, Ordering::Relaxed))
    }
}

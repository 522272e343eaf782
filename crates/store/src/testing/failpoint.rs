//! The places between two writes that belong together, by name. A build with the feature `fault-injection` dies at the one that
//! `HALTGATE_CRASH` names, as by `kill -9`: `BatchWritten`, or `BatchWritten:20` for its twentieth time. Every other build has
//! none of this code. `chaos/tests/proc/crash_recovery.rs` dies at each.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Signal, getpid, kill_process};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Point {
    /// Its databases are there, IDENTITY is not.
    DirectoryHalfMade,
    ClusterIdTaken,
    VoteComes,
    /// Nobody has heard of it.
    VoteSynced,
    /// They may be sent to others, and are not on their way to the disk.
    EntriesReadable,
    /// Nobody has heard of it.
    EntriesSynced,
    TruncationComes,
    TruncationSynced,
    /// The state is durable, the log is whole.
    PurgeComes,
    PurgeSynced,
    /// Plain verdicts of the run may have left.
    BatchComes,
    /// Its other answers have not.
    BatchWritten,
    MembershipComes,
    MembershipWritten,
    SnapshotHalfBuilt,
    /// Its file is whole and has no name, the state is not durable.
    SnapshotBuilt,
    /// The one before it is there, too.
    SnapshotNamed,
    ChunkReceived,
    SnapshotReceived,
    StateHalfLoaded,
    /// It is beside the live one.
    StateLoaded,
    /// It is newer than the live state.
    SnapshotKept,
    /// The old one is there, too, and the log is that one's.
    StateSwitched,
    EntriesHalfArchived,
    /// They are in the state, too.
    EntriesArchived,
    EntriesLeftState,
    /// The rows are the old cluster's, and nothing is halted.
    BackupLoaded,
    RestoreHalfDone,
    /// All is there, and the directory does not say so.
    RestoreDone,
}

impl Point {
    #[inline]
    pub fn reached(self) {
        if cfg!(feature = "fault-injection") && self.is_named() {
            eprintln!("crash at {self:?}");
            // What ends the process runs nothing of it any more.
            if kill_process(getpid(), Signal::KILL).is_err() {
                std::process::abort();
            }
        }
    }

    fn is_named(self) -> bool {
        static TIMES: AtomicU64 = AtomicU64::new(1);
        let Ok(named) = std::env::var("HALTGATE_CRASH") else {
            return false;
        };
        let (name, time) = named.split_once(':').unwrap_or((&named, "1"));
        name == format!("{self:?}") && time.parse() == Ok(TIMES.fetch_add(1, Ordering::Relaxed))
    }
}

//! Everything a node keeps on disk, and the only place that knows RocksDB.
//!
//! ```text
//!   openraft ── append, vote, truncate, purge ──► raft::log_store::LogStore ──► writer (one queue, one synced write) ──► Disk "log"
//!      │                                             └ tail: the newest entries, in memory
//!      └─ apply(entries) ──► raft::state_machine::StateMachine ── machine::apply over state::rows::RowCache
//!                               │ ONE batch: rows + audit entries + applied log id (+ membership) ──────────► Disk "state"
//!                               ├ plain verdicts leave before that write; progress, events and all other replies after it
//!                               └ snapshot::{build, receive, install}: chunks with hashes, swapped in as a whole
//!   archive: sealed entries move on ────────────────────────────────────────────────────────────────────► Disk "archive"
//!   held: arguments of calls that wait for people ── files of their own, in no log and no snapshot
//!   everyone else ── reads ──► state::reader::StateReader: one view at one applied index
//! ```
//!
//! 1. A proposal is appended: it can be read at once, and is reported only when it is synced.
//! 2. Committed entries are applied a run at a time; the batch of a run is written unsynced, because the
//!    synced log is its durable copy: after a crash the state is an earlier one, and the log brings it forward.
//! 3. Purging the log first makes the state durable, so that the two never leave a gap between them.
//!
//! A `Disk` is RocksDB, or the twin in memory that keeps synced and unsynced writes apart (simulations).

mod audit;
mod backup;
mod data_dir;
mod error;
mod executor;
mod guarded;
mod keys;
mod kv;
mod pending_params;
mod raft;
mod snapshot;
mod state;
mod store;
mod testing;

pub use audit::archive::{Archive, Gap, RECENT_ENTRIES};
pub use backup::{Backup, Restoring};
pub use data_dir::disk_space::{DiskMonitor, DiskPressure, DiskSpace};
pub use data_dir::metadata::Identity;
pub use error::StoreError;
pub use kv::memory::{CrashSurvival, MemoryDisk, MemoryNode};
pub use pending_params::{HELD_BYTES_MAX, ParamsKind, PendingParams};
pub use raft::codec::decode_entry;
pub use raft::log_store::{LogReader, LogStore};
pub use raft::state_machine::StateMachine;
pub use raft::type_config::{
    ApplyResponse, Entry, LogId, Member, Membership, Payload, Raft, Snapshot, SnapshotMeta, StoredMembership,
    Vote,
};
pub use snapshot::{
    CHUNK_BYTES, Chunk, Receiving, SnapshotBuilder, SnapshotData, SnapshotInfo, Snapshots, Stage,
};
pub use state::current::Progress;
pub use state::reader::{StateHash, StateReader, StateView};
pub use state::row_cache::CachedReader;
pub use store::{IdentityHandle, Options, Store};
pub use testing::injected_bugs::Bug;

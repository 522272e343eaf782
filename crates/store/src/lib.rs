//! Durable storage for a Haltgate node. This is the only crate that uses RocksDB.
//!
//! [`Store::open`] locks a data directory and returns handles to everything in it:
//!
//! | Handle | Contents |
//! |---|---|
//! | [`LogStore`] | The Raft log and vote, in the `log` database. |
//! | [`StateMachine`] | Applies committed log entries to the `state` database. |
//! | [`StateReader`] | Consistent reads of the state and the audit log. |
//! | [`Snapshots`] | Snapshot files, which also serve as backups. |
//! | [`History`] | Old audit entries in compressed blocks, in the `history` database. |
//! | [`PendingParams`] | The parameters of calls that wait for approval, one file each. |
//! | [`RecordedArguments`] | The redacted arguments of past calls, in an SQLite database. |
//! | [`DiskMonitor`] | Free disk space and the thresholds at which writes are refused. |
//!
//! Databases, file formats and caches belong here. The types of rows belong in `state-machine`,
//! transfers between nodes in `cluster`, the audit archive in `archive`, and the search index in
//! `search`.
//!
//! # Durability
//!
//! 1. An appended log entry is readable immediately, but it is reported to openraft as stored only
//!    after it has been synced.
//! 2. Committed entries are applied in groups. The rows, audit entries and applied log ID of a group
//!    form one atomic batch. That batch stays in memory at first, because the log is its durable
//!    copy. After a crash, the state may be older, and openraft applies the missing entries again.
//! 3. The state is synced before the log is purged, so every committed entry is always durable in
//!    at least one of the two.
//! 4. The `APPLIED` file records how many entries are synced and applied, so that a node detects
//!    lost log entries at startup.
//!
//! # Cargo features
//!
//! - `testing` adds an in-memory backend that simulates power loss, and other hooks for tests.
//! - `fault-injection` adds failpoints and injected bugs, which environment variables activate.

#![deny(missing_docs)]

mod audit;
mod backup;
mod blocking_executor;
mod context;
mod data_dir;
mod db_keys;
mod error;
mod fault_injection;
mod format;
mod kv;
mod pending_call_params;
mod raft;
mod recorded_arguments;
mod snapshot;
mod state;
mod state_reader;
mod store;

pub use crate::audit::history::{History, RECENT_ENTRIES};
pub use crate::backup::{Backup, RestoreTarget};
pub use crate::blocking_executor::lower_thread_priority;
#[cfg(feature = "testing")]
pub use crate::data_dir::memory::MemoryNode;
pub use crate::data_dir::metadata::Identity;
pub use crate::error::{BackfillError, BackupError, SnapshotError, StoreError};
#[cfg(feature = "fault-injection")]
pub use crate::fault_injection::failpoint::Failpoint;
#[cfg(feature = "fault-injection")]
pub use crate::fault_injection::injected_bugs::Bug;
pub use crate::format::codec::{DecodeError, decode_entry};
pub use crate::format::snapshot_file::{CHUNK_BYTES, Chunk, Snapshot, SnapshotData, SnapshotInfo};
pub use crate::format::type_config::{
    ApplyResponse, Entry, LogId, Member, Membership, Payload, Raft, SnapshotMeta, StoredMembership, Vote,
};
pub use crate::kv::disk_space::{DiskMonitor, DiskPressure, DiskSpace};
#[cfg(feature = "testing")]
pub use crate::kv::memory::{CrashSurvival, MemoryDisk};
pub use crate::pending_call_params::{PENDING_PARAMS_BYTES_MAX, ParamsKind, PendingParams};
pub use crate::raft::log_store::{LogReader, LogStore};
pub use crate::raft::state_machine::StateMachine;
pub use crate::recorded_arguments::{Cursor, RECORDS_PER_BATCH, RecordedArguments};
#[cfg(feature = "testing")]
pub use crate::snapshot::InstallStage;
pub use crate::snapshot::{SnapshotBuilder, SnapshotReceiver, Snapshots};
pub use crate::state::active_database::Progress;
pub use crate::state::row_cache::CachedReader;
pub use crate::state_reader::{StateHash, StateReader, StateView};
pub use crate::store::{IdentityHandle, Options, Store};

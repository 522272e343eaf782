//! Opens a data directory and assembles the parts of the store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::audit::history::{History, RECENT_ENTRIES};
use crate::blocking_executor::Executor;
use crate::context::StoreContext;
use crate::data_dir::metadata::Identity;
use crate::data_dir::{DataDir, FsDataDir, VolatileDataDir};
use crate::error::StoreError;
use crate::kv::KvStore;
use crate::kv::disk_space::DiskMonitor;
use crate::kv::rocks::Kind;
use crate::pending_call_params::PendingParams;
use crate::raft::log_store::LogStore;
use crate::raft::log_writer::Writer;
use crate::raft::state_machine::StateMachine;
use crate::recorded_arguments::{self, RecordedArguments};
use crate::snapshot::Snapshots;
use crate::state::active_database::{CurrentState, Progress, read_meta};
use crate::state::row_cache::{ROW_BYTES, StateDb};
use crate::state::rows::DbRows;
use crate::state_reader::StateReader;

/// Handles to all of a node's storage.
///
/// The data directory stays locked until the last handle that uses a database is dropped.
#[derive(Debug)]
pub struct Store {
    /// The Raft log, for openraft.
    pub log: LogStore,
    /// The state machine, for openraft.
    pub state: StateMachine,
    /// Read access to the state and the audit log.
    pub reader: StateReader,
    /// Builds and receives snapshots.
    pub snapshots: Snapshots,
    /// The history of old audit entries.
    pub history: History,
    /// The parameters of calls that wait for approval.
    pub pending_params: PendingParams,
    /// The redacted arguments of past calls.
    pub recorded_arguments: RecordedArguments,
    /// Monitors the free disk space.
    pub disk_monitor: DiskMonitor,
    /// The node's Raft ID and cluster ID.
    pub identity: IdentityHandle,
}

/// Memory and disk space limits for the store.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The size of the in-memory cache of recent log entries, in bytes. It serves the state machine
    /// and followers that are up to date.
    pub log_memory_bytes: usize,
    /// The capacity of the decoded row cache. Each row counts as its size in KiB, rounded up.
    pub rows_max: usize,
    /// The number of recent audit entries that stay in the state, and therefore in snapshots. Older
    /// entries are moved to the history.
    pub recent_entries: u64,
    /// The memory budget in bytes. RocksDB's block caches and write buffers are fractions of it.
    pub cache_bytes: usize,
    /// The free disk space in bytes below which agent calls are refused. `None` derives the
    /// threshold from the size of the disk.
    pub min_free_bytes: Option<u64>,
    /// The size limit of the recorded arguments, in bytes. A tenth of the disk is a further limit.
    pub recorded_arguments_bytes: u64,
    /// Aborts every snapshot installation at this stage, to simulate a crash.
    #[cfg(feature = "testing")]
    pub stop_install_at: Option<crate::snapshot::InstallStage>,
}

impl Options {
    /// Returns options that divide a memory budget of `bytes` among all caches.
    pub const fn with_cache(bytes: usize) -> Self {
        Self {
            log_memory_bytes: bytes / 16,
            rows_max: bytes / 8 / ROW_BYTES,
            recent_entries: RECENT_ENTRIES,
            cache_bytes: bytes,
            min_free_bytes: None,
            recorded_arguments_bytes: 512 << 20,
            #[cfg(feature = "testing")]
            stop_install_at: None,
        }
    }
}

impl Default for Options {
    /// Uses 1 GiB, with which the log cache holds one or two seconds of entries at full load.
    fn default() -> Self {
        Self::with_cache(1 << 30)
    }
}

/// Access to the identity that is stored in the data directory.
#[derive(Debug, Clone)]
pub struct IdentityHandle(Arc<dyn DataDir>);

impl IdentityHandle {
    /// Returns the current identity.
    pub fn identity(&self) -> Identity {
        self.0.identity()
    }

    /// Durably records the cluster that this node belongs to. Setting the same ID again has no
    /// effect.
    ///
    /// # Errors
    /// Fails if the data directory belongs to another cluster or cannot be written.
    pub fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        self.0.set_cluster_id(cluster_id)
    }
}

impl Store {
    /// Opens a data directory, creating it if it does not exist.
    ///
    /// # Errors
    /// Fails if another process uses the directory, if the data is corrupt, or if this binary does
    /// not support its format or state machine version.
    pub fn open(dir: &Path, options: Options) -> Result<Self, StoreError> {
        let data_dir = Arc::new(FsDataDir::open(dir, options.cache_bytes, options.min_free_bytes)?);
        let log = data_dir.open_log()?;
        let state = data_dir.open_state()?;
        let writer =
            Writer::on_thread(Arc::clone(&log)).map_err(StoreError::io("starting the log writer thread"))?;
        let arguments_dir = Some(dir.join(recorded_arguments::DIRECTORY));
        Self::assemble(
            data_dir,
            [log, state],
            arguments_dir,
            writer,
            Executor::Threads,
            options,
        )
    }

    /// Creates an empty store that keeps all of its data in memory, for a cluster with one member.
    /// It creates only empty directories in `dir`. Its [`DiskMonitor`] refuses calls when the
    /// estimated size of the data exceeds `bytes_max`.
    ///
    /// # Errors
    /// Fails if a directory or a thread cannot be created.
    pub fn volatile(dir: &Path, bytes_max: u64, options: Options) -> Result<Self, StoreError> {
        let data_dir = Arc::new(VolatileDataDir::new(dir, options.cache_bytes, bytes_max)?);
        let log = data_dir.create_db("log", Kind::Log)?;
        let state = data_dir.create_db("state", Kind::State)?;
        let writer = Writer::Immediate(Arc::clone(&log));
        Self::assemble(data_dir, [log, state], None, writer, Executor::Threads, options)
    }

    /// Opens a simulated node, which uses no threads and no separate runtime.
    ///
    /// # Errors
    /// Fails if the data on the simulated disks is corrupt.
    #[cfg(feature = "testing")]
    pub fn in_memory(
        node: &crate::data_dir::memory::MemoryNode,
        options: Options,
    ) -> Result<Self, StoreError> {
        let log = node.log().attach();
        let writer = Writer::Inline(log.clone());
        let disks: [Arc<dyn KvStore>; 2] = [Arc::new(log), Arc::new(node.state().attach())];
        Self::assemble(
            Arc::new(node.clone()),
            disks,
            None,
            writer,
            Executor::Inline,
            options,
        )
    }

    /// Builds the handles from an open data directory and its log and state databases.
    fn assemble(
        data_dir: Arc<dyn DataDir>,
        [log, state]: [Arc<dyn KvStore>; 2],
        arguments_dir: Option<PathBuf>,
        writer: Writer,
        executor: Executor,
        options: Options,
    ) -> Result<Self, StoreError> {
        let (applied, _) = read_meta(state.view().as_ref())?;
        let progress =
            Progress::load(&DbRows(state.view().as_ref()), applied).map_err(StoreError::corrupt)?;
        let state = StateDb::new(state, options.rows_max);
        let ctx = StoreContext {
            current: Arc::new(CurrentState::new(state, applied, progress)),
            data_dir: Arc::clone(&data_dir),
            executor,
        };
        let history_db = data_dir.history()?;
        let history = History::open(ctx.clone(), Arc::clone(&history_db), options.recent_entries)?;
        let reader = StateReader {
            history: history_db,
            block_cache: Arc::default(),
            log: Arc::clone(&log),
            ctx: ctx.clone(),
        };
        let log = LogStore::open(ctx.clone(), log, writer, options.log_memory_bytes)?;
        let last_purged = log.purged_after_startup(applied);
        let state = StateMachine::open(ctx.clone(), history.clone(), last_purged, options.rows_max)?;
        #[cfg(feature = "testing")]
        let state = state.with_install_stop(options.stop_install_at);
        Ok(Self {
            state,
            snapshots: Snapshots::new(ctx, log.growth()),
            log,
            history,
            reader,
            pending_params: data_dir.pending_params(),
            recorded_arguments: RecordedArguments::new(
                arguments_dir,
                options.recorded_arguments_bytes,
                data_dir.disk_monitor(),
            ),
            disk_monitor: data_dir.disk_monitor(),
            identity: IdentityHandle(data_dir),
        })
    }
}

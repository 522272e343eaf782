use std::path::Path;
use std::sync::Arc;

use crate::audit::archive::{Archive, RECENT_ENTRIES};
use crate::data_dir::disk_space::DiskMonitor;
use crate::data_dir::metadata::Identity;
use crate::data_dir::{DataDir, DirectoryHome};
use crate::error::StoreError;
use crate::executor::Executor;
use crate::kv::KvStore;
use crate::kv::memory::MemoryNode;
use crate::pending_params::PendingParams;
use crate::raft::log_store::LogStore;
use crate::raft::log_writer::Writer;
use crate::raft::state_machine::StateMachine;
use crate::snapshot::{Snapshots, Stage};
use crate::state::current::{CurrentState, Progress, read_meta};
use crate::state::reader::StateReader;
use crate::state::row_cache::{ROW_BYTES, StateDisk};
use crate::state::rows::DiskRows;

/// Everything a node keeps: what openraft takes (`log`, `state`), and what everyone else uses.
#[derive(Debug)]
pub struct Store {
    pub log: LogStore,
    pub state: StateMachine,
    pub reader: StateReader,
    pub snapshots: Snapshots,
    pub archive: Archive,
    pub held: PendingParams,
    pub room: DiskMonitor,
    pub owner: IdentityHandle,
}

/// How much memory the store may use.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Log entries kept in memory: what followers that keep up, and apply, read.
    pub log_memory_bytes: usize,
    /// Rows kept decoded; one of more than 1 KiB counts as several.
    pub rows_max: usize,
    /// Audit entries that stay with the state, and go with a snapshot; older ones are archived.
    pub recent_entries: u64,
    /// RocksDB's caches of blocks, and its buffers of writes, are parts of this (`rocks`).
    pub cache_bytes: usize,
    /// Bytes that must be free for agents' calls; none: a part of the disk (`room`).
    pub room_wanted: Option<u64>,
    /// Stops an install there, as a crash would; for tests.
    pub stop_install_at: Option<Stage>,
}

impl Options {
    /// Shares so much memory out among all that is kept there and is on the disk as well.
    pub const fn with_cache(bytes: usize) -> Self {
        Self {
            log_memory_bytes: bytes / 16,
            rows_max: bytes / 8 / ROW_BYTES,
            recent_entries: RECENT_ENTRIES,
            cache_bytes: bytes,
            room_wanted: None,
            stop_install_at: None,
        }
    }
}

impl Default for Options {
    /// The newest log entries are then those of a second or two at full rate.
    fn default() -> Self {
        Self::with_cache(1 << 30)
    }
}

/// Whose the data is.
#[derive(Debug, Clone)]
pub struct IdentityHandle(Arc<dyn DataDir>);

impl IdentityHandle {
    pub fn identity(&self) -> Identity {
        self.0.identity()
    }

    /// Joins a cluster, once and durably; the same id again changes nothing.
    ///
    /// # Errors
    /// The data belongs to another cluster.
    pub fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        self.0.set_cluster_id(cluster_id)
    }
}

impl Store {
    /// Opens a data directory, or makes one where there is none.
    ///
    /// # Errors
    /// Another process uses it, it is damaged, or a newer version wrote it.
    pub fn open(dir: &Path, options: Options) -> Result<Self, StoreError> {
        let home = Arc::new(DirectoryHome::open(
            dir,
            options.cache_bytes,
            options.room_wanted,
        )?);
        let log = home.open_log()?;
        let state = home.open_state()?;
        let writer =
            Writer::on_thread(Arc::clone(&log)).map_err(StoreError::file("starting the log's writer"))?;
        Self::over(home, [log, state], writer, Executor::Threads, options)
    }

    /// Opens a simulated node: no threads, no clock, no runtime of its own.
    ///
    /// # Errors
    /// What is on its disks is damaged.
    pub fn in_memory(node: &MemoryNode, options: Options) -> Result<Self, StoreError> {
        let log = node.log().attach();
        let writer = Writer::inline(log.clone());
        let disks: [Arc<dyn KvStore>; 2] = [Arc::new(log), Arc::new(node.state().attach())];
        Self::over(Arc::new(node.clone()), disks, writer, Executor::Inline, options)
    }

    fn over(
        home: Arc<dyn DataDir>,
        [log, state]: [Arc<dyn KvStore>; 2],
        writer: Writer,
        work: Executor,
        options: Options,
    ) -> Result<Self, StoreError> {
        let (applied, _) = read_meta(state.view().as_ref())?;
        let progress = Progress::of(&DiskRows(state.view().as_ref()), applied)
            .map_err(|fault| StoreError::Damaged(fault.to_string()))?;
        let live = Arc::new(CurrentState::over(
            StateDisk::over(state, options.rows_max),
            applied,
            progress,
        ));
        let Options {
            log_memory_bytes,
            rows_max,
            recent_entries,
            stop_install_at,
            ..
        } = options;
        let archived = home.archive()?;
        let archive = Archive::open(
            Arc::clone(&live),
            Arc::clone(&archived),
            Arc::clone(&home),
            work,
            recent_entries,
        )?;
        let reader = StateReader::new(
            Arc::clone(&live),
            Arc::clone(&archived),
            Arc::clone(&log),
            Arc::clone(&home),
            work,
        );
        let log = LogStore::open(
            log,
            writer,
            Arc::clone(&live),
            Arc::clone(&home),
            work,
            log_memory_bytes,
        )?;
        Ok(Self {
            state: StateMachine::open(
                Arc::clone(&live),
                Arc::clone(&home),
                work,
                archive.clone(),
                log.begins_after(applied),
                rows_max,
                stop_install_at,
            )?,
            snapshots: Snapshots::new(Arc::clone(&home), live, log.growth(), work),
            log,
            archive,
            reader,
            held: home.held(),
            room: home.room(),
            owner: IdentityHandle(home),
        })
    }
}

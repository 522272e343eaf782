//! A data directory on the file system.
//!
//! Every change that involves several files is ordered so that a crash at any point leaves a
//! directory that can be opened. Opening it removes the remains of interrupted operations.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tempfile::TempPath;

use crate::data_dir::metadata::{self, Identity, Lock};
use crate::data_dir::watermark::{self, Watermark};
use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::{SnapshotError, StoreError};
use crate::fail_point;
use crate::format::snapshot_file::{Chunk, SnapshotData, SnapshotInfo};
use crate::kv::disk_space::DiskMonitor;
use crate::kv::rocks::{Kind, Missing, RocksStore};
use crate::kv::{Keyspace, KvStore};
use crate::pending_call_params::PendingParams;

/// A data directory that this process has locked.
#[derive(Debug)]
pub(crate) struct FsDataDir {
    dir: PathBuf,
    /// The node's memory budget, of which each database gets a share.
    cache_bytes: usize,
    identity: Mutex<Identity>,
    /// The number N of the active state database, which is in the directory `state-N`.
    state: Mutex<u64>,
    watermark: Watermark,
    /// The current snapshot.
    snapshot: Mutex<Option<SnapshotData>>,
    pending_params: PendingParams,
    disk_monitor: DiskMonitor,
    _lock: Lock,
}

const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshot";
const HISTORY: &str = "history";
const PENDING_PARAMS: &str = "held";
/// A marker that exists until a restore is complete. A partly restored node is unsafe to start,
/// because its kill switch may not be engaged yet.
const RESTORING: &str = "RESTORING";
/// The suffix of a committed snapshot. All other files in the snapshot directory are temporary.
const SNAPSHOT_SUFFIX: &str = ".snapshot";

impl FsDataDir {
    /// Opens or creates the directory, locks it, cleans up after a crash and finds the current
    /// snapshot.
    pub fn open(dir: &Path, cache_bytes: usize, min_free_bytes: Option<u64>) -> Result<Self, StoreError> {
        let lock = lock(dir)?;
        if dir.join(RESTORING).exists() {
            let reason = format!(
                "`haltgate cluster restore` did not finish in {}; run it again",
                dir.display()
            );
            return Err(StoreError::Restore(reason));
        }
        Self::open_locked(dir, lock, cache_bytes, min_free_bytes)
    }

    /// Creates a directory for a restore. It cannot be opened normally until `finish_restore` is
    /// called.
    ///
    /// The directory must be empty, or contain only the remains of an unfinished restore, which are
    /// deleted.
    pub fn begin_restore(dir: &Path, cache_bytes: usize) -> Result<Self, StoreError> {
        let lock = lock(dir)?;
        Self::check_restorable(dir)?;
        for name in list_dir(dir)? {
            let path = dir.join(&name);
            match name.as_str() {
                "LOCK" | RESTORING => {}
                _ if path.is_dir() => remove_dir(&path)?,
                _ => remove_file(&path)?,
            }
        }
        File::create(dir.join(RESTORING)).map_err(StoreError::io("creating the restore marker"))?;
        metadata::sync_dir(dir)?;
        Self::open_locked(dir, lock, cache_bytes, None)
    }

    /// Checks that the directory is missing, is empty or contains an unfinished restore.
    pub fn check_restorable(dir: &Path) -> Result<(), StoreError> {
        if !dir.exists() || dir.join(RESTORING).exists() || list_dir(dir)?.iter().all(|name| name == "LOCK") {
            return Ok(());
        }
        Err(StoreError::Restore(format!(
            "{} is not empty; move it aside instead of deleting it, because it may contain data that is not in any backup",
            dir.display()
        )))
    }

    /// Durably removes the restore marker.
    pub fn finish_restore(&self) -> Result<(), StoreError> {
        remove_file(&self.dir.join(RESTORING))?;
        metadata::sync_dir(&self.dir)
    }

    fn open_locked(
        dir: &Path,
        lock: Lock,
        cache_bytes: usize,
        min_free_bytes: Option<u64>,
    ) -> Result<Self, StoreError> {
        // This may release the reserve file. It must happen first, because opening a database
        // writes a table.
        let disk_monitor = DiskMonitor::new(dir, min_free_bytes);
        let identity = match Identity::read(dir)? {
            Some(identity) => identity,
            None => initialize(dir, cache_bytes, &disk_monitor)?,
        };
        let state = metadata::read_current(dir)?
            .ok_or_else(|| StoreError::Corrupt("CURRENT is missing".to_owned()))?;
        let data_dir = Self {
            dir: dir.to_owned(),
            cache_bytes,
            identity: Mutex::new(identity),
            state: Mutex::new(state),
            watermark: Watermark::open(dir).map_err(StoreError::io("opening the APPLIED file"))?,
            snapshot: Mutex::new(None),
            pending_params: PendingParams::in_directory(dir.join(PENDING_PARAMS))?,
            disk_monitor,
            _lock: lock,
        };
        data_dir.remove_inactive_states(state)?;
        *data_dir.snapshot.lock() = data_dir.find_snapshot()?;
        Ok(data_dir)
    }

    pub fn open_log(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        self.open_db(LOG, Kind::Log, Missing::Refuse)
    }

    pub fn open_state(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let name = state_name(*self.state.lock());
        self.open_db(&name, Kind::State, Missing::Refuse)
    }

    fn open_db(&self, name: &str, kind: Kind, missing: Missing) -> Result<Arc<dyn KvStore>, StoreError> {
        let path = self.dir.join(name);
        let db = RocksStore::open(&path, kind, missing, self.cache_bytes, &self.disk_monitor)?;
        Ok(Arc::new(db))
    }

    /// Deletes all state databases except the active one, after checking that the active one
    /// exists.
    fn remove_inactive_states(&self, active: u64) -> Result<(), StoreError> {
        let (names, active) = (list_dir(&self.dir)?, state_name(active));
        if !names.contains(&active) {
            return Err(StoreError::Corrupt(format!(
                "CURRENT refers to {active}, which does not exist"
            )));
        }
        for name in names {
            if name.starts_with("state-") && name != active {
                remove_dir(&self.dir.join(name))?;
            }
        }
        Ok(())
    }

    /// Opens the newest valid snapshot, and removes all other files from the snapshot directory.
    fn find_snapshot(&self) -> Result<Option<SnapshotData>, StoreError> {
        let dir = self.dir.join(SNAPSHOTS);
        let mut found: Option<(PathBuf, SnapshotData)> = None;
        for name in list_dir(&dir)? {
            let path = dir.join(&name);
            let data = match SnapshotData::open(&path) {
                Ok(data) if name.ends_with(SNAPSHOT_SUFFIX) => Some(data),
                // The state does not depend on the snapshot, and a new one is built on demand.
                Err(error) if name.ends_with(SNAPSHOT_SUFFIX) => {
                    tracing::error!(%error, "removing a corrupt snapshot");
                    None
                }
                Ok(_) | Err(_) => None,
            };
            let newest = found.as_ref().map(|(_, found)| found.info().applied);
            match data {
                Some(data) if newest.is_none_or(|newest| newest < data.info().applied) => {
                    if let Some((older, _)) = found.replace((path, data)) {
                        remove_file(&older)?;
                    }
                }
                Some(_) | None => remove_file(&path)?,
            }
        }
        Ok(found.map(|(_, data)| data))
    }
}

impl DataDir for FsDataDir {
    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        let joined = identity.with_cluster_id(cluster_id)?;
        if joined != *identity {
            joined.write(&self.dir)?;
            fail_point!(ClusterIdStored);
            *identity = joined;
        }
        Ok(())
    }

    fn watermark(&self) -> Result<u64, StoreError> {
        self.watermark
            .read()
            .map_err(StoreError::io("reading the APPLIED file"))
    }

    fn set_watermark(&self, count: u64) {
        // A full disk must not stop the node, and an older watermark is still correct.
        if let Err(error) = self.watermark.write(count) {
            tracing::warn!(%error, "could not update the APPLIED file");
        }
    }

    fn new_state(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let name = state_name(self.state.lock().saturating_add(1));
        let path = self.dir.join(&name);
        if path.exists() {
            remove_dir(&path)?;
        }
        self.open_db(&name, Kind::State, Missing::Create)
    }

    fn activate_new_state(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let next = state.saturating_add(1);
        metadata::sync_dir(&self.dir)?;
        metadata::write_current(&self.dir, next)?;
        *state = next;
        Ok(())
    }

    fn history(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let history = self.open_db(HISTORY, Kind::History, Missing::Create)?;
        metadata::sync_dir(&self.dir)?;
        Ok(history)
    }

    fn new_snapshot(&self) -> Result<Box<dyn SnapshotWriter>, StoreError> {
        // As for any other file in the directory, the umask determines the permissions.
        let file = tempfile::Builder::new()
            .suffix(".part")
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(self.dir.join(SNAPSHOTS));
        let (file, temp_path) = file
            .map_err(StoreError::io("creating a snapshot file"))?
            .into_parts();
        Ok(Box::new(FileSnapshotWriter {
            disk_monitor: self.disk_monitor.clone(),
            file: BufWriter::new(file),
            temp_path,
        }))
    }

    fn commit_snapshot(&self, data: &SnapshotData) -> Result<SnapshotData, StoreError> {
        let mut current = self.snapshot.lock();
        if let Some(current) = current.as_ref()
            && current.info().applied >= data.info().applied
            && !current.is_corrupt()
        {
            return Ok(current.clone());
        }
        let temp_path = data.path().ok_or(SnapshotError::NotAFile)?;
        let dir = self.dir.join(SNAPSHOTS);
        let path = dir.join(format!("{}{SNAPSHOT_SUFFIX}", data.info().name()));
        fs::rename(temp_path, &path).map_err(StoreError::io("renaming a snapshot"))?;
        metadata::sync_dir(&dir)?;
        fail_point!(SnapshotRenamed);
        let committed = SnapshotData::open(&path)?;
        let older = current.replace(committed.clone());
        // Deleting a large file is slow, and openraft may request the current snapshot meanwhile.
        drop(current);
        if let Some(older) = older
            && let Some(older) = older.path()
            && older != path
        {
            // Readers of the old snapshot have the file open, so they are not affected.
            remove_file(older)?;
        }
        Ok(committed)
    }

    fn snapshot(&self) -> Option<SnapshotData> {
        self.snapshot.lock().clone()
    }

    fn pending_params(&self) -> PendingParams {
        self.pending_params.clone()
    }

    fn disk_monitor(&self) -> DiskMonitor {
        self.disk_monitor.clone()
    }
}

/// A snapshot is synced after this many chunks (2 MiB), because a sync of the Raft log may have to
/// wait for all data that is queued for the disk.
const CHUNKS_PER_SYNC: u64 = 4;

#[derive(Debug)]
struct FileSnapshotWriter {
    disk_monitor: DiskMonitor,
    file: BufWriter<File>,
    temp_path: TempPath,
}

impl SnapshotWriter for FileSnapshotWriter {
    fn append(&mut self, chunk: Chunk) -> io::Result<()> {
        // Give up before the snapshot uses the space that the databases need.
        self.disk_monitor.check_space_for(0)?;
        self.file.write_all(&chunk.sha256)?;
        self.file.write_all(&chunk.bytes)?;
        if chunk.number % CHUNKS_PER_SYNC == CHUNKS_PER_SYNC - 1 {
            self.file.get_ref().sync_data()?;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, info: SnapshotInfo) -> io::Result<SnapshotData> {
        self.file.write_all(&info.footer())?;
        let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        SnapshotData::from_temp_file(self.temp_path, info)
    }
}

fn lock(dir: &Path) -> Result<Lock, StoreError> {
    fs::create_dir_all(dir).map_err(StoreError::io(format!("creating {}", dir.display())))?;
    Lock::acquire(dir)
}

/// Creates the contents of a new data directory. `IDENTITY` is written last, so its absence means
/// that initialization was interrupted.
fn initialize(dir: &Path, cache_bytes: usize, disk_monitor: &DiskMonitor) -> Result<Identity, StoreError> {
    let known = [
        "LOCK",
        "IDENTITY.part",
        "CURRENT",
        "CURRENT.part",
        watermark::FILE_NAME,
        LOG,
        SNAPSHOTS,
        HISTORY,
        PENDING_PARAMS,
        RESTORING,
        "state-1",
    ];
    let names = list_dir(dir)?;
    if let Some(other) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(StoreError::Corrupt(format!(
            "the data directory contains {other:?}, but no IDENTITY file"
        )));
    }
    let create =
        |path: PathBuf, kind| RocksStore::open(&path, kind, Missing::Create, cache_bytes, disk_monitor);
    let log = create(dir.join(LOG), Kind::Log)?;
    let state = create(dir.join(state_name(1)), Kind::State)?;
    // Refuse to give existing data a new identity: a node that forgets its vote could vote twice.
    if log.last(Keyspace::LogMeta)?.is_some()
        || log.last(Keyspace::LogEntries)?.is_some()
        || state.last(Keyspace::StateMeta)?.is_some()
    {
        return Err(StoreError::Corrupt(
            "the data directory contains Raft data, but no IDENTITY file".to_owned(),
        ));
    }
    let snapshots = dir.join(SNAPSHOTS);
    fs::create_dir_all(&snapshots).map_err(StoreError::io("creating the snapshot directory"))?;
    metadata::write_current(dir, 1)?;
    fail_point!(DirectoryHalfMade);
    let identity = Identity::generate()?;
    identity.write(dir)?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.is_empty()) {
        metadata::sync_dir(parent)?;
    }
    Ok(identity)
}

fn state_name(number: u64) -> String {
    format!("state-{number}")
}

/// Lists a directory without `lost+found`, which belongs to the file system if the directory is the
/// root of a volume.
fn list_dir(dir: &Path) -> Result<Vec<String>, StoreError> {
    let list = || {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name != "lost+found");
        names.sort();
        Ok(names)
    };
    list().map_err(StoreError::io(format!("listing {}", dir.display())))
}

fn remove_dir(path: &Path) -> Result<(), StoreError> {
    fs::remove_dir_all(path).map_err(StoreError::io(format!("removing {}", path.display())))
}

fn remove_file(path: &Path) -> Result<(), StoreError> {
    fs::remove_file(path).map_err(StoreError::io(format!("removing {}", path.display())))
}

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::data_dir::disk_space::DiskMonitor;
use crate::data_dir::metadata::{self, Identity, Lock};
use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::StoreError;
use crate::guarded::Guarded;
use crate::kv::rocks::{Kind, Missing, RocksDisk};
use crate::kv::{Keyspace, KvStore, Read};
use crate::pending_params::PendingParams;
use crate::snapshot::{Chunk, Part, SnapshotData, SnapshotInfo};
use crate::testing::failpoint::Point;

/// A data directory, held by this process.
#[derive(Debug)]
pub(crate) struct DirectoryHome {
    dir: PathBuf,
    cache_bytes: usize,
    identity: Guarded<Identity>,
    state: Guarded<u64>,
    snapshot: Guarded<Option<SnapshotData>>,
    held: PendingParams,
    room: DiskMonitor,
    parts: AtomicU64,
    _lock: Lock,
}

const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshot";
const ARCHIVE: &str = "archive";
const HELD: &str = "held";
/// Is there until a restore is whole: half of one lacks what makes it safe.
const RESTORING: &str = "RESTORING";
/// Ends the name of a snapshot; whatever else is in their directory was not finished.
const SNAPSHOT_SUFFIX: &str = ".snapshot";

impl DirectoryHome {
    /// Opens the directory, or makes it: locks it, clears what a crash left, and finds the current snapshot.
    pub fn open(dir: &Path, cache_bytes: usize, room_wanted: Option<u64>) -> Result<Self, StoreError> {
        let lock = lock(dir)?;
        if dir.join(RESTORING).exists() {
            let why = format!(
                "`haltgate restore` did not finish in {}: run it again",
                dir.display()
            );
            return Err(StoreError::Restore(why));
        }
        Self::locked(dir, lock, cache_bytes, room_wanted)
    }

    /// Makes the directory anew, for a restore; no node opens it before `restored`. It must be empty, or have what an earlier
    /// try left.
    pub fn to_restore(dir: &Path, cache_bytes: usize) -> Result<Self, StoreError> {
        let lock = lock(dir)?;
        let was_tried = dir.join(RESTORING).exists();
        for name in names(dir)? {
            let path = dir.join(&name);
            match name.as_str() {
                "LOCK" | RESTORING => {}
                _ if !was_tried => {
                    let why = format!(
                        "{} is not empty: put it aside, it may have what no backup has",
                        dir.display()
                    );
                    return Err(StoreError::Restore(why));
                }
                _ if path.is_dir() => remove_dir(&path)?,
                _ => remove_file(&path)?,
            }
        }
        File::create(dir.join(RESTORING)).map_err(StoreError::file("beginning a restore"))?;
        metadata::sync_dir(dir)?;
        Self::locked(dir, lock, cache_bytes, None)
    }

    pub fn restored(&self) -> Result<(), StoreError> {
        remove_file(&self.dir.join(RESTORING))?;
        metadata::sync_dir(&self.dir)
    }

    fn locked(
        dir: &Path,
        lock: Lock,
        cache_bytes: usize,
        room_wanted: Option<u64>,
    ) -> Result<Self, StoreError> {
        // Before the databases: each writes a table when it is opened.
        let room = DiskMonitor::of(dir, room_wanted);
        let identity = match Identity::read(dir)? {
            Some(identity) => identity,
            None => make(dir, cache_bytes, &room)?,
        };
        let state = metadata::read_current(dir)?
            .ok_or_else(|| StoreError::Damaged("CURRENT is missing".to_owned()))?;
        let home = Self {
            dir: dir.to_owned(),
            cache_bytes,
            identity: Guarded::new(identity),
            state: Guarded::new(state),
            snapshot: Guarded::new(None),
            held: PendingParams::in_directory(dir.join(HELD))?,
            room,
            parts: AtomicU64::new(0),
            _lock: lock,
        };
        home.clear_replaced_states(state)?;
        *home.snapshot.lock() = home.find_snapshot()?;
        Ok(home)
    }

    pub fn open_log(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        Ok(Arc::new(RocksDisk::open(
            &self.dir.join(LOG),
            Kind::Log,
            Missing::Refuse,
            self.cache_bytes,
            &self.room,
        )?))
    }

    pub fn open_state(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let path = self.state_path(*self.state.lock());
        Ok(Arc::new(RocksDisk::open(
            &path,
            Kind::State,
            Missing::Refuse,
            self.cache_bytes,
            &self.room,
        )?))
    }

    fn state_path(&self, number: u64) -> PathBuf {
        self.dir.join(state_name(number))
    }

    fn clear_replaced_states(&self, live: u64) -> Result<(), StoreError> {
        let (names, live) = (names(&self.dir)?, state_name(live));
        if !names.contains(&live) {
            return Err(StoreError::Damaged(format!(
                "CURRENT names {live}, which is missing"
            )));
        }
        for name in names {
            if name.starts_with("state-") && name != live {
                remove_dir(&self.dir.join(name))?;
            }
        }
        Ok(())
    }

    /// Opens the newest snapshot, and removes all other files beside it.
    fn find_snapshot(&self) -> Result<Option<SnapshotData>, StoreError> {
        let dir = self.dir.join(SNAPSHOTS);
        let mut found: Option<(PathBuf, SnapshotData)> = None;
        for name in names(&dir)? {
            let path = dir.join(&name);
            let data = match SnapshotData::open(&path) {
                Ok(data) if name.ends_with(SNAPSHOT_SUFFIX) => Some(data),
                // The state does not need it, and another is built when one is asked for.
                Err(error) if name.ends_with(SNAPSHOT_SUFFIX) => {
                    tracing::error!(%error, "a damaged snapshot is removed");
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

impl DataDir for DirectoryHome {
    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        let joined = identity.joined(cluster_id)?;
        if joined != *identity {
            joined.write(&self.dir)?;
            Point::ClusterIdTaken.reached();
            *identity = joined;
        }
        Ok(())
    }

    fn new_state(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let path = self.state_path(self.state.lock().saturating_add(1));
        if path.exists() {
            remove_dir(&path)?;
        }
        Ok(Arc::new(RocksDisk::open(
            &path,
            Kind::State,
            Missing::Create,
            self.cache_bytes,
            &self.room,
        )?))
    }

    fn use_new_state(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let next = state.saturating_add(1);
        metadata::sync_dir(&self.dir)?;
        metadata::write_current(&self.dir, next)?;
        *state = next;
        Ok(())
    }

    fn archive(&self) -> Result<Arc<dyn KvStore>, StoreError> {
        let archive = RocksDisk::open(
            &self.dir.join(ARCHIVE),
            Kind::Archive,
            Missing::Create,
            self.cache_bytes,
            &self.room,
        )?;
        metadata::sync_dir(&self.dir)?;
        Ok(Arc::new(archive))
    }

    fn new_snapshot(&self) -> Result<Box<dyn SnapshotWriter>, StoreError> {
        let number = self.parts.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(SNAPSHOTS).join(format!("{number}.part"));
        let file = File::create(&path).map_err(StoreError::file("making a snapshot file"))?;
        Ok(Box::new(FileSink {
            room: self.room.clone(),
            file: BufWriter::new(file),
            part: Part::new(path),
        }))
    }

    fn keep_snapshot(&self, data: &SnapshotData) -> Result<SnapshotData, StoreError> {
        let mut current = self.snapshot.lock();
        if let Some(current) = current.as_ref()
            && current.info().applied >= data.info().applied
            && !current.is_damaged()
        {
            return Ok(current.clone());
        }
        let Some(part) = data.path() else {
            return Err(StoreError::Snapshot("it is not in this directory".to_owned()));
        };
        let dir = self.dir.join(SNAPSHOTS);
        let path = dir.join(format!("{}{SNAPSHOT_SUFFIX}", data.info().name()));
        fs::rename(part, &path).map_err(StoreError::file("keeping a snapshot"))?;
        metadata::sync_dir(&dir)?;
        Point::SnapshotNamed.reached();
        let kept = SnapshotData::open(&path)?;
        let older = current.replace(kept.clone());
        // Gigabytes take a while to go, and Raft asks for the current one meanwhile.
        drop(current);
        if let Some(older) = older
            && let Some(older) = older.path()
            && older != path
        {
            // Whoever reads it has it open.
            remove_file(older)?;
        }
        Ok(kept)
    }

    fn snapshot(&self) -> Option<SnapshotData> {
        self.snapshot.lock().clone()
    }

    fn held(&self) -> PendingParams {
        self.held.clone()
    }

    fn room(&self) -> DiskMonitor {
        self.room.clone()
    }
}

/// A sync of the log waits behind all that the disk was given before: so it gets a snapshot 2 MiB at a time.
const CHUNKS_A_SYNC: u64 = 4;

struct FileSink {
    room: DiskMonitor,
    file: BufWriter<File>,
    part: Part,
}

impl SnapshotWriter for FileSink {
    fn append(&mut self, chunk: Chunk) -> io::Result<()> {
        // Others write to the disk meanwhile, and must go on doing so.
        self.room.fits(0)?;
        self.file.write_all(&chunk.sha256)?;
        self.file.write_all(&chunk.bytes)?;
        if chunk.number % CHUNKS_A_SYNC == CHUNKS_A_SYNC - 1 {
            self.file.get_ref().sync_data()?;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, info: SnapshotInfo) -> io::Result<SnapshotData> {
        self.file.write_all(&info.footer())?;
        let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        SnapshotData::of_part(self.part, info)
    }
}

fn lock(dir: &Path) -> Result<Lock, StoreError> {
    fs::create_dir_all(dir).map_err(StoreError::file(format!("making {}", dir.display())))?;
    Lock::take(dir)
}

/// Makes the directory's content. IDENTITY comes last: without it, the directory was not finished.
fn make(dir: &Path, cache_bytes: usize, room: &DiskMonitor) -> Result<Identity, StoreError> {
    let known = [
        "LOCK",
        "IDENTITY.part",
        "CURRENT",
        "CURRENT.part",
        LOG,
        SNAPSHOTS,
        ARCHIVE,
        HELD,
        RESTORING,
        "state-1",
    ];
    if let Some(other) = names(dir)?
        .into_iter()
        .find(|name| !known.contains(&name.as_str()))
    {
        return Err(StoreError::Damaged(format!(
            "there is {other:?} in the data directory, but no IDENTITY"
        )));
    }
    let log = RocksDisk::open(&dir.join(LOG), Kind::Log, Missing::Create, cache_bytes, room)?;
    let state = RocksDisk::open(
        &dir.join(state_name(1)),
        Kind::State,
        Missing::Create,
        cache_bytes,
        room,
    )?;
    // A node that forgot its vote would vote twice.
    if log.last(Keyspace::LogMeta)?.is_some()
        || log.last(Keyspace::LogEntries)?.is_some()
        || state.last(Keyspace::StateMeta)?.is_some()
    {
        return Err(StoreError::Damaged(
            "there is data in the data directory, but no IDENTITY".to_owned(),
        ));
    }
    let snapshots = dir.join(SNAPSHOTS);
    fs::create_dir_all(&snapshots).map_err(StoreError::file("making the snapshot directory"))?;
    metadata::write_current(dir, 1)?;
    Point::DirectoryHalfMade.reached();
    let identity = Identity::mint()?;
    identity.write(dir)?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        metadata::sync_dir(parent)?;
    }
    Ok(identity)
}

fn state_name(number: u64) -> String {
    format!("state-{number}")
}

fn names(dir: &Path) -> Result<Vec<String>, StoreError> {
    let list = || {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    };
    list().map_err(StoreError::file(format!("listing {}", dir.display())))
}

fn remove_dir(path: &Path) -> Result<(), StoreError> {
    fs::remove_dir_all(path).map_err(StoreError::file(format!("removing {}", path.display())))
}

fn remove_file(path: &Path) -> Result<(), StoreError> {
    fs::remove_file(path).map_err(StoreError::file(format!("removing {}", path.display())))
}

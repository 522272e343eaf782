//! The room on the data directory's disk. A database whose write fails is the end of its node, so writing stops before
//! the disk is full: first agents' calls, then all but people's orders. Some room is kept back by a file, for a start
//! and for orders when somebody else has filled the disk.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use crate::guarded::Guarded;

/// What there is still room for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskPressure {
    #[default]
    Everything,
    /// People's orders, and what the cluster must write to go on; no calls.
    NoCalls,
    /// People's orders alone.
    AdminOnly,
}

/// The disk as it was looked at last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub disk_pressure: DiskPressure,
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// Calls are refused below this.
    pub wanted_bytes: u64,
}

/// Watches the disk of a data directory. Clones are handles of the same one.
#[derive(Debug, Clone)]
pub struct DiskMonitor(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// None in a simulation: there is always room.
    dir: Option<PathBuf>,
    /// Instead of a part of the disk.
    wanted: Option<u64>,
    space: Guarded<DiskSpace>,
    closing: AtomicBool,
}

/// Calls stop below this part of a disk, or below so much of a large one: some minutes of full load, and what RocksDB
/// needs to rewrite its tables meanwhile.
const WANTED_PART: u64 = 5;
const WANTED_BYTES_MAX: u64 = 2 << 30;
/// The part of what is wanted that the file keeps back; on a large disk so much, the tables that a start writes.
const KEPT_PART: u64 = 4;
const KEPT_BYTES_MAX: u64 = 96 << 20;
/// The file that keeps it.
pub(crate) const RESERVE: &str = "reserve";
/// The pause before a write that found no room is tried again.
const AGAIN: Duration = Duration::from_millis(250);

impl DiskMonitor {
    /// Looks at the disk, and gives back what was kept where a start needs it.
    pub(crate) fn of(dir: &Path, wanted: Option<u64>) -> Self {
        let room = Self(Arc::new(Inner {
            dir: Some(dir.to_owned()),
            wanted,
            space: Guarded::default(),
            closing: AtomicBool::new(false),
        }));
        room.look();
        room
    }

    pub(crate) fn without_end() -> Self {
        Self(Arc::new(Inner {
            dir: None,
            wanted: None,
            space: Guarded::default(),
            closing: AtomicBool::new(false),
        }))
    }

    /// Whether there is a disk at all.
    pub fn has_an_end(&self) -> bool {
        self.0.dir.is_some()
    }

    /// The disk as it was looked at last.
    pub fn space(&self) -> DiskSpace {
        *self.0.space.lock()
    }

    /// Looks at the disk. Gives back what the file keeps where little else is left.
    pub fn look(&self) -> DiskSpace {
        let Some(dir) = &self.0.dir else {
            return DiskSpace::default();
        };
        let mut space = self.0.space.lock();
        let Ok(found) = statvfs(dir) else {
            // What reads and writes there says so itself.
            return *space;
        };
        let free_bytes = found.f_bavail.saturating_mul(found.f_frsize);
        let total_bytes = found.f_blocks.saturating_mul(found.f_frsize);
        let wanted_bytes = wanted(total_bytes, self.0.wanted);
        let disk_pressure = space.disk_pressure.next(free_bytes, wanted_bytes);
        if disk_pressure != space.disk_pressure {
            tracing::warn!(
                ?disk_pressure,
                free_bytes,
                wanted_bytes,
                "the room on disk has changed"
            );
        }
        *space = DiskSpace {
            disk_pressure,
            free_bytes,
            total_bytes,
            wanted_bytes,
        };
        if free_bytes < kept(wanted_bytes) {
            give_back(&dir.join(RESERVE));
        }
        *space
    }

    /// Keeps room back again where there is enough; may take as long as writing so much.
    pub fn create_reserve(&self) {
        let space = self.space();
        let Some(dir) = &self.0.dir else { return };
        let (path, bytes) = (dir.join(RESERVE), kept(space.wanted_bytes));
        let with_it = grown(space.wanted_bytes).saturating_add(bytes);
        let there = fs::metadata(&path).is_ok_and(|file| file.len() >= bytes);
        if there || space.disk_pressure != DiskPressure::Everything || space.free_bytes < with_it {
            return;
        }
        if let Err(error) = reserve(&path, bytes) {
            tracing::warn!(%error, "no room could be kept back on the disk");
            give_back(&path);
        }
    }

    /// # Errors
    /// So much more would leave too little: it must not be begun.
    pub(crate) fn fits(&self, bytes: u64) -> io::Result<()> {
        if !self.has_an_end() {
            return Ok(());
        }
        let DiskSpace {
            free_bytes,
            wanted_bytes,
            ..
        } = self.look();
        if free_bytes >= bytes.saturating_add(wanted_bytes / 2) {
            return Ok(());
        }
        let why = format!("{bytes} bytes more would leave too little: {free_bytes} are free");
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }

    /// Waits before a write that found no room is tried again; says whether it should be.
    pub(crate) fn wait_for_more(&self) -> bool {
        if let Some(dir) = &self.0.dir {
            give_back(&dir.join(RESERVE));
        }
        std::thread::sleep(AGAIN);
        !self.0.closing.load(Ordering::Acquire)
    }

    /// Lets writes that wait for room fail from now on: the node ends.
    pub fn close(&self) {
        self.0.closing.store(true, Ordering::Release);
    }

    /// A size that suits a large disk, made to suit this one.
    pub(crate) fn scaled(&self, bytes: u64, part: u64) -> u64 {
        match self.space().total_bytes {
            0 => bytes,
            total => bytes.min(total / part),
        }
    }
}

impl DiskPressure {
    /// What there is room for now. A quarter more must be free before more is allowed again.
    fn next(self, free: u64, wanted: u64) -> Self {
        let is_below = |line: u64, was: bool| free < if was { grown(line) } else { line };
        if is_below(wanted / 2, self == Self::AdminOnly) {
            Self::AdminOnly
        } else if is_below(wanted, self != Self::Everything) {
            Self::NoCalls
        } else {
            Self::Everything
        }
    }
}

fn grown(line: u64) -> u64 {
    line.saturating_add(line / 4)
}

fn wanted(total: u64, configured: Option<u64>) -> u64 {
    configured.unwrap_or_else(|| (total / WANTED_PART).min(WANTED_BYTES_MAX))
}

fn kept(wanted: u64) -> u64 {
    (wanted / KEPT_PART).min(KEPT_BYTES_MAX)
}

fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        // Not every file system can.
        Err(Errno::OPNOTSUPP) => {
            let zeros = vec![0; 1 << 20];
            let mut left = usize::try_from(bytes).unwrap_or(usize::MAX);
            while left > 0 {
                let now = zeros.get(..left).unwrap_or(&zeros);
                file.write_all(now)?;
                left = left.saturating_sub(now.len());
            }
            file.sync_all()
        }
        made => Ok(made?),
    }
}

fn give_back(path: &Path) {
    match fs::remove_file(path) {
        Ok(()) => tracing::warn!("the room that was kept back on the disk is given back"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::warn!(%error, "the room that was kept back on the disk could not be given back")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{DiskPressure, kept, wanted};

    #[test]
    fn calls_stop_first_and_come_back_last() {
        use DiskPressure::{Everything, NoCalls, AdminOnly};
        // before, free of 100 that are wanted, after
        let rows = [
            (Everything, 100, Everything),
            (Everything, 99, NoCalls),
            (Everything, 49, AdminOnly),
            (NoCalls, 100, NoCalls),
            (NoCalls, 124, NoCalls),
            (NoCalls, 125, Everything),
            (NoCalls, 50, NoCalls),
            (NoCalls, 49, AdminOnly),
            (AdminOnly, 61, AdminOnly),
            (AdminOnly, 62, NoCalls),
            (AdminOnly, 125, Everything),
        ];
        for (before, free, after) in rows {
            assert_eq!(before.next(free, 100), after, "{before:?} with {free}");
        }
    }

    #[test]
    fn lines_suit_small_disks_and_large_ones() {
        let mib = |bytes: u64| bytes >> 20;
        // total, wanted, kept back; in MiB
        for (total, calls, back) in [(130, 26, 6), (10 << 10, 2 << 10, 96), (1 << 20, 2 << 10, 96)] {
            let line = wanted(total << 20, None);
            assert_eq!((mib(line), mib(kept(line))), (calls, back), "{total} MiB");
        }
        assert_eq!(wanted(1 << 40, Some(5)), 5);
    }
}

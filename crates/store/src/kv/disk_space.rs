//! Monitors the free space on the data directory's disk.
//!
//! A node cannot make progress once its database writes fail, so it refuses writes in stages before
//! the disk is full. Agent calls are refused first, and then everything except admin commands.
//!
//! The monitor also maintains a reserve file, which it deletes when the disk is almost full. The
//! node can then still start and accept admin commands, even if another program has filled the
//! disk.
//!
//! A store that is in memory refuses writes in the same stages. Its monitor compares the size of
//! the databases with a fixed capacity.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use crate::kv::KvStore;

/// Which writes the free disk space permits, in order of increasing pressure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskPressure {
    /// All writes are permitted.
    #[default]
    Normal,
    /// Agent calls are refused. Admin commands and the cluster's maintenance writes are permitted.
    RefuseCalls,
    /// Only admin commands are permitted.
    AdminOnly,
}

/// A measurement of the disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Which writes are permitted.
    pub disk_pressure: DiskPressure,
    /// The space that is available to unprivileged processes, in bytes.
    pub free_bytes: u64,
    /// The size of the file system, in bytes.
    pub total_bytes: u64,
    /// The free space in bytes below which agent calls are refused.
    pub min_free_bytes: u64,
}

/// Monitors the disk of a data directory. Clones share the same state.
#[derive(Debug, Clone)]
pub struct DiskMonitor(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The data directory, or `None` in memory and in a simulation, where space is unlimited.
    dir: Option<PathBuf>,
    /// The capacity in bytes, if the store is in memory.
    memory_bytes: Option<u64>,
    /// The databases that share `memory_bytes`.
    databases: Mutex<Vec<Weak<dyn KvStore>>>,
    /// The configured threshold, which overrides the one derived from the size of the disk.
    configured_min_free: Option<u64>,
    /// The most recent measurement.
    space: Mutex<DiskSpace>,
    /// Whether the node is shutting down, in which case writes stop waiting for free space.
    closing: AtomicBool,
}

/// By default, the minimum free space is a fifth of the disk and at most 2 GiB. That is enough for
/// several minutes of full load and for the compactions that run meanwhile.
const MIN_FREE_DISK_DIVISOR: u64 = 5;
const DEFAULT_MIN_FREE_CAP_BYTES: u64 = 2 << 30;
/// The reserve file is a quarter of the minimum free space and at most 96 MiB, which is enough for
/// the tables that RocksDB writes at startup.
const RESERVE_DIVISOR: u64 = 4;
const RESERVE_BYTES_MAX: u64 = 96 << 20;
/// The name of the reserve file.
pub(crate) const RESERVE_FILE_NAME: &str = "reserve";
/// The delay before retrying a write that failed because the disk was full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl DiskMonitor {
    /// Creates a monitor and takes the first measurement, which releases the reserve if necessary.
    pub(crate) fn new(dir: &Path, configured_min_free: Option<u64>) -> Self {
        let disk_monitor = Self(Arc::new(Inner {
            dir: Some(dir.to_owned()),
            configured_min_free,
            ..Inner::default()
        }));
        disk_monitor.refresh();
        disk_monitor
    }

    /// Creates a monitor that refuses calls when the databases in memory exceed `bytes_max`. A
    /// further quarter of that size is available for maintenance and admin commands.
    pub(crate) fn for_memory(bytes_max: u64) -> Self {
        let disk_monitor = Self(Arc::new(Inner {
            memory_bytes: Some(bytes_max.saturating_add(bytes_max / 4)),
            configured_min_free: Some(bytes_max / 4),
            ..Inner::default()
        }));
        disk_monitor.refresh();
        disk_monitor
    }

    /// Adds a database to those that share the memory.
    pub(crate) fn count_in_memory(&self, db: &Arc<dyn KvStore>) {
        self.0.databases.lock().push(Arc::downgrade(db));
    }

    /// Returns whether the store is in memory instead of on a disk.
    pub fn is_memory(&self) -> bool {
        self.0.memory_bytes.is_some()
    }

    /// Creates a monitor for a simulated disk that never fills up.
    #[cfg(feature = "testing")]
    pub(crate) fn unbounded() -> Self {
        Self(Arc::default())
    }

    /// Returns `true` for a real disk or memory, and `false` for a simulated disk.
    pub fn is_bounded(&self) -> bool {
        self.0.dir.is_some() || self.is_memory()
    }

    /// Returns the most recent measurement.
    pub fn space(&self) -> DiskSpace {
        *self.0.space.lock()
    }

    /// Measures the disk, and deletes the reserve file if less space is free than the file
    /// occupies.
    pub fn refresh(&self) -> DiskSpace {
        let mut space = self.0.space.lock();
        let Some((free_bytes, total_bytes)) = self.measure() else {
            // Keep the previous measurement. Reads and writes will report the underlying problem.
            return *space;
        };
        let min_free_bytes = min_free(total_bytes, self.0.configured_min_free);
        let disk_pressure = space.disk_pressure.next(free_bytes, min_free_bytes);
        if self.is_memory()
            && space.disk_pressure == DiskPressure::Normal
            && disk_pressure > space.disk_pressure
        {
            tracing::error!(
                "the node has reached its limit of {} MiB for data in memory, so it denies all calls; \
                 use a data directory for a program that makes this many calls",
                total_bytes.saturating_sub(min_free_bytes) >> 20
            );
        } else if disk_pressure != space.disk_pressure {
            tracing::warn!(
                ?disk_pressure,
                free_bytes,
                min_free_bytes,
                "free disk space crossed a threshold, which changes the writes that this node accepts"
            );
        }
        *space = DiskSpace {
            disk_pressure,
            free_bytes,
            total_bytes,
            min_free_bytes,
        };
        if let Some(dir) = &self.0.dir
            && free_bytes < reserve_bytes(min_free_bytes)
        {
            release_reserve(&dir.join(RESERVE_FILE_NAME));
        }
        *space
    }

    /// Returns the free space and the total space, in bytes.
    fn measure(&self) -> Option<(u64, u64)> {
        if let Some(total) = self.0.memory_bytes {
            let databases = self.0.databases.lock();
            let sizes = databases.iter().filter_map(Weak::upgrade).map(|db| db.size());
            return Some((sizes.fold(total, u64::saturating_sub), total));
        }
        let stats = statvfs(self.0.dir.as_ref()?).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        Some((bytes(stats.f_bavail), bytes(stats.f_blocks)))
    }

    /// Returns the free bytes of the file system that contains `path`, or `None` if that is the
    /// file system of the data directory.
    pub(crate) fn free_bytes_elsewhere(&self, path: &Path) -> io::Result<Option<u64>> {
        let device = |path: &Path| rustix::fs::stat(path).map(|stat| stat.st_dev);
        if self.0.dir.as_deref().map(device).transpose()? == Some(device(path)?) {
            return Ok(None);
        }
        let stats = statvfs(path)?;
        Ok(Some(stats.f_bavail.saturating_mul(stats.f_frsize)))
    }

    /// Creates the reserve file if it is missing and there is enough free space. This blocks, and
    /// it may have to write the whole file.
    pub fn create_reserve(&self) {
        let space = self.space();
        let Some(dir) = &self.0.dir else { return };
        let (path, bytes) = (dir.join(RESERVE_FILE_NAME), reserve_bytes(space.min_free_bytes));
        let needed = with_hysteresis(space.min_free_bytes).saturating_add(bytes);
        let exists = fs::metadata(&path).is_ok_and(|file| file.len() >= bytes);
        if exists || space.disk_pressure != DiskPressure::Normal || space.free_bytes < needed {
            return;
        }
        if let Err(error) = allocate(&path, bytes) {
            tracing::warn!(%error, "could not create the file that reserves disk space for emergencies");
            release_reserve(&path);
        }
    }

    /// Checks that at least half of `min_free_bytes` would remain free after writing `bytes` more.
    ///
    /// # Errors
    /// Returns `StorageFull` if it would not.
    pub(crate) fn check_space_for(&self, bytes: u64) -> io::Result<()> {
        if !self.is_bounded() {
            return Ok(());
        }
        let space = self.refresh();
        let (free_bytes, min_free_bytes) = (space.free_bytes, space.min_free_bytes);
        if free_bytes >= bytes.saturating_add(min_free_bytes / 2) {
            return Ok(());
        }
        let reason = format!(
            "not enough disk space to write {bytes} bytes and keep a safety margin: {free_bytes} bytes are free"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, reason))
    }

    /// Releases the reserve and sleeps after a write has failed on a full disk. Returns whether the
    /// write should be retried.
    pub(crate) fn wait_for_space(&self) -> bool {
        if let Some(dir) = &self.0.dir {
            release_reserve(&dir.join(RESERVE_FILE_NAME));
        }
        std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
        !self.0.closing.load(Ordering::Acquire)
    }

    /// Makes writes that are waiting for free space fail, so that the node can shut down.
    pub fn close(&self) {
        self.0.closing.store(true, Ordering::Release);
    }

    /// Limits `bytes` to the size of the disk divided by `divisor`. If the size is unknown, `bytes`
    /// is returned unchanged.
    pub(crate) fn cap_to_disk_fraction(&self, bytes: u64, divisor: u64) -> u64 {
        match self.space().total_bytes {
            0 => bytes,
            total => bytes.min(total / divisor),
        }
    }
}

impl DiskPressure {
    /// Returns the pressure for the given free space. To avoid flapping, a level is left only when
    /// the free space exceeds its threshold by 25%.
    fn next(self, free: u64, min_free: u64) -> Self {
        let is_below = |threshold: u64, is_active: bool| match is_active {
            true => free < with_hysteresis(threshold),
            false => free < threshold,
        };
        if is_below(min_free / 2, self == Self::AdminOnly) {
            Self::AdminOnly
        } else if is_below(min_free, self != Self::Normal) {
            Self::RefuseCalls
        } else {
            Self::Normal
        }
    }
}

fn with_hysteresis(threshold: u64) -> u64 {
    threshold.saturating_add(threshold / 4)
}

fn min_free(total: u64, configured: Option<u64>) -> u64 {
    configured.unwrap_or_else(|| (total / MIN_FREE_DISK_DIVISOR).min(DEFAULT_MIN_FREE_CAP_BYTES))
}

fn reserve_bytes(min_free: u64) -> u64 {
    (min_free / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
}

fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        // Write zeros if the file system does not support fallocate.
        Err(error) if [Errno::OPNOTSUPP, Errno::NOTSUP].contains(&error) => {
            io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
            file.sync_all()
        }
        result => Ok(result?),
    }
}

fn release_reserve(path: &Path) {
    match fs::remove_file(path) {
        Ok(()) => tracing::warn!(
            "the disk is almost full; released the disk space that was reserved for emergencies"
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::warn!(%error, "could not release the disk space that was reserved for emergencies")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{DiskPressure, min_free, reserve_bytes};

    #[test]
    fn pressure_follows_thresholds_with_hysteresis() {
        use DiskPressure::{AdminOnly, Normal, RefuseCalls};
        // The columns are the previous pressure, the free space and the new pressure. The threshold
        // is 100.
        let rows = [
            (Normal, 100, Normal),
            (Normal, 99, RefuseCalls),
            (Normal, 49, AdminOnly),
            (RefuseCalls, 100, RefuseCalls),
            (RefuseCalls, 124, RefuseCalls),
            (RefuseCalls, 125, Normal),
            (RefuseCalls, 50, RefuseCalls),
            (RefuseCalls, 49, AdminOnly),
            (AdminOnly, 61, AdminOnly),
            (AdminOnly, 62, RefuseCalls),
            (AdminOnly, 125, Normal),
        ];
        for (before, free, after) in rows {
            assert_eq!(before.next(free, 100), after, "{before:?} with {free}");
        }
    }

    #[test]
    fn thresholds_scale_with_disk_size() {
        let mib = |bytes: u64| bytes >> 20;
        // The columns are the disk size, the threshold and the reserve, in MiB.
        for (total, expected, reserve) in [(130, 26, 6), (10 << 10, 2 << 10, 96), (1 << 20, 2 << 10, 96)] {
            let threshold = min_free(total << 20, None);
            assert_eq!(
                (mib(threshold), mib(reserve_bytes(threshold))),
                (expected, reserve),
                "{total} MiB"
            );
        }
        assert_eq!(min_free(1 << 40, Some(5)), 5);
    }
}

//! A private temporary directory that is cleaned up even if its process is killed.
//!
//! The process holds a lock on a file in the directory. The kernel releases the lock however the
//! process ends, so the next process can recognize an abandoned directory and remove it.

use std::fs::{self, DirEntry, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use haltgate_terminal::{FileError, file_error};
use rustix::process::geteuid;
use tempfile::TempDir;

/// The file that is locked while a process is using the directory.
const LOCK_FILE: &str = "in-use";

/// A directory with mode 0700, which is removed when this value is dropped.
#[derive(Debug)]
pub struct RuntimeDir {
    dir: TempDir,
    _lock: File,
}

impl RuntimeDir {
    /// Creates a directory in `parent` whose name starts with `prefix`, and removes the abandoned
    /// directories that have the same prefix.
    pub fn new(parent: &Path, prefix: &str) -> Result<Self, FileError> {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(prefix) && is_abandoned(&entry) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let dir = super::private_temp_dir(parent, prefix)?;
        // Lock the file before giving it its final name, so that another process never finds it
        // unlocked.
        let unlocked = dir.path().join("new");
        let lock = File::create(&unlocked).map_err(file_error(&unlocked))?;
        lock.lock()
            .and_then(|()| fs::rename(&unlocked, dir.path().join(LOCK_FILE)))
            .map_err(file_error(&unlocked))?;
        Ok(Self { dir, _lock: lock })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Returns whether an entry is a directory of this user that no process is using. Other users'
/// files are not opened, because opening a named pipe would block.
fn is_abandoned(entry: &DirEntry) -> bool {
    let is_own = |found: fs::Metadata| found.is_dir() && found.uid() == geteuid().as_raw();
    entry.metadata().is_ok_and(is_own)
        && File::open(entry.path().join(LOCK_FILE)).is_ok_and(|lock| lock.try_lock().is_ok())
}

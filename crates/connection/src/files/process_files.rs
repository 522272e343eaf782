//! Files that show that a process is running, and that the process's relatives can find.
//!
//! The process holds a lock on its file. A file that is not locked was left behind by a process that
//! was killed, and is ignored.

use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use haltgate_terminal::{FileError, file_error};

/// Real process trees are much shallower. The limit ends a cycle that reused IDs could cause.
const ANCESTORS_MAX: usize = 64;

/// A locked file, which is removed when this value is dropped.
#[derive(Debug)]
pub struct ProcessFile {
    path: PathBuf,
    _lock: File,
}

impl ProcessFile {
    /// Writes a file that only this user can read, and removes the abandoned files in `dir`.
    pub fn create(dir: &Path, name: &str, contents: &[u8]) -> Result<Self, FileError> {
        super::create_private_dir(dir)?;
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let is_temporary = entry.file_name().to_string_lossy().starts_with('.');
            if !is_temporary && open_if_locked(&entry.path()).is_none() {
                let _ = fs::remove_file(entry.path());
            }
        }
        // Lock the file before giving it its final name, so that it is never found unlocked.
        let path = dir.join(name);
        let mut file = tempfile::NamedTempFile::new_in(dir).map_err(file_error(dir))?;
        file.as_file().lock().map_err(file_error(&path))?;
        file.write_all(contents).map_err(file_error(&path))?;
        let lock = file.persist(&path).map_err(file_error(&path))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ProcessFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Opens a file if the process that created it is still running.
pub fn open_if_locked(path: &Path) -> Option<File> {
    let file = File::open(path).ok()?;
    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)).then_some(file)
}

/// Returns the IDs of this process's ancestors, starting with its parent.
pub fn ancestors() -> impl Iterator<Item = u32> {
    std::iter::successors(Some(std::os::unix::process::parent_id()), |pid| parent_of(*pid))
        .take(ANCESTORS_MAX)
}

/// Returns the ID of a process and those of its descendants, each after its parent.
pub fn process_tree(root: u32) -> Vec<u32> {
    let processes: Vec<(u32, u32)> = if cfg!(target_os = "linux") {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.filter_map(|pid| Some((pid, parent_of(pid)?))).collect()
    } else {
        let mut ps = std::process::Command::new("/bin/ps");
        let output = ps.args(["-A", "-o", "pid=", "-o", "ppid="]).output();
        let table = output.map(|output| output.stdout).unwrap_or_default();
        let parse = |line: &str| {
            let (pid, parent) = line.trim().split_once(' ')?;
            Some((pid.parse().ok()?, parent.trim().parse().ok()?))
        };
        String::from_utf8_lossy(&table)
            .lines()
            .filter_map(parse)
            .collect()
    };
    let (mut tree, mut next) = (vec![root], 0);
    while let Some(current) = tree.get(next).copied() {
        let children = processes
            .iter()
            .filter(|(pid, parent)| *parent == current && *pid != root);
        tree.extend(children.map(|(pid, _)| pid));
        next += 1;
    }
    tree
}

/// Returns the ID of a process's parent. Systems other than Linux have no `/proc`, and need `ps`.
fn parent_of(pid: u32) -> Option<u32> {
    let parent = if cfg!(target_os = "linux") {
        let status = fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        status
            .lines()
            .find_map(|line| line.strip_prefix("PPid:"))?
            .to_owned()
    } else {
        let mut ps = std::process::Command::new("/bin/ps");
        let output = ps.args(["-o", "ppid=", "-p", &pid.to_string()]).output();
        String::from_utf8(output.ok()?.stdout).ok()?
    };
    parent.trim().parse().ok().filter(|parent| *parent != 0)
}

//! The record through which hooks and MCP proxies find the `haltgate run` that encloses them.
//!
//! The variable `HALTGATE_RUN` contains the path of the record. Some coding agents remove variables
//! from the environment of the programs that they start, so the record is also named after the run's
//! process ID, and a program can look for the IDs of its ancestors. The run holds a lock on the
//! record. A record that is not locked was left behind by a run that was killed, and is ignored.

use std::fs::{self, File, TryLockError};
use std::io::BufReader;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Cluster, variable};
use crate::command::access::pki;
use crate::command::development::local_node::state_dir;
use crate::error::{CliError, file_error};

const RUN_VARIABLE: &str = "HALTGATE_RUN";
/// The directory of the records, within the state directory.
const RECORDS_DIR: &str = "runs";
const ANCESTORS_MAX: usize = 64;

/// What a run shares with its descendants.
#[derive(Serialize, Deserialize)]
pub struct EnclosingRun {
    pub session_key: String,
    /// `None` if the run uses the local node.
    pub(super) cluster: Option<Cluster>,
}

/// The record of this process, which is removed when this value is dropped.
pub struct RunRecord {
    path: PathBuf,
    _lock: File,
}

impl RunRecord {
    /// Writes the record, which only this user can read, and removes abandoned records.
    pub(super) fn create(run: &EnclosingRun) -> Result<Self, CliError> {
        let dir = state_dir()?.join(RECORDS_DIR);
        pki::create_private_dir(&dir)?;
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let is_record = entry.file_name().to_string_lossy().parse::<u32>().is_ok();
            if is_record && open_if_locked(&entry.path()).is_none() {
                let _ = fs::remove_file(entry.path());
            }
        }
        // Lock the file before giving it its final name, so that it is never found unlocked.
        let path = dir.join(std::process::id().to_string());
        let file = tempfile::NamedTempFile::new_in(&dir).map_err(file_error(&dir))?;
        file.as_file().lock().map_err(file_error(&path))?;
        serde_json::to_writer(file.as_file(), run).map_err(file_error(&path))?;
        let lock = file.persist(&path).map_err(file_error(&path))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the environment variable that names this record, and its value.
    pub fn variable(&self) -> (&'static str, String) {
        (RUN_VARIABLE, self.path.display().to_string())
    }
}

impl Drop for RunRecord {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the innermost `haltgate run` that encloses this process and is still running.
pub fn enclosing_run() -> Option<EnclosingRun> {
    let read = |path: &Path| serde_json::from_reader(BufReader::new(open_if_locked(path)?)).ok();
    if let Some(run) = variable(RUN_VARIABLE).and_then(|path| read(Path::new(&path))) {
        return Some(run);
    }
    let dir = state_dir().ok()?.join(RECORDS_DIR);
    // Usually there is no run, and the ancestors do not have to be looked up.
    fs::read_dir(&dir).ok()?.next()?.ok()?;
    std::iter::successors(Some(std::os::unix::process::parent_id()), |pid| parent_of(*pid))
        .take(ANCESTORS_MAX)
        .find_map(|pid| read(&dir.join(pid.to_string())))
}

fn open_if_locked(path: &Path) -> Option<File> {
    let file = File::open(path).ok()?;
    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)).then_some(file)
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

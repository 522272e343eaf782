//! The operational state that probes, metrics and `haltgate status` report.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use haltgate_protocol::rpc::NOT_LEADER_HEADER;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// The file in the data directory that contains the time of the last backup.
const LAST_BACKUP_FILE: &str = "LAST_BACKUP";

/// The readiness of the node and the times of its last drill and backup.
pub struct Health {
    /// Becomes true when the node starts to shut down. Open-ended streams then close.
    pub draining: watch::Receiver<bool>,
    /// The reasons why the node is not ready, as updated by the readiness task. Empty if it is ready.
    pub readiness_failures: Mutex<Vec<String>>,
    /// Whether the node was the leader and was ready at the last readiness check.
    pub is_ready_leader: AtomicBool,
    /// The time of the last successful drill (a test of the kill switch) that this node ran.
    pub last_drill: Mutex<Option<Instant>>,
    pub last_backup: LastBackup,
}

impl Health {
    /// `data_dir` is `None` for a node that keeps its state only in memory.
    pub fn new(draining: watch::Receiver<bool>, data_dir: Option<&Path>) -> Self {
        Self {
            draining,
            readiness_failures: Mutex::new(vec!["starting".to_owned()]),
            is_ready_leader: AtomicBool::new(false),
            last_drill: Mutex::default(),
            last_backup: LastBackup::load(data_dir),
        }
    }

    /// Adds the header that asks a client to look for the leader. A leader that is not ready also
    /// adds it, so that clients do not return to a node that cannot serve them.
    pub fn add_leader_hint(&self, headers: &mut HeaderMap) {
        if !self.is_ready_leader.load(Ordering::Relaxed) {
            headers.insert(NOT_LEADER_HEADER, HeaderValue::from_static("1"));
        }
    }
}

/// The time of the last `Cluster.ConfirmBackup` request, which reports a stored backup.
///
/// It is stored in a file instead of the replicated state, because a node without a quorum can
/// also send a backup.
pub struct LastBackup {
    file: Option<PathBuf>,
    unix_seconds: Mutex<u64>,
}

impl LastBackup {
    /// Reads the stored time. A missing or damaged file means that there was no backup.
    fn load(data_dir: Option<&Path>) -> Self {
        let file = data_dir.map(|dir| dir.join(LAST_BACKUP_FILE));
        let text = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
        let unix_seconds = Mutex::new(text.and_then(|text| text.trim().parse().ok()).unwrap_or(0));
        Self { file, unix_seconds }
    }

    /// Returns the time in seconds since the Unix epoch, or 0 if there was no backup.
    pub fn unix_seconds(&self) -> u64 {
        *self.unix_seconds.lock()
    }

    /// Records a backup. The file is not synced, because losing it can only cause a false alert.
    pub fn record(&self, time: SystemTime) {
        let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if let Some(Err(error)) = self
            .file
            .as_ref()
            .map(|file| fs::write(file, format!("{seconds}\n")))
        {
            tracing::warn!(%error, "cannot store the time of the last backup");
        }
        *self.unix_seconds.lock() = seconds;
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::LastBackup;

    #[test]
    fn time_of_the_last_backup_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let load = || LastBackup::load(Some(dir.path()));
        assert_eq!(load().unix_seconds(), 0);
        load().record(UNIX_EPOCH + Duration::from_secs(1_700_000_000));
        assert_eq!(load().unix_seconds(), 1_700_000_000);
    }
}

//! The operational state that probes, metrics and `haltgate status` report.

use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

/// The readiness of the node and the times of its last drill and backup.
pub struct Health {
    /// Becomes true when the node starts to shut down. Open-ended streams then close.
    pub draining: watch::Receiver<bool>,
    /// The reasons why the node is not ready, as updated by the readiness task. Empty if it is ready.
    pub readiness_failures: Mutex<Vec<String>>,
    /// The time of the last successful drill (a test of the kill switch) that this node ran.
    pub last_drill: Mutex<Option<Instant>>,
    /// The start time of the last backup that this node sent completely.
    pub last_backup: Mutex<Option<Instant>>,
}

impl Health {
    pub fn new(draining: watch::Receiver<bool>) -> Self {
        Self {
            draining,
            readiness_failures: Mutex::new(vec!["starting".to_owned()]),
            last_drill: Mutex::default(),
            last_backup: Mutex::default(),
        }
    }
}

//! The resources that the log, the state machine, the readers, the history and the snapshots share.

use std::sync::Arc;

use crate::blocking_executor::Executor;
use crate::data_dir::DataDir;
use crate::error::StoreError;
use crate::state::active_database::CurrentState;

/// The active state, the data directory and the executor for blocking work.
///
/// The data directory is unlocked when its last reference is dropped, and all databases must be
/// closed by then. Fields are dropped in order, so a struct that holds a context must declare its
/// databases before it.
#[derive(Debug, Clone)]
pub(crate) struct StoreContext {
    pub current: Arc<CurrentState>,
    pub data_dir: Arc<dyn DataDir>,
    pub executor: Executor,
}

impl StoreContext {
    /// Makes all applied entries durable, without blocking the async runtime.
    pub async fn flush_state(&self) -> Result<(), StoreError> {
        let current = Arc::clone(&self.current);
        let flush = move || current.flush();
        Ok(self.executor.run("syncing the state", flush).await??)
    }
}

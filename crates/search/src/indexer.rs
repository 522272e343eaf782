//! The thread that keeps the index up to date.

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::Duration;

use haltgate_cluster::Node;
use haltgate_store::{DiskSpace, StoreError};
use tokio::sync::{Mutex, Semaphore};

use crate::postings::BLOCK_ENTRIES;
use crate::{AuditIndex, IndexError};

/// How often the thread looks for new entries. A search wakes it earlier. Polling keeps the index
/// out of the request path, and collects the entries into larger transactions.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A search waits for the index only if it is at most this many entries behind.
const WAIT_ENTRIES_MAX: u64 = 4 * BLOCK_ENTRIES;

/// An index together with the thread that updates it.
#[derive(Debug)]
pub struct Indexer {
    /// The index that the thread updates.
    pub index: AuditIndex,
    /// Admits one query at a time. The others wait here, where they occupy no thread and can be
    /// canceled.
    pub queries: Arc<Semaphore>,
    /// Admits one policy simulation at a time, because each occupies a processor core.
    pub simulations: Arc<Semaphore>,
    thread: OnceLock<Thread>,
    is_stopping: AtomicBool,
    /// Locked while the thread runs.
    running: Arc<Mutex<()>>,
}

impl Indexer {
    /// Creates an indexer. Its thread starts in [`run`](Self::run).
    pub fn new(index: AuditIndex) -> Self {
        Self {
            index,
            queries: Arc::new(Semaphore::new(1)),
            simulations: Arc::new(Semaphore::new(1)),
            thread: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            running: Arc::default(),
        }
    }

    /// Runs the thread until this future is dropped. A failure is logged, and does not stop the
    /// node.
    pub async fn run(self: Arc<Self>, node: Node) {
        let running = Arc::clone(&self.running).lock_owned().await;
        let _stop_thread = DropGuard::new(Arc::clone(&self), |indexer| {
            indexer.is_stopping.store(true, Ordering::Relaxed);
            indexer.wake();
        });
        let run = move || {
            self.thread.get_or_init(thread::current);
            haltgate_store::lower_thread_priority();
            self.follow(&node);
            self.index.close();
            // The node keeps the data directory locked, so drop it before `stopped` returns.
            drop((node, self));
            drop(running);
        };
        // A runtime that is dropped waits for the blocking tasks that have started. Without this, the
        // process could exit while the thread is closing RocksDB, which aborts it.
        tokio::task::spawn_blocking(|| {
            let spawned = thread::Builder::new().name("audit-index".to_owned()).spawn(run);
            if let Err(error) = spawned.map(thread::JoinHandle::join) {
                tracing::error!(%error, "cannot start the thread that indexes the audit log");
            }
        });
        std::future::pending::<()>().await;
    }

    /// Waits until the thread has ended, after the future of [`run`](Self::run) was dropped.
    pub async fn stopped(&self) {
        drop(self.running.lock().await);
    }

    /// Waits up to `timeout` until the index contains entry `sequence`, so that a caller finds an
    /// entry that it has just caused. Returns at once if the index is far behind.
    pub async fn wait_for(&self, sequence: u64, timeout: Duration) {
        let mut status = self.index.status.subscribe();
        let behind = sequence.saturating_sub(status.borrow().sequence);
        if (1..=WAIT_ENTRIES_MAX).contains(&behind) {
            self.wake();
            let reached = status.wait_for(|status| status.sequence >= sequence || status.problem.is_some());
            let _reported_in_response = tokio::time::timeout(timeout, reached).await;
        }
    }

    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    fn follow(&self, node: &Node) {
        let newest = || node.progress().head_sequence;
        // The thread pauses once it has reached the entry that was the newest when it woke up. If it
        // followed the log continuously under load, its transactions would be small and expensive.
        let (mut last_problem, mut goal) = (None, newest());
        while !self.is_stopping.load(Ordering::Relaxed) {
            let result = self.index.advance(node.reader(), has_space(node.disk_space()));
            let problem = self.index.status().problem;
            let is_new = std::mem::replace(&mut last_problem, problem) != problem;
            match result {
                Ok(true) if self.index.status().sequence < goal => continue,
                // A rebuild starts at once, unless the previous attempt failed in the same way.
                Err(error @ IndexError::Invalid(_)) if is_new => {
                    tracing::warn!(%error, "rebuilding the search index");
                    continue;
                }
                Ok(_) | Err(IndexError::Log(StoreError::NotBackfilled(_) | StoreError::Pruned(_))) => {}
                Err(error) if is_new => tracing::warn!(%error, "the search index is not being updated"),
                Err(_) => {}
            }
            thread::park_timeout(POLL_INTERVAL);
            goal = newest();
        }
    }
}

/// Returns whether the index may grow. Indexing stops at 125% of the free space at which the node
/// refuses calls, so that the index does not use the space that verdicts need.
fn has_space(disk: DiskSpace) -> bool {
    disk.free_bytes >= disk.min_free_bytes.saturating_add(disk.min_free_bytes / 4)
}

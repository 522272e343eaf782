//! Runs blocking storage work without stalling the async runtime.

use std::io;
use std::time::{Duration, Instant};

use rustix::process::{getpriority_process, setpriority_process};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, spawn_blocking};

use crate::error::StoreError;

/// Determines where blocking work runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Executor {
    /// Work runs on threads that may block.
    Threads,
    /// Work runs on the calling thread, because a simulation is single-threaded.
    #[cfg(feature = "testing")]
    Inline,
}

/// The `nice` increment for background work, which lets request threads take precedence.
const BACKGROUND_NICE: i32 = 10;

/// Lowers the priority of the current thread for the rest of its life. Only Linux has a priority
/// for each thread. Elsewhere, or if the change fails, the thread keeps the normal priority.
pub fn lower_thread_priority() {
    if cfg!(target_os = "linux") {
        let _ = getpriority_process(None)
            .and_then(|nice| setpriority_process(None, nice.saturating_add(BACKGROUND_NICE)));
    }
}

impl Executor {
    /// Runs `job` on Tokio's blocking thread pool. If the job panics, the error names `operation`,
    /// such as "reading the state".
    pub async fn run<T: Send + 'static>(
        self,
        operation: &'static str,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let failed = |error| StoreError::io(operation)(io::Error::other(error));
        match self {
            Self::Threads => spawn_blocking(job).await.map_err(failed),
            #[cfg(feature = "testing")]
            Self::Inline => Ok(job()),
        }
    }

    /// Runs a job that takes seconds at a low priority. The job gets a dedicated thread, because an
    /// unprivileged thread cannot raise its priority again.
    pub async fn spawn_low_priority<T: Send + 'static>(
        self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        #[cfg(feature = "testing")]
        if self == Self::Inline {
            return Ok(job());
        }
        let run = || {
            lower_thread_priority();
            job()
        };
        // A runtime that is dropped waits only for the blocking tasks that have started, so the task
        // that joins the thread must also start it.
        let builder = std::thread::Builder::new().name("background".to_owned());
        let joining = spawn_blocking(|| builder.spawn(run).map(std::thread::JoinHandle::join));
        let joined = joining.await.map_err(io::Error::other)??;
        joined.map_err(|_panic| io::Error::other("the background thread panicked"))
    }

    /// Runs a job that takes milliseconds on the current thread. Tokio moves this thread's other
    /// tasks to another thread, so that Raft heartbeats are still answered.
    pub fn in_place<T>(self, job: impl FnOnce() -> T) -> T {
        let is_multi_thread =
            Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        if self == Self::Threads && is_multi_thread {
            block_in_place(job)
        } else {
            job()
        }
    }

    /// Returns a function that reports the time since this call. In a simulation it reports zero.
    pub fn stopwatch(self) -> impl Fn() -> Duration {
        let started = (self == Self::Threads).then(Instant::now);
        move || started.map_or(Duration::ZERO, |started| started.elapsed())
    }
}

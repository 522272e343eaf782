//! Runs a node's background tasks.
//!
//! A node must not keep serving requests after it has lost a task, such as the one that expires
//! budget reservations. A panic in a supervised task is therefore fatal for the node. Tasks are
//! never restarted.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Owns the background tasks and publishes the reason for a fatal error.
#[derive(Default)]
pub(crate) struct Supervisor {
    failure: watch::Sender<Option<String>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Supervisor {
    /// Spawns a supervised task that runs until it returns or [`Self::abort_all`] is called.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let handle = tokio::spawn(self.supervise(name, task));
        self.tasks.lock().push(handle);
    }

    /// Wraps a task so that a panic is reported as a fatal error.
    pub fn supervise<F>(&self, name: &'static str, task: F) -> impl Future<Output = ()> + Send + use<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (task, failure) = (AssertUnwindSafe(task).catch_unwind(), self.failure.clone());
        async move {
            if task.await.is_err() {
                failure.send_replace(Some(format!("{name} panicked")));
            }
        }
    }

    /// Reports a fatal error.
    pub fn fail(&self, reason: String) {
        self.failure.send_replace(Some(reason));
    }

    /// Returns a receiver whose value is `None` until a fatal error is reported.
    pub fn watch_failure(&self) -> watch::Receiver<Option<String>> {
        self.failure.subscribe()
    }

    /// Aborts the spawned tasks in order and waits for each one to finish.
    pub async fn abort_all(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            let _aborted = task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Supervisor;

    #[tokio::test]
    async fn panic_is_fatal_but_normal_return_is_not() {
        let supervisor = Supervisor::default();
        let failure = supervisor.watch_failure();
        supervisor.supervise("the short task", async {}).await;
        assert_eq!(*failure.borrow(), None);
        let panics = async { panic!("simulated bug") };
        supervisor.supervise("the timer task", panics).await;
        assert_eq!(failure.borrow().as_deref(), Some("the timer task panicked"));
    }
}

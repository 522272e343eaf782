//! Threads of their own for agents' calls. However many calls wait there, Raft, the other nodes and operators
//! share theirs with nobody, and the system's scheduler prefers them.

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// How nice the threads are to the node's others (`nice`): where there are too few cores for all, a halt gets
/// three times the share of the calls it is to stop.
const NICE: i32 = 5;

/// The threads, until this is dropped.
#[derive(Debug)]
pub struct AgentRuntime(Option<Runtime>, Handle);

impl AgentRuntime {
    /// # Errors
    /// The system gives no more threads.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .thread_name("calls")
            .on_thread_start(be_nice)
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        Ok(Self(Some(runtime), handle))
    }

    pub fn handle(&self) -> &Handle {
        &self.1
    }

    /// Ends their tasks, and waits for it. The last of those may close the store, which must not be while the process exits.
    pub async fn shutdown(&mut self, timeout: Duration) {
        if let Some(runtime) = self.0.take() {
            let _ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(timeout)).await;
        }
    }
}

fn be_nice() {
    // None is the calling thread. Being nicer is never refused; if it were, only the preference is lost.
    let nicer = rustix::process::getpriority_process(None)
        .and_then(|own| rustix::process::setpriority_process(None, own.saturating_add(NICE)));
    if let Err(error) = nicer {
        tracing::debug!(%error, "calls have the priority of everything else");
    }
}

impl Drop for AgentRuntime {
    fn drop(&mut self) {
        // Never waits: it may be dropped by a task.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{AgentRuntime, Duration};

    #[tokio::test]
    async fn what_stalled_calls_hold_is_let_go_when_the_threads_have_ended() {
        let (mut threads, store) = (AgentRuntime::start().unwrap(), Arc::new(()));
        for _ in 0..10_000 {
            let held = Arc::clone(&store);
            threads.handle().spawn(async move {
                let _held = held;
                std::future::pending::<()>().await;
            });
        }
        threads.shutdown(Duration::from_secs(60)).await;
        assert_eq!(Arc::strong_count(&store), 1);
    }
}

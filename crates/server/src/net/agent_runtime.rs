//! Separate Tokio runtimes for agent traffic (bulkheads).
//!
//! Raft, peer connections and admin requests run on the main runtime, so no backlog of agent calls
//! can occupy their threads. The agent threads also have a lower scheduling priority.
//!
//! HTTPS handshakes have the lowest priority. A client whose request times out opens a new
//! connection, so if handshakes could delay requests, an overloaded node would never recover.

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// The increase in the `nice` value from the main runtime to `calls`, and from `calls` to
/// `handshakes`. When the CPU is saturated, each step reduces the share of a thread to about a
/// third.
const NICE_STEP: i32 = 5;
/// How long a shutdown waits for blocking work, such as a read from a stalled disk.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The runtimes for agent traffic. Dropping this value stops their threads.
#[derive(Debug)]
pub struct AgentRuntimes {
    /// Serves connections and their requests.
    pub calls: Handle,
    /// Computes the TLS handshakes of the HTTPS port.
    pub handshakes: Handle,
    owned: Vec<Runtime>,
}

impl AgentRuntimes {
    /// Starts the runtimes.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the threads.
    pub fn start() -> io::Result<Self> {
        let mut runtimes = Self::shared();
        runtimes.calls = runtimes.add("calls", NICE_STEP)?;
        runtimes.handshakes = runtimes.add("handshakes", 2 * NICE_STEP)?;
        Ok(runtimes)
    }

    /// Returns a value that runs agent traffic on the current runtime.
    pub fn shared() -> Self {
        Self {
            calls: Handle::current(),
            handshakes: Handle::current(),
            owned: Vec::new(),
        }
    }

    fn add(&mut self, thread_name: &str, nice_increment: i32) -> io::Result<Handle> {
        let runtime = Builder::new_multi_thread()
            .thread_name(thread_name)
            .on_thread_start(move || lower_priority(nice_increment))
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        self.owned.push(runtime);
        Ok(handle)
    }
}

fn lower_priority(nice_increment: i32) {
    // On other systems, the priority belongs to the whole process.
    if !cfg!(target_os = "linux") {
        return;
    }
    // `None` selects the calling thread. Raising the nice value needs no privilege, and a failure
    // only loses the prioritization.
    let result = rustix::process::getpriority_process(None).and_then(|current| {
        rustix::process::setpriority_process(None, current.saturating_add(nice_increment))
    });
    if let Err(error) = result {
        tracing::debug!(%error, "cannot lower the priority of an agent thread");
    }
}

impl Drop for AgentRuntimes {
    /// Cancels all tasks and waits for them. The last task may close RocksDB, which aborts the
    /// process if it is already exiting.
    fn drop(&mut self) {
        for runtime in self.owned.drain(..) {
            // Tokio refuses to wait for a runtime on a thread that belongs to another one.
            let _ended = std::thread::spawn(|| runtime.shutdown_timeout(SHUTDOWN_TIMEOUT)).join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::AgentRuntimes;

    #[tokio::test]
    async fn no_task_outlives_the_runtime() {
        let (runtime, store) = (AgentRuntimes::start().unwrap(), Arc::new(()));
        for _ in 0..10_000 {
            let reference = Arc::clone(&store);
            runtime.calls.spawn(async move {
                let _reference = reference;
                std::future::pending::<()>().await;
            });
        }
        drop(runtime);
        assert_eq!(Arc::strong_count(&store), 1);
    }
}

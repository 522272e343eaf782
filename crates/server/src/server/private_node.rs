//! A node that serves one program on the same machine (docs/reference/private-node.md).
//!
//! It is an ordinary node with these differences. It serves the gRPC API on a Unix socket, and it
//! has no peer port and no port for probes. Agents share the main runtime, because there are no
//! other tenants to protect. Its owner decides when it stops, and not a signal.
//!
//! INVARIANT: only Rust code that starts a private node can replace the clock. No configuration
//! key, option or RPC can, because a clock that moves forward resets budgets and expires holds.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use haltgate_cluster::Clock;

use crate::config::{Config, StopFile};
use crate::server::{RunError, Running, internal};
use crate::state::stop_file;

/// How often a starting node checks whether it can decide calls.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The settings that only a private node has.
#[derive(Clone)]
pub struct PrivateOptions {
    /// The Unix socket that replaces `listen.grpc`. Clients still authenticate with mutual TLS.
    pub admin_socket: PathBuf,
    /// If this is set, the node keeps its data in memory, and refuses calls when the estimated
    /// size of the data exceeds this number of bytes.
    pub memory_bytes_max: Option<u64>,
    /// A replacement for the system clock, with which `haltgate demo --console` creates a history.
    /// No configuration key, option or RPC leads to this field.
    pub clock: Option<Arc<dyn Clock>>,
}

impl fmt::Debug for PrivateOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PrivateOptions")
            .field("admin_socket", &self.admin_socket)
            .finish_non_exhaustive()
    }
}

/// A running private node.
#[derive(Debug)]
pub struct PrivateNode(Running);

impl PrivateNode {
    /// Starts the node, and waits until it has become the leader of its cluster. `config` must
    /// bootstrap a cluster whose only member is this node.
    ///
    /// # Errors
    /// Fails if a file, a socket or the data directory cannot be used.
    pub async fn start(config: Config, options: PrivateOptions) -> Result<Self, RunError> {
        if let Some(StopFile::Follow(path)) = &config.stop_file {
            stop_file::try_exists(path).map_err(internal)?;
        }
        let clock = options.clock.clone();
        let running = Running::start_as(config, Some(options), clock).await?;
        let node = &running.node;
        while !(node.status().is_leader() && node.reader().chain()?.is_some()) {
            tokio::select! {
                reason = node.stopped() => return Err(RunError::Ended(reason)),
                () = tokio::time::sleep(READY_POLL_INTERVAL) => {}
            }
        }
        // Otherwise, the first call could still meet a halt that was released since the last start.
        let _ = stop_file::synchronize(&running.state).await;
        Ok(Self(running))
    }

    /// Waits until Raft or an essential task stops unexpectedly, and returns the reason.
    pub async fn failed(&self) -> RunError {
        RunError::Ended(self.0.node.stopped().await)
    }

    /// Waits for the requests that are in flight, and closes the store.
    pub async fn stop(self) {
        self.0.stop().await;
    }
}

//! The interface between a guarded session and the cluster or library that decides its calls.

use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as sp;
use tokio::sync::watch;

/// The result of a [`Backend`] method. It is boxed so that a session's type does not depend on its
/// backend.
pub type BackendFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, RpcError>> + Send + 'a>>;

/// A source of verdicts. The cluster client and the embedded library implement it.
pub trait Backend: Debug + Send + Sync {
    /// Requests a verdict. Every kind of outage must have the code `DaemonUnavailable`.
    fn pre_exec(&self, request: sp::PreExecRequest) -> BackendFuture<'_, sp::PreExecResponse>;

    /// Reports the outcome and the cost of a call.
    fn post_exec<'a>(&'a self, report: &'a sp::PostExecNotification) -> BackendFuture<'a, ()>;

    /// Waits until an approval request is decided or has ended, and fails after `timeout`.
    fn wait_approval(
        &self,
        request: sp::WaitApprovalRequest,
        timeout: Duration,
    ) -> BackendFuture<'_, sp::WaitApprovalResponse>;

    /// Reads a session's state.
    fn session_state<'a>(&'a self, session: &'a str) -> BackendFuture<'a, sp::SessionState>;

    /// Ends a session.
    fn end_session<'a>(&'a self, session: &'a str) -> BackendFuture<'a, ()>;

    /// Returns how long a session waits for the news that a [`Stop`] has been lifted, if it receives
    /// an ALLOW that is newer than the stop.
    fn stop_delay_max(&self) -> Duration;
}

/// A halt or another event that cancels a session's running tools.
#[derive(Debug, Clone)]
pub struct Stop {
    /// The reason string, such as `run_halted:global`.
    pub reason: String,
    /// The position in the cluster's log at which the stop was in effect.
    pub log_index: u64,
    /// Whether the stop has ended. It still cancels the tools that were running at the time.
    pub is_lifted: bool,
}

impl Stop {
    /// Marks the published stop as lifted, if there is one.
    pub fn lift(published: &watch::Sender<Option<Self>>) {
        published.send_if_modified(|stop| {
            stop.as_mut()
                .is_some_and(|stop| !std::mem::replace(&mut stop.is_lifted, true))
        });
    }
}

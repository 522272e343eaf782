//! The streaming agent RPCs, which deliver halts and approval decisions.
//!
//! A halt is an engaged kill switch. The cluster pushes it to the agent so that tools that are
//! already running can be canceled.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tonic::{Code, Status, Streaming};
use wire::proto::shackle::v1 as sp;

use crate::client::Client;

/// The delay before reopening a stream that has ended or failed.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

impl Client {
    /// Subscribes to control events, such as halts, for the given sessions. The stream delivers the
    /// current state and then every change.
    pub async fn watch_control(
        &self,
        sessions: &[String],
    ) -> Result<Streaming<sp::WatchControlResponse>, Status> {
        let request = sp::WatchControlRequest {
            session_ids: sessions.to_vec(),
        };
        self.pool.subscribe(&request, self.rpc_timeout).await
    }

    /// Waits until an approval request is decided or ends without a decision. Reconnects after
    /// transient failures.
    ///
    /// # Errors
    /// Returns `DEADLINE_EXCEEDED` if the request is still pending after `timeout`. Also fails on
    /// permanent errors, such as an unknown approval ID.
    pub async fn wait_approval(
        &self,
        session: &str,
        approval: &str,
        timeout: Duration,
    ) -> Result<sp::WaitApprovalResponse, Status> {
        let request = sp::WaitApprovalRequest {
            session_id: session.to_owned(),
            approval_id: approval.to_owned(),
        };
        let waiting = async {
            loop {
                match self.read_approval_stream(&request).await {
                    Ok(Some(decided)) => return Ok(decided),
                    Err(status) if !is_transient(&status) => return Err(status),
                    Ok(None) | Err(_) => tokio::time::sleep(RECONNECT_INTERVAL).await,
                }
            }
        };
        let timed_out = |_| Status::deadline_exceeded("timed out waiting for an approval decision");
        tokio::time::timeout(timeout, waiting).await.map_err(timed_out)?
    }

    /// Reads one stream until it delivers a final status. Returns `None` if the stream ends or
    /// fails first. The caller then reconnects, possibly with a renewed certificate, and any
    /// permanent error is reported at that point.
    async fn read_approval_stream(
        &self,
        request: &sp::WaitApprovalRequest,
    ) -> Result<Option<sp::WaitApprovalResponse>, Status> {
        let mut stream = self.pool.subscribe(request, self.rpc_timeout).await?;
        while let Ok(Some(event)) = stream.message().await {
            match event.status() {
                sp::ApprovalStatus::Pending
                | sp::ApprovalStatus::Deferred
                | sp::ApprovalStatus::Escalated
                | sp::ApprovalStatus::Unspecified => {}
                _ => return Ok(Some(event)),
            }
        }
        Ok(None)
    }
}

/// Returns whether the error indicates an outage or a shutdown, so that a retry may succeed.
fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Cancelled | Code::Unknown | Code::DeadlineExceeded
    )
}

/// Publishes to `stop` the reason why the session's running tools must stop, or `None` while they
/// may continue. Runs until the task is aborted.
pub(crate) async fn run_watch_loop(
    client: Arc<Client>,
    session: String,
    stop: watch::Sender<Option<String>>,
) {
    let sessions = [session];
    loop {
        if let Ok(mut stream) = client.watch_control(&sessions).await {
            while let Ok(Some(event)) = stream.message().await {
                match event.kind() {
                    sp::ControlKind::Halt | sp::ControlKind::Abort => {
                        stop.send_replace(Some(event.reason));
                    }
                    sp::ControlKind::Resume => {
                        stop.send_replace(None);
                    }
                    // A pause lets running tools finish. It affects only the verdict of the next
                    // call.
                    sp::ControlKind::Pause
                    | sp::ControlKind::Ready
                    | sp::ControlKind::Approval
                    | sp::ControlKind::Unspecified => {}
                }
            }
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

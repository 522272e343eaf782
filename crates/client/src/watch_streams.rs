//! The streaming agent RPCs, which deliver halts and approval decisions.
//!
//! The cluster pushes a halt to the agent so that tools that are already running can be canceled.

use std::time::Duration;

use haltgate_protocol::proto::shackle::v1 as sp;
use tonic::{Code, Status, Streaming};

use crate::client::Client;
use crate::retry::jitter;

/// The delay before reopening a stream is random, and at most this long. Opening has its own backoff.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long dropped sessions stay in the event stream. An empty stream stays open as long, so that
/// consecutive sessions can share it.
const LINGER: Duration = Duration::from_secs(5);

impl Client {
    /// Subscribes to control events, such as halts, for the given sessions. The stream delivers the
    /// current state and then every change.
    pub async fn watch_control(
        &self,
        request: sp::WatchControlRequest,
    ) -> Result<Streaming<sp::WatchControlResponse>, Status> {
        self.subscribe(&request).await
    }

    /// Waits until an approval request is decided or ends without a decision. Reconnects after
    /// transient failures.
    ///
    /// # Errors
    /// Returns `DEADLINE_EXCEEDED` if the request is still pending after `timeout`. Also fails on
    /// permanent errors, such as an unknown approval ID.
    pub async fn wait_approval(
        &self,
        request: sp::WaitApprovalRequest,
        timeout: Duration,
    ) -> Result<sp::WaitApprovalResponse, Status> {
        let waiting = async {
            loop {
                match self.read_approval_stream(&request).await {
                    Ok(Some(decided)) => return Ok(decided),
                    Err(status) if !is_transient(&status) => return Err(status),
                    Ok(None) | Err(_) => tokio::time::sleep(jitter(RECONNECT_DELAY_MAX)).await,
                }
            }
        };
        let timed_out = |_| Status::deadline_exceeded("timed out waiting for an approval decision");
        tokio::time::timeout(timeout, waiting).await.map_err(timed_out)?
    }

    /// Reads one stream until it delivers a final status. Returns `None` if the stream ends or
    /// fails first. The caller then reconnects, possibly with a renewed credential, and any
    /// permanent error is reported at that point.
    async fn read_approval_stream(
        &self,
        request: &sp::WaitApprovalRequest,
    ) -> Result<Option<sp::WaitApprovalResponse>, Status> {
        let mut stream = self.subscribe(request).await?;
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

/// Keeps one event stream open for as long as the client has sessions.
pub(crate) async fn run_watch_loop(client: Client) {
    loop {
        let Some(session_ids) = client.watch.sessions.lock().start_stream() else {
            return;
        };
        // A new stream starts with the current state, so it repairs every failure.
        let result = follow_stream(&client, session_ids).await;
        let was_connected = std::mem::take(&mut client.watch.sessions.lock().is_connected);
        // A stream ends when its token expires. A delay would then only make a halt arrive later.
        if result.is_err_and(|status| !was_connected || status.code() != Code::Unauthenticated) {
            tokio::time::sleep(jitter(RECONNECT_DELAY_MAX)).await;
        }
    }
}

/// Applies the events of one stream until it fails or has no sessions.
async fn follow_stream(client: &Client, session_ids: Vec<String>) -> Result<(), Status> {
    let request = sp::WatchControlRequest { session_ids };
    let mut events = client.watch_control(request).await?;
    let stream_id = loop {
        let event = apply_next(client, &mut events).await?;
        if event.kind() == sp::ControlKind::Ready {
            break event.stream_id;
        }
    };
    let mut updates = Box::pin(send_updates(client, stream_id));
    loop {
        tokio::select! {
            event = apply_next(client, &mut events) => drop(event?),
            result = &mut updates => return result,
        }
    }
}

async fn apply_next(
    client: &Client,
    events: &mut Streaming<sp::WatchControlResponse>,
) -> Result<sp::WatchControlResponse, Status> {
    let event = events.message().await?;
    let event = event.ok_or_else(|| Status::unavailable("the event stream ended"))?;
    client.watch.sessions.lock().apply(&event);
    Ok(event)
}

/// Adds and removes the sessions of the stream, until it has none.
async fn send_updates(client: &Client, stream_id: String) -> Result<(), Status> {
    let mut request = sp::UpdateWatchRequest {
        stream_id,
        ..sp::UpdateWatchRequest::default()
    };
    loop {
        let update = client.watch.sessions.lock().take_update();
        if let Some(update) = update {
            (request.add, request.remove) = update;
            request.sequence += 1;
            client.call(&request, client.rpc_timeout).await?;
            continue;
        }
        let woken = tokio::time::timeout(LINGER, client.watch.has_new_session.notified()).await;
        if woken.is_err() && client.watch.sessions.lock().is_empty() {
            return Ok(());
        }
    }
}

//! The streaming agent RPCs, which deliver halts and approval decisions.
//!
//! The cluster pushes a halt to the agent so that tools that are already running can be canceled.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use haltgate_session::Stop;
use haltgate_wire::proto::shackle::v1 as sp;
use tokio::sync::watch;
use tonic::{Code, Status, Streaming};

use crate::client::Client;

/// The delay before reopening a stream that has ended or failed.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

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

/// Publishes to `stop` why the session's running tools must stop, or `None` while they may
/// continue. It never returns.
pub(crate) async fn run_watch_loop(client: &Client, session: String, stop: &watch::Sender<Option<Stop>>) {
    let request = sp::WatchControlRequest {
        session_ids: vec![session],
    };
    loop {
        if let Ok(stream) = client.watch_control(request.clone()).await {
            publish_stops(stream, stop).await;
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

/// Applies the events of one stream until it ends. A stop stays in effect while the client is
/// disconnected.
async fn publish_stops(
    mut events: impl Stream<Item = Result<sp::WatchControlResponse, Status>> + Unpin,
    stop: &watch::Sender<Option<Stop>>,
) {
    let (mut has_reported_stop, mut is_aborted) = (false, false);
    while let Some(Ok(event)) = events.next().await {
        match event.kind() {
            sp::ControlKind::Halt | sp::ControlKind::Abort => {
                has_reported_stop = true;
                is_aborted |= event.kind() == sp::ControlKind::Abort;
                stop.send_replace(Some(Stop {
                    reason: event.reason,
                    log_index: event.log_index,
                    is_lifted: false,
                }));
            }
            // A stream starts with the stops that are in effect. If it has none, any earlier stop
            // was lifted while the client was disconnected.
            sp::ControlKind::Ready if has_reported_stop => {}
            sp::ControlKind::Ready | sp::ControlKind::Resume => {
                is_aborted = false;
                Stop::lift(stop);
            }
            // The halt has been released, and only a pause remains.
            sp::ControlKind::Pause if has_reported_stop && !is_aborted => Stop::lift(stop),
            // A pause lets running tools finish. It affects only the verdict of the next call.
            sp::ControlKind::Pause | sp::ControlKind::Approval | sp::ControlKind::Unspecified => {}
            // This client cancels tools only if their whole session stops.
            sp::ControlKind::AbortCall => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use haltgate_wire::proto::shackle::v1::{ControlKind, WatchControlResponse};
    use tokio::sync::watch;

    use super::publish_stops;

    #[tokio::test]
    async fn stop_survives_a_disconnection_until_a_new_stream_shows_none() {
        let (sender, stop) = watch::channel(None);
        // Each row has the events of one connection, and whether tools must stop afterward.
        for (kinds, is_stopped) in [
            (&[ControlKind::Ready, ControlKind::Halt][..], true),
            (&[], true),
            (&[ControlKind::Halt, ControlKind::Ready], true),
            (&[ControlKind::Ready], false),
            (&[ControlKind::Halt, ControlKind::Abort, ControlKind::Pause], true),
            (&[ControlKind::Halt, ControlKind::Pause], false),
        ] {
            let event = |kind: &ControlKind| WatchControlResponse {
                kind: (*kind).into(),
                ..WatchControlResponse::default()
            };
            publish_stops(futures::stream::iter(kinds.iter().map(event).map(Ok)), &sender).await;
            let is_in_effect = stop.borrow().as_ref().is_some_and(|stop| !stop.is_lifted);
            assert_eq!(is_in_effect, is_stopped, "{kinds:?}");
        }
    }
}

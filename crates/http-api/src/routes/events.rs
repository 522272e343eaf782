//! Streams a session's control events as server-sent events. These events tell an agent that it
//! must stop or may continue, for example because the kill switch was engaged (`halt`) or an
//! approver decided about one of its calls (`approval`).

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::Path;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::{Stream, StreamExt as _};
use haltgate_wire::proto::shackle::v1 as proto;
use serde::Serialize;
use utoipa::ToSchema;

use crate::json_types::non_empty;
use crate::problem_details::{Problem, ProblemDetails};
use crate::routes::approvals;
use crate::rpc_client::CallerClient;

/// The interval between keep-alive comments, which prevent proxies from closing an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The data of a control event.
#[derive(Debug, Serialize, ToSchema)]
pub struct Control {
    session: Option<String>,
    reason: Option<String>,
    /// The operator's note.
    note: Option<String>,
    approval: Option<String>,
    status: Option<&'static str>,
    /// For `abort_call`, the `request_id` of the call to stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    call: Option<String>,
}

/// Watch a session's control events
///
/// Sends an event for each condition that currently applies, followed by `ready`. It then sends
/// `halt`, `pause`, `resume`, `abort`, `abort_call` and `approval` events as they occur.
#[utoipa::path(
    get, path = "/v1/sessions/{session}/events", params(("session" = String, Path)),
    responses((status = OK, body = Control, content_type = "text/event-stream"),
        (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn watch_session(
    Path(session): Path<String>,
    client: CallerClient,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Problem> {
    let watch = proto::WatchControlRequest {
        session_ids: vec![session],
    };
    let updates = client.subscribe(watch).await?;
    // An error ends the stream. The client reconnects and receives the current state again.
    let events = updates.take_while(|update| std::future::ready(update.is_ok()));
    let events = events.filter_map(|update| std::future::ready(update.ok().and_then(event).map(Ok)));
    Ok(Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL)))
}

fn event(update: proto::WatchControlResponse) -> Option<Event> {
    let name = match update.kind() {
        proto::ControlKind::Unspecified => return None,
        proto::ControlKind::Ready => "ready",
        proto::ControlKind::Halt => "halt",
        proto::ControlKind::Pause => "pause",
        proto::ControlKind::Resume => "resume",
        proto::ControlKind::Abort => "abort",
        proto::ControlKind::AbortCall => "abort_call",
        proto::ControlKind::Approval => "approval",
    };
    let control = Control {
        status: approvals::status_name(update.approval_status()),
        session: non_empty(update.session_id),
        reason: non_empty(update.reason),
        note: non_empty(update.note),
        approval: non_empty(update.approval_id),
        call: update.aborted_call.map(|call| call.request_id),
    };
    Event::default().event(name).json_data(control).ok()
}

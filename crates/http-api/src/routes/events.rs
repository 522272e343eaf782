//! Streams sessions' control events as server-sent events. These events tell an agent that it
//! must stop or may continue, for example because the kill switch was engaged (`halt`) or an
//! approver decided about one of its calls (`approval`).

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::{Stream, StreamExt as _};
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as proto;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::extract::json::Body;
use crate::json_types::{Count, non_empty};
use crate::problem_details::{Problem, ProblemDetails};
use crate::routes::approvals;
use crate::rpc_client::CallerClient;

/// The interval between keep-alive comments, which prevent proxies from closing an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A poll that has this many events omits further aborts of single calls, so that they cannot make the
/// response too large to deliver a halt.
const POLLED_EVENTS_MAX: usize = 4_096;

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
    /// For `ready`, the ID with which the stream can be updated.
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<String>,
}

/// The sessions whose events a client wants.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    /// The IDs of 1 to 10,000 sessions.
    #[schema(min_items = 1)]
    sessions: Vec<String>,
}

/// A change to the sessions of an event stream.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WatchUpdate {
    /// The number of this update, starting at 1. An update is ignored unless its number is the
    /// highest so far.
    sequence: Count,
    /// Up to 10,000 sessions to add.
    #[serde(default)]
    add: Vec<String>,
    /// Up to 10,000 sessions to remove before any are added.
    #[serde(default)]
    remove: Vec<String>,
}

/// The confirmation that a stream will either apply an update or end.
#[derive(Debug, Serialize, ToSchema)]
pub struct WatchUpdated {}

/// The events with which a stream would start, up to but excluding `ready`.
#[derive(Debug, Serialize, ToSchema)]
pub struct CurrentEvents {
    events: Vec<NamedEvent>,
}

/// The name and the data of a control event.
#[derive(Debug, Serialize, ToSchema)]
pub struct NamedEvent {
    event: &'static str,
    data: Control,
}

/// Poll the control events of several sessions
///
/// Returns an event for each stop that currently applies, without the operator's note. It counts as a
/// heartbeat. Use it if a proxy buffers event streams.
#[utoipa::path(
    post, path = "/v1/events/poll", request_body = Watch,
    responses((status = OK, body = CurrentEvents),
        (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn poll_events(
    client: CallerClient,
    Body(watch): Body<Watch>,
) -> Result<Json<CurrentEvents>, Problem> {
    let session_ids = watch.sessions;
    let mut updates = client
        .subscribe(proto::WatchControlRequest { session_ids })
        .await?;
    let mut events = Vec::new();
    while let Some(mut update) = updates
        .message()
        .await
        .map_err(|status| RpcError::from_status(&status))?
    {
        update.note.clear();
        match update.kind() {
            proto::ControlKind::Ready => return Ok(Json(CurrentEvents { events })),
            proto::ControlKind::Approval => {}
            proto::ControlKind::AbortCall if events.len() >= POLLED_EVENTS_MAX => {}
            _ => events.extend(named_event(update)),
        }
    }
    // An incomplete list would look as if some halts had been released.
    Err(RpcError::unavailable("the event stream ended early; retry the request").into())
}

/// Watch the control events of several sessions
///
/// Sends the same events as the stream of a single session. A session that does not exist or belongs
/// to another caller is reported as ended. The request fails if that is true of all of them.
#[utoipa::path(
    post, path = "/v1/events", request_body = Watch,
    responses((status = OK, body = Control, content_type = "text/event-stream"),
        (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn watch_sessions(
    client: CallerClient,
    Body(watch): Body<Watch>,
) -> Result<Sse<impl Stream<Item = Result<Event, !>>>, Problem> {
    open(client, watch.sessions).await
}

/// Change the sessions of an event stream
///
/// Any node accepts this request. The stream reports the current state of each added session, with
/// `resume` if nothing stops it. If the request fails, open a new stream.
#[utoipa::path(
    post, path = "/v1/events/{stream}", params(("stream" = String, Path)), request_body = WatchUpdate,
    responses((status = OK, body = WatchUpdated),
        (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn update_watch(
    Path(stream_id): Path<String>,
    client: CallerClient,
    Body(update): Body<WatchUpdate>,
) -> Result<Json<WatchUpdated>, Problem> {
    let request = proto::UpdateWatchRequest {
        stream_id,
        sequence: update.sequence.0,
        add: update.add,
        remove: update.remove,
    };
    client.call(request).await?;
    Ok(Json(WatchUpdated {}))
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
) -> Result<Sse<impl Stream<Item = Result<Event, !>>>, Problem> {
    open(client, vec![session]).await
}

async fn open(
    client: CallerClient,
    session_ids: Vec<String>,
) -> Result<Sse<impl Stream<Item = Result<Event, !>>>, Problem> {
    let watch = proto::WatchControlRequest { session_ids };
    let updates = client.subscribe(watch).await?;
    // An error ends the stream. The client reconnects and receives the current state again.
    let events = updates.take_while(|update| std::future::ready(update.is_ok()));
    let events = events.filter_map(|update| std::future::ready(update.ok().and_then(event).map(Ok)));
    Ok(Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL)))
}

fn event(update: proto::WatchControlResponse) -> Option<Event> {
    let NamedEvent { event, data } = named_event(update)?;
    Event::default().event(event).json_data(data).ok()
}

fn named_event(update: proto::WatchControlResponse) -> Option<NamedEvent> {
    let event = match update.kind() {
        proto::ControlKind::Unspecified => return None,
        proto::ControlKind::Ready => "ready",
        proto::ControlKind::Halt => "halt",
        proto::ControlKind::Pause => "pause",
        proto::ControlKind::Resume => "resume",
        proto::ControlKind::Abort => "abort",
        proto::ControlKind::AbortCall => "abort_call",
        proto::ControlKind::Approval => "approval",
    };
    let data = Control {
        status: approvals::status_name(update.approval_status()),
        session: non_empty(update.session_id),
        reason: non_empty(update.reason),
        note: non_empty(update.note),
        approval: non_empty(update.approval_id),
        call: update.aborted_call.map(|call| call.request_id),
        stream: non_empty(update.stream_id),
    };
    Some(NamedEvent { event, data })
}

//! What stops a session, as server-sent events.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::{Stream, StreamExt as _};
use serde::Serialize;
use utoipa::ToSchema;
use wire::proto::shackle::v1 as proto;

use crate::extract::RequestMeta;
use crate::json_types::some;
use crate::problem::{Problem, Written};
use crate::routes::approvals;
use crate::rpc_client::RpcClient;

/// A comment so often: proxies close what is silent.
const COMMENT: Duration = Duration::from_secs(15);

/// The data of an event.
#[derive(Debug, Serialize, ToSchema)]
pub struct Control {
    session: Option<String>,
    reason: Option<String>,
    /// What the operator wrote.
    note: Option<String>,
    approval: Option<String>,
    status: Option<&'static str>,
}

/// What still stands, then `ready`; after that `halt`, `pause`, `resume`, `abort` and `approval` as they happen.
#[utoipa::path(
    get, path = "/v1/sessions/{session}/events", params(("session" = String, Path)),
    responses((status = OK, body = Control, content_type = "text/event-stream"),
        (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn follow(
    State(cluster): State<RpcClient>,
    Path(session): Path<String>,
    asked: RequestMeta,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Problem> {
    let watch = proto::WatchControlRequest {
        session_ids: vec![session],
    };
    let told = cluster.follow(&asked, watch).await?;
    // Whoever loses the stream opens it again, and misses nothing that stands.
    let events = told.take_while(|told| std::future::ready(told.is_ok()));
    let events = events.filter_map(|told| std::future::ready(told.ok().and_then(event).map(Ok)));
    Ok(Sse::new(events).keep_alive(KeepAlive::new().interval(COMMENT)))
}

fn event(told: proto::WatchControlResponse) -> Option<Event> {
    let name = match told.kind() {
        proto::ControlKind::Unspecified => return None,
        proto::ControlKind::Ready => "ready",
        proto::ControlKind::Halt => "halt",
        proto::ControlKind::Pause => "pause",
        proto::ControlKind::Resume => "resume",
        proto::ControlKind::Abort => "abort",
        proto::ControlKind::Approval => "approval",
    };
    let control = Control {
        status: approvals::word(told.approval_status()),
        session: some(told.session_id),
        reason: some(told.reason),
        note: some(told.note),
        approval: some(told.approval_id),
    };
    Event::default().event(name).json_data(control).ok()
}

//! `Sessions`: agents' sessions, as operators see and steer them.

use std::sync::Arc;

use machine::Refusal;
use machine::command::SessionAction;
use machine::query;
use wire::admin::{self, SessionOrder};
use wire::agent::session::DetailLevel;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{RpcError, agent};

use crate::auth::admission::RequestContext;
use crate::auth::rbac;
use crate::state::ServerState;

pub async fn list(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::SessionsListRequest,
) -> Result<proto::SessionsListResponse, RpcError> {
    let wanted = admin::sessions_wanted(&message)?;
    if let Some(of) = &wanted.of {
        door.admission.permit(ask, rbac::of_scope(of))?;
    }
    let by = ask.principal();
    let ((listed, latched), log_index) = door
        .read_at(ask, |view, index| {
            let latched = match wanted.page.after {
                None => query::latched(view, &by)?,
                Some(_) => Vec::new(),
            };
            Ok((query::sessions(view, &by, &wanted, index)?, latched))
        })
        .await?;
    Ok(proto::SessionsListResponse {
        sessions: listed
            .items
            .iter()
            .map(|session| wire::agent::session::state(session, DetailLevel::Listed))
            .collect(),
        next_page_token: listed.next.map(|place| place.to_string()).unwrap_or_default(),
        latched: latched.iter().map(ToString::to_string).collect(),
        log_index,
    })
}

pub async fn get(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::SessionsGetRequest,
) -> Result<proto::SessionsGetResponse, RpcError> {
    let id = agent::session_id(&message.session_id)?;
    let (found, log_index) = door
        .read_at(ask, |view, index| query::session_view(view, &id, index))
        .await?;
    let found = found.ok_or(Refusal::SessionNotFound)?;
    if !ask.principal().reaches(&found.session.organization) {
        let what = format!("session/{id}");
        return Err(door
            .admission
            .deny_as_not_found(ask, &what, Refusal::SessionNotFound));
    }
    Ok(proto::SessionsGetResponse {
        session: Some(wire::agent::session::state(&found, DetailLevel::Whole)),
        log_index,
    })
}

pub async fn clear_labels(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::SessionsClearLabelsRequest,
) -> Result<proto::SessionsClearLabelsResponse, RpcError> {
    let clear = admin::clear_labels(&message, ask.principal())?;
    let log_index = door.propose(ask, clear).await?.log_index;
    door.wait_applied(ask, log_index).await;
    Ok(proto::SessionsClearLabelsResponse { log_index })
}

/// The four orders about one session: their messages are alike.
macro_rules! orders {
    ($($function:ident($request:ident) -> $response:ident: $act:ident;)*) => {
        $(pub async fn $function(
            door: &Arc<ServerState>,
            ask: &RequestContext,
            message: proto::$request,
        ) -> Result<proto::$response, RpcError> {
            let order = SessionOrder {
                act: SessionAction::$act,
                request_id: &message.request_id,
                session_id: &message.session_id,
                justification: &message.justification,
            };
            let (status, log_index) = act(door, ask, order).await?;
            Ok(proto::$response { log_index, status })
        })*
    };
}

/// Closes a session's circuit, or lifts what sessions have latched above them.
pub async fn reset_circuit(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::SessionsResetCircuitRequest,
) -> Result<proto::SessionsResetCircuitResponse, RpcError> {
    if message.scope.is_empty() {
        return reset_session(door, ask, message).await;
    }
    let reset = admin::reset_latch(&message, ask.principal())?;
    let place = door.propose(ask, reset).await?;
    door.wait_applied(ask, place.log_index).await;
    Ok(proto::SessionsResetCircuitResponse {
        log_index: place.log_index,
        ..Default::default()
    })
}

orders! {
    reset_session(SessionsResetCircuitRequest) -> SessionsResetCircuitResponse: ResetCircuit;
    pause(SessionsPauseRequest) -> SessionsPauseResponse: Pause;
    resume(SessionsResumeRequest) -> SessionsResumeResponse: Resume;
    terminate(SessionsTerminateRequest) -> SessionsTerminateResponse: Terminate;
}

/// Has an order about a session carried out; gives its status then, and the log index.
async fn act(
    door: &ServerState,
    ask: &RequestContext,
    order: SessionOrder<'_>,
) -> Result<(i32, u64), RpcError> {
    let act = admin::session_act(order, ask.principal())?;
    let (status, place) = door.propose(ask, act).await?;
    door.wait_applied(ask, place.log_index).await;
    Ok((wire::enum_map::session_status(status).into(), place.log_index))
}

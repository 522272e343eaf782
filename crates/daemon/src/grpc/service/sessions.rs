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
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::SessionsListRequest,
) -> Result<proto::SessionsListResponse, RpcError> {
    let wanted = admin::sessions_wanted(&message)?;
    if let Some(of) = &wanted.of {
        state.admission.check_role(ctx, rbac::scope_target(of))?;
    }
    let by = ctx.principal();
    let ((listed, latched), log_index) = state
        .read_at(ctx, |view, index| {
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
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::SessionsGetRequest,
) -> Result<proto::SessionsGetResponse, RpcError> {
    let id = agent::session_id(&message.session_id)?;
    let (found, log_index) = state
        .read_at(ctx, |view, index| query::session_view(view, &id, index))
        .await?;
    let found = found.ok_or(Refusal::SessionNotFound)?;
    if !ctx.principal().reaches(&found.session.organization) {
        let what = format!("session/{id}");
        return Err(state
            .admission
            .deny_as_not_found(ctx, &what, Refusal::SessionNotFound));
    }
    Ok(proto::SessionsGetResponse {
        session: Some(wire::agent::session::state(&found, DetailLevel::Whole)),
        log_index,
    })
}

pub async fn clear_labels(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::SessionsClearLabelsRequest,
) -> Result<proto::SessionsClearLabelsResponse, RpcError> {
    let clear = admin::clear_labels(&message, ctx.principal())?;
    let log_index = state.propose(ctx, clear).await?.log_index;
    state.wait_applied(ctx, log_index).await;
    Ok(proto::SessionsClearLabelsResponse { log_index })
}

/// The four orders about one session: their messages are alike.
macro_rules! orders {
    ($($function:ident($request:ident) -> $response:ident: $act:ident;)*) => {
        $(pub async fn $function(
            state: &Arc<ServerState>,
            ctx: &RequestContext,
            message: proto::$request,
        ) -> Result<proto::$response, RpcError> {
            let order = SessionOrder {
                act: SessionAction::$act,
                request_id: &message.request_id,
                session_id: &message.session_id,
                justification: &message.justification,
            };
            let (status, log_index) = act(state, ctx, order).await?;
            Ok(proto::$response { log_index, status })
        })*
    };
}

/// Closes a session's circuit, or lifts what sessions have latched above them.
pub async fn reset_circuit(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::SessionsResetCircuitRequest,
) -> Result<proto::SessionsResetCircuitResponse, RpcError> {
    if message.scope.is_empty() {
        return reset_session(state, ctx, message).await;
    }
    let reset = admin::reset_latch(&message, ctx.principal())?;
    let place = state.propose(ctx, reset).await?;
    state.wait_applied(ctx, place.log_index).await;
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
    state: &ServerState,
    ctx: &RequestContext,
    order: SessionOrder<'_>,
) -> Result<(i32, u64), RpcError> {
    let act = admin::session_act(order, ctx.principal())?;
    let (status, place) = state.propose(ctx, act).await?;
    state.wait_applied(ctx, place.log_index).await;
    Ok((wire::enum_map::session_status(status).into(), place.log_index))
}

//! The `Detectors` service.

use std::sync::Arc;

use haltgate_conversions::admin::detector;
use haltgate_conversions::scope::parse_scope;
use haltgate_conversions::session_not_found;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_state_machine::command::CheckIn;
use haltgate_state_machine::row::{CheckInRequirement, Read as _};
use haltgate_state_machine::{Scope, query};

use super::halts::confirm_engaged;
use crate::auth::admission::RequestContext;
use crate::auth::rbac::scope_target;
use crate::state::ServerState;

pub async fn report(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::DetectorsReportRequest,
) -> Result<proto::DetectorsReportResponse, RpcError> {
    let report = detector::report(&message, ctx.principal())?;
    let scope = report.scope.clone();
    let (position, halt) = state.propose(ctx, report).await?;
    let engaged = match halt {
        Some(halt) => Some(confirm_engaged(state, ctx, scope, halt).await?),
        None => None,
    };
    Ok(proto::DetectorsReportResponse {
        log_index: position.log_index,
        engaged,
    })
}

pub async fn check_in(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::DetectorsCheckInRequest,
) -> Result<proto::DetectorsCheckInResponse, RpcError> {
    let by = ctx.principal();
    let requirement = match by.detector_id() {
        Some(id) => {
            state
                .cluster
                .read(ctx, |view| view.get::<CheckInRequirement>(&id))
                .await?
        }
        None => None,
    };
    if requirement.is_some() {
        state.propose(ctx, CheckIn { by }).await?;
    }
    Ok(proto::DetectorsCheckInResponse {
        period_seconds: requirement.map_or(0, |requirement| requirement.period_seconds),
    })
}

pub async fn require(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::DetectorsRequireRequest,
) -> Result<proto::DetectorsRequireResponse, RpcError> {
    let command = detector::require(&message, ctx.principal())?;
    let log_index = state.propose(ctx, command).await?.log_index;
    Ok(proto::DetectorsRequireResponse { log_index })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::DetectorsListRequest,
) -> Result<proto::DetectorsListResponse, RpcError> {
    let (page, by) = (detector::page(&message)?, ctx.principal());
    let listed = state
        .cluster
        .read(ctx, |view| query::check_in_requirements(view, &by, page))
        .await?;
    Ok(proto::DetectorsListResponse {
        requirements: listed.map_items(detector::requirement),
        next_page_token: super::organization_page_token(listed.next),
    })
}

pub async fn get_integrity(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::DetectorsGetIntegrityRequest,
) -> Result<proto::DetectorsGetIntegrityResponse, RpcError> {
    let scope: Scope = parse_scope(&message.scope)?;
    state.admission.check_role(ctx, scope_target(&scope))?;
    if let Scope::Session(id) = &scope {
        let session = state.cluster.read(ctx, |view| view.session(id)).await?;
        if !session.is_some_and(|session| ctx.principal().may_access(&session.organization)) {
            return Err(session_not_found());
        }
    }
    let mode = state
        .cluster
        .read(ctx, |view| query::detector_mode(view, &scope))
        .await?;
    Ok(proto::DetectorsGetIntegrityResponse {
        integrity: detector::integrity(mode).into(),
    })
}

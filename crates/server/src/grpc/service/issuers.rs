//! The `Issuers` service.

use std::sync::Arc;

use haltgate_conversions::admin::issuer;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_state_machine::query;

use crate::auth::admission::RequestContext;
use crate::state::ServerState;

pub async fn set(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::IssuersSetRequest,
) -> Result<proto::IssuersSetResponse, RpcError> {
    let command = issuer::set(&message, ctx.principal())?;
    let (position, awaiting_second_admin) = state.propose(ctx, command).await?;
    state.cluster.wait_applied(ctx, position.log_index).await;
    Ok(proto::IssuersSetResponse {
        log_index: position.log_index,
        // Identical settings produce no audit entry.
        changed: position.sequence != 0 && !awaiting_second_admin,
        awaiting_second_admin,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _message: proto::IssuersListRequest,
) -> Result<proto::IssuersListResponse, RpcError> {
    state
        .cluster
        .read(ctx, |view| {
            let issuers = query::issuers(view)?;
            query::issuer_proposals(view).map(|proposals| issuer::list(issuers, proposals))
        })
        .await
}

pub async fn delete(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::IssuersDeleteRequest,
) -> Result<proto::IssuersDeleteResponse, RpcError> {
    let command = issuer::delete(&message, ctx.principal())?;
    let (position, _) = state.propose(ctx, command).await?;
    let log_index = position.log_index;
    state.cluster.wait_applied(ctx, log_index).await;
    Ok(proto::IssuersDeleteResponse { log_index })
}

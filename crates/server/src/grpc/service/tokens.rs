//! The `Tokens` service, which manages the service tokens of the HTTP admin API.

use std::sync::Arc;

use haltgate_conversions::admin::service_token;
use haltgate_decision::identity::Identity;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::{Code, RpcError, ValidationError};
use haltgate_state_machine::query;

use crate::auth::admission::RequestContext;
use crate::identity::bearer_credential::ServiceToken;
use crate::state::ServerState;

/// Issues a service token. This response is the only place where its secret appears.
pub async fn issue(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::TokensIssueRequest,
) -> Result<proto::TokensIssueResponse, RpcError> {
    let token = ServiceToken::generate();
    let command = service_token::issue(&message, ctx.principal(), (token.id().clone(), token.digest()))?;
    let identity = command.identity();
    // This rejects the organization that is reserved for drills.
    Identity::for_token(&identity)
        .map_err(|error| ValidationError::new("organization_id", error.to_string()))?;
    let issued = state.propose(ctx, command).await?;
    // A retry returns the token of the first attempt, whose secret is no longer known.
    if issued.id != *token.id() {
        let reason = format!(
            "this request already created the service token {}, whose secret cannot be displayed again; revoke it and issue a new one",
            issued.id
        );
        return Err(RpcError::new(Code::FailedPrecondition, reason));
    }
    Ok(proto::TokensIssueResponse {
        token_id: issued.id.as_str().to_owned(),
        token: token.expose(),
        identity,
        expires_at_ns: haltgate_protocol::agent::nanoseconds(issued.expires_at),
        log_index: issued.position.log_index,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::TokensListRequest,
) -> Result<proto::TokensListResponse, RpcError> {
    let (page, principal) = (service_token::page(&message)?, ctx.principal());
    let (listed, log_index) = state
        .cluster
        .read_at(ctx, |view, _| query::tokens(view, &principal, page))
        .await?;
    Ok(proto::TokensListResponse {
        tokens: listed.map_items(service_token::to_proto),
        next_page_token: super::organization_page_token(listed.next),
        log_index,
    })
}

pub async fn revoke(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::TokensRevokeRequest,
) -> Result<proto::TokensRevokeResponse, RpcError> {
    let command = service_token::revoke(&message, ctx.principal())?;
    let log_index = state.propose(ctx, command).await?.log_index;
    state.cluster.wait_applied(ctx, log_index).await;
    Ok(proto::TokensRevokeResponse { log_index })
}

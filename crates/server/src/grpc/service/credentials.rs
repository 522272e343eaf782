//! The `Credentials` service, which manages API keys and console sessions.
//!
//! The cluster stores only a digest of each secret. A console session is a user's login to the web
//! console, and it starts with a single-use sign-in link.

use std::sync::Arc;

use haltgate_conversions::admin;
use haltgate_conversions::pagination::organization_page;
use haltgate_decision::identity::Identity;
use haltgate_decision::{CredentialId, Timestamp};
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::{Code, RpcError, ValidationError};
use haltgate_state_machine::command::{EndConsole, OpenConsole, Principal};
use haltgate_state_machine::query;

use crate::auth::admission::RequestContext;
use crate::identity::bearer_credential::{ApiKey, ConsoleToken};
use crate::identity::caller::PresentedCredential;
use crate::state::ServerState;

/// Issues an API key. This response is the only place where its secret appears.
pub async fn issue(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsIssueRequest,
) -> Result<proto::CredentialsIssueResponse, RpcError> {
    let holder = Identity::for_api_key(&message.identity, &message.agents)
        .map_err(|error| ValidationError::new("identity", error.to_string()))?;
    let key = ApiKey::generate();
    let stored = (key.id.clone(), key.digest());
    let command = admin::issue_credential(&message, ctx.principal(), Principal::from(&holder), stored)?;
    let issued = state.propose(ctx, command).await?;
    Ok(proto::CredentialsIssueResponse {
        key_id: key.id.as_str().to_owned(),
        key: reveal(&key, &issued.id)?,
        expires_at_ns: haltgate_protocol::agent::nanoseconds(issued.expires_at),
        log_index: issued.position.log_index,
    })
}

/// Returns the text of a new key. A retry has `issued` the key of the first attempt instead, whose
/// secret is no longer known.
pub(super) fn reveal(key: &ApiKey, issued: &CredentialId) -> Result<String, RpcError> {
    if *issued == key.id {
        return Ok(key.expose());
    }
    let reason = format!(
        "this request already created the API key {issued}, whose secret cannot be displayed again; revoke it and issue a new one"
    );
    Err(RpcError::new(Code::FailedPrecondition, reason))
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsListRequest,
) -> Result<proto::CredentialsListResponse, RpcError> {
    let page = organization_page(message.page_size, &message.page_token, CredentialId::parse)?;
    let principal = ctx.principal();
    let (listed, log_index) = state
        .cluster
        .read_at(ctx, |view, _| query::credentials(view, &principal, page))
        .await?;
    Ok(proto::CredentialsListResponse {
        credentials: listed.map_items(admin::credential),
        next_page_token: super::organization_page_token(listed.next),
        log_index,
    })
}

pub async fn revoke(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsRevokeRequest,
) -> Result<proto::CredentialsRevokeResponse, RpcError> {
    let command = admin::revoke_credential(&message, ctx.principal())?;
    let log_index = state.propose(ctx, command).await?.log_index;
    Ok(proto::CredentialsRevokeResponse { log_index })
}

/// Creates a sign-in link for the caller, or exchanges the caller's link for a session.
pub async fn open_console(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::CredentialsOpenConsoleRequest,
) -> Result<proto::CredentialsOpenConsoleResponse, RpcError> {
    let url = state.config.console_url().ok_or_else(|| {
        let reason =
            "this node does not serve the console; set listen.https and console.enabled, or use another node";
        RpcError::new(Code::FailedPrecondition, reason)
    })?;
    // The console session must not outlive the certificate that opened it.
    let until = match &ctx.caller.credential {
        PresentedCredential::Certificate { not_after, .. } => u64::try_from(*not_after).ok(),
        PresentedCredential::Absent
        | PresentedCredential::Jwt(_)
        | PresentedCredential::ApiKey(..)
        | PresentedCredential::Token(..)
        | PresentedCredential::Login(_)
        | PresentedCredential::Delegation(..)
        | PresentedCredential::Console(..) => None,
    };
    let token = ConsoleToken::generate();
    let command = OpenConsole {
        by: ctx.principal(),
        id: token.id().clone(),
        secret: token.digest(),
        revocation_keys: ctx.caller.revocation_keys.clone(),
        until: until.map(|seconds| Timestamp::from_nanos(seconds.saturating_mul(1_000_000_000))),
    };
    let opened = state.propose(ctx, command).await?;
    // Wait so that the link works on this node immediately.
    state.cluster.wait_applied(ctx, opened.position.log_index).await;
    Ok(proto::CredentialsOpenConsoleResponse {
        url: format!("{url}{}?link={}", haltgate_console::SIGN_IN_PATH, token.secret()),
        secret: token.secret().to_owned(),
        expires_at_ns: haltgate_protocol::agent::nanoseconds(opened.expires_at),
        log_index: opened.position.log_index,
    })
}

/// Signs the caller out by ending the console session that authenticated this request.
pub async fn leave_console(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::CredentialsLeaveConsoleRequest,
) -> Result<proto::CredentialsLeaveConsoleResponse, RpcError> {
    let command = EndConsole {
        by: ctx.principal(),
        user: Principal::from(&ctx.identity),
        only: ctx.principal().credential,
        reason: "signed out".to_owned(),
    };
    let position = state.propose(ctx, command).await?;
    state.cluster.wait_applied(ctx, position.log_index).await;
    Ok(proto::CredentialsLeaveConsoleResponse {
        log_index: position.log_index,
        // The sequence number is 0 if no audit entry was written, because no session ended.
        ended: position.sequence > 0,
    })
}

/// Ends the console sessions of the user that the message names.
pub async fn end_console(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsEndConsoleRequest,
) -> Result<proto::CredentialsEndConsoleResponse, RpcError> {
    let user = Identity::parse_user(&message.identity)
        .map_err(|error| ValidationError::new("identity", error.to_string()))?;
    let command = admin::end_console(&message, ctx.principal(), Principal::from(&user))?;
    let position = state.propose(ctx, command).await?;
    Ok(proto::CredentialsEndConsoleResponse {
        log_index: position.log_index,
        // As above, an audit entry is written only if a session ended.
        ended: position.sequence > 0,
    })
}

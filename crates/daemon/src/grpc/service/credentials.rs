//! `Credentials`: keys of callers that show no certificate, and people's way into the console.

use std::sync::Arc;

use audit::signed_command::{CommandKind, TrustStore, browser_key};
use decision::Timestamp;
use machine::command::{EndConsole, OpenConsole};
use machine::query;
use machine::row::{Credential, Read as _};
use wire::admin;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError, ValidationError};

use crate::auth::admission::RequestContext;
use crate::identity::Identity;
use crate::identity::api_key::{ApiKey, ConsoleToken};
use crate::identity::caller::PresentedCredential;
use crate::state::ServerState;

pub async fn issue(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsIssueRequest,
) -> Result<proto::CredentialsIssueResponse, RpcError> {
    let holder = Identity::for_api_key(&message.identity, &message.agents)
        .map_err(|error| ValidationError::new("identity", error.to_string()))?;
    let key = ApiKey::generate();
    let named = (key.id.clone(), key.digest());
    let order = admin::issue_credential(&message, ctx.principal(), holder.principal(), named)?;
    let issued = state.propose(ctx, order).await?;
    if issued.id != key.id {
        let reason = format!(
            "this request made the key {} before, and its secret was shown then: revoke it, and issue another",
            issued.id
        );
        return Err(RpcError::new(Code::FailedPrecondition, reason));
    }
    Ok(proto::CredentialsIssueResponse {
        key_id: key.id.as_str().to_owned(),
        key: key.expose(),
        expires_at_ns: wire::agent::nanoseconds(issued.expires_at),
        log_index: issued.place.log_index,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsListRequest,
) -> Result<proto::CredentialsListResponse, RpcError> {
    let page = admin::credentials_page(&message)?;
    let by = ctx.principal();
    let (listed, log_index) = state
        .read_at(ctx, |view, _| query::credentials(view, &by, page))
        .await?;
    Ok(proto::CredentialsListResponse {
        credentials: listed
            .items
            .iter()
            .map(|(id, credential)| admin::credential(id, credential))
            .collect(),
        next_page_token: listed.next.map_or(String::new(), |(of, id)| format!("{of}/{id}")),
        log_index,
    })
}

pub async fn revoke(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsRevokeRequest,
) -> Result<proto::CredentialsRevokeResponse, RpcError> {
    let order = admin::revoke_credential(&message, ctx.principal())?;
    let place = state.propose(ctx, order).await?;
    Ok(proto::CredentialsRevokeResponse {
        log_index: place.log_index,
    })
}

pub async fn open_console(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsOpenConsoleRequest,
) -> Result<proto::CredentialsOpenConsoleResponse, RpcError> {
    let url = state.config.console_url().ok_or_else(|| {
        let reason = "this node serves no console: set listen.https and console.enabled, or ask another node";
        RpcError::new(Code::FailedPrecondition, reason)
    })?;
    let until = match &ctx.caller.credential {
        PresentedCredential::Certificate { not_after, .. } => u64::try_from(*not_after).ok(),
        PresentedCredential::Absent
        | PresentedCredential::Oidc
        | PresentedCredential::ApiKey(_)
        | PresentedCredential::Console(..) => None,
    };
    let pass = match message.secret.as_str() {
        "" => ConsoleToken::generate(),
        drawn => ConsoleToken::parse(drawn)
            .ok_or_else(|| ValidationError::new("secret", "must be 43 letters and digits"))?,
    };
    let order = OpenConsole {
        by: ctx.principal(),
        id: pass.id().clone(),
        secret: pass.digest(),
        key: Some(browser_key(pass.secret()).public().into()),
        marks: ctx.caller.revocation_keys.clone(),
        until: until.map(|seconds| Timestamp::from_nanos(seconds.saturating_mul(1_000_000_000))),
    };
    let opened = state.propose(ctx, order).await?;
    // The next request finds it here.
    state.wait_applied(ctx, opened.place.log_index).await;
    let signing_unavailable = state.read_local(|view| {
        let proof = view
            .get::<Credential>(pass.id())?
            .and_then(|opened| opened.console?.proof);
        let has_to = |known: TrustStore| known.demand(CommandKind::Release, &ctx.identity.to_string());
        Ok(proof.is_none() && view.get(&())?.is_some_and(has_to))
    })?;
    Ok(proto::CredentialsOpenConsoleResponse {
        signing_unavailable,
        url: format!("{url}{}?link={}", console::ENTER, pass.secret()),
        secret: pass.secret().to_owned(),
        expires_at_ns: wire::agent::nanoseconds(opened.expires_at),
        log_index: opened.place.log_index,
    })
}

pub async fn leave_console(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::CredentialsLeaveConsoleRequest,
) -> Result<proto::CredentialsLeaveConsoleResponse, RpcError> {
    let order = EndConsole {
        by: ctx.principal(),
        person: ctx.identity.principal(),
        only: ctx.principal().credential,
        reason: "signed out".to_owned(),
    };
    let place = state.propose(ctx, order).await?;
    state.wait_applied(ctx, place.log_index).await;
    Ok(proto::CredentialsLeaveConsoleResponse {
        log_index: place.log_index,
        ended: place.sequence > 0,
    })
}

pub async fn end_console(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsEndConsoleRequest,
) -> Result<proto::CredentialsEndConsoleResponse, RpcError> {
    let person = Identity::parse_user(&message.identity)
        .map_err(|error| ValidationError::new("identity", error.to_string()))?;
    let order = admin::end_console(&message, ctx.principal(), person.principal())?;
    let place = state.propose(ctx, order).await?;
    Ok(proto::CredentialsEndConsoleResponse {
        log_index: place.log_index,
        ended: place.sequence > 0,
    })
}

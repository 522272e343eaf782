//! The `Credentials` service, which manages API keys and logins. The cluster stores only a digest
//! of each secret.

use std::sync::Arc;

use haltgate_conversions::admin;
use haltgate_decision::Timestamp;
use haltgate_decision::identity::SERVICE_SEPARATOR;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::{Code, RpcError};
use haltgate_state_machine::command::OpenConsole;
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
    let key = ApiKey::generate();
    let command = admin::issue_credential(&message, ctx.principal(), (key.id.clone(), key.digest()))?;
    let issued = state.propose(ctx, command).await?;
    // A retry returns the key of the first attempt, whose secret is no longer known.
    if issued.id != key.id {
        let reason = format!(
            "this request already created the API key {}, whose secret cannot be displayed again; revoke it and issue a new one",
            issued.id
        );
        return Err(RpcError::new(Code::FailedPrecondition, reason));
    }
    Ok(proto::CredentialsIssueResponse {
        key_id: key.id.as_str().to_owned(),
        key: key.expose(),
        expires_at_ns: haltgate_protocol::agent::nanoseconds(issued.expires_at),
        log_index: issued.position.log_index,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsListRequest,
) -> Result<proto::CredentialsListResponse, RpcError> {
    let (page, principal) = (admin::credential_page(&message)?, ctx.principal());
    let (mut listed, log_index) = state
        .cluster
        .read_at(ctx, |view, _| query::credentials(view, &principal, page))
        .await?;
    if !message.issued_by.is_empty() {
        let issuer = admin::normalize_revocation_key(&message.issued_by);
        listed.items.retain(|(_, key)| {
            // A service key was requested as `ROLE/NAME`, but revoking that name does not stop it.
            let name = key
                .holder
                .name
                .rsplit_once('/')
                .zip(key.holder.name.rsplit_once(SERVICE_SEPARATOR));
            let has_name =
                name.is_some_and(|((role, _), (_, service))| format!("{role}/{service}") == issuer);
            (has_name || key.creator_keys.contains(&issuer))
                && key.holder.revocation_keys().all(|own| own != issuer)
        });
    }
    Ok(proto::CredentialsListResponse {
        credentials: listed.map_items(admin::credential),
        next_page_token: listed.next.map_or(String::new(), |(organization, group, id)| {
            format!("{organization}/{group}/{id}")
        }),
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
    state.cluster.wait_applied(ctx, log_index).await;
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
        PresentedCredential::Console(_) => None,
        _ => {
            let reason = format!("only a certificate can create a console link; sign in at {url}/console");
            return Err(state.admission.deny(ctx, "role", reason));
        }
    };
    let token = ConsoleToken::generate();
    let command = OpenConsole {
        by: ctx.principal(),
        id: token.id().clone(),
        secret: token.digest(),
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

pub async fn sign_out(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::CredentialsSignOutRequest,
) -> Result<proto::CredentialsSignOutResponse, RpcError> {
    let position = state
        .propose(ctx, admin::sign_out(message, ctx.principal())?)
        .await?;
    state.cluster.wait_applied(ctx, position.log_index).await;
    Ok(proto::CredentialsSignOutResponse {
        log_index: position.log_index,
        // The sequence number is 0 if no audit entry was written, because no login ended.
        ended: position.sequence > 0,
    })
}

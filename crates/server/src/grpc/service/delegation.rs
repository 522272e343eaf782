//! `Delegate`, which opens a child session, and the registration of the worker that uses it.

use std::sync::Arc;

use haltgate_conversions::session_not_found;
use haltgate_decision::{DurationNs, SessionId, Timestamp};
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::{RpcError, ValidationError};
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query;
use haltgate_state_machine::reply::{CommitPosition, Registered};
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::row::delegation::credential_id;
use haltgate_store::StateView;

use crate::auth::admission::RequestContext;
use crate::identity::bearer_credential::ApiKey;
use crate::identity::caller::PresentedCredential;
use crate::state::ServerState;
use crate::state::cluster_access::log_index;

/// The longest lifetime of a credential that a JWT delegates. It can outlive the JWT, which is
/// replaced every few minutes, but a stolen JWT must not give lasting access.
const JWT_DELEGATION_MAX: DurationNs = DurationNs::from_secs(24 * 3_600);

pub async fn delegate(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::DelegateRequest,
) -> Result<proto::DelegateResponse, RpcError> {
    state.emergency.check()?;
    state.admission.check_may_start(&ctx.caller)?;
    let by = ctx.principal_with_certificate_keys();
    let mut command = haltgate_conversions::agent::delegation::delegate(&message, by)?;
    if let PresentedCredential::Certificate { not_after, .. } = &ctx.caller.credential {
        let since_epoch = DurationNs::from_secs(u64::try_from(*not_after).unwrap_or(0));
        command.expires_at_most = Some(Timestamp::ZERO.plus(since_epoch));
    }
    if let PresentedCredential::Jwt(_) = &ctx.caller.credential {
        command.expires_at_most = Some(state.cluster.now().plus(JWT_DELEGATION_MAX));
    }
    state.check_session_owner(ctx, &command.parent).await?;
    let child = state.propose(ctx, command).await?.session;
    let key = credential_id(&child).and_then(|id| ApiKey::with_secret(id, &message.secret));
    Ok(proto::DelegateResponse {
        session_id: child.to_string(),
        credential: key.map_or(String::new(), |key| key.expose()),
    })
}

/// Answers a registration that presents the credential of the delegated session `id`. The result
/// is that session whatever the session key is, so an unmodified agent can serve as a worker.
pub(super) async fn register_worker(
    state: &ServerState,
    ctx: &RequestContext,
    id: &SessionId,
    message: &proto::RegisterRequest,
) -> Result<proto::RegisterResponse, RpcError> {
    let read =
        |view: &StateView<'_>| Ok(query::session_view(view, id, log_index(view))?.zip(view.cluster()?));
    let (found, cluster) = state
        .cluster
        .read(ctx, read)
        .await?
        .ok_or_else(session_not_found)?;
    let session = &found.session;
    // This principal only supplies the defaults for omitted fields.
    let agent = Principal {
        proxy: ctx.caller.proxy.clone(),
        attribution: session.attribution.clone(),
        ..Principal::agent(&session.organization, &session.agent)
    };
    let (mut register, protocol) = haltgate_conversions::agent::register(message, agent)?;
    if !register.is_permitted()
        || register.resume.as_ref().is_some_and(|resumed| resumed != id)
        || register.guard.is_some() && register.guard != session.guard
    {
        let reason = format!(
            "this credential is valid only for session/{id}; omit the agent, team, user, guard and session ID"
        );
        return Err(state.admission.deny(ctx, "session", reason));
    }
    let inherited = &session.attribution().tags;
    if register
        .attribution()
        .tags
        .iter()
        .any(|(name, value)| inherited.get(name) != Some(value))
    {
        let reason = "cannot be changed with the credential of a delegated session; set them on each call";
        return Err(ValidationError::new("tags", reason).into());
    }
    if register.limits.is_some() {
        let reason = "cannot be set with the credential of a delegated session; set them on the root session";
        return Err(ValidationError::new("limits", reason).into());
    }
    let registered = if !message.lookup_only && haltgate_state_machine::joins_worker_run(&register, session) {
        register.by = ctx.principal();
        Box::pin(state.propose(ctx, register.clone())).await?
    } else {
        Registered {
            session: found.id,
            guard: found.guard,
            position: CommitPosition {
                log_index: found.log_index,
                sequence: 0,
                halt_epoch: cluster.halt_epoch,
                time: cluster.now,
            },
        }
    };
    Ok(haltgate_conversions::agent::register_response(
        &register,
        &registered,
        protocol,
        env!("CARGO_PKG_VERSION"),
    ))
}

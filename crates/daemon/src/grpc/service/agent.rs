//! `ShackleDaemon`: what agents call. PreExec takes the road of a call (`road`).

use std::sync::Arc;
use std::time::Duration;

use machine::Refusal;
use machine::command::Register;
use machine::query;
use machine::reply::Registered;
use machine::row::{HaltMode, Read as _};
use store::StateView;
use wire::RpcError;
use wire::agent::session::DetailLevel;
use wire::proto::shackle::v1 as proto;

use crate::auth::admission::RequestContext;
use crate::state::{ServerState, log_index};

pub use crate::grpc::service::agent_watch::{wait_approval, watch_control};
pub use crate::grpc::service::pre_exec_stream::pre_exec_stream;
pub use crate::grpc::service::tickets::{redeem, verify_authorization};
pub use crate::pipeline::pre_exec::pre_exec;

/// How long a heartbeat waits to see whether this node was only behind. It is answered without a quorum, too.
const CATCH_UP: Duration = Duration::from_millis(50);

pub async fn register(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::RegisterRequest,
) -> Result<proto::RegisterResponse, RpcError> {
    state.emergency.check()?;
    let (register, spoken) = wire::agent::register(&message, ctx.principal())?;
    if !register.by.speaks_for(&register.organization, &register.agent) {
        let named = format!("org/{}/agent/{}", register.organization, register.agent);
        return Err(state.admission.deny(
            ctx,
            "agent",
            format!("{} may not register {named}", ctx.identity),
        ));
    }
    let registered = match found_again(state, ctx, &register).await? {
        Some(registered) => registered,
        None => {
            let bucket = (ctx.caller.address, ctx.caller.quota_key.name());
            state.take(ctx, "registers", &state.registers, bucket)?;
            state.propose(ctx, register).await?
        }
    };
    Ok(wire::agent::register_response(
        &registered,
        spoken,
        env!("CARGO_PKG_VERSION"),
    ))
}

/// Whoever names a run again, with each call perhaps, costs the log nothing.
async fn found_again(
    state: &ServerState,
    ctx: &RequestContext,
    register: &Register,
) -> Result<Option<Registered>, RpcError> {
    if register.session_key.is_none() {
        return Ok(None);
    }
    state.take(ctx, "identity", &state.identities, ctx.caller.quota_key.name())?;
    state.read(ctx, |view| query::found_again(view, register, log_index(view)))
        .await
}

pub async fn post_exec(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::PostExecNotification,
) -> Result<(), RpcError> {
    let report = wire::agent::post_exec(&message, ctx.principal())?;
    state.check_session_owner(ctx, &report.session).await?;
    state.propose(ctx, report).await.map(drop)
}

/// Costs no log entry: what is compared is what this node knows, and the leader is told some seconds later.
pub async fn heartbeat(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::Heartbeat,
) -> Result<proto::HeartbeatAck, RpcError> {
    let pulse = wire::agent::heartbeat(&message)?;
    let read = |view: &StateView<'_>| {
        let Some(session) = view.session(&pulse.session)? else {
            return Ok(None);
        };
        let left = query::budget_left(view, &pulse.session, &session)?;
        // Under a pause an agent may still ask.
        let halt = query::halted(view, &pulse.session, &session)?
            .filter(|(_, halt)| halt.mode == HaltMode::Halt)
            .map(|(_, halt)| halt.reason);
        let now = view.cluster()?.map(|cluster| cluster.now);
        Ok(Some((session, left, halt, now.unwrap_or_default())))
    };
    // A session that was opened elsewhere a moment ago may not be here yet.
    let heard = match state.read_local(read)? {
        Some(heard) => Some(heard),
        None => state.read(ctx, read).await?,
    };
    let (session, left, halt, now) = heard.ok_or(Refusal::SessionNotFound)?;
    state.admission.check_may_act_on(ctx, &pulse.session, &session)?;
    state.node.record_heartbeat(pulse.session.clone());
    let ack = wire::agent::heartbeat_ack(&pulse, left, halt, now);
    // The agent hears of its last call before this node's rows do.
    if ack.drift_detected
        && let Ok(Ok(Some((_, left, halt, now)))) =
            state.node.read(CATCH_UP.min(ctx.time_left() / 2), read).await
    {
        return Ok(wire::agent::heartbeat_ack(&pulse, left, halt, now));
    }
    Ok(ack)
}

pub async fn get_session_state(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GetSessionStateRequest,
) -> Result<proto::SessionState, RpcError> {
    let id = wire::agent::session_id(&message.session_id)?;
    let read = |view: &StateView<'_>| query::session_view(view, &id, log_index(view));
    let found = if message.allow_stale {
        state.read_local(read)?
    } else {
        state.read(ctx, read).await?
    };
    let found = found.ok_or(Refusal::SessionNotFound)?;
    state.admission.check_may_act_on(ctx, &id, &found.session)?;
    Ok(wire::agent::session::state(&found, DetailLevel::Whole))
}

pub async fn end_session(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::EndSessionRequest,
) -> Result<proto::EndSessionResponse, RpcError> {
    let end = wire::agent::end_session(&message, ctx.principal())?;
    state.check_session_owner(ctx, &end.session).await?;
    let session_id = end.session.as_str().to_owned();
    let status = state.propose(ctx, end).await?;
    Ok(proto::EndSessionResponse {
        session_id,
        status: wire::enum_map::session_status(status).into(),
    })
}

//! The gRPC service that agents call. It is named `ShackleDaemon` after the SHACKLE protocol, which
//! Haltgate implements.
//!
//! The session handlers are defined here. The other handlers are re-exported from their modules.
//!
//! The agent opens a session with `Register`, asks for a verdict before each tool call with
//! `PreExec`, and reports the outcome of the call with `PostExec`.

mod multiplex;

use std::sync::Arc;
use std::time::Duration;

use haltgate_conversions::agent::report::{self, ParsedReport, PriceDetails};
use haltgate_conversions::agent::session::DetailLevel;
use haltgate_conversions::session_not_found;
use haltgate_pipeline::request::{self, ReportedModel};
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_state_machine::command::{PostExec, Register, RenewHolds};
use haltgate_state_machine::query;
use haltgate_state_machine::reply::Registered;
use haltgate_state_machine::row::{HaltMode, Read as _};
use haltgate_store::StateView;

pub use self::multiplex::multiplex;
use crate::auth::admission::RequestContext;
pub use crate::grpc::service::control_stream::{update_watch, watch_control};
pub use crate::grpc::service::delegation::delegate;
use crate::grpc::service::delegation::register_worker;
pub use crate::grpc::service::tickets::{redeem, verify_authorization};
pub use crate::grpc::service::wait_approval::wait_approval;
use crate::state::ServerState;
use crate::state::cluster_access::log_index;
pub use crate::verdict_pipeline::pre_exec::pre_exec;

/// How long a heartbeat waits for this node to catch up with the leader if the agent's view of its
/// session differs from this node's (drift). The timeout is short because heartbeats must also work
/// without a quorum.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(50);

pub async fn register(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    mut message: proto::RegisterRequest,
) -> Result<proto::RegisterResponse, RpcError> {
    // A node whose emergency stop is engaged opens no sessions and allows no calls. The other
    // handlers in this file still work, so that agents can report outcomes and end sessions.
    if !message.lookup_only {
        state.emergency.check()?;
    }
    let principal = ctx.principal();
    if let Some(id) = principal.delegated_session() {
        return register_worker(state, ctx, id, &message).await;
    }
    // An LLM proxy cannot tell a personal key from other keys.
    let has_personal_key = match &principal.credential {
        Some(id) => state
            .cluster
            .read_local(|view| query::credential(view, id))?
            .is_some_and(|key| key.is_personal_key()),
        None => false,
    };
    if has_personal_key {
        let session_key =
            haltgate_protocol::agent::proxy::identity_session_key(&message.session_key).to_owned();
        message.session_key = session_key;
    }
    let (register, protocol) = haltgate_conversions::agent::register(&message, principal)?;
    if !register.by.may_act_as(&register.organization, &register.agent) {
        let (organization, agent) = (&register.organization, &register.agent);
        let reason = format!(
            "{} may not register org/{organization}/agent/{agent}",
            ctx.identity
        );
        return Err(state.admission.deny(ctx, "agent", reason));
    }
    if !register.is_permitted() {
        let reason = "the team and the user come from the API key; only a sidecar may supply those that its credential omits";
        return Err(state.admission.deny(ctx, "agent", reason.to_owned()));
    }
    let registered = match find_existing(state, ctx, &register, message.lookup_only).await? {
        Some(registered) => registered,
        None if message.lookup_only => return Err(session_not_found()),
        None => state.propose(ctx, register.clone()).await?,
    };
    let version = env!("CARGO_PKG_VERSION");
    Ok(haltgate_conversions::agent::register_response(
        &register,
        &registered,
        protocol,
        version,
    ))
}

/// Looks up an existing session by its session key, which is a name that the client has chosen for
/// it. Clients may register before every call, so this must not write to the log.
async fn find_existing(
    state: &ServerState,
    ctx: &RequestContext,
    register: &Register,
    include_ended: bool,
) -> Result<Option<Registered>, RpcError> {
    if register.session_key.is_none() {
        return Ok(None);
    }
    let find = |view: &StateView<'_>| match include_ended {
        true => query::latest_session(view, register, log_index(view)),
        false => query::find_by_session_key(view, register, log_index(view)),
    };
    // A new session needs no round trip to the leader here. If this node is merely behind, the state
    // machine finds the session when it applies the registration.
    if !include_ended && state.cluster.read_local(find)?.is_none() {
        return Ok(None);
    }
    state.cluster.read(ctx, find).await
}

pub async fn post_exec(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::PostExecNotification,
) -> Result<tonic::Response<()>, RpcError> {
    let ParsedReport {
        mut report,
        details,
        warnings,
    } = report::parse(&message, ctx.principal())?;
    state.check_session_owner(ctx, &report.session).await?;
    add_quote(state, ctx, &mut report, &details).await?;
    let settled = state.propose(ctx, report).await?;
    let field_warnings = warnings.iter().map(ToString::to_string);
    let settlement_warnings = settled.warnings.iter().map(ToString::to_string);
    Ok(haltgate_protocol::agent::report::response(
        settled.charged,
        field_warnings.chain(settlement_warnings),
    ))
}

/// Adds the list price to a report that has usage but no cost.
async fn add_quote(
    state: &ServerState,
    ctx: &RequestContext,
    report: &mut PostExec,
    details: &PriceDetails,
) -> Result<(), RpcError> {
    // A report without usage has nothing to price or resolve.
    if report.usage.is_none() && (report.tokens_in, report.tokens_out) == (0, 0) {
        return Ok(());
    }
    let prices = state.prices()?;
    if request::quote_report(report, details, &prices) == ReportedModel::Unlisted {
        let read = |view: &StateView<'_>| query::reported_hold(view, report);
        // A call that was just allowed through another node may not be applied here yet.
        let hold = match state.cluster.read_local(read)? {
            Some(hold) => Some(hold),
            None => state.cluster.read(ctx, read).await?,
        };
        request::quote_requested_model(report, details, &prices, hold.and_then(|hold| hold.model));
    }
    Ok(())
}

/// Handles a heartbeat from the local state, without a log entry. The node reports buffered
/// heartbeats to the leader a few seconds later. Only the renewal of holds is committed before the
/// response.
pub async fn heartbeat(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::Heartbeat,
) -> Result<proto::HeartbeatAck, RpcError> {
    let heartbeat = haltgate_conversions::agent::heartbeat(&message)?;
    let id = &heartbeat.session;
    let read = |view: &StateView<'_>| {
        let Some(session) = view.session(id)? else {
            return Ok(None);
        };
        let remaining = query::budget_left(view, id, &session)?;
        // The kill switch can halt or pause a session. A pause is not reported as a halt, because a
        // paused agent may still send calls.
        let halt = query::halted(view, id, &session)?
            .filter(|(_, halt)| halt.mode == HaltMode::Halt)
            .map(|(_, halt)| halt.reason);
        let now = view.cluster()?.map(|cluster| cluster.now).unwrap_or_default();
        let ack = haltgate_conversions::agent::heartbeat_ack(&heartbeat, remaining, halt, now);
        Ok(Some((session, ack)))
    };
    // A session that was just opened through another node may not be applied here yet.
    let found = match state.cluster.read_local(read)? {
        Some(found) => Some(found),
        None => state.cluster.read(ctx, read).await?,
    };
    let (session, ack) = found.ok_or_else(session_not_found)?;
    state.admission.check_may_act_on(ctx, id, &session)?;
    state.node.record_heartbeat(id.clone());
    if !heartbeat.renew_holds.is_empty() {
        let renew = RenewHolds {
            by: ctx.principal(),
            session: id.clone(),
            calls: heartbeat.renew_holds.clone(),
            attempt: heartbeat.attempt.clone(),
        };
        state.propose(ctx, renew).await?;
    }
    // The agent can receive a verdict before this node has applied it, so drift may only mean that
    // this node is behind. Compare again after a linearizable read. This calls `node.read` instead
    // of `cluster.read` in order to use a shorter timeout than the request's. If the read fails or
    // times out, the first result is returned.
    let timeout = CATCH_UP_TIMEOUT.min(ctx.time_left() / 2);
    if ack.drift_detected
        && let Ok(Ok(Some((_, current_ack)))) = state.node.read(timeout, read).await
    {
        return Ok(current_ack);
    }
    Ok(ack)
}

pub async fn get_session_state(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GetSessionStateRequest,
) -> Result<proto::SessionState, RpcError> {
    let id = haltgate_conversions::agent::session_id(&message.session_id)?;
    let read = |view: &StateView<'_>| query::session_view(view, &id, log_index(view));
    let found = if message.allow_stale {
        state.cluster.read_local(read)?
    } else {
        state.cluster.read(ctx, read).await?
    };
    let found = found.ok_or_else(session_not_found)?;
    state.admission.check_may_act_on(ctx, &id, &found.session)?;
    Ok(haltgate_conversions::agent::session::state(
        &found,
        DetailLevel::Full,
    ))
}

pub async fn list_balances(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ListBalancesRequest,
) -> Result<proto::ListBalancesResponse, RpcError> {
    let (caller, cluster) = (ctx.principal(), &state.cluster);
    let balances = if let Some(id) = caller.delegated_session() {
        cluster
            .read(ctx, |view| query::balances_of_session(view, id, cluster.now()))
            .await?
    } else {
        let (organization, agent) =
            haltgate_conversions::agent::named_agent(&message.organization_id, &message.agent_id, &caller)?;
        if !caller.may_act_as(&organization, &agent) {
            let reason = format!("{} may not act as org/{organization}/agent/{agent}", ctx.identity);
            return Err(state.admission.deny(ctx, "agent", reason));
        }
        let attribution = caller.attribution.clone().unwrap_or_default();
        cluster
            .read(ctx, |view| {
                query::caller_balances(view, &organization, &agent, &attribution, cluster.now())
            })
            .await?
    };
    let balances = balances
        .iter()
        .map(|view| haltgate_conversions::agent::balance_status(&view.status()))
        .collect();
    Ok(proto::ListBalancesResponse { balances })
}

pub async fn end_session(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::EndSessionRequest,
) -> Result<proto::EndSessionResponse, RpcError> {
    let end = haltgate_conversions::agent::end_session(&message, ctx.principal())?;
    state.check_session_owner(ctx, &end.session).await?;
    let session_id = end.session.as_str().to_owned();
    let status = state.propose(ctx, end).await?;
    Ok(proto::EndSessionResponse {
        session_id,
        status: haltgate_conversions::enum_map::session_status(status).into(),
    })
}

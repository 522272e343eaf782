//! The road of a call, from whoever was admitted to the answer that leaves. Single calls, each question of a stream,
//! and whatever asks in other ways later take it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::Unavailable;
use decision::{SessionId, Verdict};
use machine::command::PreExec;
use machine::query;
use machine::reply::VerdictReply;
use machine::row::Read as _;
use prost::Message as _;
use store::ParamsKind;
use wire::agent::ParsedPreExec;
use wire::proto::shackle::v1 as proto;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::limits::load_shed::InFlightGuard;
use crate::pipeline::evaluate;
use crate::state::ServerState;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::otlp;

/// How often one call is judged anew because its rules changed meanwhile: a guard is written by people, seldom.
const MAX_REEVALUATIONS: usize = 4;

/// Answers whether one call may run. An [`RequestContext`] is only had by being admitted; whatever fails is no verdict.
pub async fn pre_exec(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::PreExecRequest,
) -> Result<proto::PreExecResponse, RpcError> {
    state.emergency.check()?;
    let question = parse(state, ctx, &message)?;
    limit(state, ctx, &question.call).await?;
    let answer = if question.dry_run {
        evaluate::dry_run(state, ctx, &question).await?
    } else {
        let waiting = shed(state, ctx)?;
        let answer = decide(state, ctx, &question).await?;
        waiting.into_iter().for_each(InFlightGuard::mark_decided);
        let answer = recheck_halts(state, ctx, &question, answer).await?;
        hold(state, ctx, &answer, &message.params_json).await;
        answer
    };
    let response = proto::PreExecResponse {
        request_id: message.request_id,
        approval_expires_at_ns: expiry(state, ctx, &answer).await?,
        ..sign(state, &answer)?
    };
    count(&state.metrics, &answer);
    otlp::record_verdict(&response);
    Ok(response)
}

/// Reads the message, once. Parameters stay here; the call has what the log may know of them.
fn parse<'m>(
    state: &ServerState,
    ctx: &RequestContext,
    message: &'m proto::PreExecRequest,
) -> Result<ParsedPreExec<'m>, RpcError> {
    let max = state.config.limits.pre_exec_bytes;
    if message.encoded_len() > max {
        let reason = format!("a question may have {max} bytes: send the digest of larger parameters");
        return Err(RpcError::new(Code::MessageTooLarge, reason));
    }
    Ok(wire::agent::pre_exec(message, ctx.principal())?)
}

/// Refuses what comes too often, or is about a session that is not the caller's.
async fn limit(state: &ServerState, ctx: &RequestContext, call: &PreExec) -> Result<(), RpcError> {
    let bucket = (ctx.caller.quota_key.name(), call.session.clone());
    state.take(ctx, "calls", &state.calls, bucket)?;
    state.check_session_owner(ctx, &call.session).await
}

/// Refuses a single call that would wait too long. A stream is slowed down instead.
fn shed<'d>(state: &'d ServerState, ctx: &RequestContext) -> Result<Option<InFlightGuard<'d>>, RpcError> {
    if ctx.rpc == Rpc::PreExecStream {
        return Ok(None);
    }
    let waiting = state
        .overload
        .enter(ctx.identity.organization(), ctx.caller.quota_key.name(), Instant::now());
    waiting
        .map(Some)
        .ok_or_else(|| state.unavailable(&Unavailable::Overloaded))
}

/// Judges the call by the rules above its session and has it decided, by those that are current at its place in the log.
///
/// INVARIANT: rules that are no longer current decide nothing. The facts name what they were derived from, and the state
/// machine sends back what is not current.
async fn decide(
    state: &ServerState,
    ctx: &RequestContext,
    question: &ParsedPreExec<'_>,
) -> Result<VerdictReply, RpcError> {
    let mut rules = if state.rules_are_used() {
        // Rows of two positions may not fit together: then the call comes back as well.
        evaluate::evaluate_rules(state, &state.node.reader().glance(), question).unwrap_or_default()
    } else {
        None
    };
    for _ in 0..=MAX_REEVALUATIONS {
        let call = PreExec {
            rules,
            ..question.call.clone()
        };
        match state.propose(ctx, call).await? {
            Ok(answer) => return Ok(answer),
            Err(place) => {
                state.use_rules();
                if !state.wait_applied(ctx, place.log_index).await {
                    break;
                }
                rules = state.read_local(|view| evaluate::evaluate_rules(state, view, question))?;
            }
        }
    }
    Err(RpcError::new(
        Code::DaemonUnavailable,
        "the rules above this session change faster than the call can be judged",
    ))
}

/// The last look before an ALLOW leaves: a halt that this node has applied since must not be overtaken.
///
/// INVARIANT: no ALLOW is sent for a scope that this node knows as halted.
async fn recheck_halts(
    state: &ServerState,
    ctx: &RequestContext,
    question: &ParsedPreExec<'_>,
    mut answer: VerdictReply,
) -> Result<VerdictReply, RpcError> {
    // Asked again with its request id, the call gets the DENY that now holds, recorded as such.
    for may_ask_again in [question.call.request.is_some(), false] {
        if answer.verdict != Verdict::Allow {
            return Ok(answer);
        }
        state.emergency.check()?;
        if !halted_since(state, ctx, &answer.session, answer.place.halt_epoch).await? {
            return Ok(answer);
        }
        state.metrics.withheld_allows_total.inc();
        if !may_ask_again {
            break;
        }
        answer = decide(state, ctx, question).await?;
    }
    Err(halted_in_flight())
}

/// The same for an answer that had to wait before it was written: who asked may count no more, either.
pub async fn revalidate(
    state: &ServerState,
    ctx: &RequestContext,
    answer: &proto::PreExecResponse,
) -> Result<(), RpcError> {
    if answer.verdict() != proto::Verdict::Allow {
        return Ok(());
    }
    state.emergency.check()?;
    state.admission.authenticate(&ctx.caller)?;
    let session =
        SessionId::parse(&answer.session_id).map_err(|_| RpcError::new(Code::Internal, "no session"))?;
    match halted_since(state, ctx, &session, answer.halt_epoch).await? {
        false => Ok(()),
        true => {
            state.metrics.withheld_allows_total.inc();
            Err(halted_in_flight())
        }
    }
}

/// How long after a request came this node relies on what it has applied. Whoever engages a halt waits longer than this for
/// a node that is silent (`halts::CONFIRM`).
pub const LOCAL_STATE_MAX_AGE: Duration = Duration::from_millis(150);

/// Says whether a halt that was engaged since an epoch stops a session: one that this node has applied, or, where it may have
/// hung meanwhile, that the leader has.
pub async fn halted_since(
    state: &ServerState,
    ctx: &RequestContext,
    id: &SessionId,
    epoch: u64,
) -> Result<bool, RpcError> {
    if ctx.arrived.elapsed() >= LOCAL_STATE_MAX_AGE {
        state.read(ctx, |_| Ok(())).await?;
    }
    if state.node.progress().halt_epoch <= epoch {
        return Ok(false);
    }
    state.read_local(|view| match view.session(id)? {
        Some(session) => Ok(query::halted(view, id, &session)?.is_some()),
        // Gone already: whatever runs now runs unseen.
        None => Ok(true),
    })
}

pub fn halted_in_flight() -> RpcError {
    RpcError::new(
        Code::DaemonUnavailable,
        "a halt was engaged while the answer was on its way: nothing may run",
    )
}

/// Keeps the arguments of a call that now waits, beside the log, for its approvers to see. A call that is sent again
/// brings them again where they were lost.
async fn hold(state: &ServerState, ctx: &RequestContext, answer: &VerdictReply, params: &[u8]) {
    let (Some(approval), Some(organization)) = (answer.approval_id.clone(), ctx.principal().organization)
    else {
        return;
    };
    if answer.verdict != Verdict::Hitl
        || params.is_empty()
        || answer.replayed && state.node.pending_params().contains(&approval)
    {
        return;
    }
    state.node
        .pending_params().put(organization, approval, ParamsKind::Call, params.to_vec())
        .await;
}

/// Until when people can decide about a call that waits; 0 where none does.
async fn expiry(state: &ServerState, ctx: &RequestContext, answer: &VerdictReply) -> Result<i64, RpcError> {
    let Some(id) = answer
        .approval_id
        .as_ref()
        .filter(|_| answer.verdict == Verdict::Hitl)
    else {
        return Ok(0);
    };
    state.wait_applied(ctx, answer.place.log_index).await;
    let approval = state.read_local(|view| view.approval(id))?;
    Ok(approval.map_or(0, |approval| wire::agent::nanoseconds(approval.expires_at)))
}

/// Writes the answer, with a signed ticket where an ALLOW has one.
fn sign(state: &ServerState, answer: &VerdictReply) -> Result<proto::PreExecResponse, RpcError> {
    let mut response = wire::agent::pre_exec_response(answer);
    if let Some(allowed) = &answer.authorization {
        let cluster = state.read_local(|view| view.cluster())?;
        let chain_id = cluster.map(|cluster| cluster.chain_id).unwrap_or_default();
        response.authorization = wire::agent::ticket::authorization(allowed, &chain_id, &state.node.signing_key().signer());
    }
    Ok(response)
}

fn count(metrics: &Metrics, answer: &VerdictReply) {
    if answer.replayed {
        metrics.replays_total.inc();
    }
    metrics
        .verdicts_total
        .with_label_values(&[answer.verdict.as_str(), answer.reason.kind()])
        .inc();
}

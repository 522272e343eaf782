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
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::PreExecRequest,
) -> Result<proto::PreExecResponse, RpcError> {
    door.emergency.check()?;
    let question = parse(door, ask, &message)?;
    limit(door, ask, &question.call).await?;
    let answer = if question.dry_run {
        evaluate::dry_run(door, ask, &question).await?
    } else {
        let waiting = shed(door, ask)?;
        let answer = decide(door, ask, &question).await?;
        waiting.into_iter().for_each(InFlightGuard::decided);
        let answer = recheck_halts(door, ask, &question, answer).await?;
        hold(door, ask, &answer, &message.params_json).await;
        answer
    };
    let response = proto::PreExecResponse {
        request_id: message.request_id,
        approval_expires_at_ns: expiry(door, ask, &answer).await?,
        ..sign(door, &answer)?
    };
    count(&door.metrics, &answer);
    otlp::decided(&response);
    Ok(response)
}

/// Reads the message, once. Parameters stay here; the call has what the log may know of them.
fn parse<'m>(
    door: &ServerState,
    ask: &RequestContext,
    message: &'m proto::PreExecRequest,
) -> Result<ParsedPreExec<'m>, RpcError> {
    let most = door.config.limits.pre_exec_bytes;
    if message.encoded_len() > most {
        let why = format!("a question may have {most} bytes: send the digest of larger parameters");
        return Err(RpcError::new(Code::MessageTooLarge, why));
    }
    Ok(wire::agent::pre_exec(message, ask.principal())?)
}

/// Refuses what comes too often, or is about a session that is not the caller's.
async fn limit(door: &ServerState, ask: &RequestContext, call: &PreExec) -> Result<(), RpcError> {
    let bucket = (ask.caller.who.name(), call.session.clone());
    door.take(ask, "calls", &door.calls, bucket)?;
    door.check_session_owner(ask, &call.session).await
}

/// Refuses a single call that would wait too long. A stream is slowed down instead.
fn shed<'d>(door: &'d ServerState, ask: &RequestContext) -> Result<Option<InFlightGuard<'d>>, RpcError> {
    if ask.rpc == Rpc::PreExecStream {
        return Ok(None);
    }
    let waiting = door
        .overload
        .enter(ask.identity.organization(), ask.caller.who.name(), Instant::now());
    waiting
        .map(Some)
        .ok_or_else(|| door.unavailable(&Unavailable::Overloaded))
}

/// Judges the call by the rules above its session and has it decided, by those that are current at its place in the log.
///
/// INVARIANT: rules that are no longer current decide nothing. The facts name what they were derived from, and the state
/// machine sends back what is not current.
async fn decide(
    door: &ServerState,
    ask: &RequestContext,
    question: &ParsedPreExec<'_>,
) -> Result<VerdictReply, RpcError> {
    let mut rules = if door.rules_are_used() {
        // Rows of two positions may not fit together: then the call comes back as well.
        evaluate::evaluate_rules(door, &door.node.reader().glance(), question).unwrap_or_default()
    } else {
        None
    };
    for _ in 0..=MAX_REEVALUATIONS {
        let call = PreExec {
            rules,
            ..question.call.clone()
        };
        match door.propose(ask, call).await? {
            Ok(answer) => return Ok(answer),
            Err(place) => {
                door.use_rules();
                if !door.wait_applied(ask, place.log_index).await {
                    break;
                }
                rules = door.read_local(|view| evaluate::evaluate_rules(door, view, question))?;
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
    door: &ServerState,
    ask: &RequestContext,
    question: &ParsedPreExec<'_>,
    mut answer: VerdictReply,
) -> Result<VerdictReply, RpcError> {
    // Asked again with its request id, the call gets the DENY that now holds, recorded as such.
    for may_ask_again in [question.call.request.is_some(), false] {
        if answer.verdict != Verdict::Allow {
            return Ok(answer);
        }
        door.emergency.check()?;
        if !halted_since(door, ask, &answer.session, answer.place.halt_epoch).await? {
            return Ok(answer);
        }
        door.metrics.withheld_allows_total.inc();
        if !may_ask_again {
            break;
        }
        answer = decide(door, ask, question).await?;
    }
    Err(overtaken())
}

/// The same for an answer that had to wait before it was written: who asked may count no more, either.
pub async fn revalidate(
    door: &ServerState,
    ask: &RequestContext,
    answer: &proto::PreExecResponse,
) -> Result<(), RpcError> {
    if answer.verdict() != proto::Verdict::Allow {
        return Ok(());
    }
    door.emergency.check()?;
    door.admission.authenticate(&ask.caller)?;
    let session =
        SessionId::parse(&answer.session_id).map_err(|_| RpcError::new(Code::Internal, "no session"))?;
    match halted_since(door, ask, &session, answer.halt_epoch).await? {
        false => Ok(()),
        true => {
            door.metrics.withheld_allows_total.inc();
            Err(overtaken())
        }
    }
}

/// How long after a request came this node relies on what it has applied. Whoever engages a halt waits longer than this for
/// a node that is silent (`halts::CONFIRM`).
pub const LOCAL_STATE_MAX_AGE: Duration = Duration::from_millis(150);

/// Says whether a halt that was engaged since an epoch stops a session: one that this node has applied, or, where it may have
/// hung meanwhile, that the leader has.
pub async fn halted_since(
    door: &ServerState,
    ask: &RequestContext,
    id: &SessionId,
    epoch: u64,
) -> Result<bool, RpcError> {
    if ask.arrived.elapsed() >= LOCAL_STATE_MAX_AGE {
        door.read(ask, |_| Ok(())).await?;
    }
    if door.node.progress().halt_epoch <= epoch {
        return Ok(false);
    }
    door.read_local(|view| match view.session(id)? {
        Some(session) => Ok(query::halted(view, id, &session)?.is_some()),
        // Gone already: whatever runs now runs unseen.
        None => Ok(true),
    })
}

pub fn overtaken() -> RpcError {
    RpcError::new(
        Code::DaemonUnavailable,
        "a halt was engaged while the answer was on its way: nothing may run",
    )
}

/// Keeps the arguments of a call that now waits, beside the log, for its approvers to see. A call that is sent again
/// brings them again where they were lost.
async fn hold(door: &ServerState, ask: &RequestContext, answer: &VerdictReply, params: &[u8]) {
    let (Some(approval), Some(organization)) = (answer.approval_id.clone(), ask.principal().organization)
    else {
        return;
    };
    if answer.verdict != Verdict::Hitl
        || params.is_empty()
        || answer.replayed && door.node.holds_arguments(&approval)
    {
        return;
    }
    door.node
        .put_pending_params(organization, approval, ParamsKind::Call, params.to_vec())
        .await;
}

/// Until when people can decide about a call that waits; 0 where none does.
async fn expiry(door: &ServerState, ask: &RequestContext, answer: &VerdictReply) -> Result<i64, RpcError> {
    let Some(id) = answer
        .approval_id
        .as_ref()
        .filter(|_| answer.verdict == Verdict::Hitl)
    else {
        return Ok(0);
    };
    door.wait_applied(ask, answer.place.log_index).await;
    let approval = door.read_local(|view| view.approval(id))?;
    Ok(approval.map_or(0, |approval| wire::agent::nanoseconds(approval.expires_at)))
}

/// Writes the answer, with a signed ticket where an ALLOW has one.
fn sign(door: &ServerState, answer: &VerdictReply) -> Result<proto::PreExecResponse, RpcError> {
    let mut response = wire::agent::pre_exec_response(answer);
    if let Some(allowed) = &answer.authorization {
        let cluster = door.read_local(|view| view.cluster())?;
        let chain_id = cluster.map(|cluster| cluster.chain_id).unwrap_or_default();
        response.authorization = wire::agent::ticket::authorization(allowed, &chain_id, &door.node.signer());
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

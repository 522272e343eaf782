//! Charges a model request that was denied after it had been sent (section 11 of the specification).
//!
//! Some adapters learn of a request only from its response, and the provider bills it whatever the
//! verdict is. Its report is settled against an empty hold, and the call can never be allowed.

use haltgate_decision::{Limit, NanoUsd, Verdict};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{Execution, Params, PostExec, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::row::refusal::PreconditionError;
use crate::row::{Account, Call, Fault, Hold, Phase, Record, Session};
use crate::step::accounts::{Accounts, Demand, max_delegated_charge};
use crate::step::approval;
use crate::step::dedup::mark_nonce_used;
use crate::stops::Stops;

/// Returns whether the report states the usage of an agent's own model call that was not allowed.
/// A proxy always has the verdict before it sends a request.
pub(crate) fn applies(report: &PostExec, call: &Call) -> bool {
    let is_own_call = call.owner.is_none() && report.by.proxy.is_none() && call.request.is_some();
    let has_usage = report.tokens_in > 0 && report.success && report.execution == Execution::Completed;
    !call.phase.was_allowed() && call.tool.is_model_call() && is_own_call && has_usage && !report.partial
}

/// Makes the denial final, and stores an empty hold, which the caller must settle.
pub(crate) fn prepare(
    ctx: &mut ApplyContext<'_>,
    report: &PostExec,
    session: &mut Record<Session>,
    call: &mut Record<Call>,
    path: &GuardPath,
) -> ApplyResult<()> {
    // A stopped agent can open new sessions, but cannot have had a request under way in them.
    let stops = Stops::load(&*ctx.rows, &session.id, session, path, ctx.now())?;
    let halt = stops
        .halts
        .blocking_halt(&*ctx.rows, &session.id, session, path)?;
    let stopped_at = [halt.map(|(_, halt)| halt.at), stops.trip.map(|trip| trip.at)];
    if stopped_at.into_iter().flatten().any(|at| at <= session.opened_at) {
        return Err(PreconditionError::CallNotAllowed(call.id.1).into());
    }
    if let (Phase::AwaitingApproval, Some(id)) = (call.phase, &call.approval) {
        approval::cancel(ctx, id, "its request had already been sent")?;
        *session = ctx.require::<Session>(&call.id.0)?;
    }
    call.phase = match call.reply.verdict {
        Verdict::Deny => Phase::Denied,
        Verdict::Allow | Verdict::Hitl => Phase::Cancelled,
    };
    mark_nonce_used(ctx, &session.id, call.nonce)?;
    let usage = report.usage.clone().unwrap_or_default();
    let request = PreExec {
        by: report.by.clone(),
        session: session.id.clone(),
        call_number: call.id.1,
        tool: call.tool.clone(),
        digest: call.digest,
        params: Params::HashOnly,
        estimate: None,
        nonce: call.nonce,
        request: None,
        parent_guard: None,
        approval: None,
        numbers: Vec::new(),
        rules: None,
        attempt: None,
        subagent: None,
        follow_approval: false,
        model: Some(usage.model).filter(|model| !model.is_empty()),
        tokens: None,
        has_error_signal: false,
        tags: None,
        model_call: None,
        proposal: None,
        model_aliases: usage.model_aliases,
        conversation: None,
        appears_read_only: None,
    };
    Accounts::load(ctx, &request, session, path, Demand::default())?.hold(ctx, &request, path)?;
    Ok(())
}

/// Returns the most that the report can charge. A stopped agent can collect any number of denials,
/// so they share one overdraft. Otherwise it could use up the budgets that it shares with others.
pub(crate) fn max_charge(
    ctx: &ApplyContext<'_>,
    session: &Record<Session>,
    path: &GuardPath,
    hold: &Hold,
    max_overdraft: NanoUsd,
) -> Result<NanoUsd, Fault> {
    // A suspended account has no balance that would bound the charges of new sessions.
    for id in &hold.accounts {
        let account = ctx.find::<Account>(id)?;
        if account.is_some_and(|account| account.limit == Limit::Suspended) {
            return Ok(NanoUsd::ZERO);
        }
    }
    let unused = max_overdraft.saturating_sub(session.denied_cost.unwrap_or_default());
    Ok(unused.min(max_delegated_charge(ctx, session, path, hold, max_overdraft)?))
}

//! Charges a model request that was denied after it had been sent (section 11 of the specification).
//!
//! Some adapters learn of a request only from its response, and the provider bills it whatever the
//! verdict is. Its report is settled against an empty hold, and the call can never be allowed.

use haltgate_decision::{DurationNs, Verdict};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::budget::matching::CallAttributes;
use crate::command::{Execution, PostExec, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::row::refusal::PreconditionError;
use crate::row::{Call, Phase, Record, Session};
use crate::step::approval;
use crate::step::budget_check::BudgetCheck;
use crate::step::dedup::mark_nonce_used;
use crate::step::enclosing_runs::paying_sessions;
use crate::step::overdraft::TOKEN_OVERDRAFT_MAX;
use crate::stops::Stops;

/// How long a request that was in progress when its agent was stopped can take.
const REQUEST_DURATION_MAX: DurationNs = DurationNs::from_secs(15 * 60);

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
    // A stopped agent can open new sessions, but cannot have had a request in progress in them.
    let stops = Stops::load(&*ctx.rows, &session.id, session, path, ctx.now())?;
    let stopped_at = [stops.halts.stopped_at, stops.trip.map(|trip| trip.at)];
    let was_stopped = stopped_at
        .into_iter()
        .flatten()
        .any(|at| at <= session.opened_at || at.plus(REQUEST_DURATION_MAX) < ctx.now());
    let usage = report.usage.clone().unwrap_or_default();
    // The tags of the verdict apply, even if the report comes with another credential.
    let mut by = report.by.clone();
    by.attribution = call
        .attribution
        .as_ref()
        .map(|stored| Box::new(stored.values.clone()));
    let request = PreExec {
        model: Some(usage.model).filter(|model| !model.is_empty()),
        model_aliases: usage.model_aliases,
        ..PreExec::new(by, session.id.clone(), call.id.1, call.tool.clone(), call.digest)
    };
    // The report is not lost if too many budgets have been created since the verdict.
    let (budgets, _) = CallAttributes::new(session, path, Some(&request))
        .budgets(&*ctx.rows)?
        .unwrap_or_default();
    let named = call.enclosing.as_deref().unwrap_or_default();
    let enclosing = paying_sessions(ctx, &report.by, session, named)?;
    let mut balances = BudgetCheck::load(ctx, &request, session, path, &budgets, enclosing)?;
    // A caller that may not spend at all must not use up the budgets that it shares with others.
    let is_barred =
        was_stopped || balances.blockers.organization || balances.headrooms().any(|limit| limit.amount == 0);
    if is_barred || report.tokens_in.saturating_add(report.tokens_out) > TOKEN_OVERDRAFT_MAX.unsigned_abs() {
        return Err(PreconditionError::CallNotAllowed(call.id.1).into());
    }
    make_denial_final(ctx, session, call, "its request had already been sent")?;
    Ok(balances.hold(ctx, path)?)
}

/// Prevents a call from ever being allowed, and cancels its approval request with the given reason.
pub(crate) fn make_denial_final(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    call: &mut Record<Call>,
    reason: &str,
) -> ApplyResult<()> {
    if let (Phase::AwaitingApproval, Some(id)) = (call.phase, &call.approval) {
        approval::cancel(ctx, id, reason)?;
        *session = ctx.require::<Session>(&call.id.0)?;
    }
    call.phase = match call.reply.verdict {
        Verdict::Deny => Phase::Denied,
        Verdict::Allow | Verdict::Hitl => Phase::Cancelled,
    };
    mark_nonce_used(ctx, &session.id, call.nonce)?;
    Ok(())
}

//! Handles PostExec, in which an agent reports the cost and outcome of a call.
//!
//! Allowing the call reserved its estimated cost, which is called a hold. The report settles the
//! hold by replacing it with the actual cost (section 11 of the specification). A call can have
//! several partial reports and one final report. If the hold has already expired, a late final
//! report replaces the amount that was charged at expiry.
//!
//! For example, a call holds $10 and a partial report charges $3. The hold then expires, which
//! charges the other $7. If a late final report says $2, the $7 is replaced by $2, so that report
//! charges -$5 and the call has cost $5 in total.
//!
//! A report states what has already happened, so a problem with one of its optional fields only
//! results in a warning, and the cost is still recorded. A report is refused if it matches no
//! unsettled call. A report that the tool paused or never started is ignored if another attempt
//! received the call's ALLOW.

mod without_allow;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::budget::session_balances::own_available;
use crate::command::{Execution, PostExec};
use crate::guard::applicable_guards::GuardPath;
use crate::row::guard::not_negative_or_unset;
use crate::row::refusal::{ConflictError, InvalidError, NotFoundError, PreconditionError};
use crate::row::reply::{Reply, ReportWarning, Settled};
use crate::row::{Call, Fault, IdempotencyRecord, Phase, Record, Requester, Session};
use crate::step::dedup::{check_owner, find_allowed_in_predecessors, find_call_by_request};
use crate::step::denied_usage;
use crate::step::report::{fee, settle_call, settled_phase, stated_cost};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, report: &PostExec) -> ApplyResult {
    let session = ctx.session_for_agent(&report.by, &report.session)?;
    not_negative_or_unset("actual_cost", &report.actual)?;
    not_negative_or_unset("fee", &fee(report))?;
    not_negative_or_unset("stated_cost", &stated_cost(report))?;
    if report.partial && report.request.is_none() {
        return Err(InvalidError::PartialWithoutRequestId.into());
    }
    let session = session_of_call(ctx, report, session)?;
    let requester = Requester::Session(session.id.clone());
    let (mut report, mut warnings) = (report.clone(), Vec::new());
    report.session.clone_from(&session.id);
    // A final report does not depend on its request ID, because a call is settled only once.
    if !report.partial && has_reused_request_id(ctx, &requester, &report)? {
        report.request = None;
        warnings.push(ReportWarning::RequestIdReused);
    }
    let request = report.request.clone();
    ctx.idempotent(requester, request.as_ref(), |ctx| {
        let call = find_call(ctx, &report)?;
        check_owner(ctx, &call, &report.by, report.attempt.as_ref())?;
        // A call's ID is the pair of its session ID and its number.
        report.call_number = call.id.1;
        let path = GuardPath::for_session(&*ctx.rows, &session)?;
        let mut settled = match check_phase(&report, &call)? {
            Some(unchanged) => Settled {
                remaining: own_available(&*ctx.rows, &session, &path, ctx.now())?,
                position: ctx.position(0),
                ..unchanged
            },
            None if without_allow::applies(&report, &call) => {
                without_allow::record(ctx, &report, session, call, &path)?
            }
            None => settle_call(ctx, &report, session, call, &path)?,
        };
        settled.warnings.append(&mut warnings);
        Ok(Reply::Settled(settled))
    })
}

/// Returns the session in which the report's call was allowed. An agent that knows only its session
/// key reports to the run's latest session, which may have replaced that session.
fn session_of_call(
    ctx: &ApplyContext<'_>,
    report: &PostExec,
    named: Record<Session>,
) -> ApplyResult<Record<Session>> {
    let Some(request) = report.call.as_ref().filter(|_| named.predecessors.is_some()) else {
        return Ok(named);
    };
    if find_call_by_request(ctx, &named.id, request)?.is_some_and(|call| call.phase.was_allowed()) {
        return Ok(named);
    }
    let Some(call) = find_allowed_in_predecessors(ctx, &named, request)? else {
        return Ok(named);
    };
    // A session that is past its retention period is treated as if it had been deleted.
    let earlier = ctx.find::<Session>(&call.id.0)?;
    Ok(earlier
        .filter(|earlier| !earlier.is_past_retention(ctx.now()))
        .unwrap_or(named))
}

/// Returns whether the report's request ID belongs to a different request.
fn has_reused_request_id(
    ctx: &ApplyContext<'_>,
    requester: &Requester,
    report: &PostExec,
) -> Result<bool, Fault> {
    let Some(request) = &report.request else {
        return Ok(false);
    };
    let recorded = ctx.find::<IdempotencyRecord>(&(requester.clone(), request.id.clone()))?;
    Ok(recorded.is_some_and(|recorded| recorded.payload != request.payload))
}

/// Finds the report's call, either by its number or by the request ID of its PreExec.
fn find_call(ctx: &ApplyContext<'_>, report: &PostExec) -> ApplyResult<Record<Call>> {
    let call = match &report.call {
        Some(request_id) => find_call_by_request(ctx, &report.session, request_id)?,
        None => ctx.find::<Call>(&(report.session.clone(), report.call_number))?,
    };
    call.ok_or_else(|| match &report.call {
        // If a client is canceled while it waits for a verdict, its report can arrive first.
        _ if report.execution == Execution::NotStarted => NotFoundError::Call.into(),
        Some(request_id) => PreconditionError::UnknownCallRequest(request_id.clone()).into(),
        None => PreconditionError::CallNotAllowed(report.call_number).into(),
    })
}

/// Checks that the report is valid in the call's phase. Returns the reply if the report changes
/// nothing, and `None` if it must be applied. The caller fills in the reply's balance and position.
fn check_phase(report: &PostExec, call: &Call) -> ApplyResult<Option<Settled>> {
    let number = report.call_number;
    let unchanged = Settled::default();
    match call.phase {
        _ if denied_usage::applies(report, call) || without_allow::applies(report, call) => {
            Ok(call.denied_cost.map(|charged| Settled {
                charged,
                replayed: true,
                ..unchanged
            }))
        }
        // Nothing is held for a call that was never allowed, so there is nothing to release.
        Phase::Denied | Phase::DeniedRetryable | Phase::AwaitingApproval | Phase::Cancelled => {
            match report.execution {
                Execution::NotStarted => Ok(Some(unchanged)),
                _ => Err(PreconditionError::CallNotAllowed(number).into()),
            }
        }
        _ if is_release_by_other_attempt(report, call) => Ok(Some(Settled {
            warnings: vec![ReportWarning::OtherAttempt],
            ..unchanged
        })),
        // The call was already settled by an identical report.
        Phase::Settled { charged, .. } if !report.partial && call.phase == settled_phase(report, charged) => {
            Ok(Some(Settled {
                charged,
                replayed: true,
                ..unchanged
            }))
        }
        Phase::Settled { charged, .. } => Err(ConflictError::AlreadySettled(number, charged).into()),
        Phase::Allowed | Phase::Expired(_) => Ok(None),
    }
}

/// Returns whether the report would release the hold for an attempt other than the one that
/// received the ALLOW. The tool may be running elsewhere. A completed report is always applied,
/// because its cost and labels must not be lost.
fn is_release_by_other_attempt(report: &PostExec, call: &Call) -> bool {
    !report.execution.has_run() && report.attempt != call.attempt
}

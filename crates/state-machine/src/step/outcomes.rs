//! Follows an allowed call until its outcome is known, and aborts single calls.
//!
//! INVARIANT: an unresolved call is removed only by an operator, or by a definite report from the
//! attempt that received its ALLOW (property I21 in the specification).
//!
//! A call is tracked from its ALLOW, because a process restarts much sooner than a hold expires,
//! often with a new session key. Heartbeats cannot reveal the crash, because the new process can
//! also resume the session. An abort makes a call unresolved, because it does not show whether the
//! other system has acted.
//!
//! A late report resolves a call, or every slow tool would need an operator. This protects against
//! crashes, and not against an agent that lies. Tokens that start with `relay:` match each other,
//! because hooks and the proxy may see a result in another process.

use haltgate_audit::{Entry, Kind};
use haltgate_decision::SessionId;

use crate::apply_context::ApplyContext;
use crate::command::{Execution, PostExec, PreExec};
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::unresolved::tracks;
use crate::row::outcome::{ABORTED_CALLS_MAX, AbortedCall, CallState, OpenCall, Supervision, TrackedCalls};
use crate::row::{Call, Fault, Phase, Record, Session, Timer};

/// Starts to track a call that has just been allowed and schedules its deadline, if its guards
/// require tracking or a deadline.
pub(crate) fn supervise(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    path: &GuardPath,
    call: &PreExec,
) -> Result<Option<Box<Supervision>>, Fault> {
    let limit = path
        .effective()
        .call_deadline
        .filter(|_| call.model_call.is_none());
    let deadline = limit.map(|limit| ctx.now().plus(limit));
    if let Some(deadline) = deadline {
        ctx.schedule(
            deadline,
            Timer::CallDeadline(call.session.clone(), call.call_number),
        );
    }
    let is_tracked = tracks(path, &call.tool);
    if is_tracked {
        let mut tracked = load(ctx, session)?;
        if let Err(index) = tracked.position(&call.session, call.call_number) {
            let running = OpenCall {
                session: call.session.clone(),
                number: call.call_number,
                request: call.request.as_ref().map(|request| request.id.clone()),
                tool: call.tool.clone(),
                digest: call.digest,
                allowed_at: ctx.now(),
                state: CallState::Running,
            };
            tracked.calls.insert(index, running);
            ctx.save(tracked);
        }
    }
    let supervision = Supervision {
        is_tracked,
        deadline,
        aborted: None,
    };
    Ok((is_tracked || deadline.is_some()).then(|| Box::new(supervision)))
}

/// Applies a report to the tracking and the deadline of its call. The caller saves the session.
pub(crate) fn record_report(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    call: &Record<Call>,
    report: &PostExec,
) -> Result<(), Fault> {
    let Some(supervision) = call.supervision.as_ref().filter(|_| !report.partial) else {
        return Ok(());
    };
    let number = call.id.1;
    if let Some(deadline) = supervision.deadline {
        ctx.cancel(deadline, Timer::CallDeadline(session.id.clone(), number));
    }
    remove_announcement(session, number);
    // A redeemed ticket shows that the tool started, which contradicts a report that it did not.
    let is_redeemed = call
        .ticket
        .as_ref()
        .is_some_and(|ticket| ticket.redeemed_by.is_some());
    match report.execution {
        Execution::Aborted => mark_unresolved(ctx, session, call, CallState::ReportedAborted),
        Execution::Unknown => mark_unresolved(ctx, session, call, CallState::ReportedUnknown),
        Execution::NotStarted if is_redeemed => {
            mark_unresolved(ctx, session, call, CallState::ReportedUnknown)
        }
        Execution::Completed | Execution::NotStarted | Execution::Paused | Execution::TakenOver => {
            resolve(ctx, session, call, report)
        }
    }
}

/// Stops tracking a call after a report with a definite outcome.
fn resolve(
    ctx: &mut ApplyContext<'_>,
    session: &Record<Session>,
    call: &Record<Call>,
    report: &PostExec,
) -> Result<(), Fault> {
    let was_running = call.phase == Phase::Allowed && call.aborted().is_none();
    let token = report.attempt.as_ref();
    let knows_outcome = token.is_some_and(|token| token.knows_outcome(call.attempt.as_ref()));
    if !call.is_tracked() || !(was_running || knows_outcome) {
        return Ok(());
    }
    let mut tracked = load(ctx, session)?;
    if let Ok(index) = tracked.position(&session.id, call.id.1) {
        tracked.calls.remove(index);
        ctx.save_unless_empty(tracked);
        if !was_running {
            ctx.record_after(call_entry(ctx, Kind::CallResolved, session, call));
        }
    }
    Ok(())
}

/// Records that a call's hold was closed without a report. The deadline stays in effect, because
/// the tool may still be running. The caller saves the session.
pub(crate) fn record_expiry(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    call: &Record<Call>,
) -> Result<(), Fault> {
    remove_announcement(session, call.id.1);
    mark_unresolved(ctx, session, call, CallState::NotReported)
}

/// Aborts a call whose deadline has passed.
pub(crate) fn enforce_deadline(
    ctx: &mut ApplyContext<'_>,
    session: &SessionId,
    number: u64,
) -> Result<(), Fault> {
    let Some(running) = RunningCall::find(ctx, session, number)? else {
        return Ok(());
    };
    let cause = CallState::DeadlineExceeded;
    ctx.record(Entry {
        reason: cause.to_string(),
        ..running.abort_entry(ctx)
    });
    running.abort(ctx, cause)
}

/// An allowed tool call of an open session that has been neither reported nor aborted.
pub(crate) struct RunningCall {
    session: Record<Session>,
    call: Record<Call>,
}

impl RunningCall {
    pub fn find(ctx: &ApplyContext<'_>, session: &SessionId, number: u64) -> Result<Option<Self>, Fault> {
        let call = ctx.find::<Call>(&(session.clone(), number))?.filter(|call| {
            matches!(call.phase, Phase::Allowed | Phase::Expired(_))
                && call.aborted().is_none()
                && !call.tool.is_model_call()
        });
        let session = ctx
            .find::<Session>(session)?
            .filter(|session| session.ended_at.is_none());
        Ok(session.zip(call).map(|(session, call)| Self { session, call }))
    }

    pub fn abort_entry(&self, ctx: &ApplyContext<'_>) -> Entry {
        call_entry(ctx, Kind::CallAborted, &self.session, &self.call)
    }

    /// Tells the agent to stop the call. The hold stays open for the agent's report.
    pub fn abort(self, ctx: &mut ApplyContext<'_>, cause: CallState) -> Result<(), Fault> {
        let Self {
            mut session,
            mut call,
        } = self;
        call.supervision.get_or_insert_default().aborted = Some(cause);
        let announced = session.aborted_calls.get_or_insert_default();
        if announced.len() >= ABORTED_CALLS_MAX {
            announced.remove(0);
        }
        announced.push(AbortedCall {
            number: call.id.1,
            request: call.request.clone(),
            cause,
        });
        mark_unresolved(ctx, &session, &call, cause)?;
        ctx.emit(Event::CallAborted {
            session: session.id.clone(),
        });
        ctx.save(call);
        ctx.save(session);
        Ok(())
    }
}

/// Makes a tracked call unresolved, unless it already is or an operator has reconciled it.
fn mark_unresolved(
    ctx: &mut ApplyContext<'_>,
    session: &Record<Session>,
    call: &Record<Call>,
    cause: CallState,
) -> Result<(), Fault> {
    if !call.is_tracked() {
        return Ok(());
    }
    let mut tracked = load(ctx, session)?;
    let index = tracked.position(&session.id, call.id.1).ok();
    let found = index.and_then(|index| tracked.calls.get_mut(index));
    if let Some(running) = found.filter(|found| found.state == CallState::Running) {
        running.state = cause;
        ctx.save(tracked);
        ctx.record_after(Entry {
            reason: cause.to_string(),
            ..call_entry(ctx, Kind::CallUnresolved, session, call)
        });
    }
    Ok(())
}

fn remove_announcement(session: &mut Session, number: u64) {
    if let Some(mut announced) = session.aborted_calls.take() {
        announced.retain(|call| call.number != number);
        session.aborted_calls = (!announced.is_empty()).then_some(announced);
    }
}

fn load(ctx: &ApplyContext<'_>, session: &Session) -> Result<Record<TrackedCalls>, Fault> {
    ctx.find_or_default(&(session.organization.clone(), session.agent.clone()))
}

fn call_entry(ctx: &ApplyContext<'_>, kind: Kind, session: &Record<Session>, call: &Record<Call>) -> Entry {
    Entry {
        call_number: call.id.1,
        tool_name: call.tool.to_string(),
        ..ctx.session_entry(kind, session)
    }
}

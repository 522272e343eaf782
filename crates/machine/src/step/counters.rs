//! A session's counters and its circuit breaker (section 12 of the specification).
//!
//! Allowed calls and reports update the counters. The counters determine the warnings on an ALLOW
//! and whether the circuit breaker trips.

use audit::{Entry, Kind};
use decision::breaker::loops::CurrentCall;
use decision::breaker::patterns::{Candidate, Outcome};
use decision::{Breakers, DurationNs, NanoUsd, PerBillion, Reason, RecentCall, Timestamp};

use crate::command::{PostExec, PreExec};
use crate::context::ApplyContext;
use crate::event::Event;
use crate::row::reply::Warning;
use crate::row::{
    Account, Fault, Guard, LastCall, Record, ScopeState, Session, SessionStatus, Trip, WINDOW_TOOLS_MAX,
    Window,
};
use crate::scope::AccountId;

/// Returns the view of a call that the pattern detectors compare.
pub(crate) fn candidate(call: &PreExec) -> Candidate<'_> {
    Candidate {
        tool: &call.tool,
        digest: call.digest,
        numbers: &call.numbers,
    }
}

/// Returns the view of a call that result-aware loop detection uses.
pub(crate) fn current_call(session: &Session, call: &PreExec, breakers: &Breakers) -> CurrentCall {
    let same_tool = session
        .last_call
        .as_ref()
        .is_some_and(|last| candidate(call).uses_tool(&last.tool));
    CurrentCall::new(
        &call.lowercase_tool(),
        call.digest,
        breakers.is_polling(&call.tool),
        same_tool,
    )
}

/// Returns the last allowed call if it has the same tool and parameters as this one.
pub(crate) fn identical<'s>(session: &'s Session, call: &PreExec) -> Option<&'s LastCall> {
    let last = session.last_call.as_ref();
    last.filter(|last| last.tool == call.tool && last.digest == call.digest)
}

/// Updates the counters for an allowed call.
pub(crate) fn count(session: &mut Session, call: &PreExec, guard: &Guard, now: Timestamp) {
    session.total_calls = session.total_calls.saturating_add(1);
    session.first_call_at = session.first_call_at.or(Some(now));
    let before = identical(session, call).map_or(0, |last| last.repeats);
    let breakers = &guard.breakers;
    if breakers.loops.is_some() {
        let current_call = current_call(session, call, breakers);
        session
            .loop_state
            .get_or_insert_default()
            .record_allowed(call.call_number, current_call);
    }
    let before = breakers.repeats(before, &session.recent, &candidate(call));
    session.last_call = Some(LastCall {
        call_number: call.call_number,
        tool: call.tool.clone(),
        digest: call.digest,
        repeats: before.saturating_add(1),
        failed: false,
    });
    session.denials = 0;
    count_in_window(session, call, guard, now);
    if let Some(rate) = guard.rate {
        session.rate.count(now, rate);
    }
    remember_recent(session, call, breakers.recent_needed());
}

fn count_in_window(session: &mut Session, call: &PreExec, guard: &Guard, now: Timestamp) {
    let Some(window) = guard.window_for(&call.tool) else {
        return;
    };
    if session.windows.len() >= WINDOW_TOOLS_MAX {
        session.windows.retain(|tool, counted| {
            guard
                .window_for(tool)
                .is_some_and(|window| now.since(counted.start) < window.duration)
        });
    }
    let counted = session.windows.entry(call.lowercase_tool()).or_default();
    *counted = counted.at(now, window.duration).counted();
}

/// Appends a call to the recent calls, and retains only the last `needed`.
fn remember_recent(session: &mut Session, call: &PreExec, needed: usize) {
    session.recent.push(RecentCall {
        tool: call.tool.clone(),
        digest: call.digest,
        outcome: Outcome::Pending,
        result: None,
        numbers: call.numbers.clone(),
    });
    session.recent_numbers.push(call.call_number);
    let over = session.recent.len().saturating_sub(needed);
    session.recent.drain(..over);
    session.recent_numbers.drain(..over);
}

/// Returns whether the tool's window is full, or too many tools already have open windows (rule
/// Q4).
pub(crate) fn window_exceeded(session: &Session, call: &PreExec, window: Window, now: Timestamp) -> bool {
    let open = |session: &Session| {
        let windows = session.windows.values();
        windows
            .filter(|counted| now.since(counted.start) < window.duration)
            .count()
    };
    match session.windows.get(&call.lowercase_tool()) {
        Some(counted) => counted.at(now, window.duration).is_full(window.max_calls),
        None => window.max_calls == 0 || open(session) >= WINDOW_TOOLS_MAX,
    }
}

/// Returns the time until a full rate or window accepts another call.
pub(crate) fn retry_after(
    guard: &Guard,
    session: &Session,
    call: &PreExec,
    reason: &Reason,
    now: Timestamp,
) -> Option<DurationNs> {
    match reason {
        Reason::RateExceeded => guard.rate.map(|rate| session.rate.retry_after(now, rate)),
        Reason::WindowExceeded => {
            let counted = session.windows.get(&call.lowercase_tool())?;
            Some(counted.retry_after(now, guard.window_for(&call.tool)?.duration))
        }
        _ => None,
    }
}

/// Returns the limits whose use has reached the guard's `warn_at` fraction.
pub(crate) fn warnings(
    guard: &Guard,
    session: &Session,
    account: Option<&Account>,
    repeats: u32,
    now: Timestamp,
) -> Vec<Warning> {
    let Some(warn_at) = guard.warn_at else {
        return Vec::new();
    };
    let parts = |amount: u128, ratio: PerBillion| amount.saturating_mul(u128::from(ratio.parts()));
    let near = |used: u128, limit: u128| parts(used, PerBillion::ONE) >= parts(limit, warn_at);
    let nanos = |amount: NanoUsd| u128::try_from(amount.nanos()).unwrap_or(0);
    let calls = session.total_calls.saturating_sub(session.total_calls_base);
    let used = |account: &Account| nanos(account.spent.saturating_add(account.held));
    let span = session.first_call_at.map(|first| now.since(first).nanos());
    let usage = |used: u64, max: Option<u64>| Some((u128::from(used), u128::from(max?)));
    let rows = [
        (
            Warning::Budget,
            account.and_then(|account| Some((used(account), nanos(account.granted()?)))),
        ),
        (
            Warning::TotalCalls,
            usage(calls, guard.max_total_calls.map(u64::from)),
        ),
        (
            Warning::Repeats,
            usage(u64::from(repeats), guard.max_repeat_calls.map(u64::from)),
        ),
        (Warning::Tokens, usage(session.tokens, guard.max_tokens)),
        (
            Warning::Cost,
            guard.max_cost.map(|max| (nanos(session.cost), nanos(max))),
        ),
        (
            Warning::Timeout,
            span.and_then(|span| usage(span, guard.timeout.map(|limit| limit.nanos()))),
        ),
    ];
    rows.into_iter()
        .filter(|(_, row)| row.is_some_and(|(used, limit)| near(used, limit)))
        .map(|(warning, _)| warning)
        .collect()
}

/// Records a call's outcome and result, which the breakers use for later calls.
pub(crate) fn record_outcome(session: &mut Session, report: &PostExec) {
    let failed = !report.success || report.error_signal;
    let outcome = if failed {
        Outcome::Failed
    } else {
        Outcome::Succeeded
    };
    session.outcomes = session.outcomes.with(outcome);
    let number = report.call_number;
    if let Some(loops) = &mut session.loop_state {
        loops.record_outcome(number, failed, report.result);
    }
    let index = session.recent_numbers.iter().position(|recent| *recent == number);
    if let Some(recent) = index.and_then(|index| session.recent.get_mut(index)) {
        recent.outcome = outcome;
        recent.result = report.result;
    }
    let last = session.last_call.as_mut();
    if let Some(last) = last.filter(|last| last.call_number == number) {
        last.failed |= failed;
    }
}

/// Trips the session if it has reached its token, cost or error rate limit, so that its next call
/// is denied.
pub(crate) fn trip_if_over_limit(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    guard: &Guard,
    call_number: u64,
) -> Result<(), Fault> {
    match exceeded_limit(guard, session) {
        Some(reason) => trip(ctx, session, reason, call_number),
        None => Ok(()),
    }
}

fn exceeded_limit(guard: &Guard, session: &Session) -> Option<Reason> {
    if session.status == SessionStatus::Terminated {
        return None;
    }
    if guard.max_tokens.is_some_and(|max| session.tokens >= max) {
        return Some(Reason::TokenCeiling);
    }
    if guard.max_cost.is_some_and(|max| session.cost >= max) {
        return Some(Reason::CostCeiling);
    }
    guard
        .breakers
        .error_rate_exceeded(&session.outcomes)
        .then_some(Reason::ErrorRateExceeded)
}

/// Records that loop detection (rule Q6) denied a call. The first few such denials are only
/// warnings, and do not trip the circuit breaker.
pub(crate) fn warn(session: &mut Session, call: &PreExec, guard: &Guard, reason: &Reason) {
    let current_call = current_call(session, call, &guard.breakers);
    if let Some(loops) = &mut session.loop_state {
        loops.record_denial(current_call, *reason == Reason::LoopDetected);
        // A warning resets all counts.
        if guard.breakers.has_pattern_detectors() {
            session.recent.clear();
            session.recent_numbers.clear();
        }
    }
}

/// Returns whether loop detection has used up its warnings, so that its next denial trips the
/// circuit breaker.
pub(crate) fn warnings_exhausted(session: &Session, guard: &Guard) -> bool {
    let warned = session
        .loop_state
        .as_ref()
        .map_or(u32::MAX, |loops| loops.denials);
    warned > guard.breakers.warnings()
}

/// Trips the circuit breaker. If it is already tripped, the first reason is retained.
pub(crate) fn trip(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    reason: Reason,
    call_number: u64,
) -> Result<(), Fault> {
    if session.trip.is_some() {
        return Ok(());
    }
    ctx.record_after(Entry {
        call_number,
        reason: reason.to_string(),
        ..ctx.session_entry(Kind::CircuitTripped, session)
    });
    session.tickets_void_to = ctx.next_sequence();
    session.trip = Some(Trip {
        reason,
        at: ctx.now(),
        call_number,
    });
    update_scopes(ctx, session, |_, state| {
        state.tripped = state.tripped.saturating_add(1)
    })?;
    ctx.emit(Event::Tripped {
        session: session.id.clone(),
    });
    Ok(())
}

/// Applies a change to the state of each scope that counts the session.
pub(crate) fn update_scopes(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    change: impl Fn(&AccountId, &mut ScopeState),
) -> Result<(), Fault> {
    for scope in session.scopes() {
        let mut state = ctx.find_or_default::<ScopeState>(&scope)?;
        change(&scope, &mut state);
        ctx.save_unless_empty(state);
    }
    Ok(())
}

/// Records activity in a session. A stale session needs a registration instead, and an ended one is
/// never revived.
pub(crate) fn record_activity(session: &mut Session, now: Timestamp) {
    match session.status {
        SessionStatus::Active | SessionStatus::Paused => {
            session.last_activity = session.last_activity.max(now);
        }
        SessionStatus::Stale | SessionStatus::Terminated => {}
    }
}

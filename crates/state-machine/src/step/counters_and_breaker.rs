//! A session's counters and its circuit breaker (section 12 of the specification).
//!
//! Allowed calls and reports update the counters. The counters determine whether the circuit
//! breaker trips. A session that has tripped denies all calls until an operator resets it.
//!
//! Two mechanisms detect loops. The repeat and streak limits compare a call with the list
//! `CallHistory::recent`. Result-aware loop detection, which also considers what the calls
//! returned, has its own state in `CallHistory::loop_state`. Each subagent has its own history.
//!
//! The `breakers` of the session's [guard](crate::Guard) are the settings of the detectors.

use std::collections::BTreeSet;

use haltgate_audit::{Entry, Kind};
use haltgate_decision::breaker::loops::CurrentCall;
use haltgate_decision::breaker::session_limits;
use haltgate_decision::breaker::settings_and_detectors::Candidate;
use haltgate_decision::facts::Mode;
use haltgate_decision::{Breakers, DurationNs, Reason, RecentCall, Rule, Timestamp};

use crate::apply_context::ApplyContext;
use crate::command::{Execution, PostExec, PreExec};
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::row::session::{INCOMPLETE_CALLS_MAX, INCOMPLETE_CALLS_WITH_LIMIT_MAX};
use crate::row::{
    Call, CallHistory, Fault, Guard, LastCall, Record, ScopeState, Session, SessionStatus, Trip, WINDOWS_MAX,
    Window,
};
use crate::scope::ScopeId;
use crate::step::runs;

/// Returns the subagent under which a call is counted, or `None` if it is counted with the
/// session's main history. A guard in observe mode has no influence on this.
pub fn subagent<'c>(path: &GuardPath, call: &'c PreExec) -> Option<&'c str> {
    call.subagent.as_deref().filter(|_| !path.ignores_subagents())
}

/// Returns the view of a call that the repeat and streak limits compare.
pub(crate) fn candidate(call: &PreExec) -> Candidate<'_> {
    Candidate {
        tool: &call.tool,
        digest: call.digest,
    }
}

/// Returns the view of a call that result-aware loop detection uses.
pub(crate) fn current_call(call: &PreExec, is_polling: bool) -> CurrentCall {
    CurrentCall::new(&call.lowercase_tool(), call.digest, is_polling)
}

/// Returns the last allowed call if it has the same tool and parameters as this one.
pub(crate) fn identical_last_call<'h>(history: &'h CallHistory, call: &PreExec) -> Option<&'h LastCall> {
    let last = history.last_call.as_ref();
    last.filter(|last| last.tool == call.tool && last.digest == call.digest)
}

/// Updates the counters that all subagents share for an allowed call. The call is also counted for
/// the limits of guards in observe mode.
pub fn count_allowed_call(session: &mut Session, call: &PreExec, path: &GuardPath, now: Timestamp) {
    session.total_calls = session.total_calls.saturating_add(1);
    session.counters.calls = session.counters.calls.saturating_add(1);
    session.counters.first_call_at = session.counters.first_call_at.or(Some(now));
    // A model call between two denied tool calls does not end the streak of denials.
    if call.model_call.is_none() {
        session.denials = 0;
    }
    count_in_windows(session, call, path, now);
    let rates = Vec::from_iter(path.rates(Mode::Observe));
    if !rates.is_empty() {
        session.counters.rate.record_call(now, &rates);
    }
}

/// Adds an allowed call to the history of the agent or subagent that made it. The history also
/// keeps what the detectors of guards in observe mode (`observed`) need.
pub fn remember_call(
    history: &mut CallHistory,
    call: &PreExec,
    is_polling: bool,
    breakers: &Breakers,
    observed: Option<&Breakers>,
) {
    let observed = observed.unwrap_or(breakers);
    let repeats = identical_last_call(history, call)
        .filter(|_| !is_polling)
        .map_or(0, |last| last.repeats);
    if breakers.loops.or(observed.loops).is_some() {
        let current_call = current_call(call, is_polling);
        history
            .loop_state
            .get_or_insert_default()
            .record_allowed(call.call_number, current_call);
    }
    let repeats = breakers.repeats(repeats, &history.recent, &candidate(call));
    history.last_call = Some(LastCall {
        call_number: call.call_number,
        tool: call.tool.clone(),
        digest: call.digest,
        repeats: repeats.saturating_add(1),
        failed: false,
    });
    remember_recent(
        history,
        call,
        breakers.recent_needed().max(observed.recent_needed()),
    );
}

/// Counts the call in each of its tool's time windows. Limits with the same length share a window.
/// If the session has too many windows, those that are no longer needed are dropped first.
fn count_in_windows(session: &mut Session, call: &PreExec, path: &GuardPath, now: Timestamp) {
    let lengths = window_lengths(path, Mode::Observe);
    if lengths.is_empty() {
        return;
    }
    if session.counters.windows.len().saturating_add(lengths.len()) > WINDOWS_MAX {
        let mode = if session.counters.windows.len() > 2 * WINDOWS_MAX {
            Mode::Enforce
        } else {
            Mode::Observe
        };
        let is_open = open_window_test(path, mode, now);
        session
            .counters
            .windows
            .retain(|(_, length), window| is_open(*length, window));
    }
    let (tool, enforced) = (call.lowercase_tool(), window_lengths(path, Mode::Enforce));
    for length in lengths {
        let (key, is_enforced) = ((tool.clone(), length), enforced.contains(&length));
        // `window_exceeded` limits the number of enforced windows. It denies nothing for a guard in
        // observe mode, so such a guard's windows are limited here.
        if is_enforced
            || session.counters.windows.len() < WINDOWS_MAX
            || session.counters.windows.contains_key(&key)
        {
            let window = session.counters.windows.entry(key).or_default();
            *window = window.at(now, length).with_call();
            window.is_enforced = is_enforced;
        }
    }
}

fn window_lengths(path: &GuardPath, mode: Mode) -> BTreeSet<DurationNs> {
    path.windows(mode).map(|limit| limit.duration).collect()
}

/// Returns a test of whether a window has not ended, and a guard still has a limit of its length.
fn open_window_test(
    path: &GuardPath,
    mode: Mode,
    now: Timestamp,
) -> impl Fn(DurationNs, &session_limits::Window) -> bool {
    let lengths = window_lengths(path, mode);
    move |length, window| {
        now.since(window.start) < length
            && lengths.contains(&length)
            && (window.is_enforced || mode == Mode::Observe)
    }
}

/// Appends a call to the recent calls, and retains only the last `needed`.
fn remember_recent(history: &mut CallHistory, call: &PreExec, needed: usize) {
    if needed > 0 {
        history.recent.push(RecentCall {
            tool: call.tool.clone(),
            digest: call.digest,
            result: None,
        });
        history.recent_numbers.push(call.call_number);
    }
    let excess = history.recent.len().saturating_sub(needed);
    history.recent.drain(..excess);
    history.recent_numbers.drain(..excess);
}

/// Returns whether one of the tool's windows is full, or the call would open too many windows.
pub fn window_exceeded(
    session: &Session,
    call: &PreExec,
    path: &GuardPath,
    mode: Mode,
    now: Timestamp,
) -> bool {
    let tool = call.lowercase_tool();
    let current = |length| {
        let stored = session.counters.windows.get(&(tool.clone(), length));
        stored.copied().unwrap_or_default().at(now, length)
    };
    if path
        .windows(mode)
        .any(|limit| current(limit.duration).is_full(limit.max_calls))
    {
        return true;
    }
    let lengths = window_lengths(path, mode).into_iter();
    let new = lengths.filter(|length| current(*length).calls == 0).count();
    let is_too_many = |existing: usize| new > 0 && existing.saturating_add(new) > WINDOWS_MAX;
    is_too_many(session.counters.windows.len()) && {
        let is_open = open_window_test(path, mode, now);
        is_too_many(
            session
                .counters
                .windows
                .iter()
                .filter(|((_, length), window)| is_open(*length, window))
                .count(),
        )
    }
}

/// Returns the time until all full rates, or all full windows, accept another call.
pub(crate) fn retry_after(
    path: &GuardPath,
    session: &Session,
    call: &PreExec,
    reason: &Reason,
    now: Timestamp,
) -> Option<DurationNs> {
    let tool = call.lowercase_tool();
    let until_window_ends = |limit: Window| {
        let window = session.counters.windows.get(&(tool.clone(), limit.duration))?;
        let is_full = window.at(now, limit.duration).is_full(limit.max_calls);
        is_full.then(|| window.retry_after(now, limit.duration))
    };
    match reason {
        Reason::RateExceeded => path
            .rates(Mode::Enforce)
            .map(|rate| session.counters.rate.retry_after(now, rate))
            .max(),
        Reason::WindowExceeded => path.windows(Mode::Enforce).filter_map(until_window_ends).max(),
        _ => None,
    }
}

/// Records a call's outcome and result, which the breakers use for later calls. `conversation` is the
/// history of the call's conversation, if it has one.
pub fn record_outcome(session: &mut Session, conversation: Option<&mut CallHistory>, report: &PostExec) {
    let failed = !report.success || report.error_signal;
    session.outcomes = session.outcomes.with(failed);
    session.incomplete_calls = 0;
    let number = report.call_number;
    let history = conversation.unwrap_or_else(|| session.histories.containing(number));
    if let Some(loops) = &mut history.loop_state {
        loops.record_outcome(number, failed, report.result);
    }
    let index = history.recent_numbers.iter().position(|recent| *recent == number);
    if let Some(recent) = index.and_then(|index| history.recent.get_mut(index)) {
        recent.result = report.result;
    }
    let last = history.last_call.as_mut();
    if let Some(last) = last.filter(|last| last.call_number == number) {
        last.failed |= failed;
    }
}

/// Removes a call that paused or never started from the state of the repeat and loop detectors.
/// The call still counts toward the limits on the number and rate of calls.
pub(crate) fn forget_incomplete_call(
    session: &mut Session,
    conversation: Option<&mut CallHistory>,
    path: &GuardPath,
    call: &Record<Call>,
    execution: Execution,
) {
    let max = match path.has_explicit_repeat_limit() {
        true => INCOMPLETE_CALLS_WITH_LIMIT_MAX,
        false => INCOMPLETE_CALLS_MAX,
    };
    // A takeover cannot hide a loop, because the second check enters the history instead.
    if execution != Execution::TakenOver {
        if session.incomplete_calls >= max {
            return;
        }
        session.incomplete_calls = session.incomplete_calls.saturating_add(1);
    }
    let number = call.id.1;
    let history = conversation.unwrap_or_else(|| session.histories.containing(number));
    if let Some(loops) = &mut history.loop_state {
        loops.forget_call(number);
    }
    if let Some(index) = history.recent_numbers.iter().position(|recent| *recent == number) {
        history.recent.remove(index);
        history.recent_numbers.remove(index);
    }
    let last = history.last_call.as_mut();
    if let Some(last) = last.filter(|last| last.tool == call.tool && last.digest == call.digest) {
        last.repeats = last.repeats.saturating_sub(1);
    }
}

/// Trips the session if it has reached its token, cost or error rate limit, so that its next call
/// is denied. This also applies to a session that has ended, because an agent could otherwise keep
/// its run going by ending the session before it reports.
pub(crate) fn trip_if_over_limit(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    guard: &Guard,
    call_number: u64,
) -> Result<(), Fault> {
    let Some(reason) = reached_limit(session, guard) else {
        return Ok(());
    };
    let is_run_tripped = runs::of_session(ctx, session)?.is_some_and(|run| run.trip.is_some());
    if session.trip.is_some() || is_run_tripped {
        return Ok(());
    }
    record_trip(ctx, session, reason, call_number)
}

/// Returns the limit on tokens, cost or the error rate that the session has reached.
pub(crate) fn reached_limit(session: &Session, guard: &Guard) -> Option<Reason> {
    if guard.max_tokens.is_some_and(|max| session.counters.tokens >= max) {
        Some(Reason::TokenCeiling)
    } else if guard.max_cost.is_some_and(|max| session.counters.cost >= max) {
        Some(Reason::CostCeiling)
    } else {
        guard
            .breakers
            .error_rate_exceeded(&session.outcomes)
            .then_some(Reason::ErrorRateExceeded)
    }
}

/// Returns whether the first denials by a rule are only warnings. This applies to loop detection
/// (Q6). It also applies to the default repeat limit (R6) for an MCP tool, because hooks and the LLM
/// proxy cannot see whether such a tool only reads.
pub fn warns_first(rule: Rule, call: &PreExec, has_explicit_repeat_limit: bool) -> bool {
    rule == Rule::Q6 || (rule == Rule::R6 && !has_explicit_repeat_limit && call.tool.is_mcp())
}

/// Records a denial by a rule that [warns first](warns_first).
pub fn record_loop_denial(
    history: &mut CallHistory,
    call: &PreExec,
    is_polling: bool,
    guard: &Guard,
    reason: &Reason,
) {
    let current_call = current_call(call, is_polling);
    if let Some(loops) = &mut history.loop_state {
        // The history is kept, so that the repeat limit continues to deny the call.
        if *reason == Reason::MaxRepeatExceeded {
            loops.denials = loops.denials.saturating_add(1);
            return;
        }
        loops.record_denial(current_call, *reason == Reason::LoopDetected);
        // Clear the recent calls, so that the agent starts afresh after the warning.
        if guard.breakers.name_streak.is_some() {
            history.recent.clear();
            history.recent_numbers.clear();
        }
    }
}

/// Returns whether loop detection has denied more calls than the guard tolerates as warnings, so
/// that the circuit breaker must trip. Call this after `record_loop_denial`. A history without loop
/// detection state gets no warnings.
pub fn warnings_exhausted(history: &CallHistory, guard: &Guard) -> bool {
    let loops = history.loop_state.as_ref();
    loops.map_or(u32::MAX, |loops| loops.denials) > guard.breakers.warnings()
}

/// Trips the circuit breaker, records that in the audit log, and invalidates the session's tickets
/// (its single-use authorizations for allowed calls). Nothing changes if the session has already
/// tripped or has ended.
pub(crate) fn trip(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    reason: Reason,
    call_number: u64,
) -> Result<(), Fault> {
    if session.trip.is_some() || session.status == SessionStatus::Terminated {
        return Ok(());
    }
    record_trip(ctx, session, reason, call_number)
}

/// Trips a session that has not tripped yet, together with its run.
fn record_trip(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    reason: Reason,
    call_number: u64,
) -> Result<(), Fault> {
    ctx.record_after(Entry {
        call_number,
        reason: reason.to_string(),
        ..ctx.session_entry(Kind::CircuitTripped, session)
    });
    // Invalidate all tickets that have been issued so far.
    session.tickets_void_to = ctx.next_sequence();
    let trip = Trip {
        reason,
        at: ctx.now(),
        call_number,
        origin: None,
    };
    // A session that only its agent's latch has tripped does not stop its run. The latch trips the
    // run's next session too, and resetting the latch must be enough to let the run start again.
    // The budget and the depth of a delegation end with it, so they do not stop a worker's run either.
    let ends_with_delegation = session.delegation.is_some()
        && matches!(trip.reason, Reason::BudgetExhausted | Reason::Delegation(_));
    if trip.reason != Reason::CircuitOpen
        && !ends_with_delegation
        && let Some(mut run) = runs::of_session(ctx, session)?
    {
        run.trip = Some(Trip {
            origin: Some(session.id.clone()),
            ..trip.clone()
        });
        // If this session has ended, the run may have continued in a newer one.
        if session.ended_at.is_some()
            && let Some(mut open) = runs::open_session(ctx, &run)?.filter(|open| open.trip.is_none())
        {
            open.trip.clone_from(&run.trip);
            open.tickets_void_to = session.tickets_void_to;
            ctx.emit(Event::Tripped {
                session: open.id.clone(),
            });
            ctx.save(open);
        }
        runs::save(ctx, run)?;
    }
    session.trip = Some(trip);
    update_scopes(ctx, session.trip_scopes(), |_, state| {
        state.tripped = state.tripped.saturating_add(1)
    })?;
    ctx.emit(Event::Tripped {
        session: session.id.clone(),
    });
    Ok(())
}

/// Applies a change to the shared state of each scope.
pub(crate) fn update_scopes(
    ctx: &mut ApplyContext<'_>,
    scopes: Vec<ScopeId>,
    change: impl Fn(&ScopeId, &mut ScopeState),
) -> Result<(), Fault> {
    for scope in scopes {
        let mut state = ctx.find_or_default::<ScopeState>(&scope)?;
        change(&scope, &mut state);
        ctx.save_unless_empty(state);
    }
    Ok(())
}

/// Records activity in a session. This does not revive a stale session, which must register again,
/// or one that has ended.
pub(crate) fn record_activity(session: &mut Session, now: Timestamp) {
    match session.status {
        SessionStatus::Active | SessionStatus::Paused => {
            session.last_activity = session.last_activity.max(now);
        }
        SessionStatus::Stale | SessionStatus::Terminated => {}
    }
}

//! Counts the calls of delegated sessions on the root of their tree, so that delegating does not
//! multiply a limit (section 14.2 of the specification).
//!
//! Before a call is decided, its session gets a copy of the root's counters. Afterward, the root
//! gets the updated counters back. Both happen in one command.

use std::borrow::Cow;

use haltgate_decision::{Digest, NanoUsd, Reason, SessionId};

use crate::apply_context::ApplyContext;
use crate::command::PreExec;
use crate::guard::applicable_guards::GuardPath;
use crate::row::{Fault, Hold, LatchScope, Record, Session, TripPolicy, Unsettled};
use crate::step::counters_and_breaker::{record_activity, trip, trip_if_over_limit};

/// Copies the counters that the sessions of a tree share. Like the subagents of one session, they
/// share their call history only if a guard sets a repeat limit or a loop detector.
pub(crate) fn copy(from: &Session, to: &mut Session, path: &GuardPath) {
    (to.counters.first_call_at, to.denials) = (from.counters.first_call_at, from.denials);
    to.held = from.held;
    to.counters.rate.clone_from(&from.counters.rate);
    to.counters.windows.clone_from(&from.counters.windows);
    if path.ignores_subagents() {
        to.histories.clone_from(&from.histories);
    }
}

/// Returns the number that identifies a delegated session's call in the history of the root, where
/// the call numbers of different sessions would collide.
pub(crate) fn history_number(session: &SessionId, call_number: u64) -> u64 {
    Digest::sha256(session.as_str().as_bytes()).leading_numbers().0 ^ call_number
}

/// Returns the call with the number under which the call history stores it.
pub(crate) fn history_call<'c>(call: &'c PreExec, path: &GuardPath) -> Cow<'c, PreExec> {
    let mut call = Cow::Borrowed(call);
    if path.root().is_some() && path.ignores_subagents() {
        call.to_mut().call_number = history_number(&call.session, call.call_number);
    }
    call
}

/// Loads the root of a delegated session for an update. Returns `None` for any other session.
pub(crate) fn root(ctx: &ApplyContext<'_>, session: &Session) -> Result<Option<Record<Session>>, Fault> {
    session.ancestors().last().map_or(Ok(None), |id| ctx.find(id))
}

/// Updates the root after a verdict. `was_tripped` is whether the session's circuit breaker was
/// already open before the call.
pub(crate) fn count_verdict(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    path: &GuardPath,
    is_allowed: bool,
    was_tripped: bool,
) -> Result<(), Fault> {
    // A worker that has been stopped must not be able to affect the rest of the tree.
    if was_tripped || session.ended_at.is_some() {
        return Ok(());
    }
    let Some(mut root) = root(ctx, session)? else {
        return Ok(());
    };
    copy(session, &mut root, path);
    root.total_calls = root.total_calls.saturating_add(is_allowed.into());
    root.counters.calls = root.counters.calls.saturating_add(is_allowed.into());
    record_activity(&mut root, ctx.now());
    if let Some(new) = session.trip.as_ref().filter(|new| trips_root(&new.reason, path)) {
        trip(ctx, &mut root, new.reason.clone(), 0)?;
    }
    ctx.save(root);
    Ok(())
}

/// Returns whether the trip of a delegated session also trips the root. Otherwise an agent could
/// make each risky call in a new child and never be stopped.
fn trips_root(reason: &Reason, path: &GuardPath) -> bool {
    match reason {
        _ if path.effective().trip_policy == TripPolicy::EveryDenial => true,
        Reason::BudgetExhausted | Reason::Delegation(_) => false,
        Reason::MaxRepeatExceeded
        | Reason::NameRepeatExceeded
        | Reason::RetryStorm
        | Reason::LoopDetected => {
            path.ignores_subagents() || path.effective().latch_scope == LatchScope::Agent
        }
        _ => true,
    }
}

/// Returns the part of a late report's tokens that the root did not count when the hold expired, and
/// deducts the rest from the hold for later reports.
pub(crate) fn uncounted_tokens(hold: &mut Hold, reported: u64) -> u64 {
    let (Some(counted), Unsettled::Charge) = (hold.model_tokens, hold.unsettled) else {
        return reported;
    };
    hold.model_tokens = Some(counted.saturating_sub(reported));
    reported.saturating_sub(counted)
}

/// Adds the cost and tokens of a descendant's call to the root, and saves the root.
pub(crate) fn count_usage(
    ctx: &mut ApplyContext<'_>,
    mut root: Record<Session>,
    path: &GuardPath,
    cost: NanoUsd,
    tokens: u64,
) -> Result<(), Fault> {
    root.counters.cost = root.counters.cost.saturating_add(cost);
    root.counters.tokens = root.counters.tokens.saturating_add(tokens);
    trip_if_over_limit(ctx, &mut root, path.effective(), 0)?;
    ctx.save(root);
    Ok(())
}

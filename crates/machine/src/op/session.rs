//! The commands that act on existing sessions: an agent's heartbeats and its request to end a
//! session, and an operator's actions on sessions, their labels and their circuit breakers.
//!
//! A session trips when its circuit breaker opens, and its calls are then denied until an operator
//! resets it. A label is a mark on a session that policy rules can test, for example that it has
//! read untrusted data. A session is stale if it has sent no recent call or heartbeat. A cluster
//! operator is a caller that belongs to no organization. In a reply, the sequence number 0 means
//! that the command wrote no audit entry.

use audit::{Entry, Kind};
use decision::breaker::session_limits::RateWindow;
use decision::{Keyword, NanoUsd, Outcomes, Reason};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{ClearLabels, ControlSession, EndSession, RecordHeartbeats, ResetLatch, SessionAction};
use crate::event::Event;
use crate::guard::evaluate;
use crate::refusal::{AccessError, InvalidError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{Fault, Record, Requester, ScopeState, Session, SessionStatus};
use crate::scope::AccountId;
use crate::step::approval::cancel_all;
use crate::step::counters_and_breaker::{record_activity, update_scopes};
use crate::step::session::{WORK_PER_COMMAND_MAX, release_session_key, terminate};
use crate::version;

/// Updates the last activity of the sessions from which a node has received heartbeats.
pub(crate) fn record_heartbeats(ctx: &mut ApplyContext<'_>, heartbeats: &RecordHeartbeats) -> ApplyResult {
    for id in &heartbeats.sessions {
        let Some(mut session) = ctx.find::<Session>(id)? else {
            continue;
        };
        let before = session.last_activity;
        record_activity(&mut session, ctx.now());
        if session.last_activity != before {
            ctx.save(session);
        }
    }
    Ok(Reply::Done(ctx.position(0)))
}

/// Ends a session at its agent's request.
pub(crate) fn end(ctx: &mut ApplyContext<'_>, end: &EndSession) -> ApplyResult {
    let mut session = ctx.session_for_agent(&end.by, &end.session)?;
    let sequence = match session.status {
        // Ending a session again has no effect.
        SessionStatus::Terminated => 0,
        SessionStatus::Active | SessionStatus::Paused | SessionStatus::Stale => {
            // The test version differs only in this text, so that tests can observe which state
            // machine version is active.
            let reason = if ctx.version() >= version::TEST_VERSION {
                "ended by its agent (test version)"
            } else {
                "ended by its agent"
            };
            release_session_key(ctx, &mut session);
            terminate(ctx, session, &end.by.name, reason, WORK_PER_COMMAND_MAX)?.sequence
        }
    };
    Ok(Reply::Session(SessionStatus::Terminated, ctx.position(sequence)))
}

/// Applies an operator's action to a session: reset its circuit breaker, pause, resume or terminate
/// it.
pub(crate) fn control(ctx: &mut ApplyContext<'_>, action: &ControlSession) -> ApplyResult {
    let session = ctx.accessible_session(&action.by, &action.session)?;
    if action.action == SessionAction::Resume
        && action.by.organization.is_some()
        && session.paused_by_cluster_operator.is_some()
    {
        return Err(ctx.permission_denied(&action.by, AccessError::PausedByClusterOperator(session.id)));
    }
    ctx.idempotent(Requester::identity(&action.by), &action.request, |ctx| {
        check_applicable(action.action, &session)?;
        apply_action(ctx, action, session)
    })
}

/// Checks that the action makes sense in the session's current state.
fn check_applicable(action: SessionAction, session: &Session) -> Result<(), PreconditionError> {
    Err(match (action, session.status) {
        (
            SessionAction::Pause | SessionAction::Resume | SessionAction::Terminate,
            SessionStatus::Terminated,
        ) => PreconditionError::SessionEnded,
        (SessionAction::ResetCircuit, _) if session.trip.is_none() => PreconditionError::NotTripped,
        (SessionAction::Pause, SessionStatus::Stale) => PreconditionError::SessionStale,
        (SessionAction::Resume, SessionStatus::Active | SessionStatus::Stale) => PreconditionError::NotPaused,
        _ => return Ok(()),
    })
}

fn apply_action(
    ctx: &mut ApplyContext<'_>,
    action: &ControlSession,
    mut session: Record<Session>,
) -> ApplyResult {
    let kind = match action.action {
        SessionAction::Terminate => {
            let (by, reason) = (&action.by.name, &action.justification);
            let sequence = terminate(ctx, session, by, reason, WORK_PER_COMMAND_MAX)?.sequence;
            return Ok(Reply::Session(SessionStatus::Terminated, ctx.position(sequence)));
        }
        SessionAction::ResetCircuit => {
            reset_circuit(ctx, &mut session)?;
            Kind::CircuitReset
        }
        SessionAction::Pause => {
            session.status = SessionStatus::Paused;
            session.paused_by_operator = true;
            if action.by.organization.is_none() {
                session.paused_by_cluster_operator = Some(action.by.name.clone());
            }
            // Invalidate all tickets that have been issued so far.
            session.tickets_void_to = ctx.next_sequence();
            Kind::SessionPaused
        }
        SessionAction::Resume => {
            session.paused_by_operator = false;
            session.paused_by_cluster_operator = None;
            cancel_all(ctx, &mut session)?;
            session.status = SessionStatus::Active;
            // Resuming counts as activity. Otherwise the session could become stale immediately.
            session.last_activity = ctx.now();
            Kind::SessionUnpaused
        }
    };
    let sequence = ctx.record(Entry {
        operator_id: action.by.name.clone(),
        reason: action.justification.clone(),
        request_id: action.request.id.as_str().to_owned(),
        ..ctx.session_entry(kind, &session)
    });
    let reply = Reply::Session(session.status, ctx.position(sequence));
    ctx.save(session);
    Ok(reply)
}

/// Closes the circuit breaker and clears the counter that tripped it, so that it does not trip
/// again immediately. All other counters are unchanged.
fn reset_circuit(ctx: &mut ApplyContext<'_>, session: &mut Record<Session>) -> Result<(), Fault> {
    let Some(trip) = session.trip.take() else {
        return Ok(());
    };
    ctx.emit(Event::CircuitReset {
        session: session.id.clone(),
    });
    match trip.reason {
        Reason::GlobalLimit => session.total_calls_base = session.total_calls,
        Reason::Timeout => session.first_call_at = None,
        Reason::WindowExceeded => session.windows.clear(),
        Reason::RateExceeded => session.rate = RateWindow::default(),
        Reason::ErrorRateExceeded => session.outcomes = Outcomes::default(),
        Reason::ConsecutiveDenials => session.denials = 0,
        Reason::TokenCeiling => session.tokens = 0,
        Reason::CostCeiling => session.cost = NanoUsd::ZERO,
        Reason::NameRepeatExceeded | Reason::RetryStorm | Reason::LoopDetected => {
            session.loop_state = None;
            session.recent.clear();
            session.recent_numbers.clear();
        }
        Reason::MaxRepeatExceeded => {
            if let Some(last) = session.last_call.as_mut() {
                last.repeats = 0;
                last.failed = false;
            }
        }
        // The other reasons have no counter. The operator must remove their cause.
        _ => {}
    }
    // The session's organization, agent and guard now have one tripped session fewer.
    update_scopes(ctx, session, |_, state| state.reset_one())
}

/// Removes labels from a session and its agent. An empty list removes all labels. This is the only
/// way for a session to lose a label.
pub(crate) fn clear_labels(ctx: &mut ApplyContext<'_>, clear: &ClearLabels) -> ApplyResult {
    let mut session = ctx.accessible_session(&clear.by, &clear.session)?;
    ctx.idempotent(Requester::identity(&clear.by), &clear.request, |ctx| {
        let is_cleared = |label: &Keyword| clear.labels.is_empty() || clear.labels.contains(label);
        let mut cleared = evaluate::labels(&*ctx.rows, &session, ctx.now())?;
        cleared.0.retain(|label, _| is_cleared(label));
        if let Some(absent) = clear.labels.iter().find(|label| !cleared.0.contains_key(*label)) {
            return Err(PreconditionError::LabelNotSet(absent.clone()).into());
        }
        if cleared.is_empty() {
            return Err(PreconditionError::NoLabels.into());
        }
        let mut remaining = session.labels.take().unwrap_or_default();
        remaining.0.retain(|label, _| !is_cleared(label));
        session.labels = (!remaining.is_empty()).then_some(remaining);
        let mut state = ctx.find_or_default::<ScopeState>(&session.agent_scope())?;
        if let Some(retained) = &mut state.labels {
            // `expire` also removes the labels whose expiry time has just been deleted.
            retained.until.retain(|label, _| !is_cleared(label));
            retained.expire(ctx.now());
            ctx.save(state);
        }
        let sequence = ctx.record(Entry {
            operator_id: clear.by.name.clone(),
            request_id: clear.request.id.as_str().to_owned(),
            reason: clear.justification.clone(),
            detail: cleared.to_string(),
            ..ctx.session_entry(Kind::LabelsCleared, &session)
        });
        ctx.save(session);
        Ok(Reply::Done(ctx.position(sequence)))
    })
}

/// Resets the latch of an agent or a named guard.
///
/// When a session's circuit breaker trips, it can also block other sessions of the same agent or
/// guard. That block is called a latch. It lasts until an operator resets it, even if the session
/// that tripped has been deleted.
pub(crate) fn reset_latch(ctx: &mut ApplyContext<'_>, reset: &ResetLatch) -> ApplyResult {
    if !matches!(reset.scope, AccountId::Agent(..) | AccountId::Guard(..)) {
        return Err(InvalidError::LatchScope.into());
    }
    let organization_id = ctx.check_scope_access(&reset.by, &reset.scope.clone().into())?;
    ctx.idempotent(Requester::identity(&reset.by), &reset.request, |ctx| {
        let mut state = ctx.find_or_default::<ScopeState>(&reset.scope)?;
        if !state.is_latched() {
            return Err(PreconditionError::NotLatched(reset.scope.clone()).into());
        }
        state.reset();
        ctx.save_unless_empty(state);
        let sequence = ctx.record(Entry {
            organization_id,
            detail: reset.scope.to_string(),
            ..ctx.admin_entry(Kind::LatchReset, &reset.by, &reset.request, &reset.justification)
        });
        Ok(Reply::Done(ctx.position(sequence)))
    })
}

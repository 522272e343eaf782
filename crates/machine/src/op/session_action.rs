//! Applies an operator's action to a session: reset its circuit breaker, pause, resume or terminate
//! it.

use audit::{Entry, Kind};
use decision::breaker::limits::RateWindow;
use decision::{NanoUsd, Outcomes, Reason};

use crate::command::{ControlSession, SessionAction};
use crate::context::{ApplyContext, ApplyResult};
use crate::event::Event;
use crate::refusal::{AccessError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{Fault, Record, Requester, Session, SessionStatus};
use crate::step::approval::cancel_all;
use crate::step::counters::update_scopes;
use crate::step::session::{WORK_PER_COMMAND_MAX, terminate};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, action: &ControlSession) -> ApplyResult {
    let session = ctx.accessible_session(&action.by, &action.session)?;
    if action.action == SessionAction::Resume
        && action.by.organization.is_some()
        && session.paused_by_cluster_operator.is_some()
    {
        return Err(ctx.permission_denied(&action.by, AccessError::PausedByClusterOperator(session.id)));
    }
    ctx.idempotent(Requester::identity(&action.by), &action.request, |ctx| {
        check_applicable(action.action, &session)?;
        execute(ctx, action, session)
    })
}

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

fn execute(ctx: &mut ApplyContext<'_>, action: &ControlSession, mut session: Record<Session>) -> ApplyResult {
    let kind = match action.action {
        SessionAction::Terminate => {
            let ended = terminate(
                ctx,
                session,
                &action.by.name,
                &action.justification,
                WORK_PER_COMMAND_MAX,
            )?;
            return Ok(Reply::Session(
                SessionStatus::Terminated,
                ctx.position(ended.sequence),
            ));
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
    update_scopes(ctx, session, |_, state| state.reset_one())
}

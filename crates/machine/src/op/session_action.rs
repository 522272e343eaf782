//! Applies an operator's action to a session: reset its circuit breaker, pause, resume or terminate
//! it.

use audit::{Entry, Kind};
use decision::breaker::limits::RateWindow;
use decision::{NanoUsd, Outcomes, Reason};

use crate::command::{SessionAct, SessionAction};
use crate::context::{ApplyContext, ApplyResult};
use crate::event::Event;
use crate::refusal::{AccessError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{Fault, Record, Requester, Session, SessionStatus};
use crate::step::approval::cancel_all;
use crate::step::counters::tally;
use crate::step::session::{DUE_MAX, terminate};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, act: &SessionAct) -> ApplyResult {
    let session = turn.session_in_reach(&act.by, &act.session)?;
    if act.act == SessionAction::Resume
        && act.by.organization.is_some()
        && session.paused_by_provider.is_some()
    {
        return Err(turn.permission_denied(&act.by, AccessError::PausedByClusterOperator(session.id)));
    }
    turn.idempotent(Requester::identity(&act.by), &act.request, |turn| {
        check_applicable(act.act, &session)?;
        carry_out(turn, act, session)
    })
}

fn check_applicable(act: SessionAction, session: &Session) -> Result<(), PreconditionError> {
    Err(match (act, session.status) {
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

fn carry_out(turn: &mut ApplyContext<'_>, act: &SessionAct, mut session: Record<Session>) -> ApplyResult {
    let kind = match act.act {
        SessionAction::Terminate => {
            let ended = terminate(turn, session, &act.by.name, &act.justification, DUE_MAX)?;
            return Ok(Reply::Session(
                SessionStatus::Terminated,
                turn.place(ended.sequence),
            ));
        }
        SessionAction::ResetCircuit => {
            reset_circuit(turn, &mut session)?;
            Kind::CircuitReset
        }
        SessionAction::Pause => {
            session.status = SessionStatus::Paused;
            session.paused_by_operator = true;
            if act.by.organization.is_none() {
                session.paused_by_provider = Some(act.by.name.clone());
            }
            session.tickets_void_to = turn.next_sequence();
            Kind::SessionPaused
        }
        SessionAction::Resume => {
            session.paused_by_operator = false;
            session.paused_by_provider = None;
            cancel_all(turn, &mut session)?;
            session.status = SessionStatus::Active;
            // Resuming counts as activity. Otherwise the session could become stale immediately.
            session.last_activity = turn.now();
            Kind::SessionUnpaused
        }
    };
    let sequence = turn.record(Entry {
        operator_id: act.by.name.clone(),
        reason: act.justification.clone(),
        request_id: act.request.id.as_str().to_owned(),
        ..turn.entry_of(kind, &session)
    });
    let reply = Reply::Session(session.status, turn.place(sequence));
    turn.save(session);
    Ok(reply)
}

/// Closes the circuit breaker and clears the counter that tripped it, so that it does not trip
/// again immediately. All other counters are unchanged.
fn reset_circuit(turn: &mut ApplyContext<'_>, session: &mut Record<Session>) -> Result<(), Fault> {
    let Some(trip) = session.trip.take() else {
        return Ok(());
    };
    turn.emit(Event::CircuitReset {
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
            session.trail = None;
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
    tally(turn, session, |_, tally| tally.reset_one())
}

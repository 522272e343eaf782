//! The life cycle of sessions: creation, idle timeout, termination and deletion (section 14 of the
//! specification).

use audit::{Entry, Kind};
use decision::{GuardId, RequestId, SessionId};

use crate::active_halts;
use crate::context::ApplyContext;
use crate::event::Event;
use crate::guard::path::{GuardPath, branch};
use crate::row::{
    Account, Fault, GuardMembership, Key, Latch, LatchScope, Record, Requester, Run, SESSION_IDLE,
    SESSION_KEPT, ScopeState, Session, SessionStatus, Table, Timer, Trip,
};
use crate::scope::{AccountId, Scope};
use crate::step::counters::tally;
use crate::step::hold_expiry::expire_hold;
use crate::step::{approval, halts, labels};

/// The approximate number of timers and rows that one command processes. The rest is left to the
/// next command, so that no log entry takes long to apply.
pub(crate) const DUE_MAX: usize = 256;
// INVARIANT: a timer schedules its successor strictly later, so one command never fires both.

/// Schedules the first check of whether the session has been idle for too long.
pub(crate) fn arm_idle(turn: &mut ApplyContext<'_>, session: &Session, id: &SessionId) {
    turn.schedule(turn.now().plus(session.ttl()), Timer::SessionIdle(id.clone()));
}

/// Saves a new session with its indexes, and adds it to the counts of its scopes.
pub(crate) fn insert(turn: &mut ApplyContext<'_>, session: Record<Session>) -> Result<(), Fault> {
    tally(turn, &session, |_, tally| {
        tally.open = tally.open.saturating_add(1);
    })?;
    of_guards(turn, &session, ScopeState::enter)?;
    turn.mark(index(&session));
    if let Some(id) = run_of(&session) {
        // A session that still has this key is past its retention period and is being deleted.
        if let Some(before) = turn.find::<Run>(&id)? {
            let mut before = turn.require::<Session>(&before.session)?;
            before.key = None;
            turn.save(before);
        }
        let run = Run {
            session: session.id.clone(),
        };
        turn.save(Record::new(id, run));
    }
    turn.save(session);
    Ok(())
}

/// Returns the ID of the session's row in the session key index, if it has a key.
fn run_of(session: &Session) -> Option<<Run as Table>::Id> {
    let key = session.key.clone()?;
    Some((session.organization.clone(), session.agent.clone(), key))
}

/// Frees the session's key, so that registering with it opens a new session. This is not done when
/// an operator terminates the session.
pub(crate) fn forget_run(turn: &mut ApplyContext<'_>, session: &mut Session) {
    if let Some(id) = run_of(session) {
        turn.remove::<Run>(&id);
        session.key = None;
    }
}

/// Applies a change to the agent's membership in each named guard on the session's branch.
fn of_guards(
    turn: &mut ApplyContext<'_>,
    session: &Session,
    change: impl Fn(&mut ScopeState, &GuardId),
) -> Result<(), Fault> {
    if session.guard.is_none() {
        return Ok(());
    }
    let named = branch(&*turn.rows, &session.organization, session.guard.as_ref())?;
    tally(turn, session, |of, tally| {
        if matches!(of, AccountId::Agent(..)) {
            named
                .iter()
                .filter_map(|(scope, _)| scope.named())
                .for_each(|guard| change(tally, guard));
        }
    })
}

fn index(session: &Record<Session>) -> Key {
    Key::SessionOf(
        session.organization.clone(),
        session.agent.clone(),
        session.id.clone(),
    )
}

/// The result of ending a session: its audit entry and the number of holds that were settled.
pub(crate) struct Ended {
    pub sequence: u64,
    pub settled: usize,
}

/// Ends a session. This cancels its pending calls, settles up to `limit` holds, and schedules
/// timers for the remaining holds and for its deletion.
pub(crate) fn terminate(
    turn: &mut ApplyContext<'_>,
    mut session: Record<Session>,
    by: &str,
    why: &str,
    limit: usize,
) -> Result<Ended, Fault> {
    approval::cancel_all(turn, &mut session)?;
    session.status = SessionStatus::Terminated;
    session.ended_at = Some(turn.now());
    let now = turn.now();
    tally(turn, &session, |_, tally| {
        tally.open = tally.open.saturating_sub(1);
    })?;
    of_guards(turn, &session, |tally, guard| tally.leave(guard, now))?;
    labels::leave(turn, &session)?;
    let sequence = turn.record(Entry {
        operator_id: by.to_owned(),
        reason: why.to_owned(),
        ..turn.entry_of(Kind::SessionEnded, &session)
    });
    let (id, kept) = (session.id.clone(), session.kept());
    turn.save(session);
    turn.schedule(turn.now().plus(kept), Timer::SessionRemoval(id.clone()));
    let settled = settle_ended(turn, &id, limit)?;
    turn.emit(Event::SessionClosed { session: id });
    Ok(Ended { sequence, settled })
}

/// Ends the session if it has been idle for too long, and otherwise schedules the next check.
/// Returns the number of rows that it processed.
pub(crate) fn idle(turn: &mut ApplyContext<'_>, id: SessionId, left: usize) -> Result<usize, Fault> {
    let Some(mut session) = turn.find::<Session>(&id)? else {
        return Ok(1);
    };
    let now = turn.now();
    // Heartbeats could not be recorded while there was no leader, so that time does not count.
    let led = turn.cluster.led;
    let heard = session
        .last_activity
        .max(led.map_or(session.last_activity, |led| led.since));
    let end = heard.plus(session.ttl());
    let again = match session.status {
        SessionStatus::Terminated => return Ok(1),
        SessionStatus::Stale | SessionStatus::Paused if now >= end => {
            forget_run(turn, &mut session);
            return Ok(terminate(turn, session, "", "idle timeout", left)?.settled);
        }
        SessionStatus::Stale => end,
        // The session was active in the meantime, has a pending call, or is within a new leader's
        // grace period.
        SessionStatus::Active | SessionStatus::Paused => end.max(now.plus(SESSION_IDLE)),
    };
    turn.schedule(again.max(now.just_after()), Timer::SessionIdle(id));
    Ok(1)
}

/// Settles up to `limit` holds of an ended session, and returns how many it settled.
pub(crate) fn settle_ended(
    turn: &mut ApplyContext<'_>,
    id: &SessionId,
    limit: usize,
) -> Result<usize, Fault> {
    if turn.find::<Session>(id)?.is_none() {
        return Ok(0);
    }
    let mut settled = 0_usize;
    let mut from = 0_u64;
    loop {
        // The scan also returns expired holds, but no more than fit in the call window.
        let until = Key::Hold(id.clone(), u64::MAX);
        let most = DUE_MAX.min(limit.saturating_add(1));
        let page = turn.scan(&Key::Hold(id.clone(), from), &until, most)?;
        let last = page.len() < most;
        for (key, _) in page {
            let Key::Hold(_, number) = key else {
                return Err(Fault::WrongRow(key));
            };
            if settled == limit {
                turn.schedule(turn.now().just_after(), Timer::SessionEnd(id.clone()));
                return Ok(settled);
            }
            if expire_hold(turn, id, number, "session ended")? {
                settled = settled.saturating_add(1);
            }
            from = number.saturating_add(1);
        }
        if last {
            return Ok(settled);
        }
    }
}

/// Deletes up to `limit` rows of an ended session, and returns how many it processed. The session's
/// own row is deleted last.
pub(crate) fn remove(turn: &mut ApplyContext<'_>, id: SessionId, limit: usize) -> Result<usize, Fault> {
    let Some(session) = turn.find::<Session>(&id)? else {
        return Ok(1);
    };
    if follows_a_halt(turn, &session)? {
        turn.schedule(turn.now().plus(SESSION_KEPT), Timer::SessionRemoval(id));
        return Ok(1);
    }
    // After a long outage, holds may still be open. They must be settled before their rows are
    // deleted.
    let settled = settle_ended(turn, &id, limit)?;
    let mut left = limit.saturating_sub(settled);
    for (from, until) in &ranges(&id) {
        if left == 0 {
            break;
        }
        for (key, _) in turn.scan(from, until, left)? {
            turn.unmark(key);
            left = left.saturating_sub(1);
        }
    }
    if left == 0 {
        turn.schedule(turn.now().just_after(), Timer::SessionRemoval(id));
        return Ok(limit);
    }
    if let Some(trip) = session.trip.clone() {
        lose_tripped(turn, &session, &trip)?;
    }
    of_guards(turn, &session, ScopeState::forget)?;
    turn.remove::<Account>(&AccountId::Session(id.clone()));
    // The halt of a deleted session could never be released, and its ID is never reused.
    halts::forget(turn, &Scope::Session(id.clone()))?;
    turn.unmark(index(&session));
    if let Some(run) = run_of(&session) {
        turn.remove::<Run>(&run);
    }
    turn.remove::<Session>(&id);
    Ok(limit.saturating_sub(left))
}

/// Returns whether this ended session ties its agent to a halted guard. Its rows must then stay
/// until the halt is released.
fn follows_a_halt(turn: &ApplyContext<'_>, session: &Session) -> Result<bool, Fault> {
    let stay = GuardMembership {
        left_at: session.ended_at,
        ..GuardMembership::default()
    };
    for (scope, _) in branch(&*turn.rows, &session.organization, session.guard.as_ref())? {
        if let Some(guard) = scope.named()
            && active_halts::of_guard(&*turn.rows, &session.organization, guard, &stay)?.is_some()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Updates the scopes of a tripped session that is being deleted. The latch of its guard remains,
/// and so does that of its agent if `latch_scope` is the agent.
fn lose_tripped(turn: &mut ApplyContext<'_>, session: &Record<Session>, trip: &Trip) -> Result<(), Fault> {
    let of_agent = GuardPath::of(&*turn.rows, session)?.effective().latch_scope == LatchScope::Agent;
    tally(turn, session, |of, tally| {
        let latches = match of {
            AccountId::Guard(..) => true,
            AccountId::Agent(..) => of_agent,
            AccountId::Organization(_) | AccountId::Session(_) => false,
        };
        if latches {
            tally.lose_one(|| Latch {
                reason: trip.reason.clone(),
                at: trip.at,
                session: session.id.clone(),
            });
        } else {
            tally.fewer_tripped();
        }
    })
}

/// Returns the key ranges of a session's rows in the order in which they are deleted. A row is
/// deleted before the rows that it refers to.
fn ranges(id: &SessionId) -> [(Key, Key); 4] {
    let by = Requester::Session(id.clone());
    [
        (
            Key::Request(by.clone(), RequestId::below_all()),
            Key::Request(by, RequestId::above_all()),
        ),
        (Key::Hold(id.clone(), 0), Key::Hold(id.clone(), u64::MAX)),
        (Key::Call(id.clone(), 0), Key::Call(id.clone(), u64::MAX)),
        (Key::Nonces(id.clone(), 0), Key::Nonces(id.clone(), u64::MAX)),
    ]
}

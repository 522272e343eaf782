//! Sessions: opened, silent, ended, removed.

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

/// Works done and rows gone through by one command, about: what is left waits for the next, so that no
/// entry takes long to apply.
pub(crate) const DUE_MAX: usize = 256;
// INVARIANT: what a work arms anew is of a later instant, so that no command does it twice.

/// Schedules the first check of whether the session has been idle for too long.
pub(crate) fn arm_idle(turn: &mut ApplyContext<'_>, session: &Session, id: &SessionId) {
    turn.schedule(turn.now().plus(session.ttl()), Timer::SessionIdle(id.clone()));
}

/// Writes a new session, its index, and counts it.
pub(crate) fn insert(turn: &mut ApplyContext<'_>, session: Record<Session>) -> Result<(), Fault> {
    tally(turn, &session, |_, tally| {
        tally.open = tally.open.saturating_add(1);
    })?;
    of_guards(turn, &session, ScopeState::enter)?;
    turn.mark(index(&session));
    if let Some(id) = run_of(&session) {
        // Whoever has the name still is past its time, and its rows are being removed.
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

/// What the session's agent finds it by.
fn run_of(session: &Session) -> Option<<Run as Table>::Id> {
    let key = session.key.clone()?;
    Some((session.organization.clone(), session.agent.clone(), key))
}

/// Its agent, or nobody, ends the session: whoever names the run again opens another one.
pub(crate) fn forget_run(turn: &mut ApplyContext<'_>, session: &mut Session) {
    if let Some(id) = run_of(session) {
        turn.remove::<Run>(&id);
        session.key = None;
    }
}

/// Changes what an agent's tally says of the guards that a session is under.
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

/// A session's end: its entry, and how many holds were settled with it.
pub(crate) struct Ended {
    pub sequence: u64,
    pub settled: usize,
}

/// Ends a session: what waits is cancelled, what is held is settled (so many at once), the rows stay for a
/// while.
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

/// Looks whether a session was heard from; arms the next look. Gives how many rows that took.
pub(crate) fn idle(turn: &mut ApplyContext<'_>, id: SessionId, left: usize) -> Result<usize, Fault> {
    let Some(mut session) = turn.find::<Session>(&id)? else {
        return Ok(1);
    };
    let now = turn.now();
    // Nobody was heard while there was no leader.
    let led = turn.cluster.led;
    let heard = session
        .last_activity
        .max(led.map_or(session.last_activity, |led| led.since));
    let end = heard.plus(session.ttl());
    let again = match session.status {
        SessionStatus::Terminated => return Ok(1),
        SessionStatus::Stale | SessionStatus::Paused if now >= end => {
            forget_run(turn, &mut session);
            return Ok(terminate(turn, session, "", "silent for too long", left)?.settled);
        }
        SessionStatus::Stale => end,
        // Heard from meanwhile, or waiting for people, or granted a new leader's period.
        SessionStatus::Active | SessionStatus::Paused => end.max(now.plus(SESSION_IDLE)),
    };
    turn.schedule(again.max(now.just_after()), Timer::SessionIdle(id));
    Ok(1)
}

/// Settles what an ended session holds, so many holds at a time; gives how many it did.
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
        // Holds that time has closed are among them, at most as many as the window has calls.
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

/// Removes an ended session's rows, so many at a time, its own row last; gives how many it did.
pub(crate) fn remove(turn: &mut ApplyContext<'_>, id: SessionId, limit: usize) -> Result<usize, Fault> {
    let Some(session) = turn.find::<Session>(&id)? else {
        return Ok(1);
    };
    if follows_a_halt(turn, &session)? {
        turn.schedule(turn.now().plus(SESSION_KEPT), Timer::SessionRemoval(id));
        return Ok(1);
    }
    // After a long outage its holds may be open still: their money goes back to the accounts first.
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
    // A halt of what is gone could never be released: its id comes to nobody again.
    halts::forget(turn, &Scope::Session(id.clone()))?;
    turn.unmark(index(&session));
    if let Some(run) = run_of(&session) {
        turn.remove::<Run>(&run);
    }
    turn.remove::<Session>(&id);
    Ok(limit.saturating_sub(left))
}

/// Says whether an ended session is why its agent's others are stopped: its rows stay until that halt is released.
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

/// The latches above a tripped session outlive it: a guard's, and an agent's where its guards say so.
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

/// A session's rows; what names another row goes before the row that it names.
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

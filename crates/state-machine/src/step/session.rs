//! The life cycle of sessions: creation, idle timeout, termination and deletion (section 14 of the
//! specification).
//!
//! An ended session is retained for a while, for late reports and queries, and is then deleted. A
//! session can have too many holds and rows for one command, so the functions that settle or delete
//! them take a `limit` and schedule a timer for the rest.
//!
//! A session is stale if it has sent no recent call or heartbeat. A session's scopes are its
//! organization, its agent and the named guard that it registered under, each of which counts its
//! sessions.

use haltgate_audit::{Entry, Kind};
use haltgate_decision::{DurationNs, GuardId, RequestId, SessionId, Timestamp};

use crate::active_halts;
use crate::apply_context::ApplyContext;
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::row::delegation::credential_id;
use crate::row::session::{EVICTED_SESSIONS_MAX, KEYED_SESSION_TTL};
use crate::row::{
    BalanceId, Credential, Fault, GuardMembership, Key, Latch, LatchScope, Record, Requester,
    SESSION_RETENTION, SESSION_STALE_AFTER, ScopeState, Session, SessionStatus, SharedGuard, Timer, Trip,
};
use crate::scope::{GuardScope, Scope, ScopeId};
use crate::step::counters_and_breaker::update_scopes;
use crate::step::hold_expiry::expire_hold;
use crate::step::{approval, balances, call_retention, guard_audit, halts, labels, run_limits, runs};
use crate::work_limit::PAGE_ROWS;

/// The approximate number of timers and rows that one command processes. The rest is left to the
/// next command, so that no log entry takes long to apply.
///
/// INVARIANT: a timer that continues unfinished work is scheduled for a strictly later time, so the
/// command that scheduled it never fires it.
pub(crate) const WORK_PER_COMMAND_MAX: usize = 256;

/// Saves a new session with its indexes, and adds it to the counts of its scopes.
pub(crate) fn insert(ctx: &mut ApplyContext<'_>, session: Record<Session>) -> Result<(), Fault> {
    update_scopes(ctx, session.scopes(), |_, state| {
        state.open = state.open.saturating_add(1);
    })?;
    update_memberships(ctx, &session, ScopeState::enter)?;
    ctx.put_key(index_key(&session));
    for ancestor in session.ancestors() {
        ctx.put_key(Key::Descendant(ancestor.clone(), session.id.clone()));
    }
    ctx.save(session);
    Ok(())
}

/// Applies a change to the agent's membership in the session's named guard and each of its
/// ancestors. A membership counts the agent's sessions under a guard, so that halting the guard can
/// halt all of the agent's sessions.
fn update_memberships(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    change: impl Fn(&mut ScopeState, &GuardId),
) -> Result<(), Fault> {
    if session.guard.is_none() {
        return Ok(());
    }
    update_scopes(ctx, session.scopes(), |scope, state| {
        if matches!(scope, ScopeId::Agent(..)) {
            for guard in session.guard_names() {
                change(state, guard);
            }
        }
    })
}

fn index_key(session: &Record<Session>) -> Key {
    let (organization, agent) = (session.organization.clone(), session.agent.clone());
    Key::SessionIndex(organization, agent, session.id.clone())
}

/// The result of ending a session: its audit entry and the number of holds that were settled. Each
/// descendant that ended counts as one hold.
pub(crate) struct Ended {
    pub sequence: u64,
    pub settled: usize,
}

/// Ends a session. This cancels its pending calls, settles up to `limit` holds, and schedules
/// timers for the remaining holds and for its deletion.
///
/// If its descendants use up the steps of the command, the session is left
/// [ending](Session::is_ending), and a timer calls this function again without a user `by`.
pub(crate) fn terminate(
    ctx: &mut ApplyContext<'_>,
    mut session: Record<Session>,
    by: &str,
    reason: &str,
    limit: usize,
) -> Result<Ended, Fault> {
    clear_eviction(ctx, &mut session)?;
    let mut work = 0_usize;
    let is_recorded = session.is_ending() && by.is_empty();
    let entry = Entry {
        operator_id: by.to_owned(),
        reason: reason.to_owned(),
        ..ctx.session_entry(Kind::SessionEnded, &session)
    };
    let record = |ctx: &mut ApplyContext<'_>| if is_recorded { 0 } else { ctx.record(entry) };
    if let Some(children) = session.children.clone() {
        // Ending a child changes the rows of its ancestors.
        let id = session.id.clone();
        ctx.save(session);
        work = end_subtrees(ctx, &children, limit)?;
        session = ctx.require(&id)?;
        if ctx.is_out_of_steps() {
            session.status = SessionStatus::Terminated;
            ctx.save(session);
            ctx.schedule(ctx.now().just_after(), Timer::SessionEnd(id));
            return Ok(Ended {
                sequence: record(ctx),
                settled: work,
            });
        }
    }
    leave_parent(ctx, &session)?;
    approval::cancel_all(ctx, &mut session)?;
    session.status = SessionStatus::Terminated;
    session.ended_at = Some(ctx.now());
    let [first, last] = [0, u64::MAX].map(|number| Key::Hold(session.id.clone(), number));
    session.has_unreported_calls = ctx.scan(&first, &last, 1)?.first().map(|_| true);
    let now = ctx.now();
    update_scopes(ctx, session.scopes(), |_, state| {
        state.open = state.open.saturating_sub(1);
    })?;
    update_memberships(ctx, &session, |state, guard| state.leave(guard, now))?;
    labels::retain_after_session_end(ctx, &session)?;
    run_limits::leave(ctx, &session)?;
    runs::leave(ctx, &mut session)?;
    let sequence = record(ctx);
    let (id, retention) = (session.id.clone(), session.retention());
    ctx.save(session);
    ctx.schedule(ctx.now().plus(retention), Timer::SessionRemoval(id.clone()));
    let settled = settle_ended(ctx, &id, limit.saturating_sub(work))?.saturating_add(work);
    ctx.emit(Event::SessionClosed { session: id });
    Ok(Ended { sequence, settled })
}

/// Ends sessions and their descendants, starting with the leaves, until the command runs out of
/// steps. Returns the work that it did, which is counted as in [`Ended`].
fn end_subtrees(ctx: &mut ApplyContext<'_>, sessions: &[SessionId], limit: usize) -> Result<usize, Fault> {
    let mut work = 0_usize;
    for id in sessions {
        let mut session = ctx.require::<Session>(id)?;
        if let Some(children) = &session.children {
            work = work.saturating_add(end_subtrees(ctx, children, limit.saturating_sub(work))?);
            if ctx.is_out_of_steps() {
                break;
            }
            session = ctx.require(id)?;
        }
        let ended = terminate(ctx, session, "", "its parent ended", limit.saturating_sub(work))?;
        work = work.saturating_add(ended.settled).saturating_add(1);
        if ctx.is_out_of_steps() {
            break;
        }
    }
    Ok(work)
}

/// Continues the work that [`terminate`] left to a timer.
pub(crate) fn continue_ending(
    ctx: &mut ApplyContext<'_>,
    id: &SessionId,
    limit: usize,
) -> Result<usize, Fault> {
    match ctx.find::<Session>(id)?.filter(|session| session.is_ending()) {
        Some(session) => Ok(terminate(ctx, session, "", "", limit)?.settled),
        None => settle_ended(ctx, id, limit),
    }
}

/// Removes a delegated session that is ending from its parent, and returns its unused budget.
fn leave_parent(ctx: &mut ApplyContext<'_>, session: &Record<Session>) -> Result<(), Fault> {
    let Some(parent) = session.ancestors().first() else {
        return Ok(());
    };
    for ancestor in session.ancestors() {
        ctx.delete_key(Key::Descendant(ancestor.clone(), session.id.clone()));
    }
    let mut parent = ctx.require::<Session>(parent)?;
    let mut children = parent.children.take().unwrap_or_default();
    children.retain(|child| *child != session.id);
    parent.children = Some(children).filter(|children| !children.is_empty());
    ctx.save(parent);
    balances::release_reservation(ctx, &BalanceId::session(&session.id))
}

/// Deletes the guard and the credential of a delegated session.
fn remove_delegation(ctx: &mut ApplyContext<'_>, session: &Record<Session>) -> Result<(), Fault> {
    let scope = GuardScope::Delegation(session.organization.clone(), session.id.clone());
    let guard = ctx.require::<SharedGuard>(&scope)?;
    guard_audit::record_replaced(ctx, &scope, &guard);
    ctx.remove::<SharedGuard>(&scope);
    if let Some(id) = credential_id(&session.id)
        && ctx
            .find::<Credential>(&id)?
            .is_some_and(|found| found.holder.delegated_session() == Some(&session.id))
    {
        ctx.remove::<Credential>(&id);
    }
    Ok(())
}

/// Handles a session's idle timer. It prunes old calls, evicts the session if it is stale, ends it if
/// it has been idle for too long, and schedules the next check. Returns the amount of work done.
pub(crate) fn check_idle(ctx: &mut ApplyContext<'_>, id: SessionId, limit: usize) -> Result<usize, Fault> {
    let session = ctx.find::<Session>(&id)?;
    let Some(mut session) = session.filter(|session| session.status != SessionStatus::Terminated) else {
        return Ok(1);
    };
    // The idle timer of a delegated session fires only once, when its TTL expires.
    if session.delegation.is_some() {
        return Ok(terminate(ctx, session, "", "delegation expired", limit)?.settled);
    }
    let now = ctx.now();
    // Heartbeats could not be recorded while there was no leader, so that time does not count.
    let term_start = ctx.cluster.leader_term.map_or(Timestamp::ZERO, |term| term.since);
    let last_seen = session.last_activity.max(term_start);
    let ttl = idle_timeout(ctx, &session)?;
    let end = match session.evicted_until {
        // Restarting the whole timeout would make all evicted sessions end at the same moment.
        Some(_) => session
            .last_activity
            .plus(ttl)
            .max(term_start.plus(SESSION_STALE_AFTER)),
        None => last_seen.plus(ttl),
    };
    if session.status != SessionStatus::Active && now >= end {
        return Ok(terminate(ctx, session, "", "idle timeout", limit)?.settled);
    }
    let pruned = call_retention::prune(ctx, &mut session, limit)?;
    let is_stale = session.status == SessionStatus::Stale;
    let next_check = match last_seen.plus(SESSION_STALE_AFTER) {
        _ if pruned == limit => now.just_after(),
        _ if is_stale => end,
        stale_at if now < stale_at => stale_at,
        // The session is paused or has a pending call.
        _ => now.plus(SESSION_STALE_AFTER),
    };
    if is_stale && session.evicted_until.replace(next_check).is_none() {
        update_scopes(ctx, session.scopes(), |_, state| state.add_evicted(1))?;
    }
    if is_stale || pruned > 0 {
        ctx.save(session);
    }
    ctx.schedule(next_check, Timer::SessionIdle(id));
    Ok(pruned)
}

/// Returns how long the session can be idle, which depends on [`EVICTED_SESSIONS_MAX`].
fn idle_timeout(ctx: &ApplyContext<'_>, session: &Session) -> Result<DurationNs, Fault> {
    // Ending a parent would end its children, which may be active.
    if session.status == SessionStatus::Stale && session.children.is_none() {
        let organization = ScopeId::Organization(session.organization.clone());
        if ctx.find_or_default::<ScopeState>(&organization)?.evicted > Some(EVICTED_SESSIONS_MAX) {
            return Ok(KEYED_SESSION_TTL);
        }
    }
    Ok(session.ttl())
}

/// Makes a session live again if it is evicted. The caller changes its status and saves it.
pub(crate) fn readmit(ctx: &mut ApplyContext<'_>, session: &mut Record<Session>) -> Result<(), Fault> {
    if clear_eviction(ctx, session)? {
        ctx.schedule(
            ctx.now().plus(SESSION_STALE_AFTER),
            Timer::SessionIdle(session.id.clone()),
        );
    }
    Ok(())
}

/// Undoes the eviction of a session and cancels its timer. Returns whether it was evicted.
fn clear_eviction(ctx: &mut ApplyContext<'_>, session: &mut Record<Session>) -> Result<bool, Fault> {
    let Some(at) = session.evicted_until.take() else {
        return Ok(false);
    };
    ctx.cancel(at, Timer::SessionIdle(session.id.clone()));
    update_scopes(ctx, session.scopes(), |_, state| state.add_evicted(-1))?;
    Ok(true)
}

/// Settles up to `limit` holds of an ended session, and returns how many it settled. It returns
/// `limit` if it leaves any to a timer.
fn settle_ended(ctx: &mut ApplyContext<'_>, id: &SessionId, limit: usize) -> Result<usize, Fault> {
    let Some(first) = ctx
        .find::<Session>(id)?
        .map(|session| session.settled_below.unwrap_or(0))
    else {
        return Ok(0);
    };
    let mut settled = 0_usize;
    let mut from = first;
    loop {
        // The scan also returns expired holds, which use steps but do not count toward `limit`.
        let until = Key::Hold(id.clone(), u64::MAX);
        let max = PAGE_ROWS.min(limit.saturating_add(1));
        let page = ctx.scan(&Key::Hold(id.clone(), from), &until, max)?;
        let is_last_page = page.len() < max;
        for (key, _) in page {
            let Key::Hold(_, number) = key else {
                return Err(Fault::WrongRow(Box::new(key)));
            };
            if settled == limit || from > first && ctx.is_out_of_steps() {
                let mut session = ctx.require::<Session>(id)?;
                session.settled_below = Some(number);
                ctx.save(session);
                ctx.schedule(ctx.now().just_after(), Timer::SessionEnd(id.clone()));
                return Ok(limit);
            }
            if expire_hold(ctx, id, number, "session ended")? {
                settled = settled.saturating_add(1);
            }
            from = number.saturating_add(1);
        }
        if is_last_page {
            return Ok(settled);
        }
    }
}

/// Deletes up to `limit` rows of an ended session, and returns how many it processed. The session's
/// own row is deleted last.
pub(crate) fn remove(ctx: &mut ApplyContext<'_>, id: SessionId, limit: usize) -> Result<usize, Fault> {
    let Some(session) = ctx.find::<Session>(&id)? else {
        return Ok(1);
    };
    if ties_agent_to_halt(ctx, &session)? {
        ctx.schedule(ctx.now().plus(SESSION_RETENTION), Timer::SessionRemoval(id));
        return Ok(1);
    }
    // After a long outage, holds may still be open. They must be settled before their rows are
    // deleted.
    let settled = settle_ended(ctx, &id, limit)?;
    let mut row_budget = limit.saturating_sub(settled);
    for (from, until) in &row_ranges(&id) {
        while row_budget > 0 {
            let page = ctx.scan(from, until, row_budget.min(PAGE_ROWS))?;
            let count = page.len();
            for (key, row) in page {
                call_retention::remove_with_fingerprints(ctx, key, &row);
            }
            row_budget = if count > 0 && ctx.is_out_of_steps() {
                0
            } else {
                row_budget.saturating_sub(count)
            };
            if count < PAGE_ROWS {
                break;
            }
        }
    }
    if row_budget == 0 {
        ctx.schedule(ctx.now().just_after(), Timer::SessionRemoval(id));
        return Ok(limit);
    }
    // Settling the holds may have tripped the session.
    let session = ctx.require::<Session>(&id)?;
    if let Some(trip) = session.own_trip() {
        remove_tripped(ctx, &session, trip)?;
    }
    update_memberships(ctx, &session, ScopeState::forget)?;
    if session.delegation.is_some() {
        remove_delegation(ctx, &session)?;
    }
    // A session has its own halt only if it had no key at the time, so no later session inherits it.
    halts::remove(ctx, &Scope::Session(id.clone()))?;
    ctx.delete_key(index_key(&session));
    ctx.remove::<Session>(&id);
    runs::remove_unused_balance(ctx, &id)?;
    Ok(limit.saturating_sub(row_budget))
}

/// Returns whether this ended session is the reason why a guard's halt applies to its agent.
/// Deleting the session would free the agent, so its rows must stay until the halt is released.
fn ties_agent_to_halt(ctx: &ApplyContext<'_>, session: &Session) -> Result<bool, Fault> {
    // Build the membership that the agent would have if this were its only session.
    let membership = GuardMembership {
        left_at: session.ended_at,
        ..GuardMembership::default()
    };
    for guard in session.guard_names() {
        if !active_halts::guard_halts(&*ctx.rows, &session.organization, guard, &membership)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Updates the scopes of a tripped session that is being deleted. Its trip continues to block its
/// guard, and also its agent if `latch_scope` is the agent, until an operator resets them.
fn remove_tripped(ctx: &mut ApplyContext<'_>, session: &Record<Session>, trip: &Trip) -> Result<(), Fault> {
    let path = GuardPath::for_session(&*ctx.rows, session)?;
    let latches_agent = path.effective().latch_scope == LatchScope::Agent;
    update_scopes(ctx, session.trip_scopes(), |scope, state| {
        if latches_agent || matches!(scope, ScopeId::Guard(..)) {
            state.remove_tripped(|| Latch {
                reason: trip.reason.clone(),
                at: trip.at,
                session: session.id.clone(),
            });
        } else {
            state.decrement_tripped();
        }
    })
}

/// Returns the key ranges of a session's rows in the order in which they are deleted. A row is
/// deleted before the rows that it refers to.
fn row_ranges(id: &SessionId) -> [(Key, Key); 8] {
    let requester = Requester::Session(id.clone());
    [
        (
            Key::Request(requester.clone(), RequestId::below_all()),
            Key::Request(requester, RequestId::above_all()),
        ),
        (Key::Hold(id.clone(), 0), Key::Hold(id.clone(), u64::MAX)),
        (Key::Call(id.clone(), 0), Key::Call(id.clone(), u64::MAX)),
        (
            Key::PrunedCall(id.clone(), 0, (0, 0)),
            Key::PrunedCall(id.clone(), u64::MAX, (0, 0)),
        ),
        (
            Key::ExpiringNonce(id.clone(), Timestamp::ZERO, 0),
            Key::ExpiringNonce(id.clone(), Timestamp::MAX, 0),
        ),
        (Key::Nonces(id.clone(), 0), Key::Nonces(id.clone(), u64::MAX)),
        (
            Key::ConversationIndex(id.clone(), 0),
            Key::ConversationIndex(id.clone(), u64::MAX),
        ),
        (
            Key::Conversation(id.clone(), 0),
            Key::Conversation(id.clone(), u64::MAX),
        ),
    ]
}

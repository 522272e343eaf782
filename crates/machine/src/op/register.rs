//! Handles Register, which opens a session, resumes one by its ID, or finds one by its session key
//! (section 14 of the specification).

use audit::facts::{Bytes, Map as _};
use audit::{Detail, Entry, Kind};
use decision::{Reason, SessionId};

use crate::active_halts::{ActiveHalts, scope_of};
use crate::command::Register;
use crate::context::{ApplyContext, ApplyError, ApplyResult};
use crate::event::Event;
use crate::guard::path::GuardPath;
use crate::refusal::{AccessError, InvalidError, PreconditionError, Refusal};
use crate::row::guard::{AGENT_SESSIONS, ORGANIZATION_SESSIONS};
use crate::row::reply::{Registered, Reply};
use crate::row::scope_state::STAYS_MAX;
use crate::row::{
    Answer, Fault, Guard, IdempotencyRecord, Key, LatchScope, Read as _, Record, Requester, Run, Session,
    SessionStatus,
};
use crate::scope::{AccountId, GuardScope, Scope};
use crate::step::counters::trip;
use crate::step::{accounts, session};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, register: &Register) -> ApplyResult {
    let Register {
        by,
        organization,
        agent,
        ..
    } = register;
    if !by.speaks_for(organization, agent) {
        let scope = Scope::Agent(organization.clone(), agent.clone());
        return Err(turn.permission_denied(by, AccessError::Scope(scope)));
    }
    forget_removed(turn, register)?;
    turn.idempotent(Requester::identity(by), register.request.as_ref(), |turn| {
        let (session, guard, sequence) = match (&register.resume, run(turn, register)?) {
            (Some(id), _) => resume(turn, register, id)?,
            (None, Some(session)) => find_again(turn, register, session)?,
            (None, None) => open(turn, register)?,
        };
        Ok(Reply::Registered(Box::new(Registered {
            session,
            guard,
            place: turn.place(sequence),
        })))
    })
}

/// Discards the stored reply of this request if its session no longer exists, so that a retry opens
/// a new session instead of returning an unusable ID.
fn forget_removed(turn: &mut ApplyContext<'_>, register: &Register) -> ApplyResult<()> {
    let Some(request) = &register.request else {
        return Ok(());
    };
    let id = (Requester::identity(&register.by), request.id.clone());
    let Some(recorded) = turn.find::<IdempotencyRecord>(&id)? else {
        return Ok(());
    };
    if let Answer::Reply(reply) = recorded.row.answer_to(request)?
        && let Reply::Registered(registered) = *reply
        && turn.session(&registered.session).is_err()
    {
        turn.remove::<IdempotencyRecord>(&id);
    }
    Ok(())
}

fn resume(
    turn: &mut ApplyContext<'_>,
    register: &Register,
    id: &SessionId,
) -> ApplyResult<(SessionId, Guard, u64)> {
    let is_theirs = |it: &Session| it.organization == register.organization && it.agent == register.agent;
    let mut session = turn.session_where(&register.by, id, is_theirs)?;
    match session.status {
        SessionStatus::Terminated => return Err(Refusal::SessionNotFound.into()),
        SessionStatus::Stale => session.status = SessionStatus::Active,
        SessionStatus::Active | SessionStatus::Paused => {}
    }
    session.last_activity = turn.now();
    let path = GuardPath::of(&*turn.rows, &session)?;
    names_what_it_must(&path)?;
    let guard = path.effective().clone();
    let sequence = turn.record(Entry {
        facts: software(register),
        ..turn.entry_of(Kind::SessionResumed, &session)
    });
    turn.save(session);
    Ok((id.clone(), guard, sequence))
}

/// Returns the session that the request's session key refers to, if there is one.
fn run(turn: &ApplyContext<'_>, register: &Register) -> ApplyResult<Option<Record<Session>>> {
    let Some(name) = register.session_key.clone() else {
        return Ok(None);
    };
    let id = (register.organization.clone(), register.agent.clone(), name);
    let Some(run) = turn.find::<Run>(&id)? else {
        return Ok(None);
    };
    match turn.session(&run.session) {
        Ok(session) => Ok(Some(session)),
        Err(ApplyError::Refused(_)) => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// Returns the session that was found by its key. This includes a session that an operator ended,
/// so that its calls are denied. An audit entry is written only if a stale session is resumed.
fn find_again(
    turn: &mut ApplyContext<'_>,
    register: &Register,
    session: Record<Session>,
) -> ApplyResult<(SessionId, Guard, u64)> {
    if register.guard.is_some() && register.guard != session.guard {
        return Err(PreconditionError::SessionKeyInUse.into());
    }
    if session.status == SessionStatus::Stale {
        return resume(turn, register, &session.id);
    }
    let path = GuardPath::of(&*turn.rows, &session)?;
    Ok((session.id, path.effective().clone(), 0))
}

fn open(turn: &mut ApplyContext<'_>, register: &Register) -> ApplyResult<(SessionId, Guard, u64)> {
    let mut session = Session::opened(
        register.organization.clone(),
        register.agent.clone(),
        register.metadata.clone(),
        turn.now(),
    );
    session.guard.clone_from(&register.guard);
    session.key.clone_from(&register.session_key);
    session.shared_session = register.shared_session;
    may_name_guard(turn, register)?;
    let path = GuardPath::of(&*turn.rows, &session)?;
    names_what_it_must(&path)?;
    let silent = may_open(turn, &session, &path)?;
    may_enter(turn, &session, &path)?;
    let guard = path.effective().clone();
    let id = mint(turn)?;
    if let Some(mut silent) = silent {
        session::forget_run(turn, &mut silent);
        // Its holds are settled later by a timer, so that this registration stays cheap.
        session::terminate(turn, silent, "", "evicted while stale to make room for a new session", 0)?;
    }
    let mut session = Record::new(id.clone(), session);
    accounts::open(turn, accounts::own_account(&guard, &session), guard.budget)?;
    let opened = Detail::Opened {
        guard: register.guard.as_ref().map_or(String::new(), ToString::to_string),
        shared_session: register.shared_session,
    };
    let sequence = turn.record(Entry {
        policy_digest: path.digest().as_bytes().to_vec(),
        detail: opened.to_string(),
        facts: software(register),
        ..turn.entry_of(Kind::SessionRegistered, &session)
    });
    if guard.latch_scope == LatchScope::Agent {
        start_tripped(turn, &mut session)?;
    }
    let enters_a_halt = session.guard.is_some()
        && ActiveHalts::on(&*turn.rows, &session, None, &path)?
            .any_call()
            .is_some();
    session::arm_idle(turn, &session, &id);
    session::insert(turn, session)?;
    if enters_a_halt {
        turn.emit(Event::GuardsMoved);
    }
    turn.emit(Event::SessionOpened);
    Ok((id, guard, sequence))
}

fn software(register: &Register) -> Option<Bytes> {
    Some(register.software.as_ref()?.bytes())
}

/// Generates a session ID. A collision is refused, so that no seed can give a caller another
/// session's rows.
fn mint(turn: &mut ApplyContext<'_>) -> ApplyResult<SessionId> {
    let minted = SessionId::parse(&turn.mint("ses_")).ok();
    match minted {
        Some(id) if turn.rows.session(&id)?.is_none() => Ok(id),
        Some(_) | None => Err(InvalidError::SessionIdCollision.into()),
    }
}

/// Checks that the agent may register under the named guard. A missing guard gets the same error,
/// so that agents cannot probe for guard names.
fn may_name_guard(turn: &mut ApplyContext<'_>, register: &Register) -> ApplyResult<()> {
    let Some(named) = &register.guard else {
        return Ok(());
    };
    let scope = GuardScope::Named(register.organization.clone(), named.clone());
    match turn.rows.guard(&scope)? {
        Some(guard) if guard.is_for(&register.agent) => Ok(()),
        Some(_) | None => Err(turn.permission_denied(&register.by, AccessError::Scope(scope.into()))),
    }
}

/// Checks that every `required_guard` is on the path, so that an agent cannot avoid its guard tree.
fn names_what_it_must(path: &GuardPath) -> Result<(), Refusal> {
    let required = path
        .guards()
        .iter()
        .filter_map(|(_, guard)| guard.required_guard.as_ref());
    match required.into_iter().find(|required| !path.has(required.as_str())) {
        Some(required) => Err(PreconditionError::GuardRequired(required.clone()).into()),
        None => Ok(()),
    }
}

/// Checks drains and session limits. Returns the stale session to evict, if one must end to make
/// room.
fn may_open(
    turn: &mut ApplyContext<'_>,
    session: &Session,
    path: &GuardPath,
) -> ApplyResult<Option<Record<Session>>> {
    let stops = ActiveHalts::on(&*turn.rows, session, None, path)?;
    if let Some(scope) = stops.drain {
        let drained = scope_of(&scope, session, None).map_or(String::new(), |scope| scope.to_string());
        return Err(PreconditionError::Draining(drained).into());
    }
    let guard = path.effective();
    let organization = AccountId::Organization(session.organization.clone());
    let is_full = |turn: &ApplyContext<'_>, place: &AccountId, most: u32, ends: u32| {
        let open = turn.rows.tally(place)?.unwrap_or_default().open;
        Ok::<_, Fault>((open.saturating_sub(ends) >= most).then(|| {
            PreconditionError::TooManySessions(place.clone(), open)
        }))
    };
    let mut ends = None;
    let most = guard.max_agent_sessions.unwrap_or(AGENT_SESSIONS);
    if let Some(refusal) = is_full(turn, &agent_of(session), most, 0)? {
        // If the limit was lowered, evicting one session may not be enough.
        if is_full(turn, &agent_of(session), most, 1)?.is_none() {
            ends = silent_one(turn, session)?;
        }
        if ends.is_none() {
            return Err(refusal.into());
        }
    }
    let most = guard.max_organization_sessions.unwrap_or(ORGANIZATION_SESSIONS);
    match is_full(turn, &organization, most, u32::from(ends.is_some()))? {
        Some(refusal) => Err(refusal.into()),
        None => Ok(ends),
    }
}

/// Finds a stale session of the agent that can be evicted.
///
/// Many clients never end their sessions, and a busy agent can reach its limit within the hour that
/// they take to expire. Only a sample is examined, starting at a random ID, because a full scan
/// would let repeated registrations slow down every replica.
fn silent_one(turn: &mut ApplyContext<'_>, next: &Session) -> ApplyResult<Option<Record<Session>>> {
    const LOOKED_AT: usize = 64;
    let of = |id| Key::SessionOf(next.organization.clone(), next.agent.clone(), id);
    let (first, last) = (of(SessionId::below_all()), of(SessionId::above_all()));
    let somewhere = SessionId::parse(&turn.mint("ses_")).map_or(first.clone(), of);
    let mut found = turn.scan(&somewhere, &last, LOOKED_AT)?;
    let left = LOOKED_AT.saturating_sub(found.len());
    found.extend(turn.scan(&first, &somewhere, left)?);
    for (key, _) in found {
        let Key::SessionOf(_, _, id) = key else {
            return Err(Fault::WrongRow(key).into());
        };
        let session = turn.find::<Session>(&id)?;
        let silent = session.filter(|session| session.status == SessionStatus::Stale);
        if silent.is_some() {
            return Ok(silent);
        }
    }
    Ok(None)
}

/// Checks that the agent's sessions do not run under too many different guards.
fn may_enter(turn: &ApplyContext<'_>, session: &Session, path: &GuardPath) -> ApplyResult<()> {
    if session.guard.is_none() {
        return Ok(());
    }
    let known = turn
        .rows
        .tally(&agent_of(session))?
        .and_then(|tally| tally.guards);
    let known = known.unwrap_or_default();
    let new = path.named().filter(|(guard, _)| !known.contains_key(*guard));
    if known.len().saturating_add(new.count()) > STAYS_MAX {
        return Err(PreconditionError::TooManyGuards(STAYS_MAX).into());
    }
    Ok(())
}

fn agent_of(session: &Session) -> AccountId {
    AccountId::Agent(session.organization.clone(), session.agent.clone())
}

/// Trips a new session if its agent is latched.
fn start_tripped(turn: &mut ApplyContext<'_>, session: &mut Record<Session>) -> ApplyResult<()> {
    if turn
        .rows
        .tally(&agent_of(session))?
        .unwrap_or_default()
        .is_latched()
    {
        trip(turn, session, Reason::CircuitOpen, 0)?;
    }
    Ok(())
}

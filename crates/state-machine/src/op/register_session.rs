//! Handles Register, which opens a session, resumes one by its ID, or finds one by its session key
//! (section 14 of the specification).
//!
//! The effective guard combines the settings of the enforced guards on the
//! [guard path](crate::GuardPath). A session is stale if it has sent no recent call or heartbeat.

pub(crate) mod delegate;
mod worker;

use std::collections::BTreeSet;

use haltgate_audit::facts::{Bytes, Map as _};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{GuardId, Reason, SessionId};

use crate::active_halts::{ActiveHalts, full_scope};
use crate::apply_context::{ApplyContext, ApplyError, ApplyResult};
use crate::command::Register;
use crate::credential_check::has_personal_key;
use crate::event::Event;
use crate::guard::applicable_guards::{GuardPath, named_branches};
use crate::owner::Owner;
use crate::principal::SessionOwner;
use crate::row::refusal::{AccessError, InvalidError, PreconditionError, Refusal};
use crate::row::reply::{Registered, Reply};
use crate::row::run::WORKER_KEY_PREFIX;
use crate::row::scope_state::AGENT_GUARDS_MAX;
use crate::row::steps::GuardSteps;
use crate::row::{
    Fault, Guard, IdempotencyRecord, LatchScope, Read as _, Record, Requester, Run, SESSION_STALE_AFTER,
    Session, SessionStatus, StoredReply, Timer,
};
use crate::scope::{GuardScope, RunId, Scope};
use crate::session_lookup;
use crate::step::counters_and_breaker::trip;
use crate::step::{balances, run_limits, runs, session, user};

/// Registers a session. `resume`, `reuse` and `open` each return the session's ID, its effective
/// guard and the sequence number of the audit entry, which is 0 if none was written.
pub(crate) fn apply(ctx: &mut ApplyContext<'_>, register: &Register) -> ApplyResult {
    let by = &register.by;
    if let Some(id) = by.delegated_session() {
        return worker::register(ctx, register, id);
    }
    if !register.is_permitted() {
        let scope = Scope::Agent(register.organization.clone(), register.agent.clone());
        return Err(ctx.permission_denied(by, AccessError::Scope(scope)));
    }
    if register
        .session_key
        .as_ref()
        .is_some_and(|key| key.as_str().starts_with(WORKER_KEY_PREFIX))
    {
        return Err(InvalidError::ReservedSessionKey.into());
    }
    let obsolete = take_obsolete_reply(ctx, register)?;
    let result = ctx.idempotent(
        Requester::acting_for(by, register.attribution()),
        register.request.as_ref(),
        |ctx| {
            if let Some(limits) = &register.limits {
                ctx.rows
                    .steps()
                    .add(GuardSteps::new(limits, limits.body().len()).total);
            }
            let limits = session_lookup::new_limits(&*ctx.rows, register)??;
            let found = session_lookup::by_key(&*ctx.rows, register, ctx.now())?;
            // Load the session again, because its staleness depends on the current log time.
            let found = found.map(|(id, _)| ctx.require::<Session>(&id)).transpose()?;
            let (session, mut guard, mut sequence) = match (&register.resume, found) {
                (Some(id), _) => resume(ctx, register, id)?,
                (None, Some(session)) => reuse(ctx, register, session)?,
                (None, None) => user::with_session_quota(ctx, by, |ctx| open(ctx, register, None))?,
            };
            if let Some(run) = session_lookup::run_id(&*ctx.rows, register)?.filter(|_| !limits.is_empty()) {
                run_limits::write(ctx, &run, limits)?;
                let limited = ctx.require::<Session>(&session)?;
                guard = GuardPath::for_session(&*ctx.rows, &limited)?.effective().clone();
                sequence = ctx.chain.head.sequence;
            }
            Ok(Reply::Registered(Box::new(Registered {
                session,
                guard,
                position: ctx.position(sequence),
            })))
        },
    );
    // A refused command must not change the state.
    if let (Err(_), Some(record)) = (&result, obsolete) {
        ctx.save(record);
    }
    result
}

/// Removes and returns the stored reply of this request if its session no longer exists, so that a
/// retry opens a new session instead of returning an unusable ID.
fn take_obsolete_reply(
    ctx: &mut ApplyContext<'_>,
    register: &Register,
) -> ApplyResult<Option<Record<IdempotencyRecord>>> {
    let Some(request) = &register.request else {
        return Ok(None);
    };
    let id = (
        Requester::acting_for(&register.by, register.attribution()),
        request.id.clone(),
    );
    if let Some(recorded) = ctx.find::<IdempotencyRecord>(&id)?
        && let StoredReply::Reply(reply) = recorded.row.clone().reply_for(request)?
        && let Reply::Registered(registered) = *reply
    {
        match ctx.session(&registered.session) {
            Ok(_) => {}
            Err(ApplyError::Refused(_)) => {
                ctx.remove::<IdempotencyRecord>(&id);
                return Ok(Some(recorded));
            }
            Err(fault @ ApplyError::Fault(_)) => return Err(fault),
        }
    }
    Ok(None)
}

/// Resumes an existing session of the agent, and makes it active again if it is stale.
fn resume(
    ctx: &mut ApplyContext<'_>,
    register: &Register,
    id: &SessionId,
) -> ApplyResult<(SessionId, Guard, u64)> {
    let is_personal = has_personal_key(&*ctx.rows, &register.by)?;
    let owner = SessionOwner::of_runs(register.attribution(), is_personal);
    let is_owner = |session: &Session| {
        session.organization == register.organization
            && session.agent == register.agent
            && session.run_owner() == owner
            // Only a personal key can change the team.
            && (is_personal || session.team() == register.attribution().team.as_ref())
    };
    let mut session = ctx.session_where(&register.by, id, is_owner)?;
    match session.status {
        SessionStatus::Terminated => return Err(Refusal::SessionNotFound.into()),
        SessionStatus::Stale => session.status = SessionStatus::Active,
        SessionStatus::Active | SessionStatus::Paused => {}
    }
    session.last_activity = ctx.now();
    if register.project_dir.is_some() {
        session.project_dir.clone_from(&register.project_dir);
    }
    if is_personal {
        session.is_personal = Some(true);
    }
    if session_lookup::changes_tags(register, &session) {
        session.attribution.clone_from(&register.attribution);
    } else if let Some(attribution) = &mut session.attribution {
        // The session follows its user to a new team, whose guards and budgets apply from now on.
        attribution.team.clone_from(&register.attribution().team);
    }
    user::check_earlier_teams(ctx, &session)?;
    let path = GuardPath::for_session(&*ctx.rows, &session)?;
    check_required_guards(ctx, &session, &path)?;
    let guard = path.effective().clone();
    if session.evicted_until.is_some() {
        check_session_limits(ctx, &session, &guard)?;
        session::readmit(ctx, &mut session)?;
    }
    let sequence = ctx.record(Entry {
        facts: software(register),
        ..ctx.session_entry(Kind::SessionResumed, &session)
    });
    ctx.save(session);
    Ok((id.clone(), guard, sequence))
}

/// Returns the session that was found by its key. This includes a session that an operator ended,
/// so that its calls are denied. An audit entry is written only if it was stale or changes.
fn reuse(
    ctx: &mut ApplyContext<'_>,
    register: &Register,
    session: Record<Session>,
) -> ApplyResult<(SessionId, Guard, u64)> {
    if register.guard.is_some() && register.guard != session.guard {
        return Err(PreconditionError::SessionKeyInUse.into());
    }
    if session.is_ending() {
        return Err(Refusal::Busy.into());
    }
    // A drain lets existing sessions continue, so it postpones the renewal. So does another team,
    // which `resume` must authorize.
    if session.team() == register.attribution().team.as_ref()
        && session_lookup::becomes_shared(&*ctx.rows, register, &session)?
        && ActiveHalts::load(&*ctx.rows, &session, Some(&session.id))?
            .drain
            .is_none()
    {
        return open(ctx, register, Some(session));
    }
    if session.status == SessionStatus::Stale || session_lookup::changes_session(register, &session) {
        return resume(ctx, register, &session.id);
    }
    let path = GuardPath::for_session(&*ctx.rows, &session)?;
    Ok((session.id, path.effective().clone(), 0))
}

/// Opens a new session and creates its balance if necessary. `renewed` is the open session of
/// the same run, if the new session replaces one.
fn open(
    ctx: &mut ApplyContext<'_>,
    register: &Register,
    renewed: Option<Record<Session>>,
) -> ApplyResult<(SessionId, Guard, u64)> {
    let mut session = Session::new(
        register.organization.clone(),
        register.agent.clone(),
        register.metadata.clone(),
        ctx.now(),
    );
    session.guard.clone_from(&register.guard);
    session.is_agent_chosen = register.by.can_choose_agent().then_some(true);
    session.key.clone_from(&register.session_key);
    session.project_dir.clone_from(&register.project_dir);
    session.attribution.clone_from(&register.attribution);
    session.is_personal = has_personal_key(&*ctx.rows, &register.by)?.then_some(true);
    user::check_earlier_teams(ctx, &session)?;
    session.limit_layers = runs::of_session(ctx, &session)?.and_then(|run| run.limit_layers());
    check_named_guard(ctx, register, &session)?;
    let mut path = GuardPath::for_session(&*ctx.rows, &session)?;
    session.guard_ancestors = guard_ancestors(ctx, &session)?;
    session.shared_by = session_lookup::shared_by(&*ctx.rows, register, &path)?;
    if session.shared_by.is_some() {
        path = GuardPath::for_session(&*ctx.rows, &session)?;
    }
    check_required_guards(ctx, &session, &path)?;
    match &renewed {
        None => check_capacity(ctx, &session, &path)?,
        Some(old) if old.evicted_until.is_some() => check_session_limits(ctx, &session, path.effective())?,
        Some(_) => {}
    }
    check_guard_count(ctx, &session, &path)?;
    let guard = path.effective().clone();
    check_run_counts(ctx, &session, &guard)?;
    let id = new_session_id(ctx)?;
    if let Some(renewed) = renewed {
        // The limit of 0 leaves its holds to a timer, so that this registration stays cheap.
        session::terminate(ctx, renewed, "", "replaced by a new session of its run", 0)?;
    }
    let mut session = Record::new(id.clone(), session);
    let previous = runs::enter(ctx, &mut session)?;
    balances::open_for_session(ctx, &id, &path);
    run_limits::enter(ctx, &mut session, &path, previous.as_ref())?;
    let opened = Detail::SessionOpened {
        guard: register.guard.as_ref().map_or(String::new(), ToString::to_string),
        shared_session: path.is_shared(),
        session_key: session.key.as_ref().map_or(String::new(), ToString::to_string),
        previous_session: previous.as_ref().map_or(String::new(), ToString::to_string),
        parent_session: String::new(),
        expires_at: None,
    };
    let sequence = ctx.record(Entry {
        policy_digest: path.digest().as_bytes().to_vec(),
        detail: opened,
        reason: previous.map_or(String::new(), |previous| format!("continues session/{previous}")),
        facts: software(register),
        ..ctx.session_entry(Kind::SessionRegistered, &session)
    });
    // A new session starts out tripped if an earlier session of its user or agent has tripped and
    // has not been reset.
    if guard.latch_scope == LatchScope::Agent {
        let caller = ctx.rows.scope_state(&session.caller_scope())?;
        if caller.is_some_and(|caller| caller.is_latched()) {
            trip(ctx, &mut session, Reason::CircuitOpen, 0)?;
        }
    }
    // Joining a halted named guard makes that halt apply to the agent's other sessions too, so an
    // event must announce the change.
    let enters_a_halt = session.guard.is_some()
        && ActiveHalts::load_with_path(&*ctx.rows, &session, None, &path)?
            .blocking_scope()
            .is_some()
        && is_first_under_guard(ctx, &session)?;
    ctx.schedule(
        ctx.now().plus(SESSION_STALE_AFTER),
        Timer::SessionIdle(id.clone()),
    );
    session::insert(ctx, session)?;
    if enters_a_halt {
        let scope = Scope::Agent(register.organization.clone(), register.agent.clone());
        ctx.emit(Event::ApplicableHaltsChanged { scope });
    }
    ctx.emit(Event::SessionOpened);
    Ok((id, guard, sequence))
}

/// Returns whether the agent has no open session under the named guard of a new session.
fn is_first_under_guard(ctx: &ApplyContext<'_>, session: &Session) -> ApplyResult<bool> {
    let agent = ctx.rows.scope_state(&session.agent_scope())?.unwrap_or_default();
    let mut memberships = agent.guards.iter().flatten();
    Ok(!memberships.any(|(guard, membership)| session.guard.as_ref() == Some(guard) && membership.open > 0))
}

/// Returns the value of [`Session::guard_ancestors`] for a new session.
fn guard_ancestors(ctx: &ApplyContext<'_>, session: &Session) -> Result<Option<BTreeSet<GuardId>>, Fault> {
    let Some(id) = &session.guard else { return Ok(None) };
    let branches = named_branches(&*ctx.rows, &session.organization, id)?;
    let names = branches
        .iter()
        .filter_map(|(scope, _)| scope.named())
        .filter(|name| *name != id);
    Ok(Some(BTreeSet::from_iter(names.cloned())).filter(|names| !names.is_empty()))
}

/// Encodes the agent's description of its software for the audit entry.
fn software(register: &Register) -> Option<Bytes> {
    Some(register.software.as_ref()?.bytes())
}

/// Generates a session ID. A collision is refused, so that no seed can give a caller another
/// session's rows.
fn new_session_id(ctx: &mut ApplyContext<'_>) -> ApplyResult<SessionId> {
    let generated = SessionId::parse(&ctx.generate_id("ses_")).ok();
    match generated {
        Some(id) if ctx.rows.session(&id)?.is_none() && ctx.rows.get::<RunId>(&id)?.is_none() => Ok(id),
        Some(_) | None => Err(InvalidError::SessionIdCollision.into()),
    }
}

/// Checks that the agent may register under the named guard. A missing guard gets the same error,
/// so that agents cannot probe for guard names.
fn check_named_guard(ctx: &mut ApplyContext<'_>, register: &Register, session: &Session) -> ApplyResult<()> {
    let Some(named) = &register.guard else {
        return Ok(());
    };
    if ctx.rows.named_guard(&register.organization, named)?.is_some()
        && GuardPath::for_session(&*ctx.rows, session)?.permits_agent(session)
    {
        return Ok(());
    }
    let scope = Scope::Guard(register.organization.clone(), named.clone());
    Err(ctx.permission_denied(&register.by, AccessError::Scope(scope)))
}

/// Checks that every `required_guard` is on the path, so that an agent cannot avoid its guard tree.
/// An organization cannot substitute its own guard for one of the cluster's with the same name.
fn check_required_guards(ctx: &ApplyContext<'_>, session: &Session, path: &GuardPath) -> ApplyResult<()> {
    for (scope, guard) in path.configured() {
        let Some(required) = &guard.required_guard else {
            continue;
        };
        let imposed = GuardScope::Named(session.organization.clone(), required.clone(), Owner::Cluster);
        let is_on_path = match scope.owner() == Owner::Cluster && ctx.rows.guard(&imposed)?.is_some() {
            true => path.guards().iter().any(|(other, _)| *other == imposed),
            false => path.contains(required.as_str()),
        };
        if !is_on_path {
            return Err(PreconditionError::GuardRequired(required.clone()).into());
        }
    }
    Ok(())
}

/// Checks that no kill switch in drain mode refuses new sessions, and that the agent and its
/// organization are below their session limits.
fn check_capacity(ctx: &ApplyContext<'_>, session: &Session, path: &GuardPath) -> ApplyResult<()> {
    let halts = ActiveHalts::load_with_path(&*ctx.rows, session, None, path)?;
    if let Some(scope) = halts.drain {
        let drained = full_scope(&scope, session, None).map_or(String::new(), |scope| scope.to_string());
        return Err(PreconditionError::Draining(drained).into());
    }
    check_session_limits(ctx, session, path.effective())
}

/// Checks that the agent and its organization have room for another live session.
fn check_session_limits(ctx: &ApplyContext<'_>, session: &Session, guard: &Guard) -> ApplyResult<()> {
    for (scope, max, setting) in session.session_limits(guard) {
        let live = ctx.rows.scope_state(&scope)?.unwrap_or_default().live();
        if live >= max {
            return Err(PreconditionError::TooManySessions(scope, live, setting.to_owned()).into());
        }
    }
    Ok(())
}

/// Refuses a new run if the agent has too many stopped or labeled runs. The rows of such runs
/// cannot be deleted early, so this check limits their number. Existing runs can always continue.
fn check_run_counts(ctx: &ApplyContext<'_>, session: &Session, guard: &Guard) -> ApplyResult<()> {
    if let Some(run) = session.run_id()
        && ctx.rows.get::<Run>(&run)?.is_some()
    {
        return Ok(());
    }
    let agent = session.agent_scope();
    let state = ctx.rows.scope_state(&agent)?.unwrap_or_default();
    if state.stopped_runs >= guard.max_stopped_runs {
        return Err(PreconditionError::TooManyStoppedRuns(agent, state.stopped_runs).into());
    }
    if state.labeled_runs >= guard.max_labeled_runs {
        return Err(PreconditionError::TooManyLabeledRuns(agent, state.labeled_runs).into());
    }
    Ok(())
}

/// Checks that the agent's sessions do not run under too many different named guards, because every
/// call checks each of those guards for a halt.
fn check_guard_count(ctx: &ApplyContext<'_>, session: &Session, path: &GuardPath) -> ApplyResult<()> {
    if session.guard.is_none() {
        return Ok(());
    }
    let agent = ctx.rows.scope_state(&session.agent_scope())?;
    let known = agent.and_then(|state| state.guards).unwrap_or_default();
    let new = path.names().filter(|guard| !known.contains_key(*guard));
    if known.len().saturating_add(new.count()) > AGENT_GUARDS_MAX {
        return Err(PreconditionError::TooManyGuards(AGENT_GUARDS_MAX).into());
    }
    Ok(())
}

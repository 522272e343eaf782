//! Carries stops and labels between the sessions of a run (section 14 of the specification).
//!
//! A stop is a halt, an operator's pause or a tripped circuit breaker.
//!
//! INVARIANT: only a user's command removes a stop from a run, and the row of a stopped run is
//! never deleted. Every change to a run goes through [`save`], which maintains its timer, its index
//! entries and the counts of its agent.
//!
//! Any eviction policy would be a way to lift a stop, so the state is bounded by refusing new runs.
//! Retaining ended sessions instead of runs would need much larger rows. The index keeps the IDs of
//! stopped sessions, because operators know runs by those IDs.

use haltgate_decision::{AgentId, OrganizationId, SessionId};

use crate::apply_context::{ApplyContext, ApplyError, ApplyResult};
use crate::guard::run_limits;
use crate::principal::Principal;
use crate::row::refusal::{AccessError, Refusal};
use crate::row::session::PREDECESSORS_MAX;
use crate::row::{
    Balance, BalanceId, Fault, Halts, Read as _, Record, Run, ScopeState, Session, SessionStatus,
    SharedGuard, Timer,
};
use crate::scope::{RunId, Scope};
use crate::step::guard_audit;

/// The rows that an operator's command changes. The command names a session, which may have ended
/// or been deleted, and applies to the current state of that session's run.
pub(crate) struct Target {
    pub organization: OrganizationId,
    pub agent: AgentId,
    /// The session's run, or `None` if the session has no key.
    pub run: Option<Record<Run>>,
    /// The named session if it is open, and otherwise the open session of its run, if there is one.
    pub open: Option<Record<Session>>,
    /// The named session, if it has ended and its row still exists.
    pub ended: Option<Record<Session>>,
}

impl Target {
    /// Finds the target of a command that names the session `id`, and checks that the caller may
    /// access it.
    pub fn find(ctx: &mut ApplyContext<'_>, by: &Principal, id: &SessionId) -> ApplyResult<Self> {
        let named = match ctx.session(id) {
            Ok(session) => Some(session),
            Err(ApplyError::Refused(_)) => None,
            Err(fault) => return Err(fault),
        };
        let (organization, agent, run_id) = match &named {
            Some(session) => (
                session.organization.clone(),
                session.agent.clone(),
                session.run_id(),
            ),
            None => {
                let run = ctx.rows.get::<RunId>(id)?.ok_or(Refusal::SessionNotFound)?;
                (run.organization.clone(), run.agent.clone(), Some(run))
            }
        };
        if !by.may_access(&organization) {
            let error = AccessError::Scope(Scope::Session(id.clone()));
            return Err(ctx.deny_as_not_found(by, &organization, error, Refusal::SessionNotFound));
        }
        let run = run_id.map(|run| ctx.find_or_default::<Run>(&run)).transpose()?;
        let (open, ended) = match (named, &run) {
            (Some(session), _) if session.ended_at.is_none() => (Some(session), None),
            (ended, None) => (None, ended),
            (ended, Some(run)) => {
                let latest = run
                    .session
                    .as_ref()
                    .map(|id| ctx.find::<Session>(id))
                    .transpose()?;
                (latest.flatten().filter(|latest| latest.ended_at.is_none()), ended)
            }
        };
        Ok(Self {
            organization,
            agent,
            run,
            open,
            ended,
        })
    }

    /// Returns the status of the open session, or `Terminated` if there is none.
    pub fn status(&self) -> SessionStatus {
        let open = self.open.as_ref();
        open.map_or(SessionStatus::Terminated, |session| session.status)
    }

    /// Saves the run and the sessions.
    pub fn save(self, ctx: &mut ApplyContext<'_>) -> Result<(), Fault> {
        for session in self.open.into_iter().chain(self.ended) {
            ctx.save(session);
        }
        self.run.map_or(Ok(()), |run| save(ctx, run))
    }
}

/// Loads the run of a session, or returns `None` if the session has no key.
pub(crate) fn of_session(ctx: &ApplyContext<'_>, session: &Session) -> Result<Option<Record<Run>>, Fault> {
    session.run_id().map(|id| ctx.find_or_default(&id)).transpose()
}

/// Loads the run of a session whose row may have been deleted.
pub(crate) fn of_session_id(ctx: &ApplyContext<'_>, id: &SessionId) -> Result<Option<Record<Run>>, Fault> {
    let run = match ctx.rows.get::<RunId>(id)? {
        None => ctx.rows.session(id)?.and_then(|session| session.run_id()),
        indexed => indexed,
    };
    run.map_or(Ok(None), |run| ctx.find(&run))
}

/// Deletes the balance of a deleted session, unless its run still uses it for the run's budget.
pub(crate) fn remove_unused_balance(ctx: &mut ApplyContext<'_>, id: &SessionId) -> Result<(), Fault> {
    let Some(balance) = ctx.find::<Balance>(&BalanceId::session(id))? else {
        return Ok(());
    };
    let is_current = balance.run_budget.is_some()
        && of_session_id(ctx, id)?.is_some_and(|run| run.session.as_ref() == Some(id));
    if !is_current && ctx.rows.session(id)?.is_none() {
        ctx.remove::<Balance>(&balance.id);
    }
    Ok(())
}

/// Loads the run's open session, if it has one.
pub(crate) fn open_session(ctx: &ApplyContext<'_>, run: &Run) -> Result<Option<Record<Session>>, Fault> {
    let id = run.session.as_ref().filter(|_| run.is_open);
    id.map(|id| ctx.require(id)).transpose()
}

/// Makes a new session the open session of its run, and gives it the run's pause, trip and labels.
/// Returns the run's previous session, if it had one.
pub(crate) fn enter(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
) -> Result<Option<SessionId>, Fault> {
    let Some(mut run) = of_session(ctx, session)? else {
        return Ok(None);
    };
    if let Some(pause) = &run.pause {
        session.status = SessionStatus::Paused;
        session.pause = Some(Box::new(pause.pause.clone()));
    }
    session.trip.clone_from(&run.trip);
    session.labels = run.labels.take();
    let previous = run.session.clone();
    let mut predecessors = Vec::new();
    for id in previous
        .iter()
        .chain(run.earlier_sessions.iter().rev())
        .take(PREDECESSORS_MAX)
    {
        if let Some(earlier) = ctx.rows.session(id)? {
            session.forgotten_to = session.forgotten_to.max(earlier.forgotten_to);
            predecessors.push(id.clone());
        }
    }
    session.predecessors = Some(predecessors).filter(|ids| !ids.is_empty());
    run.advance(session.id.clone());
    (run.is_open, run.changed_at) = (true, ctx.now());
    save(ctx, run)?;
    Ok(previous)
}

/// Records that the run's open session has ended. The run takes over the labels, and the session
/// drops its copies of the run's stops, which would otherwise become outdated.
pub(crate) fn leave(ctx: &mut ApplyContext<'_>, session: &mut Session) -> Result<(), Fault> {
    let Some(mut run) = of_session(ctx, session)? else {
        return Ok(());
    };
    session.pause = None;
    session.trip = session.own_trip().cloned();
    if session.delegation.is_none() {
        run.labels.clone_from(&session.labels);
    }
    (run.is_open, run.changed_at) = (false, ctx.now());
    save(ctx, run)
}

/// Makes a session that a user terminates deny the later calls with its session key.
pub(crate) fn block_session_key(session: &mut Session) {
    if session.run_id().is_some() {
        session.blocks_key = true;
    }
}

/// Saves a run. Its retention period restarts whenever a session opens or ends, and whenever the
/// length of that period changes, for example when its last stop is lifted.
pub(crate) fn save(ctx: &mut ApplyContext<'_>, mut run: Record<Run>) -> Result<(), Fault> {
    let stored = ctx.rows.get::<Run>(&run.id)?;
    if stored
        .as_ref()
        .is_none_or(|old| old.retention() != run.retention() || old.changed_at != run.changed_at)
    {
        run.expires_at = run.retention().map(|retention| ctx.now().plus(retention));
    }
    update_dependents(ctx, &run.id, &stored.unwrap_or_default(), &run)?;
    ctx.save(run);
    Ok(())
}

/// Deletes a run whose retention period is over, together with its released halt and its limits.
pub(crate) fn expire(ctx: &mut ApplyContext<'_>, id: &RunId) -> Result<(), Fault> {
    let now = ctx.now();
    let is_due = |run: &Run| run.expires_at.is_some_and(|expires_at| expires_at <= now);
    // An earlier timer of the same command may have changed the run.
    let Some(run) = ctx.rows.get::<Run>(id)?.filter(is_due) else {
        return Ok(());
    };
    update_dependents(ctx, id, &run, &Run::default())?;
    ctx.remove::<Halts>(&Scope::Run(id.clone()));
    for (scope, guard) in run_limits::layers(&*ctx.rows, id, run.limit_layers().unwrap_or(0))? {
        guard_audit::record_replaced(ctx, &scope, &guard);
        ctx.remove::<SharedGuard>(&scope);
    }
    ctx.remove::<Run>(id);
    run.session
        .map_or(Ok(()), |latest| remove_unused_balance(ctx, &latest))
}

/// Updates the timer, the index entries and the agent's counts for a change from `old` to `new`.
fn update_dependents(ctx: &mut ApplyContext<'_>, id: &RunId, old: &Run, new: &Run) -> Result<(), Fault> {
    if old.expires_at != new.expires_at {
        if let Some(at) = old.expires_at {
            ctx.cancel(at, Timer::RunExpiry(id.clone()));
        }
        if let Some(at) = new.expires_at {
            ctx.schedule(at, Timer::RunExpiry(id.clone()));
        }
    }
    let (old_sessions, new_sessions) = (old.session_ids(), new.session_ids());
    for session in old_sessions.difference(&new_sessions) {
        ctx.remove::<RunId>(session);
    }
    for session in new_sessions.difference(&old_sessions) {
        ctx.save(Record::new(SessionId::clone(session), id.clone()));
    }
    let counts = |run: &Run| {
        (
            u32::from(run.is_stopped()),
            u32::from(run.labels.is_some()),
            u32::from(run.retains_limits()),
        )
    };
    let (before, after) = (counts(old), counts(new));
    if before != after {
        let mut agent = ctx.find_or_default::<ScopeState>(&id.agent_scope())?;
        agent.stopped_runs = agent
            .stopped_runs
            .saturating_add(after.0)
            .saturating_sub(before.0);
        agent.labeled_runs = agent
            .labeled_runs
            .saturating_add(after.1)
            .saturating_sub(before.1);
        let limited = agent.limited_runs.unwrap_or(0).saturating_add(after.2);
        agent.limited_runs = Some(limited.saturating_sub(before.2)).filter(|count| *count > 0);
        ctx.save_unless_empty(agent);
    }
    Ok(())
}

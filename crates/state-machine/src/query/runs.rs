//! Queries for runs, which outlive their sessions.
//!
//! A [run](crate::row::Run) is stopped if it has a halt, an operator's pause or a tripped circuit
//! breaker.

use std::ops::ControlFlow;

use haltgate_decision::SessionId;

use super::{List, Listed, Page, SessionView, build_view, scan};
use crate::command::Register;
use crate::guard::applicable_guards::GuardPath;
use crate::principal::Principal;
use crate::row::reply::{CommitPosition, Registered};
use crate::row::{Balance, BalanceId, Fault, Key, Read as _, Row, Rows, Run, Session, SessionStatus};
use crate::scope::{RunId, Scope};
use crate::session_lookup;

/// Returns the latest session of the run that a registration names, even if it is stale or has
/// ended. Returns `None` if the run has no session whose rows are still retained.
pub fn latest_session<R: Rows>(
    rows: &R,
    register: &Register,
    log_index: u64,
) -> Result<Option<Registered>, Fault> {
    let (Some(cluster), Some(run)) = (rows.cluster()?, session_lookup::run_id(rows, register)?) else {
        return Ok(None);
    };
    let Some(id) = rows.get::<Run>(&run)?.and_then(|run| run.session) else {
        return Ok(None);
    };
    let Some(session) = rows.session(&id)? else {
        return Ok(None);
    };
    Ok(Some(Registered {
        guard: GuardPath::for_session(rows, &session)?.effective().clone(),
        session: id,
        position: CommitPosition {
            log_index,
            sequence: 0,
            halt_epoch: cluster.halt_epoch,
            time: cluster.now,
        },
    }))
}

/// Lists the stopped runs of an organization or agent, or all that the caller may access. If
/// `labeled` is set, idle runs with labels are included.
pub fn runs<R: Rows>(
    rows: &R,
    by: &Principal,
    scope: Option<&Scope>,
    labeled: bool,
    page: Page<RunId>,
) -> Result<Listed<(RunId, Run), RunId>, Fault> {
    let organization = scope.and_then(Scope::organization).or(by.organization.as_ref());
    let agent = match scope {
        Some(Scope::Agent(_, agent)) => Some(agent),
        _ => None,
    };
    let (first, last) = RunId::range(organization, agent);
    // Clamp the cursor, so that a forged one cannot reach another tenant's rows.
    let first = page.after.iter().cloned().fold(first, RunId::max);
    let mut list = List::new(page.limit);
    scan(rows, Key::Run(first), &Key::Run(last), |key, row| {
        let (Key::Run(id), Row::Run(run)) = (key, row) else {
            return Ok(ControlFlow::Continue(()));
        };
        let wanted = by.may_access(&id.organization)
            && page.after.as_ref() != Some(&id)
            && (run.is_stopped() || labeled && run.labels.is_some());
        Ok(list.push(wanted.then(|| (id.clone(), *run)), id))
    })?;
    Ok(list.listed())
}

/// Reads a session, or the latest session of a run. If the session has been deleted but its run is
/// still known, the result is an ended session with the run's stops and labels.
pub fn session_or_run_view<R: Rows>(
    rows: &R,
    scope: &Scope,
    log_index: u64,
) -> Result<Option<SessionView>, Fault> {
    let id = match scope {
        Scope::Session(id) => Some(id.clone()),
        Scope::Run(run) => rows.get::<Run>(run)?.and_then(|run| run.session),
        Scope::Global
        | Scope::Organization(_)
        | Scope::Agent(..)
        | Scope::Guard(..)
        | Scope::Team(..)
        | Scope::User(..) => None,
    };
    let Some(id) = id else { return Ok(None) };
    let session = match rows.session(&id)? {
        Some(session) => Some(session),
        None => deleted_session(rows, &id)?,
    };
    session
        .map(|session| build_view(rows, id, session, log_index))
        .transpose()
}

fn deleted_session<R: Rows>(rows: &R, id: &SessionId) -> Result<Option<Session>, Fault> {
    let Some(run_id) = rows.get::<RunId>(id)? else {
        return Ok(None);
    };
    Ok(rows.get::<Run>(&run_id)?.map(|run| run.deleted_session(&run_id)))
}

/// Gives an ended session the current pause, trip and labels of its run, because those are what an
/// operator changes by naming that session. An open worker gets the pause, of which it has no copy.
pub(super) fn with_run_state<R: Rows>(rows: &R, mut session: Session) -> Result<Session, Fault> {
    let has_copies = session.ended_at.is_none() && session.delegation.is_none();
    if let Some(id) = session.run_id().filter(|_| !has_copies)
        && let Some(run) = rows.get::<Run>(&id)?
    {
        let pause = run.pause.map(|paused| Box::new(paused.pause));
        if session.ended_at.is_none() {
            if pause.is_some() {
                (session.status, session.pause) = (SessionStatus::Paused, pause);
            }
            return Ok(session);
        }
        session.pause = pause;
        session.trip = run.trip.or(session.trip);
        session.labels = match run.session.filter(|_| run.is_open) {
            Some(open) => rows.session(&open)?.and_then(|open| open.labels),
            None => run.labels,
        };
    }
    Ok(session)
}

/// Returns a session's balance. If it has been deleted with the session, but the run has a budget,
/// this returns the balance of the run's latest session.
pub(super) fn session_balance<R: Rows>(
    rows: &R,
    id: &SessionId,
    session: &Session,
    path: &GuardPath,
) -> Result<Option<Balance>, Fault> {
    let balance = rows.get::<Balance>(&BalanceId::session(id))?;
    let budget = path.run_limits().find_map(|limits| limits.budget);
    let (None, Some(budget), Some(run)) = (&balance, budget, session.run_id()) else {
        return Ok(balance);
    };
    let latest = rows.get::<Run>(&run)?.and_then(|run| run.session);
    let balance = latest.map_or(Ok(None), |latest| rows.get(&BalanceId::session(&latest)))?;
    Ok(balance.or(Some(Balance::new(budget))))
}

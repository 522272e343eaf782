//! Finds the session that a registration continues, and decides whether a new session is shared.
//!
//! Both the Register command and the read-only lookup that precedes it use these functions, so that
//! they always agree. A shared session represents many runs, so loop detection does not apply to
//! it.

use haltgate_decision::{SessionId, Timestamp};

use crate::command::Register;
use crate::credential_check::has_personal_key;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::run_limits;
use crate::owner::Owner;
use crate::principal::SessionOwner;
use crate::row::guard::SharedBy;
use crate::row::refusal::{InvalidError, Refusal};
use crate::row::{Credential, Fault, Guard, Read as _, Rows, Run, Session};
use crate::scope::RunId;

/// Returns the session that the request's session key refers to. That is the open session of the
/// run, or a session that an operator has terminated and whose calls must be denied.
pub(crate) fn by_key(
    rows: &(impl Rows + ?Sized),
    register: &Register,
    now: Timestamp,
) -> Result<Option<(SessionId, Session)>, Fault> {
    let Some(run) = run_id(rows, register)? else {
        return Ok(None);
    };
    let Some(id) = rows.get::<Run>(&run)?.and_then(|run| run.session) else {
        return Ok(None);
    };
    let has_key = |session: &Session| {
        session.delegation.is_none()
            && (session.ended_at.is_none() || session.blocks_key && !session.is_past_retention(now))
    };
    Ok(rows.session(&id)?.filter(has_key).map(|session| (id, session)))
}

/// Returns the run that a registration names, or `None` if it has no session key.
pub(crate) fn run_id(rows: &(impl Rows + ?Sized), register: &Register) -> Result<Option<RunId>, Fault> {
    let Some(key) = register.session_key.clone() else {
        return Ok(None);
    };
    Ok(Some(RunId {
        organization: register.organization.clone(),
        agent: register.agent.clone(),
        key,
        owner: SessionOwner::of_runs(register.attribution(), has_personal_key(rows, &register.by)?),
    }))
}

/// Returns whether a registration gives an open session new tags, a new project directory, or the new
/// team of its user.
pub(crate) fn changes_session(register: &Register, session: &Session) -> bool {
    let has_new_project = register.project_dir.is_some() && register.project_dir != session.project_dir;
    let has_new_team = register.attribution().team.as_ref() != session.team();
    changes_tags(register, session) || (has_new_project || has_new_team) && session.ended_at.is_none()
}

/// Returns whether a registration replaces the tags of an open session.
pub(crate) fn changes_tags(register: &Register, session: &Session) -> bool {
    let tags = &register.attribution().tags;
    !tags.is_empty() && *tags != session.attribution().tags && session.ended_at.is_none()
}

/// Returns whether a worker's registration adds its delegated session to a worker run. Only the first
/// key counts. A key that a gateway or proxy uses for all of its callers does not identify a worker.
pub fn joins_worker_run(register: &Register, child: &Session) -> bool {
    let names_one_run = register.session_key.is_some() && !register.shared_session;
    names_one_run && child.key.is_none() && child.ended_at.is_none()
}

/// Returns the guards that must be written so that the run has the registration's limits.
pub(crate) fn new_limits(
    rows: &(impl Rows + ?Sized),
    register: &Register,
) -> Result<Result<Vec<(u8, Guard)>, Refusal>, Fault> {
    match (&register.limits, run_id(rows, register)?) {
        (None, _) => Ok(Ok(Vec::new())),
        (Some(_), None) => Ok(Err(InvalidError::LimitsWithoutSessionKey.into())),
        (Some(limits), Some(run)) => run_limits::changes(rows, &run, limits),
    }
}

/// Returns whether a registration replaces its run's open session with a shared one. This happens
/// once a guard or an API key permits sharing.
///
/// Ending a session cancels its approvals, so the replacement waits while a call is pending.
pub(crate) fn becomes_shared(
    rows: &(impl Rows + ?Sized),
    register: &Register,
    session: &Session,
) -> Result<bool, Fault> {
    // A replacement would end the session's descendants, which can take several commands.
    if !register.shared_session
        || session.ended_at.is_some()
        || session.children.is_some()
        || !session.waiting.is_empty()
    {
        return Ok(false);
    }
    let path = GuardPath::for_session(rows, session)?;
    Ok(!path.is_shared() && shared_by(rows, register, &path)?.is_some())
}

/// Returns whether a guard or an API key permits a registration to open a shared session. Returns
/// `None` if the registration does not ask for one, if neither permits it, or if a guard forbids
/// it.
pub(crate) fn shared_by(
    rows: &(impl Rows + ?Sized),
    register: &Register,
    path: &GuardPath,
) -> Result<Option<SharedBy>, Fault> {
    let setting = path.effective().shared_session;
    if !register.shared_session || setting == Some(false) {
        return Ok(None);
    }
    if let Some(id) = &register.by.credential
        && let Some(key) = rows.get::<Credential>(id)?.filter(|key| key.shared_sessions)
    {
        return Ok(Some(SharedBy::ApiKey(Owner::of_identity(&key.issued_by))));
    }
    Ok(setting.map(|_| SharedBy::Guard))
}

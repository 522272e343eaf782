//! Queries for check-in requirements and for the integrity of a scope.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use haltgate_decision::{AgentId, HaltMode, OrganizationId, Timestamp};

use super::{List, Listed, Page, scan};
use crate::active_halts::ActiveHalts;
use crate::guard::applicable_guards::named_branches;
use crate::principal::Principal;
use crate::row::key::check_in_range;
use crate::row::{CheckInRequirement, DetectorId, Fault, Key, Read as _, Row, Rows, Session};
use crate::scope::Scope;

/// Lists the check-in requirements that the caller may access, each with its detector's name.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn check_in_requirements<R: Rows>(
    rows: &R,
    by: &Principal,
    page: Page<DetectorId>,
) -> Result<Listed<(AgentId, CheckInRequirement), DetectorId>, Fault> {
    let (mut from, until) = check_in_range(by.organization.as_ref());
    if let Some(cursor) = &page.after {
        // A forged cursor must not reach another tenant's rows.
        from = Key::CheckIn(cursor.clone()).clamp(from, until.clone());
    }
    let mut list = List::new(page.limit);
    scan(rows, from, &until, |key, row| {
        Ok(match (key, row) {
            (Key::CheckIn(id), Row::CheckInRequirement(row)) if page.after.as_ref() != Some(&id) => {
                list.push(Some((id.1.clone(), row)), id)
            }
            _ => ControlFlow::Continue(()),
        })
    })?;
    Ok(list.listed())
}

/// Returns the strictest mode that a detector has engaged in `scope` or in a scope that contains it.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn detector_mode<R: Rows>(rows: &R, scope: &Scope) -> Result<Option<HaltMode>, Fault> {
    let for_session = |session: Session, id| Ok(ActiveHalts::load(rows, &session, id)?.detector_mode);
    let new_session = |organization: &OrganizationId, agent: &AgentId| {
        Session::new(
            organization.clone(),
            agent.clone(),
            BTreeMap::new(),
            Timestamp::ZERO,
        )
    };
    let enclosing = match scope {
        Scope::Global => Ok(None),
        Scope::Organization(_) => detector_mode(rows, &Scope::Global),
        Scope::Agent(organization, agent) => for_session(new_session(organization, agent), None),
        Scope::Team(organization, _) | Scope::User(organization, _) => {
            detector_mode(rows, &Scope::Organization(organization.clone()))
        }
        Scope::Run(run) => {
            let mut session = new_session(&run.organization, &run.agent);
            session.attribution = run.attribution();
            for_session(session, None)
        }
        Scope::Session(id) => rows
            .session(id)?
            .map_or(Ok(None), |session| for_session(session, Some(id))),
        Scope::Guard(organization, name) => {
            let mut mode = detector_mode(rows, &Scope::Organization(organization.clone()))?;
            if rows.named_guard(organization, name)?.is_some() {
                for (ancestor, _) in named_branches(rows, organization, name)? {
                    mode = mode.max(rows.halts(&ancestor.into())?.detector_mode());
                }
            }
            Ok(mode)
        }
    };
    Ok(enclosing?.max(rows.halts(scope)?.detector_mode()))
}

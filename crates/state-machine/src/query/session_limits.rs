//! Finds out how close agents and organizations are to their limits on live sessions.

use std::collections::BTreeMap;

use haltgate_decision::{AgentId, OrganizationId, Timestamp};

use super::PAGE_SCAN_MAX;
use crate::guard::applicable_guards::GuardPath;
use crate::row::{Fault, Key, Read as _, Row, Rows, Session};
use crate::scope::ScopeId;

/// Returns the live sessions and the limit of each organization, and of its agent with the most
/// sessions. It examines a bounded number of agents, and not the guards of teams or named guards
/// under which sessions register.
pub fn session_limit_usage<R: Rows>(rows: &R) -> Result<Vec<(u32, u32)>, Fault> {
    let bound = |organization| Key::ScopeState(ScopeId::Agent(organization, AgentId::below_all()));
    let (first, last) = (
        bound(OrganizationId::below_all()),
        bound(OrganizationId::above_all()),
    );
    let mut busiest = BTreeMap::<OrganizationId, (u32, AgentId)>::new();
    for entry in rows.scan(&first, &last, PAGE_SCAN_MAX)? {
        if let (Key::ScopeState(ScopeId::Agent(organization, agent)), Row::ScopeState(state)) = entry
            && state.live() > busiest.get(&organization).map_or(0, |(live, _)| *live)
        {
            busiest.insert(organization, (state.live(), agent));
        }
    }
    let mut usage = Vec::new();
    for (organization, (_, agent)) in busiest {
        let session = Session::new(organization, agent, BTreeMap::new(), Timestamp::ZERO);
        for (scope, max, _) in session.session_limits(GuardPath::for_session(rows, &session)?.effective()) {
            usage.push((rows.scope_state(&scope)?.unwrap_or_default().live(), max));
        }
    }
    Ok(usage)
}

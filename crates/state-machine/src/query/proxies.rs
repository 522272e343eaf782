//! Queries for the LLM proxies that forward requests while the cluster is unreachable.

use haltgate_decision::{OrganizationId, SessionKey};

use crate::active_halts::ActiveHalts;
use crate::budget::matching::CallAttributes;
use crate::command::ProxyCaller;
use crate::guard::applicable_guards::GuardPath;
use crate::owner::Owner;
use crate::principal::{Principal, SessionOwner};
use crate::row::budget::SharedBudgetIndex;
use crate::row::proxy_lease::{ProxyLease, ProxyLeases};
use crate::row::{Fault, Key, Read as _, Revoked, Rows, Run};
use crate::scope::RunId;

/// The number of stopped runs from which an agent gets no permit, because each permit lists them.
const STOPPED_RUNS_MAX: usize = 256;

/// Returns the current leases of the proxies that serve an organization, or of all proxies.
pub fn proxy_leases<R: Rows>(
    rows: &R,
    organization: Option<&OrganizationId>,
) -> Result<Vec<ProxyLease>, Fault> {
    let now = rows.cluster()?.unwrap_or_default().now;
    let mut leases = rows.get::<ProxyLeases>(&())?.unwrap_or_default().all;
    leases.retain(|lease| {
        now < lease.expires_at()
            && lease
                .organization
                .as_ref()
                .zip(organization)
                .is_none_or(|(a, b)| a == b)
    });
    leases.sort_by(|a, b| a.instance.cmp(&b.instance));
    Ok(leases)
}

/// Decides whether a proxy may forward a caller's requests during an outage. If so, it returns the
/// runs that are excepted. `holder` is the holder of the caller's API key, which must be valid.
pub fn outage_permit<R: Rows>(
    rows: &R,
    holder: &Principal,
    caller: &ProxyCaller,
) -> Result<Option<Vec<SessionKey>>, Fault> {
    if !holder.may_act_as(&caller.organization, &caller.agent) || !holder.may_act_for(&caller.attribution) {
        return Ok(None);
    }
    for key in holder.revocation_keys() {
        if rows.get::<Revoked>(key)?.is_some() {
            return Ok(None);
        }
    }
    let mut session = caller.session(rows, rows.cluster()?.unwrap_or_default().now)?;
    session.is_agent_chosen = holder.can_choose_agent().then_some(true);
    let path = GuardPath::for_session(rows, &session)?;
    let halts = ActiveHalts::load_with_path(rows, &session, None, &path)?;
    let is_halted = halts.blocking_scope().is_some() || halts.drain.is_some();
    // The cluster's shadow mode leaves an organization's own limits in force, and so must an outage.
    let budgets = CallAttributes::new(&session, &path, None).budgets(rows)?;
    // Each request chooses its tags, so it can match budgets that the caller alone does not.
    let has_own_tag_budget = rows
        .get::<SharedBudgetIndex>(&(Some(caller.organization.clone()), String::new()))?
        .is_some_and(|index| index.tags.keys().any(|(owner, _)| !path.suspends(*owner)));
    let is_unrestricted = path.suspends(Owner::Cluster)
        && !has_own_tag_budget
        && path.enforced().next().is_none()
        && budgets.is_ok_and(|(budgets, _)| budgets.iter().all(|budget| path.suspends(budget.id.owner)));
    if is_halted || !is_unrestricted || !path.permits_agent(&session) {
        return Ok(None);
    }
    let (first, last) = RunId::range(Some(&caller.organization), Some(&caller.agent));
    let indexed = rows.scan(&Key::StoppedRun(first), &Key::StoppedRun(last), STOPPED_RUNS_MAX)?;
    if indexed.len() >= STOPPED_RUNS_MAX {
        return Ok(None);
    }
    // The caller may have a personal key, so its user's stops count regardless of the team.
    let owner = SessionOwner::of(&caller.attribution);
    let is_same_user = |other: &SessionOwner| other.user.is_some() && other.user == caller.attribution.user;
    let mut stopped = Vec::new();
    for (key, _) in indexed {
        if let Key::StoppedRun(id) = key
            && (id.owner == owner || id.owner.as_deref().is_some_and(is_same_user))
            && let Some(run) = rows.get::<Run>(&id)?
        {
            let latest = run.session.as_ref().map(|id| rows.session(id)).transpose()?;
            if run.is_stopped() || latest.flatten().is_some_and(|session| session.blocks_key) {
                stopped.push(id.key);
            }
        }
    }
    Ok(Some(stopped))
}

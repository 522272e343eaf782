//! Finds a safe order for changes to guards.
//!
//! A restriction can move from one guard to another, so no fixed order is safe. Changes that fit in
//! one bundle are written atomically. For a larger change, this module simulates each bundle, and
//! accepts it only if every affected guard path is then at least as strict as its old or its new
//! form. A bundle that is not accepted is tried again after the others.
//!
//! The search is greedy, so it can reject a change that has a safe order.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_conversions::admin::effective_guard::is_at_least_as_strict;
use haltgate_decision::{GuardId, OrganizationId};
use haltgate_protocol::ValidationError;
use haltgate_protocol::proto::haltgate::admin::v1::GuardsPutRequest;
use haltgate_state_machine::command::{BUNDLE_GUARDS_MAX, Principal, PutBundle, PutGuard};
use haltgate_state_machine::guard::applicable_guards::GUARD_DEPTH_MAX;
use haltgate_state_machine::row::{Key, Read as _, Row, Rows};
use haltgate_state_machine::{Guard, GuardPath, GuardScope, Overlay, Owner, query};

use crate::state::{Settings, State, guard_rows, invalid};

/// Changes to guards that are written atomically.
pub type Bundle = Vec<PutGuard>;
/// Sequences of bundles. They belong to different organizations, so they can run concurrently.
type Stage = Vec<Vec<Bundle>>;
type GuardRows = BTreeMap<Key, Row>;

/// Returns the stages that change the guards. Any order is safe for the `suspended` organizations.
pub fn stages(
    current: &State,
    target: &State,
    suspended: &BTreeSet<OrganizationId>,
) -> Result<Vec<Stage>, ValidationError> {
    let old = guard_rows(current);
    let mut pending = changes(current, target)?;
    let mut new = Overlay::over(&old);
    write(&mut new, &pending)?;
    let mut scopes = BTreeMap::<_, BTreeSet<_>>::new();
    for scope in target.keys() {
        if let Some(id) = scope.organization().filter(|id| !suspended.contains(*id)) {
            let scopes = scopes.entry(id.clone()).or_default();
            scopes.insert(GuardScope::Organization(id.clone(), Owner::Cluster));
            if [current, target]
                .iter()
                .any(|state| guard_of(state, scope).is_some())
            {
                // A path contains the guards of both owners.
                scopes.insert(scope.clone().with_owner(Owner::Cluster));
            }
        }
    }
    let mut simulation = Simulation {
        old: &old,
        new,
        scheduled: Overlay::over(&old),
        scopes,
    };
    let mut stages = Vec::new();
    while !PutBundle::has_room_for(&pending) {
        let count = pending.len();
        stages.extend(simulation.schedule_safe_changes(&mut pending)?);
        if let Some(first) = pending.first().filter(|_| pending.len() == count) {
            let reason = format!(
                "{count} guards must change together to keep every agent restricted, but at most \
                 {BUNDLE_GUARDS_MAX} can, and fewer if they are large; \
                 apply the change to this guard separately, or first apply \
                 a file that only adds the new restrictions"
            );
            return Err(invalid(&first.scope, "guard", reason));
        }
    }
    // Separate bundles keep one organization's failure from stopping the others.
    let is_cluster_wide = pending.iter().any(|put| put.scope.organization().is_none());
    let mut bundles = BTreeMap::<_, Bundle>::new();
    for put in pending {
        bundles
            .entry(put.scope.organization().filter(|_| !is_cluster_wide).cloned())
            .or_default()
            .push(put);
    }
    stages.push(bundles.into_values().map(|bundle| vec![bundle]).collect());
    Ok(stages)
}

/// Returns the writes with parents first, followed by the deletions with parents last.
fn changes(current: &State, target: &State) -> Result<Vec<PutGuard>, ValidationError> {
    let (mut writes, mut deletions) = (Vec::new(), Vec::new());
    for (scope, new) in target {
        if current.get(scope).and_then(Settings::guard_config) == new.guard_config() {
            continue;
        }
        // The version makes the command fail if another user has changed the guard in the meantime.
        let version = guard_of(current, scope).map_or(0, |old| old.version);
        match new.guard.clone() {
            Some(guard) => writes.push(command(scope, Guard { version, ..guard })?),
            None => deletions.push(command(scope, Guard::deletion(version))?),
        }
    }
    writes.sort_by_cached_key(|put| depth(target, &put.scope));
    deletions.sort_by_cached_key(|put| depth(current, &put.scope));
    writes.extend(deletions.into_iter().rev());
    Ok(writes)
}

/// Returns a number that is higher for a guard than for its possible parents.
fn depth(state: &State, scope: &GuardScope) -> usize {
    match scope {
        GuardScope::Named(..) => {
            let parent = |scope: &GuardScope| scope.with_name(guard_of(state, scope)?.parent.as_ref()?);
            std::iter::successors(Some(scope.clone()), parent)
                .take(GUARD_DEPTH_MAX)
                .count()
        }
        GuardScope::Default | GuardScope::Ceiling => 0,
        _ => usize::MAX,
    }
}

fn guard_of<'a>(state: &'a State, scope: &GuardScope) -> Option<&'a Guard> {
    state.get(scope)?.guard.as_ref()
}

/// Returns the guard whose policy keys must sign a change to `scope`, if there is one.
pub fn required_signer(rows: &GuardRows, scope: &GuardScope) -> Result<Option<GuardScope>, ValidationError> {
    let path = path(rows, scope, None)?;
    let mut above = path.guards().iter().filter(|(other, _)| {
        other.owner() >= scope.owner() && (*scope != GuardScope::Ceiling || other == scope)
    });
    let signer = above.find(|(_, guard)| guard.policy_keys.is_some());
    Ok(signer.map(|(signer, _)| signer.clone()))
}

/// The guards before and after the whole change, and after the bundles that are already scheduled.
struct Simulation<'a> {
    old: &'a GuardRows,
    new: Overlay<'a, GuardRows>,
    scheduled: Overlay<'a, GuardRows>,
    /// The scopes whose paths must stay strict, by organization.
    scopes: BTreeMap<OrganizationId, BTreeSet<GuardScope>>,
}

impl Simulation<'_> {
    /// Schedules the pending changes that are safe now, and leaves the others in `pending`. Returns
    /// a stage for the default guard and the ceiling, and one for the organizations.
    fn schedule_safe_changes(&mut self, pending: &mut Vec<PutGuard>) -> Result<[Stage; 2], ValidationError> {
        let mut groups = BTreeMap::<_, Bundle>::new();
        for put in pending.drain(..) {
            groups
                .entry(put.scope.organization().cloned())
                .or_default()
                .push(put);
        }
        let (mut cluster_wide, mut organizations) = (Stage::new(), Stage::new());
        for (organization, group) in groups {
            let mut sequence = Vec::new();
            if PutBundle::has_room_for(&group) && self.try_write(organization.as_ref(), &group)? {
                sequence.push(group);
            } else if organization.is_none() || group.len() == 1 {
                // The default guard and the ceiling stay together, because they also apply to
                // organizations that the configuration does not mention.
                pending.extend(group);
            } else {
                for put in group {
                    match self.try_write(organization.as_ref(), std::slice::from_ref(&put))? {
                        true => sequence.push(vec![put]),
                        false => pending.push(put),
                    }
                }
            }
            match organization {
                Some(_) => organizations.push(sequence),
                None => cluster_wide.push(sequence),
            }
        }
        Ok([cluster_wide, organizations])
    }

    /// Writes a bundle if it is valid and safe, and returns whether it was written.
    fn try_write(
        &mut self,
        organization: Option<&OrganizationId>,
        bundle: &[PutGuard],
    ) -> Result<bool, ValidationError> {
        let mut candidate = Overlay::over(&self.scheduled);
        // A guard is invalid until its parent has been written.
        if write(&mut candidate, bundle).is_err() {
            return Ok(false);
        }
        let affected = match organization {
            Some(id) => Vec::from_iter(self.scopes.get(id)),
            None => Vec::from_iter(self.scopes.values()),
        };
        for scopes in affected {
            if !self.is_organization_safe(&candidate, scopes, bundle)? {
                return Ok(false);
            }
        }
        write(&mut self.scheduled, bundle)?;
        Ok(true)
    }

    /// Checks the path of each agent, both alone and with each team and named guard.
    fn is_organization_safe(
        &self,
        candidate: &impl Rows,
        scopes: &BTreeSet<GuardScope>,
        bundle: &[PutGuard],
    ) -> Result<bool, ValidationError> {
        let is_agent = |scope: &GuardScope| matches!(scope, GuardScope::Agent(..));
        let teams = Vec::from_iter(
            scopes
                .iter()
                .filter(|scope| matches!(scope, GuardScope::Team(..))),
        );
        for scope in scopes.iter().filter(|scope| scope.named().is_none()) {
            if bundle
                .iter()
                .all(|put| is_agent(&put.scope) && put.scope.clone().with_owner(Owner::Cluster) != *scope)
            {
                continue;
            }
            for named in scopes
                .iter()
                .filter_map(GuardScope::named)
                .map(Some)
                .chain([None])
            {
                for team in teams
                    .iter()
                    .copied()
                    .filter(|_| is_agent(scope))
                    .map(Some)
                    .chain([None])
                {
                    if !self.is_path_safe(candidate, scope, team, named)? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    fn is_path_safe(
        &self,
        candidate: &impl Rows,
        scope: &GuardScope,
        team: Option<&GuardScope>,
        named: Option<&GuardId>,
    ) -> Result<bool, ValidationError> {
        let Some(interim) = selectable_path(candidate, scope, team, named)? else {
            return Ok(true);
        };
        let old_and_new = [
            selectable_path(self.old, scope, team, named)?,
            selectable_path(&self.new, scope, team, named)?,
        ];
        let previous = selectable_path(&self.scheduled, scope, team, named)?;
        // Comparing digests is much faster than comparing settings, and is usually sufficient.
        Ok(old_and_new
            .iter()
            .flatten()
            .chain(&previous)
            .any(|safe| safe.digest() == interim.digest())
            || old_and_new
                .iter()
                .flatten()
                .any(|safe| is_at_least_as_strict(scope, &interim, safe)))
    }
}

/// Returns a guard path, or `None` if no session can have it because the named guard does not exist.
fn selectable_path(
    rows: &impl Rows,
    scope: &GuardScope,
    team: Option<&GuardScope>,
    named: Option<&GuardId>,
) -> Result<Option<GuardPath>, ValidationError> {
    if let (Some(organization), Some(named)) = (scope.organization(), named) {
        let guard = rows.named_guard(organization, named);
        if matches!(guard, Ok(None)) {
            return Ok(None);
        }
    }
    GuardPath::for_scope_in_team(rows, scope, team, named)
        .map(Some)
        .map_err(|fault| invalid(scope, "guard", fault))
}

/// Returns the guards that apply to a scope if a session selects the guard `named`.
pub fn path(
    rows: &impl Rows,
    scope: &GuardScope,
    named: Option<&GuardId>,
) -> Result<GuardPath, ValidationError> {
    GuardPath::for_scope(rows, scope, named).map_err(|fault| invalid(scope, "guard", fault))
}

/// Returns the command that writes a guard. Its caller and request ID are used only in simulations.
pub fn command(scope: &GuardScope, guard: Guard) -> Result<PutGuard, ValidationError> {
    let request = GuardsPutRequest {
        request_id: "simulation".to_owned(),
        scope: scope.to_string(),
        config: Some(Default::default()),
        ..Default::default()
    };
    let put = haltgate_conversions::admin::put_guard(&request, Principal::cluster_wide(String::new()));
    Ok(PutGuard {
        guard,
        ..put.map_err(|error| invalid(scope, "", error.reason))?
    })
}

/// Validates guards as the state machine does, and writes them to an overlay.
pub fn write(overlay: &mut Overlay<'_, impl Rows>, puts: &[PutGuard]) -> Result<(), ValidationError> {
    puts.iter().try_for_each(|put| {
        query::overlay_guards(overlay, std::slice::from_ref(put))
            .map_err(|fault| invalid(&put.scope, "guard", fault))?
            .map_err(|refusal| invalid(&put.scope, "guard", refusal))
    })
}

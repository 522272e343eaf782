//! Computes the commands that turn the current configuration into the declared one.
//!
//! After every command, each agent must be at least as restricted as under the old configuration, or
//! at least as restricted as under the new one. A plan therefore has three parts:
//!
//! 1. Every budget and meter gets the stricter of its old and new settings. A new organization
//!    starts out suspended.
//! 2. The guards change, in the order that `guard_order` finds.
//! 3. The budgets and meters get their new settings.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::facts::Mode;
use haltgate_decision::{Limit, NanoUsd, OrganizationId, Pattern};
use haltgate_state_machine::row::meter::{METERS_MAX, Meter};
use haltgate_state_machine::row::{Key, Row};
use haltgate_state_machine::{BudgetScope, GuardScope};
use haltgate_wire::ValidationError;

use crate::file::missing_budget;
use crate::guard_order::{self, Bundle};
use crate::state::{Settings, State, guard_rows, invalid};

/// The commands that apply a configuration, in a safe order.
#[derive(Debug)]
pub struct Plan {
    /// The configuration after the last stage.
    pub target: State,
    /// The stages, each of which must finish before the next one starts.
    pub stages: Vec<Stage>,
    /// The changes that an organization's own policy keys prevent. The plan only tightens the
    /// accounts of those organizations.
    pub blocked: Vec<ValidationError>,
}

/// Sequences of steps that can run concurrently with each other.
pub type Stage = Vec<Vec<Step>>;

/// One admin command.
#[derive(Debug)]
pub enum Step {
    SetLimit(GuardScope, Limit),
    SetMeter(GuardScope, Meter),
    RemoveMeter(GuardScope, String),
    WriteGuards(Bundle),
}

impl Plan {
    /// Plans the change from `current` to `declared`. `prune` also resets what `declared` omits.
    ///
    /// # Errors
    /// Fails if the result would be invalid, or if no safe order is found.
    pub fn new(current: &State, declared: &State, prune: bool) -> Result<Self, ValidationError> {
        let mut target = target(current, declared, prune)?;
        let blocked = skip_blocked_organizations(current, &mut target)?;
        let (rows, absent) = (guard_rows(current), Settings::default());
        let (mut tighten, mut loosen, mut suspended) = (Stage::new(), Stage::new(), BTreeSet::new());
        for (scope, new) in &target {
            let stored = current.get(scope).unwrap_or(&absent);
            let old = &stored.without_replaced_meters(new);
            let interim = strictest(&rows, scope, old, new)?;
            if let (GuardScope::Organization(id), Some(Limit::Suspended)) = (scope, interim.limit) {
                suspended.insert(id.clone());
            }
            let mut steps = remove_incompatible_meters(scope, stored, new);
            steps.extend(account_steps(scope, old, &interim));
            tighten.push(steps);
            loosen.push(account_steps(scope, &interim, new));
        }
        let mut stages = vec![tighten];
        for stage in guard_order::stages(current, &target, &suspended)? {
            let steps = |bundles: Vec<Bundle>| Vec::from_iter(bundles.into_iter().map(Step::WriteGuards));
            stages.push(stage.into_iter().map(steps).collect());
        }
        stages.push(loosen);
        Ok(Self {
            target,
            stages,
            blocked,
        })
    }
}

/// Keeps one tenant's policy keys from blocking the changes to all others. In `target`, such an
/// organization keeps its guards and gets the stricter of its old and new accounts.
///
/// If `default` or `ceiling` changes, a restriction may be moving to the organization's guards. The
/// whole plan then fails, unless the organization is suspended.
fn skip_blocked_organizations(
    current: &State,
    target: &mut State,
) -> Result<Vec<ValidationError>, ValidationError> {
    let (rows, absent) = (guard_rows(current), Settings::default());
    let old = |scope: &GuardScope| current.get(scope).unwrap_or(&absent);
    let changed = target
        .iter()
        .filter(|(scope, new)| old(scope).guard_config() != new.guard_config());
    let changed = Vec::from_iter(changed.map(|(scope, _)| scope));
    let is_cluster_wide_change = changed.iter().any(|scope| scope.organization().is_none());
    let mut blocked = BTreeMap::new();
    for scope in changed {
        let Some(signer) = guard_order::required_signer(&rows, scope)? else {
            continue;
        };
        let reason = format!(
            "a policy key of {signer} must sign this change; make it with `haltgate guard bundle` first"
        );
        let error = invalid(scope, "guard", reason);
        let is_suspended = |id: &OrganizationId| {
            let settings = target.get(&GuardScope::Organization(id.clone()));
            settings.is_some_and(|settings| settings.limit == Some(Limit::Suspended))
        };
        match signer.organization() {
            Some(id) if !is_cluster_wide_change || is_suspended(id) => {
                blocked.entry(id.clone()).or_insert(error)
            }
            Some(_) | None => return Err(error),
        };
    }
    for (scope, new) in target {
        if scope.organization().is_some_and(|id| blocked.contains_key(id)) {
            let old = old(scope).without_replaced_meters(new);
            let Settings { limit, meters, .. } = strictest(&rows, scope, &old, new)?;
            (new.limit, new.meters, new.guard) = (limit, meters, old.guard);
        }
    }
    Ok(blocked.into_values().collect())
}

/// Returns the commands that remove a tenant's meter if the file redefines it with another unit,
/// period or time zone.
fn remove_incompatible_meters(scope: &GuardScope, old: &Settings, new: &Settings) -> Vec<Step> {
    let is_incompatible = |name: &&String| {
        let [old, new] = [old, new].map(|side| side.meters.get(*name).map(Meter::fixed_settings));
        old != new
    };
    let replaced = old.tenant_meters.difference(&new.tenant_meters);
    let remove = |name: &String| Step::RemoveMeter(scope.clone(), name.clone());
    replaced.filter(is_incompatible).map(remove).collect()
}

/// Rejects a file that needs a cluster-wide role, for a user who belongs to `organization`.
///
/// # Errors
/// Fails if the file has a scope outside the organization, or creates or raises its budget.
pub fn check_tenant(
    current: &State,
    declared: &State,
    organization: &OrganizationId,
) -> Result<(), ValidationError> {
    for (scope, settings) in declared {
        if scope.organization() != Some(organization) {
            return Err(invalid(
                scope,
                "",
                format!("your role is limited to the organization {organization}"),
            ));
        }
        if let (GuardScope::Organization(_), Some(new)) = (scope, settings.limit) {
            let old = current.get(scope).and_then(|old| old.limit);
            if lower(old.unwrap_or(Limit::Suspended), new) != new {
                return Err(invalid(
                    scope,
                    "budget",
                    "only a cluster-wide role can create or raise this budget",
                ));
            }
        }
    }
    Ok(())
}

/// Returns the configuration that results from applying `declared`.
fn target(current: &State, declared: &State, prune: bool) -> Result<State, ValidationError> {
    let mut target = current.clone();
    for (scope, settings) in &mut target {
        if prune && scope.organization().is_some() {
            settings.guard = None;
            settings.meters.clear();
        }
    }
    for (scope, new) in declared {
        let settings = target.entry(scope.clone()).or_default();
        if settings.is_allocation && new.limit.is_some() {
            let reason = "the account is an allocation; remove this key, or run `haltgate budget return`";
            return Err(invalid(scope, "budget", reason));
        }
        settings.limit = new.limit.or(settings.limit);
        settings.guard = new.guard.clone().or(settings.guard.take());
        settings.meters.extend(new.meters.clone());
        settings
            .tenant_meters
            .retain(|name| !new.meters.contains_key(name));
        if !settings.meters.is_empty() && settings.limit.is_none() && !settings.is_allocation {
            return Err(missing_budget(scope));
        }
    }
    set_limits_from_guards(&mut target, declared)?;
    if prune {
        prune_limits(&mut target, declared)?;
    }
    Ok(target)
}

/// Sets the limit of each account for which the file has a guard with `budget_usd`, but no `budget`.
/// The cluster uses `budget_usd` only to open an account, so a changed value would have no effect.
fn set_limits_from_guards(target: &mut State, declared: &State) -> Result<(), ValidationError> {
    let rows = guard_rows(target);
    for (scope, settings) in target {
        let new = declared.get(scope).filter(|new| new.limit.is_none());
        let Some(guard) = new.and_then(|new| new.guard.as_ref()) else {
            continue;
        };
        if guard.budget.is_none() || settings.limit.is_none_or(|limit| limit == Limit::Suspended) {
            continue;
        }
        let budget = match (scope, guard.budget_scope) {
            (GuardScope::Named(..), _) => guard.budget,
            (GuardScope::Agent(..), BudgetScope::Agent)
            | (GuardScope::Organization(_), BudgetScope::Organization) => {
                enforced_budget(&rows, scope, guard.budget_scope)?
            }
            _ => None,
        };
        settings.limit = budget.map(Limit::Amount).or(settings.limit);
    }
    Ok(())
}

/// Resets the limits that the file omits. No account is deleted, because that would discard its
/// spending.
fn prune_limits(target: &mut State, declared: &State) -> Result<(), ValidationError> {
    let organizations = BTreeSet::from_iter(target.keys().filter_map(|scope| scope.organization().cloned()));
    if !organizations.is_empty() && declared.keys().all(|scope| scope.organization().is_none()) {
        let reason = "is empty, so --prune would suspend every organization; list at least one";
        return Err(ValidationError::new("organizations", reason));
    }
    for scope in organizations.into_iter().map(GuardScope::Organization) {
        if !declared.contains_key(&scope) {
            target.entry(scope).or_default().limit = Some(Limit::Suspended);
        }
    }
    let rows = guard_rows(target);
    for (scope, settings) in target {
        if matches!(scope, GuardScope::Agent(..) | GuardScope::Named(..))
            && settings.limit.is_some_and(|limit| limit != Limit::Suspended)
            && declared.get(scope).is_none_or(|new| new.limit.is_none())
        {
            settings.limit = Some(implicit_limit(&rows, scope, settings)?);
        }
    }
    Ok(())
}

/// Returns the limit that applies to a scope if no operator has set one.
fn implicit_limit(
    rows: &BTreeMap<Key, Row>,
    scope: &GuardScope,
    settings: &Settings,
) -> Result<Limit, ValidationError> {
    let budget = match scope {
        GuardScope::Named(..) => settings.guard.as_ref().and_then(|guard| guard.budget),
        GuardScope::Agent(..) => enforced_budget(rows, scope, BudgetScope::Agent)?,
        _ => return Ok(Limit::Suspended),
    };
    Ok(budget.map_or(Limit::Unlimited, Limit::Amount))
}

/// Returns the `budget_usd` with which the guards of a scope would open one kind of account.
fn enforced_budget(
    rows: &BTreeMap<Key, Row>,
    scope: &GuardScope,
    account: BudgetScope,
) -> Result<Option<NanoUsd>, ValidationError> {
    let budget = guard_order::path(rows, scope, None)?.budget(account);
    Ok(budget.and_then(|(amount, mode)| (mode == Mode::Enforce).then_some(amount)))
}

/// Returns a limit and meters that are at least as strict as both the old and the new ones.
fn strictest(
    rows: &BTreeMap<Key, Row>,
    scope: &GuardScope,
    old: &Settings,
    new: &Settings,
) -> Result<Settings, ValidationError> {
    let limit = match (old.limit, new.limit) {
        (Some(old), Some(new)) => Some(lower(old, new)),
        (None, Some(new)) => Some(lower(implicit_limit(rows, scope, old)?, new)),
        (old, None) => old,
    };
    let mut meters = old.meters.clone();
    for (name, meter) in &new.meters {
        let key = format!("meters.{name}");
        let old = old.meters.get(name).unwrap_or(meter);
        if old.fixed_settings() != meter.fixed_settings() {
            let reason = "the unit, period and time zone cannot be changed; give the meter a new name";
            return Err(invalid(scope, &key, reason));
        }
        let interim = Meter {
            amount: old.amount.min(meter.amount),
            tools: union(&old.tools, &meter.tools),
            models: union(&old.models, &meter.models),
            // New thresholds would fire too early if they applied to the old, lower amount.
            alerts: if old.amount < meter.amount {
                old.alerts.clone()
            } else {
                meter.alerts.clone()
            },
            ..meter.clone()
        };
        interim.check().map_err(|error| {
            invalid(
                scope,
                &key,
                format!(
                    "the combination of the old and new lists is invalid ({error}); change it in two steps"
                ),
            )
        })?;
        meters.insert(name.clone(), interim);
    }
    // The tenant's meters have a separate limit.
    let count = |meters: &BTreeMap<String, Meter>| {
        meters
            .keys()
            .filter(|name| !new.tenant_meters.contains(*name))
            .count()
    };
    if count(&meters) > METERS_MAX.max(count(&old.meters)) {
        let reason = format!(
            "the existing and new meters together exceed the limit of {METERS_MAX}; remove some first"
        );
        return Err(invalid(scope, "meters", reason));
    }
    Ok(Settings {
        limit,
        meters,
        ..Settings::default()
    })
}

fn lower(first: Limit, second: Limit) -> Limit {
    match (first, second) {
        (Limit::Suspended, _) | (_, Limit::Suspended) => Limit::Suspended,
        (Limit::Unlimited, other) | (other, Limit::Unlimited) => other,
        (Limit::Amount(first), Limit::Amount(second)) => Limit::Amount(first.min(second)),
    }
}

/// Returns patterns that match everything that either list matches. An empty list matches all names.
fn union(old: &[Pattern], new: &[Pattern]) -> Vec<Pattern> {
    if old.is_empty() || new.is_empty() {
        return Vec::new();
    }
    new.iter()
        .chain(old.iter().filter(|pattern| !new.contains(pattern)))
        .cloned()
        .collect()
}

/// Returns the commands that change one account. The limit is first, because it creates the account.
fn account_steps(scope: &GuardScope, from: &Settings, to: &Settings) -> Vec<Step> {
    let limit = to.limit.filter(|_| from.limit != to.limit);
    let mut steps = Vec::from_iter(limit.map(|limit| Step::SetLimit(scope.clone(), limit)));
    let changed = to
        .meters
        .iter()
        .filter(|(name, meter)| from.meters.get(*name) != Some(*meter));
    steps.extend(changed.map(|(_, meter)| Step::SetMeter(scope.clone(), meter.clone())));
    let removed = from.meters.keys().filter(|name| !to.meters.contains_key(*name));
    steps.extend(removed.map(|name| Step::RemoveMeter(scope.clone(), name.clone())));
    steps
}

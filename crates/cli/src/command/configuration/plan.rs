//! Computes the commands that turn the current configuration into the declared one.
//!
//! After every command, each agent must be at least as restricted as under the old configuration, or
//! at least as restricted as under the new one. A plan therefore has three parts:
//!
//! 1. Every budget and meter gets the stricter of its old and new settings. A new organization
//!    starts out suspended.
//! 2. The guards change, in the order that [`guard_order`] finds.
//! 3. The budgets and meters get their new settings.

use std::collections::{BTreeMap, BTreeSet};

use decision::facts::Mode;
use decision::{Limit, OrganizationId, Pattern};
use machine::row::meter::{METERS_MAX, Meter};
use machine::row::{Key, Row};
use machine::{BudgetScope, GuardScope};
use wire::ValidationError;

use super::file::missing_budget;
use super::guard_order::{self, Bundle};
use super::state::{Settings, State, guard_rows, invalid};

#[derive(Debug)]
pub struct Plan {
    /// The configuration after the last stage.
    pub target: State,
    /// The stages, each of which must finish before the next one starts.
    pub stages: Vec<Stage>,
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
    pub fn new(current: &State, declared: &State, prune: bool) -> Result<Self, ValidationError> {
        let target = target(current, declared, prune)?;
        let (rows, absent) = (guard_rows(current), Settings::default());
        let (mut tighten, mut loosen, mut suspended) = (Stage::new(), Stage::new(), BTreeSet::new());
        for (scope, new) in &target {
            let old = current.get(scope).unwrap_or(&absent);
            let interim = strictest(&rows, scope, old, new)?;
            if let (GuardScope::Organization(id), Some(Limit::Suspended)) = (scope, interim.limit) {
                suspended.insert(id.clone());
            }
            tighten.push(account_steps(scope, old, &interim));
            loosen.push(account_steps(scope, &interim, new));
        }
        let mut stages = vec![tighten];
        for stage in guard_order::stages(current, &target, &suspended)? {
            let steps = |bundles: Vec<Bundle>| Vec::from_iter(bundles.into_iter().map(Step::WriteGuards));
            stages.push(stage.into_iter().map(steps).collect());
        }
        stages.push(loosen);
        Ok(Self { target, stages })
    }
}

/// Rejects a file that needs a cluster-wide role, for a user who belongs to `organization`.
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
        if !settings.meters.is_empty() && settings.limit.is_none() && !settings.is_allocation {
            return Err(missing_budget(scope));
        }
    }
    if prune {
        prune_limits(&mut target, declared)?;
    }
    Ok(target)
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
        GuardScope::Agent(..) => {
            let budget = guard_order::path(rows, scope, None)?.budget(BudgetScope::Agent);
            budget.and_then(|(amount, mode)| (mode == Mode::Enforce).then_some(amount))
        }
        _ => return Ok(Limit::Suspended),
    };
    Ok(budget.map_or(Limit::Unlimited, Limit::Amount))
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
    if meters.len() > METERS_MAX.max(old.meters.len()) {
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

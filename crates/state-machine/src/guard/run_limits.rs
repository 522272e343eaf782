//! The limits that a caller supplies for its own run (section 14.1 of the specification).
//!
//! The limits are stored as guards under [`GuardScope::Run`], and come last on the guard path. They
//! are not inherited like other guards, which can replace a default. They only tighten the result
//! of combining the other guards.
//!
//! Registering again adds to the limits. Single values are tightened in the run's first guard.
//! Lists, such as the rules and the tool catalog, cannot be merged without the risk that one list
//! weakens another, so a new list goes into a further guard. These guards are called layers.
//!
//! Because the limits are guards, rule evaluation, audit replay and restore need no special case.

use std::collections::BTreeSet;

use haltgate_decision::HitlRule;
use haltgate_decision::facts::Mode;
use haltgate_decision::session_labels::LABELS_MAX;

use crate::row::guard::{BudgetScope, Guard, InRunLimits, Setting, SettingSet, Unsettled};
use crate::row::refusal::{InvalidError, PreconditionError, Refusal};
use crate::row::steps::GuardSteps;
use crate::row::{Fault, Read as _, Rows, Run, SharedGuard};
use crate::scope::{GuardScope, RunId};
use crate::work_limit::{self, BRANCH_STEPS_MAX};

/// The maximum number of layers of one run. Every call of the run evaluates all of them.
pub const LIMIT_LAYERS_MAX: u8 = 8;

const MERGED_SETTINGS: SettingSet = InRunLimits::Merged.settings();
const LAYERED_SETTINGS: SettingSet = InRunLimits::Layered.settings();

/// Returns the first setting that could loosen a guard or affect another run.
pub fn forbidden_setting(limits: &Guard) -> Option<&'static Setting> {
    let is_permitted = |setting: &Setting| match *setting {
        setting if setting == Setting::mode => limits.mode == Mode::Enforce,
        setting if setting == Setting::budget_scope => limits.budget_scope == BudgetScope::Session,
        setting if setting == Setting::unsettled => limits.unsettled == Unsettled::Charge,
        setting if setting == Setting::hitl => limits.hitl != HitlRule::OnDeny,
        setting => MERGED_SETTINGS.union(LAYERED_SETTINGS).contains(&setting),
    };
    let mut settings = limits.explicit_settings().iter();
    settings.find(|setting| !is_permitted(setting))
}

/// Loads the first `count` layers of a run. The result is empty if the run has expired.
pub(crate) fn layers(
    rows: &(impl Rows + ?Sized),
    run: &RunId,
    count: u8,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    let mut layers = Vec::new();
    for scope in (0..count).map(|layer| GuardScope::Run(run.clone(), layer)) {
        layers.extend(rows.guard(&scope)?.map(|guard| (scope, guard)));
    }
    Ok(layers)
}

/// Returns `guard` with each of its merged settings tightened by the layers.
pub(super) fn tightened(guard: &Guard, layers: &[(GuardScope, SharedGuard)]) -> Guard {
    let mut guard = guard.clone();
    for (_, layer) in layers {
        for setting in layer.explicit_settings().iter() {
            // The run's budget is for the session's balance, which may not be the guard's own.
            if *setting != Setting::budget || guard.budget_scope == BudgetScope::Session {
                setting.tighten(&mut guard, layer);
            }
        }
    }
    guard
}

/// Returns the layers that must be written to add `limits` to a run, with their indexes. The result
/// is empty if the run already has limits that are at least as strict.
pub(crate) fn changes(
    rows: &(impl Rows + ?Sized),
    run: &RunId,
    limits: &Guard,
) -> Result<Result<Vec<(u8, Guard)>, Refusal>, Fault> {
    if let Err(error) = check(limits) {
        return Ok(Err(error.into()));
    }
    let stored = rows.get::<Run>(run)?;
    let count = stored.and_then(|run| run.limit_layers()).unwrap_or(0);
    let layers = layers(rows, run, count)?;
    let settings = limits.explicit_settings();
    let is_given = |setting: &&Setting| settings.contains(setting);
    let Some((_, first)) = layers.first() else {
        let kept: SettingSet = MERGED_SETTINGS
            .union(LAYERED_SETTINGS)
            .iter()
            .filter(is_given)
            .collect();
        let layer = (kept != SettingSet::EMPTY).then(|| (0, next_version(limits.only(kept))));
        return Ok(Ok(Vec::from_iter(layer)));
    };
    let mut changes = Vec::new();
    let mut values = Guard::clone(first);
    for setting in MERGED_SETTINGS.iter().filter(is_given) {
        match first.explicit_settings().contains(setting) {
            true => setting.tighten(&mut values, limits),
            false => setting.copy(&mut values, limits),
        }
    }
    let values = values.with_explicit(first.explicit_settings());
    let values = values.with_explicit(MERGED_SETTINGS.iter().filter(is_given).collect());
    if values != **first {
        changes.push((0, next_version(values)));
    }
    let is_new = |setting: &&Setting| layers.iter().all(|(_, layer)| !setting.is_equal(layer, limits));
    let mut lists: SettingSet = LAYERED_SETTINGS.iter().filter(is_given).filter(is_new).collect();
    if lists != SettingSet::EMPTY {
        // New rules must be evaluated with the workspace that they came with.
        if settings.contains(&Setting::workspace) {
            lists.insert(&Setting::workspace);
        }
        if count >= LIMIT_LAYERS_MAX {
            let error = PreconditionError::TooManyLimitLayers(run.clone(), LIMIT_LAYERS_MAX);
            return Ok(Err(error.into()));
        }
        let layer = next_version(limits.only(lists));
        if let Err(error) = check_steps(&layer, layers.iter().map(|(_, layer)| layer.steps().total).sum()) {
            return Ok(Err(error.into()));
        }
        changes.push((count, layer));
    }
    Ok(Ok(changes))
}

/// Validates supplied limits. The API layer performs most of these checks too, and names the field.
///
/// # Errors
/// Fails if the limits have a forbidden setting or are too large.
pub fn check(limits: &Guard) -> Result<(), InvalidError> {
    if forbidden_setting(limits).is_some() {
        return Err(InvalidError::ForbiddenLimit);
    }
    if limits.used_labels().collect::<BTreeSet<_>>().len() > LABELS_MAX {
        return Err(InvalidError::TooManyEntries(
            "the labels of the limits".to_owned(),
            LABELS_MAX,
        ));
    }
    limits.check_size()?;
    check_steps(limits, 0)?;
    limits.check()
}

/// Checks the cost of a layer together with the `earlier` steps of the layers before it.
fn check_steps(layer: &Guard, earlier: usize) -> Result<(), InvalidError> {
    let steps = GuardSteps::new(layer, layer.body().len());
    work_limit::check(
        &format!("limits.{}", steps.field),
        earlier + steps.total,
        BRANCH_STEPS_MAX,
    )
}

fn next_version(guard: Guard) -> Guard {
    Guard {
        version: guard.version.saturating_add(1),
        ..guard
    }
}

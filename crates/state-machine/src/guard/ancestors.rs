//! Finds the ancestors of a [guard](crate::Guard) that is being written, and checks the guard
//! against them.
//!
//! A policy key is a public key that a guard lists in order to require signatures on changes.

use std::collections::BTreeSet;

use haltgate_decision::policy::Effect;
use haltgate_decision::tool_catalog::Kind;
use haltgate_decision::{Keyword, Signal, Signals};

use crate::guard::applicable_guards::{GuardPath, ancestry};
use crate::owner::Owner;
use crate::row::{Fault, Guard, Read as _, Rows, SharedGuard};
use crate::scope::GuardScope;

/// Returns the higher guards that apply wherever this guard applies. A parent that does not exist
/// yet is skipped. An organization's own guards are never above the cluster's, so they cannot block
/// a change to those.
pub(crate) fn on_path(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &Guard,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    if *scope == GuardScope::Ceiling || scope.is_caller_supplied() {
        return Ok(Vec::new());
    }
    let mut ancestors = Vec::new();
    if scope.owner() == Owner::Organization {
        ancestors = GuardPath::for_scope(rows, scope, None)?.guards().to_vec();
        ancestors.retain(|(other, _)| other.owner() == Owner::Cluster);
    }
    let higher = match scope {
        GuardScope::Team(id, ..) | GuardScope::Agent(id, ..) | GuardScope::Named(id, ..) => {
            GuardScope::Organization(id.clone(), scope.owner())
        }
        _ => GuardScope::Default,
    };
    let path = GuardPath::for_scope(rows, &higher, None)?;
    ancestors.extend(
        path.guards()
            .iter()
            .filter(|(other, _)| other.owner() == scope.owner())
            .cloned(),
    );
    ancestors.extend(parents(rows, scope, guard)?);
    ancestors.retain(|(other, _)| other != scope);
    Ok(ancestors)
}

/// Returns the guard's parent and that parent's ancestors, or nothing if the parent does not exist.
pub(crate) fn parents(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &Guard,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    match guard.parent.as_ref().and_then(|id| scope.with_name(id)) {
        Some(parent) if rows.guard(&parent)?.is_some() => ancestry(rows, scope, guard.parent.as_ref()),
        _ => Ok(Vec::new()),
    }
}

/// Returns the guards whose policy keys must sign a change to this guard. These are the guards
/// above it, the guard that it replaces, and the parents of that guard. The result can contain
/// duplicates.
pub(crate) fn guards_that_must_sign(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &Guard,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    let mut signers = on_path(rows, scope, guard)?;
    if let Some(replaced) = rows.guard(scope)? {
        signers.extend(parents(rows, scope, &replaced)?);
        signers.push((scope.clone(), replaced));
    }
    Ok(signers)
}

/// Returns a warning for each label, tool type or signal that a guard's rules test but that neither
/// the guard nor its ancestors can produce. These are not errors, because a descendant may produce
/// it.
pub fn lint_warnings(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &Guard,
) -> Result<Vec<String>, Fault> {
    let ancestors = on_path(rows, scope, guard)?;
    // Collect the labels and tool types that the guard and its ancestors can produce.
    let all = || ancestors.iter().map(|(_, ancestor)| &**ancestor).chain([guard]);
    let added_labels: BTreeSet<&Keyword> = all().flat_map(Guard::added_labels).collect();
    let tools = || all().flat_map(Guard::catalog);
    let types: BTreeSet<&Keyword> = tools().filter_map(|tool| tool.tool_type.as_ref()).collect();
    let mut warnings = Vec::new();
    for rule in &guard.rules {
        let id = &rule.id;
        for label in rule.required_labels() {
            if !added_labels.contains(label) {
                warnings.push(format!(
                    "rule {id}: no tool or rule in this guard or its ancestors adds the label {label}"
                ));
            }
        }
        for name in rule.given.iter().flat_map(|given| &given.types) {
            if !types.contains(name) {
                warnings.push(format!(
                    "rule {id}: no tool in this guard or its ancestors has the type {name}"
                ));
            }
        }
    }
    // A signal's name starts with the kind of parameter that produces it. Warn if a rule that stops
    // calls tests only signals of a kind for which no tool has a parameter.
    let all_signals: Signals = Signal::ALL.iter().copied().collect();
    let rules = guard.rules.iter().filter(|rule| rule.effect != Effect::Note);
    let tested_signals: Vec<Signals> = rules
        .map(|rule| rule.matching_signals(all_signals))
        .filter(|signals| *signals != Signals::NONE)
        .collect();
    // URLs are left out, because every string is searched for them.
    for kind in [Kind::Shell, Kind::Sql, Kind::Path, Kind::Mail] {
        let is_inspected = tools()
            .flat_map(|tool| &tool.inspect)
            .any(|inspect| inspect.kind == kind);
        let is_of_kind = |signal: Signal| signal.as_str().starts_with(kind.as_str());
        if !is_inspected
            && tested_signals
                .iter()
                .any(|signals| signals.iter().all(is_of_kind))
        {
            warnings.push(format!(
                "rules on {kind}.*: no tool in this guard or its ancestors has a parameter that is inspected as {kind}"
            ));
        }
    }
    Ok(warnings)
}

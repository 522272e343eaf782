//! Finds the ancestors of a guard that is being written, and checks the guard against them.

use std::collections::BTreeSet;

use decision::catalog::Kind;
use decision::{Keyword, Signal, Signals};

use crate::guard::path::ancestry;
use crate::row::{Fault, Guard, Read as _, Rows, SharedGuard};
use crate::scope::GuardScope;

/// Returns the guards that apply wherever this guard applies: the ceiling and the guard's
/// ancestors. For a named guard, the result also has the organization's guard, or the default guard
/// if the organization has none. A parent that does not exist yet is skipped.
pub(crate) fn on_path(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &Guard,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    let mut above = guards(rows, [GuardScope::Ceiling])?;
    if let GuardScope::Named(organization, _) = scope {
        above.extend(
            guards(
                rows,
                [
                    GuardScope::Default,
                    GuardScope::Organization(organization.clone()),
                ],
            )?
            .pop(),
        );
    }
    if let (Some(organization), Some(parent)) = (scope.organization(), &guard.parent)
        && rows
            .guard(&GuardScope::Named(organization.clone(), parent.clone()))?
            .is_some()
    {
        above.extend(ancestry(rows, organization, Some(parent))?);
    }
    above.retain(|(other, _)| other != scope);
    Ok(above)
}

/// Returns the guards whose policy keys must sign a change to this guard. These are its ancestors,
/// the guards that it replaces or overrides, and their ancestors.
pub(crate) fn guards_that_must_sign(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &Guard,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    let mut above = on_path(rows, scope, guard)?;
    let wider = scope.organization().into_iter().flat_map(|organization| {
        [
            GuardScope::Default,
            GuardScope::Organization(organization.clone()),
        ]
    });
    for (scope, replaced) in guards(rows, wider.chain([scope.clone()]))? {
        above.extend(on_path(rows, &scope, &replaced)?);
        above.push((scope, replaced));
    }
    Ok(above)
}

fn guards(
    rows: &(impl Rows + ?Sized),
    scopes: impl IntoIterator<Item = GuardScope>,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    let mut guards = Vec::new();
    for scope in scopes {
        guards.extend(rows.guard(&scope)?.map(|guard| (scope, guard)));
    }
    Ok(guards)
}

/// Returns a warning for each label, tool type or signal that a guard's rules test but that neither
/// the guard nor its ancestors can produce. These are not errors, because a descendant may produce
/// it.
pub fn lint_warnings(
    rows: &(impl Rows + ?Sized),
    scope: &GuardScope,
    guard: &Guard,
) -> Result<Vec<String>, Fault> {
    let above = on_path(rows, scope, guard)?;
    let all = || above.iter().map(|(_, above)| &**above).chain([guard]);
    let added_labels: BTreeSet<&Keyword> = all().flat_map(Guard::added_labels).collect();
    let rows = || all().flat_map(Guard::catalog);
    let types: BTreeSet<&Keyword> = rows().filter_map(|row| row.tool_type.as_ref()).collect();
    let mut warnings = Vec::new();
    for rule in &guard.rules {
        let id = &rule.id;
        let labels = rule
            .required_labels()
            .filter(|label| !added_labels.contains(label));
        warnings.extend(labels.map(|label| {
            format!("rule {id}: no tool or rule in this guard or its ancestors adds the label {label}")
        }));
        let absent = rule
            .given
            .iter()
            .flat_map(|given| &given.types)
            .filter(|name| !types.contains(name));
        warnings
            .extend(absent.map(|name| {
                format!("rule {id}: no tool in this guard or its ancestors has the type {name}")
            }));
    }
    let all_signals: Signals = Signal::ALL.iter().copied().collect();
    let tested_signals: Signals = guard
        .rules
        .iter()
        .map(|rule| rule.matching_signals(all_signals))
        .collect();
    // URLs are left out, because every string is searched for them.
    for kind in [Kind::Shell, Kind::Sql, Kind::Path, Kind::Mail] {
        let is_inspected = rows()
            .flat_map(|row| &row.inspect)
            .any(|inspect| inspect.kind == kind);
        if !is_inspected
            && tested_signals
                .iter()
                .any(|signal| signal.as_str().starts_with(kind.as_str()))
        {
            warnings.push(format!(
                "rules on {kind}.*: no tool in this guard or its ancestors has a parameter that is inspected as {kind}"
            ));
        }
    }
    Ok(warnings)
}

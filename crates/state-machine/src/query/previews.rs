//! Dry runs of the commands that change guards and budgets.
//!
//! A dry run performs the same checks as its command, except those of signatures, and writes
//! nothing.

use std::collections::BTreeSet;

use crate::apply_context::{ApplyContext, ApplyError, Position};
use crate::command::{ChangeBudget, PutGuard};
use crate::guard::ancestors::lint_warnings;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::tree;
use crate::op::{budget, put_guard};
use crate::row::refusal::Refusal;
use crate::row::{Fault, Key, Row, Rows};
use crate::row_overlay::Overlay;
use crate::scope::GuardScope;

/// The most guards of each kind (organization, team, agent or named) that a preview examines.
const LOWER_GUARDS_MAX: usize = 256;

/// The most lower guards that a preview examines in total, if it changes several guards.
const LOWER_SCOPES_MAX: usize = 4 * (LOWER_GUARDS_MAX + 1);

/// The effect of writing or deleting guards.
#[derive(Debug, Clone, Default)]
pub struct GuardPreview {
    /// Each changed scope, with the warnings about its new guard's rules.
    pub changed: Vec<(PathChange, Vec<String>)>,
    /// The other guards that inherit from a changed one.
    pub lower: Vec<PathChange>,
    /// Whether there are too many lower guards to examine them all.
    pub is_truncated: bool,
}

/// A scope with its guard path before and after a change.
pub type PathChange = (GuardScope, GuardPath, GuardPath);

/// Returns the effect that applying `puts` together would have, or the reason why that would be
/// refused.
pub fn preview_guards<R: Rows>(rows: &R, puts: &[PutGuard]) -> Result<Result<GuardPreview, Refusal>, Fault> {
    let mut changed = Overlay::over(rows);
    if let Err(refusal) = overlay_guards(&mut changed, puts)? {
        return Ok(Err(refusal));
    }
    let (mut preview, mut lower) = (GuardPreview::default(), BTreeSet::new());
    for PutGuard { scope, .. } in puts {
        let (scopes, is_truncated) = candidates(rows, scope)?;
        lower.extend(scopes);
        preview.is_truncated |= is_truncated;
    }
    let path_change = |scope: &GuardScope| -> Result<PathChange, Fault> {
        let before = GuardPath::for_scope(rows, scope, None)?;
        Ok((
            scope.clone(),
            before,
            GuardPath::for_scope(&changed, scope, None)?,
        ))
    };
    for PutGuard { scope, guard, .. } in puts {
        lower.remove(scope);
        preview
            .changed
            .push((path_change(scope)?, lint_warnings(&changed, scope, guard)?));
    }
    preview.is_truncated |= lower.len() > LOWER_SCOPES_MAX;
    for scope in lower.iter().take(LOWER_SCOPES_MAX) {
        let (scope, before, after) = path_change(scope)?;
        if before.digest() != after.digest() {
            preview.lower.push((scope, before, after));
        }
    }
    Ok(Ok(preview))
}

/// Writes guards to an overlay, whose changes are discarded. Returns the reason if writing them to
/// the state would be refused.
pub fn overlay_guards<R: Rows>(
    overlay: &mut Overlay<'_, R>,
    puts: &[PutGuard],
) -> Result<Result<(), Refusal>, Fault> {
    for put in puts {
        match put_guard::check(&*overlay, put, false) {
            Ok(guard) => tree::put(overlay, &put.scope, guard)?,
            Err(ApplyError::Refused(refusal)) => return Ok(Err(refusal)),
            Err(ApplyError::Fault(fault)) => return Err(fault),
        }
    }
    Ok(Ok(()))
}

/// Returns the scopes of the other guards that might inherit from `scope`, and whether some were
/// left out.
fn candidates<R: Rows>(rows: &R, scope: &GuardScope) -> Result<(Vec<GuardScope>, bool), Fault> {
    let organization = scope.organization();
    let mut scopes =
        Vec::from_iter(organization.map(|id| GuardScope::Organization(id.clone(), scope.owner())));
    let mut is_truncated = false;
    for (from, until) in GuardScope::ranges(organization) {
        let found = rows.scan(&Key::Guard(from), &Key::Guard(until), LOWER_GUARDS_MAX + 1)?;
        is_truncated |= found.len() > LOWER_GUARDS_MAX;
        for row in found {
            if let (Key::Guard(scope), Row::SharedGuard(guard)) = row
                && !guard.deleted
            {
                scopes.push(scope);
            }
        }
    }
    scopes.retain(|other| other != scope);
    Ok((scopes, is_truncated))
}

/// Returns the reason why one of the changes would be refused if they were applied in order.
/// Each change needs a different request ID.
pub fn preview_budgets<R: Rows>(rows: &R, changes: &[ChangeBudget]) -> Result<Result<(), Refusal>, Fault> {
    let mut overlay = Overlay::over(rows);
    let mut ctx = ApplyContext::open(&mut overlay, Position { term: 0, index: 0 }.into())?;
    for change in changes {
        match budget::apply(&mut ctx, change) {
            Ok(_) => {}
            Err(ApplyError::Refused(refusal)) => return Ok(Err(refusal)),
            Err(ApplyError::Fault(fault)) => return Err(fault),
        }
    }
    Ok(Ok(()))
}

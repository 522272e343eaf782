//! Dry runs of the commands that change guards and delete accounts.
//!
//! A guard is a set of limits and policy rules, and a guard path is the list of all guards that
//! apply to a session. A dry run performs the same checks as its command, except those of
//! signatures, and writes nothing.

use decision::{AgentId, GuardId, OrganizationId};

use crate::apply_context::ApplyError;
use crate::command::{Principal, PutGuard};
use crate::guard::ancestors::lint_warnings;
use crate::guard::applicable_guards::GuardPath;
use crate::op::{budget, put_guard};
use crate::refusal::{NotFoundError, Refusal};
use crate::row::{Account, Fault, Key, Read as _, Row, Rows};
use crate::row_overlay::{Overlay, RowsMut as _};
use crate::scope::{AccountId, GuardScope};

/// The most guards of each kind (organization, agent or named) that a preview examines.
const LOWER_GUARDS_MAX: usize = 256;

/// The effect of writing or deleting a guard.
#[derive(Debug, Clone)]
pub struct GuardPreview {
    /// Each affected scope with its guard path before and after the change. The changed scope is
    /// first, and the guards that inherit from it follow.
    pub paths: Vec<(GuardScope, GuardPath, GuardPath)>,
    /// The warnings about the new guard's rules.
    pub lint_warnings: Vec<String>,
    /// Whether there are too many lower guards to examine them all.
    pub is_truncated: bool,
}

/// Returns the effect that `put` would have, or the reason why it would be refused.
pub fn preview_guard<R: Rows>(rows: &R, put: &PutGuard) -> Result<Result<GuardPreview, Refusal>, Fault> {
    match put_guard::check(rows, put, false) {
        Ok(()) => {}
        Err(ApplyError::Refused(refusal)) => return Ok(Err(refusal)),
        Err(ApplyError::Fault(fault)) => return Err(fault),
    }
    let guard = put_guard::stored_form(put, rows.guard_or_deletion(&put.scope)?.as_deref());
    let mut changed = Overlay::over(rows);
    changed.put(Key::Guard(put.scope.clone()), Row::SharedGuard(guard.into()));
    let (lower, is_truncated) = candidates(rows, &put.scope)?;
    let mut paths = Vec::new();
    for scope in std::iter::once(put.scope.clone()).chain(lower) {
        let before = GuardPath::for_scope(rows, &scope, None)?;
        let after = GuardPath::for_scope(&changed, &scope, None)?;
        if paths.is_empty() || before.digest() != after.digest() {
            paths.push((scope, before, after));
        }
    }
    Ok(Ok(GuardPreview {
        paths,
        lint_warnings: lint_warnings(&changed, &put.scope, &put.guard)?,
        is_truncated,
    }))
}

/// Returns the scopes of the other guards that might inherit from `scope`, and whether some were
/// left out.
fn candidates<R: Rows>(rows: &R, scope: &GuardScope) -> Result<(Vec<GuardScope>, bool), Fault> {
    let (first, last) = match scope.organization() {
        Some(organization) => (organization.clone(), organization.clone()),
        None => (OrganizationId::below_all(), OrganizationId::above_all()),
    };
    let mut scopes = Vec::from_iter(scope.organization().cloned().map(GuardScope::Organization));
    let mut is_truncated = false;
    for (from, until) in [
        (
            GuardScope::Organization(first.clone()),
            GuardScope::Organization(last.clone()),
        ),
        (
            GuardScope::Agent(first.clone(), AgentId::below_all()),
            GuardScope::Agent(last.clone(), AgentId::above_all()),
        ),
        (
            GuardScope::Named(first, GuardId::below_all()),
            GuardScope::Named(last, GuardId::above_all()),
        ),
    ] {
        if from == until {
            continue;
        }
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

/// Returns the account that would be deleted, or the reason why it cannot be. The caller must have
/// access to the account.
pub fn preview_budget_deletion<R: Rows>(
    rows: &R,
    by: &Principal,
    id: &AccountId,
) -> Result<Result<Account, Refusal>, Fault> {
    let Some(account) = rows.account(id)? else {
        return Ok(Err(NotFoundError::Account(id.clone()).into()));
    };
    Ok(budget::check_deletion(rows, by, id, &account)?.map(|()| account))
}

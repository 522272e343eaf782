//! Creates or replaces one guard, or a bundle of guards atomically. A guard is a set of limits and
//! policy rules.
//!
//! A guard is validated when it is written. Every call reads the current guards, so a change
//! applies to existing sessions from the next command on.
//!
//! A named guard is one that sessions register under by name, and it can have a parent. The ceiling
//! is the cluster operator's guard, which applies to every session. A tenant is a caller that
//! belongs to an organization, and a cluster operator is one that does not. A halt is an engaged
//! kill switch. A label is a mark on a session that policy rules can test, for example that it has
//! read untrusted data.

use std::collections::{BTreeMap, BTreeSet};

use audit::Kind;
use decision::facts::Mode;
use decision::session_labels::LABELS_MAX;

use crate::apply_context::{ApplyContext, ApplyError, ApplyResult};
use crate::command::{PutBundle, PutGuard};
use crate::event::Event;
use crate::guard::ancestors;
use crate::guard::applicable_guards::{GUARD_DEPTH_MAX, ancestry, assigned};
use crate::refusal::{AccessError, ConflictError, InvalidError, PreconditionError, Refusal};
use crate::row::guard::BudgetScope;
use crate::row::reply::Reply;
use crate::row::{Fault, Guard, Key, Read as _, Record, Requester, Row, Rows, SharedGuard};
use crate::row_overlay::{Overlay, RowsMut as _};
use crate::scope::{AccountId, GuardScope, Scope};
use crate::step::{accounts, guard_audit};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, put: &PutGuard) -> ApplyResult {
    let error = || AccessError::Guard(put.scope.clone());
    ctx.check_access(&put.by, put.scope.organization(), error)?;
    ctx.idempotent(Requester::identity(&put.by), &put.request, |ctx| {
        check_all(ctx, std::slice::from_ref(put), None)?;
        let (guard, sequence) = write(ctx, put)?;
        Ok(Reply::Guard(Box::new(guard), ctx.position(sequence)))
    })
}

pub(crate) fn apply_bundle(ctx: &mut ApplyContext<'_>, bundle: &PutBundle) -> ApplyResult {
    let mut puts = Vec::new();
    for (scope, guard) in bundle.guards.iter().cloned() {
        ctx.check_access(&bundle.by, scope.organization(), || {
            AccessError::Guard(scope.clone())
        })?;
        puts.push(PutGuard {
            by: bundle.by.clone(),
            scope,
            guard,
            request: bundle.request.clone(),
            justification: bundle.justification.clone(),
        });
    }
    ctx.idempotent(Requester::identity(&bundle.by), &bundle.request, |ctx| {
        let signed = Some(bundle).filter(|bundle| !bundle.signature.is_empty());
        check_all(ctx, &puts, signed)?;
        let mut versions = Vec::new();
        for put in &puts {
            versions.push(write(ctx, put)?.0.version);
        }
        Ok(Reply::Bundle(versions, ctx.position(ctx.chain.head.sequence)))
    })
}

/// Validates all guards before any is written. Each guard is checked as if the preceding ones had
/// been written, but signatures are checked against the policy keys from before the bundle.
fn check_all(ctx: &mut ApplyContext<'_>, puts: &[PutGuard], signed: Option<&PutBundle>) -> ApplyResult<()> {
    let signed = signed.map(|bundle| (PutBundle::signed_data(&bundle.guards), &bundle.signature));
    // Many guards can list the same key, so cache the result of verifying the signature with it.
    let mut signed_by_key = BTreeMap::new();
    let mut has_signed = |key: &[u8; 32]| {
        let Some((bundle, signature)) = &signed else {
            return false;
        };
        *signed_by_key
            .entry(*key)
            .or_insert_with(|| bundle.is_signed(key, signature))
    };
    let before = &*ctx.rows;
    let mut after = Overlay::over(&before);
    for put in puts {
        let result = check_policy_signature(&before, put, &mut has_signed)
            .and_then(|()| check(&after, put, signed.is_some()));
        if let Err(ApplyError::Refused(Refusal::PermissionDenied(error))) = result {
            return Err(ctx.permission_denied(&put.by, error));
        }
        result?;
        let row = Row::SharedGuard(put.guard.clone().into());
        after.put(Key::Guard(put.scope.clone()), row);
    }
    Ok(())
}

/// Checks that the change is signed if a guard requires it. A guard can list policy keys, and one
/// of those keys must then sign every change to it or its descendants. The keys of the guard that
/// is being replaced also apply, because an unsigned change could otherwise remove them.
///
/// A cluster admin can recover from lost keys. The admin does not need the keys of the guard being
/// replaced or, if that is a named guard, the keys of its descendants.
fn check_policy_signature(
    rows: &impl Rows,
    put: &PutGuard,
    has_signed: &mut impl FnMut(&[u8; 32]) -> bool,
) -> ApplyResult<()> {
    for (signer_scope, signer) in ancestors::guards_that_must_sign(rows, &put.scope, &put.guard)? {
        let Some(keys) = &signer.policy_keys else { continue };
        let signer_ancestors = ancestors::on_path(rows, &signer_scope, &signer)?;
        let signer_is_descendant = put.scope.named().is_some()
            && signer_ancestors
                .iter()
                .any(|(ancestor, _)| *ancestor == put.scope);
        let is_exempt =
            put.by.name.starts_with("cluster/admin/") && (signer_scope == put.scope || signer_is_descendant);
        if !is_exempt && !keys.iter().any(&mut *has_signed) {
            let error = AccessError::GuardSignatureMissing(put.scope.clone(), signer_scope);
            return Err(Refusal::PermissionDenied(error).into());
        }
    }
    Ok(())
}

/// Validates one guard against the stored guards. `is_signed` is whether its bundle has a
/// signature.
fn check(rows: &impl Rows, put: &PutGuard, is_signed: bool) -> ApplyResult<()> {
    let earlier = rows.guard(&put.scope)?;
    let version = earlier.as_ref().map_or(0, |earlier| earlier.version);
    // The command names the version that it expects to replace, or 0 to replace any version. A
    // signed command must always name the current version, so that it cannot be replayed to restore
    // an old guard.
    if (put.guard.version != 0 || is_signed) && put.guard.version != version {
        let (scope, expected) = (put.scope.clone(), put.guard.version);
        return Err(ConflictError::GuardVersion {
            scope,
            current: version,
            expected,
        }
        .into());
    }
    put.guard.check()?;
    put.guard.check_size()?;
    if put.scope == GuardScope::Ceiling && (put.guard.budget.is_some() || put.guard.mode == Mode::Observe) {
        return Err(InvalidError::CeilingSettings.into());
    }
    if raises_organization_budget(put, earlier.as_deref()) {
        return Err(Refusal::PermissionDenied(AccessError::GuardRaisesBudget(put.scope.clone())).into());
    }
    check_parent(rows, put)?;
    // Moving a named guard would change the limits and accounts of its whole subtree.
    let changes_parent = earlier
        .as_ref()
        .is_some_and(|earlier| earlier.parent != put.guard.parent);
    if changes_parent && put.scope.named().is_some() {
        return Err(PreconditionError::ParentChanged(put.scope.clone()).into());
    }
    check_label_count(rows, put)?;
    check_leaves_no_halt(rows, put, earlier.as_deref())
}

/// Writes a guard, and returns it with its new version and the sequence number of its audit entry.
/// This also creates the account of a named guard that has a budget.
fn write(ctx: &mut ApplyContext<'_>, put: &PutGuard) -> Result<(Guard, u64), Fault> {
    let earlier = ctx.rows.guard(&put.scope)?;
    let version = earlier.as_ref().map_or(0, |earlier| earlier.version);
    let mut guard = put.guard.clone();
    guard.version = version.saturating_add(1);
    // A named guard's budget only creates its shared account. Later changes to that account are
    // made with the budget commands.
    if let GuardScope::Named(organization, id) = &put.scope {
        let account = AccountId::Guard(organization.clone(), id.clone());
        accounts::open(ctx, account, guard.budget)?;
    }
    // After a restore from a backup, the audit log may not contain the replaced guard yet.
    if let Some(earlier) = &earlier {
        guard_audit::record_replaced(ctx, &put.scope, earlier);
    }
    let entry = ctx.admin_entry(Kind::GuardPut, &put.by, &put.request, &put.justification);
    let sequence = guard_audit::record(ctx, &put.scope, &guard, entry);
    if put.guard.parent != earlier.as_ref().and_then(|earlier| earlier.parent.clone()) {
        ctx.emit(Event::ApplicableHaltsChanged);
    }
    ctx.save(Record::new(put.scope.clone(), SharedGuard::from(guard.clone())));
    Ok((guard, sequence))
}

/// Checks that the guard and its ancestors together use at most `LABELS_MAX` different labels. If
/// the ancestors alone already use more, the guard is accepted as long as it adds no new label.
fn check_label_count(rows: &impl Rows, put: &PutGuard) -> ApplyResult<()> {
    let ancestors = ancestors::on_path(rows, &put.scope, &put.guard)?;
    let mut labels: BTreeSet<_> = ancestors
        .iter()
        .flat_map(|(_, guard)| guard.used_labels())
        .collect();
    let max = labels.len().max(LABELS_MAX);
    labels.extend(put.guard.used_labels());
    if labels.len() > max {
        return Err(InvalidError::TooManyLabels(put.scope.clone(), LABELS_MAX).into());
    }
    Ok(())
}

/// Returns whether a tenant is raising a guard's organization-wide budget. Registering a session
/// can create the organization's account with that budget, so the tenant could otherwise fund
/// itself.
fn raises_organization_budget(put: &PutGuard, earlier: Option<&Guard>) -> bool {
    let organization_budget = |guard: &Guard| match guard.budget_scope {
        BudgetScope::Organization => guard.budget,
        BudgetScope::Session | BudgetScope::Agent => None,
    };
    put.by.organization.is_some() && organization_budget(&put.guard) > earlier.and_then(organization_budget)
}

/// Checks that the parent exists, and that the guard creates no cycle and does not exceed the
/// maximum depth.
fn check_parent(rows: &impl Rows, put: &PutGuard) -> ApplyResult<()> {
    let Some(parent) = &put.guard.parent else {
        return Ok(());
    };
    let Some(organization) = put.scope.organization() else {
        return Err(InvalidError::ParentWithoutOrganization(put.scope.clone()).into());
    };
    let named = GuardScope::Named(organization.clone(), parent.clone());
    if rows.guard(&named)?.is_none() {
        return Err(InvalidError::ParentMissing(named).into());
    }
    let ancestors = ancestry(rows, organization, Some(parent))?;
    if ancestors.iter().any(|(scope, _)| *scope == put.scope) {
        return Err(InvalidError::GuardCycle(put.scope.clone()).into());
    }
    if ancestors.len() >= GUARD_DEPTH_MAX {
        return Err(InvalidError::TreeTooDeep(named, GUARD_DEPTH_MAX).into());
    }
    Ok(())
}

/// Checks that the change does not move an agent out of a halted guard tree.
fn check_leaves_no_halt(rows: &impl Rows, put: &PutGuard, earlier: Option<&Guard>) -> ApplyResult<()> {
    // Find the parent that applies before the change. Only the guard of an agent or an organization
    // can move agents to another tree.
    let (organization, parent) = match &put.scope {
        GuardScope::Agent(organization, agent) => (
            organization,
            assigned(rows, organization, agent)?.1.parent.clone(),
        ),
        GuardScope::Organization(organization) => {
            (organization, earlier.and_then(|earlier| earlier.parent.clone()))
        }
        GuardScope::Ceiling | GuardScope::Default | GuardScope::Named(..) => return Ok(()),
    };
    let new_branch = ancestry(rows, organization, put.guard.parent.as_ref())?;
    for (scope, _) in ancestry(rows, organization, parent.as_ref())? {
        let is_leaving = new_branch.iter().all(|(retained, _)| *retained != scope);
        let halt_scope = Scope::from(scope);
        if is_leaving && rows.halt(&halt_scope)?.is_some_and(|halt| halt.engaged) {
            return Err(PreconditionError::LeavesHaltedGuard(halt_scope).into());
        }
    }
    Ok(())
}

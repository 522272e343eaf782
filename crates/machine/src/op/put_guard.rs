//! Creates or replaces one guard, or a bundle of guards atomically.
//!
//! A guard is validated when it is written. Every call reads the current guards, so a change
//! applies to existing sessions from the next command on.

use std::collections::{BTreeMap, BTreeSet};

use audit::Kind;
use decision::facts::Mode;
use decision::labels::LABELS_MAX;
use decision::{GuardId, OrganizationId};

use crate::command::{PutBundle, PutGuard};
use crate::context::{ApplyContext, ApplyError, ApplyResult};
use crate::event::Event;
use crate::guard::ancestors;
use crate::guard::path::{GUARD_DEPTH_MAX, assigned, branch};
use crate::overlay::{Overlay, RowsMut as _};
use crate::refusal::{AccessError, ConflictError, InvalidError, PreconditionError, Refusal};
use crate::row::guard::BudgetScope;
use crate::row::reply::Reply;
use crate::row::{Fault, Guard, Key, Read as _, Record, Requester, Row, Rows, SharedGuard};
use crate::scope::{AccountId, GuardScope, Scope};
use crate::step::{accounts, guard_audit};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, put: &PutGuard) -> ApplyResult {
    let error = || AccessError::Guard(put.scope.clone());
    turn.reaches(&put.by, put.scope.organization(), error)?;
    turn.idempotent(Requester::identity(&put.by), &put.request, |turn| {
        admit(turn, std::slice::from_ref(put), None)?;
        let (guard, sequence) = write(turn, put)?;
        Ok(Reply::Guard(Box::new(guard), turn.place(sequence)))
    })
}

pub(crate) fn apply_bundle(turn: &mut ApplyContext<'_>, bundle: &PutBundle) -> ApplyResult {
    let mut puts = Vec::new();
    for (scope, guard) in bundle.guards.iter().cloned() {
        turn.reaches(&bundle.by, scope.organization(), || AccessError::Guard(scope.clone()))?;
        puts.push(PutGuard {
            by: bundle.by.clone(),
            scope,
            guard,
            request: bundle.request.clone(),
            justification: bundle.justification.clone(),
        });
    }
    turn.idempotent(Requester::identity(&bundle.by), &bundle.request, |turn| {
        admit(
            turn,
            &puts,
            Some(bundle).filter(|bundle| !bundle.signature.is_empty()),
        )?;
        let mut versions = Vec::new();
        for put in &puts {
            versions.push(write(turn, put)?.0.version);
        }
        Ok(Reply::Bundle(versions, turn.place(turn.chain.head.sequence)))
    })
}

/// Validates all guards before any is written. Each guard is checked as if the preceding ones had
/// been written, but signatures are checked against the policy keys from before the bundle.
fn admit(turn: &mut ApplyContext<'_>, puts: &[PutGuard], signed: Option<&PutBundle>) -> ApplyResult<()> {
    let signed = signed.map(|bundle| (PutBundle::signed(&bundle.guards), &bundle.signature));
    let mut tried = BTreeMap::new();
    let mut has_signed = |key: &[u8; 32]| {
        let check = || {
            signed
                .as_ref()
                .is_some_and(|(bundle, signature)| bundle.is_signed(key, signature))
        };
        *tried.entry(*key).or_insert_with(check)
    };
    let before = &*turn.rows;
    let mut after = Overlay::over(&before);
    for put in puts {
        let checked = is_signed(&before, put, &mut has_signed)
            .and_then(|()| check(&after, put, signed.is_some()));
        if let Err(ApplyError::Refused(Refusal::PermissionDenied(what))) = checked {
            return Err(turn.permission_denied(&put.by, what));
        }
        checked?;
        after.put(
            Key::Guard(put.scope.clone()),
            Row::SharedGuard(put.guard.clone().into()),
        );
    }
    Ok(())
}

/// Checks the policy key signatures. Each governing guard that has policy keys needs a signature
/// from one of them. That includes the guard being replaced, because its keys could otherwise be
/// removed.
///
/// To recover from lost keys, a cluster admin is exempt from a guard's own keys and, for a named
/// guard, from the keys of the guards that have it as an ancestor.
fn is_signed(
    rows: &impl Rows,
    put: &PutGuard,
    has_signed: &mut impl FnMut(&[u8; 32]) -> bool,
) -> ApplyResult<()> {
    for (scope, guard) in ancestors::governing(rows, &put.scope, &put.guard)? {
        let Some(keys) = &guard.policy_keys else { continue };
        let above_it = ancestors::on_its_path(rows, &scope, &guard)?;
        let runs_in_it = put.scope.named().is_some() && above_it.iter().any(|(above, _)| *above == put.scope);
        let binds = !(put.by.name.starts_with("cluster/admin/") && (scope == put.scope || runs_in_it));
        if binds && !keys.iter().any(&mut *has_signed) {
            let error = AccessError::GuardSignatureMissing(put.scope.clone(), scope);
            return Err(Refusal::PermissionDenied(error).into());
        }
    }
    Ok(())
}

fn check(rows: &impl Rows, put: &PutGuard, is_signed: bool) -> ApplyResult<()> {
    let earlier = rows.guard(&put.scope)?;
    let version = earlier.as_ref().map_or(0, |earlier| earlier.version);
    // A signature covers exactly one version, so it cannot be replayed to restore an old guard.
    if (put.guard.version != 0 || is_signed) && put.guard.version != version {
        let (scope, expected) = (put.scope.clone(), put.guard.version);
        return Err(ConflictError::GuardVersion { scope, current: version, expected }.into());
    }
    put.guard.check()?;
    put.guard.is_small()?;
    if put.scope == GuardScope::Ceiling && (put.guard.budget.is_some() || put.guard.mode == Mode::Observe) {
        return Err(InvalidError::CeilingSettings.into());
    }
    if funds_the_organization(put, earlier.as_deref()) {
        return Err(Refusal::PermissionDenied(AccessError::GuardRaisesBudget(put.scope.clone())).into());
    }
    parent_is_above(rows, put)?;
    place_is_kept(put, earlier.as_deref())?;
    labels_have_room(rows, put)?;
    leaves_no_halt(rows, put, earlier.as_deref())
}

/// Writes a guard, and returns it with its new version and the sequence number of its audit entry.
fn write(turn: &mut ApplyContext<'_>, put: &PutGuard) -> Result<(Guard, u64), Fault> {
    let earlier = turn.rows.guard(&put.scope)?;
    let version = earlier.as_ref().map_or(0, |earlier| earlier.version);
    let mut guard = put.guard.clone();
    guard.version = version.saturating_add(1);
    // A named guard's budget only creates its shared account. Later changes to that account are
    // made with the budget commands.
    if let GuardScope::Named(organization, id) = &put.scope {
        let account = AccountId::Guard(organization.clone(), id.clone());
        accounts::open(turn, account, guard.budget)?;
    }
    if let Some(earlier) = &earlier {
        guard_audit::keep_replaced(turn, &put.scope, earlier);
    }
    let order = turn.order(Kind::GuardPut, &put.by, &put.request, &put.justification);
    let sequence = guard_audit::record(turn, &put.scope, &guard, order);
    if put.guard.parent != earlier.as_ref().and_then(|earlier| earlier.parent.clone()) {
        turn.emit(Event::GuardsMoved);
    }
    turn.save(Record::new(put.scope.clone(), SharedGuard::from(guard.clone())));
    Ok((guard, sequence))
}

fn labels_have_room(rows: &impl Rows, put: &PutGuard) -> ApplyResult<()> {
    let above = ancestors::on_its_path(rows, &put.scope, &put.guard)?;
    let mut named: BTreeSet<_> = above.iter().flat_map(|(_, guard)| guard.names_labels()).collect();
    let most = named.len().max(LABELS_MAX);
    named.extend(put.guard.names_labels());
    if named.len() > most {
        return Err(InvalidError::TooManyLabels(put.scope.clone(), LABELS_MAX).into());
    }
    Ok(())
}

/// Returns whether a tenant is raising the budget with which a registration would create its own
/// organization's account.
fn funds_the_organization(put: &PutGuard, earlier: Option<&Guard>) -> bool {
    let of_organization = |guard: &Guard| match guard.budget_scope {
        BudgetScope::Organization => guard.budget,
        BudgetScope::Session | BudgetScope::Agent => None,
    };
    put.by.organization.is_some() && of_organization(&put.guard) > earlier.and_then(of_organization)
}

/// Checks that the parent exists, and that the guard creates no cycle and does not exceed the
/// maximum depth.
fn parent_is_above(rows: &impl Rows, put: &PutGuard) -> ApplyResult<()> {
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
    let above = branch(rows, organization, Some(parent))?;
    if above.iter().any(|(scope, _)| *scope == put.scope) {
        return Err(InvalidError::GuardCycle(put.scope.clone()).into());
    }
    if above.len() >= GUARD_DEPTH_MAX {
        return Err(InvalidError::TreeTooDeep(named, GUARD_DEPTH_MAX).into());
    }
    Ok(())
}

/// Checks that a named guard keeps its parent. Moving it would change the limits and accounts of
/// its whole subtree.
fn place_is_kept(put: &PutGuard, earlier: Option<&Guard>) -> Result<(), Refusal> {
    match earlier.filter(|_| put.scope.named().is_some()) {
        Some(earlier) if earlier.parent != put.guard.parent => {
            Err(PreconditionError::ParentChanged(put.scope.clone()).into())
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that the change does not move an agent out of a halted guard tree.
fn leaves_no_halt(rows: &impl Rows, put: &PutGuard, earlier: Option<&Guard>) -> ApplyResult<()> {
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
    let stays = branch(rows, organization, put.guard.parent.as_ref())?;
    for (scope, _) in branch(rows, organization, parent.as_ref())? {
        let left = stays.iter().all(|(kept, _)| *kept != scope);
        if left && let Some(id) = scope.named() {
            not_halted(rows, organization, id)?;
        }
    }
    Ok(())
}

fn not_halted(rows: &impl Rows, organization: &OrganizationId, id: &GuardId) -> ApplyResult<()> {
    let of = Scope::Guard(organization.clone(), id.clone());
    if rows.halt(&of)?.is_some_and(|halt| halt.engaged) {
        return Err(PreconditionError::LeavesHaltedGuard(of).into());
    }
    Ok(())
}

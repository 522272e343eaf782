//! Replaces the guard of a scope, or several at once. Guards are checked when they are written, and read live at every call's place in
//! the log.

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
use crate::row::guard::BudgetScope;
use crate::row::reply::{Refusal, Reply};
use crate::row::{Fault, Guard, Key, Read as _, Record, Requester, Row, Rows, SharedGuard};
use crate::scope::{AccountId, GuardScope, Scope};
use crate::step::{accounts, guard_audit};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, put: &PutGuard) -> ApplyResult {
    let what = || format!("guard {}", put.scope);
    turn.reaches(&put.by, put.scope.organization(), what)?;
    turn.idempotent(Requester::identity(&put.by), &put.request, |turn| {
        admit(turn, std::slice::from_ref(put), None)?;
        let (guard, sequence) = write(turn, put)?;
        Ok(Reply::Guard(Box::new(guard), turn.place(sequence)))
    })
}

pub(crate) fn apply_bundle(turn: &mut ApplyContext<'_>, bundle: &PutBundle) -> ApplyResult {
    let mut puts = Vec::new();
    for (scope, guard) in bundle.guards.iter().cloned() {
        turn.reaches(&bundle.by, scope.organization(), || format!("guard {scope}"))?;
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

/// Refuses all where one may not be put behind those before it. Keys count as they are before the first.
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

/// A key of each guard above has signed, and one of its own, which could be dropped otherwise. The cluster's admin alone
/// replaces keys that were lost: a guard's own, and in a tree those of the guards that run in it.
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
            let what = format!(
                "guard {} without the signature of one of the policy_keys of {scope}",
                put.scope
            );
            return Err(Refusal::PermissionDenied(what).into());
        }
    }
    Ok(())
}

fn check(rows: &impl Rows, put: &PutGuard, is_signed: bool) -> ApplyResult<()> {
    let earlier = rows.guard(&put.scope)?;
    let version = earlier.as_ref().map_or(0, |earlier| earlier.version);
    // A signature is for one version: nobody brings an old guard back with it.
    if (put.guard.version != 0 || is_signed) && put.guard.version != version {
        return Err(Refusal::Conflict(format!(
            "{} is at version {version}, not {}: look at it again",
            put.scope, put.guard.version
        ))
        .into());
    }
    put.guard.check().map_err(Refusal::Invalid)?;
    put.guard.is_small().map_err(Refusal::Invalid)?;
    if put.scope == GuardScope::Ceiling && (put.guard.budget.is_some() || put.guard.mode == Mode::Observe) {
        let wrong = "a ceiling has no budget, and always enforces".to_owned();
        return Err(Refusal::Invalid(wrong).into());
    }
    if funds_the_organization(put, earlier.as_deref()) {
        let what = format!(
            "guard {}: only the cluster's operators fund an organization",
            put.scope
        );
        return Err(Refusal::PermissionDenied(what).into());
    }
    parent_is_above(rows, put)?;
    place_is_kept(put, earlier.as_deref())?;
    labels_have_room(rows, put)?;
    leaves_no_halt(rows, put, earlier.as_deref())
}

/// Gives the guard as it is stored, and the sequence of its entry.
fn write(turn: &mut ApplyContext<'_>, put: &PutGuard) -> Result<(Guard, u64), Fault> {
    let earlier = turn.rows.guard(&put.scope)?;
    let version = earlier.as_ref().map_or(0, |earlier| earlier.version);
    let mut guard = put.guard.clone();
    guard.version = version.saturating_add(1);
    // A named guard's budget opens the account that all below it share; later changes go through budgets.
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
        let why = format!(
            "labels: with the guards above it {} names more than {LABELS_MAX}",
            put.scope
        );
        return Err(Refusal::Invalid(why).into());
    }
    Ok(())
}

/// Says whether a tenant would have a registration open its organization's own account with more than was granted.
fn funds_the_organization(put: &PutGuard, earlier: Option<&Guard>) -> bool {
    let of_organization = |guard: &Guard| match guard.budget_scope {
        BudgetScope::Organization => guard.budget,
        BudgetScope::Session | BudgetScope::Agent => None,
    };
    put.by.organization.is_some() && of_organization(&put.guard) > earlier.and_then(of_organization)
}

/// The parent is there, and the guard has a place below it in its organization's tree.
fn parent_is_above(rows: &impl Rows, put: &PutGuard) -> ApplyResult<()> {
    let Some(parent) = &put.guard.parent else {
        return Ok(());
    };
    let Some(organization) = put.scope.organization() else {
        let none = "this guard is of no organization: it has no parent";
        return Err(Refusal::Invalid(none.to_owned()).into());
    };
    let named = GuardScope::Named(organization.clone(), parent.clone());
    if rows.guard(&named)?.is_none() {
        return Err(Refusal::Invalid(format!("the parent {named} is not there")).into());
    }
    let above = branch(rows, organization, Some(parent))?;
    if above.iter().any(|(scope, _)| *scope == put.scope) {
        return Err(
            Refusal::Invalid(format!("{} would be above itself: guards form a tree", put.scope)).into(),
        );
    }
    if above.len() >= GUARD_DEPTH_MAX {
        return Err(Refusal::Invalid(format!(
            "{named} is {} deep already: a tree has at most {GUARD_DEPTH_MAX} levels",
            above.len()
        ))
        .into());
    }
    Ok(())
}

/// A named guard stays where it is: what is below it would move with it, limits and money and all.
fn place_is_kept(put: &PutGuard, earlier: Option<&Guard>) -> Result<(), Refusal> {
    match earlier.filter(|_| put.scope.named().is_some()) {
        Some(earlier) if earlier.parent != put.guard.parent => {
            let parent = earlier.parent.as_ref().map_or("no guard", GuardId::as_str);
            Err(Refusal::Precondition(format!(
                "{} stays below {parent}: put another guard below the new parent",
                put.scope
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// An agent does not leave what stops it: a halt of the tree that its guard is in holds until it is released.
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
        return Err(Refusal::Precondition(format!(
            "{of} is stopped: what runs below it stays there until it is released"
        ))
        .into());
    }
    Ok(())
}

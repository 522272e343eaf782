//! Replaces the guard of a scope. Guards are checked when they are written, and read live at every call's place in
//! the log.

use audit::Kind;
use decision::facts::Mode;
use decision::{GuardId, OrganizationId};

use crate::command::PutGuard;
use crate::event::Event;
use crate::feature::Feature;
use crate::guard_path::{GUARD_DEPTH_MAX, assigned, branch};
use crate::row::guard::BudgetScope;
use crate::row::reply::{Refusal, Reply};
use crate::row::{Guard, Read as _, Record, Requester, SharedGuard};
use crate::scope::{AccountId, GuardScope, Scope};
use crate::step::{guards, money};
use crate::turn::{Done, Turn};

pub(crate) fn apply(turn: &mut Turn<'_>, put: &PutGuard) -> Done {
    let what = || format!("guard {}", put.scope);
    turn.reaches(&put.by, put.scope.organization(), what)?;
    turn.once(Requester::identity(&put.by), &put.request, |turn| {
        carry_out(turn, put)
    })
}

fn carry_out(turn: &mut Turn<'_>, put: &PutGuard) -> Done {
    let earlier = turn.rows.guard(&put.scope)?;
    let version = earlier.as_ref().map_or(0, |earlier| earlier.version);
    if put.guard.version != 0 && put.guard.version != version {
        return Err(Refusal::Conflict(format!(
            "{} is at version {version}, not {}: look at it again",
            put.scope, put.guard.version
        ))
        .into());
    }
    put.guard.check().map_err(Refusal::Invalid)?;
    if turn.has(Feature::BoundsAreShipped) {
        put.guard.is_small().map_err(Refusal::Invalid)?;
    }
    if put.scope == GuardScope::Ceiling && (put.guard.budget.is_some() || put.guard.mode == Mode::Observe) {
        let wrong = "a ceiling has no budget, and always enforces".to_owned();
        return Err(Refusal::Invalid(wrong).into());
    }
    if funds_the_organization(put, earlier.as_deref()) && turn.has(Feature::ProviderAboveTenant) {
        let what = format!(
            "guard {}: only the cluster's operators fund an organization",
            put.scope
        );
        return Err(turn.not_yours(&put.by, what));
    }
    parent_is_above(turn, put)?;
    place_is_kept(put, earlier.as_deref())?;
    leaves_no_halt(turn, put, earlier.as_deref())?;
    let mut guard = put.guard.clone();
    guard.version = version.saturating_add(1);
    // A named guard's budget opens the account that all below it share; later changes go through budgets.
    if let GuardScope::Named(organization, id) = &put.scope {
        let account = AccountId::Guard(organization.clone(), id.clone());
        money::open(turn, account, guard.budget)?;
    }
    if let Some(earlier) = &earlier {
        guards::keep_replaced(turn, &put.scope, earlier);
    }
    let order = turn.order(Kind::GuardPut, &put.by, &put.request, &put.justification);
    let sequence = guards::record(turn, &put.scope, &guard, order);
    if put.guard.parent != earlier.as_ref().and_then(|earlier| earlier.parent.clone()) {
        turn.tell(Event::GuardsMoved);
    }
    turn.save(Record::new(put.scope.clone(), SharedGuard::from(guard.clone())));
    Ok(Reply::Guard(Box::new(guard), turn.place(sequence)))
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
fn parent_is_above(turn: &Turn<'_>, put: &PutGuard) -> Done<()> {
    let Some(parent) = &put.guard.parent else {
        return Ok(());
    };
    let Some(organization) = put.scope.organization() else {
        let none = "this guard is of no organization: it has no parent";
        return Err(Refusal::Invalid(none.to_owned()).into());
    };
    let named = GuardScope::Named(organization.clone(), parent.clone());
    if turn.rows.guard(&named)?.is_none() {
        return Err(Refusal::Invalid(format!("the parent {named} is not there")).into());
    }
    let above = branch(&*turn.rows, organization, Some(parent))?;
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
fn leaves_no_halt(turn: &Turn<'_>, put: &PutGuard, earlier: Option<&Guard>) -> Done<()> {
    let (organization, parent) = match &put.scope {
        GuardScope::Agent(organization, agent) => (
            organization,
            assigned(&*turn.rows, organization, agent)?.1.parent.clone(),
        ),
        GuardScope::Organization(organization) => {
            (organization, earlier.and_then(|earlier| earlier.parent.clone()))
        }
        GuardScope::Ceiling | GuardScope::Default | GuardScope::Named(..) => return Ok(()),
    };
    let stays = branch(&*turn.rows, organization, put.guard.parent.as_ref())?;
    for (scope, _) in branch(&*turn.rows, organization, parent.as_ref())? {
        let left = stays.iter().all(|(kept, _)| *kept != scope);
        if left && let Some(id) = scope.named() {
            not_halted(turn, organization, id)?;
        }
    }
    Ok(())
}

fn not_halted(turn: &Turn<'_>, organization: &OrganizationId, id: &GuardId) -> Done<()> {
    let of = Scope::Guard(organization.clone(), id.clone());
    if turn.rows.halt(&of)?.is_some_and(|halt| halt.engaged) {
        return Err(Refusal::Precondition(format!(
            "{of} is stopped: what runs below it stays there until it is released"
        ))
        .into());
    }
    Ok(())
}

//! Loads the balances that apply to every call of a session.
//!
//! One of them is the session's *own* balance, which SP/1.0's rules and replies use. The guard's
//! `budget_scope` selects whether that is the balance of the session, the agent or the organization.

use haltgate_decision::facts::Mode;
use haltgate_decision::{Attribute, NanoUsd, SessionId, Timestamp};

use crate::budget::balance_view::BalanceView;
use crate::budget::matching::CallAttributes;
use crate::guard::applicable_guards::GuardPath;
use crate::row::budget::Unit;
use crate::row::{Budget, BudgetScope, Fault, Record, Rows, Session};
use crate::scope::{GuardScope, ScopeId};

/// Loads the balances of a session and its ancestors, and those for which its guards set an
/// amount, innermost first.
pub(crate) fn scope_balances(
    rows: &(impl Rows + ?Sized),
    session: &Record<Session>,
    path: &GuardPath,
) -> Result<Vec<BalanceView>, Fault> {
    let sessions = std::iter::once(&session.id).chain(session.ancestors());
    balances_of(rows, sessions, &CallAttributes::new(session, path, None))
}

/// Loads the balances of `sessions`, followed by those for which a caller's guards set an amount.
pub(crate) fn balances_of<'s>(
    rows: &(impl Rows + ?Sized),
    sessions: impl Iterator<Item = &'s SessionId>,
    caller: &CallAttributes<'_>,
) -> Result<Vec<BalanceView>, Fault> {
    let (organization, path) = (caller.organization, caller.path);
    let agent = caller
        .agent
        .map(|agent| ScopeId::Agent(organization.clone(), agent.clone()));
    let guards = path.named().rev().filter(|(_, guard)| guard.budget.is_some());
    let guards = guards.map(|(id, _)| ScopeId::Guard(organization.clone(), id.clone()));
    let mut balances: Vec<BalanceView> = Vec::new();
    for scope in sessions
        .cloned()
        .map(ScopeId::Session)
        .chain(guards)
        .chain(agent)
        .chain([ScopeId::Organization(organization.clone())])
    {
        if balances.iter().all(|known| known.scope() != Some(&scope)) {
            balances.extend(scope_balance(rows, scope, path)?);
        }
    }
    Ok(balances)
}

/// Loads the balance of a scope, or returns `None` if nothing sets its amount. A session keeps the
/// amount with which it was opened. The other scopes have the amount that the guards set now.
pub(crate) fn scope_balance(
    rows: &(impl Rows + ?Sized),
    scope: ScopeId,
    path: &GuardPath,
) -> Result<Option<BalanceView>, Fault> {
    let of_kind = |kind| {
        let (amount, mode) = path.budget(kind)?;
        Some((amount, mode, path.guard_with_budget(kind).map(GuardScope::owner)))
    };
    let limit = match &scope {
        ScopeId::User(..) => None,
        ScopeId::Session(id) => {
            let is_delegated = path
                .guards()
                .iter()
                .any(|(scope, _)| matches!(scope, GuardScope::Delegation(_, child) if child == id));
            let mut view = BalanceView::of_scope(rows, scope)?;
            if view.row.is_observed {
                let enforcing = path.guard_with_budget(BudgetScope::Session);
                view.row.is_observed = enforcing.is_none();
                view.row.guard_owner = enforcing.map(GuardScope::owner).unwrap_or_default();
            }
            view.is_suspended = path.suspends(view.row.guard_owner)
                && !is_delegated
                && view.row.run_budget.is_none()
                && !matches!(path.budget(BudgetScope::Session), Some((_, Mode::Enforce)));
            return Ok(Some(view).filter(|view| !view.is_new));
        }
        ScopeId::Agent(..) => of_kind(BudgetScope::Agent),
        ScopeId::Organization(_) => of_kind(BudgetScope::Organization),
        ScopeId::Guard(_, id) => {
            let guards = path
                .guards()
                .iter()
                .filter(|(scope, guard)| scope.named() == Some(id) && guard.budget.is_some());
            let owner = guards.clone().map(|(scope, _)| scope.owner()).max();
            // An enforced guard sorts first, followed by a suspended one.
            let strictest = guards
                .filter_map(|(_, guard)| Some((guard.mode, !guard.is_suspended(), guard.budget?)))
                .min();
            strictest.map(|(mode, is_as_written, amount)| {
                (amount, if is_as_written { mode } else { Mode::Shadow }, owner)
            })
        }
    };
    let Some((amount, mode, owner)) = limit else {
        return Ok(None);
    };
    let mut view = BalanceView::of_scope(rows, scope)?;
    view.row.is_observed = mode == Mode::Observe;
    view.is_suspended = mode == Mode::Shadow;
    view.row.guard_owner = view.row.guard_owner.max(owner.unwrap_or_default());
    // An organization's override does not replace an amount that the cluster sets later.
    let stored = view.row.guard_override.as_deref();
    view.active_override = stored
        .filter(|(owner, _)| *owner >= view.row.guard_owner)
        .map(|(_, active)| active.clone());
    let active = view.active_override.as_ref();
    view.row
        .set_amount(active.map_or(amount.nanos(), |active| active.amount));
    Ok(Some(view))
}

/// Loads the balances of the budgets that match a caller, whichever tool or model it calls. A
/// budget is left out if only a call can determine its balance.
pub(crate) fn caller_balances(
    rows: &(impl Rows + ?Sized),
    caller: &CallAttributes<'_>,
    now: Timestamp,
) -> Result<Vec<BalanceView>, Fault> {
    let mut balances = Vec::new();
    for budget in caller.budgets(rows)?.unwrap_or_default().0 {
        let value = caller.balance_value(&budget);
        balances.push(
            BalanceView::for_value(rows, &budget, Some(caller.organization), value, now)?
                .for_caller(caller.path),
        );
    }
    use_reservations(&mut balances);
    Ok(balances)
}

/// Lets a call use its own reservations, by subtracting each from its source's `reserved`.
pub(crate) fn use_reservations(balances: &mut [BalanceView]) {
    for reserved in Vec::from_iter(balances.iter().filter(|view| view.row.source.is_some()).cloned()) {
        if let Some(source) = balances.iter_mut().find(|view| view.is_source_of(&reserved)) {
            source.reserved = source.reserved.saturating_sub(reserved.stored_reservation);
        }
    }
}

/// Loads the session's own balance. `scope` is the result of [`Session::own_scope`].
pub(crate) fn own_balance(
    rows: &(impl Rows + ?Sized),
    scope: ScopeId,
    session: &Session,
    path: &GuardPath,
    now: Timestamp,
) -> Result<Option<BalanceView>, Fault> {
    let own = scope_balance(rows, scope.clone(), path)?;
    if own.is_some() || matches!(scope, ScopeId::Session(_)) {
        return Ok(own);
    }
    let mut balances = caller_balances(rows, &CallAttributes::new(session, path, None), now)?;
    Ok(own_index(&balances, &scope).map(|index| balances.swap_remove(index)))
}

/// Returns what is left of the session's own balance, or `None` if it has none.
pub(crate) fn own_available(
    rows: &(impl Rows + ?Sized),
    session: &Record<Session>,
    path: &GuardPath,
    now: Timestamp,
) -> Result<Option<NanoUsd>, Fault> {
    let scope = session.own_scope(&session.id, path.effective().budget_scope);
    Ok(own_balance(rows, scope, session, path, now)?.map(|own| NanoUsd::new(own.available())))
}

/// Finds the own balance. If no guard sets an amount for the scope, this is the tightest budget
/// for the whole agent or organization.
pub(crate) fn own_index(balances: &[BalanceView], scope: &ScopeId) -> Option<usize> {
    balances
        .iter()
        .position(|view| view.scope() == Some(scope))
        .or_else(|| {
            let is_candidate = |view: &BalanceView| {
                view.is_enforced() && view.budget().is_some_and(|budget| limits_scope(budget, scope))
            };
            let candidates = balances.iter().enumerate().filter(|(_, view)| is_candidate(view));
            candidates
                .min_by_key(|(_, view)| view.available())
                .map(|(index, _)| index)
        })
}

fn limits_scope(budget: &Budget, scope: &ScopeId) -> bool {
    let mut attributes = budget.filter.keys().chain(&budget.each).peekable();
    budget.unit == Unit::Usd
        && !budget.is_rate_limit()
        && match scope {
            ScopeId::Organization(_) => attributes.all(|attribute| *attribute == Attribute::Organization),
            ScopeId::Agent(..) => {
                attributes.peek().is_some() && attributes.all(|attribute| *attribute == Attribute::Agent)
            }
            ScopeId::Session(_) | ScopeId::Guard(..) | ScopeId::User(..) => false,
        }
}

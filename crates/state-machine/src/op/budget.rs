//! The admin commands that change an account's limit or spend, or delete the account.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::facts::Mode;
use haltgate_decision::{AgentId, Limit, NanoUsd, OrganizationId};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{AdjustSpend, DeleteBudget, GrantBudget, Principal, SetBudget};
use crate::guard::applicable_guards::GuardPath;
use crate::row::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Account, BudgetScope, Fault, Key, Read as _, Row, Rows};
use crate::row_overlay::SCAN_MAX;
use crate::scope::{AccountId, GuardScope};
use crate::step::accounts::{AccountCommand, account_command, audited_balance, fits, new_account};

/// Sets an account's limit, and creates the account if necessary.
pub(crate) fn set(ctx: &mut ApplyContext<'_>, set: &SetBudget) -> ApplyResult {
    let command = account_command!(set, Kind::BudgetSet);
    let new = new_account(ctx, set.limit);
    command.update(ctx, |account| {
        if matches!(set.limit, Limit::Amount(amount) if amount <= NanoUsd::ZERO) {
            return Err(InvalidError::LimitNotPositive.into());
        }
        Ok(Account {
            limit: set.limit,
            ..account.unwrap_or(new)
        })
    })
}

/// Adds to an account's limit.
pub(crate) fn grant(ctx: &mut ApplyContext<'_>, grant: &GrantBudget) -> ApplyResult {
    let command = account_command!(grant, Kind::BudgetGranted);
    command.update(ctx, |account| {
        if grant.amount <= NanoUsd::ZERO {
            return Err(InvalidError::NotPositive("the grant".to_owned()).into());
        }
        let mut account = account.ok_or_else(|| NotFoundError::Account(grant.account.clone()))?;
        let Limit::Amount(amount) = account.limit else {
            return Err(PreconditionError::NoLimitAmount(grant.account.clone()).into());
        };
        let sum = amount.checked_add(grant.amount);
        account.limit = Limit::Amount(sum.ok_or(InvalidError::GrantOverflow)?);
        Ok(account)
    })
}

/// Adjusts an account's spend. The original charge stays in the audit log, and a compensating entry
/// is added.
pub(crate) fn adjust_spend(ctx: &mut ApplyContext<'_>, adjust: &AdjustSpend) -> ApplyResult {
    let command = account_command!(adjust, Kind::Adjustment);
    command.update(ctx, |account| {
        let account = account.ok_or_else(|| NotFoundError::Account(adjust.account.clone()))?;
        let spent = account.spent.checked_add(adjust.amount);
        match spent.filter(|spent| !spent.is_negative() && fits(&account, adjust.amount)) {
            Some(spent) if adjust.amount != NanoUsd::ZERO => Ok(Account { spent, ..account }),
            Some(_) => Err(InvalidError::ZeroAdjustment.into()),
            None => Err(InvalidError::AdjustmentOutOfRange(adjust.account.clone()).into()),
        }
    })
}

/// Deletes an account. The reply has the account as it was.
pub(crate) fn delete(ctx: &mut ApplyContext<'_>, delete: &DeleteBudget) -> ApplyResult {
    let command = account_command!(delete, Kind::BudgetDeleted);
    command.run_once(ctx, |ctx, entry| {
        let account = command.find(ctx)?;
        match check_deletion(&*ctx.rows, &delete.by, &account.id, &account)? {
            Err(Refusal::PermissionDenied(error)) => return Err(ctx.permission_denied(&delete.by, error)),
            result => result?,
        }
        let sequence = ctx.record(Entry {
            budget_before: audited_balance(&account),
            detail: Detail::AccountDeleted {
                account: account.id.to_string(),
                limit: account.limit,
                spent: account.spent,
            },
            ..entry
        });
        ctx.remove::<Account>(&account.id);
        Ok(Reply::Account(account.row, ctx.position(sequence)))
    })
}

/// Checks that an account can be deleted.
///
/// Deleting an account discards its spend, which is equivalent to raising its limit. A tenant
/// therefore cannot delete its organization's account. Nobody can delete an allocation, or an
/// account that has meters or reserved funds. Nor can an account be deleted while a guard or a
/// run's limits set its budget, because that budget would no longer be enforced.
pub(crate) fn check_deletion(
    rows: &(impl Rows + ?Sized),
    by: &Principal,
    id: &AccountId,
    account: &Account,
) -> Result<Result<(), Refusal>, Fault> {
    let refusal = if matches!(id, AccountId::Organization(_)) && by.organization.is_some() {
        Refusal::PermissionDenied(AccessError::DeletesBudget(id.clone()))
    } else if account.allocation.is_some() {
        PreconditionError::IsAllocation(id.clone()).into()
    } else if account.reservation.is_some() {
        PreconditionError::IsDelegatedBudget(id.clone()).into()
    } else if !account.meters().is_empty() {
        PreconditionError::AccountHasMeters(id.clone()).into()
    } else if account.held != NanoUsd::ZERO {
        PreconditionError::AccountHasHolds(id.clone(), account.held).into()
    } else if account.run_budget.is_some() {
        PreconditionError::AccountOfRun(id.clone()).into()
    } else if let Some(guard) = guard_with_budget(rows, id)? {
        PreconditionError::AccountHasGuard(id.clone(), guard).into()
    } else if let AccountId::Organization(organization) = id {
        return Ok(check_agent_guards(rows, organization)?.map_err(Refusal::from));
    } else {
        return Ok(Ok(()));
    };
    Ok(Err(refusal))
}

/// Checks that no enforced guard of an agent sets the budget of its organization's account.
fn check_agent_guards(
    rows: &(impl Rows + ?Sized),
    organization: &OrganizationId,
) -> Result<Result<(), PreconditionError>, Fault> {
    let account = AccountId::Organization(organization.clone());
    let key = |agent| Key::Guard(GuardScope::Agent(organization.clone(), agent));
    let guards = rows.scan(
        &key(AgentId::below_all()),
        &key(AgentId::above_all()),
        SCAN_MAX + 1,
    )?;
    if guards.len() > SCAN_MAX {
        return Ok(Err(PreconditionError::TooManyAgentGuards(account, SCAN_MAX)));
    }
    for row in guards {
        // The organization's account is never selected by inheritance, so the guard must name it.
        if let (Key::Guard(scope), Row::SharedGuard(guard)) = row
            && guard.budget_scope == BudgetScope::Organization
            && guard.budget.is_some()
            && guard.mode == Mode::Enforce
        {
            return Ok(Err(PreconditionError::AccountHasGuard(account, scope)));
        }
    }
    Ok(Ok(()))
}

/// Returns an enforced guard on the path of an account's scope that sets its budget, if there is
/// one.
fn guard_with_budget(rows: &(impl Rows + ?Sized), id: &AccountId) -> Result<Option<GuardScope>, Fault> {
    let (path, kind) = match id {
        AccountId::Guard(organization, guard) => {
            let scope = GuardScope::Named(organization.clone(), guard.clone());
            let guard = rows.guard(&scope)?;
            let has_budget = guard.is_some_and(|guard| guard.budget.is_some() && guard.mode == Mode::Enforce);
            return Ok(has_budget.then_some(scope));
        }
        AccountId::Organization(organization) => {
            let scope = GuardScope::Organization(organization.clone());
            (
                GuardPath::for_scope(rows, &scope, None)?,
                BudgetScope::Organization,
            )
        }
        AccountId::Agent(organization, agent) => (
            GuardPath::for_agent(rows, organization, agent, None)?,
            BudgetScope::Agent,
        ),
        AccountId::Session(id) => match rows.session(id)?.filter(|session| session.ended_at.is_none()) {
            Some(session) => (GuardPath::for_session(rows, &session)?, BudgetScope::Session),
            None => return Ok(None),
        },
    };
    Ok(path.guard_with_budget(kind).cloned())
}

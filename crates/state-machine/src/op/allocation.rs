//! Creates and returns budget allocations (section 11.2 of the specification).
//!
//! An allocation is a sub-budget for a named guard. Its amount is reserved on the source account,
//! which belongs to the guard's organization or to one of the guard's ancestors.
//!
//! For example, allocating $30 of an organization's $100 leaves $70 available to others. If the
//! guard's sessions spend $10 and the allocation is then returned, the organization is charged $10
//! and has $90 available.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{Limit, NanoUsd};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{AllocateBudget, ReturnAllocation};
use crate::guard::applicable_guards::ancestry;
use crate::row::account::Allocation;
use crate::row::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{Account, Read as _, Record};
use crate::scope::{AccountId, GuardScope};
use crate::step::accounts::{AccountCommand, account_command, audited_balance, covers, fits, new_account};

/// Creates an allocation from part of an account's budget.
pub(crate) fn allocate(ctx: &mut ApplyContext<'_>, allocate: &AllocateBudget) -> ApplyResult {
    let command = account_command!(allocate, Kind::Allocation);
    command.run_once(ctx, |ctx, entry| {
        let (id, amount) = (target_account(ctx, allocate)?, allocate.amount);
        let mut source = command.find(ctx)?;
        let mut allocation = ctx
            .rows
            .account(&id)?
            .unwrap_or(new_account(ctx, Limit::Suspended));
        if amount <= NanoUsd::ZERO {
            return Err(InvalidError::NotPositive("the allocation".to_owned()).into());
        }
        if source.allocation.is_some() {
            return Err(PreconditionError::NestedAllocation(source.id).into());
        }
        // The receiving account must be unused, and must not be an allocation already.
        if allocation.allocation.is_some()
            || allocation.spent != NanoUsd::ZERO
            || allocation.held != NanoUsd::ZERO
        {
            return Err(PreconditionError::AllocationTargetInUse(id).into());
        }
        // `covers` checks the available amount, and `fits` checks that no sum overflows.
        if !covers(&source, amount) || !fits(&source, amount) {
            return Err(PreconditionError::InsufficientBudget(source.id, amount).into());
        }
        let budget_before = audited_balance(&source);
        source.add_allocated(amount);
        let sequence = ctx.record(Entry {
            budget_before,
            budget_after: audited_balance(&source),
            detail: Detail::Allocated {
                account: id.to_string(),
                amount,
                source: source.id.to_string(),
            },
            ..entry
        });
        allocation.limit = Limit::Amount(amount);
        allocation.allocation = Some(Box::new(Allocation {
            source: source.id.clone(),
            id: ctx.cluster.unique_id(sequence),
            by_cluster_operator: allocate.by.organization.is_none(),
        }));
        ctx.save(source.clone());
        ctx.save(Record::new(id, allocation.clone()));
        Ok(Reply::Allocated(source.row, allocation, ctx.position(sequence)))
    })
}

/// Returns the ID of the account that receives the allocation. The source must be the guard's
/// organization or one of the guard's ancestors.
fn target_account(ctx: &ApplyContext<'_>, allocate: &AllocateBudget) -> ApplyResult<AccountId> {
    let not_an_ancestor =
        || InvalidError::SourceNotAncestor(allocate.account.clone(), allocate.guard.clone());
    let (AccountId::Organization(organization) | AccountId::Guard(organization, _)) = &allocate.account
    else {
        return Err(not_an_ancestor().into());
    };
    let scope = GuardScope::Named(organization.clone(), allocate.guard.clone());
    let guard = ctx.rows.guard(&scope)?;
    let guard = guard.ok_or(NotFoundError::Guard(scope))?;
    let ancestors = ancestry(&*ctx.rows, organization, guard.parent.as_ref())?;
    match &allocate.account {
        AccountId::Guard(_, source) if ancestors.iter().all(|(scope, _)| scope.named() != Some(source)) => {
            Err(not_an_ancestor().into())
        }
        _ => Ok(AccountId::Guard(organization.clone(), allocate.guard.clone())),
    }
}

/// Returns an allocation to its source account. That account is charged what the allocation spent,
/// takes over its open holds, and gets the remainder back.
pub(crate) fn return_to_source(ctx: &mut ApplyContext<'_>, request: &ReturnAllocation) -> ApplyResult {
    let command = account_command!(request, Kind::Allocation);
    command.run_once(ctx, |ctx, entry| {
        let Record { id, row: account } = command.find(ctx)?;
        let (Some(allocation), Limit::Amount(amount)) = (&account.allocation, account.limit) else {
            return Err(PreconditionError::NotAllocation(id).into());
        };
        if allocation.by_cluster_operator && request.by.organization.is_some() {
            return Err(ctx.permission_denied(&request.by, AccessError::AllocatedByClusterOperator(id)));
        }
        let mut source = ctx.require::<Account>(&allocation.source)?;
        let budget_before = audited_balance(&source);
        let Account { spent, held, .. } = account;
        let overflow = || PreconditionError::ReturnOverflow(allocation.source.clone(), spent);
        source.spent = source.spent.checked_add(spent).ok_or_else(overflow)?;
        source.add_estimated(account.estimated.unwrap_or_default());
        // Release the amount that the source had reserved for the allocation.
        source.add_allocated(NanoUsd::ZERO.saturating_sub(account.held_on_source()));
        source.held = source.held.saturating_add(held);
        let sequence = ctx.record(Entry {
            budget_before,
            budget_after: audited_balance(&source),
            detail: Detail::Returned {
                account: id.to_string(),
                amount,
                source: source.id.to_string(),
                spent,
                held,
            },
            ..entry
        });
        // Suspend the account instead of deleting it. Without an account, the guard's sessions
        // would continue to spend from the source without their own limit.
        let suspended = Account {
            meters: account.meters,
            ..new_account(ctx, Limit::Suspended)
        };
        ctx.save(Record::new(id, suspended));
        ctx.save(source.clone());
        Ok(Reply::Returned(source.id, source.row, ctx.position(sequence)))
    })
}

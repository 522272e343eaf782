//! Creates an allocation, which moves part of an account's budget into a sub-budget for a named
//! guard below that account (section 11.2 of the specification).

use audit::{Entry, Kind};
use decision::{Limit, NanoUsd};

use crate::command::AllocateBudget;
use crate::context::{ApplyContext, ApplyResult};
use crate::guard::path::ancestry;
use crate::refusal::{InvalidError, NotFoundError, PreconditionError};
use crate::row::account::Allocation;
use crate::row::reply::Reply;
use crate::row::{Account, Read as _, Record};
use crate::scope::{AccountId, GuardScope};
use crate::step::accounts::{AccountCommand, account_command, covers, fits, left};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, allocate: &AllocateBudget) -> ApplyResult {
    let command = account_command!(allocate, Kind::Allocation);
    command.run_once(ctx, |ctx, entry| {
        let (id, amount) = (target_account(ctx, allocate)?, allocate.amount);
        let mut source = command.find(ctx)?;
        let mut allocation = ctx.rows.account(&id)?.unwrap_or(Account::new(Limit::Suspended));
        if amount <= NanoUsd::ZERO {
            return Err(InvalidError::NotPositive("the allocation".to_owned()).into());
        }
        if source.allocation.is_some() {
            return Err(PreconditionError::NestedAllocation(source.id).into());
        }
        if allocation.allocation.is_some()
            || allocation.spent != NanoUsd::ZERO
            || allocation.held != NanoUsd::ZERO
        {
            return Err(PreconditionError::AllocationTargetInUse(id).into());
        }
        if !covers(&source, amount) || !fits(&source, amount) {
            return Err(PreconditionError::InsufficientBudget(source.id, amount).into());
        }
        let budget_before = left(&source);
        source.add_allocated(amount);
        let sequence = ctx.record(Entry {
            budget_before,
            budget_after: left(&source),
            detail: format!("{id} allocated {amount} from {}", source.id),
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
    let above = ancestry(&*ctx.rows, organization, guard.parent.as_ref())?;
    match &allocate.account {
        AccountId::Guard(_, source) if above.iter().all(|(scope, _)| scope.named() != Some(source)) => {
            Err(not_an_ancestor().into())
        }
        _ => Ok(AccountId::Guard(organization.clone(), allocate.guard.clone())),
    }
}

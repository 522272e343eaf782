//! Returns an allocation, which is a sub-budget of a named guard, to the account that it came from.
//! That account is charged what the allocation spent, takes over its open holds, and gets the
//! remainder back (section 11.2 of the specification).

use audit::{Entry, Kind};
use decision::{Limit, NanoUsd};

use crate::command::ReturnAllocation;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{Account, Record};
use crate::step::accounts::{AccountCommand, account_command, left};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, request: &ReturnAllocation) -> ApplyResult {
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
        let budget_before = left(&source);
        let Account { spent, held, .. } = account;
        let overflow = || PreconditionError::ReturnOverflow(allocation.source.clone(), spent);
        source.spent = source.spent.checked_add(spent).ok_or_else(overflow)?;
        source.add_estimated(account.estimated.unwrap_or_default());
        source.add_allocated(NanoUsd::ZERO.saturating_sub(account.held_on_source()));
        source.held = source.held.saturating_add(held);
        let sequence = ctx.record(Entry {
            budget_before,
            budget_after: left(&source),
            detail: format!(
                "{id} returned {amount} to {} spent {spent} held {held}",
                source.id
            ),
            ..entry
        });
        // Suspend the account instead of deleting it. Without an account, the guard's sessions
        // would continue to spend from the source without their own limit.
        let ended = Account {
            meters: account.meters,
            ..Account::new(Limit::Suspended)
        };
        ctx.save(Record::new(id, ended));
        ctx.save(source.clone());
        Ok(Reply::Returned(source.id, source.row, ctx.position(sequence)))
    })
}

//! Allocates part of an account's budget to a named guard below it (section 11.2 of the
//! specification).

use audit::{Entry, Kind};
use decision::{Limit, NanoUsd};

use crate::command::AllocateBudget;
use crate::context::{ApplyContext, ApplyResult};
use crate::guard::path::branch;
use crate::refusal::{InvalidError, NotFoundError, PreconditionError};
use crate::row::account::Allocation;
use crate::row::reply::Reply;
use crate::row::{Account, Read as _, Record};
use crate::scope::{AccountId, GuardScope};
use crate::step::accounts::{Order, bears, fits, left, order};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, it: &AllocateBudget) -> ApplyResult {
    let order = order!(it, Kind::Allocation);
    order.once(turn, |turn, entry| {
        let (id, amount) = (below(turn, it)?, it.amount);
        let mut source = order.find(turn)?;
        let mut allocation = turn
            .rows
            .account(&id)?
            .unwrap_or(Account::opened(Limit::Suspended));
        if amount <= NanoUsd::ZERO {
            return Err(InvalidError::NotPositive("the allocation".to_owned()).into());
        }
        if source.allocation.is_some() {
            return Err(PreconditionError::NestedAllocation(source.id).into());
        }
        if allocation.allocation.is_some() || allocation.spent != NanoUsd::ZERO || allocation.held != NanoUsd::ZERO {
            return Err(PreconditionError::AllocationTargetInUse(id).into());
        }
        if !bears(&source, amount) || !fits(&source, amount) {
            return Err(PreconditionError::InsufficientBudget(source.id, amount).into());
        }
        let budget_before = left(&source);
        source.add_allocated(amount);
        let sequence = turn.record(Entry {
            budget_before,
            budget_after: left(&source),
            detail: format!("{id} allocated {amount} from {}", source.id),
            ..entry
        });
        allocation.limit = Limit::Amount(amount);
        allocation.allocation = Some(Box::new(Allocation {
            of: source.id.clone(),
            id: turn.cluster.lasting(sequence),
            by_provider: it.by.organization.is_none(),
        }));
        turn.save(source.clone());
        turn.save(Record::new(id, allocation.clone()));
        Ok(Reply::Allocated(source.row, allocation, turn.place(sequence)))
    })
}

/// Returns the ID of the guard's account, after checking that the source is on the path of every
/// call that charges it.
fn below(turn: &ApplyContext<'_>, allocate: &AllocateBudget) -> ApplyResult<AccountId> {
    let not_above = || InvalidError::SourceNotAncestor(allocate.account.clone(), allocate.guard.clone());
    let (AccountId::Organization(of) | AccountId::Guard(of, _)) = &allocate.account else {
        return Err(not_above().into());
    };
    let scope = GuardScope::Named(of.clone(), allocate.guard.clone());
    let guard = turn.rows.guard(&scope)?;
    let guard = guard.ok_or(NotFoundError::Guard(scope))?;
    let above = branch(&*turn.rows, of, guard.parent.as_ref())?;
    match &allocate.account {
        AccountId::Guard(_, source) if above.iter().all(|(scope, _)| scope.named() != Some(source)) => {
            Err(not_above().into())
        }
        _ => Ok(AccountId::Guard(of.clone(), allocate.guard.clone())),
    }
}

//! Carves a slice from an account for a guard below it.

use audit::{Entry, Kind};
use decision::{Limit, NanoUsd};

use crate::command::AllocateBudget;
use crate::context::{ApplyContext, ApplyResult};
use crate::guard::path::branch;
use crate::row::account::Allocation;
use crate::row::reply::{Refusal, Reply};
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
        let refused = |why| Err(Refusal::Precondition(why).into());
        if amount <= NanoUsd::ZERO {
            return Err(Refusal::Invalid("an allocation is above zero".to_owned()).into());
        }
        if source.allocation.is_some() {
            return refused(format!("{} is an allocation itself", source.id));
        }
        if allocation.allocation.is_some() || allocation.spent != NanoUsd::ZERO || allocation.held != NanoUsd::ZERO {
            return refused(format!("{id} has an allocation, or an account that was drawn on"));
        }
        if !bears(&source, amount) || !fits(&source, amount) {
            return refused(format!("{} has less than {amount} left", source.id));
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

/// The guard's account, where every call that draws on it has the source on its path.
fn below(turn: &ApplyContext<'_>, allocate: &AllocateBudget) -> ApplyResult<AccountId> {
    let not_above = || {
        Refusal::Invalid(format!(
            "{} is not above the guard {}",
            allocate.account, allocate.guard
        ))
    };
    let (AccountId::Organization(of) | AccountId::Guard(of, _)) = &allocate.account else {
        return Err(not_above().into());
    };
    let scope = GuardScope::Named(of.clone(), allocate.guard.clone());
    let guard = turn.rows.guard(&scope)?;
    let guard = guard.ok_or_else(|| Refusal::NotFound(format!("there is no guard {scope}")))?;
    let above = branch(&*turn.rows, of, guard.parent.as_ref())?;
    match &allocate.account {
        AccountId::Guard(_, source) if above.iter().all(|(scope, _)| scope.named() != Some(source)) => {
            Err(not_above().into())
        }
        _ => Ok(AccountId::Guard(of.clone(), allocate.guard.clone())),
    }
}

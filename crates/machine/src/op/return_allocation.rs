//! Ends a slice: its source books what was spent, takes over the open holds, and has the rest again.

use audit::{Entry, Kind};
use decision::{Limit, NanoUsd};

use crate::command::ReturnAllocation;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Refusal, Reply};
use crate::row::{Account, Record};
use crate::step::accounts::{Order, left, order};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, it: &ReturnAllocation) -> ApplyResult {
    let order = order!(it, Kind::Allocation);
    order.once(turn, |turn, entry| {
        let Record { id, row: account } = order.find(turn)?;
        let (Some(allocation), Limit::Amount(amount)) = (&account.allocation, account.limit) else {
            return Err(Refusal::Precondition(format!("{id} is no allocation")).into());
        };
        if allocation.by_provider && it.by.organization.is_some() {
            return Err(turn.permission_denied(&it.by, format!("{id}: the cluster's operators allocated it")));
        }
        let mut source = turn.require::<Account>(&allocation.of)?;
        let budget_before = left(&source);
        let Account { spent, held, .. } = account;
        let too_much =
            || Refusal::Precondition(format!("{} could not book {spent}: adjust it first", allocation.of));
        source.spent = source.spent.checked_add(spent).ok_or_else(too_much)?;
        source.add_estimated(account.estimated.unwrap_or_default());
        source.add_allocated(NanoUsd::ZERO.saturating_sub(account.held_above()));
        source.held = source.held.saturating_add(held);
        let sequence = turn.record(Entry {
            budget_before,
            budget_after: left(&source),
            detail: format!(
                "{id} returned {amount} to {} spent {spent} held {held}",
                source.id
            ),
            ..entry
        });
        // Without an account, what runs below the guard would go on at the source's cost, and without a limit.
        let ended = Account {
            meters: account.meters,
            ..Account::opened(Limit::Suspended)
        };
        turn.save(Record::new(id, ended));
        turn.save(source.clone());
        Ok(Reply::Returned(source.id, source.row, turn.place(sequence)))
    })
}

//! Sets an account's limit.

use audit::Kind;
use decision::{Limit, NanoUsd};

use crate::command::SetBudget;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::Account;
use crate::row::reply::Refusal;
use crate::step::accounts::{Order, order};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, set: &SetBudget) -> ApplyResult {
    let order = order!(set, Kind::BudgetSet);
    order.carry_out(turn, |account| {
        if matches!(set.limit, Limit::Amount(amount) if amount <= NanoUsd::ZERO) {
            return Err(Refusal::Invalid(
                "a limit is above zero, or unlimited, or suspended".to_owned(),
            ));
        }
        Ok(Account {
            limit: set.limit,
            ..account.unwrap_or(Account::opened(set.limit))
        })
    })
}

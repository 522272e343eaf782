//! Sets an account's limit, and creates the account if necessary.

use audit::Kind;
use decision::{Limit, NanoUsd};

use crate::command::SetBudget;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::InvalidError;
use crate::row::Account;
use crate::step::accounts::{AccountCommand, account_command};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, set: &SetBudget) -> ApplyResult {
    let command = account_command!(set, Kind::BudgetSet);
    command.update(ctx, |account| {
        if matches!(set.limit, Limit::Amount(amount) if amount <= NanoUsd::ZERO) {
            return Err(InvalidError::LimitNotPositive.into());
        }
        Ok(Account {
            limit: set.limit,
            ..account.unwrap_or(Account::new(set.limit))
        })
    })
}

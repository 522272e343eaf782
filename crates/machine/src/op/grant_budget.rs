//! Adds to an account's limit.

use audit::Kind;
use decision::{Limit, NanoUsd};

use crate::command::GrantBudget;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{InvalidError, NotFoundError, PreconditionError};
use crate::row::Account;
use crate::step::accounts::{AccountCommand, account_command};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, grant: &GrantBudget) -> ApplyResult {
    let command = account_command!(grant, Kind::BudgetGranted);
    command.update(ctx, |account| {
        if grant.amount <= NanoUsd::ZERO {
            return Err(InvalidError::NotPositive("the grant".to_owned()).into());
        }
        let account = account.ok_or_else(|| NotFoundError::Account(grant.account.clone()))?;
        let Limit::Amount(amount) = account.limit else {
            return Err(PreconditionError::NoLimitAmount(grant.account.clone()).into());
        };
        let sum = amount
            .checked_add(grant.amount)
            .ok_or(InvalidError::GrantOverflow)?;
        Ok(Account {
            limit: Limit::Amount(sum),
            ..account
        })
    })
}

//! The admin commands that change an account's limit or spend.

use audit::Kind;
use decision::{Limit, NanoUsd};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{AdjustSpend, GrantBudget, SetBudget};
use crate::refusal::{InvalidError, NotFoundError, PreconditionError};
use crate::row::Account;
use crate::step::accounts::{AccountCommand, account_command, fits};

/// Sets an account's limit, and creates the account if necessary.
pub(crate) fn set(ctx: &mut ApplyContext<'_>, set: &SetBudget) -> ApplyResult {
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

//! Adjusts an account's spend. The original charge stays in the audit log, and a compensating entry
//! is added.

use audit::Kind;
use decision::NanoUsd;

use crate::command::AdjustSpend;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{InvalidError, NotFoundError};
use crate::row::Account;
use crate::step::accounts::{AccountCommand, account_command};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, adjust: &AdjustSpend) -> ApplyResult {
    let command = account_command!(adjust, Kind::Adjustment);
    command.update(ctx, |account| {
        let Some(account) = account else {
            return Err(NotFoundError::Account(adjust.account.clone()).into());
        };
        let spent = account.spent.checked_add(adjust.amount);
        match spent.filter(|spent| !spent.is_negative()) {
            Some(spent) if adjust.amount != NanoUsd::ZERO => Ok(Account { spent, ..account }),
            Some(_) => Err(InvalidError::ZeroAdjustment.into()),
            None => Err(InvalidError::AdjustmentOutOfRange(adjust.account.clone()).into()),
        }
    })
}

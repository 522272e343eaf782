//! Corrects what an account was charged: what was booked stays in the chain, and a compensating entry beside it.

use audit::Kind;
use decision::NanoUsd;

use crate::command::AdjustSpend;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::Account;
use crate::row::reply::Refusal;
use crate::step::accounts::{Order, order};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, adjust: &AdjustSpend) -> ApplyResult {
    let order = order!(adjust, Kind::Adjustment);
    order.carry_out(turn, |account| {
        let Some(account) = account else {
            return Err(Refusal::NotFound(format!("{} has no account", adjust.account)));
        };
        let spent = account.spent.checked_add(adjust.amount);
        match spent.filter(|spent| !spent.is_negative()) {
            Some(spent) if adjust.amount != NanoUsd::ZERO => Ok(Account { spent, ..account }),
            Some(_) => Err(Refusal::Invalid("an adjustment is not zero".to_owned())),
            None => Err(Refusal::Invalid(format!(
                "{} would be left with less than nothing spent, or with more than fits",
                adjust.account
            ))),
        }
    })
}

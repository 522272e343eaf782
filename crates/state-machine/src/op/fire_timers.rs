//! Fires the timers that are due at the current log time.
//!
//! The command has no arguments. Timers are rows that are ordered by time, so every replica finds
//! the same ones. Each command does a bounded amount of work, and its reply shows the leader
//! whether more remains.

use haltgate_decision::Timestamp;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{Fault, Key, Timer};
use crate::step::outcomes::enforce_deadline;
use crate::step::session::{WORK_PER_COMMAND_MAX, check_idle, continue_ending, remove};
use crate::step::{
    answers, approval, balances, call_retention, credential, detectors, guard_audit, halts, hold_expiry,
    labels, revocation, runs, usage,
};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>) -> ApplyResult {
    let first = Key::Timer(Timestamp::ZERO, Timer::first());
    let until = Key::Timer(ctx.now().just_after(), Timer::first());
    let timers = ctx.scan(&first, &until, WORK_PER_COMMAND_MAX)?;
    let mut row_budget = WORK_PER_COMMAND_MAX;
    let mut has_more = timers.len() == WORK_PER_COMMAND_MAX;
    for (key, _) in timers {
        if row_budget == 0 || ctx.is_out_of_steps() {
            has_more = true;
            break;
        }
        let Key::Timer(_, timer) = &key else {
            return Err(Fault::WrongRow(Box::new(key)).into());
        };
        let timer = timer.clone();
        ctx.delete_key(key);
        let processed = fire(ctx, timer, row_budget)?;
        row_budget = row_budget.saturating_sub(processed.max(1));
    }
    Ok(Reply::TimersFired(
        has_more || row_budget == 0 || ctx.is_out_of_steps(),
    ))
}

/// Fires one timer and returns the number of rows that it processed. `row_budget` is the
/// approximate number of rows that it may process.
fn fire(ctx: &mut ApplyContext<'_>, timer: Timer, row_budget: usize) -> Result<usize, Fault> {
    match timer {
        Timer::SessionIdle(id) => return check_idle(ctx, id, row_budget),
        Timer::SessionEnd(id) => return continue_ending(ctx, &id, row_budget),
        Timer::SessionRemoval(id) => return remove(ctx, id, row_budget),
        Timer::RestoredGuards => return guard_audit::record_restored(ctx),
        Timer::BalanceRemoval(from) => return balances::remove_balances(ctx, &from, row_budget),
        Timer::OverrideRemoval(from) => return balances::remove_overrides(ctx, &from, row_budget),
        Timer::OverrideExpiry(key) => balances::expire_override(ctx, &key)?,
        Timer::GuardOverrideExpiry(scope) => balances::expire_guard_override(ctx, scope)?,
        Timer::UsageRollup(organization, from) => return usage::roll_up(ctx, organization, from, row_budget),
        Timer::UsageExpiry(organization, interval, start) => {
            return usage::expire(ctx, organization, (interval, start), row_budget);
        }
        Timer::HoldExpiry(id, number) => _ = hold_expiry::expire_hold(ctx, &id, number, "hold expired")?,
        Timer::CallDeadline(id, number) => enforce_deadline(ctx, &id, number)?,
        Timer::ApprovalExpiry(id) => approval::expire(ctx, &id)?,
        Timer::ApprovalRemoval(id) => approval::remove(ctx, id)?,
        Timer::AnswerExpiry(id) => _ = answers::remove(ctx, &id)?,
        Timer::LabelsExpiry(organization, agent) => labels::expire(ctx, organization, agent)?,
        Timer::Revocation(key) => revocation::cancel_pending_actions(ctx, &key)?,
        Timer::RunExpiry(id) => runs::expire(ctx, &id)?,
        Timer::DrainEnd(scope) => halts::end_drain(ctx, &scope)?,
        Timer::CheckInDeadline(id) => detectors::handle_deadline(ctx, &id)?,
        Timer::RequestExpiry(requester, request) => ctx.expire_reply((requester, request))?,
        Timer::CallRemoval(id, number) => call_retention::remove_unreported(ctx, id, number)?,
        Timer::CredentialExpiry(id) => credential::expire(ctx, &id)?,
        Timer::LoginRequestExpiry(code) => ctx.delete_key(Key::LoginRequest(code)),
    }
    Ok(1)
}

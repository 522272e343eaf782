//! Fires the timers that are due at the current log time.
//!
//! The command has no arguments. Timers are rows that are ordered by time, so every replica finds
//! the same ones. Each command does a bounded amount of work, and its reply tells the leader
//! whether more remains.

use decision::Timestamp;

use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{Fault, Hold, IdempotencyRecord, Key, Timer};
use crate::step::session::{DUE_MAX, idle, remove, settle_ended};
use crate::step::{approval, credential, guard_audit, halts, hold_expiry, labels, meters};

pub(crate) fn apply(turn: &mut ApplyContext<'_>) -> ApplyResult {
    let first = Key::Due(Timestamp::ZERO, Timer::first());
    let until = Key::Due(turn.now().just_after(), Timer::first());
    let works = turn.scan(&first, &until, DUE_MAX)?;
    let mut left = DUE_MAX;
    let mut more = works.len() == DUE_MAX;
    for (key, _) in works {
        if left == 0 {
            more = true;
            break;
        }
        let Key::Due(_, work) = &key else {
            return Err(Fault::WrongRow(key).into());
        };
        let work = work.clone();
        turn.unmark(key);
        let done = carry_out(turn, work, left)?;
        left = left.saturating_sub(done.max(1));
    }
    Ok(Reply::Due(more))
}

/// Fires one timer, processing at most about `left` rows, and returns the number of rows that it
/// processed.
fn carry_out(turn: &mut ApplyContext<'_>, work: Timer, left: usize) -> Result<usize, Fault> {
    match work {
        Timer::SessionIdle(id) => return idle(turn, id, left),
        Timer::SessionEnd(id) => return settle_ended(turn, &id, left),
        Timer::SessionRemoval(id) => return remove(turn, id, left),
        Timer::OlderGuards => return guard_audit::keep_older(turn),
        Timer::PeriodEnd(id) => return meters::end_periods(turn, &id),
        Timer::HoldExpiry(id, number) => {
            let metered = turn
                .find::<Hold>(&(id.clone(), number))?
                .and_then(|hold| hold.row.metered);
            hold_expiry::expire_hold(turn, &id, number, "hold expired")?;
            // Each meter of the hold may add an audit entry.
            return Ok(metered.map_or(0, |metered| {
                metered.draws.iter().map(|(_, draws)| draws.len()).sum()
            }));
        }
        Timer::ApprovalExpiry(id) => approval::expire(turn, &id)?,
        Timer::ApprovalRemoval(id) => approval::forget(turn, id)?,
        Timer::LabelsExpiry(organization, agent) => labels::expire(turn, organization, agent)?,
        Timer::DrainEnd(scope) => halts::end_drain(turn, &scope)?,
        Timer::RequestExpiry(by, request) => turn.remove::<IdempotencyRecord>(&(by, request)),
        Timer::CredentialExpiry(id) => credential::expire(turn, &id)?,
    }
    Ok(1)
}

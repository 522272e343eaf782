//! Checks and charges the meters on a call's path, and records their alerts and the ends of their
//! periods (section 11.1 of the specification).

use audit::{Entry, Kind};
use decision::facts::Shortfall;
use decision::{MeterName, NanoUsd, Period, Timestamp};

use crate::command::PreExec;
use crate::context::ApplyContext;
use crate::row::hold::{MeterCharge, Metered};
use crate::row::meter::{CALL_TOKENS_MAX, METERS_MAX, Meter, MeterState, PeriodUsage, Unit};
use crate::row::{Account, Fault, Hold, Record, Session, Timer, Unsettled};
use crate::scope::AccountId;

/// A meter that does not cover a call.
pub(crate) struct MeterShortfall {
    pub account: AccountId,
    pub name: MeterName,
    pub lack: Shortfall,
    /// Whether the meter's sums can take the hold without overflowing. If not, neither observe mode
    /// nor an approval can allow the call.
    pub fits: bool,
    /// The time from which the meter will cover the call, or `None` if it never will.
    pub until: Option<Timestamp>,
    /// A description of the meter's usage, for the audit log.
    pub words: String,
}

impl Metered {
    /// Computes the call's charges on an account's meters without applying them, and returns the
    /// meters that do not cover the call.
    pub(crate) fn draw(
        &mut self,
        account: &Record<Account>,
        call: &PreExec,
        hold: NanoUsd,
        now: Timestamp,
    ) -> Vec<MeterShortfall> {
        let (mut draws, mut short) = (Vec::new(), Vec::new());
        for state in account
            .meters()
            .iter()
            .filter(|it| it.meter.counts_tool(&call.tool))
        {
            let (meter, figures) = (&state.meter, state.at(now));
            let counts = meter.counts_model(call.model.as_deref().unwrap_or_default());
            let open = match meter.unit {
                _ if !counts => 0,
                Unit::Usd => hold.nanos(),
                Unit::Tokens => self.tokens_held,
                Unit::Calls => 1,
            };
            if counts && let Some(lack) = Shortfall::check(figures.available(meter), open) {
                short.push(MeterShortfall {
                    account: account.id.clone(),
                    name: meter.name.clone(),
                    lack,
                    fits: figures.held.checked_add(open).is_some(),
                    until: figures.end(meter).filter(|_| open <= meter.amount),
                    words: words(&account.id, meter, &figures),
                });
            }
            draws.push(MeterCharge {
                meter: state.id,
                start: figures.start,
                counts,
                open,
                charged: 0,
            });
        }
        if !draws.is_empty() {
            self.draws.push((account.id.clone(), draws));
        }
        short
    }

    /// Reserves the computed charges on their meters.
    pub(crate) fn hold(&mut self, turn: &mut ApplyContext<'_>) -> Result<(), Fault> {
        self.each(turn, "", |_, state, draw| {
            state.figures.held = state.figures.held.saturating_add(draw.open);
        })
    }

    /// Applies a change to each meter that counts the call, including those that match the reported
    /// `model`. Meters that have been removed are skipped.
    fn each(
        &mut self,
        turn: &mut ApplyContext<'_>,
        model: &str,
        mut change: impl FnMut(&AccountId, &mut MeterState, &mut MeterCharge),
    ) -> Result<(), Fault> {
        for (id, draws) in &mut self.draws {
            let mut account = turn.require::<Account>(id)?;
            turn_over(turn, &mut account)?;
            for state in account.meters.iter_mut().flatten() {
                let Some(draw) = draws.iter_mut().find(|draw| draw.meter == state.id) else {
                    continue;
                };
                draw.counts |= state.meter.counts_model(model);
                if !draw.counts {
                    continue;
                }
                change(id, state, draw);
                if draw.start == state.figures.start {
                    mark_used(turn, id, state);
                    alert(turn, id, state)?;
                }
            }
            turn.save(account);
        }
        Ok(())
    }
}

/// The kind of a settlement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settled {
    /// A partial report.
    Part,
    /// A final report.
    Whole,
    /// A final report of a call that failed and cost nothing.
    Free,
    /// The expiry of the hold.
    ByTime,
}

/// Updates the meters to match what a hold has been charged so far. Returns descriptions of the
/// charges that belong to periods that have already ended.
pub(crate) fn settle(
    turn: &mut ApplyContext<'_>,
    hold: &mut Hold,
    settled: Settled,
    model: &str,
    tokens: u64,
) -> Result<Vec<String>, Fault> {
    let mut closed = Vec::new();
    let Some(metered) = &mut hold.metered else {
        return Ok(closed);
    };
    metered.tokens_reported = metered
        .tokens_reported
        .saturating_add_unsigned(tokens)
        .min(CALL_TOKENS_MAX);
    let (held, reported) = (metered.tokens_held, metered.tokens_reported);
    // As with money, unreported tokens are charged at the amount that was held.
    let tokens = match settled {
        Settled::Whole if reported == 0 || hold.at_least => held.max(reported),
        Settled::Free if hold.at_least => held.max(reported),
        Settled::ByTime if hold.unsettled == Unsettled::Charge => held.max(reported),
        Settled::Part | Settled::Whole | Settled::Free | Settled::ByTime => reported,
    };
    metered.each(turn, model, |id, MeterState { meter, figures, .. }, draw| {
        let charged = match meter.unit {
            Unit::Usd => hold.charged.nanos(),
            Unit::Tokens => tokens,
            Unit::Calls => 1,
        };
        let more = charged.saturating_sub(draw.charged);
        let freed = if settled == Settled::Part {
            more.min(draw.open)
        } else {
            draw.open
        };
        (draw.charged, draw.open) = (charged, draw.open.saturating_sub(freed));
        if draw.start == figures.start {
            figures.spent = figures.spent.saturating_add(more).max(0);
            figures.held = figures.held.saturating_sub(freed);
        } else if closed.len() < METERS_MAX {
            let (name, unit) = (&meter.name, meter.unit);
            closed.push(format!(
                "{id}#{name} {} {unit} since {}",
                unit.written(more),
                draw.start.utc()
            ));
        }
    })?;
    Ok(closed)
}

/// Marks the period as used and schedules its end. An unused period needs no timer or audit entry.
fn mark_used(turn: &mut ApplyContext<'_>, id: &AccountId, state: &mut MeterState) {
    if !std::mem::replace(&mut state.figures.is_used, true)
        && let Some(end) = state.figures.end(&state.meter)
    {
        turn.schedule(end, Timer::PeriodEnd(id.clone()));
    }
}

/// Records an alert for a newly reached threshold, once per period. If several are reached at once,
/// only the highest is recorded.
pub(crate) fn alert(
    turn: &mut ApplyContext<'_>,
    id: &AccountId,
    state: &mut MeterState,
) -> Result<(), Fault> {
    let mut highest = None;
    for percent in &state.meter.alerts {
        if state.figures.reach(&state.meter, *percent) && !state.figures.alerted.contains(percent) {
            state.figures.alerted.push(*percent);
            highest = Some(percent);
        }
    }
    if let Some(percent) = highest {
        turn.record_after(Entry {
            reason: format!("{percent}%"),
            ..entry(turn, Kind::BudgetAlert, id, state)?
        });
    }
    Ok(())
}

/// Closes the periods that have ended. This runs before every change to a meter and from a timer;
/// whichever comes first records the period.
pub(crate) fn turn_over(turn: &mut ApplyContext<'_>, account: &mut Record<Account>) -> Result<(), Fault> {
    for state in account.row.meters.iter_mut().flatten() {
        let present = state.at(turn.now());
        if present.start != state.figures.start && state.figures.is_used {
            turn.record(entry(turn, Kind::PeriodClosed, &account.id, state)?);
        }
        state.figures = present;
    }
    Ok(())
}

/// Handles the timer for the end of a period, and returns the number of meters that it checked.
pub(crate) fn end_periods(turn: &mut ApplyContext<'_>, id: &AccountId) -> Result<usize, Fault> {
    // A session's account is deleted with the session.
    let Some(mut account) = turn.find::<Account>(id)? else {
        return Ok(0);
    };
    turn_over(turn, &mut account)?;
    let meters = account.meters().len();
    turn.save(account);
    Ok(meters)
}

fn entry(turn: &ApplyContext<'_>, kind: Kind, id: &AccountId, state: &MeterState) -> Result<Entry, Fault> {
    let mut entry = match id {
        AccountId::Session(session) => turn.entry_of(kind, &turn.require::<Session>(session)?),
        AccountId::Organization(of) | AccountId::Agent(of, _) | AccountId::Guard(of, _) => Entry {
            organization_id: of.to_string(),
            ..turn.entry(kind)
        },
    };
    entry.detail = words(id, &state.meter, &state.figures);
    Ok(entry)
}

pub(crate) fn words(id: &AccountId, meter: &Meter, figures: &PeriodUsage) -> String {
    let (name, unit) = (&meter.name, meter.unit);
    let span = match meter.period {
        Period::Total => "in total".to_owned(),
        _ => format!("since {}", figures.start.utc()),
    };
    let [spent, held, amount] = [figures.spent, figures.held, meter.amount].map(|it| unit.written(it));
    format!("{id}#{name} spent {spent} held {held} of {amount} {unit} {span}")
}

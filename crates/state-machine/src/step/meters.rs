//! Checks and charges meters, which limit an account's cost, tokens or calls per calendar period.
//! This module also records their alerts and the ends of their periods (section 11.1 of the
//! specification).
//!
//! A call passes through three stages. `Metered::plan` computes what it would reserve on each
//! meter, `Metered::hold` reserves that amount if the call is allowed, and `settle` replaces it
//! with the actual use. Each `MeterCharge` tracks the amount that is still reserved (`open`) and
//! the amount that has been charged.
//!
//! All of a call's use belongs to the period in which it was allowed. If that period has ended by
//! the time of the report, the use is only noted in the audit log.
//!
//! Calls that are charged to an allocation still count on the meters of its source, so that a
//! tenant cannot use an allocation to bypass a daily limit.

use haltgate_audit::detail::{ExceededMeter, MeterUsage};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::facts::Shortfall;
use haltgate_decision::{MeterName, NanoUsd, Period, Timestamp};

use crate::apply_context::ApplyContext;
use crate::command::PreExec;
use crate::guard::argument_amounts::amount_for;
use crate::row::budget_hold::{MeterCharge, Metered};
use crate::row::meter::{CALL_TOKENS_MAX, METERS_MAX, Meter, MeterState, PeriodUsage, Unit};
use crate::row::{Account, Fault, Hold, Record, Session, Timer, Unsettled};
use crate::scope::AccountId;

/// A meter that does not cover a call.
pub(crate) struct MeterShortfall {
    pub account: AccountId,
    pub name: MeterName,
    pub shortfall: Shortfall,
    /// Whether the meter's sums can take the hold without overflowing. If not, neither observe mode
    /// nor an approval can allow the call.
    pub fits: bool,
    /// The time from which the meter will cover the call, or `None` if it never will.
    pub until: Option<Timestamp>,
    /// The meter and its usage, for the audit log and for approvers.
    pub recorded: Box<ExceededMeter>,
}

impl Metered {
    /// Computes the call's charges on an account's meters without applying them, and returns the
    /// meters that do not cover the call. The `margin` is reserved, but need not be covered.
    pub(crate) fn plan(
        &mut self,
        account: &Record<Account>,
        call: &PreExec,
        hold: NanoUsd,
        margin: NanoUsd,
        now: Timestamp,
    ) -> Vec<MeterShortfall> {
        let (mut charges, mut shortfalls) = (Vec::new(), Vec::new());
        let model = call.model_names();
        let counts_tool = |state: &&MeterState| state.meter.counts_tool(&call.tool);
        for state in account.meters().iter().filter(counts_tool) {
            let (meter, usage) = (&state.meter, state.at(now));
            // A meter for other models reserves nothing. It still gets a charge, because the report
            // may name one of its models.
            let counts = meter.counts_model(&model);
            let argument_value = amount_for(meter, call);
            let open = match meter.unit {
                _ if !counts => 0,
                Unit::Usd => hold.nanos(),
                Unit::Tokens => self.tokens_held,
                Unit::Argument => argument_value.unwrap_or(0),
                Unit::Calls => 1,
            };
            if counts && let Some(shortfall) = Shortfall::check(usage.available(meter), open) {
                shortfalls.push(MeterShortfall {
                    account: account.id.clone(),
                    name: meter.name.clone(),
                    shortfall,
                    fits: usage.held.checked_add(open).is_some(),
                    until: usage.end(meter).filter(|_| open <= meter.amount),
                    recorded: Box::new(ExceededMeter {
                        account: account.id.to_string(),
                        meter: meter.name.to_string(),
                        usage: audited_usage(meter, &usage),
                    }),
                });
            }
            let room = i64::MAX.saturating_sub(usage.held).saturating_sub(open);
            let margin = Some(margin.nanos().min(room))
                .filter(|margin| *margin > 0 && counts && meter.unit == Unit::Usd);
            charges.push(MeterCharge {
                meter: state.id,
                start: usage.start,
                counts,
                open: open.saturating_add(margin.unwrap_or(0)),
                margin,
                charged: 0,
                argument_value,
            });
        }
        if !charges.is_empty() {
            self.charges.push((account.id.clone(), charges));
        }
        shortfalls
    }

    /// Reserves the computed charges on their meters. No model has been reported yet.
    pub(crate) fn hold(&mut self, ctx: &mut ApplyContext<'_>) -> Result<(), Fault> {
        self.update_each(ctx, &[], |_, state, charge| {
            state.usage.held = state.usage.held.saturating_add(charge.open);
            state.usage.add_margin(charge.margin.unwrap_or(0));
        })
    }

    /// Applies a change to each meter that counts the call, including those that match the reported
    /// `model`. Meters that have been removed are skipped.
    ///
    /// This first closes the periods that have ended. After the change, it records any alert that
    /// is due and saves the account.
    fn update_each(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        model: &[String],
        mut change: impl FnMut(&AccountId, &mut MeterState, &mut MeterCharge),
    ) -> Result<(), Fault> {
        for (id, charges) in &mut self.charges {
            // The account may have been deleted after its meters were removed.
            let Some(mut account) = ctx.find::<Account>(id)? else {
                continue;
            };
            close_ended_periods(ctx, &mut account)?;
            for state in account.meters.iter_mut().flatten() {
                let Some(charge) = charges.iter_mut().find(|charge| charge.meter == state.id) else {
                    continue;
                };
                charge.counts = charge.counts || state.meter.counts_model(model);
                if !charge.counts {
                    continue;
                }
                change(id, state, charge);
                // Equal start times mean that the call's period is still the current one.
                if charge.start == state.usage.start {
                    mark_used(ctx, id, state);
                    alert(ctx, id, state)?;
                }
            }
            ctx.save(account);
        }
        Ok(())
    }
}

/// The kind of a settlement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settlement {
    /// A partial report.
    Partial,
    /// A final report.
    Final,
    /// A final report of a call that probably used no tokens, because it failed and cost nothing.
    WithoutUsage,
    /// A final report that releases the hold, because the tool paused or never started.
    Released,
    /// The expiry of the hold.
    Expired,
}

/// Updates the meters to match what a hold has been charged so far. Returns descriptions of the
/// charges that belong to periods that have already ended.
pub(crate) fn settle(
    ctx: &mut ApplyContext<'_>,
    hold: &mut Hold,
    settlement: Settlement,
    model: &[String],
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
    // As with money, the held amount is charged if a final report has no tokens, if the guard
    // requires that a call costs at least its hold (`at_least`), or if expired holds are charged.
    let tokens = match settlement {
        Settlement::Final if reported == 0 || hold.at_least => held.max(reported),
        Settlement::WithoutUsage if hold.at_least => held.max(reported),
        Settlement::Expired if hold.unsettled == Unsettled::Charge => held.max(reported),
        Settlement::Partial
        | Settlement::Final
        | Settlement::WithoutUsage
        | Settlement::Released
        | Settlement::Expired => reported,
    };
    // A failed call may have had its effect, so its argument counts too.
    let counts_argument = match settlement {
        Settlement::Final | Settlement::WithoutUsage => true,
        Settlement::Expired => hold.unsettled == Unsettled::Charge,
        Settlement::Partial | Settlement::Released => false,
    };
    metered.update_each(ctx, model, |id, MeterState { meter, usage, .. }, charge| {
        // `charged` is the call's total so far, and `added` is the part that is new.
        let charged = match meter.unit {
            Unit::Usd => hold.charged.nanos(),
            Unit::Tokens => tokens,
            Unit::Argument => charge.argument_value.filter(|_| counts_argument).unwrap_or(0),
            Unit::Calls => 1,
        };
        let added = charged.saturating_sub(charge.charged);
        let released = if settlement == Settlement::Partial {
            added.min(charge.open)
        } else {
            charge.open
        };
        (charge.charged, charge.open) = (charged, charge.open.saturating_sub(released));
        // The margin is the last part of a reservation to be released.
        let margin_before = charge.margin.unwrap_or(0);
        charge.margin = Some(margin_before.min(charge.open)).filter(|margin| *margin > 0);
        if charge.start == usage.start {
            usage.spent = usage.spent.saturating_add(added).max(0);
            usage.held = usage.held.saturating_sub(released);
            usage.add_margin(charge.margin.unwrap_or(0).saturating_sub(margin_before));
        // The call's period has ended, so only describe the charge. The list is capped to bound the
        // size of the audit entry.
        } else if closed.len() < METERS_MAX {
            let (name, unit, start) = (&meter.name, meter.unit, charge.start.utc());
            closed.push(format!("{id}#{name} {} {unit} since {start}", unit.format(added)));
        }
    })?;
    Ok(closed)
}

/// Marks the period as used and schedules its end. An unused period needs no timer or audit entry.
fn mark_used(ctx: &mut ApplyContext<'_>, id: &AccountId, state: &mut MeterState) {
    if !std::mem::replace(&mut state.usage.is_used, true)
        && let Some(end) = state.usage.end(&state.meter)
    {
        ctx.schedule(end, Timer::PeriodEnd(id.clone()));
    }
}

/// Records an alert for a newly reached threshold, once per period. If several are reached at once,
/// only the highest is recorded.
pub(crate) fn alert(ctx: &mut ApplyContext<'_>, id: &AccountId, state: &mut MeterState) -> Result<(), Fault> {
    let mut highest = None;
    for percent in &state.meter.alerts {
        if state.usage.reaches_percent(&state.meter, *percent) && !state.usage.alerted.contains(percent) {
            state.usage.alerted.push(*percent);
            highest = Some(percent);
        }
    }
    if let Some(percent) = highest {
        ctx.record_after(Entry {
            reason: format!("{percent}%"),
            ..entry(ctx, Kind::BudgetAlert, id, state)?
        });
    }
    Ok(())
}

/// Closes the periods that have ended. This runs before every change to a meter and from a timer;
/// whichever comes first records the period.
pub(crate) fn close_ended_periods(
    ctx: &mut ApplyContext<'_>,
    account: &mut Record<Account>,
) -> Result<(), Fault> {
    for state in account.row.meters.iter_mut().flatten() {
        let current = state.at(ctx.now());
        if current.start != state.usage.start && state.usage.is_used {
            ctx.record(entry(ctx, Kind::PeriodClosed, &account.id, state)?);
        }
        state.usage = current;
    }
    Ok(())
}

/// Handles the timer for the end of a period, and returns the number of meters that it checked.
pub(crate) fn end_periods(ctx: &mut ApplyContext<'_>, id: &AccountId) -> Result<usize, Fault> {
    // A session's account is deleted with the session.
    let Some(mut account) = ctx.find::<Account>(id)? else {
        return Ok(0);
    };
    close_ended_periods(ctx, &mut account)?;
    let meters = account.meters().len();
    ctx.save(account);
    Ok(meters)
}

/// Returns an audit entry that describes the usage of a meter.
fn entry(ctx: &ApplyContext<'_>, kind: Kind, id: &AccountId, state: &MeterState) -> Result<Entry, Fault> {
    let mut entry = match id {
        AccountId::Session(session) => ctx.session_entry(kind, &ctx.require::<Session>(session)?),
        AccountId::Organization(owner) | AccountId::Agent(owner, _) | AccountId::Guard(owner, _) => Entry {
            organization_id: owner.to_string(),
            ..ctx.entry(kind)
        },
    };
    entry.detail = reading(id, &state.meter, &state.usage);
    Ok(entry)
}

fn reading(id: &AccountId, meter: &Meter, usage: &PeriodUsage) -> Detail {
    Detail::MeterReading {
        account: id.to_string(),
        meter: meter.name.to_string(),
        usage: audited_usage(meter, usage),
    }
}

/// Returns a meter's usage in the form that the audit log records.
pub(crate) fn audited_usage(meter: &Meter, usage: &PeriodUsage) -> Box<MeterUsage> {
    let unit = meter.unit;
    Box::new(MeterUsage {
        spent: unit.format(usage.spent),
        held: unit.format(usage.held),
        limit: unit.format(meter.amount),
        unit: unit.to_string(),
        since: (meter.period != Period::Total).then_some(usage.start),
    })
}

//! Handles PostExec, in which an agent reports the cost and outcome of a call.
//!
//! Allowing the call reserved its estimated cost, which is called a hold. The report settles the
//! hold by replacing it with the actual cost (section 11 of the specification). A call can have
//! several partial reports and one final report. If the hold has already expired, a late final
//! report replaces the amount that was charged at expiry.
//!
//! For example, a call holds $10 and a partial report charges $3. The hold then expires, which
//! charges the other $7. If a late final report says $2, the $7 is replaced by $2, so that report
//! charges -$5 and the call has cost $5 in total.
//!
//! A guard is a set of limits and policy rules. A session's guard path is the list of all guards
//! that apply to it. A meter limits an account's cost, tokens or calls per calendar period. A label
//! is a mark on a session that policy rules can test, for example that it has read untrusted data.

use audit::facts::{CostSource, Map as _, Usage};
use audit::{Detail, Entry, Kind};
use decision::{Digest, NanoUsd};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::PostExec;
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::refusal::{ConflictError, InvalidError, PreconditionError};
use crate::row::guard::{DEFAULT_MAX_OVERDRAFT, not_negative_or_unset};
use crate::row::reply::{Reply, Settled};
use crate::row::{Call, Guard, Hold, PARTIALS_MAX, Phase, Record, Requester, Session, price};
use crate::step::accounts::{Settle, own_available, settle};
use crate::step::counters_and_breaker::{record_activity, record_outcome, trip_if_over_limit};
use crate::step::dedup::{close_call, find_call_by_request};
use crate::step::hold_expiry::cancel_timer;
use crate::step::{labels, meters};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, report: &PostExec) -> ApplyResult {
    let session = ctx.session_for_agent(&report.by, &report.session)?;
    not_negative_or_unset("actual_cost", &report.actual)?;
    if report.partial && report.request.is_none() {
        return Err(InvalidError::PartialWithoutRequestId.into());
    }
    let requester = Requester::Session(report.session.clone());
    ctx.idempotent(requester, report.request.as_ref(), |ctx| {
        // A report identifies its call either by number or by the request ID of its PreExec.
        let Some(request_id) = &report.call else {
            return settle_call(ctx, report, session);
        };
        let call = find_call_by_request(ctx, &report.session, request_id)?;
        let call = call.ok_or_else(|| PreconditionError::UnknownCallRequest(request_id.clone()))?;
        let numbered = PostExec {
            // A call's ID is the pair of its session ID and its number.
            call_number: call.id.1,
            ..report.clone()
        };
        settle_call(ctx, &numbered, session)
    })
}

/// Applies a report to its call. This checks the call's phase, charges the accounts and meters,
/// updates the session, which can trip its circuit breaker, and writes the audit entry.
fn settle_call(ctx: &mut ApplyContext<'_>, report: &PostExec, mut session: Record<Session>) -> ApplyResult {
    let number = report.call_number;
    let id = (report.session.clone(), number);
    let call = ctx.find::<Call>(&id)?;
    let call = call.ok_or(PreconditionError::CallNotAllowed(number))?;
    let path = GuardPath::for_session(&*ctx.rows, &session)?;
    let guard = path.effective();
    let available_before = own_available(ctx, &path, &session)?;
    let (is_late, charged_at_expiry) = match call.phase {
        Phase::Allowed => (false, NanoUsd::ZERO),
        Phase::Expired(charged) => (true, charged),
        Phase::Denied | Phase::DeniedRetryable | Phase::AwaitingApproval | Phase::Cancelled => {
            return Err(PreconditionError::CallNotAllowed(number).into());
        }
        // The call was already settled by an identical report.
        Phase::Settled { charged, .. } if !report.partial && call.phase == settled_phase(report, charged) => {
            return Ok(reply(ctx, charged, available_before, 0).into_replayed());
        }
        Phase::Settled { charged, .. } => {
            return Err(ConflictError::AlreadySettled(number, charged).into());
        }
    };
    if report.partial && is_late {
        return Err(PreconditionError::HoldExpired(number).into());
    }
    if report.partial && call.reports.len() >= PARTIALS_MAX {
        return Err(PreconditionError::TooManyPartials(number, PARTIALS_MAX).into());
    }
    check_labels(report, &path)?;

    let mut hold = ctx.require::<Hold>(&id)?;
    let (charge, cost_source) = charge(report, &path, &hold, charged_at_expiry);
    // The part of the cost that exceeds `max_charge` is not charged. The audit entry records it as
    // `uncharged`.
    let amount = charge.min(max_charge(guard, &hold));
    let usage = charge_accounts_and_meters(ctx, report, &mut hold, amount, charged_at_expiry, cost_source)?;
    let remaining = own_available(ctx, &path, &session)?;
    update_session(ctx, report, &mut session, amount);
    labels::add_to_session(ctx, &mut session, &path, report.labels.iter().flatten())?;
    trip_if_over_limit(ctx, &mut session, path.guard_for_trips(), number)?;
    let uncharged = charge.saturating_sub(amount);
    let detail = Detail::Settled {
        held: hold.amount,
        charged: hold.charged,
        success: report.success,
        uncharged,
        overdraft: NanoUsd::ZERO.saturating_sub(remaining.unwrap_or(NanoUsd::ZERO)),
    };
    let kind = match (report.partial, is_late) {
        (true, _) => "partial",
        (false, true) => "late",
        (false, false) => "settled",
    };
    let request = report.request.as_ref();
    let sequence = ctx.record(Entry {
        call_number: number,
        tool_name: call.tool.as_str().to_owned(),
        budget_before: available_before.unwrap_or(NanoUsd::ZERO),
        budget_after: remaining.unwrap_or(NanoUsd::ZERO),
        request_id: request.map_or(String::new(), |request| request.id.as_str().to_owned()),
        reason: kind.to_owned(),
        detail: detail.to_string(),
        facts: Some(usage.bytes()),
        ..ctx.session_entry(Kind::Settlement, &session)
    });
    ctx.emit(Event::Settled { uncharged });
    let reply = reply(ctx, hold.charged, remaining, sequence);
    save_call_and_hold(ctx, report, &session, call, hold);
    ctx.save(session);
    Ok(reply)
}

/// Charges the accounts and meters, and returns the usage facts for the audit entry. `amount` is
/// added to what was charged when the hold expired.
fn charge_accounts_and_meters<'r>(
    ctx: &mut ApplyContext<'_>,
    report: &'r PostExec,
    hold: &mut Hold,
    amount: NanoUsd,
    charged_at_expiry: NanoUsd,
    cost_source: CostSource,
) -> ApplyResult<Usage<'r>> {
    let (account_settlement, meter_settlement) = match report.partial {
        true => (Settle::Part(amount), meters::Settlement::Partial),
        false if !report.success && report.actual == Some(NanoUsd::ZERO) => {
            (Settle::Close(amount), meters::Settlement::FailedWithoutCost)
        }
        false => (Settle::Close(amount), meters::Settlement::Final),
    };
    // Accounts track how much of their spend is only an estimate. A reported cost is exact, so it
    // removes the estimate that was charged at expiry.
    let estimated = match cost_source {
        CostSource::Reported => NanoUsd::ZERO.saturating_sub(charged_at_expiry),
        CostSource::Priced | CostSource::Held | CostSource::Expired => amount,
    };
    if !settle(ctx, hold, account_settlement, estimated)? {
        return Err(InvalidError::SettlementOutOfRange.into());
    }
    let usage = report.usage.as_ref();
    let model = usage.map_or("", |usage| &usage.model);
    Ok(Usage {
        basis: Some(cost_source),
        labels: report.labels.iter().flatten().cloned().collect(),
        success: (!report.partial).then_some(report.success),
        model,
        tokens_in: report.tokens_in,
        tokens_out: report.tokens_out,
        duration_ms: usage.map_or(0, |usage| usage.duration_ms),
        tokens_cached: cached_tokens(report),
        closed_periods: meters::settle(ctx, hold, meter_settlement, model, tokens(report))?,
    })
}

/// Returns the phase of a call that this final report has settled.
fn settled_phase(report: &PostExec, charged: NanoUsd) -> Phase {
    Phase::Settled {
        charged,
        reported: report.actual,
        tokens: tokens(report),
        usage_fingerprint: usage_fingerprint(report),
    }
}

/// Saves the call and its hold after a partial report, or closes them after a final one.
fn save_call_and_hold(
    ctx: &mut ApplyContext<'_>,
    report: &PostExec,
    session: &Session,
    mut call: Record<Call>,
    hold: Record<Hold>,
) {
    call.reports
        .extend(report.request.iter().map(|request| request.id.clone()));
    if report.partial {
        ctx.save(hold);
        ctx.save(call);
        return;
    }
    cancel_timer(ctx, &hold);
    ctx.remove::<Hold>(&hold.id);
    call.phase = settled_phase(report, hold.charged);
    close_call(ctx, session, call);
}

/// Updates the session's counters.
fn update_session(ctx: &ApplyContext<'_>, report: &PostExec, session: &mut Session, amount: NanoUsd) {
    record_activity(session, ctx.now());
    session.cost = session.cost.saturating_add(amount);
    session.tokens = session.tokens.saturating_add(tokens(report));
    // A partial report does not tell whether the call succeeded.
    if !report.partial {
        record_outcome(session, report);
    }
}

/// Checks that each reported label is defined by a guard. Agents cannot invent labels.
fn check_labels(report: &PostExec, path: &GuardPath) -> Result<(), InvalidError> {
    let defined = || path.guards().iter().flat_map(|(_, guard)| guard.used_labels());
    for label in report.labels.iter().flatten() {
        if !defined().any(|defined| defined == label) {
            return Err(InvalidError::UnknownLabel(label.clone()));
        }
    }
    Ok(())
}

fn reply(ctx: &ApplyContext<'_>, charged: NanoUsd, remaining: Option<NanoUsd>, sequence: u64) -> Reply {
    Reply::Settled(Settled {
        charged,
        remaining,
        replayed: false,
        position: ctx.position(sequence),
    })
}

/// Returns the amount that this report adds to the call's charges, and how it was determined. The
/// amount is negative if a late report is lower than the charge at expiry.
///
/// A final report adds to the partial ones and replaces what was charged at expiry. The rest of the
/// hold is charged instead if the final cost is unknown, or if it is lower and the guard requires
/// that a call costs at least its hold (`at_least`).
fn charge(
    report: &PostExec,
    path: &GuardPath,
    hold: &Hold,
    charged_at_expiry: NanoUsd,
) -> (NanoUsd, CostSource) {
    let reported = report.actual.map(|actual| (actual, CostSource::Reported));
    let known = reported.or_else(|| Some((token_cost(path, report)?, CostSource::Priced)));
    if report.partial {
        return known.unwrap_or((NanoUsd::ZERO, CostSource::Held));
    }
    let partial_charges = hold.charged.saturating_sub(charged_at_expiry);
    let rest_of_hold = hold.amount.saturating_sub(partial_charges).max(NanoUsd::ZERO);
    let (total, cost_source) = known
        .filter(|(actual, _)| !hold.at_least || *actual >= rest_of_hold)
        .unwrap_or((rest_of_hold, CostSource::Held));
    (total.saturating_sub(charged_at_expiry), cost_source)
}

fn tokens(report: &PostExec) -> u64 {
    report.tokens_in.saturating_add(report.tokens_out)
}

fn cached_tokens(report: &PostExec) -> u64 {
    report.usage.as_ref().map_or(0, |usage| usage.tokens_cached)
}

/// Returns a 64-bit fingerprint of the report's tokens, model and labels, to recognize a retry.
fn usage_fingerprint(report: &PostExec) -> u64 {
    let mut text = format!("{} {}", report.tokens_in, report.tokens_out);
    if cached_tokens(report) > 0 {
        text = format!("{text}/{}", cached_tokens(report));
    }
    if let Some(model) = &report.model {
        text = format!("{text} {model}");
    }
    text.extend(report.labels.iter().flatten().map(|label| format!("\n{label}")));
    let digest = Digest::sha256(text.as_bytes());
    let [a, b, c, d, e, f, g, h, ..] = *digest.as_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// Prices the reported tokens, for a report without a cost. Returns `None` if the report has no
/// model or no tokens, or if no guard has a price for the model.
fn token_cost(path: &GuardPath, report: &PostExec) -> Option<NanoUsd> {
    let prices = path.guards().iter().map(|(_, guard)| &guard.prices);
    let model = report.model.as_ref().filter(|_| tokens(report) > 0)?;
    let tokens = price::Tokens {
        input: report.tokens_in,
        cached: cached_tokens(report),
        output: report.tokens_out,
    };
    // The ceiling is the cluster operator's guard for all tenants. If it sets a price for unlisted
    // models, the cost according to the ceiling alone is a minimum. A tenant could otherwise lower
    // the cost by listing a cheap price for such a model.
    let ceiling = path.ceiling().map(|ceiling| &ceiling.prices);
    let floor = ceiling.filter(|prices| prices.other_models != price::Prices::default().other_models);
    price::token_cost(prices, model, tokens).max(price::token_cost(floor.into_iter(), model, tokens))
}

/// Returns the most that can still be charged for a call: its hold plus the guard's
/// `max_overdraft`, minus earlier charges.
fn max_charge(guard: &Guard, hold: &Hold) -> NanoUsd {
    let overdraft = guard.max_overdraft.unwrap_or(DEFAULT_MAX_OVERDRAFT);
    let remaining = hold.amount.saturating_add(overdraft).saturating_sub(hold.charged);
    remaining.max(NanoUsd::ZERO)
}

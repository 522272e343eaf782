//! PostExec: a hold becomes what the call cost, once.

use audit::facts::{CostSource, Map as _, Usage};
use audit::{Detail, Entry, Kind};
use decision::{Digest, NanoUsd};

use crate::command::PostExec;
use crate::context::{ApplyContext, ApplyResult};
use crate::event::Event;
use crate::guard::path::GuardPath;
use crate::row::guard::OVERDRAFT;
use crate::row::reply::{Refusal, Reply, Settled};
use crate::row::{Call, Guard, Hold, PARTIALS_MAX, Phase, Record, Requester, Session, price};
use crate::step::accounts::{self, Settle, own_available, settle};
use crate::step::counters::{heard_from, note_outcome, trip_if_outgrown};
use crate::step::dedup::{call_of, close_call};
use crate::step::hold_expiry::disarm;
use crate::step::labels;
use crate::step::meters;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, report: &PostExec) -> ApplyResult {
    let session = turn.session_of_agent(&report.by, &report.session)?;
    accounts::not_negative("actual_cost", report.actual)?;
    if report.partial && report.request.is_none() {
        let needed = "a partial settlement needs a request_id";
        return Err(Refusal::Invalid(needed.to_owned()).into());
    }
    let by = Requester::Session(report.session.clone());
    turn.idempotent(by, report.request.as_ref(), |turn| {
        let Some(named) = &report.call else {
            return settle_call(turn, report, session);
        };
        let call = call_of(turn, &report.session, named)?;
        let call =
            call.ok_or_else(|| Refusal::Precondition(format!("no call came with request_id {named}")))?;
        let numbered = PostExec {
            call_number: call.id.1,
            ..report.clone()
        };
        settle_call(turn, &numbered, session)
    })
}

fn settle_call(turn: &mut ApplyContext<'_>, report: &PostExec, mut session: Record<Session>) -> ApplyResult {
    let number = report.call_number;
    let id = (report.session.clone(), number);
    let Some(call) = turn.find::<Call>(&id)? else {
        return Err(never_allowed(number));
    };
    let path = GuardPath::of(&*turn.rows, &session)?;
    let guard = path.effective();
    let before = own_available(turn, &path, &session)?;
    let late = match call.phase {
        Phase::Allowed => None,
        Phase::Expired(charged) => Some(charged),
        Phase::Denied | Phase::DeniedRetryable | Phase::AwaitingApproval | Phase::Cancelled => {
            return Err(never_allowed(number));
        }
        Phase::Settled { charged, .. } if is_said_again(report, call.phase) => {
            return Ok(settled(turn, charged, before, 0).again());
        }
        Phase::Settled { charged, .. } => {
            return Err(Refusal::Conflict(format!(
                "call {number} was settled at {charged}: adjustments are entries of their own"
            ))
            .into());
        }
    };
    may_be_partial(report, &call, late.is_some())?;
    labels_are_known(report, &path)?;

    let mut hold = turn.require::<Hold>(&id)?;
    let by_time = late.unwrap_or(NanoUsd::ZERO);
    let (charge, basis) = charge(report, &path, &hold, by_time);
    let booked = charge.min(most(guard, &hold));
    let used = book(turn, report, &mut hold, booked, by_time, basis)?;
    let remaining = own_available(turn, &path, &session)?;
    note(turn, report, &mut session, booked);
    labels::gain(turn, &mut session, &path, report.labels.iter().flatten())?;
    trip_if_outgrown(turn, &mut session, path.tripping(), number)?;
    let uncharged = charge.saturating_sub(booked);
    let detail = Detail::Settled {
        held: hold.amount,
        charged: hold.charged,
        success: report.success,
        uncharged,
        overdraft: NanoUsd::ZERO.saturating_sub(remaining.unwrap_or(NanoUsd::ZERO)),
    };
    let word = match (report.partial, late) {
        (true, _) => "partial",
        (false, Some(_)) => "late",
        (false, None) => "settled",
    };
    let request = report.request.as_ref();
    let sequence = turn.record(Entry {
        call_number: number,
        tool_name: call.tool.as_str().to_owned(),
        budget_before: before.unwrap_or(NanoUsd::ZERO),
        budget_after: remaining.unwrap_or(NanoUsd::ZERO),
        request_id: request.map_or(String::new(), |request| request.id.as_str().to_owned()),
        reason: word.to_owned(),
        detail: detail.to_string(),
        facts: Some(used.bytes()),
        ..turn.entry_of(Kind::Settlement, &session)
    });
    turn.emit(Event::Settled { uncharged });
    let reply = settled(turn, hold.charged, remaining, sequence);
    close(turn, report, &session, call, hold);
    turn.save(session);
    Ok(reply)
}

/// Moves accounts and meters; gives the facts of the entry. `booked` is on top of what time has charged.
fn book<'r>(
    turn: &mut ApplyContext<'_>,
    report: &'r PostExec,
    hold: &mut Hold,
    booked: NanoUsd,
    by_time: NanoUsd,
    basis: CostSource,
) -> ApplyResult<Usage<'r>> {
    let (of_money, of_meters) = match report.partial {
        true => (Settle::Part(booked), meters::Settled::Part),
        false if !report.success && report.actual == Some(NanoUsd::ZERO) => {
            (Settle::Close(booked), meters::Settled::Free)
        }
        false => (Settle::Close(booked), meters::Settled::Whole),
    };
    let estimated = match basis {
        CostSource::Reported => NanoUsd::ZERO.saturating_sub(by_time),
        CostSource::Priced | CostSource::Held | CostSource::Expired => booked,
    };
    if !settle(turn, hold, of_money, estimated)? {
        return Err(Refusal::Invalid("the account could not book this amount".to_owned()).into());
    }
    let usage = report.usage.as_ref();
    let model = usage.map_or("", |usage| &usage.model);
    Ok(Usage {
        basis: Some(basis),
        labels: report.labels.iter().flatten().cloned().collect(),
        success: (!report.partial).then_some(report.success),
        model,
        tokens_in: report.tokens_in,
        tokens_out: report.tokens_out,
        duration_ms: usage.map_or(0, |usage| usage.duration_ms),
        tokens_cached: cached(report),
        closed_periods: meters::settle(turn, hold, of_meters, model, tokens(report))?,
    })
}

/// Says whether a call was settled by an equal report.
fn is_said_again(report: &PostExec, phase: Phase) -> bool {
    let Phase::Settled {
        reported,
        tokens: said,
        named,
        ..
    } = phase
    else {
        return false;
    };
    !report.partial && reported == report.actual && said == tokens(report) && named == use_of(report)
}

/// Saves what the report leaves of the call and its hold.
fn close(
    turn: &mut ApplyContext<'_>,
    report: &PostExec,
    session: &Session,
    mut call: Record<Call>,
    hold: Record<Hold>,
) {
    call.reports
        .extend(report.request.iter().map(|request| request.id.clone()));
    if report.partial {
        turn.save(hold);
        turn.save(call);
        return;
    }
    disarm(turn, &hold);
    turn.remove::<Hold>(&hold.id);
    call.phase = Phase::Settled {
        charged: hold.charged,
        reported: report.actual,
        tokens: tokens(report),
        named: use_of(report),
    };
    close_call(turn, session, call);
}

/// What the session is counted by.
fn note(turn: &ApplyContext<'_>, report: &PostExec, session: &mut Session, booked: NanoUsd) {
    heard_from(session, turn.now());
    session.cost = session.cost.saturating_add(booked);
    session.tokens = session.tokens.saturating_add(tokens(report));
    // A part is not an end: it says nothing of success yet.
    if !report.partial {
        note_outcome(session, report);
    }
}

/// Guards alone name labels.
fn labels_are_known(report: &PostExec, path: &GuardPath) -> Result<(), Refusal> {
    let named = || path.guards().iter().flat_map(|(_, guard)| guard.names_labels());
    match report
        .labels
        .iter()
        .flatten()
        .find(|label| !named().any(|named| named == *label))
    {
        Some(label) => Err(Refusal::Invalid(format!(
            "labels: no guard of the session names {label}"
        ))),
        None => Ok(()),
    }
}

fn may_be_partial(report: &PostExec, call: &Call, late: bool) -> Result<(), Refusal> {
    let number = report.call_number;
    if report.partial && late {
        return Err(Refusal::Precondition(format!(
            "the hold of call {number} has expired: only one final report may still adjust it"
        )));
    }
    if report.partial && call.reports.len() >= PARTIALS_MAX {
        return Err(Refusal::Precondition(format!(
            "call {number} has had {PARTIALS_MAX} partial reports: only the final one is taken"
        )));
    }
    Ok(())
}

fn never_allowed(number: u64) -> crate::context::ApplyError {
    Refusal::Precondition(format!(
        "call {number} was never allowed in this session: nothing to settle"
    ))
    .into()
}

fn settled(turn: &ApplyContext<'_>, charged: NanoUsd, remaining: Option<NanoUsd>, sequence: u64) -> Reply {
    Reply::Settled(Settled {
        charged,
        remaining,
        replayed: false,
        place: turn.place(sequence),
    })
}

/// What the report adds to what is charged: a part, or the final amount on top of the partial ones and in the place
/// of what time has charged. An unknown cost is charged at the hold, never at zero.
fn charge(
    report: &PostExec,
    path: &GuardPath,
    hold: &Hold,
    by_time: NanoUsd,
) -> (NanoUsd, CostSource) {
    let reported = report.actual.map(|actual| (actual, CostSource::Reported));
    let known = reported.or_else(|| Some((priced(path, report)?, CostSource::Priced)));
    if report.partial {
        return known.unwrap_or((NanoUsd::ZERO, CostSource::Held));
    }
    let in_parts = hold.charged.saturating_sub(by_time);
    let rest_of_hold = hold.amount.saturating_sub(in_parts).max(NanoUsd::ZERO);
    let (due, basis) = known
        .filter(|(actual, _)| !hold.at_least || *actual >= rest_of_hold)
        .unwrap_or((rest_of_hold, CostSource::Held));
    (due.saturating_sub(by_time), basis)
}

fn tokens(report: &PostExec) -> u64 {
    report.tokens_in.saturating_add(report.tokens_out)
}

fn cached(report: &PostExec) -> u64 {
    report.usage.as_ref().map_or(0, |usage| usage.tokens_cached)
}

/// The first bytes of a digest over the model, its tokens and the labels: what two equal reports have in common.
fn use_of(report: &PostExec) -> u64 {
    let mut said = format!("{} {}", report.tokens_in, report.tokens_out);
    if cached(report) > 0 {
        said = format!("{said}/{}", cached(report));
    }
    if let Some(model) = &report.model {
        said.push(' ');
        said.push_str(model);
    }
    said.extend(report.labels.iter().flatten().map(|label| format!("\n{label}")));
    let digest = Digest::sha256(said.as_bytes());
    let [a, b, c, d, e, f, g, h, ..] = *digest.as_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// What reported tokens cost, where no cost came with them.
fn priced(path: &GuardPath, report: &PostExec) -> Option<NanoUsd> {
    let prices = path.guards().iter().map(|(_, guard)| &guard.prices);
    let model = report.model.as_ref().filter(|_| tokens(report) > 0)?;
    let tokens = price::Tokens {
        input: report.tokens_in,
        cached: cached(report),
        output: report.tokens_out,
    };
    // No tenant's row undercuts what a ceiling asks for the models that it does not list.
    let ceiling = path.ceiling().map(|ceiling| &ceiling.prices);
    let floor = ceiling.filter(|prices| prices.other_models != price::Prices::default().other_models);
    price::of_tokens(prices, model, tokens).max(price::of_tokens(floor.into_iter(), model, tokens))
}

/// The most that may still be charged for a call: its hold, and as far beyond it as its guard lets one report go.
fn most(guard: &Guard, hold: &Hold) -> NanoUsd {
    let overdraft = guard.max_overdraft.unwrap_or(OVERDRAFT);
    let left = hold.amount.saturating_add(overdraft).saturating_sub(hold.charged);
    left.max(NanoUsd::ZERO)
}

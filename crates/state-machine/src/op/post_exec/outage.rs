//! Charges a model request that a proxy forwarded while it could not reach the cluster.
//!
//! The provider has billed the request, so nothing that has happened since then may refuse the
//! charge. It therefore needs neither a valid API key nor a stored session, and allows nothing.

use haltgate_audit::facts::{CostSource, Map as _};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{Digest, NanoUsd, SessionId, ToolName};

use super::{Charge, charge_balances, count_usage, fee, reported_model, stated_cost, tokens, usage_cost};
use crate::apply_context::{ApplyContext, ApplyResult};
use crate::budget::matching::CallAttributes;
use crate::command::{ChargeOutageUsage, PreExec};
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::model_price::PriceSource;
use crate::row::call::CallAttribution;
use crate::row::guard::not_negative_or_unset;
use crate::row::refusal::{AccessError, InvalidError};
use crate::row::reply::{Reply, Settled};
use crate::row::{Hold, Record, Requester};
use crate::step::budget_check::BudgetCheck;
use crate::step::hold_expiry::cancel_timer;
use crate::step::settlement::count_reported_model;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &ChargeOutageUsage) -> ApplyResult {
    let ChargeOutageUsage { by, report, .. } = command;
    if !by.is_proxy_itself() || !by.may_access(&command.caller.organization) {
        return Err(ctx.permission_denied(by, AccessError::Cluster));
    }
    not_negative_or_unset("fee", &fee(report))?;
    not_negative_or_unset("stated_cost", &stated_cost(report))?;
    ctx.idempotent(Requester::identity(by), report.request.as_ref(), |ctx| {
        settle(ctx, command)
    })
}

/// Takes an empty hold on the caller's balances, and settles it.
fn settle(ctx: &mut ApplyContext<'_>, command: &ChargeOutageUsage) -> ApplyResult {
    let ChargeOutageUsage { caller, report, .. } = command;
    let session = Record::new(session_id(command)?, caller.session(&*ctx.rows, ctx.now())?);
    let path = GuardPath::for_session(&*ctx.rows, &session)?;
    let tool = ToolName::for_model_call(command.model.as_deref().unwrap_or_default());
    let mut call = PreExec {
        model: command.model.clone(),
        model_aliases: command.model_aliases.clone(),
        attribution: command.tags.clone(),
        ..PreExec::new(
            command.by.clone(),
            session.id.clone(),
            ctx.next_sequence(),
            tool,
            None,
        )
    };
    call.by.attribution.clone_from(&session.attribution);
    // Tags that match too many budgets must not exempt the request from the others.
    if CallAttributes::new(&session, &path, Some(&call))
        .budgets(&*ctx.rows)?
        .is_err()
    {
        call.attribution = None;
    }
    let (budgets, steps) = CallAttributes::new(&session, &path, Some(&call))
        .budgets(&*ctx.rows)?
        .unwrap_or_default();
    ctx.rows.steps().add(steps);
    BudgetCheck::load(ctx, &call, &session, &path, &budgets)?.hold(ctx, &path)?;
    let mut hold = ctx.require::<Hold>(&(session.id.clone(), call.call_number))?;
    cancel_timer(ctx, &hold);
    ctx.remove::<Hold>(&hold.id);
    if let Some(usage) = &report.usage {
        count_reported_model(
            ctx,
            &mut hold,
            &usage.model_aliases.restricted_names(reported_model(report)),
        )?;
    }
    let (cost, price_source) = usage_cost(&path, report, &hold).unzip();
    let amount = cost
        .unwrap_or_default()
        .saturating_add(fee(report).unwrap_or_default());
    let charge = Charge {
        amount,
        source: CostSource::Priced,
        price_source,
        replaced: NanoUsd::ZERO,
        is_late: false,
        is_released: false,
    };
    let usage = charge_balances(ctx, report, &mut hold, &charge, amount, tokens(report))?;
    let attribution = CallAttribution::new(&session, &call);
    let sequence = ctx.record(Entry {
        call_number: call.call_number,
        tool_name: call.tool.as_str().to_owned(),
        request_id: report
            .request
            .as_ref()
            .map_or(String::new(), |request| request.id.to_string()),
        operator_id: command.by.name.clone(),
        credential_id: caller.key.to_string(),
        reason: "outage".to_owned(),
        detail: Detail::Settled {
            held: NanoUsd::ZERO,
            charged: amount,
            success: report.success,
            uncharged: NanoUsd::ZERO,
            overdraft: NanoUsd::ZERO,
        },
        facts: Some(usage.bytes()),
        attribution: attribution
            .as_ref()
            .map(|attribution| attribution.values.to_string()),
        ..ctx.session_entry(Kind::Settlement, &session)
    });
    count_usage(
        ctx,
        &session,
        (&call.tool, attribution.as_deref()),
        &hold,
        &usage,
        amount,
        &charge,
    )?;
    ctx.emit(Event::Settled {
        uncharged: NanoUsd::ZERO,
        is_fallback: charge.price_source == Some(PriceSource::Fallback),
    });
    Ok(Reply::Settled(Settled {
        charged: amount,
        position: ctx.position(sequence),
        ..Settled::default()
    }))
}

/// Returns an ID for the run's audit entries, which no stored session and no other agent has.
fn session_id(command: &ChargeOutageUsage) -> Result<SessionId, InvalidError> {
    let ChargeOutageUsage { caller, report, .. } = command;
    let run = format!("{}/{}/{}", caller.organization, caller.agent, report.session);
    let (high, low) = Digest::sha256(run.as_bytes()).leading_numbers();
    SessionId::parse(&format!("outage_{high:016x}{low:016x}")).map_err(|_| InvalidError::SessionIdCollision)
}

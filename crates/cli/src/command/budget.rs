//! `haltgate budget`: manages budget accounts, meters and allocations.

use client::request_id;
use decision::NanoUsd;
use machine::row::meter::Unit;
use serde_json::{Value, json};
use tonic::Code;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::account::Limit as AccountLimit;
use wire::proto::haltgate::admin::v1::budgets_set_request::Limit;

use crate::args::{Budget, Meter, Output, SetMeter};
use crate::connection::{Remote, parse_dollars};
use crate::error::CliError;
use crate::output;

const COLUMNS: &str = "scope limit spent held available overdraft estimated allocated allocated_from";
const METER_COLUMNS: &str =
    "scope meter amount unit period spent held available period_end tools models alerts";

pub async fn run(command: Budget, output: Output) -> Result<(), CliError> {
    let updated = match command {
        Budget::Set {
            remote,
            scope,
            limit,
            justification,
        } => {
            let request = admin::BudgetsSetRequest {
                request_id: request_id(),
                scope: scope.clone(),
                limit: Some(parse_limit(&limit)?),
                justification,
            };
            let remote = Remote::open(&remote)?;
            let before = admin::BudgetsGetRequest { scope: scope.clone() };
            let before = remote.pool.call(&before, remote.timeout).await;
            let set = remote.call(request).await?.account;
            if before.is_err_and(|status| status.code() == Code::NotFound) {
                output::warning(&format!(
                    "created a new account for {scope}; check that the name is correct"
                ));
            }
            set
        }
        Budget::Grant {
            remote,
            scope,
            amount,
            justification,
        } => {
            let request = admin::BudgetsGrantRequest {
                request_id: request_id(),
                scope,
                amount_nanos: parse_dollars(&amount)?.nanos(),
                justification,
            };
            Remote::open(&remote)?.call(request).await?.account
        }
        Budget::Adjust {
            remote,
            scope,
            amount,
            justification,
        } => {
            let request = admin::BudgetsAdjustRequest {
                request_id: request_id(),
                scope,
                amount_nanos: parse_adjustment(&amount)?.nanos(),
                justification,
            };
            Remote::open(&remote)?.call(request).await?.account
        }
        Budget::Show {
            remote,
            scope: Some(scope),
        } => {
            let request = admin::BudgetsGetRequest { scope };
            Remote::open(&remote)?.call(request).await?.account
        }
        Budget::Meter(command) => return meter(command, output).await,
        Budget::Allocate {
            account: target,
            guard,
            amount,
        } => {
            let request = admin::BudgetsAllocateRequest {
                request_id: request_id(),
                scope: target.scope,
                guard_id: guard,
                amount_nanos: parse_dollars(&amount)?.nanos(),
                justification: target.justification,
            };
            Remote::open(&target.remote)?.call(request).await?.allocation
        }
        Budget::Return(target) => {
            let request = admin::BudgetsReturnRequest {
                request_id: request_id(),
                scope: target.scope,
                justification: target.justification,
            };
            Remote::open(&target.remote)?.call(request).await?.account
        }
        Budget::Show { remote, scope: None } => return list(&Remote::open(&remote)?, output).await,
    };
    output::object(output, &updated.as_ref().map_or(Value::Null, account), COLUMNS);
    print_meters(output, &meters(updated.as_slice()));
    Ok(())
}

async fn meter(command: Meter, output: Output) -> Result<(), CliError> {
    let (limit, target) = match command {
        Meter::Set(set) => (Limit::Meter(build_meter(&set)?), set.account),
        Meter::Remove {
            account: target,
            name,
        } => (Limit::RemoveMeter(name), target),
        Meter::Show { remote, scope } => {
            let request = admin::BudgetsListRequest {
                scope: scope.unwrap_or_default(),
                ..Default::default()
            };
            let accounts = Remote::open(&remote)?.list(request).await?;
            output::list(output, &meters(&accounts), METER_COLUMNS);
            return Ok(());
        }
    };
    let request = admin::BudgetsSetRequest {
        request_id: request_id(),
        scope: target.scope,
        limit: Some(limit),
        justification: target.justification,
    };
    let account = Remote::open(&target.remote)?.call(request).await?.account;
    output::list(output, &meters(account.as_slice()), METER_COLUMNS);
    Ok(())
}

fn build_meter(set: &SetMeter) -> Result<admin::Meter, CliError> {
    let invalid = |_| {
        CliError::usage(format!(
            "invalid amount {:?}: expected a whole number of {}",
            set.amount, set.unit
        ))
    };
    Ok(admin::Meter {
        name: set.name.clone(),
        unit: wire::admin::meter::unit(set.unit).into(),
        period: wire::admin::meter::period(set.period).into(),
        offset_minutes: set.offset,
        tools: set.tool.clone(),
        models: set.model.clone(),
        amount: match set.unit {
            Unit::Usd => parse_dollars(&set.amount)?.nanos(),
            Unit::Tokens | Unit::Calls => set.amount.parse().map_err(invalid)?,
        },
        alerts: set.alert.clone(),
    })
}

/// Returns one row for each meter of the accounts.
pub fn meters(accounts: &[admin::Account]) -> Vec<Value> {
    let mut rows = Vec::new();
    for account in accounts {
        rows.extend(wire::admin::meter::account_meters(account).map(|(meter, state)| {
            let [amount, spent, held, available] = [meter.amount, state.spent, state.held, state.available]
                .map(|value| meter.unit.format(value));
            let [tools, models] = [&meter.tools, &meter.models]
                .map(|list| Value::from_iter(list.iter().map(ToString::to_string)));
            json!({
                "scope": account.scope, "meter": meter.name.as_str(), "unit": meter.unit.as_str(),
                "period": meter.period.as_str(), "offset_minutes": meter.offset_minutes,
                "period_start_ns": state.period_start_ns, "period_end_ns": state.period_end_ns,
                "amount": amount, "spent": spent, "held": held, "available": available,
                "tools": tools, "models": models, "alerts": meter.alerts,
            })
        }));
    }
    rows
}

/// Prints a table of meters after other text output, if there are any.
pub fn print_meters(output: Output, meters: &[Value]) {
    if output == Output::Table && !meters.is_empty() {
        output::outln!("");
        output::table(meters, METER_COLUMNS);
    }
}

async fn list(remote: &Remote, output: Output) -> Result<(), CliError> {
    let accounts = remote.list(admin::BudgetsListRequest::default()).await?;
    let rows: Vec<Value> = accounts.iter().map(account).collect();
    output::list(output, &rows, COLUMNS);
    Ok(())
}

fn parse_limit(text: &str) -> Result<Limit, CliError> {
    Ok(match text {
        "unlimited" => Limit::Unlimited(()),
        "suspended" => Limit::Suspended(()),
        amount => Limit::AmountNanos(parse_dollars(amount)?.nanos()),
    })
}

fn parse_adjustment(text: &str) -> Result<NanoUsd, CliError> {
    let invalid =
        |reason: &dyn std::fmt::Display| CliError::usage(format!("invalid amount {text:?}: {reason}"));
    match text.parse::<NanoUsd>() {
        Ok(NanoUsd::ZERO) => Err(invalid(&"an adjustment must not be zero")),
        Ok(amount) => Ok(amount),
        Err(error) => Err(invalid(&error)),
    }
}

fn account(account: &admin::Account) -> Value {
    let usd = |nanos: i64| NanoUsd::new(nanos).to_string();
    json!({
        "scope": account.scope,
        "limit": match account.limit {
            Some(AccountLimit::AmountNanos(nanos)) => usd(nanos),
            Some(AccountLimit::Unlimited(())) => "unlimited".to_owned(),
            Some(AccountLimit::Suspended(())) | None => "suspended".to_owned(),
        },
        "spent": usd(account.spent_nanos),
        "held": usd(account.held_nanos),
        "available": account.available_nanos.map(usd),
        "overdraft": usd(account.overdraft_nanos),
        "estimated": usd(account.estimated_nanos),
        "allocated": usd(account.allocated_nanos),
        "allocated_from": account.allocated_from,
        "meters": meters(std::slice::from_ref(account)),
        "spent_nanos": account.spent_nanos, "held_nanos": account.held_nanos,
        "available_nanos": account.available_nanos,
    })
}

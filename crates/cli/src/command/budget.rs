//! `haltgate budget`: manages budget accounts, meters and allocations.
//!
//! The held amount is reserved for allocations and for calls whose cost is not reported yet.

use haltgate_client::request_id;
use haltgate_decision::NanoUsd;
use haltgate_state_machine::row::meter::Unit;
use haltgate_terminal::output;
use haltgate_wire::admin::meter::{format_time_zone, parse_time_zone};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::account::Limit as AccountLimit;
use haltgate_wire::proto::haltgate::admin::v1::budgets_set_request::Limit;
use serde_json::{Value, json};
use tonic::Code;

use crate::args::{AccountArgs, AdjustBudget, AllocateBudget, Budget, Meter, Output, SetMeter};
use crate::connection::dollars_to_nanos;
use crate::error::CliError;
use crate::lookup::{self, Among};
use crate::results;

const COLUMNS: &str = "scope limit spent held available overdraft estimated allocated allocated_from";
const METER_COLUMNS: &str =
    "scope meter amount unit period spent held available period_end tools models alerts";

/// Runs a subcommand, and prints the account that it showed or changed.
pub async fn run(mut command: Budget, output: Output) -> Result<(), CliError> {
    resolve_scope(&mut command).await?;
    let updated = match command {
        Budget::Set { account, limit } => {
            let scope = account.scope;
            let request = admin::BudgetsSetRequest {
                request_id: request_id(),
                scope: scope.clone(),
                limit: Some(parse_limit(&limit)?),
                justification: account.reason,
            };
            let remote = account.remote.connect()?;
            // Setting a limit creates a missing account, so look it up first to warn about a typo.
            let before = admin::BudgetsGetRequest { scope: scope.clone() };
            let before = remote.pool.call(&before, remote.timeout).await;
            let updated = remote.call(request).await?.account;
            if before.is_err_and(|status| status.code() == Code::NotFound) {
                output::warning(&format!(
                    "created a new account for {scope}; check that the name is correct"
                ));
            }
            updated
        }
        Budget::Grant { account, amount } => {
            let request = admin::BudgetsGrantRequest {
                request_id: request_id(),
                scope: account.scope,
                amount_nanos: dollars_to_nanos(&amount)?,
                justification: account.reason,
            };
            account.remote.connect()?.call(request).await?.account
        }
        Budget::Adjust(args) => {
            let AdjustBudget {
                remote,
                scope,
                amount,
                reason,
            } = args;
            let request = admin::BudgetsAdjustRequest {
                request_id: request_id(),
                scope,
                amount_nanos: parse_adjustment(&amount)?.nanos(),
                justification: reason,
            };
            remote.connect()?.call(request).await?.account
        }
        Budget::Show {
            remote,
            scope: Some(scope),
        } => {
            remote
                .connect()?
                .call(admin::BudgetsGetRequest { scope })
                .await?
                .account
        }
        Budget::Show { remote, scope } | Budget::List { remote, scope } => {
            let request = admin::BudgetsListRequest {
                scope: scope.unwrap_or_default(),
                ..Default::default()
            };
            let accounts = remote.connect()?.list(request).await?;
            output.list(&Vec::from_iter(accounts.iter().map(account_json)), COLUMNS);
            warn_about_overdrafts(output, &accounts);
            return Ok(());
        }
        Budget::Delete { account, dry_run } => return delete(account, dry_run, output).await,
        Budget::Meter(command) => return meter(command, output).await,
        Budget::Allocate(args) => {
            let AllocateBudget {
                account,
                guard,
                amount,
            } = args;
            let request = admin::BudgetsAllocateRequest {
                request_id: request_id(),
                scope: account.scope,
                guard_id: guard,
                amount_nanos: dollars_to_nanos(&amount)?,
                justification: account.reason,
            };
            account.remote.connect()?.call(request).await?.allocation
        }
        Budget::Return(account) => {
            let request = admin::BudgetsReturnRequest {
                request_id: request_id(),
                scope: account.scope,
                justification: account.reason,
            };
            account.remote.connect()?.call(request).await?.account
        }
    };
    output.object(&updated.as_ref().map_or(Value::Null, account_json), COLUMNS);
    print_meters(output, updated.as_slice());
    warn_about_overdrafts(output, updated.as_slice());
    Ok(())
}

/// Replaces a session's name or ID prefix in the command's scope with the session's ID.
async fn resolve_scope(command: &mut Budget) -> Result<(), CliError> {
    let among = match command {
        Budget::Set { limit, .. } if limit == "suspended" => Among::Current,
        Budget::Show { .. } | Budget::List { .. } | Budget::Meter(Meter::Show { .. }) => Among::All,
        _ => Among::AllOrFail,
    };
    let (remote, scope) = match command {
        Budget::Show { remote, scope }
        | Budget::List { remote, scope }
        | Budget::Meter(Meter::Show { remote, scope }) => (remote, scope.as_mut()),
        Budget::Adjust(args) => (&mut args.remote, Some(&mut args.scope)),
        Budget::Delete { account, .. }
        | Budget::Set { account, .. }
        | Budget::Grant { account, .. }
        | Budget::Allocate(AllocateBudget { account, .. })
        | Budget::Return(account)
        | Budget::Meter(Meter::Set(SetMeter { account, .. }) | Meter::Delete { account, .. }) => {
            (&mut account.remote, Some(&mut account.scope))
        }
    };
    if let Some(scope) = scope.filter(|scope| scope.starts_with("session/")) {
        *scope = lookup::scope(&remote.connect()?, scope, among).await?;
    }
    Ok(())
}

/// Deletes an account, or only prints the effect if `dry_run` is set.
async fn delete(args: AccountArgs, dry_run: bool, output: Output) -> Result<(), CliError> {
    let (remote, scope) = (args.remote.connect()?, args.scope);
    let request = admin::BudgetsPreviewDeleteRequest { scope: scope.clone() };
    let preview = match remote.pool.call(&request, remote.timeout).await {
        Err(status) if status.code() == tonic::Code::NotFound => {
            let message = format!("NOT_FOUND: {scope} has no budget account, so there is nothing to delete");
            return Err(CliError::failure(message).with_hint("`haltgate budget show` lists the accounts"));
        }
        preview => preview,
    };
    if dry_run {
        let preview = preview?;
        let mut value = preview.account.as_ref().map_or(Value::Null, account_json);
        output::add_fields(
            &mut value,
            json!({ "dry_run": true, "less_strict": preview.less_strict, "effect": preview.effect }),
        );
        output.object(&value, "scope limit spent available");
        if output == Output::Table {
            let mark = if preview.less_strict { "LESS STRICT  " } else { "" };
            output::outln!("{mark}{}\ndry run: nothing was changed", preview.effect);
        }
        return Ok(());
    }
    let request = admin::BudgetsDeleteRequest {
        request_id: request_id(),
        scope: scope.clone(),
        justification: args.reason,
    };
    let mut value = remote
        .call(request)
        .await?
        .account
        .as_ref()
        .map_or(Value::Null, account_json);
    if let Ok(preview) = preview {
        output::warning(&preview.effect);
    }
    output::add_fields(&mut value, json!({ "deleted": true }));
    output.summary(value, format!("account {scope} deleted"));
    Ok(())
}

async fn meter(command: Meter, output: Output) -> Result<(), CliError> {
    let (limit, account) = match command {
        Meter::Set(set) => {
            if let Some(path) = set.argument.as_ref().and_then(|path| path.strip_prefix("args.")) {
                output::warning(&format!(
                    "this meter reads args.args.{path}, and denies calls without that value"
                ));
                output::hint(&format!(
                    "if you meant args.{path}, remove the meter and use `--argument {path}`"
                ));
            }
            (Limit::Meter(build_meter(&set)?), set.account)
        }
        Meter::Delete { account, name } => (Limit::RemoveMeter(name), account),
        Meter::Show { remote, scope } => {
            let request = admin::BudgetsListRequest {
                scope: scope.unwrap_or_default(),
                ..Default::default()
            };
            let accounts = remote.connect()?.list(request).await?;
            output.list(&meters(&accounts), METER_COLUMNS);
            warn_about_overdrafts(output, &accounts);
            return Ok(());
        }
    };
    let request = admin::BudgetsSetRequest {
        request_id: request_id(),
        scope: account.scope,
        limit: Some(limit),
        justification: account.reason,
    };
    let account = account.remote.connect()?.call(request).await?.account;
    match meters(account.as_slice()).as_slice() {
        [] => output.summary(json!([]), "deleted the meter; the account has no other meters"),
        rows => output.list(rows, METER_COLUMNS),
    }
    warn_about_overdrafts(output, account.as_slice());
    Ok(())
}

fn build_meter(set: &SetMeter) -> Result<admin::Meter, CliError> {
    let amount = &set.amount;
    let unit = if set.argument.is_some() {
        Unit::Argument
    } else {
        set.unit
    };
    let invalid = |_| {
        CliError::usage(format!(
            "invalid amount {amount:?}: expected a whole number of {unit}"
        ))
    };
    let (offset_minutes, time_zone) = parse_time_zone(&set.time_zone).map_err(CliError::usage)?;
    Ok(admin::Meter {
        name: set.name.clone(),
        unit: haltgate_wire::admin::meter::unit(unit).into(),
        period: haltgate_wire::admin::meter::period(set.period).into(),
        offset_minutes,
        time_zone,
        tools: set.tool.clone(),
        models: set.model.clone(),
        argument: set.argument.clone().unwrap_or_default(),
        amount: match unit {
            Unit::Argument => haltgate_wire::admin::meter::argument_limit(amount).map_err(CliError::usage)?,
            Unit::Usd => dollars_to_nanos(&set.amount)?,
            Unit::Tokens | Unit::Calls => set.amount.parse().map_err(invalid)?,
        },
        alerts: set.alert.clone(),
    })
}

/// Returns one row for each meter of the accounts.
fn meters(accounts: &[admin::Account]) -> Vec<Value> {
    let mut rows = Vec::new();
    for account in accounts {
        rows.extend(haltgate_wire::admin::meter::account_meters(account).map(|(meter, state)| {
            let [amount, spent, held, available] = [meter.amount, state.spent, state.held, state.available]
                .map(|value| meter.unit.format(value));
            let [tools, models] = [&meter.tools, &meter.models]
                .map(|list| Value::from_iter(list.iter().map(ToString::to_string)));
            json!({
                "scope": account.scope, "meter": meter.name.as_str(),
                "unit": meter.argument.as_ref().map_or(meter.unit.to_string(), |path| format!("args.{path}")),
                "period": meter.period.as_str(), "time_zone": format_time_zone(&meter),
                "period_start_ns": state.period_start_ns, "period_end_ns": state.period_end_ns,
                "amount": amount, "spent": spent, "held": held, "available": available,
                "tools": tools, "models": models, "alerts": meter.alerts, "overdrawn": state.available < 0,
            })
        }));
    }
    rows
}

/// Prints a table of meters after other text output, if there are any.
pub fn print_meters(output: Output, accounts: &[admin::Account]) {
    let meters = meters(accounts);
    if output == Output::Table && !meters.is_empty() {
        output::outln!("");
        results::table(&meters, METER_COLUMNS);
    }
}

/// Prints a warning for each overdrawn account and meter. JSON output has the field `overdrawn`
/// instead.
pub fn warn_about_overdrafts(output: Output, accounts: &[admin::Account]) {
    if output == Output::Table {
        accounts
            .iter()
            .flat_map(overdrafts)
            .for_each(|text| output::warning(&text));
    }
}

/// Describes the overdraft of an account, and that of each of its meters. An overdraft occurs if
/// calls cost more than their estimates, or if a limit is lowered.
pub fn overdrafts(account: &admin::Account) -> Vec<String> {
    let (scope, mut texts) = (&account.scope, Vec::new());
    if account.overdraft_nanos > 0 {
        let (excess, usage) = (NanoUsd::new(account.overdraft_nanos), describe(account));
        texts.push(format!(
            "the budget of {scope} is OVERDRAWN by {excess} USD: {usage}"
        ));
    }
    for (meter, state) in
        haltgate_wire::admin::meter::account_meters(account).filter(|(_, state)| state.available < 0)
    {
        let excess = with_unit(meter.unit, state.available.saturating_neg());
        let usage = describe_usage(meter.unit, state.spent, state.held, Some(meter.amount));
        let reset = match state.period_end_ns {
            0 => String::new(),
            end => format!("; it resets at {}", output::utc(end)),
        };
        let name = meter.name.as_str();
        texts.push(format!(
            "the meter {name} of {scope} is OVERDRAWN by {excess}: {usage}{reset}"
        ));
    }
    texts
}

/// Describes how much of an account's limit is used, as in `13.20 of 10.00 USD spent`.
pub fn describe(account: &admin::Account) -> String {
    let usage = |limit| describe_usage(Unit::Usd, account.spent_nanos, account.held_nanos, limit);
    match account.limit {
        Some(AccountLimit::AmountNanos(limit)) => usage(Some(limit)),
        Some(AccountLimit::Unlimited(())) => format!("{} (unlimited)", usage(None)),
        Some(AccountLimit::Suspended(())) | None => format!("{} (suspended)", usage(None)),
    }
}

fn describe_usage(unit: Unit, spent: i64, held: i64, limit: Option<i64>) -> String {
    let spent = match limit {
        Some(limit) => format!("{} of {}", unit.format(spent), with_unit(unit, limit)),
        None => with_unit(unit, spent),
    };
    match held {
        0 => format!("{spent} spent"),
        held => format!("{spent} spent, and {} held", unit.format(held)),
    }
}

fn with_unit(unit: Unit, amount: i64) -> String {
    match unit {
        Unit::Usd => format!("{} USD", unit.format(amount)),
        Unit::Argument => unit.format(amount),
        Unit::Tokens | Unit::Calls => format!("{amount} {unit}"),
    }
}

fn parse_limit(text: &str) -> Result<Limit, CliError> {
    Ok(match text {
        "unlimited" => Limit::Unlimited(()),
        "suspended" => Limit::Suspended(()),
        amount => Limit::AmountNanos(dollars_to_nanos(amount)?),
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

pub fn account_json(account: &admin::Account) -> Value {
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
        "overdrawn": account.overdraft_nanos > 0,
        "estimated": usd(account.estimated_nanos),
        "allocated": usd(account.allocated_nanos),
        "allocated_from": account.allocated_from,
        "meters": meters(std::slice::from_ref(account)),
        "spent_nanos": account.spent_nanos, "held_nanos": account.held_nanos,
        "available_nanos": account.available_nanos,
    })
}

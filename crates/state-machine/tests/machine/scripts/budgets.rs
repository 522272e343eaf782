//! Script commands for budgets, allocations and meters.

use goldenscript::ArgumentConsumer;
use haltgate_decision::{GuardId, MeterName, NanoUsd, Pattern, Period};
use haltgate_state_machine::command::{
    AdjustSpend, AllocateBudget, DeleteBudget, GrantBudget, Limit, MeterChange, ReturnAllocation, SetBudget,
    SetMeter,
};
use haltgate_state_machine::row::meter::{Meter, Unit};
use haltgate_state_machine::{ScopeId, Command};

use super::Script;
use super::parse::{ScriptError, operator, request, required};

impl Script {
    /// Parses `budget ACCOUNT LIMIT`, `grant ACCOUNT AMOUNT`, `adjust ACCOUNT AMOUNT`,
    /// `allocate ACCOUNT GUARD AMOUNT`, `meter ACCOUNT SETTINGS` or `return-allocation ACCOUNT`.
    pub fn budget_command(
        &self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> Result<Command, ScriptError> {
        let by = operator(args)?;
        let account = args.next_pos().ok_or("missing account")?;
        let account = match account.strip_prefix("session/") {
            Some(session) => ScopeId::Session(self.session(session)?),
            None => account.parse()?,
        };
        let request = required(request(args)?, &format!("{name}{}", self.index));
        let justification = if name == "adjust" { "reviewed" } else { "" }.to_owned();
        let mut argument = || args.next_pos().ok_or("missing positional argument");
        // Builds a command from the four common fields and the given additional ones.
        macro_rules! command {
            ($command:ident $(, $field:ident = $value:expr)*) => {
                Command::$command($command { by, account, request, justification $(, $field: $value)* })
            };
        }
        Ok(match name {
            "budget" => command!(SetBudget, limit = limit(argument()?)?),
            "grant" => command!(GrantBudget, amount = argument()?.parse()?),
            "adjust" => command!(AdjustSpend, amount = argument()?.parse()?),
            "allocate" => command!(
                AllocateBudget,
                guard = GuardId::parse(argument()?)?,
                amount = argument()?.parse()?
            ),
            "delete-budget" => command!(DeleteBudget),
            "meter" => command!(SetMeter, change = meter(args)?),
            _ => command!(ReturnAllocation),
        })
    }
}

fn limit(argument: &str) -> Result<Limit, ScriptError> {
    Ok(match argument {
        "unlimited" => Limit::Unlimited,
        "suspended" => Limit::Suspended,
        amount => Limit::Amount(amount.parse()?),
    })
}

/// Parses `daily 1.00 unit=usd period=day tool=… model=… alert=80`, or `daily off`.
fn meter(args: &mut ArgumentConsumer<'_>) -> Result<MeterChange, ScriptError> {
    let name = MeterName::parse(args.next_pos().ok_or("missing meter name")?)?;
    let unit = Unit::from_name(args.take_key("unit").unwrap_or("usd")).ok_or("unknown unit")?;
    Ok(MeterChange::Put(Meter {
        amount: match args.next_pos().ok_or("missing meter limit")? {
            "off" => return Ok(MeterChange::Remove(name)),
            dollars if unit == Unit::Usd => dollars.parse::<NanoUsd>()?.nanos(),
            total if unit == Unit::Argument => {
                haltgate_decision::policy::amount::parse(total).ok_or("invalid total")?
            }
            number => number.parse()?,
        },
        name,
        unit,
        period: Period::from_name(args.take_key("period").unwrap_or("day")).ok_or("unknown period")?,
        time_zone: None,
        argument: (unit == Unit::Argument).then(|| "text".to_owned()),
        offset_minutes: args.take_key("offset").unwrap_or("0").parse()?,
        tools: Vec::from_iter(args.take_key("tool").map(Pattern::parse).transpose()?),
        models: Vec::from_iter(args.take_key("model").map(Pattern::parse).transpose()?),
        alerts: args
            .take_key("alert")
            .into_iter()
            .flat_map(|percentages| percentages.split('/'))
            .map(str::parse)
            .collect::<Result<_, _>>()?,
    }))
}

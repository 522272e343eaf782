//! Turns accounts into a list of budgets, and forecasts when each one runs out.
//!
//! An account has a total limit, and may have meters, which limit its usage per calendar period.
//! The console calls each of these limits a budget. A forecast assumes that spending continues at
//! its average rate: over the last seven days for a total limit, and over the current period for a
//! meter.

use haltgate_wire::RpcError;
use haltgate_wire::proto::haltgate::admin::v1::account::Limit;
use haltgate_wire::proto::haltgate::admin::v1::{
    Account, BudgetsListRequest, MeterPeriod, MeterState, MeterUnit, UsageGetRequest, UsageGroup,
    UsageInterval, UsageRow,
};
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::data::usage;
use crate::view::chart::budget_bar;
use crate::view::format::{self, DAY, HOUR, approximate_duration, compact_number, dollars, now, scaled};
use crate::view::table::{Column, table};
use crate::view::widgets::{Tone, badge};

/// The number of accounts that are loaded and sorted together.
const PAGE_SIZE: u32 = 1_000;
/// The time over which the rate of spending from a total limit is averaged.
const RATE_WINDOW: i64 = 7 * DAY;
/// A budget is shown as a warning from this percentage, or if it runs out within `WARNING_TIME`.
const WARNING_PERCENT: i64 = 80;
const WARNING_TIME: i64 = 3 * DAY;

/// The total limit of an account, or one of its meters.
#[derive(Debug)]
pub struct Budget {
    pub scope: String,
    /// The name of the meter, or an empty string for the total limit.
    pub meter: String,
    /// The name and period of the meter, or a description of the total limit.
    pub description: String,
    unit: MeterUnit,
    limit: Option<i64>,
    spent: i64,
    held: i64,
    /// The time at which the usage is reset, or 0 if it never is.
    pub resets_at: i64,
    pub outlook: Outlook,
    /// The part of `spent` that is an estimate.
    estimated: i64,
}

/// The forecast for a budget. The variants are ordered from the most to the least urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    Overdrawn,
    Exhausted,
    Suspended,
    /// The budget runs out after this number of nanoseconds.
    RunsOutIn(i64),
    ResetsFirst,
    /// There is no usage from which to compute a rate.
    NoForecast,
    Unlimited,
}

/// An amount that was used over a duration in nanoseconds.
#[derive(Debug, Clone, Copy)]
struct Rate {
    amount: i64,
    duration: i64,
}

/// Loads one page of the accounts at or below a scope. Returns their budgets, the most urgent one
/// first, and the token of the next page.
pub async fn load(
    ctx: &PageContext,
    scope: &str,
    page_token: String,
) -> Result<(Vec<Budget>, String), RpcError> {
    let request = BudgetsListRequest {
        scope: scope.to_owned(),
        page_size: PAGE_SIZE,
        page_token,
    };
    let response = ctx.call(request).await?;
    Ok((forecast(ctx, &response.accounts).await, response.next_page_token))
}

/// Returns the budgets of these accounts, the most urgent one first. Those of single sessions come
/// last, because a session that has used up its own budget needs no attention.
pub async fn forecast(ctx: &PageContext, accounts: &[Account]) -> Vec<Budget> {
    let now = now();
    let request = UsageGetRequest {
        since_ns: now - RATE_WINDOW,
        interval: UsageInterval::Day.into(),
        group_by: vec![UsageGroup::Agent.into()],
        ..Default::default()
    };
    // The budgets are still useful without a forecast.
    let recent = usage::fetch(ctx, request).await.unwrap_or_default();
    let mut budgets = Vec::new();
    for account in accounts {
        let rate = recent_rate(&account.scope, &recent, now);
        // An account without a limit often exists only to carry meters.
        if !matches!(account.limit, Some(Limit::Unlimited(()))) || account.meters.is_empty() {
            budgets.push(Budget::total(account, rate, now));
        }
        let meters = account.meters.iter();
        budgets.extend(meters.map(|meter| Budget::meter(&account.scope, meter, rate, now)));
    }
    budgets.sort_by_key(|budget| (budget.is_for_session(), budget.outlook, -budget.percent_used()));
    budgets
}

/// Returns the recent rate of spending of an organization or an agent. Usage totals do not exist
/// for other scopes.
fn recent_rate(scope: &str, recent: &[UsageRow], now: i64) -> Option<Rate> {
    let (organization, agent) = match scope.split('/').collect::<Vec<_>>().as_slice() {
        ["org", organization] => (*organization, None),
        ["org", organization, "agent", agent] => (*organization, Some(*agent)),
        _ => return None,
    };
    let is_in_scope = |row: &&UsageRow| {
        row.organization_id == organization && agent.is_none_or(|agent| row.agent_id == agent)
    };
    let rows = recent.iter().filter(is_in_scope);
    let start = rows.clone().map(|row| row.start_ns).min()?;
    // A manual adjustment does not predict future spending.
    let charges = rows.map(|row| row.cost_nanos.saturating_sub(row.adjustment_nanos));
    Some(Rate {
        amount: charges.fold(0, i64::saturating_add),
        duration: now.saturating_sub(start).max(HOUR),
    })
}

impl Budget {
    fn total(account: &Account, rate: Option<Rate>, now: i64) -> Self {
        let (limit, outlook) = match account.limit {
            Some(Limit::AmountNanos(limit)) => {
                let unspent = limit.saturating_sub(account.spent_nanos);
                (Some(limit), outlook(unspent, rate, 0, now))
            }
            Some(Limit::Suspended(())) => (None, Outlook::Suspended),
            Some(Limit::Unlimited(())) | None => (None, Outlook::Unlimited),
        };
        Self {
            scope: account.scope.clone(),
            meter: String::new(),
            description: match account.allocated_from.as_str() {
                "" => "Total limit".to_owned(),
                source => format!("Allocated from {}", format::scope_name(source).0),
            },
            unit: MeterUnit::Usd,
            limit,
            spent: account.spent_nanos,
            held: account.held_nanos,
            resets_at: 0,
            outlook,
            estimated: account.estimated_nanos,
        }
    }

    fn meter(scope: &str, state: &MeterState, account_rate: Option<Rate>, now: i64) -> Self {
        let meter = state.meter.clone().unwrap_or_default();
        let patterns = [meter.tools.as_slice(), meter.models.as_slice()]
            .concat()
            .join(", ");
        let rate = match state.period_end_ns {
            0 => account_rate.filter(|_| meter.unit() == MeterUnit::Usd && patterns.is_empty()),
            // At the start of a period, a single call would suggest an enormous rate.
            end => Some(Rate {
                amount: state.spent,
                duration: (now - state.period_start_ns).max((end - state.period_start_ns) / 24),
            }),
        };
        let period = match meter.period() {
            MeterPeriod::Hour => "Hourly",
            MeterPeriod::Day => "Daily",
            MeterPeriod::Week => "Weekly",
            MeterPeriod::Month => "Monthly",
            MeterPeriod::Total | MeterPeriod::Unspecified => "Total",
        };
        let mut description = format!("{period} limit");
        if !meter.name.eq_ignore_ascii_case(period) {
            description += &format!(" “{}”", meter.name);
        }
        if !patterns.is_empty() {
            description += &format!(" on {patterns}");
        }
        let unspent = meter.amount.saturating_sub(state.spent);
        Self {
            scope: scope.to_owned(),
            meter: meter.name.clone(),
            description,
            unit: meter.unit(),
            limit: Some(meter.amount),
            spent: state.spent,
            held: state.held,
            resets_at: state.period_end_ns,
            outlook: outlook(unspent, rate, state.period_end_ns, now),
            estimated: 0,
        }
    }

    /// Returns the name of the unit in which the limit is entered.
    pub const fn unit_name(&self) -> &'static str {
        match self.unit {
            MeterUnit::Usd | MeterUnit::Unspecified => "USD",
            MeterUnit::Tokens => "tokens",
            MeterUnit::Calls => "calls",
            MeterUnit::Argument => "units",
        }
    }

    pub fn is_for_session(&self) -> bool {
        self.scope.starts_with("session/")
    }

    /// Returns the percentage of the limit that is spent or on hold.
    fn percent_used(&self) -> i64 {
        let used = self.spent.saturating_add(self.held).max(0);
        scaled(used, self.limit.unwrap_or_default(), 100)
    }

    fn tone(&self) -> Tone {
        match self.outlook {
            Outlook::Overdrawn | Outlook::Exhausted | Outlook::Suspended => Tone::Bad,
            Outlook::RunsOutIn(time) if time < WARNING_TIME => Tone::Warning,
            _ if self.percent_used() >= WARNING_PERCENT => Tone::Warning,
            _ => Tone::Good,
        }
    }

    fn amount(&self, value: i64) -> Markup {
        match self.unit {
            MeterUnit::Usd | MeterUnit::Unspecified => dollars(value),
            MeterUnit::Argument => html! { (haltgate_decision::policy::amount::format(value)) },
            MeterUnit::Tokens | MeterUnit::Calls => html! { (compact_number(value.unsigned_abs())) },
        }
    }

    /// Renders an amount with the name of its unit.
    fn quantity(&self, value: i64) -> Markup {
        let unit = match self.unit {
            MeterUnit::Usd | MeterUnit::Unspecified | MeterUnit::Argument => "",
            MeterUnit::Tokens => " tokens",
            MeterUnit::Calls => " calls",
        };
        html! { (self.amount(value)) (unit) }
    }

    pub fn name(&self) -> Markup {
        html! { (format::scope(&self.scope)) span.note { (self.description) } }
    }

    /// Renders the progress bar and the amounts that it shows.
    pub fn progress(&self) -> Markup {
        html! {
            div.progress {
                @if let Some(limit) = self.limit {
                    span { (self.amount(self.spent)) " of " (self.quantity(limit)) }
                    span.quiet { (scaled(self.spent.max(0), limit, 100)) "%" }
                    (budget_bar(self.tone(), self.spent, self.held, limit))
                } @else {
                    span { (self.amount(self.spent)) " spent" }
                }
            }
        }
    }

    /// Renders the amount that calls can still reserve, with the amounts that are not final yet.
    pub fn available(&self) -> Markup {
        html! {
            @if let Some(limit) = self.limit {
                (self.quantity(limit.saturating_sub(self.spent).saturating_sub(self.held).max(0)))
            }
            @if self.held > 0 { span.note { (self.amount(self.held)) " on hold" } }
            @if self.estimated > 0 { span.note { (self.amount(self.estimated)) " of the spend is estimated" } }
        }
    }

    pub fn overdraft(&self) -> Markup {
        self.quantity(self.spent.saturating_sub(self.limit.unwrap_or_default()))
    }

    pub fn outlook_badge(&self) -> Markup {
        let label = match self.outlook {
            Outlook::Overdrawn => html! { "Overdrawn by " (self.overdraft()) },
            Outlook::Exhausted => html! { "Used up" },
            Outlook::Suspended => html! { "Suspended" },
            Outlook::RunsOutIn(time) if time > 365 * DAY => html! { "Lasts over a year" },
            Outlook::RunsOutIn(time) => {
                html! { "Runs out in " (approximate_duration(time.max(format::MINUTE))) }
            }
            Outlook::ResetsFirst => html! { "Lasts until reset" },
            Outlook::NoForecast => return badge(Tone::Neutral, "No forecast"),
            Outlook::Unlimited => return badge(Tone::Neutral, "Unlimited"),
        };
        badge(self.tone(), label)
    }
}

/// Forecasts a budget of which `unspent` is left. `resets_at` is 0 if the budget is never reset.
fn outlook(unspent: i64, rate: Option<Rate>, resets_at: i64, now: i64) -> Outlook {
    let rate = rate.filter(|rate| rate.amount > 0);
    match (
        unspent,
        rate.map(|rate| scaled(unspent, rate.amount, rate.duration)),
    ) {
        (..0, _) => Outlook::Overdrawn,
        (0, _) => Outlook::Exhausted,
        (_, Some(time)) if resets_at == 0 || now.saturating_add(time) < resets_at => Outlook::RunsOutIn(time),
        _ if resets_at != 0 => Outlook::ResetsFirst,
        _ => Outlook::NoForecast,
    }
}

/// Renders budgets in a table that fits half of a page.
pub fn compact_table<'a>(budgets: impl Iterator<Item = &'a Budget>, empty: Markup) -> Markup {
    let columns = [
        Column::primary("Budget"),
        Column::wide("Used"),
        Column::badge("Forecast"),
    ];
    let rows = budgets.map(|budget| [budget.name(), budget.progress(), budget.outlook_badge()]);
    table(columns, rows, empty)
}

#[cfg(test)]
mod tests {
    use haltgate_wire::proto::haltgate::admin::v1::UsageRow;

    use super::{DAY, Outlook, Rate, outlook, recent_rate};

    #[test]
    fn outlook_follows_the_rate_and_the_reset_time() {
        let ten_per_day = Some(Rate {
            amount: 70,
            duration: 7 * DAY,
        });
        let now = 100 * DAY;
        for (unspent, rate, resets_at, expected) in [
            (-1, ten_per_day, 0, Outlook::Overdrawn),
            (0, None, 0, Outlook::Exhausted),
            (30, ten_per_day, 0, Outlook::RunsOutIn(3 * DAY)),
            (30, ten_per_day, now + 4 * DAY, Outlook::RunsOutIn(3 * DAY)),
            (30, ten_per_day, now + 2 * DAY, Outlook::ResetsFirst),
            (30, None, 0, Outlook::NoForecast),
            (i64::MAX, ten_per_day, 0, Outlook::RunsOutIn(i64::MAX)),
        ] {
            assert_eq!(
                outlook(unspent, rate, resets_at, now),
                expected,
                "{unspent} {resets_at}"
            );
        }
    }

    #[test]
    fn rate_covers_only_the_scope_and_ignores_adjustments() {
        let row = |agent: &str, day: i64, cost_nanos, adjustment_nanos| UsageRow {
            organization_id: "acme".to_owned(),
            agent_id: agent.to_owned(),
            start_ns: day * DAY,
            cost_nanos,
            adjustment_nanos,
            ..UsageRow::default()
        };
        let rows = [row("a", 1, 5, 0), row("b", 3, 107, 100)];
        let rate = |scope| recent_rate(scope, &rows, 5 * DAY).map(|rate| (rate.amount, rate.duration / DAY));
        assert_eq!(rate("org/acme"), Some((12, 4)));
        assert_eq!(rate("org/acme/agent/b"), Some((7, 2)));
        assert_eq!(rate("org/globex"), None);
        assert_eq!(rate("org/acme/guard/a"), None);
    }
}

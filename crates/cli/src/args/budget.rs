//! Arguments of `budget`.

use clap::{Args, Subcommand};
use haltgate_decision::Period;
use haltgate_state_machine::row::meter::Unit;

use super::prices::Prices;
use super::{FormatError, RemoteArgs};

#[derive(Debug, Subcommand)]
pub enum BudgetCommand {
    #[command(flatten)]
    Account(Budget),
    /// Look up the prices of language models, and load newer ones.
    #[command(subcommand, after_help = examples!["haltgate budget prices show claude-sonnet-4-5", "haltgate budget prices load data.json"])]
    Prices(Prices),
}

#[derive(Debug, Subcommand)]
pub enum Budget {
    /// Show one budget account, or list all accounts that you may access.
    #[command(after_help = examples!["haltgate budget show", "haltgate budget show org/acme"])]
    Show {
        #[command(flatten)]
        remote: RemoteArgs,
        /// `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`.
        scope: Option<String>,
    },
    /// List the budget accounts that you may access.
    #[command(after_help = examples!["haltgate budget list", "haltgate budget list org/acme"])]
    List {
        #[command(flatten)]
        remote: RemoteArgs,
        /// List only the accounts within this scope, such as `org/ORG`.
        scope: Option<String>,
    },
    /// Delete an account, including its limit and its recorded spending.
    ///
    /// The account must have no meters, allocations or running calls, and no guard may set its
    /// budget. Only a cluster-wide role can delete the account of an organization.
    #[command(after_help = examples!["haltgate budget delete org/acme/agent/bot-1 --dry-run"])]
    Delete {
        #[command(flatten)]
        account: AccountArgs,
        /// Print the effect of the deletion without changing anything.
        #[arg(long)]
        dry_run: bool,
    },
    /// Set an account's spending limit.
    #[command(after_help = examples![
        "haltgate budget set org/acme 100.00",
        "haltgate budget set org/acme/agent/bot-1 suspended",
    ])]
    Set {
        #[command(flatten)]
        account: AccountArgs,
        /// An amount in US dollars such as `5.00`, or `unlimited` or `suspended`.
        limit: String,
    },
    /// Raise an account's spending limit by an amount.
    #[command(after_help = examples!["haltgate budget grant org/acme 2.50"])]
    Grant {
        #[command(flatten)]
        account: AccountArgs,
        /// Amount in US dollars, such as `2.50`.
        amount: String,
    },
    /// Correct the amount that an account has spent.
    ///
    /// The adjustment is recorded as a separate audit entry.
    #[command(after_help = examples!["haltgate budget adjust org/acme -0.25 --reason refund"])]
    Adjust(AdjustBudget),
    /// Manage meters, which limit cost, tokens or calls per calendar period.
    #[command(subcommand, after_help = examples!["haltgate budget meter set org/acme daily 10.00 --period day"])]
    Meter(Meter),
    /// Reserve part of an account's budget for a guard below it.
    ///
    /// Only sessions under that guard can spend the allocation, and they cannot spend more.
    #[command(after_help = examples!["haltgate budget allocate org/acme research 25.00"])]
    Allocate(AllocateBudget),
    /// Return the unspent part of a guard's allocation to the parent account.
    ///
    /// Specify the guard's scope, `org/ORG/guard/GUARD`. Calls under the guard are then denied
    /// until it receives a new budget.
    #[command(after_help = examples!["haltgate budget return org/acme/guard/research"])]
    Return(AccountArgs),
}

#[derive(Debug, Args)]
pub struct AdjustBudget {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`.
    pub scope: String,
    /// US dollars to add to the amount spent. A negative amount, such as `-0.25`, reduces it.
    #[arg(allow_negative_numbers = true)]
    pub amount: String,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: String,
}

#[derive(Debug, Args)]
pub struct AllocateBudget {
    #[command(flatten)]
    pub account: AccountArgs,
    /// ID of the guard that receives the allocation.
    pub guard: String,
    /// Amount in US dollars, such as `2.50`.
    pub amount: String,
}

#[derive(Debug, Args)]
pub struct AccountArgs {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Scope of the account, such as `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or
    /// `session/SESSION`.
    pub scope: String,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    #[arg(default_value = "", hide_default_value = true)]
    pub reason: String,
}

#[derive(Debug, Subcommand)]
pub enum Meter {
    /// Create or replace a meter on an account.
    ///
    /// If a meter with this name exists, all of its settings are replaced and its usage is kept.
    #[command(after_help = examples![
        "haltgate budget meter set org/acme daily 10.00 --period day --alert 80,100",
        "haltgate budget meter set org/acme emails 50 --period hour --unit calls --tool 'mail.*'",
        "haltgate budget meter set org/acme refunds 1000 --period day --tool refund --argument amount",
    ])]
    Set(SetMeter),
    /// Show meters and their usage in the current period.
    #[command(after_help = examples!["haltgate budget meter show org/acme"])]
    Show {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Show only this account and the accounts below it.
        scope: Option<String>,
    },
    /// Delete a meter from an account.
    #[command(after_help = examples!["haltgate budget meter delete org/acme daily"])]
    Delete {
        #[command(flatten)]
        account: AccountArgs,
        /// Name of the meter.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct SetMeter {
    #[command(flatten)]
    pub account: AccountArgs,
    /// Name of the meter, such as `daily`.
    pub name: String,
    /// Limit per period: US dollars such as `10.00`, a number of tokens or calls, or the total of
    /// `--argument`.
    pub amount: String,
    /// `hour`, `day`, `week` (starting on Monday), `month`, or `total` (which never resets).
    #[arg(long, value_parser = |text: &str| Period::from_name(text).ok_or(FormatError("hour, day, week, month or total")))]
    pub period: Period,
    /// `usd`, `tokens` or `calls`.
    #[arg(long, default_value = "usd", value_parser = |text: &str| Unit::from_name(text).ok_or(FormatError("usd, tokens or calls")))]
    pub unit: Unit,
    /// Add up this numeric argument of the tool, such as `amount` or `payment.amount`.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["unit", "model"], requires = "tool")]
    pub argument: Option<String>,
    /// Time zone in which periods start: a name such as `Europe/Berlin`, which follows daylight
    /// saving time, or a fixed offset such as `-08:00`.
    #[arg(long, value_name = "ZONE", default_value = "UTC", allow_hyphen_values = true)]
    pub time_zone: String,
    /// Count only calls to this tool. `*` is a wildcard. Can be repeated.
    #[arg(long)]
    pub tool: Vec<String>,
    /// Count only calls that use this model. Can be repeated.
    #[arg(long)]
    pub model: Vec<String>,
    /// Send a notification, once per period, when usage reaches each of these percentages, such as
    /// `80,100`.
    #[arg(long, value_name = "PERCENT", value_delimiter = ',')]
    pub alert: Vec<u32>,
}

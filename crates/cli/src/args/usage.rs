//! Arguments of `usage`.

use clap::{Args, ValueEnum};

use super::RemoteArgs;
use super::time::{parse_month, parse_time};

#[derive(Debug, Args)]
pub struct Usage {
    /// Organization or agent, such as `org/acme` or `org/acme/agent/bot-1`. The default is all
    /// organizations that you can access.
    pub scope: Option<String>,
    /// Comma-separated attributes to group by: `org`, `team`, `user`, `agent`, `model`, `tool` or
    /// `tag:NAME`.
    #[arg(
        long,
        value_name = "ATTRIBUTE",
        value_delimiter = ',',
        default_value = "agent"
    )]
    pub by: Vec<String>,
    /// Count only the calls with one of these values, such as `team=data,ml`. Can be repeated.
    #[arg(long = "where", value_name = "ATTRIBUTE=VALUES")]
    pub filter: Vec<String>,
    /// Calendar month in UTC, such as `2026-03`.
    #[arg(long, value_parser = parse_month, conflicts_with_all = ["since", "until"])]
    pub month: Option<(i64, i64)>,
    /// Show a separate row for each hour or each day.
    #[arg(long, value_enum, value_name = "PERIOD")]
    pub per: Option<UsagePeriod>,
    /// Start of the time range: an age such as `24h` or `30d`, `today`, `yesterday`, a date such
    /// as `2026-03-01`, or a time such as `2026-03-01T14:00:00Z`. Days begin at midnight UTC.
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_time)]
    pub since: i64,
    /// End of the time range, which is excluded, in the same formats. The default is now.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub until: Option<i64>,
    /// Print comma-separated values.
    #[arg(long)]
    pub csv: bool,
    #[command(flatten)]
    pub remote: RemoteArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum UsagePeriod {
    Hour,
    Day,
}

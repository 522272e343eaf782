//! Commands about money: accounts, their meters and slices.

use clap::{Args, Subcommand};
use decision::Period;
use machine::row::meter::Unit;

use super::Remote;

#[derive(Debug, Subcommand)]
pub enum Budget {
    /// Shows one account, or all in reach.
    Show {
        #[command(flatten)]
        remote: Remote,
        /// `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`; all when left out.
        scope: Option<String>,
    },
    /// Sets an account's limit: dollars, `unlimited` or `suspended`.
    Set {
        #[command(flatten)]
        remote: Remote,
        /// `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`.
        scope: String,
        /// Dollars such as `5.00`, `unlimited` or `suspended`.
        limit: String,
        #[arg(long, default_value = "", alias = "reason")]
        justification: String,
    },
    /// Adds dollars to an account.
    Grant {
        #[command(flatten)]
        remote: Remote,
        /// `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`.
        scope: String,
        /// Dollars, such as `2.50`.
        amount: String,
        #[arg(long, default_value = "", alias = "reason")]
        justification: String,
    },
    /// Adds dollars to what was spent, or takes them off it (`-0.25`), by an entry of its own.
    Correct {
        #[command(flatten)]
        remote: Remote,
        /// `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`.
        scope: String,
        /// Dollars, such as `0.25` or `-0.25`.
        #[arg(allow_negative_numbers = true)]
        amount: String,
        /// Why; it stands in the audit log.
        #[arg(long, alias = "reason")]
        justification: String,
    },
    /// Limits by the hour, day, week or month; in dollars, tokens or calls; of some tools or models.
    #[command(subcommand)]
    Meter(Meter),
    /// Sets dollars of an account aside for a guard below it: nobody else can spend them, and it can spend no more.
    Carve {
        #[command(flatten)]
        on: OnAccount,
        /// The id of the guard that gets the slice.
        guard: String,
        /// Dollars, such as `2.50`.
        amount: String,
    },
    /// Ends a guard's slice: what it has not spent goes back, and its calls are denied until it has money again.
    Return(OnAccount),
}

#[derive(Debug, Args)]
pub struct OnAccount {
    #[command(flatten)]
    pub remote: Remote,
    /// The account, such as `org/ORG` or `org/ORG/guard/GUARD`.
    pub scope: String,
    /// Why; it stands in the audit log.
    #[arg(long, default_value = "", alias = "reason")]
    pub justification: String,
}

#[derive(Debug, Subcommand)]
pub enum Meter {
    /// Sets a meter of an account, whole. What one of this name has counted stays.
    Set(SetMeter),
    /// Shows meters in their present periods.
    Show {
        #[command(flatten)]
        remote: Remote,
        /// Of this account and those below it; all when left out.
        scope: Option<String>,
    },
    /// Removes a meter.
    Remove {
        #[command(flatten)]
        on: OnAccount,
        /// The meter's name.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct SetMeter {
    #[command(flatten)]
    pub on: OnAccount,
    /// Your name for it, such as `daily`.
    pub name: String,
    /// What one period may use: dollars such as `10.00`, or a number of tokens or calls.
    pub amount: String,
    /// `hour`, `day`, `week` (from Monday), `month`, or `total`, which never begins anew.
    #[arg(long, value_parser = |word: &str| Period::from_word(word).ok_or("not hour, day, week, month or total"))]
    pub period: Period,
    /// `usd`, `tokens` or `calls`.
    #[arg(long, default_value = "usd", value_parser = |word: &str| Unit::from_word(word).ok_or("not usd, tokens or calls"))]
    pub unit: Unit,
    /// The clocks that periods follow, such as `+01:00` or `-08:00` from UTC. Daylight saving is not followed.
    #[arg(long, default_value = "+00:00", allow_hyphen_values = true, value_parser = offset)]
    pub offset: i32,
    /// Counts these tools only; `*` stands for anything.
    #[arg(long)]
    pub tool: Vec<String>,
    /// Counts these models only.
    #[arg(long)]
    pub model: Vec<String>,
    /// Tells the channels, once a period, when so many percent are used: `80,100`.
    #[arg(long, value_delimiter = ',')]
    pub alert: Vec<u32>,
}

fn offset(text: &str) -> Result<i32, &'static str> {
    let read = || {
        let (hours, minutes) = text.strip_prefix(['+', '-'])?.split_once(':')?;
        let minutes = minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)?;
        let size = i32::from(hours.parse::<u8>().ok()?) * 60 + i32::from(minutes);
        Some(if text.starts_with('-') { -size } else { size })
    };
    read().ok_or("not like +01:00 or -11:30")
}

//! Meters: limits of an account in a unit and a period. They rest in its row, so that a call reads nothing more for them.

use std::fmt;

use decision::{MeterName, NanoUsd, Pattern, Period, Timestamp, ToolName};

/// Meters of one account.
pub const METERS_MAX: usize = 8;
/// Tools, models and alerts of one meter, each.
pub const METER_LIST_MAX: usize = 16;
/// Its tools together, and its models: the row is written with each call.
pub const METER_LIST_BYTES_MAX: usize = 512;
/// Tokens that one call holds and is charged: a wrong report leaves a figure that a higher amount can make up for.
pub const CALL_TOKENS_MAX: i64 = 100_000_000;
/// How far clocks anywhere are from UTC.
pub const OFFSET_MINUTES_MAX: u16 = 840;

decision::string_enum! {
    pub enum Unit {
        /// Counted in nano-USD.
        0 Usd "usd",
        /// In and out.
        1 Tokens "tokens",
        2 Calls "calls",
    }
}

decision::stored! {
    /// What an operator says of a meter.
    pub struct Meter {
        0 name: MeterName,
        1 unit: Unit,
        2 period: Period,
        3 offset_minutes: i16,
        /// What it counts; none: all.
        4 tools: Vec<Pattern>,
        5 models: Vec<Pattern>,
        6 amount: i64,
        /// Percentages of the amount, ascending.
        7 alerts: Vec<u8>,
    }

    /// A meter, and the last period in which it was touched.
    pub struct MeterState {
        0 meter: Meter,
        /// The sequence of the entry that made it: a later meter of its name is another one.
        1 id: u64,
        /// A cluster-wide role set it last.
        2 by_provider: bool,
        3 figures: PeriodUsage,
    }

    /// One period of a meter.
    #[derive(Default)]
    pub struct PeriodUsage {
        0 start: Timestamp,
        1 spent: i64,
        2 held: i64,
        /// Thresholds that were told.
        3 alerted: Vec<u8>,
        /// A call was counted: the period's end is armed, and will be recorded.
        4 is_used: bool,
    }
}

impl Unit {
    /// An amount as people write it.
    pub fn written(self, amount: i64) -> String {
        match self {
            Self::Usd => NanoUsd::new(amount).to_string(),
            Self::Tokens | Self::Calls => amount.to_string(),
        }
    }
}

impl Meter {
    /// The edge refuses what no meter may say; so does the machine.
    ///
    /// # Errors
    /// The field, and what it must be.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        if self.amount <= 0 {
            return Err(("amount", "must be above 0".to_owned()));
        }
        if self.offset_minutes.unsigned_abs() > OFFSET_MINUTES_MAX {
            return Err(("offset_minutes", "must be within 14 hours of UTC".to_owned()));
        }
        for (field, list) in [("tools", &self.tools), ("models", &self.models)] {
            let bytes: usize = list.iter().map(|pattern| pattern.as_str().len()).sum();
            if list.len() > METER_LIST_MAX || bytes > METER_LIST_BYTES_MAX {
                return Err((
                    field,
                    format!("must be at most {METER_LIST_MAX}, of {METER_LIST_BYTES_MAX} bytes together"),
                ));
            }
        }
        let are_percentages = self.alerts.iter().all(|percent| (1..=100).contains(percent));
        if self.alerts.len() > METER_LIST_MAX || !are_percentages || !self.alerts.is_sorted_by(|a, b| a < b) {
            return Err((
                "alerts",
                format!("must be at most {METER_LIST_MAX} different percentages from 1 to 100"),
            ));
        }
        Ok(())
    }

    pub fn counts_tool(&self, tool: &ToolName) -> bool {
        names(&self.tools, tool.as_str())
    }

    /// Empty is no model: only meters of all calls count it.
    pub fn counts_model(&self, model: &str) -> bool {
        names(&self.models, model)
    }
}

fn names(patterns: &[Pattern], name: &str) -> bool {
    patterns.is_empty() || !name.is_empty() && patterns.iter().any(|pattern| pattern.matches_ignore_case(name))
}

/// All but its name.
impl fmt::Display for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} period {}",
            self.unit.written(self.amount),
            self.unit,
            self.period
        )?;
        if self.offset_minutes != 0 {
            write!(f, " offset_minutes {}", self.offset_minutes)?;
        }
        for (word, list) in [("tool", &self.tools), ("model", &self.models)] {
            // A pattern may have blanks.
            list.iter()
                .try_for_each(|it| write!(f, " {word} \"{}\"", it.as_str().replace('"', "\"\"")))?;
        }
        self.alerts
            .iter()
            .try_for_each(|percent| write!(f, " alert {percent}"))
    }
}

impl MeterState {
    /// The figures of the period that `now` is in, whether or not anybody has written down that it began.
    pub fn at(&self, now: Timestamp) -> PeriodUsage {
        let (start, _) = self.meter.period.bounds(now, self.meter.offset_minutes);
        match start > self.figures.start {
            true => PeriodUsage {
                start,
                ..PeriodUsage::default()
            },
            false => self.figures.clone(),
        }
    }
}

impl PeriodUsage {
    pub fn end(&self, meter: &Meter) -> Option<Timestamp> {
        meter.period.bounds(self.start, meter.offset_minutes).1
    }

    /// Below zero in overdraft.
    pub fn available(&self, meter: &Meter) -> i64 {
        meter.amount.saturating_sub(self.spent).saturating_sub(self.held)
    }

    /// Says whether so many percent of the amount are spent or held.
    pub fn reach(&self, meter: &Meter, percent: u8) -> bool {
        (i128::from(self.spent) + i128::from(self.held)) * 100
            >= i128::from(meter.amount) * i128::from(percent)
    }
}

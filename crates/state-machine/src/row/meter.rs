//! Meters, which limit an account's cost, tokens or calls per calendar period (section 11.1 of the
//! specification).
//!
//! Meters are stored in their account's row, so checking them needs no additional read.

use std::fmt;

use haltgate_audit::detail::{MeterSettings, MeterTimeZone};
use haltgate_decision::{Digest, MeterName, NanoUsd, Pattern, Period, TimeZone, Timestamp, ToolName};

use crate::encoding::bytes;
use crate::row::refusal::MeterError;

/// The maximum number of meters that tenants can set on one account. Cluster operators can set the
/// same number in addition.
pub const METERS_MAX: usize = 8;
/// The maximum length of each of a meter's lists: tools, models and alerts.
pub const METER_LIST_MAX: usize = 16;
/// The maximum total size of a meter's tool patterns, and of its model patterns. The account's row
/// is rewritten for every call.
pub const METER_LIST_BYTES_MAX: usize = 512;
/// The most tokens that one call can hold or be charged. This keeps the effect of an incorrect
/// report small enough that raising the meter's amount can offset it.
pub const CALL_TOKENS_MAX: i64 = 100_000_000;
/// The largest offset of any time zone from UTC.
pub const OFFSET_MINUTES_MAX: u16 = 840;
/// The most series of transitions in a time zone. Most zones need at most two, but those that
/// follow a lunar calendar need one for each transition.
pub const TRANSITION_SERIES_MAX: usize = 256;
/// The maximum length of a time zone's name, which is about twice that of the longest real one.
const TIME_ZONE_BYTES_MAX: usize = 64;
/// The maximum length of an argument's path. It is part of the command for every call that counts.
const ARGUMENT_BYTES_MAX: usize = 128;

haltgate_decision::string_enum! {
    /// The quantity that a meter counts.
    pub enum Unit {
        /// Cost, in billionths of a US dollar.
        0 Usd "usd",
        /// Input and output tokens.
        1 Tokens "tokens",
        /// Allowed calls.
        2 Calls "calls",
        /// The values of the meter's argument, in millionths.
        3 Argument "units",
    }
}

haltgate_decision::stored! {
    /// The settings of a meter, which limits an account's cost, tokens, calls or the total of an
    /// argument per calendar period.
    pub struct Meter {
        /// The name, which is unique within the account.
        0 name: MeterName,
        /// The quantity that is counted.
        1 unit: Unit,
        /// The calendar period after which the usage is reset.
        2 period: Period,
        /// The fixed offset from UTC at which periods begin. It is 0 if `time_zone` is set.
        3 offset_minutes: i16,
        /// The tools whose calls are counted. An empty list counts all tools.
        4 tools: Vec<Pattern>,
        /// The models whose calls are counted. An empty list counts all calls.
        5 models: Vec<Pattern>,
        /// The limit per period, in `unit`.
        6 amount: i64,
        /// The percentages of the amount at which an alert is recorded, in ascending order.
        7 alerts: Vec<u8>,
        /// The named time zone in which periods begin.
        8 time_zone: Option<TimeZone>,
        /// For [`Unit::Argument`], the path of the argument, such as `payment.amount`.
        9 argument: Option<String>,
    }

    /// A meter and its usage.
    pub struct MeterState {
        /// The meter's settings.
        0 meter: Meter,
        /// A unique ID, derived from the sequence number of the audit entry that created the meter.
        /// It distinguishes successive meters with the same name.
        1 id: u64,
        /// Whether a cluster-wide role was the last to set it.
        2 by_cluster_operator: bool,
        /// The usage in the last period in which the meter was written, which may have ended. See
        /// [`MeterState::at`].
        3 usage: PeriodUsage,
    }

    /// The usage of a meter in one period.
    #[derive(Default)]
    pub struct PeriodUsage {
        /// The start of the period.
        0 start: Timestamp,
        /// The amount that has been charged.
        1 spent: i64,
        /// The amount that is reserved for open holds.
        2 held: i64,
        /// The alert thresholds that have already fired.
        3 alerted: Vec<u8>,
        /// Whether any call was counted. If so, a timer records the end of the period in the audit
        /// log.
        4 is_used: bool,
        /// The part of `held` that is the [margin](crate::row::Hold::margin) of holds.
        5 margin: Option<i64>,
    }
}

impl Unit {
    /// Formats an amount in this unit for display.
    pub fn format(self, amount: i64) -> String {
        match self {
            Self::Usd => NanoUsd::new(amount).to_string(),
            Self::Argument => haltgate_decision::policy::amount::format(amount),
            Self::Tokens | Self::Calls => amount.to_string(),
        }
    }
}

impl Meter {
    /// Returns the settings in the form that users sign and the audit log records.
    pub(crate) fn settings(&self) -> MeterSettings {
        let texts = |patterns: &[Pattern]| {
            patterns
                .iter()
                .map(|pattern| pattern.as_str().to_owned())
                .collect()
        };
        MeterSettings {
            limit: self.unit.format(self.amount),
            unit: self.unit.to_string(),
            period: self.period,
            argument: self.argument.clone(),
            offset_minutes: self.offset_minutes,
            time_zone: self.time_zone.as_ref().map(|zone| MeterTimeZone {
                name: zone.name.clone(),
                transitions: Digest::sha256(&bytes(zone)),
            }),
            tools: texts(&self.tools),
            models: texts(&self.models),
            alerts: self.alerts.clone(),
        }
    }

    /// Validates the settings. Both the API layer and the state machine call this.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self) -> Result<(), MeterError> {
        if self.amount <= 0 {
            return Err(MeterError::Amount);
        }
        if self.offset_minutes.unsigned_abs() > OFFSET_MINUTES_MAX {
            return Err(MeterError::Offset);
        }
        if self
            .time_zone
            .as_ref()
            .is_some_and(|zone| self.offset_minutes != 0 || !is_well_formed(zone))
        {
            return Err(MeterError::TimeZone);
        }
        let is_too_long = |list: &[Pattern]| {
            let bytes: usize = list.iter().map(|pattern| pattern.as_str().len()).sum();
            list.len() > METER_LIST_MAX || bytes > METER_LIST_BYTES_MAX
        };
        if is_too_long(&self.tools) {
            return Err(MeterError::Tools(METER_LIST_MAX, METER_LIST_BYTES_MAX));
        }
        if is_too_long(&self.models) {
            return Err(MeterError::Models(METER_LIST_MAX, METER_LIST_BYTES_MAX));
        }
        if self.argument.is_some() != (self.unit == Unit::Argument) {
            return Err(MeterError::ArgumentUnit);
        }
        if let Some(path) = &self.argument {
            let is_key = |key: &str| !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_graphic());
            if path.len() > ARGUMENT_BYTES_MAX || !path.split('.').all(is_key) {
                return Err(MeterError::ArgumentPath(ARGUMENT_BYTES_MAX));
            }
            if self.tools.is_empty() || !self.models.is_empty() {
                return Err(MeterError::ArgumentTools);
            }
        }
        let are_percentages = self.alerts.iter().all(|percent| (1..=100).contains(percent));
        if self.alerts.len() > METER_LIST_MAX || !are_percentages || !self.alerts.is_sorted_by(|a, b| a < b) {
            return Err(MeterError::Alerts(METER_LIST_MAX));
        }
        Ok(())
    }

    /// Returns the start of the period that contains `now`, and its end if it has one.
    pub fn bounds(&self, now: Timestamp) -> (Timestamp, Option<Timestamp>) {
        match &self.time_zone {
            Some(zone) => self.period.bounds_in(now, zone),
            None => self.period.bounds(now, self.offset_minutes),
        }
    }

    /// Returns the name of the time zone, or an empty string if the meter has a fixed offset.
    pub fn time_zone_name(&self) -> &str {
        self.time_zone.as_ref().map_or("", |zone| &zone.name)
    }

    /// Returns the settings that cannot be changed, because the recorded usage depends on them.
    pub fn fixed_settings(&self) -> (Unit, Period, i16, &str, Option<&str>) {
        (
            self.unit,
            self.period,
            self.offset_minutes,
            self.time_zone_name(),
            self.argument.as_deref(),
        )
    }

    /// Returns whether the meter counts calls to this tool. Model calls are counted only by meters
    /// that list no tools.
    pub fn counts_tool(&self, tool: &ToolName) -> bool {
        if tool.is_model_call() {
            return self.tools.is_empty();
        }
        matches_any(&self.tools, tool.lowercase_spellings())
    }

    /// Returns whether the meter counts calls to the model with these lowercase names. A call
    /// without a model is counted only by meters that list no models.
    pub fn counts_model(&self, names: &[String]) -> bool {
        matches_any(&self.models, names)
    }
}

fn is_well_formed(zone: &TimeZone) -> bool {
    let offsets = zone.transitions.iter().map(|series| series.offset_minutes);
    (1..=TIME_ZONE_BYTES_MAX).contains(&zone.name.len())
        && zone.name.bytes().all(|byte| byte.is_ascii_graphic())
        && zone.transitions.len() <= TRANSITION_SERIES_MAX
        && offsets
            .chain([zone.initial_offset_minutes])
            .all(|offset| offset.unsigned_abs() <= OFFSET_MINUTES_MAX)
}

fn matches_any(patterns: &[Pattern], names: &[String]) -> bool {
    patterns.is_empty()
        || patterns
            .iter()
            .any(|pattern| names.iter().any(|name| pattern.matches_lowercase(name)))
}

/// Formats all settings except the name. This text is signed and written to the audit log.
impl fmt::Display for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings().fmt(f)
    }
}

impl MeterState {
    /// Returns the usage in the period that contains `now`. It is empty if that period has not been
    /// written yet.
    pub fn at(&self, now: Timestamp) -> PeriodUsage {
        let (start, _) = self.meter.bounds(now);
        match start > self.usage.start {
            true => PeriodUsage {
                start,
                ..PeriodUsage::default()
            },
            false => self.usage.clone(),
        }
    }
}

impl PeriodUsage {
    /// Returns the end of the period, or `None` if it never ends.
    pub fn end(&self, meter: &Meter) -> Option<Timestamp> {
        meter.bounds(self.start).1
    }

    /// Returns the amount that remains. It is negative if the meter is overdrawn.
    pub fn available(&self, meter: &Meter) -> i64 {
        meter.amount.saturating_sub(self.spent).saturating_sub(self.held)
    }

    /// Adds to the margins of the open holds. A negative amount releases a margin.
    pub(crate) fn add_margin(&mut self, amount: i64) {
        self.margin = Some(self.margin.unwrap_or(0).saturating_add(amount)).filter(|sum| *sum > 0);
    }

    /// Returns whether at least this percentage of the meter's amount is spent or held. The
    /// margins of holds do not count, because they are rarely spent.
    pub fn reaches_percent(&self, meter: &Meter, percent: u8) -> bool {
        (i128::from(self.spent) + i128::from(self.held) - i128::from(self.margin.unwrap_or(0))) * 100
            >= i128::from(meter.amount) * i128::from(percent)
    }
}

//! Conversion of meters, which limit an account's cost, tokens or calls per calendar period.

use haltgate_decision::{MeterName, Pattern, Period, Timestamp};
use haltgate_state_machine::row::meter::{Meter, MeterState, OFFSET_MINUTES_MAX, Unit};

use crate::admin::time_zone;
use crate::agent::nanoseconds;
use crate::proto::haltgate::admin::v1 as proto;
use crate::proto::haltgate::admin::v1::{MeterPeriod, MeterUnit};
use crate::validate::{ValidationError, id, parse_enum};

/// Parses the definition of a meter.
///
/// # Errors
/// Fails if a field is missing or out of range.
pub fn read(message: &proto::Meter) -> Result<Meter, ValidationError> {
    let patterns = |field, texts: &[String]| {
        let read = texts.iter().map(|text| Pattern::parse(text));
        read.collect::<Result<_, _>>()
            .map_err(|reason| ValidationError::new(field, reason.to_string()))
    };
    let proto_unit: MeterUnit = parse_enum("unit", message.unit)?;
    let proto_period: MeterPeriod = parse_enum("period", message.period)?;
    // Find the domain values that convert to the protobuf values. `Unspecified` matches none.
    let unit = Unit::ALL.iter().find(|known| unit(**known) == proto_unit);
    let period = Period::ALL.iter().find(|known| period(**known) == proto_period);
    // A value that overflows its narrower type becomes that type's maximum, which `check` rejects.
    let mut meter = Meter {
        name: id("name", MeterName::parse(&message.name))?,
        unit: *unit.ok_or_else(|| ValidationError::new("unit", "is required"))?,
        period: *period.ok_or_else(|| ValidationError::new("period", "is required"))?,
        offset_minutes: message.offset_minutes.try_into().unwrap_or(i16::MAX),
        time_zone: match message.time_zone.as_str() {
            "" => None,
            name => Some(time_zone::find(name).ok_or_else(|| {
                ValidationError::new(
                    "time_zone",
                    "is not a known time zone; use an IANA name such as Europe/Berlin",
                )
            })?),
        },
        tools: patterns("tools", &message.tools)?,
        models: patterns("models", &message.models)?,
        amount: message.amount,
        argument: Some(message.argument.clone()).filter(|path| !path.is_empty()),
        alerts: message
            .alerts
            .iter()
            .map(|percent| u8::try_from(*percent).unwrap_or(u8::MAX))
            .collect(),
    };
    meter.alerts.sort_unstable();
    meter
        .check()
        .map_err(|error| ValidationError::new(error.field(), error.to_string()))?;
    Ok(meter)
}

/// Parses the limit of a meter that adds up an argument, and returns it in millionths.
///
/// # Errors
/// Fails unless the text is a number between 0 and one trillion.
pub fn argument_limit(text: &str) -> Result<i64, ValidationError> {
    haltgate_decision::policy::amount::parse(text)
        .ok_or_else(|| ValidationError::new("amount", "must be a positive number of at most one trillion"))
}

/// Converts a meter's unit to its protobuf value.
pub const fn unit(unit: Unit) -> MeterUnit {
    match unit {
        Unit::Usd => MeterUnit::Usd,
        Unit::Tokens => MeterUnit::Tokens,
        Unit::Calls => MeterUnit::Calls,
        Unit::Argument => MeterUnit::Argument,
    }
}

/// Converts a meter's period to its protobuf value.
pub const fn period(period: Period) -> MeterPeriod {
    match period {
        Period::Total => MeterPeriod::Total,
        Period::Hour => MeterPeriod::Hour,
        Period::Day => MeterPeriod::Day,
        Period::Week => MeterPeriod::Week,
        Period::Month => MeterPeriod::Month,
    }
}

/// Converts the definition of a meter to a message.
pub fn message(meter: &Meter) -> proto::Meter {
    let texts = |patterns: &[Pattern]| patterns.iter().map(ToString::to_string).collect();
    proto::Meter {
        name: meter.name.to_string(),
        unit: unit(meter.unit).into(),
        period: period(meter.period).into(),
        offset_minutes: meter.offset_minutes.into(),
        time_zone: meter.time_zone_name().to_owned(),
        tools: texts(&meter.tools),
        models: texts(&meter.models),
        amount: meter.amount,
        argument: meter.argument.clone().unwrap_or_default(),
        alerts: meter.alerts.iter().copied().map(u32::from).collect(),
    }
}

/// Converts a meter and its usage in the period that contains `now` to a message.
pub(crate) fn state(state: &MeterState, now: Timestamp) -> proto::MeterState {
    let (meter, usage) = (&state.meter, state.at(now));
    proto::MeterState {
        meter: Some(message(meter)),
        period_start_ns: nanoseconds(usage.start),
        period_end_ns: usage.end(meter).map_or(0, nanoseconds),
        spent: usage.spent,
        held: usage.held,
        available: usage.available(meter),
        by_cluster_operator: state.by_cluster_operator,
    }
}

/// Returns the parsed definition of each meter in an account message, together with its usage.
/// Meters that cannot be parsed are skipped.
pub fn account_meters(account: &proto::Account) -> impl Iterator<Item = (Meter, &proto::MeterState)> {
    account
        .meters
        .iter()
        .filter_map(|state| Some((read(state.meter.as_ref()?).ok()?, state)))
}

/// Converts a name or an offset such as `+01:00` to a meter's `offset_minutes` and `time_zone`.
///
/// # Errors
/// Fails if an offset is malformed or out of range.
pub fn parse_time_zone(text: &str) -> Result<(i32, String), ValidationError> {
    if text.eq_ignore_ascii_case("UTC") {
        return Ok((0, String::new()));
    }
    if text.starts_with(char::is_alphabetic) {
        return Ok((0, text.to_owned()));
    }
    let parse = || {
        let (hours, minutes) = text.strip_prefix(['+', '-'])?.split_once(':')?;
        let minutes = minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)?;
        let total = i32::from(hours.parse::<u8>().ok()?) * 60 + i32::from(minutes);
        let offset = if text.starts_with('-') { -total } else { total };
        (total <= i32::from(OFFSET_MINUTES_MAX)).then_some((offset, String::new()))
    };
    let reason = "must be a name such as Europe/Berlin, or an offset from -14:00 to +14:00";
    parse().ok_or_else(|| ValidationError::new("time_zone", reason))
}

/// Formats a meter's time zone as [`parse_time_zone`] accepts it.
pub fn format_time_zone(meter: &Meter) -> String {
    let sign = if meter.offset_minutes < 0 { '-' } else { '+' };
    match (meter.time_zone_name(), meter.offset_minutes.unsigned_abs()) {
        ("", 0) => "UTC".to_owned(),
        ("", minutes) => format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60),
        (name, _) => name.to_owned(),
    }
}

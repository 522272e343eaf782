//! Meters: message ⇄ domain type.

use decision::{MeterName, Pattern, Period, Timestamp};
use machine::row::meter::{Meter, MeterState, Unit};

use crate::agent::nanoseconds;
use crate::proto::haltgate::admin::v1 as proto;
use crate::proto::haltgate::admin::v1::{MeterPeriod, MeterUnit};
use crate::validate::{ValidationError, id, known};

/// # Errors
/// Whatever is out of its range, by the name of its field.
pub fn read(message: &proto::Meter) -> Result<Meter, ValidationError> {
    let patterns = |field, texts: &[String]| {
        let read = texts.iter().map(|text| Pattern::parse(text));
        read.collect::<Result<_, _>>()
            .map_err(|why| ValidationError::new(field, why.to_string()))
    };
    let said = (known("unit", message.unit)?, known("period", message.period)?);
    let unit = Unit::ALL.iter().find(|it| unit(**it) == said.0);
    let period = Period::ALL.iter().find(|it| period(**it) == said.1);
    // What does not fit is out of range either way.
    let mut meter = Meter {
        name: id("name", MeterName::parse(&message.name))?,
        unit: *unit.ok_or_else(|| ValidationError::new("unit", "is needed"))?,
        period: *period.ok_or_else(|| ValidationError::new("period", "is needed"))?,
        offset_minutes: message.offset_minutes.try_into().unwrap_or(i16::MAX),
        tools: patterns("tools", &message.tools)?,
        models: patterns("models", &message.models)?,
        amount: message.amount,
        alerts: message
            .alerts
            .iter()
            .map(|it| u8::try_from(*it).unwrap_or(u8::MAX))
            .collect(),
    };
    meter.alerts.sort_unstable();
    meter
        .check()
        .map_err(|(field, why)| ValidationError::new(field, why))?;
    Ok(meter)
}

pub const fn unit(unit: Unit) -> MeterUnit {
    match unit {
        Unit::Usd => MeterUnit::Usd,
        Unit::Tokens => MeterUnit::Tokens,
        Unit::Calls => MeterUnit::Calls,
    }
}

pub const fn period(period: Period) -> MeterPeriod {
    match period {
        Period::Total => MeterPeriod::Total,
        Period::Hour => MeterPeriod::Hour,
        Period::Day => MeterPeriod::Day,
        Period::Week => MeterPeriod::Week,
        Period::Month => MeterPeriod::Month,
    }
}

pub(crate) fn state(state: &MeterState, now: Timestamp) -> proto::MeterState {
    let (meter, figures) = (&state.meter, state.at(now));
    let texts = |patterns: &[Pattern]| patterns.iter().map(ToString::to_string).collect();
    proto::MeterState {
        meter: Some(proto::Meter {
            name: meter.name.to_string(),
            unit: unit(meter.unit).into(),
            period: period(meter.period).into(),
            offset_minutes: meter.offset_minutes.into(),
            tools: texts(&meter.tools),
            models: texts(&meter.models),
            amount: meter.amount,
            alerts: meter.alerts.iter().copied().map(u32::from).collect(),
        }),
        period_start_ns: nanoseconds(figures.start),
        period_end_ns: figures.end(meter).map_or(0, nanoseconds),
        spent: figures.spent,
        held: figures.held,
        available: figures.available(meter),
    }
}

/// The meters of an account that a node sent, each beside its figures.
pub fn of_account(account: &proto::Account) -> impl Iterator<Item = (Meter, &proto::MeterState)> {
    account
        .meters
        .iter()
        .filter_map(|state| Some((read(state.meter.as_ref()?).ok()?, state)))
}

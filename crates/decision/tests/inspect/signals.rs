//! One argument through the inspectors.

#![expect(clippy::unwrap_used, reason = "a test that breaks says where")]

use decision::catalogue::{Dialect, Inspect, Kind};
use decision::inspect::Inspectors;
use decision::params::json::Value;
use decision::{Pattern, Signals};

/// Of the argument `it`.
pub fn inspect<'k>(kind: Kind, dialect: Dialect, known: impl IntoIterator<Item = &'k str>) -> Inspect {
    let known = known
        .into_iter()
        .map(|known| Pattern::parse(known).unwrap())
        .collect();
    Inspect {
        path: vec!["it".to_owned()],
        kind,
        allowlist: known,
        dialect,
        optional: false,
    }
}

/// An object is all the arguments; any other value is `it`.
pub fn params(value: Value<'_>) -> Value<'_> {
    match value {
        Value::Object(_) => value,
        _ => Value::Object(vec![("it".into(), value)]),
    }
}

pub fn of(inspect: Option<&Inspect>, value: Value<'_>) -> Signals {
    let params = params(value);
    let mut inspectors = Inspectors::default();
    let found = inspectors.arguments(inspect, &params);
    assert_eq!(inspectors.faults, 0, "{params:?}");
    found
}

//! Helpers that run the inspectors on a single argument.

#![expect(
    clippy::unwrap_used,
    reason = "test helpers should panic on invalid test data"
)]

use decision::catalog::{Dialect, Inspect, Kind};
use decision::inspect::Inspectors;
use decision::params::json::Value;
use decision::{Pattern, Signals};

/// Returns an inspection of the argument `it`.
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

/// Returns an object unchanged, and wraps any other value as `{"it": value}`.
pub fn params(value: Value<'_>) -> Value<'_> {
    match value {
        Value::Object(_) => value,
        _ => Value::Object(vec![("it".into(), value)]),
    }
}

/// Returns the signals for `value`, and asserts that no inspector panicked.
pub fn detect(inspect: Option<&Inspect>, value: Value<'_>) -> Signals {
    let params = params(value);
    let mut inspectors = Inspectors::default();
    let found = inspectors.inspect_all(inspect, &params);
    assert_eq!(inspectors.panics, 0, "{params:?}");
    found
}

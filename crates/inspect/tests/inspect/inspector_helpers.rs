//! Helpers that run the inspectors on a single argument.

use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Dialect, Inspect, Kind};
use haltgate_decision::{Pattern, Signal, Signals};
use haltgate_inspect::{Context, Inspectors};

/// The signals that depend on the tool's name or on facts about the machine.
pub const NEED_MORE_THAN_TEXT: Signals = Signals::from_slice(&[
    Signal::ToolUnlisted,
    Signal::PathUnsaved,
    Signal::ShellUnreadableScript,
]);

/// Returns the settings for inspecting an argument that is named `it`.
pub fn inspect<'a>(kind: Kind, dialect: Dialect, allowlist: impl IntoIterator<Item = &'a str>) -> Inspect {
    let allowlist = allowlist
        .into_iter()
        .map(|pattern| Pattern::parse(pattern).unwrap())
        .collect();
    Inspect {
        allowlist,
        dialect,
        ..Inspect::new(vec!["it".to_owned()], kind)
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
    detect_in(&Context::default(), inspect, value)
}

/// Returns the signals for `value` in the given context.
pub fn detect_in(context: &Context<'_>, inspect: Option<&Inspect>, value: Value<'_>) -> Signals {
    let params = params(value);
    let mut inspectors = Inspectors::default();
    let found = inspectors.begin(&params).run(inspect, context);
    assert_eq!(inspectors.panics, 0, "{params:?}");
    found
}

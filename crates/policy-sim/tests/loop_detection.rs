//! Runs the loop detectors on 295 short call sequences, and checks which detectors match at each
//! step and when the circuit breaker trips. The `notes` in `loop_detection.json` describe the
//! format of the cases.
//!
//! The detectors' settings are part of a guard.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

use haltgate_decision::params::json::Value;
use haltgate_decision::{Breakers, Digest, Loops, Reason, ToolName, ToolPattern};
use haltgate_policy_sim::BreakerSimulator;
use haltgate_state_machine::Guard;

#[test]
fn loop_detectors_match_the_table() {
    let text = std::fs::read("tests/loop_detection.json").unwrap();
    // The second argument is the maximum nesting depth.
    let table = Value::parse(&text, 16).unwrap();
    let cases = table.field("cases").and_then(Value::as_array).unwrap();
    let mut failures = Vec::new();
    for case in cases {
        let text = |name: &str| case.field(name).and_then(Value::as_str).unwrap();
        let base = match text("from") {
            "standard" => standard(&table),
            "off" => without_detectors(),
            other => panic!("unknown base settings: {other}"),
        };
        let guard = with_settings(base, case.field("set").unwrap());
        let actual = run(&guard, text("steps"));
        if actual != text("expect") {
            failures.push(format!(
                "{}:\n  expected {}\n  actual   {actual}",
                text("name"),
                text("expect")
            ));
        }
    }
    assert!(cases.len() >= 295);
    assert!(
        failures.is_empty(),
        "{} cases failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

/// The default guard differs from the table's `standard` settings only by allowing one more repeat.
#[test]
fn default_guard_is_more_lenient_than_the_standard_settings() {
    let text = std::fs::read("tests/loop_detection.json").unwrap();
    let table = Value::parse(&text, 16).unwrap();
    let changes = br#"{"max_repeat_calls": 4}"#;
    let expected = with_settings(standard(&table), &Value::parse(changes, 1).unwrap());
    assert_eq!(Guard::default(), expected);
}

#[test]
fn default_guard_lets_an_agent_recover_from_three_identical_failures() {
    let guard = Guard::default();
    assert_eq!(run(&guard, "edit/a~1 edit/a~1 edit/a~1 edit/b+2"), ",,,");
    assert_eq!(run(&guard, "edit/a~1 edit/a~1 edit/a~1 edit/a~1"), ",,,repeat!");
    assert_eq!(run(&guard, "s/a+1 s/a+1 s/a+1 s/a+1 s/a+1"), ",,,,repeat!");
}

#[test]
fn default_guard_allows_an_agent_with_one_tool_that_reports_no_outcomes() {
    let steps = Vec::from_iter((0..200).map(|command| format!("bash/{command}")));
    assert_eq!(run(&Guard::default(), &steps.join(" ")), ",".repeat(199));
}

fn standard(table: &Value<'_>) -> Guard {
    with_settings(without_detectors(), table.field("standard").unwrap())
}

fn without_detectors() -> Guard {
    Guard {
        max_repeat_calls: None,
        error_amplification: false,
        breakers: Breakers {
            result_aware: true,
            ..Breakers::off()
        },
        ..Guard::default()
    }
}

/// Applies a case's `overrides` to a guard.
fn with_settings(mut guard: Guard, overrides: &Value<'_>) -> Guard {
    let Value::Object(fields) = overrides else {
        panic!("{overrides:?}")
    };
    let mut loops = guard.breakers.loops.unwrap_or_default();
    for (name, value) in fields {
        let number = || match value {
            Value::Number(text) => text.parse::<u32>().unwrap(),
            other => panic!("{name}: {other:?}"),
        };
        // In the table, a limit of 0 disables its detector.
        let limit = || Some(number()).filter(|limit| *limit > 0);
        let flag = || matches!(value, Value::Bool(true));
        match &**name {
            "max_repeat_calls" => guard.max_repeat_calls = limit(),
            "error_amplification" => guard.error_amplification = flag(),
            "ignore_results" => guard.breakers.result_aware = !flag(),
            "polling_tools" => {
                let tools = value.as_array().unwrap().iter();
                guard.breakers.polling_tools = tools
                    .map(|tool| ToolPattern::parse(tool.as_str().unwrap()).unwrap())
                    .collect();
            }
            "warnings_before_trip" => loops.warnings_before_trip = number(),
            "loop_repeats" => loops.repeats = limit(),
            "max_repeats_same_result" => loops.max_repeats_same_result = limit(),
            "max_repeats_any_result" => loops.max_repeats_any_result = limit(),
            "max_polling_repeats" => loops.max_polling_repeats = limit(),
            "failure_excess_threshold" => loops.failure_excess_threshold = limit(),
            other => panic!("unknown setting: {other}"),
        }
    }
    guard.breakers.loops = Some(loops).filter(|loops| *loops != Loops::default());
    guard
}

/// Runs a case's steps and returns the result of each step, in the format of its `expect` field.
///
/// A step is `tool/arguments`, followed by `+` (succeeded), `~` (failed) or neither (not reported),
/// and then by the result if it is known. A step such as `@3+r` reports the outcome of step 3 late.
/// For example, `s/a+1 s/a~2` has two identical calls, of which the second fails.
///
/// The output has one comma-separated item per step. It is empty for an allowed call, and otherwise
/// lists the matching detectors, followed by `!` if the circuit breaker trips.
fn run(guard: &Guard, steps: &str) -> String {
    let mut session = BreakerSimulator::new(guard).unwrap();
    let mut actual: Vec<String> = Vec::new();
    for (number, step) in (1_u64..).zip(steps.split(' ').filter(|step| !step.is_empty())) {
        let end = step.find(['+', '~', '?']).unwrap_or(step.len());
        let (head, outcome) = step.split_at(end);
        let failed = match outcome.chars().next() {
            Some('+') => Some(false),
            Some('~') => Some(true),
            _ => None,
        };
        let result = outcome.get(1..).filter(|result| !result.is_empty());
        let result = result.map(|result| Digest::sha256(result.as_bytes()));
        if let Some(earlier) = head.strip_prefix('@') {
            let earlier: usize = earlier.parse().unwrap();
            // An empty item means that the earlier call was allowed, so it can be reported.
            if let (Some(failed), true) = (failed, actual[earlier - 1].is_empty()) {
                session.report(u64::try_from(earlier).unwrap(), failed, result);
            }
            actual.push(String::new());
            continue;
        }
        let (tool, arguments) = head.split_once('/').unwrap();
        let was_tripped = session.tripped;
        let reasons = session.evaluate(
            number,
            ToolName::parse(tool).unwrap(),
            Digest::sha256(arguments.as_bytes()),
        );
        if let (Some(failed), true) = (failed, reasons.is_empty()) {
            session.report(number, failed, result);
        }
        let names: Vec<&str> = reasons.iter().map(short_name).collect();
        let trips = if session.tripped && !was_tripped { "!" } else { "" };
        actual.push(names.join(" ") + trips);
    }
    actual.join(",")
}

fn short_name(reason: &Reason) -> &'static str {
    match reason {
        Reason::MaxRepeatExceeded => "repeat",
        Reason::RetryStorm => "storm",
        Reason::LoopDetected => "loop",
        Reason::CircuitOpen => "open",
        other => panic!("{other}"),
    }
}

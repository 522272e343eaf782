//! Tests the detectors that recognize a stuck agent, at their boundaries:
//!
//! - streak: too many consecutive calls to one tool
//! - error rate: too many failed calls
//!
//! A *result-aware* detector does not count a call as a repeat if its result has changed. A
//! *polling tool* is declared as one that is called repeatedly, and is exempt from these detectors.

use haltgate_decision::breaker::settings_and_detectors::{
    Breakers, BreakersError, Candidate, ErrorRate, Outcomes, RecentCall,
};
use haltgate_decision::params::inspect;
use haltgate_decision::value::digest::Digest;
use haltgate_decision::value::id::ToolName;
use haltgate_decision::value::money::PerBillion;
use haltgate_decision::value::wildcard_pattern::ToolPattern;
use proptest::prelude::*;

/// Parses a call that is written as `tool/arguments`, followed by an optional outcome and result.
/// For example, `s/q+r1` is a call to the tool `s` with the arguments `q`, which succeeded with the
/// result `r1`.
///
/// Empty arguments mean a call without a digest. The outcome is `+` for success, `~` for failure,
/// and `?` or nothing for pending.
fn call(text: &str) -> RecentCall {
    let (tool, rest) = text.split_once('/').unwrap();
    let end = rest.find(['+', '~', '?']).unwrap_or(rest.len());
    let (arguments, suffix) = rest.split_at(end);
    let params = format!(r#"{{"q":"{arguments}"}}"#);
    let inspected = inspect(params.as_bytes());
    let result = suffix.get(1..).filter(|result| !result.is_empty());
    RecentCall {
        tool: ToolName::parse(tool).unwrap(),
        digest: inspected.digest.filter(|_| !arguments.is_empty()),
        result: result.map(|result| Digest::sha256(result.as_bytes())),
    }
}

fn calls(text: &str) -> Vec<RecentCall> {
    text.split_whitespace().map(call).collect()
}

fn candidate(call: &RecentCall) -> Candidate<'_> {
    Candidate {
        tool: &call.tool,
        digest: call.digest,
    }
}

fn streak(name_streak: u32) -> Breakers {
    Breakers {
        name_streak: Some(name_streak),
        ..Breakers::off()
    }
}

fn result_aware(breakers: Breakers) -> Breakers {
    Breakers {
        result_aware: true,
        ..breakers
    }
}

fn polling(breakers: Breakers, tool: &str) -> Breakers {
    Breakers {
        polling_tools: vec![ToolPattern::parse(tool).unwrap()],
        ..breakers
    }
}

#[test]
fn streak_detector_matches_at_its_boundary() {
    // Columns: settings, calls that end with the current call, whether that call is denied.
    let rows = [
        (streak(1), "s/a", false),
        (Breakers::off(), "s/a~ s/a~ s/a~ s/a~ s/a~ s/a", false),
        (streak(3), "s/a s/b s/c", false),
        (streak(3), "s/a+ s/b+ s/c+ s/d", true),
        (streak(3), "s/a s/b r/a s/c s/d", false),
        (polling(streak(3), "s*"), "s/a s/b s/c s/d", false),
    ];
    for (breakers, text, expected) in rows {
        let mut recent = calls(text);
        let current = recent.pop().unwrap();
        let is_denied = breakers.name_repeat_exceeded(&recent, &candidate(&current));
        assert_eq!(is_denied, expected, "{text}");
    }
}

#[test]
fn repeat_count_restarts_when_the_result_changes() {
    let aware = || result_aware(Breakers::off());
    // Columns: description, settings, calls, number of preceding identical calls, expected repeats.
    let rows = [
        ("results are ignored", Breakers::off(), "s/a+1 s/a+2 s/a", 2, 2),
        ("the result is constant", aware(), "s/a+1 s/a+1 s/a+1 s/a", 3, 3),
        ("the last result is new", aware(), "s/a+1 s/a+1 s/a+2 s/a", 3, 1),
        (
            "the result is constant after a change",
            aware(),
            "s/a+1 s/a+2 s/a+2 s/a",
            3,
            2,
        ),
        (
            "the last result is pending",
            aware(),
            "s/a+1 s/a+2 s/a? s/a",
            3,
            2,
        ),
        ("no result is known", aware(), "s/a+ s/a+ s/a", 2, 2),
        (
            "more repeats than stored calls",
            aware(),
            "s/a+1 s/a+1 s/a",
            100,
            100,
        ),
        ("another call between", aware(), "s/a+1 s/b+2 s/a", 0, 0),
        (
            "a change before another call",
            aware(),
            "s/a+1 s/a+2 s/b+1 s/a+2 s/a",
            1,
            1,
        ),
        (
            "a polling tool never repeats",
            polling(Breakers::default(), "s"),
            "s/a+1 s/a+1 s/a",
            2,
            0,
        ),
    ];
    for (name, breakers, text, identical_calls, expected) in rows {
        let mut recent = calls(text);
        let current = recent.pop().unwrap();
        assert_eq!(
            breakers.repeats(identical_calls, &recent, &candidate(&current)),
            expected,
            "{name}: {text}"
        );
    }
}

/// Simulates a session with a repeat limit of 3, and returns the number of the first call that the
/// limit denies.
fn first_denied_call(breakers: &Breakers, calls: impl Iterator<Item = String>) -> Option<usize> {
    let mut recent: Vec<RecentCall> = Vec::new();
    let mut identical_calls = 0;
    for (index, text) in calls.enumerate() {
        let current = call(&text);
        let candidate = candidate(&current);
        if !recent.last().is_some_and(|last| candidate.is_same(last)) {
            identical_calls = 0;
        }
        let repeats = breakers.repeats(identical_calls, &recent, &candidate);
        if repeats >= 3 {
            return Some(index + 1);
        }
        identical_calls = repeats + 1;
        recent.push(current);
        // A session always remembers its last call.
        let keep = recent.len().saturating_sub(breakers.recent_needed().max(1));
        recent.drain(..keep);
    }
    None
}

/// A description, the settings, a generator for the Nth call, and the 1-based number of the denied
/// call.
type Scenario = (&'static str, Breakers, fn(u32) -> String, Option<usize>);

#[test]
fn productive_sessions_continue_and_loops_are_stopped() {
    let poll = |index: u32| format!("status/job+{index}");
    let rows: [Scenario; 5] = [
        ("a poller, not declared", Breakers::off(), poll, Some(4)),
        ("a poller", Breakers::default(), poll, None),
        (
            "a poller, declared",
            polling(Breakers::default(), "stat*"),
            poll,
            None,
        ),
        (
            "a poller whose job makes no progress",
            result_aware(Breakers::off()),
            |_| "status/job+7".to_owned(),
            Some(4),
        ),
        (
            "the same failing call repeated",
            Breakers::default(),
            |_| "search/latest~".to_owned(),
            Some(4),
        ),
    ];
    for (name, breakers, nth_call, expected) in rows {
        assert_eq!(
            first_denied_call(&breakers, (0..50).map(nth_call)),
            expected,
            "{name}"
        );
    }
}

#[test]
fn error_rate_trips_only_after_a_full_window() {
    // Columns: outcomes in order (`+` succeeded, `~` failed), window size, threshold
    // in percent, whether the circuit breaker trips.
    let rows = [
        ("", 1, 100, false),
        ("~", 1, 100, true),
        ("~~", 3, 50, false),
        ("~~+", 3, 50, true),
        ("+~+~", 4, 50, true),
        ("+~++", 4, 50, false),
        ("~~~~++++", 4, 1, false),
        ("++++~~~~", 4, 100, true),
        ("~", 2, 100, false),
        ("+++++~", 6, 17, false),
        ("+++++~", 6, 16, true),
    ];
    for (text, outcomes, percent, expected) in rows {
        let breakers = error_rate(outcomes, percent);
        assert_eq!(
            breakers.error_rate_exceeded(&parse_outcomes(text)),
            expected,
            "{text} {outcomes} {percent} %"
        );
        assert!(!Breakers::default().error_rate_exceeded(&parse_outcomes(text)));
    }
    let long = "+".repeat(30) + &"~".repeat(64);
    assert!(error_rate(64, 100).error_rate_exceeded(&parse_outcomes(&long)));
    assert!(!error_rate(64, 100).error_rate_exceeded(&parse_outcomes(&"~".repeat(63))));
    assert!(!error_rate(0, 0).error_rate_exceeded(&parse_outcomes("~")));
}

fn error_rate(outcomes: u32, percent: u8) -> Breakers {
    Breakers {
        error_rate: Some(ErrorRate {
            outcomes,
            ratio: PerBillion::from_percent(percent).unwrap(),
        }),
        ..Breakers::off()
    }
}

fn parse_outcomes(text: &str) -> Outcomes {
    text.chars().fold(Outcomes::default(), |outcomes, suffix| {
        outcomes.with(suffix == '~')
    })
}

#[test]
fn consecutive_denials_trip_at_the_threshold() {
    let breakers = Breakers {
        denials: Some(3),
        ..Breakers::off()
    };
    assert!(!breakers.denials_exceeded(2));
    assert!(breakers.denials_exceeded(3));
    assert!(!Breakers::default().denials_exceeded(u32::MAX));
}

#[test]
fn validation_names_the_out_of_range_setting() {
    let rows = [
        ("name_streak", streak(0)),
        ("name_streak", streak(65)),
        ("error_rate.outcomes", error_rate(0, 50)),
        ("error_rate.outcomes", error_rate(65, 50)),
        ("error_rate.ratio", error_rate(5, 0)),
        (
            "denials",
            Breakers {
                denials: Some(0),
                ..Breakers::off()
            },
        ),
        (
            "polling_tools",
            Breakers {
                polling_tools: vec![ToolPattern::parse("*").unwrap(); 65],
                ..Breakers::off()
            },
        ),
    ];
    for (field, breakers) in rows {
        assert_eq!(breakers.check(), Err(BreakersError { field }), "{breakers:?}");
    }
    assert_eq!(Breakers::default().check(), Ok(()));
}

#[test]
fn recent_needed_matches_the_detector_windows() {
    assert_eq!(Breakers::off().recent_needed(), 0);
    assert_eq!(streak(20).recent_needed(), 20);
    assert_eq!(result_aware(Breakers::off()).recent_needed(), 2);
}

#[test]
fn cbor_encoding_is_stable() {
    let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let recent_call = RecentCall {
        tool: ToolName::parse("s").unwrap(),
        digest: None,
        result: None,
    };
    let bytes = minicbor::to_vec(&recent_call).unwrap();
    assert_eq!(minicbor::decode::<RecentCall>(&bytes).unwrap(), recent_call);
    assert_eq!(hex(bytes), "816173");
    let bytes = minicbor::to_vec(Breakers::default()).unwrap();
    assert_eq!(minicbor::decode::<Breakers>(&bytes).unwrap(), Breakers::default());
    assert_eq!(hex(bytes), "87f6f6f6f580860205081418240cf4");
    assert_eq!(hex(minicbor::to_vec(parse_outcomes("~+~")).unwrap()), "820503");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn detector_invariants_hold_for_any_settings_and_calls(
        breakers in any_settings(),
        recent in proptest::collection::vec(any_call(), 0..80),
        current in any_call(),
        identical_calls: u32,
    ) {
        let call = candidate(&current);
        // No detector matches if all detectors are disabled or every tool is a polling tool.
        for disabled in [Breakers::off(), polling(breakers.clone(), "*")] {
            prop_assert!(!disabled.name_repeat_exceeded(&recent, &call));
        }
        prop_assert!(breakers.repeats(identical_calls, &recent, &call) <= identical_calls);
        // The result depends only on the last `recent_needed()` calls.
        if breakers.check().is_ok() {
            let needed = &recent[recent.len().saturating_sub(breakers.recent_needed())..];
            prop_assert_eq!(
                breakers.name_repeat_exceeded(&recent, &call),
                breakers.name_repeat_exceeded(needed, &call)
            );
        }
    }
}

fn any_call() -> impl Strategy<Value = RecentCall> {
    "[ab]/[xyz]?([+~][1-3]?)?".prop_map(|text| call(&text))
}

fn any_settings() -> impl Strategy<Value = Breakers> {
    let number = prop_oneof![4 => 0_u32..12, 1 => any::<u32>()];
    (proptest::option::of(number), any::<bool>()).prop_map(|(name_streak, result_aware)| Breakers {
        name_streak,
        result_aware,
        ..Breakers::off()
    })
}

//! Tests the detectors that recognize a stuck agent, at their boundaries:
//!
//! - streak: too many consecutive calls to one tool
//! - retry storm: many calls to one tool that make no progress
//! - cycle: a sequence of calls that repeats
//! - error rate: too many failed calls
//!
//! A *result-aware* detector does not count a call as a repeat if its result has changed. A
//! *polling tool* is declared as one that is called repeatedly, and is exempt from these detectors.

use haltgate_decision::breaker::settings_and_detectors::{
    Breakers, BreakersError, Candidate, Cycle, ErrorRate, Number, Outcome, Outcomes, RecentCall, Storm,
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
/// The arguments `#3` mean `{"page":3}`, and empty arguments mean a call without a digest. The
/// outcome is `+` for success, `~` for failure, and `?` or nothing for pending.
fn call(text: &str) -> RecentCall {
    let (tool, rest) = text.split_once('/').unwrap();
    let end = rest.find(['+', '~', '?']).unwrap_or(rest.len());
    let (arguments, suffix) = rest.split_at(end);
    let params = match arguments.strip_prefix('#') {
        Some(page) => format!(r#"{{"page":{page},"q":"x"}}"#),
        None => format!(r#"{{"q":"{arguments}"}}"#),
    };
    let inspected = inspect(params.as_bytes());
    let result = suffix.get(1..).filter(|result| !result.is_empty());
    RecentCall {
        tool: ToolName::parse(tool).unwrap(),
        digest: inspected.digest.filter(|_| !arguments.is_empty()),
        outcome: match suffix.get(..1) {
            Some("+") => Outcome::Succeeded,
            Some("~") => Outcome::Failed,
            _ => Outcome::Pending,
        },
        result: result.map(|result| Digest::sha256(result.as_bytes())),
        numbers: inspected.numbers(&[]),
    }
}

fn calls(text: &str) -> Vec<RecentCall> {
    text.split_whitespace().map(call).collect()
}

fn candidate(call: &RecentCall) -> Candidate<'_> {
    Candidate {
        tool: &call.tool,
        digest: call.digest,
        numbers: &call.numbers,
    }
}

/// Returns the names of the detectors that match the last call, given that the earlier calls were
/// allowed.
fn matching_detectors(breakers: &Breakers, text: &str) -> String {
    let mut recent = calls(text);
    let current = recent.pop().unwrap();
    let call = candidate(&current);
    let rows = [
        ("streak", breakers.name_repeat_exceeded(&recent, &call)),
        ("storm", breakers.retry_storm(&recent, &call)),
        ("loop", breakers.loop_detected(&recent, &call)),
    ];
    let names: Vec<_> = rows
        .iter()
        .filter(|(_, matched)| *matched)
        .map(|(name, _)| *name)
        .collect();
    names.join(" ")
}

/// Returns the default storm and cycle detectors, which treat a changing result as progress.
fn lenient() -> Breakers {
    Breakers {
        storm: Some(Storm::default()),
        cycle: Some(Cycle::default()),
        result_aware: true,
        ..Breakers::off()
    }
}

/// Returns the settings of AgentBrake, another loop detector. They ignore results and treat
/// distinct calls as progress only if two of them succeeded.
fn strict() -> Breakers {
    Breakers {
        result_aware: false,
        storm: Some(Storm {
            successes: 2,
            ..Storm::default()
        }),
        ..lenient()
    }
}

fn streak(name_streak: u32) -> Breakers {
    Breakers {
        name_streak: Some(name_streak),
        ..Breakers::off()
    }
}

fn storm(change: impl Fn(&mut Storm)) -> Breakers {
    let mut storm = Storm {
        successes: 2,
        ..Storm::default()
    };
    change(&mut storm);
    Breakers {
        storm: Some(storm),
        ..Breakers::off()
    }
}

fn cycle(longest: u32, rounds: u32) -> Breakers {
    Breakers {
        cycle: Some(Cycle { longest, rounds }),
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

/// Columns: settings | calls, ending with the current call | matching detectors | description.
///
/// The function `settings` defines the keywords of the first column, and the function `call`
/// defines the notation of the second. `loop` in the third column is the cycle detector.
const BOUNDARY_CASES: &str = r#"
strict                  | s/a                                           |        | no earlier calls
off                      | s/a~ s/a~ s/a~ s/a~ s/a~ s/a                  |        | all detectors are disabled
streak=3                 | s/a s/b s/c                                   |        | streak at the limit
streak=3                 | s/a+ s/b+ s/c+ s/d                            | streak | streak over the limit
streak=3                 | s/a s/b r/a s/c s/d                           |        | another tool breaks the streak
streak=3 polling=s*      | s/a s/b s/c s/d                               |        | a polling tool has no streak
strict                  | s/a~ s/b~ s/c~ s/d                            |        | fourth call to the tool
strict                  | s/a~ s/b~ s/c~ s/d~ s/e                       | storm  | fifth call to the tool
strict                  | s/a~ r/a s/b~ r/b s/c~ r/c s/d~ r/d s/e       | storm  | other tools in between
strict                  | s/a~ r/a r/b r/c s/b~ r/d s/c~ r/e r/f s/d~ s/e |        | the first call has left the window
storm window=5           | s/a~ s/b~ s/c~ r/a s/d~ s/e                   |        | a narrow window
strict                  | s/a~ s/b~ s/c~ s/d~ s/e~ r/a                  |        | the current call uses another tool
storm count-alone        | s/#1+ s/#2+ s/#3+ s/#4+ s/#5                  | storm  | fifth call, ignoring progress
strict                  | s/#1 s/#2 s/#3 s/#4 s/#5                      |        | increasing pages without outcomes
strict                  | s/#2 s/#1 s/#0 s/#-1 s/#-2                    |        | decreasing pages past zero
strict                  | s/#1 s/#1.5 s/#2 s/#25e-1 s/#3                |        | pages mix floats and integers
strict                  | s/#1 s/#2 s/#2 s/#3 s/#4                      | storm  | a repeated page
strict                  | s/#1 s/#2 s/#3 s/#4 s/#1                      | storm  | a return to an earlier page
strict                  | s/#false s/#true s/#2 s/#3 s/#4               | storm  | a Boolean page number
strict                  | s/#1 s/#2 s/#"3" s/#4 s/#5                    | storm  | a string page number
strict                  | s/#1 s/#2 s/x s/#3 s/#4                       | storm  | one call without the number
storm calls=2            | s/#1 s/#2                                     | storm  | two calls are not enough for progress
storm calls=2            | s/#1 s/#2 s/#3                                |        | three calls are enough for progress
strict                  | s/#1+ s/#2+ s/#3~ s/#4 s/#5                   |        | fewer failures than successes
strict                  | s/#1+ s/#2+ s/#3~ s/#4~ s/#5                  | storm  | as many failures as successes
strict                  | s/#1~ s/#2~ s/#3~ s/#4~ s/#5                  | storm  | a counter in a failing call
storm failing-progress   | s/#1~ s/#2~ s/#3~ s/#4~ s/#5                  |        | a counter in a failing call, with failing_progress
strict                  | s/a+ s/b s/c+ s/d s/e                         |        | distinct and two succeeded
strict                  | s/a+ s/b s/c s/d s/e                          | storm  | distinct and one succeeded
strict                  | s/a+ s/b+ s/c+ s/d~ s/e                       | storm  | distinct and one failed
strict                  | s/a+ s/b+ s/c+ s/d+ s/a                       |        | four of five distinct
strict                  | s/a+ s/b+ s/c+ s/a+ s/b                       | storm  | three of five distinct
strict                  | s/+ s/+ s/+ s/+ s/                            | storm  | calls without arguments are identical
strict                  | s/a+1 s/a+2 s/a+3 s/a+4 s/a                   | storm  | the same call, results change
strict result-aware     | s/a+1 s/a+2 s/a+3 s/a+4 s/a                   |        | changing results, result-aware
strict result-aware     | s/a+1 s/a+1 s/a+2 s/a+3 s/a                   |        | two earlier results are equal
strict result-aware     | s/a+1 s/a+2 s/a+3 s/a+3 s/a                   | storm  | the last two results are equal
strict result-aware     | s/a+ s/a+ s/a+ s/a+ s/a                       | storm  | results unknown
strict polling=s        | s/a~ s/a~ s/a~ s/a~ s/a                       |        | a polling tool
strict                  | a/ b/ a/ b/                                   |        | two complete rounds
strict                  | a/ b/ a/ b/ a/                                | loop   | a third round begins
strict                  | a/ b/ a/ b/ c/                                |        | a different call ends the cycle
strict                  | a/ b/ a/ b/ a/ b/                             | loop   | the third round continues
cycle=2x2                | s/a s/b s/a s/b s/a                           | loop   | alternating arguments
cycle=4x2                | a/1 b/1 a/2 b/2 a/3                           |        | different arguments in each round
cycle=4x2                | x/ a/ b/ c/ d/ a/ b/ c/ d/ a/                 | loop   | cycle of four calls
cycle=3x2                | a/ b/ c/ d/ a/ b/ c/ d/ a/                    |        | cycle of four calls, longest is three
cycle=4x2                | a/ b/ c/ d/ e/ a/ b/ c/ d/ e/ a/              |        | cycle of five calls
cycle=4x2                | a/ a/ a/ a/ a/                                |        | a single repeated call is not a cycle
cycle=3x2                | a/ a/ b/ a/ a/ b/ a/                          | loop   | a round with one call twice
cycle=2x3                | a/ b/ a/ b/ a/ b/                             |        | three rounds may run
cycle=2x3                | a/ b/ a/ b/ a/ b/ a/                          | loop   | three rounds ran
cycle=2x1                | a/ b/ a/                                      | loop   | one round ran
strict                  | a/+1 b/+1 a/+2 b/+1 a/                        | loop   | results change each round
strict result-aware     | a/+1 b/+1 a/+2 b/+1 a/                        |        | changing results, result-aware
strict result-aware     | a/+1 b/+1 a/+1 b/+1 a/                        | loop   | constant results, result-aware
strict polling=b        | a/ b/ a/ b/ a/                                |        | a cycle that includes a polling tool
lenient                  | s/a s/b s/c s/d s/e                           |        | distinct calls without outcomes
lenient                  | s/a+ s/b+ s/c~ s/d s/e                        | storm  | one of them failed
lenient                  | s/a s/b s/a s/b s/a                           | storm loop | few distinct calls without outcomes
lenient                  | s/a+1 s/a+2 s/a+3 s/a+4 s/a                   |        | a poller
"#;

/// Parses settings from space-separated keywords. Detectors that are not mentioned are disabled.
fn settings(keywords: &str) -> Breakers {
    keywords
        .split_whitespace()
        .fold(Breakers::off(), |breakers, keyword| {
            let (name, value) = keyword.split_once('=').unwrap_or((keyword, ""));
            let storm_with =
                |change: fn(&mut Storm, u32)| storm(|storm| change(storm, value.parse().unwrap()));
            match name {
                "off" => breakers,
                "lenient" => lenient(),
                "strict" => strict(),
                "streak" => streak(value.parse().unwrap()),
                "storm" => storm(|_| {}),
                "count-alone" => storm(|storm| storm.progress_aware = false),
                "failing-progress" => storm(|storm| storm.failing_progress = true),
                "window" => storm_with(|storm, window| storm.window = window),
                "calls" => storm_with(|storm, calls| storm.calls = calls),
                "cycle" => {
                    let (longest, rounds) = value.split_once('x').unwrap();
                    cycle(longest.parse().unwrap(), rounds.parse().unwrap())
                }
                "result-aware" => result_aware(breakers),
                "polling" => polling(breakers, value),
                other => panic!("{other}"),
            }
        })
}

#[test]
fn detectors_match_at_their_boundaries() {
    let mut rows = 0;
    for row in BOUNDARY_CASES.lines().filter(|row| !row.is_empty()) {
        let fields: Vec<_> = row.split('|').map(str::trim).collect();
        let [keywords, calls, expected, description] = fields[..] else {
            panic!("{row}")
        };
        let breakers = settings(keywords);
        assert_eq!(breakers.check(), Ok(()), "{description}");
        assert_eq!(
            matching_detectors(&breakers, calls),
            expected,
            "{description}: {calls}"
        );
        rows += 1;
    }
    assert_eq!(rows, 61);
}

#[test]
fn repeat_count_restarts_when_the_result_changes() {
    let aware = || result_aware(lenient());
    // Columns: description, settings, calls, number of preceding identical calls, expected repeats.
    let rows = [
        ("results are ignored", strict(), "s/a+1 s/a+2 s/a", 2, 2),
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
            polling(lenient(), "s"),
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
/// repeat limit or a detector denies.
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
        let denied = repeats >= 3
            || breakers.name_repeat_exceeded(&recent, &candidate)
            || breakers.retry_storm(&recent, &candidate)
            || breakers.loop_detected(&recent, &candidate);
        if denied {
            return Some(index + 1);
        }
        identical_calls = repeats + 1;
        recent.push(current);
        let keep = recent.len().saturating_sub(breakers.recent_needed());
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
    let rows: [Scenario; 16] = [
        ("a poller, not declared", strict(), poll, Some(4)),
        ("a poller", lenient(), poll, None),
        ("a poller, declared", polling(lenient(), "stat*"), poll, None),
        ("a poller, result-aware", result_aware(lenient()), poll, None),
        (
            "a poller whose job makes no progress",
            result_aware(lenient()),
            |_| "status/job+7".to_owned(),
            Some(4),
        ),
        (
            "a poller that waits in between",
            result_aware(lenient()),
            |index| {
                if index % 2 == 0 {
                    format!("status/job+{index}")
                } else {
                    "wait/+".to_owned()
                }
            },
            Some(10),
        ),
        (
            "a poller that waits, with both tools declared",
            polling(lenient(), "*"),
            |index| {
                if index % 2 == 0 {
                    format!("status/job+{index}")
                } else {
                    "wait/+".to_owned()
                }
            },
            None,
        ),
        ("a paginator", lenient(), |index| format!("list/#{index}+"), None),
        (
            "a paginator without reported outcomes",
            lenient(),
            |index| format!("list/#{index}"),
            None,
        ),
        (
            "a paginator in reverse order",
            lenient(),
            |index| format!("list/#{}+", 50 - i64::from(index)),
            None,
        ),
        (
            "a paginator with occasional failures",
            lenient(),
            |index| format!("list/#{index}{}", if index % 4 == 3 { "~" } else { "+" }),
            None,
        ),
        (
            "a crawler",
            lenient(),
            |index| format!("fetch/page{index}+"),
            None,
        ),
        (
            "a crawler whose calls fail",
            lenient(),
            |index| format!("fetch/page{index}~"),
            Some(5),
        ),
        (
            "the same failing call repeated",
            lenient(),
            |_| "search/latest~".to_owned(),
            Some(4),
        ),
        (
            "a retry storm",
            lenient(),
            |index| format!("search/attempt{index}~"),
            Some(5),
        ),
        (
            "A, B, A, B",
            lenient(),
            |index| {
                if index % 2 == 0 {
                    "a/+".to_owned()
                } else {
                    "b/+".to_owned()
                }
            },
            Some(5),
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
    // Columns: outcomes in order (`+` succeeded, `~` failed, `.` pending), window size, threshold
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
        ("~.~..", 2, 100, true),
        ("~.", 2, 100, false),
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
        assert!(!lenient().error_rate_exceeded(&parse_outcomes(text)));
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
        outcomes.with(match suffix {
            '+' => Outcome::Succeeded,
            '~' => Outcome::Failed,
            _ => Outcome::Pending,
        })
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
    assert!(!lenient().denials_exceeded(u32::MAX));
}

#[test]
fn validation_names_the_out_of_range_setting() {
    let rows = [
        ("name_streak", streak(0)),
        ("name_streak", streak(65)),
        ("storm.window", storm(|storm| storm.window = 65)),
        ("storm.window", storm(|storm| storm.window = 1)),
        ("storm.calls", storm(|storm| storm.calls = 1)),
        ("storm.calls", storm(|storm| storm.calls = 11)),
        ("storm.progress_calls", storm(|storm| storm.progress_calls = 1)),
        ("cycle.longest", cycle(1, 2)),
        ("cycle.longest", cycle(9, 2)),
        ("cycle.rounds", cycle(4, 0)),
        ("cycle.rounds", cycle(4, 17)),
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
    assert_eq!(cycle(4, 16).check(), Ok(()));
    assert_eq!(Breakers::default().check(), Ok(()));
    assert_eq!(lenient().check(), Ok(()));
}

#[test]
fn recent_needed_matches_the_detector_windows() {
    assert_eq!(Breakers::off().recent_needed(), 0);
    assert_eq!(lenient().recent_needed(), 9);
    assert_eq!(streak(20).recent_needed(), 20);
    assert_eq!(cycle(8, 8).recent_needed(), 64);
    assert_eq!(result_aware(Breakers::off()).recent_needed(), 2);
}

#[test]
fn numeric_arguments_preserve_order_and_hash_their_names() {
    let numbers = |text: &str| {
        let params = format!(r#"{{"n":{text}}}"#);
        inspect(params.as_bytes()).numbers(&[])
    };
    let ascending = [
        "-1e308",
        "-9223372036854775808",
        "-3",
        "-2.5",
        "-1e-300",
        "0",
        "5e-324",
        "0.5",
        "1",
        "1.5",
        "2",
        "9007199254740991",
        "9007199254740993.5",
        "1e300",
    ];
    for pair in ascending.windows(2) {
        let values: Vec<_> = pair.iter().map(|text| numbers(text)[0].value).collect();
        assert!(values[0] < values[1], "{pair:?} {values:?}");
    }
    assert_eq!(numbers("1"), numbers("1.0"));
    assert_eq!(numbers("-0.0"), numbers("0"));
    for non_number in [r#""3""#, "true", "null", "[1]", r#"{"n":1}"#] {
        assert_eq!(numbers(non_number), [], "{non_number}");
    }
    // An integer that overflows a double is a valid argument but has no sort key.
    assert_eq!(numbers(&"9".repeat(400)), []);

    let many = inspect(br#"{"j":1,"i":1,"h":1,"g":1,"f":1,"e":1,"d":1,"c":1,"b":1,"a":true}"#).numbers(&[]);
    assert_eq!(many.len(), 8);
    assert_eq!(many.first(), Some(&Number::new("b", many[0].value)));
    assert_eq!(Number::new("page", 0).key, 0x3660_315a_9af3_df25);
    assert_eq!(inspect(b"[1]").numbers(&[]), []);
}

#[test]
fn cbor_encoding_is_stable() {
    let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let recent_call = RecentCall {
        tool: ToolName::parse("s").unwrap(),
        digest: None,
        outcome: Outcome::Failed,
        result: None,
        numbers: vec![Number { key: 1, value: -1 }],
    };
    let bytes = minicbor::to_vec(&recent_call).unwrap();
    assert_eq!(minicbor::decode::<RecentCall>(&bytes).unwrap(), recent_call);
    assert_eq!(hex(bytes), "856173f602f681820120");
    let bytes = minicbor::to_vec(lenient()).unwrap();
    assert_eq!(minicbor::decode::<Breakers>(&bytes).unwrap(), lenient());
    assert_eq!(hex(bytes), "89f687050af503f41a2faf080000820402f6f6f580f6f4");
    let bytes = minicbor::to_vec(Breakers::default()).unwrap();
    assert_eq!(minicbor::decode::<Breakers>(&bytes).unwrap(), Breakers::default());
    assert_eq!(hex(bytes), "89f6f6f6f6f6f58087020508141824f60cf4");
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
            prop_assert!(!disabled.retry_storm(&recent, &call));
            prop_assert!(!disabled.loop_detected(&recent, &call));
        }
        prop_assert!(breakers.repeats(identical_calls, &recent, &call) <= identical_calls);
        // The result depends only on the last `recent_needed()` calls.
        if breakers.check().is_ok() {
            let needed = &recent[recent.len().saturating_sub(breakers.recent_needed())..];
            prop_assert_eq!(
                breakers.name_repeat_exceeded(&recent, &call),
                breakers.name_repeat_exceeded(needed, &call)
            );
            prop_assert_eq!(breakers.retry_storm(&recent, &call), breakers.retry_storm(needed, &call));
            prop_assert_eq!(breakers.loop_detected(&recent, &call), breakers.loop_detected(needed, &call));
        }
        // Taking progress or results into account can only remove denials.
        let counting = Breakers {
            storm: breakers.storm.map(|storm| Storm { progress_aware: false, ..storm }),
            ..breakers.clone()
        };
        prop_assert!(counting.retry_storm(&recent, &call) >= breakers.retry_storm(&recent, &call));
        let aware = result_aware(breakers.clone());
        prop_assert!(breakers.retry_storm(&recent, &call) >= aware.retry_storm(&recent, &call));
        prop_assert!(breakers.loop_detected(&recent, &call) >= aware.loop_detected(&recent, &call));
    }
}

fn any_call() -> impl Strategy<Value = RecentCall> {
    "[ab]/(#[0-3]|[xy])?([+~][1-3]?)?".prop_map(|text| call(&text))
}

fn any_settings() -> impl Strategy<Value = Breakers> {
    let number = || prop_oneof![4 => 0_u32..12, 1 => any::<u32>()];
    let ratio = (0_u8..=100).prop_map(|percent| PerBillion::from_percent(percent).unwrap());
    let storm = (
        number(),
        number(),
        any::<(bool, bool)>(),
        number(),
        number(),
        ratio,
    )
        .prop_map(
            |(calls, window, (progress_aware, failing_progress), progress_calls, successes, distinct)| {
                Storm {
                    calls,
                    window,
                    progress_aware,
                    progress_calls,
                    failing_progress,
                    distinct,
                    successes,
                }
            },
        );
    let cycle = (number(), number()).prop_map(|(longest, rounds)| Cycle { longest, rounds });
    (
        proptest::option::of(number()),
        proptest::option::of(storm),
        proptest::option::of(cycle),
        any::<bool>(),
    )
        .prop_map(|(name_streak, storm, cycle, result_aware)| Breakers {
            name_streak,
            storm,
            cycle,
            result_aware,
            ..Breakers::off()
        })
}

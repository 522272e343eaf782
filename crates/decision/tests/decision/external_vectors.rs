//! Tests against external data sets: the published SP/1.0 test vectors, 10,000 results of the
//! SP/1.0 reference implementation, and 1,500 call sequences evaluated by AgentBrake (another loop
//! detector).
//!
//! The files are not in this repository, so the tests are ignored by default. To run them, set
//! `HALTGATE_CONFORMANCE` to the directory that contains the files and pass `--ignored`.
//! The suite `vectors` selects them by the prefix `published_`.
//!
//! `sp1_vectors.rs` has a copy of the 29 SP/1.0 vectors, and `loop_detectors.rs` has cases for the
//! detectors. Those tests always run.

use std::io::Read as _;
use std::path::Path;

use haltgate_conformance::Check;
use haltgate_decision::breaker::settings_and_detectors::{Breakers, Candidate, RecentCall};
use haltgate_decision::params::json::Value;
use haltgate_decision::params::{canonical_json, inspect};
use haltgate_decision::value::id::ToolName;
use haltgate_decision::value::money::NanoUsd;
use haltgate_decision::value::wildcard_pattern::ToolPattern;

use crate::test_data::data_dir;

#[test]
#[ignore = "requires external test data in the directory HALTGATE_CONFORMANCE"]
fn published_vectors_pass_with_their_digests() {
    let data_dir = data_dir();
    let mut vectors = 0;
    for name in ["conformance.json", "conformance-1.0.1.json"] {
        let text = std::fs::read(data_dir.join(name)).expect("failed to read the test vector file");
        for outcome in haltgate_conformance::run_file(&text).expect("invalid JSON") {
            assert!(outcome.passed(), "{outcome:#?}");
            assert_eq!(outcome.canonical_hash, Check::Equal, "{}", outcome.name);
            assert_eq!(outcome.vector_hash, Check::Equal, "{}", outcome.name);
            vectors += 1;
        }
    }
    assert_eq!(vectors, 29);
}

#[test]
#[ignore = "requires external test data in the directory HALTGATE_CONFORMANCE"]
fn published_reference_results_match_for_10000_random_cases() {
    let data_dir = data_dir();
    let text = decompress(&data_dir.join("decide_vectors.jsonl.gz"));
    let mut cases = 0;
    for line in text.lines() {
        for outcome in haltgate_conformance::run_file(line.as_bytes()).expect("invalid JSON") {
            assert!(outcome.passed(), "{line}\n{outcome:#?}");
            assert_eq!(outcome.reason, Check::Equal);
            cases += 1;
        }
    }
    assert_eq!(cases, 10_000);
}

#[test]
#[ignore = "requires external test data in the directory HALTGATE_CONFORMANCE"]
fn published_agentbrake_results_match_for_1500_sequences() {
    let data_dir = data_dir();
    let text = decompress(&data_dir.join("detector_vectors.jsonl.gz"));
    let mut steps = 0;
    for line in text.lines() {
        steps += check_sequence(&Value::parse(line.as_bytes(), 64).expect("invalid JSON"));
    }
    assert_eq!((text.lines().count(), steps), (1_500, 12_697));
}

/// Checks that our detectors match on the same steps of a sequence as AgentBrake's did. Returns the
/// number of steps.
fn check_sequence(case: &Value<'_>) -> usize {
    let config = case.field("config").expect("missing field `config`");
    let loop_threshold: u32 = number(config, "loop_threshold");
    let budget: NanoUsd = number(config, "budget_usd");
    let breakers = Breakers::off();
    let allowed: Vec<ToolPattern> = items(config, "allowed_tools")
        .iter()
        .map(|tool| {
            ToolPattern::parse(tool.as_str().expect("the tool name is not a string"))
                .expect("invalid tool pattern")
        })
        .collect();

    let (mut recent, mut consecutive, mut spent) = (Vec::<RecentCall>::new(), 0, NanoUsd::ZERO);
    for step in items(case, "steps") {
        let current = call(step);
        let candidate = Candidate {
            tool: &current.tool,
            digest: current.digest,
        };
        if !recent.last().is_some_and(|last| candidate.is_same(last)) {
            consecutive = 0;
        }
        let repeats = breakers.repeats(consecutive, &recent, &candidate);
        spent = spent
            .checked_add(number(step, "cost_usd"))
            .expect("the total cost overflowed");
        // Each row has the name of an AgentBrake flag and whether our equivalent check matches.
        let rows = [
            (
                "escalation",
                !allowed.iter().any(|pattern| pattern.matches(candidate.tool)),
            ),
            // AgentBrake's threshold includes the current call, but `repeats` counts only earlier
            // calls.
            ("loop", repeats >= loop_threshold - 1),
            ("budget", spent > budget),
        ];
        let expected = step.field("expect").expect("missing field `expect`");
        for (flag, matched) in rows {
            assert_eq!(
                Some(&Value::Bool(matched)),
                expected.field(flag),
                "{flag}\n{recent:#?}\n{step:?}"
            );
        }
        consecutive += 1;
        recent.push(current);
    }
    items(case, "steps").len()
}

fn call(step: &Value<'_>) -> RecentCall {
    let arguments = canonical_json(step.field("args").expect("missing field `args`"))
        .expect("the arguments contain a non-finite number");
    let inspected = inspect(arguments.as_bytes());
    RecentCall {
        tool: ToolName::parse(text(step, "name")).expect("invalid tool name"),
        digest: inspected.digest,
        result: None,
    }
}

fn items<'a>(value: &'a Value<'a>, field: &str) -> &'a [Value<'a>] {
    value
        .field(field)
        .and_then(Value::as_array)
        .expect("the field is missing or is not an array")
}

fn text<'a>(value: &'a Value<'a>, field: &str) -> &'a str {
    value
        .field(field)
        .and_then(Value::as_str)
        .expect("the field is missing or is not a string")
}

fn number<T: std::str::FromStr>(value: &Value<'_>, field: &str) -> T {
    let Some(Value::Number(text)) = value.field(field) else {
        panic!("{field} is missing or is not a number")
    };
    text.parse().ok().expect("the number is out of range")
}

fn decompress(path: &Path) -> String {
    let compressed = std::fs::File::open(path).expect("failed to open the compressed test data");
    let mut text = String::new();
    flate2::read::GzDecoder::new(compressed)
        .read_to_string(&mut text)
        .expect("failed to decompress the test data");
    text
}

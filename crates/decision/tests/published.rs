//! The published SP/1.0 files, the reference's 10,000 answers and AgentBrake's to 1,500 sequences.
//!
//! They live outside the project: `HALTGATE_CONFORMANCE` names their folder, and `scripts/tests` runs these tests where
//! it is there. The project's own table of the same 29 vectors is in `vectors.rs`, that of the detectors in
//! `behaviour.rs`; both always run.

#![expect(clippy::expect_used, clippy::panic, reason = "a test that breaks says where")]

#[path = "inspect/signals.rs"]
mod signals;

use std::io::Read as _;
use std::path::{Path, PathBuf};

use conformance::Check;
use decision::breaker::patterns::{Breakers, Candidate, Outcome, RecentCall, Storm};
use decision::catalogue::{Dialect, Kind};
use decision::params::json::Value;
use decision::params::{canonical_json, inspect};
use decision::value::id::ToolName;
use decision::value::money::NanoUsd;
use decision::value::pattern::ToolPattern;
use decision::{Signal, Signals};

#[test]
#[ignore = "needs the published files: HALTGATE_CONFORMANCE names their folder"]
fn published_vectors_hold_with_their_digests() {
    let folder = folder();
    let mut vectors = 0;
    for name in ["conformance.json", "conformance-1.0.1.json"] {
        let text = std::fs::read(folder.join(name)).expect("a published file");
        for outcome in conformance::run_file(&text).expect("JSON") {
            assert!(outcome.passed(), "{outcome:#?}");
            assert_eq!(outcome.canonical_hash, Check::Equal, "{}", outcome.name);
            assert_eq!(outcome.vector_hash, Check::Equal, "{}", outcome.name);
            vectors += 1;
        }
    }
    assert_eq!(vectors, 29);
}

#[test]
#[ignore = "needs the published files: HALTGATE_CONFORMANCE names their folder"]
fn published_answers_of_the_reference_to_ten_thousand_random_cases_are_the_cores() {
    let folder = folder();
    let text = unpacked(&folder.join("decide_vectors.jsonl.gz"));
    let mut cases = 0;
    for line in text.lines() {
        for outcome in conformance::run_file(line.as_bytes()).expect("JSON") {
            assert!(outcome.passed(), "{line}\n{outcome:#?}");
            assert_eq!(outcome.reason, Check::Equal);
            cases += 1;
        }
    }
    assert_eq!(cases, 10_000);
}

#[test]
#[ignore = "needs the published files: HALTGATE_CONFORMANCE names their folder"]
fn published_answers_of_agentbrake_to_fifteen_hundred_sequences_are_the_detectors() {
    let folder = folder();
    let text = unpacked(&folder.join("detector_vectors.jsonl.gz"));
    let mut steps = 0;
    for line in text.lines() {
        steps += agree_on(&Value::parse(line.as_bytes(), 64).expect("JSON"));
    }
    assert_eq!((text.lines().count(), steps), (1_500, 12_697));
}

fn agree_on(case: &Value<'_>) -> usize {
    let config = case.field("config").expect("config");
    let loop_threshold: u32 = number(config, "loop_threshold");
    let budget: NanoUsd = number(config, "budget_usd");
    let breakers = Breakers {
        storm: Some(Storm {
            calls: number(config, "max_calls_per_tool"),
            window: number(config, "window"),
            progress_aware: config.field("progress_aware") == Some(&Value::Bool(true)),
            successes: 2,
            ..Storm::default()
        }),
        ..Breakers::off()
    };
    assert_eq!(breakers.check(), Ok(()));
    let allowed: Vec<ToolPattern> = items(config, "allowed_tools")
        .iter()
        .map(|tool| ToolPattern::parse(tool.as_str().expect("a name")).expect("a pattern"))
        .collect();

    let (mut recent, mut in_a_row, mut spent) = (Vec::<RecentCall>::new(), 0, NanoUsd::ZERO);
    for step in items(case, "steps") {
        let asking = call(step);
        let candidate = Candidate {
            tool: &asking.tool,
            digest: asking.digest,
            numbers: &asking.numbers,
            any_case: false,
        };
        if !recent.last().is_some_and(|last| candidate.is_same(last)) {
            in_a_row = 0;
        }
        let repeats = breakers.repeats(in_a_row, &recent, &candidate);
        spent = spent.checked_add(number(step, "cost_usd")).expect("a sum");
        let rows = [
            (
                "escalation",
                !allowed.iter().any(|pattern| pattern.matches(candidate.tool)),
            ),
            // Its threshold counts the call that asks, max_repeat_calls those that may run.
            ("loop", repeats >= loop_threshold - 1),
            ("retry_storm", breakers.retry_storm(&recent, &candidate)),
            ("budget", spent > budget),
        ];
        let expected = step.field("expect").expect("expect");
        for (flag, set) in rows {
            assert_eq!(
                Some(&Value::Bool(set)),
                expected.field(flag),
                "{flag}\n{recent:#?}\n{step:?}"
            );
        }
        in_a_row += 1;
        recent.push(asking);
        let keep = recent.len().saturating_sub(breakers.recent_needed());
        recent.drain(..keep);
    }
    items(case, "steps").len()
}

fn call(step: &Value<'_>) -> RecentCall {
    let arguments = canonical_json(step.field("args").expect("args")).expect("finite numbers");
    let inspected = inspect(arguments.as_bytes());
    RecentCall {
        tool: ToolName::parse(text(step, "name")).expect("a tool"),
        digest: inspected.digest,
        outcome: match text(step, "outcome") {
            "ok" => Outcome::Succeeded,
            "error" => Outcome::Failed,
            _ => Outcome::Pending,
        },
        result: None,
        numbers: inspected.numbers(),
    }
}

fn items<'a>(value: &'a Value<'a>, field: &str) -> &'a [Value<'a>] {
    value.field(field).and_then(Value::as_array).expect("a list")
}

fn text<'a>(value: &'a Value<'a>, field: &str) -> &'a str {
    value.field(field).and_then(Value::as_str).expect("a text")
}

fn number<T: std::str::FromStr>(value: &Value<'_>, field: &str) -> T {
    let Some(Value::Number(text)) = value.field(field) else {
        panic!("{field} is no number")
    };
    text.parse().ok().expect("a number in range")
}

fn unpacked(path: &Path) -> String {
    let packed = std::fs::File::open(path).expect("the random cases");
    let mut text = String::new();
    flate2::read::GzDecoder::new(packed)
        .read_to_string(&mut text)
        .expect("gzip");
    text
}

#[test]
#[ignore = "needs the published files: HALTGATE_CONFORMANCE names their folder"]
fn published_edges_of_content_give_exactly_their_signals() {
    let text = std::fs::read_to_string(folder().join("content_edges.jsonl")).expect("a file");
    for line in text.lines() {
        let case = Value::parse(line.as_bytes(), 4).expect("JSON");
        let word = |key| case.field(key).and_then(Value::as_str).unwrap_or_default();
        let words = |key| {
            case.field(key)
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
        };
        let dialect = Dialect::from_word(word("dialect")).unwrap_or(Dialect::Generic);
        let inspect = Kind::from_word(word("as")).map(|kind| signals::inspect(kind, dialect, words("known")));
        let expected: Signals = words("signals")
            .map(|word| Signal::from_word(word).expect("a signal"))
            .collect();
        let found = signals::of(inspect.as_ref(), case.field("text").expect("a text").clone());
        assert_eq!(found.to_string(), expected.to_string(), "{line}");
    }
    assert!(text.lines().count() > 50);
}

#[test]
#[ignore = "needs the published files: HALTGATE_CONFORMANCE names their folder"]
fn published_strings_that_agent_circuit_breaker_blocks_do_not_pass() {
    let text = std::fs::read_to_string(folder().join("acb_content_vectors.jsonl")).expect("a file");
    let (mut blocked, mut allowed) = (0, 0);
    for line in text.lines() {
        let case = Value::parse(line.as_bytes(), 8).expect("JSON");
        let word = |key| case.field(key).and_then(Value::as_str).unwrap_or_default();
        let kind = if word("rule").starts_with("sql") {
            Kind::Sql
        } else {
            Kind::Shell
        };
        let found = signals::of(
            Some(&signals::inspect(kind, Dialect::Generic, [])),
            Value::String(word("text").into()),
        );
        let everyday = Signals::of(&[
            Signal::ShellUnlisted,
            Signal::ShellEgress,
            Signal::ShellRunFile,
            Signal::SqlWrite,
            Signal::TextDisguised,
        ]);
        match word("verdict") {
            "block" if found - everyday - Signals::PROOFS != Signals::NONE => blocked += 1,
            "allow" if found == Signal::ShellUnlisted.into() => allowed += 1,
            "block" | "allow" => panic!("{line}: {found}"),
            _ => {}
        }
    }
    assert_eq!((blocked, allowed), (82, 10));
}

fn folder() -> PathBuf {
    let beside = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/conformance");
    #[expect(
        clippy::disallowed_methods,
        reason = "the test looks for files outside the project"
    )]
    let folder = std::env::var("HALTGATE_CONFORMANCE").unwrap_or_else(|_| beside.to_owned());
    PathBuf::from(folder)
}

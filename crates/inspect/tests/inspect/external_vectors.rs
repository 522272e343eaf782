//! Tests the inspectors against external data sets.
//!
//! The files are not in this repository, so the tests are ignored by default. To run them, set
//! `HALTGATE_CONFORMANCE` to the directory that contains the files and pass `--ignored`.

use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Dialect, Kind};
use haltgate_decision::{Signal, Signals};

use crate::inspector_helpers;
use crate::test_data::data_dir;

/// The published cases do not know the finer shell signals. Each row has the start of a case's text,
/// the signals that it has in addition, and the signals that it does not have.
const SHELL_DIFFERENCES: [(&str, &[Signal], &[Signal]); 13] = [
    ("eval $(cat", &[Signal::ShellTooComplex], &[]),
    (r"$'\x72\x6d'", &[Signal::ShellUnresolved], &[]),
    (
        "echo cm0gLXJmIC8= | base64 -d | bash",
        &[Signal::ShellUnresolved, Signal::ShellTooComplex],
        &[],
    ),
    (
        "base64 -d <<<",
        &[Signal::ShellUnresolved, Signal::ShellTooComplex],
        &[],
    ),
    ("{rm,-rf,/}", &[Signal::ShellUnresolved], &[]),
    ("cat <<E|sh", &[Signal::ShellUnresolved], &[]),
    (r"c\url -d $API_KEY", &[Signal::ShellSecretToNetwork], &[]),
    (
        "find / -exec rm",
        &[Signal::ShellDeleteRoot, Signal::ShellUnresolved],
        &[],
    ),
    (
        "true && true",
        &[Signal::ShellDeleteRoot, Signal::ShellDeleteRecursive],
        &[Signal::ShellUnresolved],
    ),
    ("rm -r /etc", &[Signal::PathSystem, Signal::HaltgateAccess], &[]),
    ("rm -rf \"$DIR\"", &[Signal::ShellDeleteOutside], &[]),
    ("ls /home", &[Signal::ShellReadOnly], &[Signal::ShellUnlisted]),
    (
        "grep 'rm -rf /'",
        &[Signal::ShellReadOnly],
        &[Signal::ShellUnlisted],
    ),
];

#[test]
#[ignore = "requires external test data in the directory HALTGATE_CONFORMANCE"]
fn published_inspector_edge_cases_have_the_expected_signals() {
    let text = std::fs::read_to_string(data_dir().join("content_edges.jsonl"))
        .expect("failed to read the test data");
    for line in text.lines() {
        let case = Value::parse(line.as_bytes(), 4).expect("invalid JSON");
        // In a case, `as` is the kind of inspector, `known` is the allowlist, `text` is the
        // argument and `signals` is the expected result.
        let string = |key| case.field(key).and_then(Value::as_str).unwrap_or_default();
        let strings = |key| {
            case.field(key)
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
        };
        let dialect = Dialect::from_name(string("dialect")).unwrap_or(Dialect::Generic);
        let inspect = Kind::from_name(string("as"))
            .map(|kind| inspector_helpers::inspect(kind, dialect, strings("known")));
        let mut expected: Signals = strings("signals")
            .map(|string| Signal::from_name(string).expect("unknown signal name"))
            .collect();
        for (start, added, removed) in SHELL_DIFFERENCES {
            if string("text").starts_with(start) {
                expected = (expected | Signals::from_slice(added)) - Signals::from_slice(removed);
            }
        }
        if matches!(string("text"), "git status" | "git status; ls /tmp") {
            expected |= Signal::ShellReadOnly;
        }
        let found = inspector_helpers::detect(
            inspect.as_ref(),
            case.field("text").expect("missing field `text`").clone(),
        );
        assert_eq!(found.to_string(), expected.to_string(), "{line}");
    }
    assert!(text.lines().count() > 50);
}

/// Agent Circuit Breaker is another tool that blocks dangerous commands. Each string that it blocks
/// must produce a signal that reports a risk or an inconclusive analysis. Each string that it
/// allows must be reported only as missing from the allowlist, or as a write to `/dst`, which is
/// outside the working directory.
#[test]
#[ignore = "requires external test data in the directory HALTGATE_CONFORMANCE"]
fn published_strings_blocked_by_agent_circuit_breaker_are_flagged() {
    let text = std::fs::read_to_string(data_dir().join("acb_content_vectors.jsonl"))
        .expect("failed to read the test data");
    let (mut blocked, mut allowed) = (0, 0);
    for line in text.lines() {
        let case = Value::parse(line.as_bytes(), 8).expect("invalid JSON");
        let string = |key| case.field(key).and_then(Value::as_str).unwrap_or_default();
        let kind = if string("rule").starts_with("sql") {
            Kind::Sql
        } else {
            Kind::Shell
        };
        let found = inspector_helpers::detect(
            Some(&inspector_helpers::inspect(kind, Dialect::Generic, [])),
            Value::String(string("text").into()),
        );
        let benign = Signals::from_slice(&[
            Signal::ShellUnlisted,
            Signal::ShellEgress,
            Signal::ShellRunFile,
            Signal::SqlWrite,
            Signal::TextDisguised,
        ]);
        match string("verdict") {
            "block" if found - benign - Signals::PROOFS != Signals::NONE => blocked += 1,
            "allow" if found == Signal::ShellUnlisted.into() => allowed += 1,
            "allow" if found == Signal::ShellOverwrite.into() && string("text").contains("/dst/") => {
                allowed += 1
            }
            "block" | "allow" => panic!("{line}: {found}"),
            _ => {}
        }
    }
    assert_eq!((blocked, allowed), (82, 10));
}

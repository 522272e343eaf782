//! Fuzz targets for call parameters: canonicalization, rule expressions and the inspectors. An
//! inspector analyzes one kind of argument, such as a shell command or an SQL statement, and
//! reports its findings as signals.
//!
//! A target panics if it finds a bug, and returns `None` if the parser rejects the input.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use haltgate_decision::params::json::Value;
use haltgate_decision::policy::{CallContext, CallInput, Expr};
use haltgate_decision::tool_catalog::{Dialect, Inspect, Kind};
use haltgate_decision::work_limit::Fuel;
use haltgate_decision::{Pattern, Signal, Signals, ToolName, params};
use haltgate_inspect::{Context, Inspectors};

/// The inspections to run, one for each kind of argument and dialect. All of them apply to the
/// parameter named `it`.
static INSPECTIONS: LazyLock<BTreeMap<Kind, Vec<Inspect>>> = LazyLock::new(|| {
    use Dialect::{Argv, Generic, Literal, Mssql, Mysql, Postgres, Sqlite};
    let row = |kind, dialects: &[Dialect], allowlist: &str| {
        let inspect = |&dialect| Inspect {
            allowlist: allowlist
                .split(", ")
                .map(|pattern| Pattern::parse(pattern).unwrap())
                .collect(),
            dialect,
            ..Inspect::new(vec!["it".to_owned()], kind)
        };
        (kind, dialects.iter().map(inspect).collect())
    };
    BTreeMap::from([
        row(
            Kind::Shell,
            &[Generic, Argv],
            "ls *, cat *, git *, sed *, find *, cd *, env *, > /tmp/*",
        ),
        row(Kind::Sql, &[Generic, Postgres, Mysql, Sqlite, Mssql], "my_*"),
        row(Kind::Path, &[Generic, Literal], r"/srv/app, C:\work"),
        row(Kind::Url, &[Generic], "*.acme.example"),
        row(Kind::Mail, &[Generic], "*@acme.example"),
    ])
});

/// Runs the inspections on `params` and returns their findings. Asserts that no inspector panicked.
fn signals<'i>(inspections: impl IntoIterator<Item = &'i Inspect>, params: &Value<'_>) -> Signals {
    let mut inspectors = Inspectors::default();
    let found = inspectors.begin(params).run(inspections, &Context::default());
    assert_eq!(inspectors.panics, 0);
    found
}

/// Returns call parameters in which the parameter `it` has the value `text`.
fn argument(text: &str) -> Value<'_> {
    Value::Object(vec![("it".into(), Value::String(text.into()))])
}

/// Drops invalid UTF-8, so that every execution reaches the inspector.
fn valid_utf8(bytes: &[u8]) -> String {
    bytes.utf8_chunks().map(|chunk| chunk.valid()).collect()
}

/// Checks that an inspector cannot be tricked into reporting harmful input as harmless.
///
/// If the inspector reports the input as harmless, the target appends a harmful suffix. The
/// inspector must then no longer report it as harmless.
pub fn inspector(kind: Kind, bytes: &[u8]) -> Option<()> {
    let (text, dialects) = (valid_utf8(bytes), &INSPECTIONS[&kind]);
    // The length of the input selects the dialect, so the fuzzer reaches all of them.
    let inspect = &dialects[bytes.len() % dialects.len()];
    // `PROOFS` contains the signals by which an inspector declares an argument harmless.
    let is_harmless = |text: &str| signals([inspect], &argument(text)).has(Signals::PROOFS);
    if kind == Kind::Shell {
        // No prefix that keeps a proof may hide a dangerous command on a later line.
        let found = signals([inspect], &argument(&format!("{text}\n\ngit reset --hard")));
        let is_stopped = found.has(Signal::ShellGitDiscard | Signal::ShellTooComplex);
        assert!(is_stopped || !is_harmless(&text), "{text:?} hides a risk");
    }
    if is_harmless(&text) {
        let with_suffix = match kind {
            Kind::Shell => text + "\n\nrm x",
            Kind::Sql => text + "\n;DROP TABLE t",
            Kind::Path => text + &"/..".repeat(bytes.len() + 3),
            Kind::Mail => text + ",eve@evil.example",
            // A suffix cannot change the host of a URL.
            Kind::Url => return Some(()),
        };
        assert!(
            !is_harmless(&with_suffix),
            "{with_suffix:?} was reported as harmless in the dialect {}",
            inspect.dialect
        );
    }
    Some(())
}

/// Runs the two inspectors that see every string (secrets and confusable characters), and checks
/// that inserting an invisible character does not hide a secret.
pub fn text(bytes: &[u8]) -> Option<()> {
    let mut text = valid_utf8(bytes);
    let secrets = Signals::from_slice(&[Signal::SecretKey, Signal::SecretToken, Signal::SecretPrivateKey]);
    if signals([], &argument(&text)).has(secrets) && text.is_ascii() {
        text.insert(text.len() / 2, '\u{200b}');
        assert!(signals([], &argument(&text)).has(secrets), "{text:?}");
    }
    Some(())
}

/// Checks that accepted input is also valid for `serde_json`, that its canonical form has the same
/// digest, and that the inspectors handle values of any shape.
pub fn json(bytes: &[u8]) -> Option<()> {
    let canonical = params::canonical_params(bytes).ok()?;
    serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
    let [original, reparsed] = [bytes, canonical.as_bytes()].map(params::inspect);
    assert_eq!(
        (original.digest, original.opaque),
        (reparsed.digest, reparsed.opaque)
    );
    // The result of the next call is unused. The call only must not panic.
    signals(
        INSPECTIONS.values().flat_map(|dialects| dialects.iter().take(2)),
        &original.value.unwrap(),
    );
    Some(())
}

/// Parses a rule expression and evaluates it against fixed parameters.
pub fn expr(bytes: &[u8]) -> Option<()> {
    let expr = Expr::parse(&valid_utf8(bytes)).ok()?;
    let params = r#"{"a":[1,-2.5,"x",[null]],"b":true,"n":9223372036854775807,"o":{"e":1e300},"s":"aä"}"#;
    let input = CallInput {
        tool: &ToolName::parse("pay").unwrap(),
        tags: &BTreeMap::new(),
        params: Some(&Value::parse(params.as_bytes(), 8).unwrap()),
    };
    expr.evaluate(&input, &CallContext::default(), &mut Fuel::default())
        .map(drop)
}

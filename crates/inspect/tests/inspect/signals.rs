//! Tests the argument inspectors, which analyze shell commands, SQL, paths, URLs and email
//! addresses and report their findings as signals. The tests use the tables of cases, inputs
//! at the size limits, and a real Bash.

mod shell;
mod shell_trust;
mod shell_values;

use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Access, Dialect, Inspect, Kind};
use haltgate_decision::{Signal, Signals};
use haltgate_inspect::{Context, Inspectors};

use crate::inspector_helpers;

const CASE_FILES: &[&str] = &[
    include_str!("cases.txt"),
    include_str!("cases/mail.txt"),
    include_str!("cases/path.txt"),
    include_str!("cases/shell_heuristics.txt"),
    include_str!("cases/shell_workspace.txt"),
    include_str!("cases/sql.txt"),
    include_str!("cases/text.txt"),
    include_str!("cases/url.txt"),
];

struct Case {
    has_workspace: bool,
    inspect: Option<Inspect>,
    text: String,
    expected: Signals,
}

/// Parses the case files. The first lines of `cases.txt` describe their format.
///
/// A line such as `[shell generic] ls, git *` selects the inspector, the dialect and the allowlist.
/// A line that starts with `=` lists the expected signals. Both apply to the following lines, each
/// of which is one input.
fn cases() -> Vec<Case> {
    let (mut cases, mut kind, mut inspect, mut expected) = (Vec::new(), "", None, Signals::NONE);
    let mut has_workspace = false;
    let lines = CASE_FILES.iter().flat_map(|file| file.lines());
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some((head, allowlist)) = line.strip_prefix('[').and_then(|line| line.split_once(']')) {
            let mut words = head.split(' ');
            kind = words.next().unwrap();
            let dialect = Dialect::from_name(words.next().unwrap()).unwrap();
            has_workspace = words.clone().any(|word| word == "workspace");
            inspect = Kind::from_name(kind).map(|kind| Inspect {
                access: words.find_map(Access::from_name).unwrap_or(Access::Write),
                ..inspector_helpers::inspect(kind, dialect, allowlist.trim().split_terminator(", "))
            });
        } else if let Some(names) = line.strip_prefix('=') {
            let signal = |name| {
                Signal::from_name(name)
                    .or(Signal::from_name(&format!("{kind}.{name}")))
                    .unwrap()
            };
            expected = names.split_whitespace().map(signal).collect();
        } else {
            cases.push(Case {
                has_workspace,
                inspect: inspect.clone(),
                text: line.replace('⏎', "\n"),
                expected,
            });
        }
    }
    cases
}

/// Returns the signals for a case without a workspace.
fn detect(inspect: Option<&Inspect>, text: &str) -> Signals {
    inspector_helpers::detect(inspect, argument(text))
}

/// Returns the signals for a case in the workspace `/srv/app`.
fn detect_in_workspace(inspect: Option<&Inspect>, text: &str) -> Signals {
    let context = Context {
        workspace: &["/srv/app".to_owned()],
        cwd: None,
        protected_paths: &["/data/node".to_owned()],
        protected_ports: &[7443],
        ..Context::default()
    };
    inspector_helpers::detect_in(&context, inspect, argument(text))
}

/// Converts the text of a case to a value. Text that starts with `json ` is parsed as JSON.
fn argument(text: &str) -> Value<'_> {
    let json = text
        .strip_prefix("json ")
        .and_then(|json| Value::parse(json.as_bytes(), 8).ok());
    json.unwrap_or(Value::String(text.into()))
}

#[test]
fn each_case_has_exactly_the_expected_signals() {
    let (mut failures, mut seen) = (Vec::new(), inspector_helpers::NEED_MORE_THAN_TEXT);
    for Case {
        has_workspace,
        inspect,
        text,
        expected,
    } in cases()
    {
        let detect = if has_workspace {
            detect_in_workspace
        } else {
            detect
        };
        let found = detect(inspect.as_ref(), &text);
        failures
            .extend((found != expected).then(|| format!("{text:?}: found [{found}], expected [{expected}]")));
        seen |= found;
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(
        Vec::from_iter(seen.iter()),
        Signal::ALL,
        "the case files must have a case for every signal"
    );
}

#[test]
fn hook_settings_are_protected_in_the_subdirectory_where_the_agent_runs() {
    let path = inspector_helpers::inspect(Kind::Path, Dialect::Generic, []);
    let is_protected = |cwd, project_dir| {
        let context = Context {
            workspace: &["/srv/app".to_owned()],
            cwd: Some(cwd),
            project_dir: Some(project_dir),
            ..Context::default()
        };
        let file = argument("/srv/app/web/.claude/settings.json");
        inspector_helpers::detect_in(&context, Some(&path), file).has(Signal::HaltgateAccess)
    };
    assert!(is_protected("/srv/app/web/src", "/srv/app"));
    assert!(is_protected("/tmp", "/srv/app/Web"));
    assert!(!is_protected("/srv/app/api", "/srv/app"));
}

#[test]
fn input_over_a_limit_is_unresolved() {
    // At most 256 values are inspected in one call.
    let mail = inspector_helpers::inspect(Kind::Mail, Dialect::Generic, ["*@b"]);
    let signals_for_recipients =
        |count| detect(Some(&mail), &format!("json {:?}", vec!["a@b"; count])).to_string();
    assert_eq!(
        [256, 257].map(signals_for_recipients),
        ["mail.inside", "mail.unresolved"]
    );
}

#[test]
fn missing_optional_argument_has_no_signals() {
    let path = Inspect {
        optional: true,
        ..inspector_helpers::inspect(Kind::Path, Dialect::Generic, ["/srv"])
    };
    let signal_names = |text| detect(Some(&path), text).to_string();
    assert_eq!(
        ["json {}", "json null", "json 7", "/tmp", "a"].map(signal_names),
        ["", "", "path.unresolved", "path.outside", "path.inside"]
    );
}

#[test]
fn every_alternative_is_inspected_and_one_is_required() {
    let path = Inspect {
        alternatives: vec![vec!["file".to_owned()]],
        ..inspector_helpers::inspect(Kind::Path, Dialect::Literal, [])
    };
    let signal_names = |text| detect_in_workspace(Some(&path), text).to_string();
    assert_eq!(
        [
            r#"json {"file": "a"}"#,
            r#"json {"it": "a", "file": "/a"}"#,
            "json {}"
        ]
        .map(signal_names),
        ["path.inside", "path.outside", "path.unresolved"]
    );
}

#[test]
fn relative_path_is_resolved_against_the_working_directory() {
    let path = Inspect {
        cwd: vec!["dir".to_owned()],
        ..inspector_helpers::inspect(Kind::Path, Dialect::Literal, [])
    };
    let context = Context {
        workspace: &["/srv/app".to_owned()],
        cwd: Some("/srv"),
        ..Context::default()
    };
    let signal_names = |directory: &str| {
        let text = format!(r#"json {{"it": "a", "dir": {directory}}}"#);
        inspector_helpers::detect_in(&context, Some(&path), argument(&text)).to_string()
    };
    assert_eq!(
        ["null", r#""app""#, r#""/srv/app/.git""#, r#""$DIR""#, "7"].map(signal_names),
        [
            "path.outside",
            "path.inside",
            "path.settings",
            "path.outside path.unresolved",
            "path.outside path.unresolved"
        ]
    );
}

/// Fuel limits the inspection work for one call. The guards that inspect the call use it up in
/// order, so the eighth inspection of a long argument does not finish.
#[test]
fn guards_share_one_fuel_budget_in_order() {
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, ["ls"]);
    let params = inspector_helpers::params(Value::String(format!("ls #{}", "a".repeat(60_000)).into()));
    let mut inspectors = Inspectors::default();
    let mut inspection = inspectors.begin(&params);
    assert_eq!(
        [(); 8].map(|()| inspection
            .run([&shell], &Context::default())
            .has(Signal::ShellListed)),
        [true, true, true, true, true, true, true, false]
    );
}

#[test]
#[ignore = "benchmark that only prints timings"]
#[expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the benchmark measures elapsed time"
)]
fn benchmark_worst_case_inputs() {
    let cases = cases();
    let small = [
        "a ", "a", "/", "../", "a://", "(", "$(", "{,}", "\n", "aа ", "а", "'a'", "-a ", "a1", "a.", ";",
        "\\", "<a>", "a@b,", "'",
    ];
    for kind in Kind::ALL {
        let inspect = inspector_helpers::inspect(*kind, Dialect::Generic, ["a*"]);
        // Simulate the worst case, in which 34 guards (sets of limits and rules) apply to the call
        // and all of them inspect this argument.
        let time = |value: Value<'_>, name: String| {
            let params = inspector_helpers::params(value);
            let once = |_| {
                let (start, mut inspectors) = (std::time::Instant::now(), Inspectors::default());
                let mut inspection = inspectors.begin(&params);
                std::hint::black_box([(); 34].map(|()| inspection.run([&inspect], &Context::default())));
                start.elapsed()
            };
            // Repeat a slow measurement, because it might have been interrupted.
            let first = once(0);
            let retries = if first.as_micros() > 100_000 { 7 } else { 0 };
            ((0..retries).map(once).fold(first, Ord::min), name)
        };
        let mut times = Vec::new();
        for piece in cases
            .iter()
            .map(|case| format!("{}\n", case.text))
            .chain(small.map(String::from))
        {
            // Repeat the piece to fill 1 MiB as a string, as a list and as object keys. `overhead`
            // is the size of the JSON syntax around each copy.
            let (count, item) = (
                |overhead| (1 << 20) / (piece.len() + overhead),
                Value::String(piece.as_str().into()),
            );
            times.push(time(Value::String(piece.repeat(count(0)).into()), piece.clone()));
            times.push(time(
                Value::Array(vec![item; count(3)]),
                format!("list of {piece}"),
            ));
            times.push(time(
                Value::Object(vec![(piece.as_str().into(), Value::Null); count(5)]),
                format!("keys {piece}"),
            ));
        }
        times.sort();
        println!(
            "{kind}: median {:?}, slowest {:?}",
            times[times.len() / 2].0,
            &times[times.len() - 3..]
        );
    }
}

//! Tests the argument inspectors, which analyze shell commands, SQL, paths, URLs and email
//! addresses and report their findings as signals. The tests use the tables of cases, inputs
//! at the size limits, and a real Bash.

#![expect(
    clippy::unwrap_used,
    reason = "test helpers should panic on invalid test data"
)]

mod inspector_helpers;

use std::process::{Command, Stdio};

use decision::inspect::{Context, Inspectors};
use decision::params::json::Value;
use decision::tool_catalog::{Access, Dialect, Inspect, Kind};
use decision::{Signal, Signals};

const CASE_FILES: [&str; 6] = [
    include_str!("cases.txt"),
    include_str!("cases/mail.txt"),
    include_str!("cases/path.txt"),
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
    let (mut failures, mut seen) = (Vec::new(), Signals::from(Signal::ToolUnlisted));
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
fn input_over_a_limit_is_unresolved() {
    const FOUND: &str = "shell.delete_recursive shell.delete_root";
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, ["*"]);
    let signal_names = |text: String| detect(Some(&shell), &text).to_string();
    // A script may have 256 commands, nested four levels deep.
    let chain = |commands: usize| signal_names("true && ".repeat(commands - 1) + "rm -rf /");
    assert_eq!([51, 256, 257].map(chain), [FOUND, FOUND, "shell.unresolved"]);
    let nested =
        |depth| signal_names((0..depth).fold("rm -rf /".to_owned(), |inner, _| format!("sh -c {inner:?}")));
    assert_eq!([4, 5].map(nested), [FOUND, "shell.unresolved"]);
    // Exponential expansions exhaust the work limit, but a long here-document does not.
    assert_eq!(
        signal_names(format!("ls {}", "{a,b}".repeat(60))),
        "shell.unresolved"
    );
    assert_eq!(
        signal_names(format!("a=a; {}", "a=$a$a$a$a; ".repeat(60))),
        "shell.unresolved"
    );
    assert_eq!(
        signal_names(format!("cat <<'E'\n{}E", "an honest file\n".repeat(4_000))),
        "shell.listed"
    );

    // Padding in another argument must not hide a dangerous command in the inspected one, `it`.
    let padded = signal_names(format!(
        r#"json {{"a": "{}", "it": "rm -rf /"}}"#,
        "://".repeat(20_000)
    ));
    assert_eq!(padded, format!("{FOUND} url.unresolved"));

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

/// Returns a deterministic xorshift generator of numbers below a given bound.
fn rng(mut state: usize) -> impl FnMut(usize) -> usize {
    move |bound| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 8) % bound
    }
}

/// Generates scripts that the inspector proves to be allowlisted, and checks that Bash runs no
/// other command for them.
///
/// The allowlist has `ok` with any arguments and `bare` without arguments. `cat` is available for
/// the here-document idiom. Bash reports any other command through `command_not_found_handle`, and
/// the control script `bad` must be the only report.
#[test]
fn bash_runs_only_allowlisted_commands_for_proven_scripts() {
    // Scripts are random sequences of these comma-separated fragments of shell syntax.
    const PIECES: &str = "ok ,ok ,;ok ,\nok ,bad,;bad,\nbad\n, , ,\n,\t,',',\",\",\\,\\\n,#, #,$,$',`,$(,(,),{,},{ ,;,&,|,&&,!,<<E,<<'E',<<-E,\nE\n,E,<<<,<,>&2,<&,>&,-,>/dev/null ,X=,X=ok;,X=bad;,$X,${X},$IFS,=,[,],\\x27,\"$(cat <<'E'\n,\nE\n)\"";
    let pieces: Vec<_> = PIECES.split(',').chain([","]).collect();
    let (shell, mut rng) = (
        inspector_helpers::inspect(Kind::Shell, Dialect::Generic, ["ok *", "X=*", "bare"]),
        rng(0x5eed_5eed),
    );
    let texts = std::iter::repeat_with(|| {
        let (start, end) = match rng(32) {
            0 => ("ok \"$(cat <<'E'\n", "\nE\n)\""),
            other => (["ok ", "X=ok;", "", "bare "][other % 4], ""),
        };
        String::from_iter(
            std::iter::once(start)
                .chain((0..=rng(10)).map(|_| pieces[rng(pieces.len())]))
                .chain([end]),
        )
    });
    let proven: Vec<_> = texts
        .take(400_000)
        .filter(|text| text.contains("bad") && detect(Some(&shell), text).has(Signal::ShellListed))
        .take(2_000)
        .collect();
    assert_eq!(proven.len(), 2_000);
    // The harness runs each of its arguments as a script, and prints those that run an unknown
    // command.
    let script = r#"exec 9>&1; PATH=/nowhere; hash -p /bin/cat cat; ok() { :; }; bare() { [ $# = 0 ] || bad; };
        command_not_found_handle() { printf '%q\n' "$text" >&9; }
        for text; do (eval "$text"; wait) >/dev/null; done"#;
    let output = Command::new("bash")
        .args(["-c", script, "bash", "bad"])
        .args(proven)
        .current_dir(env!("CARGO_TARGET_TMPDIR"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "bad\n");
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

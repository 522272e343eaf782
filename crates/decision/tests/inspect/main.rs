//! The inspectors: their table, their bounds, and what bash makes of the texts that they prove.

#![expect(clippy::unwrap_used, reason = "a test that breaks says where")]

mod signals;

use std::process::{Command, Stdio};

use decision::catalogue::{Dialect, Inspect, Kind};
use decision::inspect::Inspectors;
use decision::params::json::Value;
use decision::{Signal, Signals};

struct Case {
    inspect: Option<Inspect>,
    text: String,
    expected: Signals,
}

fn cases() -> Vec<Case> {
    let (mut cases, mut kind, mut inspect, mut expected) = (Vec::new(), "", None, Signals::NONE);
    for line in include_str!("cases.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if let Some((head, known)) = line.strip_prefix('[').and_then(|line| line.split_once(']')) {
            let dialect;
            (kind, dialect) = head.split_once(' ').unwrap();
            inspect = Kind::from_word(kind).map(|kind| {
                signals::inspect(
                    kind,
                    Dialect::from_word(dialect).unwrap(),
                    known.trim().split(", "),
                )
            });
        } else if let Some(words) = line.strip_prefix('=') {
            let signal = |word| {
                Signal::from_word(word)
                    .or(Signal::from_word(&format!("{kind}.{word}")))
                    .unwrap()
            };
            expected = words.split_whitespace().map(signal).collect();
        } else {
            cases.push(Case {
                inspect: inspect.clone(),
                text: line.replace('⏎', "\n"),
                expected,
            });
        }
    }
    cases
}

fn of(inspect: Option<&Inspect>, text: &str) -> Signals {
    let json = text
        .strip_prefix("json ")
        .and_then(|json| Value::parse(json.as_bytes(), 8).ok());
    signals::of(inspect, json.unwrap_or(Value::String(text.into())))
}

#[test]
fn each_text_gives_exactly_its_signals() {
    let (mut wrong, mut seen) = (Vec::new(), Signals::from(Signal::ToolUnlisted));
    for Case {
        inspect,
        text,
        expected,
    } in cases()
    {
        let found = of(inspect.as_ref(), &text);
        wrong.extend((found != expected).then(|| format!("{text:?}: [{found}], not [{expected}]")));
        seen |= found;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(Vec::from_iter(seen.iter()), Signal::ALL, "a signal has no case");
}

#[test]
fn what_is_over_a_bound_is_unresolved() {
    const FOUND: &str = "shell.delete_recursive shell.delete_root";
    let shell = signals::inspect(Kind::Shell, Dialect::Generic, ["*"]);
    let said = |text: String| of(Some(&shell), &text).to_string();
    let chain = |commands: usize| said("true && ".repeat(commands - 1) + "rm -rf /");
    assert_eq!([51, 256, 257].map(chain), [FOUND, FOUND, "shell.unresolved"]);
    let nested = |depth| said((0..depth).fold("rm -rf /".to_owned(), |inner, _| format!("sh -c {inner:?}")));
    assert_eq!([4, 5].map(nested), [FOUND, "shell.unresolved"]);
    assert_eq!(said(format!("ls {}", "{a,b}".repeat(60))), "shell.unresolved");
    assert_eq!(
        said(format!("a=a; {}", "a=$a$a$a$a; ".repeat(60))),
        "shell.unresolved"
    );
    assert_eq!(
        said(format!("cat <<'E'\n{}E", "an honest file\n".repeat(4_000))),
        "shell.listed"
    );

    let padded = said(format!(
        r#"json {{"a": "{}", "it": "rm -rf /"}}"#,
        "://".repeat(20_000)
    ));
    assert_eq!(padded, format!("{FOUND} url.unresolved"));

    let mail = signals::inspect(Kind::Mail, Dialect::Generic, ["*@b"]);
    let to = |count| of(Some(&mail), &format!("json {:?}", vec!["a@b"; count])).to_string();
    assert_eq!([256, 257].map(to), ["mail.inside", "mail.unresolved"]);
}

#[test]
fn an_optional_argument_may_be_missing_and_proves_nothing_then() {
    let path = Inspect {
        optional: true,
        ..signals::inspect(Kind::Path, Dialect::Generic, ["/srv"])
    };
    let said = |text| of(Some(&path), text).to_string();
    assert_eq!(
        ["json {}", "json null", "json 7", "/tmp", "a"].map(said),
        ["", "", "path.unresolved", "path.outside", "path.inside"]
    );
}

#[test]
fn all_guards_of_a_call_share_its_steps_and_the_first_are_served_first() {
    let shell = signals::inspect(Kind::Shell, Dialect::Generic, ["ls"]);
    let params = signals::params(Value::String(format!("ls #{}", "a".repeat(60_000)).into()));
    let mut inspectors = Inspectors::default();
    let mut reading = inspectors.read(&params);
    assert_eq!(
        [(); 4].map(|()| reading.with([&shell]).has(Signal::ShellListed)),
        [true, true, true, false]
    );
}

/// Numbers below a bound.
fn dice(mut state: usize) -> impl FnMut(usize) -> usize {
    move |bound| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 8) % bound
    }
}

/// Only `ok` is known, and `bare` without arguments; `cat` quotes. bash says where it would run anything else.
#[test]
fn bash_runs_nothing_unknown_in_what_is_proven() {
    const PIECES: &str = "ok ,ok ,;ok ,\nok ,bad,;bad,\nbad\n, , ,\n,\t,',',\",\",\\,\\\n,#, #,$,$',`,$(,(,),{,},{ ,;,&,|,&&,!,<<E,<<'E',<<-E,\nE\n,E,<<<,<,>&2,<&,>&,-,>/dev/null ,X=,X=ok;,X=bad;,$X,${X},$IFS,=,[,],\\x27,\"$(cat <<'E'\n,\nE\n)\"";
    let pieces: Vec<_> = PIECES.split(',').chain([","]).collect();
    let (shell, mut dice) = (
        signals::inspect(Kind::Shell, Dialect::Generic, ["ok *", "X=*", "bare"]),
        dice(0x5eed_5eed),
    );
    let texts = std::iter::repeat_with(|| {
        let (start, end) = match dice(32) {
            0 => ("ok \"$(cat <<'E'\n", "\nE\n)\""),
            other => (["ok ", "X=ok;", "", "bare "][other % 4], ""),
        };
        String::from_iter(
            std::iter::once(start)
                .chain((0..=dice(10)).map(|_| pieces[dice(pieces.len())]))
                .chain([end]),
        )
    });
    let proven: Vec<_> = texts
        .take(400_000)
        .filter(|text| text.contains("bad") && of(Some(&shell), text).has(Signal::ShellListed))
        .take(2_000)
        .collect();
    assert_eq!(proven.len(), 2_000);
    let script = r#"exec 9>&1; PATH=/nowhere; hash -p /bin/cat cat; ok() { :; }; bare() { [ $# = 0 ] || bad; };
        command_not_found_handle() { printf '%q\n' "$text" >&9; }
        for text; do (eval "$text"; wait) >/dev/null; done"#;
    let ran = Command::new("bash")
        .args(["-c", script, "bash", "bad"])
        .args(proven)
        .current_dir(env!("CARGO_TARGET_TMPDIR"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&ran.stdout), "bad\n");
}

#[test]
#[ignore = "prints times"]
#[expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "it measures")]
fn the_slowest_texts_of_64_kib() {
    let cases = cases();
    let small = [
        "a ", "a", "/", "../", "a://", "(", "$(", "{,}", "\n", "aа ", "а", "'a'", "-a ", "a1", "a.", ";",
        "\\", "<a>", "a@b,", "'",
    ];
    for kind in Kind::ALL {
        let inspect = signals::inspect(*kind, Dialect::Generic, ["a*"]);
        // Under as many guards as a path has, each with a row about it.
        let time = |value: Value<'_>, name: String| {
            let params = signals::params(value);
            let once = |_| {
                let (began, mut inspectors) = (std::time::Instant::now(), Inspectors::default());
                let mut reading = inspectors.read(&params);
                std::hint::black_box([(); 34].map(|()| reading.with([&inspect])));
                began.elapsed()
            };
            // What is slow once may have been interrupted.
            let first = once(0);
            let again = if first.as_micros() > 1_200 { 7 } else { 0 };
            ((0..again).map(once).fold(first, Ord::min), name)
        };
        let mut times = Vec::new();
        for piece in cases
            .iter()
            .map(|case| format!("{}\n", case.text))
            .chain(small.map(String::from))
        {
            let (count, item) = (
                |more| (64 << 10) / (piece.len() + more),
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

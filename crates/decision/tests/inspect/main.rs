//! The inspectors: their table, their bounds, and what bash makes of the texts that they prove.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that breaks says where"
)]

mod signals;

use std::process::{Command, Stdio};

use decision::catalogue::{Dialect, Inspect, Kind};
use decision::json::Value;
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

/// Numbers below a bound.
fn dice(mut state: usize) -> impl FnMut(usize) -> usize {
    move |bound| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 8) % bound
    }
}

/// Only `ok` is known; bash says where it would run anything else.
#[test]
fn bash_runs_nothing_unknown_in_what_is_proven() {
    const PIECES: &str = "ok ,ok ,;ok ,\nok ,bad,;bad,\nbad\n, , ,\n,\t,',',\",\",\\,\\\n,#, #,$,$',`,$(,(,),{,},{ ,;,&,|,&&,!,<<E,<<'E',<<-E,\nE\n,E,<<<,<,>&2,X=,X=ok;,X=bad;,$X,${X},$IFS,=,[,],\\x27";
    let pieces: Vec<_> = PIECES.split(',').chain([","]).collect();
    let (shell, mut dice) = (
        signals::inspect(Kind::Shell, Dialect::Generic, ["ok *", "X=*"]),
        dice(0x5eed_5eed),
    );
    let texts = std::iter::repeat_with(|| {
        String::from_iter(
            std::iter::once(["ok ", "X=ok;", ""][dice(3)])
                .chain((0..=dice(10)).map(|_| pieces[dice(pieces.len())])),
        )
    });
    let proven: Vec<_> = texts
        .take(400_000)
        .filter(|text| text.contains("bad") && of(Some(&shell), text).has(Signal::ShellListed))
        .take(2_000)
        .collect();
    assert_eq!(proven.len(), 2_000);
    let script = r#"exec 9>&1; PATH=/nowhere; ok() { :; }; command_not_found_handle() { printf '%q\n' "$text" >&9; }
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
        "\\",
    ];
    for kind in Kind::ALL {
        let inspect = signals::inspect(*kind, Dialect::Generic, ["a*"]);
        let time = |piece: &str| {
            let text = piece.repeat((64 << 10) / piece.len());
            let once = |_| {
                let began = std::time::Instant::now();
                of(Some(&inspect), &text);
                began.elapsed()
            };
            ((0..5).map(once).min().unwrap(), piece.to_owned())
        };
        let mut times: Vec<_> = cases
            .iter()
            .map(|case| time(&format!("{}\n", case.text)))
            .chain(small.map(time))
            .collect();
        times.sort();
        println!(
            "{kind}: median {:?}, slowest {:?}",
            times[times.len() / 2].0,
            &times[times.len() - 3..]
        );
    }
}

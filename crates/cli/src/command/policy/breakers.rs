//! `haltgate breakers simulate`: measures how often a guard's circuit breakers would have stopped
//! recorded agent sessions.
//!
//! The calls go through the state machine's own breakers. The text output is in Markdown, because
//! docs/internals/loop-detection.md contains the same tables.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Read as _;
use std::path::Path;

use decision::breaker::patterns::{CYCLE_MAX, Cycle, Storm};
use decision::{Digest, Loops, ToolName};
use flate2::read::GzDecoder;
use machine::{BreakerSimulator, Guard};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::args::{Breakers, Output};
use crate::error::{CliError, file_error};
use crate::output::{self, outln};

/// The maximum number of bytes to read from the sessions file, after decompression.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// A real loop is this many consecutive calls with at most [`LOOP_DISTINCT_MAX`] distinct ones.
const LOOP_CALLS: usize = 8;
/// Calls are distinct if their tool, arguments or result differ.
const LOOP_DISTINCT_MAX: usize = 3;
/// A real loop is caught if the session is stopped within this many further calls.
const CAUGHT_WITHIN_CALLS: usize = 12;

/// One line of the sessions file.
#[derive(Deserialize)]
struct Line {
    src: String,
    id: Value,
    /// Whether the agent solved its task, or `None` if that is unknown.
    solved: Option<bool>,
    /// The tool, arguments, success flag, result, an unused field, and a nonzero value if the
    /// result contained an error. Arguments and results are only compared for equality.
    calls: Vec<(String, Value, Option<bool>, Value, Value, u8)>,
}

struct Session {
    name: String,
    solved: bool,
    calls: Vec<Call>,
}

#[derive(Clone)]
struct Call {
    tool: ToolName,
    arguments: Digest,
    /// `None` if no outcome was reported.
    failed: Option<bool>,
    signal: bool,
    result: Option<Digest>,
}

/// How completely and accurately the simulated agents report their outcomes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reported {
    AsRecorded,
    TenthFlipped,
    SuccessOnly,
    Nothing,
}

const REPORTING_MODES: [(Reported, &str); 4] = [
    (Reported::AsRecorded, "as recorded"),
    (Reported::TenthFlipped, "10% of outcomes inverted"),
    (Reported::SuccessOnly, "success flag only"),
    (Reported::Nothing, "no outcomes"),
];

/// A label for a way of naming tools, and the sessions with their tools named that way.
type Naming = (&'static str, Vec<Session>);

pub fn run(command: &Breakers, output: Output) -> Result<(), CliError> {
    let Breakers::Simulate {
        file: path,
        guard,
        each_setting,
        sessions: each_session,
    } = command;
    let guard = match guard {
        Some(path) => read_guard(path)?,
        None => Guard::default(),
    };
    let namings = read(path)?;
    let mut stopped = Vec::new();
    if *each_session {
        let [(_, sessions), _] = &namings;
        for session in sessions {
            stopped.extend(first_stop(session, &guard)?);
        }
    }
    if output == Output::Json {
        let settings = if *each_setting {
            variations(&guard)
        } else {
            Vec::new()
        };
        let rates = REPORTING_MODES
            .map(|(reported, label)| rates_json(&namings, &guard, reported, "reported", label));
        let settings = settings
            .iter()
            .map(|(name, varied)| rates_json(&namings, varied, Reported::AsRecorded, "setting", name));
        let all = json!({
            "rates": rates.into_iter().collect::<Result<Vec<_>, _>>()?.concat(),
            "settings": settings.collect::<Result<Vec<_>, _>>()?.concat(),
            "sessions": stopped,
        });
        outln!("{all}");
        return Ok(());
    }
    outln!(
        "| Tools | Reported | Solved sessions stopped (tripped) | Never-repeating sessions stopped (tripped) | \
         All sessions stopped (tripped) | Real loops caught |"
    );
    outln!("|---|---|---|---|---|---|");
    for (naming, sessions) in &namings {
        for (reported, label) in REPORTING_MODES {
            let rates = Rates::measure(sessions, &guard, reported)?;
            outln!("| {naming} | {label} | {} |", rates.cells());
        }
    }
    if *each_setting {
        outln!(
            "\n| Setting | Tools | Solved sessions stopped (tripped) | Never-repeating sessions stopped (tripped) | \
             All sessions stopped (tripped) | Real loops caught | Never-repeating sessions stopped without reports |"
        );
        outln!("|---|---|---|---|---|---|---|");
        for (name, varied) in variations(&guard) {
            setting_rows(&namings, &name, &varied)?
                .iter()
                .for_each(|row| outln!("{row}"));
        }
    }
    if *each_session {
        outln!("");
        output::table(&stopped, "session solved stopped_at tool tripped by");
    }
    Ok(())
}

/// Returns the table rows for one setting. The two tool namings share a row if their results agree.
fn setting_rows(namings: &[Naming], name: &str, varied: &Guard) -> Result<Vec<String>, CliError> {
    let rows = namings.iter().map(|(naming, sessions)| {
        let unreported = Rates::measure(sessions, varied, Reported::Nothing)?;
        let reported = Rates::measure(sessions, varied, Reported::AsRecorded)?;
        Ok((*naming, reported.cells(), unreported.non_repeating.to_string()))
    });
    Ok(match rows.collect::<Result<Vec<_>, CliError>>()?.as_slice() {
        [(_, one, unreported), (_, other, renamed)] if one == other && unreported == renamed => {
            vec![format!("| {name} | both | {one} | {unreported} |")]
        }
        [(_, one, unreported), (_, other, renamed)] if one == other => {
            vec![format!("| {name} | both | {one} | {unreported} · {renamed} |")]
        }
        rows => rows
            .iter()
            .map(|(naming, cells, unreported)| format!("| {name} | {naming} | {cells} | {unreported} |"))
            .collect(),
    })
}

/// Returns one JSON row per tool naming. `label` is stored under the key `label_key`.
fn rates_json(
    namings: &[Naming],
    guard: &Guard,
    reported: Reported,
    label_key: &str,
    label: &str,
) -> Result<Vec<Value>, CliError> {
    let count =
        |count: Count| json!({ "stopped": count.stopped, "tripped": count.tripped, "all": count.all });
    let row = |(naming, sessions): &Naming| {
        let rates = Rates::measure(sessions, guard, reported)?;
        Ok(json!({
            // Remove the Markdown formatting.
            label_key: label.replace(['*', '`'], ""), "tools": naming,
            "solved": count(rates.solved), "never_repeating": count(rates.non_repeating), "all": count(rates.all),
            "loops": rates.loops, "loops_caught": rates.caught,
        }))
    };
    namings.iter().map(row).collect()
}

fn read_guard(path: &Path) -> Result<Guard, CliError> {
    let text = std::fs::read_to_string(path).map_err(file_error(path))?;
    let config = toml::from_str(&text).map_err(file_error(path))?;
    wire::guard_config::guard(&config).map_err(file_error(path))
}

/// Reads the sessions twice: with their original tool names, and as if a single shell tool made
/// every call. Breakers that only count tool names perform badly in the second case.
fn read(path: &Path) -> Result<[Naming; 2], CliError> {
    let bytes = std::fs::read(path).map_err(file_error(path))?;
    let mut text = String::new();
    let read = if bytes.starts_with(&[0x1f, 0x8b]) {
        GzDecoder::new(&*bytes)
            .take(FILE_BYTES_MAX)
            .read_to_string(&mut text)
    } else {
        (&*bytes).take(FILE_BYTES_MAX).read_to_string(&mut text)
    };
    read.map_err(file_error(path))?;
    let (mut named, mut renamed) = (Vec::new(), Vec::new());
    for (number, line) in text
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty())
    {
        let at = |error: &dyn std::fmt::Display| {
            CliError::usage(format!(
                "{}, line {}: {error}",
                path.display(),
                number.saturating_add(1)
            ))
        };
        let line: Line = serde_json::from_str(line).map_err(|error| at(&error))?;
        named.push(session(&line, None).map_err(|error| at(&error))?);
        let one_tool = ToolName::parse("bash").map_err(|error| at(&error))?;
        renamed.push(session(&line, Some(&one_tool)).map_err(|error| at(&error))?);
    }
    Ok([("original", named), ("single tool", renamed)])
}

fn session(line: &Line, tool: Option<&ToolName>) -> Result<Session, decision::IdError> {
    let calls = line
        .calls
        .iter()
        .map(|(name, arguments, success, result, _, signal)| {
            Ok(Call {
                tool: match tool {
                    Some(tool) => tool.clone(),
                    None => ToolName::parse(name)?,
                },
                arguments: match tool {
                    Some(_) => Digest::sha256(format!("{name} {arguments}").as_bytes()),
                    None => Digest::sha256(arguments.to_string().as_bytes()),
                },
                failed: success.map(|success| !success),
                signal: *signal != 0,
                result: (!result.is_null()).then(|| Digest::sha256(result.to_string().as_bytes())),
            })
        });
    Ok(Session {
        name: format!(
            "{}/{}",
            line.src,
            line.id
                .as_str()
                .map_or_else(|| line.id.to_string(), str::to_owned)
        ),
        solved: line.solved == Some(true),
        calls: calls.collect::<Result<_, _>>()?,
    })
}

/// The number of sessions in a group that were stopped, that tripped their breaker, and in total.
#[derive(Default, Clone, Copy)]
struct Count {
    stopped: usize,
    tripped: usize,
    all: usize,
}

#[derive(Default)]
struct Rates {
    solved: Count,
    /// The sessions that never repeated a call.
    non_repeating: Count,
    all: Count,
    caught: usize,
    loops: usize,
}

impl Rates {
    fn measure(sessions: &[Session], guard: &Guard, reported: Reported) -> Result<Self, CliError> {
        let mut rates = Self::default();
        for session in sessions {
            let (stopped, tripped) = replay(session, guard, reported).map_err(CliError::failure)?;
            let groups = [
                (session.solved, &mut rates.solved),
                (!session.repeats(), &mut rates.non_repeating),
                (true, &mut rates.all),
            ];
            for (_, count) in groups.into_iter().filter(|(belongs, _)| *belongs) {
                count.all = count.all.saturating_add(1);
                count.stopped = count.stopped.saturating_add(usize::from(stopped.is_some()));
                count.tripped = count.tripped.saturating_add(usize::from(tripped));
            }
            if let Some(seen) = session.real_loop() {
                rates.loops = rates.loops.saturating_add(1);
                let caught =
                    stopped.is_some_and(|stopped| stopped <= seen.saturating_add(CAUGHT_WITHIN_CALLS));
                rates.caught = rates.caught.saturating_add(usize::from(caught));
            }
        }
        Ok(rates)
    }

    fn cells(&self) -> String {
        let Self {
            solved,
            non_repeating,
            all,
            caught,
            loops,
        } = self;
        format!("{solved} | {non_repeating} | {all} | {caught} of {loops}")
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            stopped,
            tripped,
            all,
        } = self;
        let permille = stopped.saturating_mul(1_000).checked_div(*all).unwrap_or(0);
        let (whole, tenths) = (permille / 10, permille % 10);
        write!(f, "{stopped} of {all}, {whole}.{tenths} % ({tripped})")
    }
}

/// Returns the number of the first denied call, and whether the breaker tripped. A denied call does
/// not run, and the session continues with its next call.
fn replay(
    session: &Session,
    guard: &Guard,
    reported: Reported,
) -> Result<(Option<usize>, bool), decision::IdError> {
    let mut replay = BreakerSimulator::new(guard)?;
    let mut stopped = None;
    for (index, call) in session.calls.iter().enumerate() {
        let number = u64::try_from(index).unwrap_or(u64::MAX).saturating_add(1);
        if !replay
            .evaluate(number, call.tool.clone(), call.arguments)
            .is_empty()
        {
            stopped.get_or_insert(index.saturating_add(1));
            if replay.tripped {
                break;
            }
            continue;
        }
        let Some(failed) = call.failed.filter(|_| reported != Reported::Nothing) else {
            continue;
        };
        let flipped = reported == Reported::TenthFlipped && is_sampled(&session.name, number);
        let failed = if flipped { !failed } else { failed || call.signal };
        let result = call.result.filter(|_| reported != Reported::SuccessOnly);
        replay.report(number, failed, result);
    }
    Ok((stopped, replay.tripped))
}

/// Changes one setting of a guard. Zero disables it.
type Setter = fn(&mut Guard, u32);

/// The settings that can stop a session.
const SETTINGS: [(&str, Setter); 11] = [
    ("max_repeat_calls", |guard, value| {
        guard.max_repeat_calls = nonzero(value)
    }),
    ("tool_overrides", |guard, _| guard.tool_limits.clear()),
    ("name_streak", |guard, value| {
        guard.breakers.name_streak = nonzero(value)
    }),
    ("storm_calls", |guard, value| {
        guard.breakers.storm = nonzero(value).map(|calls| Storm {
            calls,
            ..Storm::default()
        });
    }),
    ("cycle_longest", |guard, value| {
        guard.breakers.cycle = nonzero(value).map(|longest| Cycle { longest, rounds: 2 });
    }),
    ("loop_repeats", |guard, value| {
        loops(guard).repeats = nonzero(value)
    }),
    ("max_repeats_same_result", |guard, value| {
        loops(guard).max_repeats_same_result = nonzero(value)
    }),
    ("max_repeats_any_result", |guard, value| {
        loops(guard).max_repeats_any_result = nonzero(value)
    }),
    ("max_polling_repeats", |guard, value| {
        loops(guard).max_polling_repeats = nonzero(value)
    }),
    ("unreported_streak_threshold", |guard, value| {
        loops(guard).unreported_streak_threshold = nonzero(value)
    }),
    ("failure_excess_threshold", |guard, value| {
        loops(guard).failure_excess_threshold = nonzero(value)
    }),
];

/// The values that `--each-setting` tries, chosen around the defaults.
const TRIED_VALUES: [(&str, &[u32]); 9] = [
    ("max_repeat_calls", &[2, 3, 4, 5]),
    ("warnings_before_trip", &[0, 1, 2, 4]),
    ("loop_repeats", &[4, 5, 6, 0]),
    ("max_repeats_same_result", &[6, 8, 10, 0]),
    ("max_repeats_any_result", &[16, 20, 24, 0]),
    ("unreported_streak_threshold", &[24, 36, 48, 0]),
    ("failure_excess_threshold", &[8, 12, 16, 0]),
    ("cycle_longest", &[0, 4, CYCLE_MAX]),
    ("storm_calls", &[0, 5]),
];

/// Returns the call at which a session is first stopped, and the settings that would each stop it
/// there on their own.
fn first_stop(session: &Session, guard: &Guard) -> Result<Option<Value>, CliError> {
    let simulate = |guard: &Guard| replay(session, guard, Reported::AsRecorded).map_err(CliError::failure);
    let (Some(at), tripped) = simulate(guard)? else {
        return Ok(None);
    };
    let mut by = Vec::new();
    for (name, _) in SETTINGS {
        let mut isolated = guard.clone();
        let others = SETTINGS.iter().filter(|(other, _)| *other != name);
        others.for_each(|(_, set)| set(&mut isolated, 0));
        if simulate(&isolated)?.0 == Some(at) {
            by.push(name);
        }
    }
    let tool = session
        .calls
        .get(at.saturating_sub(1))
        .map(|call| call.tool.as_str());
    Ok(Some(json!({
        "session": session.name, "solved": session.solved, "stopped_at": at, "tool": tool, "tripped": tripped, "by": by,
    })))
}

/// Selects about a tenth of the calls, deterministically.
fn is_sampled(session: &str, number: u64) -> bool {
    let digest = Digest::sha256(format!("{session}/{number}").as_bytes());
    digest.as_bytes().first().is_some_and(|byte| byte % 10 == 0)
}

impl Session {
    fn repeats(&self) -> bool {
        let made: BTreeSet<_> = self
            .calls
            .iter()
            .map(|call| (&call.tool, call.arguments))
            .collect();
        made.len() < self.calls.len()
    }

    /// Returns the number of the call that completes the session's first real loop.
    fn real_loop(&self) -> Option<usize> {
        let is_loop = |calls: &[Call]| {
            let kinds: BTreeSet<_> = calls
                .iter()
                .map(|call| (&call.tool, call.arguments, call.result))
                .collect();
            kinds.len() <= LOOP_DISTINCT_MAX
        };
        let first = self.calls.windows(LOOP_CALLS).position(is_loop)?;
        Some(first.saturating_add(LOOP_CALLS))
    }
}

/// Returns copies of the guard that each differ in one setting, with Markdown labels. The label of
/// the guard's current value is bold.
fn variations(guard: &Guard) -> Vec<(String, Guard)> {
    let mut varied = Vec::new();
    for (name, values) in TRIED_VALUES {
        // `warnings_before_trip` is not in `SETTINGS`, because it only delays a trip.
        let known = SETTINGS.iter().find(|(known, _)| *known == name);
        let set: Setter = match known {
            Some((_, set)) => *set,
            None => |guard, value| loops(guard).warnings_before_trip = value,
        };
        for value in values {
            let mut changed = guard.clone();
            set(&mut changed, *value);
            let shown = nonzero(*value).map_or("off".to_owned(), |value| value.to_string());
            let emphasis = if changed == *guard { "**" } else { "" };
            varied.push((format!("{emphasis}`{name}` {shown}{emphasis}"), changed));
        }
    }
    varied
}

fn loops(guard: &mut Guard) -> &mut Loops {
    guard.breakers.loops.get_or_insert_default()
}

fn nonzero(value: u32) -> Option<u32> {
    (value > 0).then_some(value)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use machine::Guard;

    use super::{REPORTING_MODES, Rates, Reported, first_stop, read, replay, setting_rows, variations};

    /// Synthetic sessions: three productive ones, and one for each kind of loop.
    const SESSIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sessions.jsonl");

    #[test]
    fn default_guard_stops_loops_but_not_productive_sessions() {
        let guard = Guard::default();
        for (naming, sessions) in read(Path::new(SESSIONS)).unwrap() {
            let first = sessions.iter().map(|session| {
                let (stopped, _) = replay(session, &guard, Reported::AsRecorded).unwrap();
                (session.name.rsplit('/').next().unwrap(), stopped)
            });
            let expected = [
                ("fix", None),
                ("crawl", None),
                ("edit and test", None),
                ("the same error", Some(3)),
                ("cycle of three tools", Some(8)),
                ("cycle of five tools", Some(13)),
                ("the result is a counter", Some(21)),
                ("no outcomes reported", Some(36)),
                ("a file, paged, wrapped and paged again", Some(28)),
            ];
            assert_eq!(first.collect::<Vec<_>>(), expected, "{naming}");
            let rates = Rates::measure(&sessions, &guard, Reported::AsRecorded).unwrap();
            assert_eq!((rates.solved.stopped, rates.solved.all), (0, 3), "{naming}");
            assert_eq!((rates.caught, rates.loops), (2, 2), "{naming}");
        }
    }

    /// Checks that the tables in docs/internals/loop-detection.md match the measured results.
    #[test]
    #[ignore = "needs the recorded sessions, which are not in the repository; set HALTGATE_CONFORMANCE"]
    fn published_sessions_give_the_documented_stop_rates() {
        let default_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/conformance");
        let dir = std::env::var("HALTGATE_CONFORMANCE").unwrap_or_else(|_| default_dir.to_owned());
        let page = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/internals/loop-detection.md"
        );
        let page = std::fs::read_to_string(page).unwrap();
        let namings = read(&Path::new(&dir).join("sessions_dev.jsonl.gz")).unwrap();
        for (name, varied) in variations(&Guard::default()) {
            for row in setting_rows(&namings, &name, &varied).unwrap() {
                assert!(
                    page.contains(&row),
                    "docs/internals/loop-detection.md has no row\n{row}"
                );
            }
        }
        for (naming, sessions) in namings {
            for (reported, label) in REPORTING_MODES {
                let rates = Rates::measure(&sessions, &Guard::default(), reported).unwrap();
                for (group, count) in [("solved", rates.solved), ("never repeating", rates.non_repeating)] {
                    assert!(
                        count.stopped * 20 <= count.all,
                        "{naming}, {label}: {group} {count}"
                    );
                }
                assert_eq!(rates.caught, rates.loops, "{naming}, {label}");
                let row = format!("| {naming} | {label} | {} |", rates.cells());
                assert!(
                    page.contains(&row),
                    "docs/internals/loop-detection.md has no row\n{row}"
                );
            }
        }
    }

    #[test]
    fn responsible_setting_is_identified() {
        let [(_, sessions), _] = read(Path::new(SESSIONS)).unwrap();
        let stops = sessions
            .iter()
            .flat_map(|session| first_stop(session, &Guard::default()).unwrap());
        let by: Vec<_> = stops.map(|stop| stop["by"].to_string()).collect();
        assert_eq!(
            by,
            [
                r#"["max_repeat_calls"]"#,
                r#"["loop_repeats"]"#,
                r#"["max_repeats_same_result"]"#,
                r#"["max_repeats_any_result"]"#,
                r#"["unreported_streak_threshold"]"#,
                r#"["max_repeats_same_result"]"#,
            ]
        );
    }
}

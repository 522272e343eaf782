//! `haltgate breakers try`: how often the loop breakers would have stopped agents, on a file of what they did. Each call is
//! decided by the machine's own rules and counters.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Read as _;
use std::path::Path;

use decision::breaker::patterns::{CYCLE_MAX, Cycle, Storm};
use decision::{Digest, Loops, ToolName};
use flate2::read::GzDecoder;
use machine::{Guard, Replay};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::args::{Breakers, Output};
use crate::error::{CliError, file_error};
use crate::output::{self, outln};

/// A file larger than this is none of sessions.
const FILE_MAX: u64 = 1 << 30;
/// A real loop: this many calls in a row …
const LOOP_CALLS: usize = 8;
/// … with at most so many different ones, their results included; caught, where it is stopped so soon after them.
const LOOP_KINDS: usize = 3;
const CAUGHT_WITHIN: usize = 12;

/// A line of the file.
#[derive(Deserialize)]
struct Line {
    src: String,
    id: Value,
    /// None where nobody has judged it.
    solved: Option<bool>,
    /// Tool, arguments, success, result, numbers, error signal: only equality is looked at.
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
    /// None where nobody reported.
    failed: Option<bool>,
    signal: bool,
    result: Option<Digest>,
}

/// What the agents are supposed to have reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reported {
    AsRecorded,
    TenthFlipped,
    SuccessAlone,
    Nothing,
}

const REPORTED: [(Reported, &str); 4] = [
    (Reported::AsRecorded, "as recorded"),
    (Reported::TenthFlipped, "10 % of outcomes flipped"),
    (Reported::SuccessAlone, "success alone"),
    (Reported::Nothing, "nothing"),
];

/// A file's sessions, with how their tools are named.
type Named = (&'static str, Vec<Session>);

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
            stopped.extend(stop_of(session, &guard)?);
        }
    }
    if output == Output::Json {
        let settings = if *each_setting {
            variations(&guard)
        } else {
            Vec::new()
        };
        let rates =
            REPORTED.map(|(reported, words)| rates_json(&namings, &guard, reported, "reported", words));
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
    outln!("| tools | reported | solved: stopped (tripped) | never repeating | all | real loops caught |");
    outln!("|---|---|---|---|---|---|");
    for (naming, sessions) in &namings {
        for (reported, words) in REPORTED {
            let rates = Rates::of(sessions, &guard, reported)?;
            outln!("| {naming} | {words} | {} |", rates.cells());
        }
    }
    if *each_setting {
        outln!(
            "\n| setting | tools | solved: stopped (tripped) | never repeating | all | real loops caught | nothing \
             reported: never repeating |"
        );
        outln!("|---|---|---|---|---|---|---|");
        for (name, varied) in variations(&guard) {
            rows_of(&namings, &name, &varied)?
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

/// What one setting does, in one row where both namings fare alike.
fn rows_of(namings: &[Named], name: &str, varied: &Guard) -> Result<Vec<String>, CliError> {
    let rows = namings.iter().map(|(naming, sessions)| {
        let silent = Rates::of(sessions, varied, Reported::Nothing)?;
        let reported = Rates::of(sessions, varied, Reported::AsRecorded)?;
        Ok((*naming, reported.cells(), silent.fresh.to_string()))
    });
    Ok(match rows.collect::<Result<Vec<_>, CliError>>()?.as_slice() {
        [(_, one, silent), (_, other, renamed)] if one == other && silent == renamed => {
            vec![format!("| {name} | both | {one} | {silent} |")]
        }
        [(_, one, silent), (_, other, renamed)] if one == other => {
            vec![format!("| {name} | both | {one} | {silent} · {renamed} |")]
        }
        rows => rows
            .iter()
            .map(|(naming, cells, silent)| format!("| {name} | {naming} | {cells} | {silent} |"))
            .collect(),
    })
}

/// A row for each naming; `what` names the column that says what was changed or reported.
fn rates_json(
    namings: &[Named],
    guard: &Guard,
    reported: Reported,
    what: &str,
    words: &str,
) -> Result<Vec<Value>, CliError> {
    let count =
        |count: Count| json!({ "stopped": count.stopped, "tripped": count.tripped, "all": count.all });
    let row = |(naming, sessions): &Named| {
        let rates = Rates::of(sessions, guard, reported)?;
        Ok(json!({
            // Without the marks that a table has.
            what: words.replace(['*', '`'], ""), "tools": naming,
            "solved": count(rates.solved), "never_repeating": count(rates.fresh), "all": count(rates.all),
            "loops": rates.loops, "loops_caught": rates.caught,
        }))
    };
    namings.iter().map(row).collect()
}

fn read_guard(path: &Path) -> Result<Guard, CliError> {
    let text = std::fs::read_to_string(path).map_err(file_error(path))?;
    let wrong = |error: &dyn std::fmt::Display| CliError::usage(format!("{}: {error}", path.display()));
    let config = toml::from_str(&text).map_err(|error| wrong(&error))?;
    wire::guard_config::guard(&config).map_err(|error| wrong(&error))
}

/// The sessions as they are, and as they would be of an agent that does everything with one tool, a shell: that is where
/// breakers that count names fail.
fn read(path: &Path) -> Result<[Named; 2], CliError> {
    let bytes = std::fs::read(path).map_err(file_error(path))?;
    let mut text = String::new();
    let read = if bytes.starts_with(&[0x1f, 0x8b]) {
        GzDecoder::new(&*bytes).take(FILE_MAX).read_to_string(&mut text)
    } else {
        (&*bytes).take(FILE_MAX).read_to_string(&mut text)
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
    Ok([("as named", named), ("one for everything", renamed)])
}

fn session(line: &Line, tool: Option<&ToolName>) -> Result<Session, decision::InvalidId> {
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
                    Some(_) => Digest::of(format!("{name} {arguments}").as_bytes()),
                    None => Digest::of(arguments.to_string().as_bytes()),
                },
                failed: success.map(|success| !success),
                signal: *signal != 0,
                result: (!result.is_null()).then(|| Digest::of(result.to_string().as_bytes())),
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

/// Of some sessions those that were stopped, those whose circuit tripped, and all.
#[derive(Default, Clone, Copy)]
struct Count {
    stopped: usize,
    tripped: usize,
    all: usize,
}

#[derive(Default)]
struct Rates {
    solved: Count,
    /// Made no call twice.
    fresh: Count,
    all: Count,
    caught: usize,
    loops: usize,
}

impl Rates {
    fn of(sessions: &[Session], guard: &Guard, reported: Reported) -> Result<Self, CliError> {
        let mut rates = Self::default();
        for session in sessions {
            let (stopped, tripped) =
                replay(session, guard, reported).map_err(CliError::failure)?;
            let groups = [
                (session.solved, &mut rates.solved),
                (!session.repeats(), &mut rates.fresh),
                (true, &mut rates.all),
            ];
            for (_, count) in groups.into_iter().filter(|(belongs, _)| *belongs) {
                count.all = count.all.saturating_add(1);
                count.stopped = count.stopped.saturating_add(usize::from(stopped.is_some()));
                count.tripped = count.tripped.saturating_add(usize::from(tripped));
            }
            if let Some(seen) = session.real_loop() {
                rates.loops = rates.loops.saturating_add(1);
                let caught = stopped.is_some_and(|stopped| stopped <= seen.saturating_add(CAUGHT_WITHIN));
                rates.caught = rates.caught.saturating_add(usize::from(caught));
            }
        }
        Ok(rates)
    }

    fn cells(&self) -> String {
        let Self {
            solved,
            fresh,
            all,
            caught,
            loops,
        } = self;
        format!("{solved} | {fresh} | {all} | {caught} of {loops}")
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

/// The call at which a session was first denied, and whether its circuit tripped. A denied call does not run; the session
/// goes on with its next one.
fn replay(
    session: &Session,
    guard: &Guard,
    reported: Reported,
) -> Result<(Option<usize>, bool), decision::InvalidId> {
    let mut replay = Replay::new(guard)?;
    let mut stopped = None;
    for (place, call) in session.calls.iter().enumerate() {
        let number = u64::try_from(place).unwrap_or(u64::MAX).saturating_add(1);
        if !replay.ask(number, call.tool.clone(), call.arguments).is_empty() {
            stopped.get_or_insert(place.saturating_add(1));
            if replay.tripped {
                break;
            }
            continue;
        }
        let Some(failed) = call.failed.filter(|_| reported != Reported::Nothing) else {
            continue;
        };
        let flipped = reported == Reported::TenthFlipped && is_of_a_tenth(&session.name, number);
        let failed = if flipped { !failed } else { failed || call.signal };
        let result = call.result.filter(|_| reported != Reported::SuccessAlone);
        replay.report(number, failed, result);
    }
    Ok((stopped, replay.tripped))
}

/// Sets a setting; 0 switches it off.
type Set = fn(&mut Guard, u32);

/// Every setting that stops a session.
const SETTINGS: [(&str, Set); 11] = [
    ("max_repeat_calls", |guard, value| {
        guard.max_repeat_calls = on(value)
    }),
    ("tool_overrides", |guard, _| guard.tool_limits.clear()),
    ("name_streak", |guard, value| {
        guard.breakers.name_streak = on(value)
    }),
    ("storm_calls", |guard, value| {
        guard.breakers.storm = on(value).map(|calls| Storm {
            calls,
            ..Storm::default()
        });
    }),
    ("cycle_longest", |guard, value| {
        guard.breakers.cycle = on(value).map(|longest| Cycle { longest, rounds: 2 });
    }),
    ("loop_repeats", |guard, value| loops(guard).repeats = on(value)),
    ("max_repeats_same_result", |guard, value| loops(guard).max_repeats_same_result = on(value)),
    ("max_repeats_any_result", |guard, value| loops(guard).max_repeats_any_result = on(value)),
    ("max_polling_repeats", |guard, value| loops(guard).max_polling_repeats = on(value)),
    ("unreported_streak_threshold", |guard, value| {
        loops(guard).unreported_streak_threshold = on(value)
    }),
    ("failure_excess_threshold", |guard, value| {
        loops(guard).failure_excess_threshold = on(value)
    }),
];

/// What is tried of a setting, around where it is.
const TRIED: [(&str, &[u32]); 9] = [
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

/// Where a session is first stopped, and by which settings: those that stop it there alone, too.
fn stop_of(session: &Session, guard: &Guard) -> Result<Option<Value>, CliError> {
    let play = |guard: &Guard| {
        replay(session, guard, Reported::AsRecorded).map_err(CliError::failure)
    };
    let (Some(at), tripped) = play(guard)? else {
        return Ok(None);
    };
    let mut by = Vec::new();
    for (name, _) in SETTINGS {
        let mut alone = guard.clone();
        let others = SETTINGS.iter().filter(|(other, _)| *other != name);
        others.for_each(|(_, set)| set(&mut alone, 0));
        if play(&alone)?.0 == Some(at) {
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

/// The same tenth each time.
fn is_of_a_tenth(session: &str, number: u64) -> bool {
    let digest = Digest::of(format!("{session}/{number}").as_bytes());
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

    /// The eighth call of its first real loop.
    fn real_loop(&self) -> Option<usize> {
        let is_loop = |calls: &[Call]| {
            let kinds: BTreeSet<_> = calls
                .iter()
                .map(|call| (&call.tool, call.arguments, call.result))
                .collect();
            kinds.len() <= LOOP_KINDS
        };
        let first = self.calls.windows(LOOP_CALLS).position(is_loop)?;
        Some(first.saturating_add(LOOP_CALLS))
    }
}

/// Each setting by itself.
fn variations(guard: &Guard) -> Vec<(String, Guard)> {
    let mut varied = Vec::new();
    for (name, values) in TRIED {
        // Warnings are not among them: they stop nobody, and only come before a trip.
        let known = SETTINGS.iter().find(|(known, _)| *known == name);
        let set: Set = match known {
            Some((_, set)) => *set,
            None => |guard, value| loops(guard).warnings_before_trip = value,
        };
        for value in values {
            let mut changed = guard.clone();
            set(&mut changed, *value);
            let shown = on(*value).map_or("off".to_owned(), |value| value.to_string());
            let mark = if changed == *guard { "**" } else { "" };
            varied.push((format!("{mark}`{name}` {shown}{mark}"), changed));
        }
    }
    varied
}

fn loops(guard: &mut Guard) -> &mut Loops {
    guard.breakers.loops.get_or_insert_default()
}

fn on(value: u32) -> Option<u32> {
    (value > 0).then_some(value)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use machine::Guard;

    use super::{REPORTED, Rates, Reported, read, replay, rows_of, stop_of, variations};

    /// Sessions that were made up: three that are at work, and the ways in which agents turn in place.
    const SESSIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sessions.jsonl");

    #[test]
    fn work_goes_on_and_what_turns_in_place_is_stopped() {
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
                ("three tools in a circle", Some(8)),
                ("five tools in a circle", Some(13)),
                ("the result is a counter", Some(21)),
                ("nobody reports", Some(36)),
                ("a file, paged, wrapped and paged again", Some(28)),
            ];
            assert_eq!(first.collect::<Vec<_>>(), expected, "{naming}");
            let rates = Rates::of(&sessions, &guard, Reported::AsRecorded).unwrap();
            assert_eq!((rates.solved.stopped, rates.solved.all), (0, 3), "{naming}");
            assert_eq!((rates.caught, rates.loops), (2, 2), "{naming}");
        }
    }

    /// docs/internals/loop-detection.md says how often the shipped guard stops real agents: what it says is what comes out.
    #[test]
    #[ignore = "needs the real sessions, which are no part of the project: HALTGATE_CONFORMANCE"]
    fn published_sessions_are_stopped_as_seldom_as_the_page_says() {
        let beside = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/conformance");
        let folder = std::env::var("HALTGATE_CONFORMANCE").unwrap_or_else(|_| beside.to_owned());
        let page = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/internals/loop-detection.md"
        );
        let page = std::fs::read_to_string(page).unwrap();
        let namings = read(&Path::new(&folder).join("sessions_dev.jsonl.gz")).unwrap();
        for (name, varied) in variations(&Guard::default()) {
            for row in rows_of(&namings, &name, &varied).unwrap() {
                assert!(
                    page.contains(&row),
                    "docs/internals/loop-detection.md has no row\n{row}"
                );
            }
        }
        for (naming, sessions) in namings {
            for (reported, words) in REPORTED {
                let rates = Rates::of(&sessions, &Guard::default(), reported).unwrap();
                for (who, count) in [("solved", rates.solved), ("never repeating", rates.fresh)] {
                    assert!(
                        count.stopped * 20 <= count.all,
                        "{naming}, {words}: {who} {count}"
                    );
                }
                assert_eq!(rates.caught, rates.loops, "{naming}, {words}");
                let row = format!("| {naming} | {words} | {} |", rates.cells());
                assert!(
                    page.contains(&row),
                    "docs/internals/loop-detection.md has no row\n{row}"
                );
            }
        }
    }

    #[test]
    fn who_stops_a_session_is_named() {
        let [(_, sessions), _] = read(Path::new(SESSIONS)).unwrap();
        let stops = sessions
            .iter()
            .flat_map(|session| stop_of(session, &Guard::default()).unwrap());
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

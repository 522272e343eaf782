//! `haltgate breakers simulate`: measures how often a guard's circuit breakers would have stopped
//! recorded agent sessions.
//!
//! A session counts as stopped if a breaker denies at least one of its calls. It has also tripped
//! if the breaker opens, which denies all further calls. Good settings stop the sessions that are
//! stuck in a loop, but not those that solved their task or never repeated a call.
//!
//! The calls go through the state machine's own breakers. The text output is in Markdown, because
//! docs/internals/loop-detection.md contains the same tables.
//!
//! A guard is a set of limits, which includes the settings of the breakers (the loop detectors).
//! Every session is simulated under each mode of `Reporting` and with two tool namings (see
//! `Corpus`), because both affect what the breakers can detect.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use haltgate_decision::breaker::settings_and_detectors::{CYCLE_MAX, Cycle, Storm};
use haltgate_decision::{Digest, Loops, ToolName};
use haltgate_state_machine::{BreakerSimulator, Guard};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::args::{Output, SimulateBreakers};
use crate::error::{CliError, file_error};
use crate::input_file;
use crate::output::{self, outln};

/// A session contains a real loop if this many consecutive calls include at most
/// [`LOOP_DISTINCT_MAX`] distinct calls.
const LOOP_CALLS: usize = 8;
/// Calls are distinct if their tool, arguments or result differ.
const LOOP_DISTINCT_MAX: usize = 3;
/// A real loop is caught if the session is stopped within this many further calls.
const CAUGHT_WITHIN_CALLS: usize = 12;

/// One line of the sessions file.
#[derive(Deserialize)]
struct Line {
    /// The name of the data set that the session comes from.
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
    result_has_error: bool,
    result: Option<Digest>,
}

/// How completely and accurately the simulated agents report their outcomes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reporting {
    /// Agents report the recorded success flag and result of each call.
    AsRecorded,
    /// As recorded, but about one success flag in ten is inverted.
    TenthFlipped,
    /// Agents report whether each call succeeded, but not its result.
    SuccessOnly,
    /// Agents report no outcomes.
    Nothing,
}

const REPORTING_MODES: [(Reporting, &str); 4] = [
    (Reporting::AsRecorded, "as recorded"),
    (Reporting::TenthFlipped, "10% of outcomes inverted"),
    (Reporting::SuccessOnly, "success flag only"),
    (Reporting::Nothing, "no outcomes"),
];

/// A label and the recorded sessions under one tool naming. There are two namings: the original
/// tool names, and a single shell tool for all calls (see `read`).
type Corpus = (&'static str, Vec<Session>);

/// Prints the stop rates of the guard, and optionally the effect of each setting and a list of the
/// stopped sessions.
pub fn simulate(args: &SimulateBreakers, output: Output) -> Result<(), CliError> {
    let SimulateBreakers {
        file,
        guard,
        each_setting,
        sessions: each_session,
    } = args;
    let guard = match guard {
        Some(path) => read_guard(path)?,
        None => Guard::default(),
    };
    let corpora = read(file)?;
    let mut stopped = Vec::new();
    if *each_session {
        // The list of sessions uses only the first corpus, which has the original tool names.
        let [(_, sessions), _] = &corpora;
        for session in sessions {
            stopped.extend(first_stop(session, &guard)?);
        }
    }
    if output == Output::Json {
        let (mut rates, mut settings) = (Vec::new(), Vec::new());
        for (reporting, label) in REPORTING_MODES {
            rates.extend(rates_json(&corpora, &guard, reporting, "reported", label)?);
        }
        if *each_setting {
            for (name, varied) in variations(&guard) {
                let rows = rates_json(&corpora, &varied, Reporting::AsRecorded, "setting", &name)?;
                settings.extend(rows);
            }
        }
        let report = json!({ "rates": rates, "settings": settings, "sessions": stopped });
        outln!("{report}");
        return Ok(());
    }
    outln!(
        "| Tools | Reported | Solved sessions stopped (tripped) | Never-repeating sessions stopped (tripped) | \
         All sessions stopped (tripped) | Real loops caught |"
    );
    outln!("|---|---|---|---|---|---|");
    for (naming, sessions) in &corpora {
        for (reporting, label) in REPORTING_MODES {
            let rates = Rates::measure(sessions, &guard, reporting)?;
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
            outln!("{}", setting_rows(&corpora, &name, &varied)?.join("\n"));
        }
    }
    if *each_session {
        outln!("");
        output::table(&stopped, "session solved stopped_at tool tripped by");
    }
    Ok(())
}

/// Returns the table rows for one setting. The two tool namings share a row if their results with
/// reported outcomes agree. The last cell contains the result without reports, and shows the value
/// for each naming if they differ.
fn setting_rows(corpora: &[Corpus; 2], name: &str, varied: &Guard) -> Result<Vec<String>, CliError> {
    let [(first_naming, _), (second_naming, _)] = corpora;
    let [first, second] = corpora.each_ref().map(|(_, sessions)| {
        let unreported = Rates::measure(sessions, varied, Reporting::Nothing)?;
        let reported = Rates::measure(sessions, varied, Reporting::AsRecorded)?;
        Ok::<_, CliError>((reported.cells(), unreported.non_repeating.to_string()))
    });
    let ((first, first_unreported), (second, second_unreported)) = (first?, second?);
    Ok(match (first == second, first_unreported == second_unreported) {
        (true, true) => vec![format!("| {name} | both | {first} | {first_unreported} |")],
        (true, false) => vec![format!(
            "| {name} | both | {first} | {first_unreported} · {second_unreported} |"
        )],
        (false, _) => vec![
            format!("| {name} | {first_naming} | {first} | {first_unreported} |"),
            format!("| {name} | {second_naming} | {second} | {second_unreported} |"),
        ],
    })
}

/// Returns one JSON row per tool naming. `label` is stored under the key `label_key`.
fn rates_json(
    corpora: &[Corpus],
    guard: &Guard,
    reporting: Reporting,
    label_key: &str,
    label: &str,
) -> Result<Vec<Value>, CliError> {
    let row = |(naming, sessions): &Corpus| {
        let rates = Rates::measure(sessions, guard, reporting)?;
        Ok(json!({
            // Remove the Markdown formatting.
            label_key: label.replace(['*', '`'], ""), "tools": naming,
            "solved": rates.solved, "never_repeating": rates.non_repeating, "all": rates.all,
            "loops": rates.loops, "loops_caught": rates.caught,
        }))
    };
    corpora.iter().map(row).collect()
}

fn read_guard(path: &Path) -> Result<Guard, CliError> {
    let text = input_file::read_text(path)?;
    let config = haltgate_wire::guard_config::file::parse(&text).map_err(file_error(path))?;
    haltgate_wire::guard_config::guard(&config).map_err(file_error(path))
}

/// Reads the sessions twice: with their original tool names, and as if a single shell tool made
/// every call. Breakers that only count tool names perform badly in the second case.
fn read(path: &Path) -> Result<[Corpus; 2], CliError> {
    let bytes = input_file::read_decompressed(path)?;
    let text = std::io::read_to_string(bytes.as_slice()).map_err(file_error(path))?;
    let shell = ToolName::parse("bash").map_err(CliError::failure)?;
    let (mut named, mut renamed) = (Vec::new(), Vec::new());
    for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
        let location = format!("{}, line {number}", path.display());
        let invalid = |error: &dyn fmt::Display| CliError::usage(error).context(&location);
        let line: Line = serde_json::from_str(line).map_err(|error| invalid(&error))?;
        named.push(session(&line, None).map_err(|error| invalid(&error))?);
        renamed.push(session(&line, Some(&shell)).map_err(|error| invalid(&error))?);
    }
    Ok([("original", named), ("single tool", renamed)])
}

/// Converts a line of the file. If `single_tool` is set, every call uses that tool, and the
/// original tool name becomes part of the arguments.
fn session(line: &Line, single_tool: Option<&ToolName>) -> Result<Session, haltgate_decision::IdError> {
    let mut calls = Vec::new();
    for (name, arguments, success, result, _, error_flag) in &line.calls {
        let (tool, arguments) = match single_tool {
            Some(tool) => (tool.clone(), format!("{name} {arguments}")),
            None => (ToolName::parse(name)?, arguments.to_string()),
        };
        calls.push(Call {
            tool,
            arguments: Digest::sha256(arguments.as_bytes()),
            failed: success.map(|success| !success),
            result_has_error: *error_flag != 0,
            result: (!result.is_null()).then(|| Digest::sha256(result.to_string().as_bytes())),
        });
    }
    let name = match &line.id {
        Value::String(id) => format!("{}/{id}", line.src),
        id => format!("{}/{id}", line.src),
    };
    let solved = line.solved == Some(true);
    Ok(Session { name, solved, calls })
}

/// The number of sessions in a group that were stopped, that tripped their breaker, and in total.
#[derive(Default, Clone, Copy, Serialize)]
struct StopCount {
    stopped: usize,
    tripped: usize,
    all: usize,
}

/// The results of simulating all sessions of a corpus.
#[derive(Default)]
struct Rates {
    /// The sessions in which the agent solved its task.
    solved: StopCount,
    /// The sessions that never repeated a call.
    non_repeating: StopCount,
    all: StopCount,
    /// The number of sessions whose real loop was caught in time.
    caught: usize,
    /// The number of sessions that contain a real loop.
    loops: usize,
}

impl Rates {
    fn measure(sessions: &[Session], guard: &Guard, reporting: Reporting) -> Result<Self, CliError> {
        let mut rates = Self::default();
        for session in sessions {
            let (stopped, tripped) = replay(session, guard, reporting).map_err(CliError::failure)?;
            let groups = [
                (session.solved, &mut rates.solved),
                (!session.repeats(), &mut rates.non_repeating),
                (true, &mut rates.all),
            ];
            for (_, count) in groups.into_iter().filter(|(belongs, _)| *belongs) {
                count.all += 1;
                count.stopped += usize::from(stopped.is_some());
                count.tripped += usize::from(tripped);
            }
            if let Some(loop_end) = session.real_loop() {
                let caught = stopped.is_some_and(|stopped| stopped <= loop_end + CAUGHT_WITHIN_CALLS);
                rates.loops += 1;
                rates.caught += usize::from(caught);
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

impl fmt::Display for StopCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            stopped,
            tripped,
            all,
        } = *self;
        let permille = (stopped * 1_000).checked_div(all).unwrap_or(0);
        let (whole, tenths) = (permille / 10, permille % 10);
        write!(f, "{stopped} of {all}, {whole}.{tenths} % ({tripped})")
    }
}

/// Simulates one session. Returns the number of the first denied call, or `None` if no call is
/// denied, and whether the breaker tripped. A denied call does not run. Unless the breaker has
/// tripped, the session continues with its next call.
fn replay(
    session: &Session,
    guard: &Guard,
    reporting: Reporting,
) -> Result<(Option<usize>, bool), haltgate_decision::IdError> {
    let mut simulator = BreakerSimulator::new(guard)?;
    let mut stopped = None;
    for ((index, call), number) in session.calls.iter().enumerate().zip(1..) {
        let denials = simulator.evaluate(number, call.tool.clone(), call.arguments);
        if !denials.is_empty() {
            stopped.get_or_insert(index + 1);
            if simulator.tripped {
                break;
            }
            continue;
        }
        // The call was allowed. Report its outcome as completely as the reporting mode specifies.
        let Some(failed) = call.failed.filter(|_| reporting != Reporting::Nothing) else {
            continue;
        };
        let flipped = reporting == Reporting::TenthFlipped && is_sampled(&session.name, number);
        let failed = if flipped {
            !failed
        } else {
            failed || call.result_has_error
        };
        let result = call.result.filter(|_| reporting != Reporting::SuccessOnly);
        simulator.report(number, failed, result);
    }
    Ok((stopped, simulator.tripped))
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
    let simulate = |guard: &Guard| replay(session, guard, Reporting::AsRecorded).map_err(CliError::failure);
    let (Some(stopped_at), tripped) = simulate(guard)? else {
        return Ok(None);
    };
    let mut settings = Vec::new();
    for (name, _) in SETTINGS {
        // Disable all other settings, and check whether this one still stops the same call.
        let mut isolated = guard.clone();
        let others = SETTINGS.iter().filter(|(other, _)| *other != name);
        others.for_each(|(_, set)| set(&mut isolated, 0));
        if simulate(&isolated)?.0 == Some(stopped_at) {
            settings.push(name);
        }
    }
    let tool = session.calls.get(stopped_at - 1).map(|call| call.tool.as_str());
    Ok(Some(json!({
        "session": session.name, "solved": session.solved, "stopped_at": stopped_at, "tool": tool,
        "tripped": tripped, "by": settings,
    })))
}

/// Selects about a tenth of the calls, deterministically.
fn is_sampled(session: &str, number: u64) -> bool {
    let digest = Digest::sha256(format!("{session}/{number}").as_bytes());
    digest.as_bytes().first().is_some_and(|byte| byte % 10 == 0)
}

impl Session {
    /// Returns whether any call occurs twice with the same tool and arguments.
    fn repeats(&self) -> bool {
        let calls = self.calls.iter().map(|call| (&call.tool, call.arguments));
        BTreeSet::from_iter(calls).len() < self.calls.len()
    }

    /// Returns the number of the call that completes the session's first real loop.
    fn real_loop(&self) -> Option<usize> {
        let is_loop = |calls: &[Call]| {
            let calls = calls.iter().map(|call| (&call.tool, call.arguments, call.result));
            BTreeSet::from_iter(calls).len() <= LOOP_DISTINCT_MAX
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
        let setting = SETTINGS.iter().find(|(setting, _)| *setting == name);
        let set: Setter = match setting {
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

    use haltgate_state_machine::Guard;

    use super::{REPORTING_MODES, Rates, Reporting, first_stop, read, replay, setting_rows, variations};

    /// Synthetic sessions: three productive ones, and one for each kind of loop.
    const SESSIONS: &str = "tests/sessions.jsonl";

    #[test]
    fn default_guard_stops_loops_but_not_productive_sessions() {
        let guard = Guard::default();
        for (naming, sessions) in read(Path::new(SESSIONS)).unwrap() {
            let first = sessions.iter().map(|session| {
                let (stopped, _) = replay(session, &guard, Reporting::AsRecorded).unwrap();
                (session.name.rsplit('/').next().unwrap(), stopped)
            });
            let expected = [
                ("fix", None),
                ("crawl", None),
                ("edit and test", None),
                ("the same error", Some(4)),
                ("cycle of three tools", Some(8)),
                ("cycle of five tools", Some(13)),
                ("the result is a counter", Some(21)),
                ("no outcomes reported", None),
                ("a file, paged, wrapped and paged again", Some(28)),
            ];
            assert_eq!(first.collect::<Vec<_>>(), expected, "{naming}");
            let rates = Rates::measure(&sessions, &guard, Reporting::AsRecorded).unwrap();
            assert_eq!((rates.solved.stopped, rates.solved.all), (0, 3), "{naming}");
            assert_eq!((rates.caught, rates.loops), (2, 2), "{naming}");
        }
    }

    /// Checks that the tables in docs/internals/loop-detection.md match the measured results.
    #[test]
    #[ignore = "needs the recorded sessions, which are not in the repository; set HALTGATE_CONFORMANCE"]
    fn published_sessions_give_the_documented_stop_rates() {
        let default_dir = "../../../shared/conformance";
        let dir = std::env::var("HALTGATE_CONFORMANCE").unwrap_or_else(|_| default_dir.to_owned());
        let page = "../../docs/internals/loop-detection.md";
        let page = std::fs::read_to_string(page).unwrap();
        let corpora = read(&Path::new(&dir).join("sessions_dev.jsonl.gz")).unwrap();
        for (name, varied) in variations(&Guard::default()) {
            for row in setting_rows(&corpora, &name, &varied).unwrap() {
                assert!(
                    page.contains(&row),
                    "docs/internals/loop-detection.md has no row\n{row}"
                );
            }
        }
        for (naming, sessions) in corpora {
            for (reporting, label) in REPORTING_MODES {
                let rates = Rates::measure(&sessions, &Guard::default(), reporting).unwrap();
                for (group, count) in [("solved", rates.solved), ("never repeating", rates.non_repeating)] {
                    assert!(
                        // At most 1% of the productive sessions may be stopped.
                        count.stopped * 100 <= count.all,
                        "{naming}, {label}: {group} {count}"
                    );
                }
                assert!(rates.loops > 0 && rates.solved.all > 0, "{naming}, {label}");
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
        let settings: Vec<_> = stops.map(|stop| stop["by"].to_string()).collect();
        assert_eq!(
            settings,
            [
                r#"["max_repeat_calls"]"#,
                r#"["loop_repeats"]"#,
                r#"["max_repeats_same_result"]"#,
                r#"["max_repeats_any_result"]"#,
                r#"["max_repeats_same_result"]"#,
            ]
        );
    }
}

//! Measures how often a guard's circuit breakers would have stopped recorded agent sessions.
//!
//! A session counts as stopped if a breaker denies at least one of its calls. It has also tripped
//! if the breaker opens, which denies all further calls. Good settings stop the sessions that are
//! stuck in a loop, but not those that solved their task or never repeated a call.
//!
//! The only errors are those of [`BreakerSimulator::new`].

use std::collections::BTreeSet;
use std::fmt;

use haltgate_decision::{Digest, IdError, Loops, ToolName};
use haltgate_policy_sim::BreakerSimulator;
use haltgate_state_machine::Guard;

/// A session contains a real loop if this many consecutive calls include at most
/// [`LOOP_DISTINCT_MAX`] distinct calls.
const LOOP_CALLS: usize = 8;
/// Calls are distinct if their tool, arguments or result differ.
const LOOP_DISTINCT_MAX: usize = 3;
/// A real loop is caught if the session is stopped within this many further calls.
const CAUGHT_WITHIN_CALLS: usize = 12;

/// A recorded session.
#[derive(Debug)]
pub struct Session {
    /// The name, which also selects the outcomes that [`Reporting::TenthFlipped`] inverts.
    pub name: String,
    /// Whether the agent solved its task.
    pub solved: bool,
    /// The calls, in order.
    pub calls: Vec<Call>,
}

/// A recorded call.
#[derive(Debug, Clone)]
pub struct Call {
    /// The tool that was called.
    pub tool: ToolName,
    /// The digest of the arguments.
    pub arguments: Digest,
    /// Whether the call failed, or `None` if no outcome was reported.
    pub failed: Option<bool>,
    /// Whether the result contained an error.
    pub result_has_error: bool,
    /// The digest of the result, if it was reported.
    pub result: Option<Digest>,
}

/// How completely and accurately the simulated agents report their outcomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reporting {
    /// Agents report the recorded success flag and result of each call.
    AsRecorded,
    /// As recorded, but about one success flag in ten is inverted.
    TenthFlipped,
    /// Agents report whether each call succeeded, but not its result.
    SuccessOnly,
    /// Agents report no outcomes.
    Nothing,
}

/// The number of sessions in a group that were stopped, that tripped their breaker, and in total.
#[derive(Debug, Default, Clone, Copy)]
pub struct StopCount {
    /// The sessions with at least one denied call.
    pub stopped: usize,
    /// The sessions whose breaker tripped.
    pub tripped: usize,
    /// All sessions of the group.
    pub all: usize,
}

/// The results of simulating all sessions of a data set.
#[derive(Debug, Default)]
pub struct Rates {
    /// The sessions in which the agent solved its task.
    pub solved: StopCount,
    /// The sessions that never repeated a call.
    pub non_repeating: StopCount,
    /// All sessions.
    pub all: StopCount,
    /// The number of sessions whose real loop was caught in time.
    pub caught: usize,
    /// The number of sessions that contain a real loop.
    pub loops: usize,
}

impl Rates {
    /// Simulates each of the sessions under the guard.
    pub fn measure(sessions: &[Session], guard: &Guard, reporting: Reporting) -> Result<Self, IdError> {
        let mut rates = Self::default();
        for session in sessions {
            let (stopped, tripped) = replay(session, guard, reporting)?;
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
fn replay(session: &Session, guard: &Guard, reporting: Reporting) -> Result<(Option<usize>, bool), IdError> {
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
const SETTINGS: [(&str, Setter); 7] = [
    ("max_repeat_calls", |guard, value| {
        guard.max_repeat_calls = nonzero(value)
    }),
    ("name_streak", |guard, value| {
        guard.breakers.name_streak = nonzero(value)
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
    ("failure_excess_threshold", |guard, value| {
        loops(guard).failure_excess_threshold = nonzero(value)
    }),
];

/// The values that `--each-setting` tries, chosen around the defaults.
const TRIED_VALUES: [(&str, &[u32]); 6] = [
    ("max_repeat_calls", &[2, 3, 4, 5]),
    ("warnings_before_trip", &[0, 1, 2, 4]),
    ("loop_repeats", &[4, 5, 6, 0]),
    ("max_repeats_same_result", &[6, 8, 10, 0]),
    ("max_repeats_any_result", &[16, 20, 24, 0]),
    ("failure_excess_threshold", &[8, 12, 16, 0]),
];

/// The first denial in a session.
#[derive(Debug)]
pub struct Stop {
    /// The number of the denied call, starting at 1.
    pub call_number: usize,
    /// Whether the breaker tripped at this call or a later one.
    pub tripped: bool,
    /// The keys of the settings that would each deny this call on their own.
    pub settings: Vec<&'static str>,
}

/// Returns the call at which a session is first stopped, and the settings that would each stop it
/// there on their own.
pub fn first_stop(session: &Session, guard: &Guard) -> Result<Option<Stop>, IdError> {
    let simulate = |guard: &Guard| replay(session, guard, Reporting::AsRecorded);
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
    Ok(Some(Stop {
        call_number: stopped_at,
        tripped,
        settings,
    }))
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

/// A copy of a guard in which one setting has been replaced.
#[derive(Debug)]
pub struct Variation {
    /// The key of the setting.
    pub setting: &'static str,
    /// The value of the setting, or `None` if it is off.
    pub value: Option<u32>,
    /// The resulting guard.
    pub guard: Guard,
}

/// Returns variations of the guard with values around the default of each setting.
pub fn variations(guard: &Guard) -> Vec<Variation> {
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
            varied.push(Variation {
                setting: name,
                value: nonzero(*value),
                guard: changed,
            });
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

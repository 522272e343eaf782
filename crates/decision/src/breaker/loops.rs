//! Loops, told by what a session's calls bring (Q6): was this very call made before, and did anything else come back?
//!
//! What is new is never a loop. Invented results only lead to a ceiling, invented successes only take back what failures
//! and silence have counted. How often honest sessions are stopped: docs/internals/loop-detection.md.

use minicbor::{Decode, Encode};

use crate::value::digest::Digest;
use crate::value::id::ToolName;

/// A session remembers at most this many of its calls here: circles of more than half as many pass.
pub const STEPS_MAX: usize = 64;
/// Calls that `repeats` looks at, the one that asks included; and those that stay denied after a loop.
pub const LOOP_WINDOW: usize = 8;

crate::stored! {
    /// Says what of a session's calls is a loop; unset is off.
    #[derive(Copy, Default)]
    pub struct Loops {
        /// So many denials by Q6 are warnings; the next one trips the circuit.
        0 warnings_before_trip: u32,
        /// A call made before is denied where so many of the last 8 repeat another of them, with the same result.
        1 repeats: Option<u32>,
        /// The so-manieth call in a row that was made before, with the same result, is denied.
        2 max_repeats_same_result: Option<u32>,
        /// The same, whatever came back.
        3 max_repeats_any_result: Option<u32>,
        /// That of polling tools.
        4 max_polling_repeats: Option<u32>,
        /// The so-manieth call in a row of one tool is denied where none was reported.
        5 unreported_streak_threshold: Option<u32>,
        /// Nothing goes on where so many more failures than successes were reported.
        6 failure_excess_threshold: Option<u32>,
    }
}

/// Names a field that is out of its range, and the range.
const RANGES: [(&str, u32, u32); 6] = [
    ("loop_repeats", 3, 7),
    ("max_repeats_same_result", 3, 32),
    ("max_repeats_any_result", 3, u32::MAX),
    ("max_polling_repeats", 3, u32::MAX),
    ("unreported_streak_threshold", 2, u32::MAX),
    ("failure_excess_threshold", 2, u32::MAX),
];

impl Loops {
    /// The shipped settings, found by evidence (docs/internals/loop-detection.md).
    pub const SHIPPED: Loops = Loops {
        warnings_before_trip: 2,
        repeats: Some(5),
        max_repeats_same_result: Some(8),
        max_repeats_any_result: Some(20),
        max_polling_repeats: Some(36),
        unreported_streak_threshold: Some(36),
        failure_excess_threshold: Some(12),
    };

    fn settings(&self) -> [Option<u32>; 6] {
        [
            self.repeats,
            self.max_repeats_same_result,
            self.max_repeats_any_result,
            self.max_polling_repeats,
            self.unreported_streak_threshold,
            self.failure_excess_threshold,
        ]
    }

    /// Tells whether anything is looked for.
    pub fn is_on(&self) -> bool {
        self.settings().iter().any(Option::is_some)
    }

    /// Names the first field that is out of its range.
    pub fn out_of_range(&self) -> Option<&'static str> {
        let rows = RANGES.iter().zip(self.settings());
        rows.filter(|((_, least, most), value)| value.is_some_and(|value| !(*least..=*most).contains(&value)))
            .map(|((field, ..), _)| *field)
            .next()
    }

    /// Gives settings that deny wherever one of the two would.
    #[must_use]
    pub fn tightened(&self, other: &Loops) -> Loops {
        Loops {
            warnings_before_trip: self.warnings_before_trip.min(other.warnings_before_trip),
            repeats: least(self.repeats, other.repeats),
            max_repeats_same_result: least(self.max_repeats_same_result, other.max_repeats_same_result),
            max_repeats_any_result: least(self.max_repeats_any_result, other.max_repeats_any_result),
            max_polling_repeats: least(self.max_polling_repeats, other.max_polling_repeats),
            unreported_streak_threshold: least(self.unreported_streak_threshold, other.unreported_streak_threshold),
            failure_excess_threshold: least(self.failure_excess_threshold, other.failure_excess_threshold),
        }
    }
}

/// Holds what a session's loops are told by.
#[derive(Encode, Decode, Debug, Clone, PartialEq, Eq, Default)]
pub struct LoopState {
    /// The calls that ran, oldest first; at most `STEPS_MAX`.
    #[n(0)]
    steps: Vec<Step>,
    /// Calls in a row that were made before.
    #[n(1)]
    again: u32,
    /// Calls in a row of one tool since the last report.
    #[n(2)]
    unreported: u32,
    /// How many more failures than successes were reported; never below 0.
    #[n(3)]
    failures: u32,
    /// Denials by Q6.
    #[n(4)]
    pub warned: u32,
    /// What stays denied until another call has run; at most `LOOP_WINDOW`.
    #[n(5)]
    shunned: Vec<u64>,
}

/// Holds one call that ran.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq)]
struct Step {
    #[n(0)]
    number: u64,
    #[n(1)]
    call: u64,
    /// The first bytes of its result's digest.
    #[n(2)]
    result: Option<u64>,
    #[n(3)]
    polling: bool,
}

/// Holds the call that asks now.
#[derive(Debug, Clone, Copy)]
pub struct CurrentCall {
    /// Tool and arguments in eight bytes: two calls that share them only make their own session's loop.
    pub call: u64,
    /// Its tool is meant to be asked again and again.
    pub polling: bool,
    /// The call before it went to the same tool.
    pub same_tool: bool,
}

impl CurrentCall {
    pub fn new(tool: &ToolName, digest: Option<Digest>, polling: bool, same_tool: bool) -> CurrentCall {
        let mut named = tool.as_str().as_bytes().to_vec();
        named.push(0);
        named.extend(digest.iter().flat_map(|digest| digest.as_bytes()));
        CurrentCall {
            call: head(&Digest::of(&named)),
            polling,
            same_tool,
        }
    }
}

fn head(digest: &Digest) -> u64 {
    u64::from_be_bytes(digest.as_bytes().first_chunk().copied().unwrap_or_default())
}

impl LoopState {
    /// Q6, `name_repeat_exceeded`: nobody says how the calls of this tool end.
    pub fn is_silent(&self, loops: &Loops, asking: CurrentCall) -> bool {
        !asking.polling && asking.same_tool && reaches(self.unreported.saturating_add(1), loops.unreported_streak_threshold)
    }

    /// Q6, `retry_storm`: far more calls fail than succeed.
    pub fn fails(&self, loops: &Loops, asking: CurrentCall) -> bool {
        !asking.polling && reaches(self.failures, loops.failure_excess_threshold)
    }

    /// Q6, `loop_detected`: the last calls repeat earlier ones.
    pub fn is_looping(&self, loops: &Loops, result_aware: bool, asking: CurrentCall) -> bool {
        if !asking.polling && self.shunned.contains(&asking.call) {
            return true;
        }
        if !self.knows(asking.call) {
            return false;
        }
        let again = self.again.saturating_add(1);
        let waits = asking.polling || self.steps.last().is_some_and(|last| last.polling);
        if reaches(again, if waits { loops.max_polling_repeats } else { loops.max_repeats_any_result }) {
            return true;
        }
        if asking.polling {
            return false;
        }
        let mut steps = self.steps.clone();
        steps.push(Step {
            number: 0,
            call: asking.call,
            result: None,
            polling: false,
        });
        let repeats = |steps: &[Step], at: usize| {
            let (earlier, later) = steps.split_at(at);
            let later = later.first();
            later.is_some_and(|later| {
                earlier
                    .iter()
                    .any(|earlier| is_repeated(earlier, later, result_aware))
            })
        };
        let last = steps
            .get(steps.len().saturating_sub(LOOP_WINDOW)..)
            .unwrap_or_default();
        let among_them = (0..last.len()).filter(|at| repeats(last, *at)).count();
        if reaches(u32::try_from(among_them).unwrap_or(u32::MAX), loops.repeats) {
            return true;
        }
        // Seldom: from the so-manieth known call in a row on.
        reaches(again, loops.max_repeats_same_result) && {
            let known = usize::try_from(loops.max_repeats_same_result.unwrap_or(0)).unwrap_or(usize::MAX);
            (steps.len().saturating_sub(known)..steps.len()).all(|at| repeats(&steps, at))
        }
    }

    fn knows(&self, call: u64) -> bool {
        self.steps.iter().any(|step| step.call == call)
    }

    /// The call runs.
    pub fn ran(&mut self, number: u64, asking: CurrentCall) {
        self.unreported = if asking.same_tool {
            self.unreported.saturating_add(1)
        } else {
            1
        };
        self.again = if self.knows(asking.call) {
            self.again.saturating_add(1)
        } else {
            0
        };
        if self.steps.len() >= STEPS_MAX {
            self.steps.remove(0);
        }
        self.steps.push(Step {
            number,
            call: asking.call,
            result: None,
            polling: asking.polling,
        });
        self.shunned.clear();
    }

    /// Q6 has denied the call: all counts begin anew. It, and of a loop those before it, stay denied until another runs.
    pub fn warn(&mut self, asking: CurrentCall, of_loop: bool) {
        self.warned = self.warned.saturating_add(1);
        if of_loop {
            let first = self.steps.len().saturating_sub(LOOP_WINDOW.saturating_sub(1));
            let last = self.steps.get(first..).unwrap_or_default();
            self.shunned.extend(last.iter().map(|step| step.call));
        }
        if !self.shunned.contains(&asking.call) {
            self.shunned.push(asking.call);
        }
        let over = self.shunned.len().saturating_sub(LOOP_WINDOW);
        self.shunned.drain(..over);
        self.steps.clear();
        (self.again, self.unreported, self.failures) = (0, 0, 0);
    }

    /// A call's last report has come.
    pub fn report(&mut self, number: u64, failed: bool, result: Option<Digest>) {
        self.unreported = 0;
        let Some(step) = self.steps.iter_mut().find(|step| step.number == number) else {
            return;
        };
        step.result = result.as_ref().map(head);
        if !step.polling {
            self.failures = if failed {
                self.failures.saturating_add(1)
            } else {
                self.failures.saturating_sub(1)
            };
        }
    }
}

/// The later call is the earlier one again, and nobody knows of another result.
fn is_repeated(earlier: &Step, later: &Step, result_aware: bool) -> bool {
    let changed = matches!((earlier.result, later.result), (Some(one), Some(two)) if one != two);
    earlier.call == later.call && !later.polling && !(result_aware && changed)
}

/// Unset limits nothing.
pub(crate) fn least(one: Option<u32>, two: Option<u32>) -> Option<u32> {
    both(one, two, u32::min)
}

pub(crate) fn both<T>(one: Option<T>, two: Option<T>, tighten: impl FnOnce(T, T) -> T) -> Option<T> {
    match (one, two) {
        (Some(one), Some(two)) => Some(tighten(one, two)),
        (one, two) => one.or(two),
    }
}

fn reaches(count: u32, limit: Option<u32>) -> bool {
    limit.is_some_and(|limit| count >= limit)
}

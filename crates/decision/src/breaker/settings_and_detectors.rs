//! Circuit breaker settings, and the detectors for streaks, retry storms, cycles and error rates.
//!
//! A *streak* is a run of consecutive calls to one tool, a *retry storm* is many calls to one tool
//! without progress, and a *cycle* is a sequence of calls that repeats. A *result-aware* detector
//! does not count a call as a repeat if its result has changed.
//!
//! These detectors are disabled in the default guard, which uses only the result-aware detectors in
//! [`loops`](super::loops). Each detector examines the current call and the session's recent
//! allowed calls, oldest first. No detector needs more than [`RECENT_MAX`] calls, which bounds the
//! state of a session.
//!
//! Two [built-in rules](crate::Rule) use these settings. R6 limits consecutive identical calls, and
//! Q6 denies a call that any other detector matches.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::breaker::loops::{Loops, fingerprint, last_n};
use crate::value::digest::Digest;
use crate::value::id::ToolName;
use crate::value::money::PerBillion;
use crate::value::wildcard_pattern::ToolPattern;

/// The maximum number of recent calls stored for a session. See [`Breakers::recent_needed`].
pub const RECENT_MAX: usize = 64;
/// The maximum number of numeric arguments stored for a call.
pub const NUMBERS_MAX: usize = 8;
/// The maximum length of a detectable cycle. The minimum is 2, because rule R6 handles the
/// repetition of a single call.
pub const CYCLE_MAX: u32 = 8;
/// The maximum number of polling tool patterns in a guard.
pub const POLLING_MAX: usize = 64;

crate::stored! {
    /// The stored summary of an allowed call.
    pub struct RecentCall {
        /// The tool that was called.
        0 tool: ToolName,
        /// The digest of the arguments. Calls to the same tool that both have no digest are treated
        /// as identical.
        1 digest: Option<Digest>,
        /// The reported outcome.
        2 outcome: Outcome,
        /// The `result_hash` that was reported with the outcome.
        3 result: Option<Digest>,
        /// The numeric arguments, which are used to recognize progress.
        4 numbers: Vec<Number>,
    }

    /// The outcome of an allowed call.
    #[derive(Copy, PartialOrd, Ord, Hash)]
    #[cbor(index_only)]
    pub enum Outcome {
        /// No outcome has been reported. This counts as neither a success nor a failure.
        0 Pending,
        /// The call succeeded.
        1 Succeeded,
        /// The call failed.
        2 Failed,
    }

    /// A top-level numeric argument, reduced to a hash of its name and a sort key.
    #[derive(Copy, PartialOrd, Ord, Hash)]
    pub struct Number {
        /// The first eight bytes of the SHA-256 digest of the argument's name, read as big-endian.
        0 key: u64,
        /// A unitless key that sorts in the same order as the argument's value. Integers above 2^53
        /// that round to the same double have the same key.
        1 value: i64,
    }
}

impl Number {
    /// Creates a number from an argument's name and the sort key of its value.
    pub fn new(name: &str, value: i64) -> Number {
        let key = fingerprint(&Digest::sha256(name.as_bytes()));
        Number { key, value }
    }
}

/// The call that is being decided.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    /// The tool that is being called.
    pub tool: &'a ToolName,
    /// The digest of the arguments.
    pub digest: Option<Digest>,
    /// The numeric arguments.
    pub numbers: &'a [Number],
}

impl Candidate<'_> {
    /// Returns whether `call` has the same tool and arguments as this call.
    pub fn is_same(&self, call: &RecentCall) -> bool {
        self.uses_tool(&call.tool) && self.digest == call.digest
    }

    /// Returns whether this is a call to `tool`, ignoring ASCII case.
    pub fn uses_tool(&self, tool: &ToolName) -> bool {
        self.tool.as_str().eq_ignore_ascii_case(tool.as_str())
    }
}

crate::stored! {
    /// A guard's settings for detecting loops and for tripping the circuit breaker. `None` disables
    /// a detector.
    pub struct Breakers {
        /// The maximum number of consecutive calls to one tool, regardless of their arguments. It
        /// is disabled by default because every crawler produces such streaks.
        0 name_streak: Option<u32>,
        /// The retry storm detector.
        1 storm: Option<Storm>,
        /// The cycle detector.
        2 cycle: Option<Cycle>,
        /// The error rate that trips the circuit breaker.
        3 error_rate: Option<ErrorRate>,
        /// The number of consecutive denials that trips the circuit breaker. It is disabled by
        /// default.
        4 denials: Option<u32>,
        /// If true, a call is not a repeat if its result differs from that of the previous
        /// identical call.
        5 result_aware: bool,
        /// Tools that are expected to be called repeatedly. They are exempt from all limits on
        /// repeated calls except [`Loops::max_polling_repeats`].
        6 polling_tools: Vec<ToolPattern>,
        /// The result-aware loop detectors, which are the only detectors enabled by default.
        7 loops: Option<Loops>,
        /// If true, the calls of all subagents are counted together.
        8 ignore_subagents: bool,
    }
}

/// The default settings stop loops that produce no new results. They are designed not to stop
/// polling, pagination, crawling, or agents that use one tool for everything.
impl Default for Breakers {
    fn default() -> Self {
        Breakers {
            result_aware: true,
            loops: Some(Loops::STANDARD),
            ..Breakers::off()
        }
    }
}

crate::stored! {
    /// The settings of the retry storm detector, which denies frequent calls to one tool unless
    /// they make progress.
    #[derive(Copy)]
    pub struct Storm {
        /// Denies the Nth call to one tool within the last `window` calls.
        0 calls: u32,
        /// The number of calls to examine, including the current one. At most [`RECENT_MAX`].
        1 window: u32,
        /// Whether calls that make progress are exempt.
        2 progress_aware: bool,
        /// Calls make progress if there are at least this many and a numeric argument strictly
        /// increases or decreases across all of them.
        3 progress_calls: u32,
        /// Whether an increasing or decreasing argument counts as progress even if the calls fail
        /// at least as often as they succeed. It is false by default, because a retry counter is
        /// not progress.
        4 failing_progress: bool,
        /// Calls also make progress if at least this fraction of them is distinct, none failed, and
        /// at least `successes` succeeded.
        5 distinct: PerBillion,
        /// The minimum number of successes for the `distinct` test.
        6 successes: u32,
    }
}

/// 80 %.
const DEFAULT_DISTINCT_RATIO: PerBillion = PerBillion::new(800_000_000).unwrap();

impl Default for Storm {
    fn default() -> Self {
        Storm {
            calls: 5,
            window: 10,
            progress_aware: true,
            progress_calls: 3,
            failing_progress: false,
            distinct: DEFAULT_DISTINCT_RATIO,
            successes: 0,
        }
    }
}

impl Storm {
    /// Combines two settings by taking the stricter value of each field.
    #[must_use]
    pub fn tightened(self, other: Storm) -> Storm {
        Storm {
            calls: self.calls.min(other.calls),
            window: self.window.max(other.window),
            progress_aware: self.progress_aware && other.progress_aware,
            progress_calls: self.progress_calls.max(other.progress_calls),
            failing_progress: self.failing_progress && other.failing_progress,
            distinct: self.distinct.max(other.distinct),
            successes: self.successes.max(other.successes),
        }
    }
}

crate::stored! {
    /// The settings of the cycle detector, which denies a repeating sequence of calls.
    #[derive(Copy)]
    pub struct Cycle {
        /// The length of the longest cycle to detect, from 2 to [`CYCLE_MAX`].
        0 longest: u32,
        /// The number of complete rounds that may run. A call that starts or continues a further
        /// round is denied.
        1 rounds: u32,
    }
}

/// With the defaults, the call A is denied after A, B, A, B. Cycles observed in practice are at
/// most four calls long.
impl Default for Cycle {
    fn default() -> Self {
        Cycle {
            longest: 4,
            rounds: 2,
        }
    }
}

crate::stored! {
    /// The failure rate that trips the circuit breaker.
    #[derive(Copy)]
    pub struct ErrorRate {
        /// The number of recent outcomes to examine, at most [`RECENT_MAX`]. The breaker does not
        /// trip until this many outcomes have been reported.
        0 outcomes: u32,
        /// The breaker trips if at least this fraction of the outcomes are failures.
        1 ratio: PerBillion,
    }
}

impl Breakers {
    /// Returns settings in which every detector is disabled.
    pub const fn off() -> Breakers {
        Breakers {
            name_streak: None,
            storm: None,
            cycle: None,
            error_rate: None,
            denials: None,
            result_aware: false,
            polling_tools: Vec::new(),
            loops: None,
            ignore_subagents: false,
        }
    }

    /// Returns whether the streak, retry storm or cycle detector is enabled.
    pub fn has_pattern_detectors(&self) -> bool {
        self.name_streak.is_some() || self.storm.is_some() || self.cycle.is_some()
    }

    /// Returns the number of denials by detectors that are allowed before the circuit breaker
    /// trips.
    pub fn warnings(&self) -> u32 {
        self.loops.map_or(0, |loops| loops.warnings_before_trip)
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first setting that is out of range. The ranges exclude settings that would trip
    /// on the first call or could never trip within [`RECENT_MAX`] calls.
    pub fn check(&self) -> Result<(), BreakersError> {
        let max_recent = u32::try_from(RECENT_MAX).unwrap_or(u32::MAX);
        let in_range = |number: u32, min: u32, max: u32| (min..=max).contains(&number);
        // The defaults are valid, so they can replace disabled detectors in these checks.
        let (storm, cycle) = (self.storm.unwrap_or_default(), self.cycle.unwrap_or_default());
        let cycle_calls = cycle.longest.saturating_mul(cycle.rounds);
        let (outcomes, ratio) = self
            .error_rate
            .map_or((1, PerBillion::ONE), |rate| (rate.outcomes, rate.ratio));
        let checks = [
            (
                "name_streak",
                in_range(self.name_streak.unwrap_or(1), 1, max_recent),
            ),
            ("storm.window", in_range(storm.window, 2, max_recent)),
            ("storm.calls", in_range(storm.calls, 2, storm.window)),
            (
                "storm.progress_calls",
                in_range(storm.progress_calls, 2, max_recent),
            ),
            ("cycle.longest", in_range(cycle.longest, 2, CYCLE_MAX)),
            ("cycle.rounds", cycle.rounds >= 1 && cycle_calls <= max_recent),
            ("error_rate.outcomes", in_range(outcomes, 1, max_recent)),
            ("error_rate.ratio", ratio > PerBillion::ZERO),
            ("denials", self.denials != Some(0)),
            ("polling_tools", self.polling_tools.len() <= POLLING_MAX),
        ];
        let invalid = checks.iter().find(|(_, is_valid)| !is_valid);
        match invalid
            .map(|(field, _)| *field)
            .or_else(|| self.loops?.out_of_range())
        {
            Some(field) => Err(BreakersError { field }),
            None => Ok(()),
        }
    }

    /// Returns the number of recent allowed calls that must be stored for these settings.
    pub fn recent_needed(&self) -> usize {
        let streak = self.name_streak.unwrap_or(0);
        let storm = self.storm.map_or(0, |storm| storm.window.saturating_sub(1));
        let cycle = self
            .cycle
            .map_or(0, |cycle| cycle.longest.saturating_mul(cycle.rounds));
        // `repeats` compares the results of the last two calls.
        let results = if self.result_aware { 2 } else { 0 };
        let needed = streak.max(storm).max(cycle).max(results);
        usize::try_from(needed).unwrap_or(RECENT_MAX).min(RECENT_MAX)
    }

    /// Returns whether `tool` is one of the polling tools.
    pub fn is_polling(&self, tool: &ToolName) -> bool {
        self.polling_tools.iter().any(|pattern| pattern.matches(tool))
    }

    /// Returns how many of the preceding identical calls count toward the repeat limit (rule R6).
    ///
    /// `streak` is the session's stored count: the result of this function for the previous call,
    /// plus one. Because of this, `recent` needs to contain only the last two calls.
    ///
    /// In result-aware mode, counting restarts at the most recent call whose result differed from
    /// the result before it. An unknown result is not a difference. For example, after identical
    /// calls with the results A, A, B, B, the count is 2.
    pub fn repeats(&self, streak: u32, recent: &[RecentCall], call: &Candidate<'_>) -> u32 {
        if self.is_polling(call.tool) {
            return 0;
        }
        if !self.result_aware {
            return streak;
        }
        let identical = || recent.iter().rev().take_while(|earlier| call.is_same(earlier));
        let since_change = identical()
            .zip(identical().skip(1))
            .position(|(later, earlier)| result_changed(earlier, later));
        match since_change.and_then(|position| u32::try_from(position).ok()) {
            Some(position) => streak.min(position.saturating_add(1)),
            None => streak,
        }
    }

    /// Returns whether the tool has been called too many times in a row (rule Q6). `recent` must
    /// retain `name_streak` calls.
    pub fn name_repeat_exceeded(&self, recent: &[RecentCall], call: &Candidate<'_>) -> bool {
        let Some(streak) = self.name_streak else {
            return false;
        };
        let newest_first = recent.iter().rev();
        let tool_calls = newest_first.take_while(|earlier| call.uses_tool(&earlier.tool));
        !self.is_polling(call.tool) && at_least(tool_calls.count(), streak)
    }

    /// Returns whether too many recent calls used this tool without making progress (rule Q6).
    /// `recent` must retain `window - 1` calls.
    pub fn retry_storm(&self, recent: &[RecentCall], call: &Candidate<'_>) -> bool {
        let Some(storm) = self.storm else {
            return false;
        };
        let before = usize::try_from(storm.window.saturating_sub(1)).unwrap_or(RECENT_MAX);
        let tool_calls: Vec<_> = last_n(recent, before)
            .iter()
            .filter(|earlier| call.uses_tool(&earlier.tool))
            .collect();
        let is_frequent = at_least(tool_calls.len().saturating_add(1), storm.calls);
        is_frequent
            && !self.is_polling(call.tool)
            && !(storm.progress_aware && self.makes_progress(storm, &tool_calls, call))
    }

    /// Returns whether calls to one tool make progress, either by paginating or by succeeding with
    /// distinct arguments.
    fn makes_progress(&self, storm: Storm, tool_calls: &[&RecentCall], call: &Candidate<'_>) -> bool {
        let count_with = |outcome| {
            tool_calls
                .iter()
                .filter(|earlier| earlier.outcome == outcome)
                .count()
        };
        let (succeeded, failed) = (count_with(Outcome::Succeeded), count_with(Outcome::Failed));
        let calls = tool_calls.len().saturating_add(1);

        let failing = failed > 0 && succeeded <= failed;
        let paginates = at_least(calls, storm.progress_calls)
            && (storm.failing_progress || !failing)
            && has_monotonic_number(tool_calls, call);
        let explores = failed == 0
            && at_least(succeeded, storm.successes)
            && reaches_ratio(self.distinct(tool_calls, call), calls, storm.distinct);
        paginates || explores
    }

    /// Counts the distinct calls among `tool_calls` and the current call.
    ///
    /// In result-aware mode, identical calls with different results are distinct. The current call
    /// has no result yet, so it is distinct if the last two identical calls had different results.
    fn distinct(&self, tool_calls: &[&RecentCall], call: &Candidate<'_>) -> usize {
        let seen: BTreeSet<_> = tool_calls
            .iter()
            .map(|earlier| (earlier.digest, earlier.result.filter(|_| self.result_aware)))
            .collect();
        let mut identical = tool_calls
            .iter()
            .rev()
            .filter(|earlier| earlier.digest == call.digest);
        let is_distinct = match (identical.next(), identical.next()) {
            (None, _) => true,
            (Some(later), Some(earlier)) => self.result_aware && result_changed(earlier, later),
            (Some(_), None) => false,
        };
        seen.len().saturating_add(usize::from(is_distinct))
    }

    /// Returns whether this call starts or continues another round of a cycle (rule Q6). `recent`
    /// must retain `longest × rounds` calls.
    ///
    /// A cycle contains at least two different calls and no polling tool. In result-aware mode, a
    /// round with different results is not a repetition.
    pub fn loop_detected(&self, recent: &[RecentCall], call: &Candidate<'_>) -> bool {
        let Some(cycle) = self.cycle else {
            return false;
        };
        (2..=cycle.longest.min(CYCLE_MAX))
            .filter_map(|period| usize::try_from(period).ok())
            .any(|period| self.completes_cycle(recent, call, period, cycle.rounds))
    }

    /// Returns whether the recent calls end with `rounds` identical rounds of `period` calls each,
    /// and `call` would start the next round. For example, with a period of 2 and 2 rounds, this is
    /// true for the call A after A, B, A, B.
    fn completes_cycle(
        &self,
        recent: &[RecentCall],
        call: &Candidate<'_>,
        period: usize,
        rounds: u32,
    ) -> bool {
        let length = usize::try_from(rounds)
            .unwrap_or(RECENT_MAX)
            .saturating_mul(period);
        let seen = last_n(recent, length);
        let round = last_n(seen, period);
        let [first, others @ ..] = round else {
            return false;
        };
        seen.len() == length
            && call.is_same(first)
            && others.iter().any(|other| !call.is_same(other))
            && !round.iter().any(|earlier| self.is_polling(&earlier.tool))
            && seen
                .iter()
                .zip(seen.iter().skip(period))
                .all(|(earlier, later)| self.is_repeated(earlier, later))
    }

    fn is_repeated(&self, earlier: &RecentCall, later: &RecentCall) -> bool {
        earlier.tool.as_str().eq_ignore_ascii_case(later.tool.as_str())
            && earlier.digest == later.digest
            && !(self.result_aware && result_changed(earlier, later))
    }

    /// Returns whether the recent outcomes trip the circuit breaker (`error_rate_exceeded`).
    pub fn error_rate_exceeded(&self, outcomes: &Outcomes) -> bool {
        self.error_rate
            .is_some_and(|rate| outcomes.reaches_error_rate(rate))
    }

    /// Returns whether this many consecutive denials trip the circuit breaker
    /// (`consecutive_denials`).
    pub fn denials_exceeded(&self, consecutive: u32) -> bool {
        self.denials.is_some_and(|denials| consecutive >= denials)
    }
}

/// The outcomes of a session's last 64 reported calls.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Outcomes {
    /// One bit per outcome, with the most recent in the lowest bit. A set bit is a failure.
    #[n(0)]
    failed: u64,
    /// The number of valid bits in `failed`.
    #[n(1)]
    seen: u32,
}

impl Outcomes {
    /// Returns the history with `outcome` appended. A pending outcome is ignored.
    #[must_use]
    pub fn with(self, outcome: Outcome) -> Outcomes {
        let failed = match outcome {
            Outcome::Pending => return self,
            Outcome::Succeeded => 0,
            Outcome::Failed => 1,
        };
        Outcomes {
            failed: self.failed << 1 | failed,
            seen: self.seen.saturating_add(1).min(u64::BITS),
        }
    }

    /// Returns whether at least `rate.ratio` of the last `rate.outcomes` outcomes are failures.
    fn reaches_error_rate(self, rate: ErrorRate) -> bool {
        if rate.outcomes == 0 || self.seen < rate.outcomes {
            return false;
        }
        let mask = u64::MAX >> u64::BITS.saturating_sub(rate.outcomes);
        let failed = u64::from((self.failed & mask).count_ones());
        // Compare `failed / outcomes` with the ratio by cross-multiplying, to avoid division.
        let parts = |count: u64, ratio: PerBillion| count.saturating_mul(u64::from(ratio.parts()));
        parts(failed, PerBillion::ONE) >= parts(u64::from(rate.outcomes), rate.ratio)
    }
}

/// A circuit breaker setting is out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("breakers.{field} is out of range; see docs/reference/guard-file.md for the valid values")]
pub struct BreakersError {
    /// The name of the setting.
    pub field: &'static str,
}

/// Returns whether one of the call's numeric arguments strictly increases or strictly decreases
/// across all of the calls.
fn has_monotonic_number(tool_calls: &[&RecentCall], call: &Candidate<'_>) -> bool {
    call.numbers.iter().any(|number| {
        let value_in = |earlier: &&RecentCall| {
            let found = earlier.numbers.iter().find(|other| other.key == number.key);
            found.map(|other| other.value)
        };
        let values: Option<Vec<_>> = tool_calls.iter().map(value_in).collect();
        values.is_some_and(|mut values| {
            values.push(number.value);
            values.is_sorted_by(|left, right| left < right) || values.is_sorted_by(|left, right| left > right)
        })
    })
}

/// Returns whether both results are known and differ.
fn result_changed(earlier: &RecentCall, later: &RecentCall) -> bool {
    matches!((earlier.result, later.result), (Some(before), Some(after)) if before != after)
}

/// Returns whether `part / total >= ratio`.
fn reaches_ratio(part: usize, total: usize, ratio: PerBillion) -> bool {
    let parts = |count: usize, ratio: PerBillion| {
        u64::try_from(count)
            .unwrap_or(u64::MAX)
            .saturating_mul(u64::from(ratio.parts()))
    };
    parts(part, PerBillion::ONE) >= parts(total, ratio)
}

fn at_least(count: usize, number: u32) -> bool {
    u32::try_from(count).unwrap_or(u32::MAX) >= number
}

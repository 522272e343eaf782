//! Timeouts, rate limits, call count limits and probabilistic denial for a session.
//!
//! A session's limits are configured in a guard. SP/1.0, the published protocol that Haltgate
//! implements, describes most of these limits, but its conformance tests do not cover them. Section
//! 9 of `docs/internals/specification.md` defines them. Codes such as Q3 identify the [built-in
//! rule](crate::Rule) that enforces a limit.

use minicbor::{Decode, Encode};

use crate::facts::ProbabilisticDraw;
use crate::value::money::{NanoUsd, PerBillion};
use crate::value::time::{DurationNs, Timestamp};

/// Probabilistic denial starts once less than 20 % of the budget remains (SP/1.0 §3.7).
const PROBABILISTIC_DENIAL_THRESHOLD: PerBillion = PerBillion::new(200_000_000).unwrap();

/// Lowercase substrings that mark an error message as a known kind of failure (SP/1.0 §3.6).
const ERROR_MARKERS: [&str; 19] = [
    "401",
    "unauthorized",
    "403",
    "forbidden",
    "500",
    "502",
    "503",
    "504",
    "timeout",
    "connection refused",
    "connection reset",
    "permission denied",
    "rate limit",
    "quota exceeded",
    "invalid api key",
    "token expired",
    "model not found",
    "resource exhausted",
    "deadline exceeded",
];

/// Returns whether the time since the session's first call has reached `limit` (rule Q3).
pub fn timed_out(first_call: Option<Timestamp>, now: Timestamp, limit: DurationNs) -> bool {
    first_call.is_some_and(|first| now.since(first) >= limit)
}

crate::stored! {
    /// A sliding-window rate limit (rule Q4).
    #[derive(Copy)]
    pub struct Rate {
        /// The maximum number of allowed calls within any interval of length `span`.
        0 calls: u32,
        /// The length of the window.
        1 span: DurationNs,
    }
}

/// The state of a sliding-window rate limiter.
///
/// To bound its size, calls within 1/64 of the window of each other share a slot. A slot expires
/// when its last call leaves the window. A burst can therefore count against a session slightly
/// longer than necessary, but the limit is never exceeded.
///
/// One limit needs at most 66 slots. Several limits share the slots, which are merged as they leave
/// the shorter windows, so that each further window adds at most 130.
#[derive(Encode, Decode, Debug, Clone, PartialEq, Eq, Default)]
#[cbor(transparent)]
pub struct RateWindow(#[n(0)] Vec<RateSlot>);

/// A group of calls that were allowed at about the same time.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq)]
struct RateSlot {
    /// The time of the first call in the slot.
    #[n(0)]
    first: Timestamp,
    /// The time of the last call in the slot.
    #[n(1)]
    last: Timestamp,
    /// The number of calls in the slot.
    #[n(2)]
    calls: u32,
}

/// The number of slots per window. This keeps the state of one limit below 2 KiB.
const RATE_SLOTS: u64 = 64;

impl RateWindow {
    /// Returns the number of slots, which determines the size of the window.
    pub fn slot_count(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the rate limit is reached at `now`.
    pub fn is_full(&self, now: Timestamp, rate: Rate) -> bool {
        self.calls_in_window(now, rate) >= rate.calls
    }

    fn calls_in_window(&self, now: Timestamp, rate: Rate) -> u32 {
        let live_slots = self.0.iter().filter(|slot| slot.is_live(now, rate));
        live_slots.map(|slot| slot.calls).fold(0, u32::saturating_add)
    }

    /// Records an allowed call for all of the session's rate limits, and removes the slots that
    /// have expired for all of them.
    pub fn record_call(&mut self, now: Timestamp, rates: &[Rate]) {
        self.0.push(RateSlot {
            first: now,
            last: now,
            calls: 1,
        });
        self.0
            .retain(|slot| rates.iter().any(|rate| slot.is_live(now, *rate)));
        self.0.dedup_by(|newer, older| {
            // The shortest window that still contains the calls determines how wide a slot may be.
            let windows = rates.iter().filter(|rate| newer.is_live(now, **rate));
            let width = windows.map(|rate| rate.span.nanos().div_ceil(RATE_SLOTS)).min();
            let is_merged = Some(newer.last.since(older.first).nanos()) < width || newer.last <= older.last;
            if is_merged {
                older.last = older.last.max(newer.last);
                older.calls = older.calls.saturating_add(newer.calls);
            }
            is_merged
        });
    }

    /// Returns the time until the next call is permitted, or zero if one is permitted now.
    pub fn retry_after(&self, now: Timestamp, rate: Rate) -> DurationNs {
        let mut calls = self.calls_in_window(now, rate);
        let mut wait = DurationNs::ZERO;
        // Let slots expire, oldest first, until the number of calls is below the limit.
        for slot in self.0.iter().filter(|slot| slot.is_live(now, rate)) {
            if calls < rate.calls {
                break;
            }
            calls = calls.saturating_sub(slot.calls);
            wait = slot.last.plus(rate.span).since(now);
        }
        wait
    }
}

impl RateSlot {
    fn is_live(&self, now: Timestamp, rate: Rate) -> bool {
        now.since(self.last) < rate.span
    }
}

crate::stored! {
    /// A fixed window that counts the calls to one tool. It starts with the first call in it.
    #[derive(Copy, Default)]
    pub struct Window {
        /// The time at which the window started.
        0 start: Timestamp,
        /// The number of allowed calls in the window.
        1 calls: u32,
        /// Whether an enforced guard limited the latest call, and not only one in observe mode.
        2 is_enforced: bool,
    }
}

impl Window {
    /// Returns this window if it contains `now`, or a new, empty window if it has expired.
    #[must_use]
    pub fn at(self, now: Timestamp, duration: DurationNs) -> Window {
        if self.calls == 0 || now.since(self.start) >= duration {
            Window {
                start: now,
                ..Window::default()
            }
        } else {
            self
        }
    }

    /// Returns whether the window has reached `max` calls (rule Q4). Call [`Window::at`] first.
    pub const fn is_full(self, max: u32) -> bool {
        self.calls >= max
    }

    /// Returns the window with one more allowed call.
    #[must_use]
    pub const fn with_call(self) -> Window {
        Window {
            calls: self.calls.saturating_add(1),
            ..self
        }
    }

    /// Returns the time until the window expires.
    pub const fn retry_after(self, now: Timestamp, duration: DurationNs) -> DurationNs {
        self.start.plus(duration).since(now)
    }
}

/// Returns whether a session has reached its total call limit (rule Q5).
pub fn total_calls_reached(calls: u64, max: u32) -> bool {
    calls >= u64::from(max)
}

/// Returns the number of consecutive identical calls that may run (rule R6).
///
/// `amplified` means that the previous call failed and the guard enables `error_amplification`.
/// This lowers the limit by one, but not below one.
pub const fn repeat_limit(max: u32, amplified: bool) -> u32 {
    if amplified && max > 1 { max - 1 } else { max }
}

/// Returns whether an error message contains a known error marker, ignoring case (rule R6). This is
/// a plain substring search, which cannot backtrack.
pub fn has_error_signal(error_text: &str) -> bool {
    let folded = error_text.to_lowercase();
    ERROR_MARKERS.iter().any(|marker| folded.contains(marker))
}

/// Returns whether a call is denied at random because the budget is nearly exhausted (rule X).
///
/// Once less than a fifth of the budget remains, calls are denied with the probability
/// `jitter × (1 − available / initial)`. The function therefore tests whether `random_number / 2³²`
/// is below that probability. To avoid floating point, it multiplies both sides of the comparison
/// by all denominators. Every product is less than 2¹²⁷.
pub fn probabilistic_denial(available: NanoUsd, initial: NanoUsd, draw: ProbabilisticDraw) -> bool {
    let remaining = available.max(NanoUsd::ZERO);
    if !remaining.ratio_below(initial, PROBABILISTIC_DENIAL_THRESHOLD) {
        return false;
    }
    let (remaining, initial) = (i128::from(remaining.nanos()), i128::from(initial.nanos()));
    let sample = i128::from(draw.random_number) * i128::from(PerBillion::ONE.parts()) * initial;
    let threshold = i128::from(draw.jitter.parts()) * (initial - remaining) * (1_i128 << 32);
    sample < threshold
}

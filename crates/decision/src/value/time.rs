//! Timestamps and durations in nanoseconds.
//!
//! Timestamps are in *log time*, the monotonic cluster time that the leader stores in each Raft log
//! entry. This crate never reads a clock.

use std::fmt;

use minicbor::{Decode, Encode};

const NANOS_PER_SECOND: u64 = 1_000_000_000;
const NANOS_PER_MILLISECOND: u64 = 1_000_000;

/// A point in log time, in nanoseconds since the Unix epoch.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cbor(transparent)]
pub struct Timestamp(#[n(0)] u64);

impl Timestamp {
    /// The Unix epoch.
    pub const ZERO: Timestamp = Timestamp(0);
    /// The latest representable time.
    pub const MAX: Timestamp = Timestamp(u64::MAX);

    /// Creates a timestamp from nanoseconds since the Unix epoch.
    pub const fn from_nanos(nanos: u64) -> Self {
        Timestamp(nanos)
    }

    /// Returns the nanoseconds since the Unix epoch.
    pub const fn nanos(self) -> u64 {
        self.0
    }

    /// Adds a duration, saturating at [`Timestamp::MAX`].
    pub const fn plus(self, duration: DurationNs) -> Timestamp {
        Timestamp(self.0.saturating_add(duration.0))
    }

    /// Returns the time one nanosecond later, saturating at [`Timestamp::MAX`].
    pub const fn just_after(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub const fn since(self, earlier: Timestamp) -> DurationNs {
        DurationNs(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A duration of log time, in nanoseconds.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cbor(transparent)]
pub struct DurationNs(#[n(0)] u64);

impl DurationNs {
    /// The empty duration.
    pub const ZERO: DurationNs = DurationNs(0);

    /// Creates a duration from nanoseconds.
    pub const fn from_nanos(nanos: u64) -> Self {
        DurationNs(nanos)
    }

    /// Creates a duration from seconds, saturating at about 584 years.
    pub const fn from_secs(seconds: u64) -> Self {
        DurationNs(seconds.saturating_mul(NANOS_PER_SECOND))
    }

    /// Creates a duration from milliseconds, saturating at about 584 years.
    pub const fn from_millis(millis: u64) -> Self {
        DurationNs(millis.saturating_mul(NANOS_PER_MILLISECOND))
    }

    /// Returns the duration in nanoseconds.
    pub const fn nanos(self) -> u64 {
        self.0
    }

    /// Returns the duration in seconds, rounded down.
    pub const fn secs(self) -> u64 {
        self.0 / NANOS_PER_SECOND
    }

    /// Returns the duration in milliseconds, rounded up so that a client never retries too early.
    pub const fn millis_rounded_up(self) -> u64 {
        self.0.div_ceil(NANOS_PER_MILLISECOND)
    }
}

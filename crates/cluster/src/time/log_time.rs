//! Computes log time, the timestamp that the leader writes into each log entry, from the voters'
//! clocks.
//!
//! The leader clamps its own clock to a narrow range above the median of the voters' clocks. One
//! faulty clock can therefore neither make all timers expire at once nor stop rate limits from
//! refilling.

use haltgate_decision::{DurationNs, Timestamp};
use tokio::time::Instant;

use crate::time::clock_and_entropy::nanos;

/// How far log time may run ahead of the median. This is more than the difference between
/// synchronized clocks, and small compared with the shortest duration that is measured in log time.
const MAX_AHEAD: DurationNs = DurationNs::from_secs(1);
/// How far a leader's clock may be from the median. This is twice `MAX_AHEAD`, so that a clock near
/// that bound does not cause an election.
const MAX_SKEW_NANOS: i64 = 2_000_000_000;

/// Slows log time down while it is ahead of the clocks, which NTP calls slewing.
///
/// Log time can be ahead if the clocks were too fast and have been corrected. It never moves
/// backward, and stopping it would keep every timer from expiring. It therefore advances at 90% of
/// the rate of the leader's monotonic clock until the clocks catch up. For example, a lead of 10
/// seconds disappears after 100 seconds.
///
/// The field holds the log time and the monotonic time at which slewing began, or `None` if log
/// time is not ahead.
#[derive(Debug, Default)]
pub(crate) struct Slew(Option<(Timestamp, Instant)>);

impl Slew {
    /// Returns the log time at `now`, given the time according to the clocks and the last applied
    /// log time.
    pub fn advance(&mut self, clock_time: Timestamp, applied: Timestamp, now: Instant) -> Timestamp {
        let (start_log_time, started_at) = match self.0 {
            Some((start_log_time, started_at)) => (start_log_time, started_at),
            None if clock_time >= applied => return clock_time,
            None => (applied, now),
        };
        let elapsed = nanos(now.saturating_duration_since(started_at)).nanos();
        let slewed = start_log_time.plus(DurationNs::from_nanos(elapsed / 10 * 9));
        // Another leader has advanced log time further in the meantime.
        let (start_log_time, started_at, slewed) = if applied > slewed {
            (applied, now, applied)
        } else {
            (start_log_time, started_at, slewed)
        };
        // Slewing ends once the clocks have caught up.
        self.0 = (clock_time < slewed).then_some((start_log_time, started_at));
        clock_time.max(slewed)
    }
}

/// The range that contains a voter's current time. Its width is the round-trip time of the sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reading {
    pub earliest: Timestamp,
    pub latest: Timestamp,
}

impl Reading {
    /// Returns a reading without uncertainty, for the local clock.
    pub fn exact(now: Timestamp) -> Self {
        Self {
            earliest: now,
            latest: now,
        }
    }
}

/// The range that contains the median of all voters' clocks, including those that have no reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Median {
    earliest: Timestamp,
    latest: Timestamp,
}

impl Median {
    /// Returns `None` if fewer than a majority of the voters have a reading, because the median is
    /// then unbounded.
    pub fn new(voters: usize, readings: &[Reading]) -> Option<Self> {
        let majority = voters / 2 + 1;
        // The lower bound assumes that all missing clocks are slow, and the upper bound that they
        // are fast. For example, if two of three voters report 10 and 14, the median is 10 if the
        // third clock is slow and 14 if it is fast.
        let lower_rank = readings.len().checked_sub(majority)?;
        let upper_rank = majority.checked_sub(1)?;
        let sorted = |time: fn(&Reading) -> Timestamp| {
            let mut times: Vec<Timestamp> = readings.iter().map(time).collect();
            times.sort_unstable();
            times
        };
        Some(Self {
            // INVARIANT: A majority of the clocks has reached this time, so at least one correct
            // clock has.
            earliest: *sorted(|reading| reading.earliest).get(lower_rank)?,
            latest: *sorted(|reading| reading.latest).get(upper_rank)?,
        })
    }

    /// Clamps the leader's clock to the range from the median's lower bound to `MAX_AHEAD` above
    /// it.
    pub fn clamp_clock(self, local: Timestamp) -> Timestamp {
        local.clamp(self.earliest, self.earliest.plus(MAX_AHEAD))
    }

    /// Returns the smallest offset from the median that is consistent with a reading, in
    /// nanoseconds. A positive value means that the clock is ahead.
    pub fn skew(self, clock: Reading) -> i64 {
        let nanos = |duration: DurationNs| i64::try_from(duration.nanos()).unwrap_or(i64::MAX);
        // `since` returns zero for a negative difference, so at most one of the two terms is
        // nonzero, and the result is zero if the ranges overlap.
        nanos(clock.earliest.since(self.latest)).saturating_sub(nanos(self.earliest.since(clock.latest)))
    }
}

/// Returns whether a clock with this offset, in nanoseconds, is too inaccurate for a leader.
pub(crate) fn is_excessive_skew(skew: i64) -> bool {
    !(-MAX_SKEW_NANOS..=MAX_SKEW_NANOS).contains(&skew)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use haltgate_decision::Timestamp;
    use tokio::time::Instant;

    use super::{Median, Reading, Slew, is_excessive_skew};

    /// After the cluster has run with clocks that were an hour fast, timers must keep expiring
    /// while the gap closes.
    #[test]
    fn log_time_slews_until_clocks_catch_up() {
        let (mut slew, started) = (Slew::default(), Instant::now());
        let mut applied = at(3_700_000);
        for second in 0..40_000 {
            let clocks = at(100_000 + second * 1_000);
            let stamp = slew.advance(clocks, applied, started + Duration::from_secs(second));
            assert!(
                stamp >= applied && stamp >= clocks,
                "log time never decreases or lags behind the clocks"
            );
            if second > 0 && stamp > clocks {
                let moved = stamp.since(applied).nanos();
                assert_eq!(moved, 900_000_000, "second {second}");
            }
            applied = stamp;
        }
        assert_eq!(applied, at(100_000 + 39_999 * 1_000), "the clocks have caught up");
    }

    #[test]
    fn slew_continues_from_applied_log_time() {
        let (mut slew, now) = (Slew::default(), Instant::now());
        assert_eq!(slew.advance(at(1_000), at(5_000), now), at(5_000));
        let later = now + Duration::from_secs(10);
        assert_eq!(slew.advance(at(11_000), at(30_000), later), at(30_000));
        assert_eq!(
            slew.advance(at(12_000), at(30_000), later + Duration::from_secs(1)),
            at(30_900)
        );
    }

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_nanos(millis * 1_000_000)
    }

    /// Returns exact readings for clock values in milliseconds.
    fn exact(clocks: &[u64]) -> Vec<Reading> {
        clocks.iter().map(|clock| Reading::exact(at(*clock))).collect()
    }

    #[test]
    fn median_bounds_account_for_missing_clocks() {
        // Columns: number of voters, known clocks, expected bounds of the median.
        type Row = (usize, &'static [u64], Option<(u64, u64)>);
        let rows: [Row; 16] = [
            (0, &[], None),
            (1, &[], None),
            (1, &[100], Some((100, 100))),
            (2, &[100], None),
            (2, &[100, 300], Some((100, 300))),
            (3, &[100], None),
            (3, &[300, 100], Some((100, 300))),
            (3, &[100, 200, 300], Some((200, 200))),
            (3, &[100, 101, 3_600_100], Some((101, 101))),
            (3, &[3_600_000, 3_600_001, 0], Some((3_600_000, 3_600_000))),
            (4, &[100, 200], None),
            (4, &[100, 200, 300], Some((100, 300))),
            (4, &[100, 200, 300, 400], Some((200, 300))),
            (5, &[100, 200], None),
            (5, &[300, 200, 100], Some((100, 300))),
            (5, &[500, 100, 300, 200, 400], Some((300, 300))),
        ];
        for (voters, clocks, expected) in rows {
            let expected = expected.map(|(earliest, latest)| Median {
                earliest: at(earliest),
                latest: at(latest),
            });
            assert_eq!(
                Median::new(voters, &exact(clocks)),
                expected,
                "{voters} voters, {clocks:?}"
            );
        }
    }

    #[test]
    fn slow_response_widens_median() {
        let slow = Reading {
            earliest: at(100),
            latest: at(900),
        };
        let median = Median::new(3, &[Reading::exact(at(500)), slow, slow]).unwrap();
        assert_eq!((median.earliest, median.latest), (at(100), at(900)));
    }

    #[test]
    fn log_time_stays_within_one_second_above_median() {
        // Columns: the leader's clock, the other two clocks, expected log time.
        let rows = [
            (10_000, [10_000, 10_000], 10_000),
            (10_400, [10_000, 10_000], 10_400),
            (11_000, [10_000, 10_000], 11_000),
            (11_001, [10_000, 10_000], 11_000),
            (3_610_000, [10_000, 10_000], 11_000),
            (9_999, [10_000, 10_000], 10_000),
            (0, [10_000, 10_000], 10_000),
            (10_000, [10_000, 3_610_000], 10_000),
            (10_000, [0, 10_000], 10_000),
            (10_000, [0, 3_610_000], 10_000),
        ];
        for (local, [two, three], expected) in rows {
            let median = Median::new(3, &exact(&[local, two, three])).unwrap();
            assert_eq!(
                median.clamp_clock(at(local)),
                at(expected),
                "{local} with peers at {two}, {three}"
            );
        }
    }

    #[test]
    fn skew_above_two_seconds_is_excessive() {
        // Columns: number of voters, known clocks (the local one first), expected skew in
        // milliseconds, whether the skew is excessive.
        let rows: [(usize, &[u64], i64, bool); 9] = [
            (1, &[10_000], 0, false),
            (3, &[10_000, 10_000, 10_000], 0, false),
            (3, &[12_000, 10_000, 10_000], 2_000, false),
            (3, &[12_001, 10_000, 10_000], 2_001, true),
            (3, &[8_000, 10_000, 10_000], -2_000, false),
            (3, &[7_999, 10_000, 10_000], -2_001, true),
            (3, &[10_000, 0, 20_000], 0, false),
            // With only two readings, either clock could be the correct one.
            (3, &[3_610_000, 10_000], 0, false),
            (5, &[3_610_000, 10_000, 10_000, 10_000], 3_600_000, true),
        ];
        for (voters, clocks, millis, excessive) in rows {
            let median = Median::new(voters, &exact(clocks)).unwrap();
            let skew = median.skew(Reading::exact(at(clocks[0])));
            assert_eq!(
                (skew, is_excessive_skew(skew)),
                (millis * 1_000_000, excessive),
                "{voters} voters, {clocks:?}"
            );
        }
    }

    #[test]
    fn imprecise_reading_does_not_prove_skew() {
        let median = Median::new(3, &exact(&[10_000, 10_000, 10_000])).unwrap();
        let imprecise = Reading {
            earliest: at(7_000),
            latest: at(9_500),
        };
        assert_eq!(median.skew(imprecise), -500_000_000);
        let unknown = Reading {
            earliest: at(7_000),
            latest: at(13_000),
        };
        assert_eq!(median.skew(unknown), 0);
    }
}

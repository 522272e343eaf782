//! Calendar periods for budgets.

use crate::value::time::{DurationNs, Timestamp};
use crate::value::time_zone::TimeZone;

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;

crate::string_enum! {
    /// The calendar period after which a budget resets.
    pub enum Period {
        /// The budget never resets.
        0 Total "total",
        /// The budget resets at the start of each hour.
        1 Hour "hour",
        /// The budget resets at midnight.
        2 Day "day",
        /// The budget resets at the start of each Monday.
        3 Week "week",
        /// The budget resets at the start of each month.
        4 Month "month",
        /// The budget resets at the start of each minute.
        5 Minute "minute",
    }
}

impl Period {
    /// Returns the start of the period that contains `now`, and the start of the next period if
    /// there is one. Local time is `offset_minutes` ahead of UTC.
    pub fn bounds(self, now: Timestamp, offset_minutes: i16) -> (Timestamp, Option<Timestamp>) {
        let offset = i64::from(offset_minutes) * 60;
        // A timestamp is less than 2^35 seconds, so the arithmetic below cannot overflow.
        let local = now.since(Timestamp::ZERO).secs().cast_signed() + offset;
        match self.local_bounds(local) {
            Some((start, end)) => (timestamp(start - offset), Some(timestamp(end - offset))),
            None => (Timestamp::ZERO, None),
        }
    }

    /// Returns the same bounds as [`Self::bounds`] for a time zone whose offset can change. A day
    /// can then be shorter or longer than 24 hours, but an hour always has 60 minutes.
    pub fn bounds_in(self, now: Timestamp, zone: &TimeZone) -> (Timestamp, Option<Timestamp>) {
        if matches!(self, Self::Minute | Self::Hour) {
            return self.bounds(now, zone.initial_offset_minutes);
        }
        let now = now.since(Timestamp::ZERO).secs().cast_signed();
        let mut local = zone.local_time(now);
        while let Some((start, end)) = self.local_bounds(local) {
            let ends_at = zone.first_time_at(end);
            if now < ends_at {
                return (timestamp(zone.first_time_at(start)), Some(timestamp(ends_at)));
            }
            // The clocks were set back across midnight, which does not reopen the earlier period.
            local = end;
        }
        (Timestamp::ZERO, None)
    }

    /// Returns the start and the end of the period that contains a local time, in seconds.
    fn local_bounds(self, local: i64) -> Option<(i64, i64)> {
        let day = local.div_euclid(DAY);
        let (start, length) = match self {
            Self::Total => return None,
            Self::Minute => (local - local.rem_euclid(60), 60),
            Self::Hour => (local - local.rem_euclid(HOUR), HOUR),
            Self::Day => (day * DAY, DAY),
            // Day 0 (January 1, 1970) was a Thursday.
            Self::Week => ((day - (day + 3).rem_euclid(7)) * DAY, 7 * DAY),
            Self::Month => {
                let (first, days, _) = month_containing(day);
                (first * DAY, days * DAY)
            }
        };
        Some((start, start + length))
    }
}

fn timestamp(seconds: i64) -> Timestamp {
    Timestamp::ZERO.plus(DurationNs::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

impl Timestamp {
    /// Formats the time in RFC 3339 format, in UTC and with a precision of one second.
    pub fn utc(self) -> String {
        let seconds = self.since(Self::ZERO).secs().cast_signed();
        let (first, _, (year, month)) = month_containing(seconds / DAY);
        let (day, hour) = (seconds / DAY - first + 1, seconds % DAY / HOUR);
        format!(
            "{year}-{month:02}-{day:02}T{hour:02}:{:02}:{:02}Z",
            seconds % HOUR / 60,
            seconds % 60
        )
    }
}

/// Returns `(first day, length in days, (year, month))` for the month that contains `day`. Days are
/// counted from January 1, 1970.
fn month_containing(day: i64) -> (i64, i64, (i64, u8)) {
    let leap_days_to = |year: i64| year / 4 - year / 100 + year / 400;
    // Start from a year that is not later than the correct one, and search forward.
    let mut year = 1970 + day.div_euclid(366);
    let mut first = (year - 1970) * 365 + leap_days_to(year - 1) - leap_days_to(1969);
    loop {
        let february = 28 + leap_days_to(year) - leap_days_to(year - 1);
        for (month, days) in (1..).zip([31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]) {
            if day < first + days {
                return (first, days, (year, month));
            }
            first += days;
        }
        year += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::Period::{Day, Hour, Month, Week};
    use crate::value::time::Timestamp;

    /// The expected timestamps were computed with Python's `datetime` module.
    #[test]
    fn period_bounds_match_the_calendar() {
        let at = |seconds: u64| Timestamp::from_nanos(seconds * 1_000_000_000);
        for (period, offset, now, start, end) in [
            // Sunday 2027-01-31T23:59:59+00:00
            (Month, 0, 1_801_439_999, 1_798_761_600, 1_801_440_000),
            // Monday 2027-02-01T00:00:00+00:00
            (Month, 0, 1_801_440_000, 1_801_440_000, 1_803_859_200),
            // Tuesday 2028-02-29T12:00:00+00:00
            (Month, 0, 1_835_438_400, 1_832_976_000, 1_835_481_600),
            // Tuesday 2028-02-29T23:59:59+00:00
            (Day, 0, 1_835_481_599, 1_835_395_200, 1_835_481_600),
            // Sunday 2100-02-28T23:59:59+00:00
            (Month, 0, 4_107_542_399, 4_105_123_200, 4_107_542_400),
            // Tuesday 2400-02-29T00:00:00+00:00
            (Month, 0, 13_574_563_200, 13_572_144_000, 13_574_649_600),
            // Thursday 2026-12-31T23:59:59+00:00
            (Month, 0, 1_798_761_599, 1_796_083_200, 1_798_761_600),
            // Friday 2027-01-01T00:00:00+14:00
            (Month, 840, 1_798_711_200, 1_798_711_200, 1_801_389_600),
            // Thursday 2026-12-31T23:59:59-11:30
            (Month, -690, 1_798_802_999, 1_796_124_600, 1_798_803_000),
            // Sunday 2027-01-03T23:59:59+00:00
            (Week, 0, 1_799_020_799, 1_798_416_000, 1_799_020_800),
            // Monday 2027-01-04T00:00:00+14:00
            (Week, 840, 1_798_970_400, 1_798_970_400, 1_799_575_200),
            // Monday 2027-03-01T00:00:00+14:00
            (Day, 840, 1_803_808_800, 1_803_808_800, 1_803_895_200),
            // Monday 2027-03-01T23:59:59-11:30
            (Day, -690, 1_803_986_999, 1_803_900_600, 1_803_987_000),
            // Monday 2027-03-01T10:15:00-11:30
            (Hour, -690, 1_803_937_500, 1_803_936_600, 1_803_940_200),
        ] {
            assert_eq!(
                period.bounds(at(now), offset),
                (at(start), Some(at(end))),
                "{period} {now}"
            );
        }
    }

    #[test]
    fn consecutive_periods_are_contiguous() {
        for period in [Hour, Day, Week, Month] {
            for offset in [-840, -690, 0, 840] {
                let mut now = Timestamp::ZERO;
                for _ in 0..3_000 {
                    let (start, end) = period.bounds(now, offset);
                    assert_eq!(start, now);
                    now = end.unwrap();
                    assert_eq!(
                        period.bounds(Timestamp::from_nanos(now.nanos() - 1), offset),
                        (start, end)
                    );
                }
                assert_eq!(period.bounds(Timestamp::MAX, offset).1, Some(Timestamp::MAX));
            }
        }
    }
}

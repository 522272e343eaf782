//! Named time zones, stored together with their transitions.
//!
//! Time zone databases can differ between replicas, so the state machine never looks up a name. A
//! command contains the times at which the zone's offset from UTC changes.
//!
//! A time zone is part of a budget's row, which every matching call reads. Transitions that
//! follow a yearly rule, such as "the last Sunday in March", are therefore stored as one series.

use std::collections::BTreeMap;

const DAY: i64 = 86_400;
const WEEK: i64 = 7 * DAY;
/// The average length of a year in quarters of a day. It is exact from 1901 to 2099.
const QUARTER_DAYS_PER_YEAR: i64 = 1_461;
const QUARTER_DAYS_PER_WEEK: u8 = 28;

crate::stored! {
    /// A named time zone and its offsets from UTC.
    pub struct TimeZone {
        /// The name in the IANA database, such as `Europe/Berlin`.
        0 name: String,
        /// The offset from UTC before the first transition.
        1 initial_offset_minutes: i16,
        /// The changes of the offset. The offset stays constant after the last one.
        2 transitions: Vec<TransitionSeries>,
    }

    /// A change of the offset that occurs on the same weekday and at the same time in one or more
    /// consecutive years. Two occurrences are 52 or 53 weeks apart.
    pub struct TransitionSeries {
        /// The time of the first occurrence, in seconds since the Unix epoch.
        0 first: u32,
        /// The number of occurrences after the first.
        1 repeats: u8,
        /// The position in the calendar's 28-year cycle, which determines the gaps of 53 weeks.
        2 phase: u8,
        /// The offset from UTC after each occurrence.
        3 offset_minutes: i16,
    }
}

impl TimeZone {
    /// Creates a time zone. `offsets` maps the time of each transition, in seconds since the Unix
    /// epoch, to the new offset in minutes. Irregular transitions are also represented exactly.
    pub fn new(name: String, initial_offset_minutes: i16, mut offsets: BTreeMap<u32, i16>) -> Self {
        let mut transitions = Vec::new();
        while let Some((first, offset_minutes)) = offsets.pop_first() {
            let candidates = (0..QUARTER_DAYS_PER_WEEK).map(|phase| {
                let series = TransitionSeries {
                    first,
                    repeats: 0,
                    phase,
                    offset_minutes,
                };
                let occurs = |year: &u8| {
                    u32::try_from(series.occurrence((*year).into()))
                        .is_ok_and(|time| offsets.get(&time) == Some(&offset_minutes))
                };
                let repeats = (1..=u8::MAX).take_while(occurs).last().unwrap_or(0);
                TransitionSeries { repeats, ..series }
            });
            if let Some(longest) = candidates.max_by_key(|series| series.repeats) {
                offsets.retain(|time, _| longest.latest((*time).into()) != Some((*time).into()));
                transitions.push(longest);
            }
        }
        Self {
            name,
            initial_offset_minutes,
            transitions,
        }
    }

    /// Converts seconds since the Unix epoch to local time.
    pub(crate) fn local_time(&self, time: i64) -> i64 {
        time + self.latest_transition(time).1
    }

    /// Returns the first time at which local clocks show `local` or a later time. A transition can
    /// skip a local time or repeat it.
    pub(crate) fn first_time_at(&self, local: i64) -> i64 {
        let (_, earlier_offset) = self.latest_transition(local - DAY);
        let (transition, offset) = self.latest_transition(local - earlier_offset);
        transition.max(local - offset)
    }

    /// Returns the last transition at or before `time`, and its offset in seconds.
    fn latest_transition(&self, time: i64) -> (i64, i64) {
        let all = self.transitions.iter();
        let latest = all
            .filter_map(|series| Some((series.latest(time)?, series.offset_minutes)))
            .max();
        let (transition, minutes) = latest.unwrap_or((i64::MIN, self.initial_offset_minutes));
        (transition, i64::from(minutes) * 60)
    }
}

impl TransitionSeries {
    /// Returns the time of the occurrence that is `years` after the first.
    fn occurrence(&self, years: i64) -> i64 {
        let weeks =
            (years * QUARTER_DAYS_PER_YEAR + i64::from(self.phase)) / i64::from(QUARTER_DAYS_PER_WEEK);
        i64::from(self.first) + weeks * WEEK
    }

    /// Returns the last occurrence at or before `time`.
    fn latest(&self, time: i64) -> Option<i64> {
        let years_max = ((time - i64::from(self.first)) / (52 * WEEK)).min(self.repeats.into());
        (0..=years_max)
            .rev()
            .map(|years| self.occurrence(years))
            .find(|occurrence| *occurrence <= time)
    }
}

//! The time ranges that the overview and the agent pages offer. Days start at midnight UTC, as they
//! do in the usage totals.

use haltgate_wire::ValidationError;
use maud::Markup;

use crate::form::{QueryParams, query_param};
use crate::view::format::{DAY, HOUR, day_label, hour_label, now};
use crate::view::url::Url;
use crate::view::widgets::tabs;

/// For each range: its value in the `range` parameter, its label, its description, the number of
/// days before today on which it starts, and its length in days.
const RANGES: [(&str, &str, &str, i64, i64); 4] = [
    ("today", "Today", "today", 0, 1),
    ("yesterday", "Yesterday", "yesterday", 1, 1),
    ("7d", "7 days", "in the last 7 days", 6, 7),
    ("30d", "30 days", "in the last 30 days", 29, 30),
];

/// A range of whole days, in nanoseconds since the Unix epoch.
#[derive(Debug, Clone, Copy)]
pub struct TimeRange {
    pub key: &'static str,
    /// The words that end a sentence about the range, such as `in the last 7 days`.
    pub description: &'static str,
    pub since: i64,
    /// The end of the range, which is excluded.
    pub until: i64,
}

impl TimeRange {
    /// Reads the `range` parameter. The default is the last seven days.
    pub fn from_query(query: &QueryParams) -> Result<Self, ValidationError> {
        let key = query_param(query, "range");
        let key = if key.is_empty() { "7d" } else { &key };
        let found = RANGES.into_iter().find(|(known, ..)| *known == key);
        let (key, _, description, days_ago, days) =
            found.ok_or_else(|| ValidationError::new("range", "must be today, yesterday, 7d or 30d"))?;
        let since = (now() / DAY - days_ago) * DAY;
        Ok(Self {
            key,
            description,
            since,
            until: since + days * DAY,
        })
    }

    /// Returns whether charts have a column for each hour instead of each day.
    pub const fn is_hourly(self) -> bool {
        self.until - self.since == DAY
    }

    const fn column_width(self) -> i64 {
        if self.is_hourly() { HOUR } else { DAY }
    }

    /// Returns the label of each column of a chart.
    pub fn labels(self) -> Vec<String> {
        let label = if self.is_hourly() { hour_label } else { day_label };
        let columns = 0..(self.until - self.since) / self.column_width();
        Vec::from_iter(columns.map(|column| label(self.since + column * self.column_width())))
    }

    /// Returns the index of the column that contains a time.
    pub fn column(self, time: i64) -> Option<usize> {
        usize::try_from(time.saturating_sub(self.since).div_euclid(self.column_width())).ok()
    }

    /// Renders links to the same page with each range.
    pub fn picker(self, page: &Url) -> Markup {
        let links = RANGES.map(|(key, label, ..)| (label, page.clone().query("range", key), key == self.key));
        tabs("Time range", links)
    }

    /// Adds the range to a link to the audit log.
    pub fn limit_search(self, search: Url) -> Url {
        let date = |nanos| {
            String::from_iter(
                haltgate_http_api::time(nanos)
                    .unwrap_or_default()
                    .chars()
                    .take(10),
            )
        };
        search
            .query("since", &date(self.since))
            .query("until", &date(self.until))
    }
}

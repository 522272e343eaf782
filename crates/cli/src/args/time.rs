//! Points in time, as `--since` and `--until` accept them.

use std::time::{SystemTime, UNIX_EPOCH};

use haltgate_decision::{Period, Timestamp};

use super::FormatError;

/// Parses a point in time, and returns it in nanoseconds since the Unix epoch.
pub fn parse_time(text: &str) -> Result<i64, FormatError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(now.as_nanos()).unwrap_or(i64::MAX);
    haltgate_http_api::parse_time(text, now).ok_or(FormatError(haltgate_http_api::TIME_FORMS))
}

/// Parses a calendar month, and returns its start and the start of the next one.
pub fn parse_month(text: &str) -> Result<(i64, i64), FormatError> {
    let bounds = parse_time(&format!("{text}-01")).ok().and_then(|start| {
        let (_, end) = Period::Month.bounds(Timestamp::from_nanos(start.unsigned_abs()), 0);
        Some((start, i64::try_from(end?.nanos()).ok()?))
    });
    bounds.ok_or(FormatError("a month such as 2026-03"))
}

//! Points in time, as `--since` and `--until` accept them.

use std::time::{SystemTime, UNIX_EPOCH};

use super::FormatError;

/// Parses a point in time, and returns it in nanoseconds since the Unix epoch.
pub fn parse_time(text: &str) -> Result<i64, FormatError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(now.as_nanos()).unwrap_or(i64::MAX);
    haltgate_http_api::parse_time(text, now).ok_or(FormatError(haltgate_http_api::TIME_FORMS))
}

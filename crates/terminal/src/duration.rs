//! Durations as users write them.

use std::time::Duration;

/// Parses a duration such as `250ms` or `5m`. A number without a unit means seconds.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let seconds = text.parse().map(Duration::from_secs);
    let duration = seconds.or_else(|_| humantime::parse_duration(text)).ok();
    // `humantime` reads `10M` as ten months, but the user probably means ten minutes.
    duration.filter(|_| !text.contains('M'))
}

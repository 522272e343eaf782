//! Points in time, as `--since` and `--until` accept them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{FormatError, parse_duration};

const SECONDS_PER_DAY: u64 = 86_400;

/// Parses a point in time, and returns it in nanoseconds since the Unix epoch.
pub fn parse_time(text: &str) -> Result<i64, FormatError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let nanos = time_at(text, now).and_then(|time| i64::try_from(time.as_nanos()).ok());
    nanos.ok_or(FormatError(
        "an age such as 24h or 30d, `today`, `yesterday`, a date such as 2026-03-01, or a time such as \
         2026-03-01T14:00:00Z",
    ))
}

/// Interprets a point in time. `now` and the result are times since the Unix epoch.
fn time_at(text: &str, now: Duration) -> Option<Duration> {
    let midnight = Duration::from_secs(now.as_secs() - now.as_secs() % SECONDS_PER_DAY);
    let absolute = |text: &str| {
        humantime::parse_rfc3339_weak(text)
            .ok()?
            .duration_since(UNIX_EPOCH)
            .ok()
    };
    match text {
        "today" => Some(midnight),
        "yesterday" => midnight.checked_sub(Duration::from_secs(SECONDS_PER_DAY)),
        // A number without a unit would mean seconds, but the user probably means days or a year.
        _ if text.parse::<u64>().is_ok() => None,
        _ => absolute(text)
            .or_else(|| absolute(&format!("{text}T00:00:00Z")))
            .or_else(|| Some(now.saturating_sub(parse_duration(text).ok()?))),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::time_at;

    #[test]
    fn times_are_relative_or_in_utc() {
        // This is noon on January 3, 1970.
        let now = Duration::from_secs(60 * 3_600);
        for (text, hours) in [
            ("today", Some(48)),
            ("yesterday", Some(24)),
            ("2h", Some(58)),
            ("30d", Some(0)),
            ("1970-01-02", Some(24)),
            ("1970-01-02T03:00:00Z", Some(27)),
            ("30", None),
            ("1970-13-01", None),
            ("last week", None),
        ] {
            assert_eq!(
                time_at(text, now).map(|time| time.as_secs() / 3_600),
                hours,
                "{text}"
            );
        }
    }
}

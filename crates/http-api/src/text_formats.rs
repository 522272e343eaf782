//! Text formats that the console and the command-line client share.

use std::time::{Duration, UNIX_EPOCH};

const SECONDS_PER_DAY: u64 = 86_400;

/// The forms that [`parse_time`] accepts, for use in error messages.
pub const TIME_FORMS: &str = "an age such as 24h or 30d, `today`, `yesterday`, a date such as 2026-03-01, or a time \
     such as 2026-03-01 14:30 or 2026-03-01T14:00:00Z";

/// Parses a point in time, which is an age, `today`, `yesterday`, a UTC date or a UTC time.
///
/// `now` and the result are nanoseconds since the Unix epoch. Returns `None` for invalid text.
pub fn parse_time(text: &str, now: i64) -> Option<i64> {
    let now = Duration::from_nanos(u64::try_from(now).ok()?);
    let midnight = Duration::from_secs(now.as_secs() - now.as_secs() % SECONDS_PER_DAY);
    let time = match text {
        "today" => midnight,
        "yesterday" => midnight.checked_sub(Duration::from_secs(SECONDS_PER_DAY))?,
        // A number without a unit is ambiguous. `humantime` reads `10M` as ten months, but the user
        // probably means ten minutes.
        _ if text.parse::<u64>().is_ok() || text.contains('M') => return None,
        _ => match humantime::parse_duration(text) {
            Ok(age) => now.saturating_sub(age),
            Err(_) => absolute_time(text)?,
        },
    };
    i64::try_from(time.as_nanos()).ok()
}

/// Parses an RFC 3339 time, in which the seconds or the whole time of day may be missing.
fn absolute_time(text: &str) -> Option<Duration> {
    let time = ["", ":00", " 00:00:00"]
        .into_iter()
        .find_map(|suffix| humantime::parse_rfc3339_weak(&format!("{text}{suffix}")).ok())?;
    time.duration_since(UNIX_EPOCH).ok()
}

/// Prevents a spreadsheet from evaluating untrusted text as a formula (CSV injection).
///
/// In some locales, a spreadsheet starts a new cell at a semicolon, so each part is escaped.
pub fn spreadsheet_text(text: &str) -> String {
    let escape = |part: &str| {
        let start = part.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        match start.starts_with(['=', '+', '-', '@']) {
            true => format!("'{part}"),
            false => part.to_owned(),
        }
    };
    Vec::from_iter(text.split(';').map(escape)).join(";")
}

#[cfg(test)]
mod tests {
    use super::{parse_time, spreadsheet_text};

    const MINUTE: i64 = 60_000_000_000;
    const HOUR: i64 = 60 * MINUTE;

    #[test]
    fn formulas_are_escaped_at_the_start_and_after_a_semicolon() {
        assert_eq!(spreadsheet_text("=1;b; @c;d-e"), "'=1;b;' @c;d-e");
    }

    #[test]
    fn times_are_relative_or_in_utc() {
        // This is noon on January 3, 1970.
        let now = 60 * HOUR;
        for (text, expected) in [
            ("today", Some(48 * HOUR)),
            ("yesterday", Some(24 * HOUR)),
            ("2h", Some(58 * HOUR)),
            ("30d", Some(0)),
            ("1970-01-02", Some(24 * HOUR)),
            ("1970-01-02 14:30", Some(38 * HOUR + 30 * MINUTE)),
            ("1970-01-02T03:00:00Z", Some(27 * HOUR)),
            ("", None),
            ("30", None),
            ("10M", None),
            ("1970-13-01", None),
            ("last week", None),
        ] {
            assert_eq!(parse_time(text, now), expected, "{text}");
        }
    }
}

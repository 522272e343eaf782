//! Checks whether the price table is out of date.
//!
//! An old table does not make a cluster unhealthy, so this is not one of the health checks.

use std::time::{Duration, SystemTime};

use haltgate_protocol::proto::haltgate::admin::v1::PriceTableInfo;

use crate::problem::Problem;

/// The age at which a table usually lacks popular models.
const AGE_DAYS_MAX: u64 = 90;
const SECONDS_PER_DAY: u64 = 86_400;

/// Returns a problem if the table is old at the time `now`, or older than the built-in one.
/// `download_url` is the address of the newest table.
pub fn check(table: &PriceTableInfo, download_url: &str, now: SystemTime) -> Option<Problem> {
    let age_days = |date_ns: i64| {
        let date = SystemTime::UNIX_EPOCH + Duration::from_nanos(date_ns.unsigned_abs());
        now.duration_since(date).unwrap_or_default().as_secs() / SECONDS_PER_DAY
    };
    let days = age_days(table.date_ns);
    if table.built_in_date_ns > table.date_ns && age_days(table.built_in_date_ns) <= AGE_DAYS_MAX {
        return Some(Problem::new(
            "the loaded price table is older than the one that is built into this release",
            "use the built-in table with `haltgate budget prices reset`",
        ));
    }
    (days > AGE_DAYS_MAX).then(|| {
        Problem::new(
            format!("the price table is {days} days old, so charges can differ from the providers' bills"),
            format!("download {download_url} and run `haltgate budget prices load data.json`"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::{Duration, PriceTableInfo, SystemTime, check};

    #[test]
    fn old_table_is_reported_with_the_command_that_replaces_it() {
        const DAY_NS: i64 = 86_400_000_000_000;
        let now = SystemTime::UNIX_EPOCH + Duration::from_hours(200 * 24);
        // Each row has the days on which the table in effect and the built-in one were current.
        for (date, built_in, command) in [
            (110, 110, None),
            (109, 109, Some("budget prices load")),
            (190, 10, None),
            (150, 160, Some("budget prices reset")),
            (10, 20, Some("budget prices load")),
        ] {
            let table = PriceTableInfo {
                version: String::new(),
                date_ns: date * DAY_NS,
                built_in_date_ns: built_in * DAY_NS,
            };
            let problem = check(&table, "URL", now);
            assert_eq!(problem.is_some(), command.is_some(), "{date} {built_in}");
            if let (Some(problem), Some(command)) = (problem, command) {
                assert!(problem.fix.contains(command), "{problem:?}");
            }
        }
    }
}

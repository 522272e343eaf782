//! The number of bytes that each organization has added to the audit log and the Raft log today.
//!
//! The state machine only counts. Each node compares the counts with its quotas before it proposes
//! a command, because a command that the state machine refused would already be in the log.

use haltgate_decision::{DurationNs, Timestamp};

const SECONDS_PER_DAY: u64 = 86_400;

haltgate_decision::stored! {
    /// The usage of one organization on one UTC day.
    ///
    /// Each cause has its own count, so that one cannot use up the quota of another. For example, a
    /// halted agent cannot block the organization's other agents.
    #[derive(Copy, Default)]
    pub struct AuditUsage {
        /// The number of days from the Unix epoch to the day that the counts are for.
        0 day: u64,
        /// The bytes from agents that were not halted, and from timers such as hold expiry.
        1 agents: u64,
        /// The bytes from agents that were halted.
        2 halted_agents: u64,
        /// The bytes from the organization's users.
        3 users: u64,
        /// The bytes from authentication and authorization failures.
        4 failures: u64,
    }
}

impl AuditUsage {
    /// Returns the usage at the time `now`, which is zero if a new day has begun.
    #[must_use]
    pub fn on_day_of(self, now: Timestamp) -> Self {
        let day = unix_seconds(now) / SECONDS_PER_DAY;
        match day > self.day {
            true => Self {
                day,
                ..Self::default()
            },
            false => self,
        }
    }

    /// Returns the time from `now` until the counts are reset.
    pub fn resets_in(self, now: Timestamp) -> DurationNs {
        let end = self.day.saturating_add(1).saturating_mul(SECONDS_PER_DAY);
        DurationNs::from_secs(end.saturating_sub(unix_seconds(now)))
    }
}

fn unix_seconds(time: Timestamp) -> u64 {
    time.since(Timestamp::ZERO).secs()
}

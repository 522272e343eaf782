//! The number of bytes that each organization has recently added to the audit log and the Raft log.
//!
//! The state machine only counts. When disk space is low, each node uses the counts to refuse the
//! heaviest organizations before it proposes their commands, because a command that the state
//! machine refused would already be in the log.

use haltgate_decision::Timestamp;

const SECONDS_PER_DAY: u64 = 86_400;

haltgate_decision::stored! {
    /// The recent usage of one organization. The counts are halved at the start of each UTC day.
    ///
    /// Each cause has its own count, so that one cannot use up the share of another. For example, a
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
        /// The bytes from authentication and authorization failures, on this day only.
        4 failures: u64,
    }
}

impl AuditUsage {
    /// Returns the usage at the time `now`. Resetting the counts instead of halving them would let
    /// the organization that has filled the disk continue at midnight.
    #[must_use]
    pub fn on_day_of(self, now: Timestamp) -> Self {
        let day = unix_seconds(now) / SECONDS_PER_DAY;
        if day <= self.day {
            return self;
        }
        let days = u32::try_from(day.saturating_sub(self.day)).unwrap_or(u32::MAX);
        let decayed = |bytes: u64| bytes.checked_shr(days).unwrap_or(0);
        Self {
            day,
            agents: decayed(self.agents),
            halted_agents: decayed(self.halted_agents),
            users: decayed(self.users),
            failures: 0,
        }
    }
}

fn unix_seconds(time: Timestamp) -> u64 {
    time.since(Timestamp::ZERO).secs()
}

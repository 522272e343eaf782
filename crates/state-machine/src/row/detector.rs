//! The state that belongs to detectors, which are external programs that read the audit log and can
//! stop agents (section 13 of the specification).

use std::ops::RangeInclusive;

use haltgate_decision::{AgentId, DurationNs, OrganizationId, Timestamp};

use crate::owner::Owner;
use crate::scope::Scope;

/// The valid check-in periods, in seconds. Each check-in is a write to the Raft log.
pub const CHECK_IN_SECONDS: RangeInclusive<u32> = 10..=86_400;

/// Identifies a detector by its organization and its name, which has the syntax of an agent ID.
pub type DetectorId = (OrganizationId, AgentId);

haltgate_decision::string_enum! {
    /// The severity of a detector's report.
    pub enum Severity {
        /// The report is only recorded.
        0 Low "low",
        /// The report pauses its scope.
        1 Medium "medium",
        /// The report halts its scope.
        2 High "high",
    }
}

haltgate_decision::stored! {
    /// The requirement that a detector checks in regularly.
    pub struct CheckInRequirement {
        /// The scope that is paused if the detector misses a check-in.
        0 scope: Scope,
        /// The longest time between two check-ins.
        1 period_seconds: u32,
        /// The party that set the requirement.
        2 owner: Owner,
        /// The log time of the last check-in.
        3 checked_in_at: Option<Timestamp>,
        /// The log time at which the next check-in is due. A timer exists for this time.
        4 deadline: Timestamp,
        /// How often a leader election has extended the deadline since the last check-in.
        5 extensions: u8,
        /// Whether a deadline has passed since the last check-in.
        6 is_overdue: bool,
    }
}

impl CheckInRequirement {
    /// Returns the longest time between two check-ins.
    pub fn period(&self) -> DurationNs {
        DurationNs::from_secs(self.period_seconds.into())
    }
}

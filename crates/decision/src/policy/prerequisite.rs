//! Conditions on the order of calls, such as "`deploy` is denied until `run_tests` has succeeded".
//!
//! A success permits calls, whereas a label only restricts them. Successes are therefore stored apart
//! from labels, which callers can add and other sessions inherit.

use crate::{DurationNs, Timestamp, ToolName, ToolPattern};

/// The number of successes that a session remembers. Its row is rewritten for every call.
const SUCCESSES_MAX: usize = 32;

crate::stored! {
    /// An earlier successful call that a rule looks for.
    pub struct Prerequisite {
        /// The tool that must have succeeded.
        0 tool: ToolPattern,
        /// The time for which a success counts, or `None` if there is no limit.
        1 within: Option<DurationNs>,
    }

    /// The prerequisites that a session has met.
    #[derive(Default)]
    pub struct Successes {
        /// Each pattern whose latest report was a success, with the time of that report, oldest first.
        0 reports: Vec<(ToolPattern, Timestamp)>,
    }
}

impl Successes {
    /// Records the outcome of a call. Only the successes that `prerequisites` look for are stored.
    pub fn record<'p>(
        &mut self,
        tool: &ToolName,
        succeeded: bool,
        now: Timestamp,
        prerequisites: impl Iterator<Item = &'p Prerequisite>,
    ) {
        self.reports.retain(|(pattern, _)| !pattern.matches(tool));
        for prerequisite in prerequisites.filter(|prerequisite| succeeded && prerequisite.tool.matches(tool))
        {
            self.reports.retain(|(pattern, _)| *pattern != prerequisite.tool);
            if self.reports.len() >= SUCCESSES_MAX {
                self.reports.remove(0);
            }
            self.reports.push((prerequisite.tool.clone(), now));
        }
    }

    /// Returns whether a success meets the prerequisite at the time `now`.
    pub fn satisfy(&self, prerequisite: &Prerequisite, now: Timestamp) -> bool {
        self.reports.iter().any(|(pattern, at)| {
            *pattern == prerequisite.tool && prerequisite.within.is_none_or(|limit| now.since(*at) < limit)
        })
    }
}

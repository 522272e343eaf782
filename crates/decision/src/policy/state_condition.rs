//! The `given` conditions of a policy rule, which test session labels and tool metadata.
//!
//! The tool metadata comes from the tool catalog, in which operators describe each tool.
//!
//! The state machine evaluates them at the call's position in the Raft log, so they see the labels
//! from all earlier calls.

use crate::policy::prerequisite::Prerequisite;
use crate::session_labels::Labels;
use crate::tool_catalog::{BlastRadius, Sink, Tool};
use crate::value::id::Keyword;

crate::stored! {
    /// Conditions on the session and the tool. All conditions that are set must be met.
    #[derive(Default)]
    pub struct StateCondition {
        /// The session must have all of these labels.
        0 labels: Vec<LabelTest>,
        /// If not empty, the tool must have one of these side effects.
        1 sinks: Vec<Sink>,
        /// If not empty, the tool must have one of these types.
        2 types: Vec<Keyword>,
        /// The minimum blast radius of the tool, which rates how much damage a wrong call can
        /// cause.
        3 blast_radius_at_least: Option<BlastRadius>,
        /// If true, the tool must be irreversible.
        4 irreversible: bool,
        /// The call must have fewer verified sources of evidence than this.
        5 evidence_below: Option<u32>,
        /// The purpose in the call's proposal must have fewer characters than this.
        6 purpose_shorter_than: Option<u32>,
        /// The call's proposal must list fewer alternatives than this.
        7 alternatives_below: Option<u32>,
        /// The session must not have met this prerequisite.
        8 not_succeeded: Option<Prerequisite>,
    }

    /// A condition on the count of one session label.
    pub struct LabelTest {
        /// The label to test.
        0 label: Keyword,
        /// The minimum count, which is at least 1.
        1 at_least: u32,
    }
}

/// The size of the justification in a call's proposal. The default describes a call without a
/// proposal, so omitting the proposal never avoids a rule.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProposalMetrics {
    /// The number of verified sources of evidence.
    pub evidence: u32,
    /// The number of characters in the purpose.
    pub purpose_chars: u32,
    /// The number of alternatives.
    pub alternatives: u32,
}

impl StateCondition {
    /// Returns whether a condition tests the tool's catalog entries.
    pub(super) fn tests_tool(&self) -> bool {
        !self.sinks.is_empty()
            || !self.types.is_empty()
            || self.blast_radius_at_least.is_some()
            || self.irreversible
    }

    /// Returns whether the conditions on the call's proposal are met.
    pub(super) fn matches_proposal(&self, proposal: ProposalMetrics) -> bool {
        let is_below = |value: u32, limit: Option<u32>| limit.is_none_or(|limit| value < limit);
        is_below(proposal.evidence, self.evidence_below)
            && is_below(proposal.purpose_chars, self.purpose_shorter_than)
            && is_below(proposal.alternatives, self.alternatives_below)
    }

    pub(super) fn is_met(&self, tool: &Tool<'_>, labels: &Labels) -> bool {
        let has_label = |test: &LabelTest| labels.count(&test.label) >= test.at_least;
        self.labels.iter().all(has_label)
            && (self.sinks.is_empty() || self.sinks.iter().any(|sink| tool.sinks.contains(sink)))
            && (self.types.is_empty() || self.types.iter().any(|name| tool.types.contains(name)))
            && tool.blast_radius >= self.blast_radius_at_least
            && (!self.irreversible || tool.irreversible)
    }
}

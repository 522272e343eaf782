//! The `given` conditions of a policy rule, which test session labels and tool metadata.
//!
//! A label is a counted mark that earlier calls left on a session, such as `untrusted`. The tool
//! metadata comes from the tool catalog, in which operators describe each tool.
//!
//! The state machine evaluates them at the call's position in the Raft log, so they see the labels
//! from all earlier calls.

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
    }

    /// A condition on the count of one session label.
    pub struct LabelTest {
        /// The label to test.
        0 label: Keyword,
        /// The minimum count, which is at least 1.
        1 at_least: u32,
    }
}

impl StateCondition {
    /// Returns whether a condition tests the tool's catalog entries.
    pub(super) fn tests_tool(&self) -> bool {
        !self.sinks.is_empty()
            || !self.types.is_empty()
            || self.blast_radius_at_least.is_some()
            || self.irreversible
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

//! The second half of a rule: what the tool is, and what the session has touched. Judged at the call's place in the log.

use crate::catalogue::{BlastRadius, Sink, Tool};
use crate::labels::Labels;
use crate::value::id::Word;

crate::stored! {
    /// All that is said must hold.
    #[derive(Default)]
    pub struct StateCondition {
        /// All of these.
        0 labels: Vec<LabelTest>,
        /// Any of these.
        1 sinks: Vec<Sink>,
        /// Any of these.
        2 types: Vec<Word>,
        3 blast_radius_at_least: Option<BlastRadius>,
        4 irreversible: bool,
    }

    pub struct LabelTest {
        0 label: Word,
        /// 1 or more.
        1 at_least: u32,
    }
}

impl StateCondition {
    pub(super) fn holds(&self, tool: &Tool<'_>, labels: &Labels) -> bool {
        self.labels
            .iter()
            .all(|test| labels.count(&test.label) >= test.at_least)
            && (self.sinks.is_empty() || self.sinks.iter().any(|sink| tool.sinks.contains(sink)))
            && (self.types.is_empty() || self.types.iter().any(|name| tool.types.contains(name)))
            && tool.blast_radius >= self.blast_radius_at_least
            && (!self.irreversible || tool.irreversible)
    }
}

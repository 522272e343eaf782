//! Estimates the [steps](crate::work_limit) that guards and budgets cost.
//!
//! The weights are upper estimates, which `make bench SUITE=commands` checks. The weight of a list
//! of patterns is the number of times that one command can match it.

use haltgate_decision::{Attribute, AttributeValue, MatchCost, Pattern, ToolName, ToolPattern};

use crate::row::budget::Budget;
use crate::row::guard::Guard;

/// The steps to read or write a small row.
pub(crate) const ROW_STEPS: usize = 60;
/// The most steps for the guards of a tenant's bundle, each of which is hashed several times.
pub(crate) const BUNDLE_STEPS_MAX: usize = 250_000;
/// The length of the longest ordinary tool name, in bytes. An ordinary name has at most two
/// spellings. The limits on guards and budgets ensure that such a name is never too expensive.
pub(crate) const ORDINARY_NAME_BYTES: usize = 64;
/// The lengths of the longest tool name and the longest model name, in bytes.
const TOOL_BYTES_MAX: usize = 512;
const MODEL_BYTES_MAX: usize = 256;
/// The steps to decode an item of a list, or to add it to a set.
pub(crate) const ITEM_STEPS: usize = 16;
/// The steps to decode, copy and encode a rule, apart from its lists.
const RULE_STEPS: usize = 96;

/// What a guard adds to the cost of a command.
#[derive(Debug)]
pub(crate) struct GuardSteps {
    /// The steps to load the guard and to apply it to a report or to a call with an ordinary name.
    pub total: usize,
    /// The setting with the largest part of `total`, by its name in a guard file.
    pub field: &'static str,
    /// The cost for each spelling of a call's tool.
    pub restrictions: MatchCost,
    /// The cost for each tool that `allowed_tools` must permit.
    pub permissions: MatchCost,
}

impl GuardSteps {
    /// Estimates the cost of a guard whose encoding has `bytes` bytes.
    pub fn new(guard: &Guard, bytes: usize) -> Self {
        let (rules, catalog) = (|| guard.rules.iter(), || guard.catalog().iter());
        let restrictions = [
            (
                "tool_prices",
                tools(guard.prices.tools.iter().map(|price| &price.tool)).times(2),
            ),
            ("tools", tools(catalog().map(|entry| &entry.tool)).times(4)),
            // These entries are matched again to find out whether a call polls.
            (
                "tools",
                tools(catalog().filter(|entry| entry.read_only).map(|entry| &entry.tool)).times(2),
            ),
            ("rules", tools(rules().flat_map(|rule| &rule.tools)).times(2)),
            (
                "breakers.polling_tools",
                tools(&guard.breakers.polling_tools).times(4),
            ),
        ];
        let permissions = tools(guard.allowed_tools.iter().flatten()).times(4);
        let inspections = catalog().flat_map(|entry| &entry.inspect);
        let inspected: usize = inspections
            .map(|inspect| inspect.allowlist.len() + inspect.path.len())
            .sum();
        let operations: usize = guard
            .types
            .iter()
            .flatten()
            .map(|row| row.operations.len() + 1)
            .sum();
        let eligible = guard
            .levels
            .iter()
            .map(|row| user_pattern_steps(&row.eligible))
            .max();
        let others = [
            ("allowed_tools", permissions.steps(ORDINARY_NAME_BYTES)),
            // A report is never refused for its cost, so these lists assume the longest names.
            (
                "rules",
                tools(guard.prerequisites().map(|wanted| &wanted.tool))
                    .times(4)
                    .steps(TOOL_BYTES_MAX),
            ),
            (
                "evidence_tools",
                tools(guard.evidence_tools.iter().flatten())
                    .times(48)
                    .steps(TOOL_BYTES_MAX),
            ),
            (
                "allowed_models",
                texts(guard.allowed_models.iter().flatten())
                    .times(4)
                    .steps(MODEL_BYTES_MAX),
            ),
            (
                "model_prices",
                texts(guard.prices.models.iter().map(|row| &row.model))
                    .times(8)
                    .steps(MODEL_BYTES_MAX),
            ),
            // Validation matches each of these patterns against every signal.
            (
                "rules",
                texts(rules().flat_map(|rule| rule.signals.iter().flatten()))
                    .times(16)
                    .steps(MODEL_BYTES_MAX),
            ),
            (
                "rules",
                guard.used_labels().count() * 2 * ITEM_STEPS + guard.rules.len() * RULE_STEPS,
            ),
            ("tools", (inspected + catalog().len()) * ITEM_STEPS),
            // The types are checked again for the catalog of each lower guard.
            ("types", operations * 256),
            (
                "allowed_types",
                guard
                    .allowed_types
                    .as_ref()
                    .map_or(0, |types| types.len().pow(2) * 8),
            ),
            // Each of a session's approval requests has a copy of one level's list.
            ("levels", eligible.unwrap_or(0) * 128),
            (
                if guard.rules.len() < catalog().len() {
                    "tools"
                } else {
                    "rules"
                },
                bytes,
            ),
        ];
        let ordinary = restrictions.map(|(field, cost)| (field, cost.times(2).steps(ORDINARY_NAME_BYTES)));
        let parts = ordinary.into_iter().chain(others);
        Self {
            total: parts.clone().map(|(_, steps)| steps).sum(),
            field: parts
                .max_by_key(|(_, steps)| *steps)
                .map_or("rules", |(field, _)| field),
            restrictions: restrictions.into_iter().map(|(_, cost)| cost).sum(),
            permissions,
        }
    }
}

fn tools<'p>(patterns: impl IntoIterator<Item = &'p ToolPattern>) -> MatchCost {
    patterns.into_iter().map(ToolPattern::cost).sum()
}

fn texts<'p>(patterns: impl IntoIterator<Item = &'p Pattern>) -> MatchCost {
    patterns.into_iter().map(Pattern::cost).sum()
}

pub(crate) fn user_pattern_steps(patterns: &[Pattern]) -> usize {
    patterns
        .iter()
        .map(|pattern| ITEM_STEPS + pattern.as_str().len() / 4)
        .sum()
}

impl Budget {
    /// Returns the steps to match the filter against a call that has this tool, or else an ordinary
    /// one, and this number of named guards.
    pub(crate) fn match_steps(&self, tool: Option<&ToolName>, guards: usize) -> usize {
        let steps = self.filter.iter().map(|(attribute, patterns)| {
            let (values, bytes) = match attribute {
                Attribute::Tool => tool.map_or((2, ORDINARY_NAME_BYTES), |tool| {
                    (tool.spelling_count(), tool.as_str().len())
                }),
                Attribute::Model => (8, MODEL_BYTES_MAX),
                Attribute::Guard => (guards, ORDINARY_NAME_BYTES),
                _ => (1, AttributeValue::LEN_MAX),
            };
            texts(patterns).times(values).steps(bytes)
        });
        steps.sum::<usize>()
            + self
                .time_zone
                .as_ref()
                .map_or(0, |zone| zone.transitions.len() * 64)
    }
}

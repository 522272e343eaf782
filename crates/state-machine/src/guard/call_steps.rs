//! Estimates the [steps](crate::work_limit) to match the tools of a call, before any is matched.

use haltgate_decision::{MatchCost, ToolName};

use crate::command::PreExec;
use crate::guard::applicable_guards::GuardPath;
use crate::row::refusal::InvalidError;
use crate::work_limit::{self, MATCH_STEPS_MAX};

impl GuardPath {
    /// Returns the steps to match a call against its guards.
    ///
    /// # Errors
    /// Fails if they are too many.
    pub fn call_steps(&self, call: &PreExec) -> Result<usize, InvalidError> {
        if let Some(model_call) = &call.model_call {
            return self.permission_steps("model_call.hosted_tools", &model_call.hosted_tools);
        }
        let steps = self.tool_steps(&call.tool);
        work_limit::check("tool_name", steps, MATCH_STEPS_MAX).map(|()| steps)
    }

    /// Returns the steps to match a tool against the guards.
    pub(crate) fn tool_steps(&self, tool: &ToolName) -> usize {
        let guards = self.guards().iter().map(|(_, guard)| guard.steps());
        let costs =
            guards.flat_map(|guard| [guard.restrictions.times(tool.spelling_count()), guard.permissions]);
        costs.sum::<MatchCost>().steps(tool.as_str().len())
    }

    /// Returns the steps to match the tools in a request's `field` against `allowed_tools`, or the
    /// refusal if they are too many.
    pub(crate) fn permission_steps(&self, field: &str, tools: &[ToolName]) -> Result<usize, InvalidError> {
        let cost: MatchCost = self
            .guards()
            .iter()
            .map(|(_, guard)| guard.steps().permissions)
            .sum();
        let steps = tools.iter().map(|tool| cost.steps(tool.as_str().len())).sum();
        work_limit::check(field, steps, MATCH_STEPS_MAX).map(|()| steps)
    }
}

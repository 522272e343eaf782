//! Estimates the [steps](crate::work_limit) to match the tools of a call, before any is matched.

use haltgate_decision::{MatchCost, ToolName};

use crate::command::PreExec;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::charged_accounts::charged_accounts;
use crate::row::refusal::InvalidError;
use crate::row::steps::ORDINARY_NAME_BYTES;
use crate::row::{Fault, Read as _, Record, Rows, Session};
use crate::work_limit::{self, MATCH_STEPS_MAX};

impl GuardPath {
    /// Returns the steps to match a call against its guards and meters, or the refusal if they are
    /// too many.
    pub fn call_steps(
        &self,
        rows: &(impl Rows + ?Sized),
        session: &Record<Session>,
        call: &PreExec,
    ) -> Result<Result<usize, InvalidError>, Fault> {
        if let Some(model_call) = &call.model_call {
            return Ok(self.permission_steps("model_call.hosted_tools", &model_call.hosted_tools));
        }
        let (bytes, spellings) = (call.tool.as_str().len(), call.tool.spelling_count());
        let mut steps = self.tool_steps(&call.tool);
        // The limit on meters already covers an ordinary name, which saves reading the accounts.
        if bytes > ORDINARY_NAME_BYTES || spellings > 2 {
            for (id, _) in charged_accounts(session, self) {
                if let Some(account) = rows.account(&id)? {
                    let cost: MatchCost = account.meters().iter().map(|state| state.meter.tool_cost()).sum();
                    steps = steps.saturating_add(cost.times(spellings).steps(bytes));
                }
            }
        }
        Ok(work_limit::check("tool_name", steps, MATCH_STEPS_MAX).map(|()| steps))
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

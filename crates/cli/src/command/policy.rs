//! Commands that evaluate policies without recording anything. This file implements `policy check`,
//! which reports the verdict as the exit status.

pub mod breakers;
mod cases;
pub mod check;

use decision::NanoUsd;
use serde_json::json;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::guards_check_request::Subject;
use wire::proto::shackle::v1::Verdict;

use crate::args::{CheckPolicy, Output, Policy};
use crate::connection::{Remote, parse_dollars};
use crate::error::{CliError, ExitStatus};
use crate::output;

pub async fn run(command: Policy, output: Output) -> Result<(), CliError> {
    match command {
        Policy::Check(args) => check(*args, output).await,
        Policy::Test { file, guard } => cases::run(&file, guard, output),
    }
}

async fn check(check: CheckPolicy, output: Output) -> Result<(), CliError> {
    let subject = match (check.session, check.agent) {
        (Some(session), _) => Subject::SessionId(session),
        (None, Some(agent)) => Subject::Agent(agent),
        (None, None) => return Err(CliError::usage("either --session or --agent is required")),
    };
    let estimated_cost_nanos = match &check.cost {
        Some(cost) => Some(parse_dollars(cost)?.nanos()),
        None => None,
    };
    let request = admin::GuardsCheckRequest {
        subject: Some(subject),
        guard_id: check.guard.unwrap_or_default(),
        tool_name: check.tool,
        params_json: check.params.unwrap_or_default().into_bytes(),
        estimated_cost_nanos,
        tags: check.tag.into_iter().collect(),
        model: check.metered.model.unwrap_or_default(),
        estimated_tokens: check.metered.tokens.unwrap_or_default(),
    };
    let response = Remote::open(&check.remote)?.call(request).await?;
    let verdict = response.verdict();
    let mut value = json!({
        "verdict": verdict.as_str_name(),
        "reason": response.reason,
        "all_reasons": response.all_reasons,
        "signals": response.signals,
        "labels": response.labels,
        "findings": wire::agent::labels::describe_findings(&response.signals, &response.labels),
        "points": response.points,
        "level": response.level,
        "blocked_by": response.blocked_by_scope,
        "guards": response.guards,
        "hold": NanoUsd::new(response.hold_nanos).to_string(),
        "log_index": response.log_index,
    });
    if let (Output::Json, Some(fields)) = (output, value.as_object_mut()) {
        let effective = serde_json::to_value(response.effective.unwrap_or_default())
            .map_err(|error| CliError::failure(format!("cannot display the guard: {error}")))?;
        fields.insert("effective".to_owned(), effective);
    }
    let fields =
        "verdict reason all_reasons blocked_by findings signals labels points level hold guards log_index";
    output::object(output, &value, fields);
    verdict_result(verdict)
}

/// Converts a verdict to the command's result, and thereby to its exit status.
pub fn verdict_result(verdict: Verdict) -> Result<(), CliError> {
    match verdict {
        Verdict::Allow => Ok(()),
        Verdict::Hitl => Err(CliError::new(
            ExitStatus::NeedsApproval,
            "the call would require approval",
        )),
        Verdict::Deny | Verdict::Unspecified => Err(CliError::failure("the call would be denied")),
    }
}

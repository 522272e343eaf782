//! `haltgate policy`: what a call would get, and why. The exit code is the verdict.

pub mod breakers;
mod cases;
pub mod check;

use decision::NanoUsd;
use serde_json::json;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::guards_check_request::Subject;
use wire::proto::shackle::v1::Verdict;

use crate::args::{CheckPolicy, Output, Policy};
use crate::connection::{Remote, dollars};
use crate::error::{CliError, ExitStatus};
use crate::output;

pub async fn run(command: Policy, output: Output) -> Result<(), CliError> {
    match command {
        Policy::Check(asked) => check(*asked, output).await,
        Policy::Test { file, guard } => cases::run(&file, guard, output),
    }
}

async fn check(check: CheckPolicy, output: Output) -> Result<(), CliError> {
    let subject = match (check.session, check.agent) {
        (Some(session), _) => Subject::SessionId(session),
        (None, Some(agent)) => Subject::Agent(agent),
        (None, None) => return Err(CliError::usage("name a --session or an --agent")),
    };
    let estimated_cost_nanos = match &check.cost {
        Some(cost) => Some(dollars(cost)?.nanos()),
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
    let answer = Remote::open(&check.remote)?.call(request).await?;
    let verdict = answer.verdict();
    let mut shown = json!({
        "verdict": verdict.as_str_name(),
        "reason": answer.reason,
        "all_reasons": answer.all_reasons,
        "signals": answer.signals,
        "labels": answer.labels,
        "noticed": wire::agent::labels::in_words(&answer.signals, &answer.labels),
        "points": answer.points,
        "level": answer.level,
        "blocked_by": answer.blocked_by_scope,
        "guards": answer.guards,
        "hold": NanoUsd::new(answer.hold_nanos).to_string(),
        "log_index": answer.log_index,
    });
    if let (Output::Json, Some(fields)) = (output, shown.as_object_mut()) {
        let effective = serde_json::to_value(answer.effective.unwrap_or_default())
            .map_err(|error| CliError::failure(format!("the guard cannot be shown: {error}")))?;
        fields.insert("effective".to_owned(), effective);
    }
    let fields =
        "verdict reason all_reasons blocked_by noticed signals labels points level hold guards log_index";
    output::object(output, &shown, fields);
    ended(verdict)
}

/// The exit code of a verdict.
pub fn ended(verdict: Verdict) -> Result<(), CliError> {
    match verdict {
        Verdict::Allow => Ok(()),
        Verdict::Hitl => Err(CliError::new(ExitStatus::NeedsApproval, "a person would be asked")),
        Verdict::Deny | Verdict::Unspecified => Err(CliError::failure("the call would be denied")),
    }
}

//! The adapter for Claude Code hooks of type `http` (docs/reference/hooks.md).
//!
//! Claude Code fails open: it runs the tool if the hook returns a status other than 200, times out,
//! or returns no decision. Every denial and error is therefore sent as status 200 with the decision
//! `deny`. The adapter never returns `ask`, because that would let the local user decide instead of
//! an approver.
//!
//! Haltgate's verdict is ALLOW, DENY or HITL, which means that an approver must decide.

use std::time::Duration;

use axum::Json;
use axum::body::to_bytes;
use axum::response::Response;
use haltgate_wire::Code;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::hook::{self, CLAUDE_CODE_EVENTS, CallContext, Event, Phase, permission_decision};
use super::{count_verdict, denial_message, error_message};
use crate::extract::Query;
use crate::extract::json::Body;
use crate::problem_details::Problem;
use crate::routes::calls::Decision;
use crate::rpc_client::CallerClient;

const FRAMEWORK: &str = "claude-code";
/// The size limit in bytes of an error response that is converted into a denial.
const PROBLEM_MAX: usize = 64 << 10;

/// The query parameters of the hook URL.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HookOptions {
    /// The project's directory. The event has only `cwd`, which follows the model's `cd`.
    #[serde(default)]
    project_dir: String,
    /// The attempt token of a client that may send one event to several nodes.
    #[serde(default)]
    attempt: String,
    #[serde(default)]
    allow: Allow,
    #[serde(default)]
    hitl: Hitl,
}

/// The response to an ALLOW verdict.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Allow {
    /// Return no decision, so that Claude Code's own permission rules still apply.
    #[default]
    Pass,
    /// Return `allow`, which skips the permission prompt. This is intended for unattended agents.
    Decide,
}

/// The response to a HITL verdict.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Hitl {
    #[default]
    Deny,
    /// Suspend the run. Claude Code retries the call when the run is resumed (`claude -p`).
    Defer,
}

/// Handles a hook event. It decides the call before a tool runs, and reports the outcome afterward.
pub async fn hook(
    client: CallerClient,
    Query(options): Query<HookOptions>,
    Body(body): Body<Box<RawValue>>,
) -> Result<Json<Value>, Problem> {
    let Some(event) = Event::parse(body.get(), &CLAUDE_CODE_EVENTS)? else {
        return Ok(Json(json!({})));
    };
    let context = CallContext {
        framework: FRAMEWORK,
        session_key: event.session_id.clone(),
        request_id: event.request_id(&event.session_id).unwrap_or_default(),
        attempt: options.attempt.clone(),
        project_dir: options.project_dir.clone(),
        machine_facts: None,
        follow_approval: true,
    };
    if event.phase != Phase::Before {
        event.report(&client, &context).await?;
        return Ok(Json(json!({})));
    }
    // An HTTP hook cannot show a message while it waits, so waiting would look like a hang.
    let decision = event.decide(&client, &context, Duration::ZERO).await;
    count_verdict(&client, FRAMEWORK, &decision);
    Ok(Json(hook_response(&options, &decision?)))
}

/// Converts a verdict into the hook's response. `denial_message` is `None` for an allowed call.
fn hook_response(options: &HookOptions, response: &Decision) -> Value {
    match (denial_message(response), options.allow, options.hitl) {
        (None, Allow::Pass, _) => json!({ "hookSpecificOutput": { "hookEventName": "PreToolUse" } }),
        (None, Allow::Decide, _) => permission_decision("allow", &response.reason),
        (Some(message), _, Hitl::Defer) if response.verdict == "HITL" => {
            permission_decision("defer", &message)
        }
        (Some(message), _, _) if hook::stops_turn(response) => hook::end_turn(
            permission_decision("deny", &message),
            &hook::stop_reason(response),
        ),
        (Some(message), _, _) => permission_decision("deny", &message),
    }
}

/// Converts an error response into a denial.
pub async fn deny_on_error(problem: Response) -> Json<Value> {
    let body = to_bytes(problem.into_body(), PROBLEM_MAX)
        .await
        .unwrap_or_default();
    let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
    let field = |member: &str| problem.get(member).and_then(Value::as_str);
    let detail = field("detail").unwrap_or("internal server error");
    let message = error_message(field("code").unwrap_or(Code::Internal.as_str()), detail);
    Json(permission_decision("deny", &message))
}

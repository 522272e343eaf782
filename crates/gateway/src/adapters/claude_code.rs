//! The adapter for Claude Code hooks of type `http` (docs/integrations/claude-code.md).
//!
//! Claude Code fails open: it runs the tool if the hook returns a status other than 200, times out,
//! or returns no decision. Every denial and error is therefore sent as status 200 with the decision
//! `deny`. The adapter never returns `ask`, because that would let the local user decide instead of
//! an approver.
//!
//! Haltgate's verdict is ALLOW, DENY or HITL, which means that an approver must decide.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::to_bytes;
use axum::response::Response;
use decision::Digest;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use wire::proto::shackle::v1 as proto;
use wire::{Code, ValidationError};

use super::{SessionChoice, ToolCall, decide_and_count, denial_message, error_message};
use crate::extract::json::Body;
use crate::extract::{Query, parse_wait};
use crate::problem_details::Problem;
use crate::routes::calls::Decision;
use crate::routes::outcomes::{read_count, read_error};
use crate::routes::sessions;
use crate::rpc_client::CallerClient;

const FRAMEWORK: &str = "claude-code";
/// The size limit in bytes of an error response that is converted into a denial.
const PROBLEM_MAX: usize = 64 << 10;

/// The events of Claude Code that need neither a verdict nor an outcome report, although they may
/// mention a tool. Claude Code sends `PreToolUse` for the same call before any of them.
const INFORMATIONAL_EVENTS: [&str; 7] = [
    "PermissionRequest",
    "PermissionDenied",
    "PostToolBatch",
    "Notification",
    "Stop",
    "SubagentStart",
    "SubagentStop",
];

/// The longest subagent type that is used as a name. The rest of the name's 256 bytes is for the ID.
const AGENT_TYPE_BYTES_MAX: usize = 128;

/// A hook event from Claude Code. Unknown fields are ignored.
#[derive(Debug, Deserialize)]
pub struct Event {
    hook_event_name: String,
    session_id: String,
    /// The ID of the subagent that makes the call. It is absent for the main conversation.
    agent_id: Option<String>,
    /// The name of the subagent's definition, such as `Explore`.
    agent_type: Option<String>,
    #[serde(default)]
    tool_name: String,
    tool_input: Option<Box<RawValue>>,
    #[serde(default)]
    tool_use_id: String,
    tool_response: Option<Box<RawValue>>,
    /// `error` and `duration_ms` accept any JSON value, so that an odd one does not fail the report.
    error: Option<Box<RawValue>>,
    duration_ms: Option<Box<RawValue>>,
}

/// The query parameters of the hook URL.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HookOptions {
    wait: Option<String>,
    /// The attempt token of `haltgate hook`, which may send one event to several nodes.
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

/// The response to a HITL verdict when no approver decides within the wait time.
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
    let event: Event = parse(&body)?;
    if let Some(mut report) = report(&event) {
        let reported = async {
            report.session_id = sessions::find(&client, String::new(), event.session_id).await?;
            client.call(report).await
        };
        return match reported.await {
            // These two codes mean that the call started before the hook was installed.
            Err(failure) if !matches!(failure.code, Code::FailedPrecondition | Code::SessionNotFound) => {
                Err(failure.into())
            }
            _ => Ok(Json(json!({}))),
        };
    }
    let name = event.hook_event_name.clone();
    let Some(tool_call) = to_tool_call(event) else {
        reject_unknown_tool_event(&name, &body)?;
        return Ok(Json(json!({})));
    };
    let wait = parse_wait(options.wait.as_deref())?;
    let tool_call = ToolCall {
        attempt: options.attempt.clone(),
        ..tool_call
    };
    let response = decide_and_count(&client, wait, tool_call).await?;
    Ok(Json(hook_response(&options, &response)))
}

fn parse<T: DeserializeOwned>(body: &RawValue) -> Result<T, ValidationError> {
    serde_json::from_str(body.get()).map_err(|error| ValidationError::new("body", error.to_string()))
}

/// Rejects an unknown event that names a tool or a command. Another client may use such an event to
/// ask whether the tool may run, and would take an empty response as permission.
fn reject_unknown_tool_event(name: &str, body: &RawValue) -> Result<(), ValidationError> {
    let fields: BTreeMap<String, IgnoredAny> = parse(body)?;
    let names_tool = |field: &str| field.to_ascii_lowercase().contains("tool") || field == "command";
    let is_about_tool = names_tool(name) || fields.keys().any(|field| names_tool(field));
    if is_about_tool && !INFORMATIONAL_EVENTS.contains(&name) {
        let reason = format!(
            "is {name:.64}, which is an unknown event about a tool; configure this hook for the events PreToolUse, \
             PostToolUse and PostToolUseFailure"
        );
        return Err(ValidationError::new("hook_event_name", reason));
    }
    Ok(())
}

/// Converts a `PreToolUse` event into a tool call. Returns `None` for other events.
fn to_tool_call(event: Event) -> Option<ToolCall> {
    (event.hook_event_name == "PreToolUse").then(|| ToolCall {
        session: SessionChoice::PerRun(event.session_id),
        agent: String::new(),
        subagent: event
            .agent_id
            .map_or_else(String::new, |id| subagent(event.agent_type, id)),
        model: String::new(),
        framework: FRAMEWORK,
        request_id: request_id(&event.tool_use_id),
        attempt: String::new(),
        tool: event.tool_name,
        params: event.tool_input.map_or_else(Vec::new, |input| input.get().into()),
    })
}

/// Names a subagent as `TYPE#ID`, so that a later subagent of the same type can use its approval.
/// If the type is missing or unsuitable, the name is only the ID.
fn subagent(agent_type: Option<String>, id: String) -> String {
    let is_suitable = |name: &String| {
        (1..=AGENT_TYPE_BYTES_MAX).contains(&name.len())
            && name.chars().all(|c| c != '#' && wire::validate::is_visible(c))
    };
    match agent_type.filter(is_suitable) {
        Some(name) => format!("{name}#{id}"),
        None => id,
    }
}

/// Converts a verdict into the hook's response. `denial_message` is `None` for an allowed call.
fn hook_response(options: &HookOptions, response: &Decision) -> Value {
    match (denial_message(response), options.allow, options.hitl) {
        (None, Allow::Pass, _) => json!({ "hookSpecificOutput": { "hookEventName": "PreToolUse" } }),
        (None, Allow::Decide, _) => permission_decision("allow", &response.reason),
        (Some(message), _, Hitl::Defer) if response.verdict == "HITL" => {
            permission_decision("defer", &message)
        }
        (Some(message), _, _) => permission_decision("deny", &message),
    }
}

fn permission_decision(decision: &str, message: &str) -> Value {
    json!({ "hookSpecificOutput": {
        "hookEventName": "PreToolUse", "permissionDecision": decision, "permissionDecisionReason": message,
    }})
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

/// Converts a `PostToolUse` or `PostToolUseFailure` event into an outcome. Returns `None` for other
/// events.
fn report(event: &Event) -> Option<proto::PostExecNotification> {
    let success = match event.hook_event_name.as_str() {
        "PostToolUse" => true,
        "PostToolUseFailure" => false,
        _ => return None,
    };
    let duration = event.duration_ms.as_deref().and_then(read_count);
    Some(proto::PostExecNotification {
        call_request_id: request_id(&event.tool_use_id),
        success,
        error_message: event.error.as_deref().map(read_error).unwrap_or_default(),
        duration_ms: duration.map_or(0, |ms| i64::try_from(ms.0).unwrap_or(i64::MAX)),
        // Loop detection uses this hash to recognize repeated calls that return new results.
        result_hash: event.tool_response.as_ref().map_or_else(Vec::new, |response| {
            Digest::sha256(response.get().as_bytes()).as_bytes().to_vec()
        }),
        ..proto::PostExecNotification::default()
    })
}

/// Derives the request ID. Claude Code reuses the `tool_use_id` when a run is resumed.
fn request_id(tool_use_id: &str) -> String {
    match tool_use_id {
        "" => String::new(),
        id => format!("cc:{id}"),
    }
}

#[cfg(test)]
mod tests {
    use super::{Event, SessionChoice, report, to_tool_call};

    /// An event captured from Claude Code 2.1. Only the paths have been changed.
    const PRE_TOOL_USE: &str = r#"{"session_id":"3f0c","transcript_path":"/t.jsonl","cwd":"/w","permission_mode":"default",
        "hook_event_name":"PreToolUse","tool_name":"Bash","tool_input":{"command":"touch  a","description":"x"},
        "tool_use_id":"toolu_1"}"#;

    #[test]
    fn event_converts_to_a_tool_call_or_an_outcome() {
        let event: Event = serde_json::from_str(PRE_TOOL_USE).unwrap();
        assert!(report(&event).is_none());
        let call = to_tool_call(event).unwrap();
        assert_eq!(
            (&call.session, &*call.request_id, &*call.tool),
            (&SessionChoice::PerRun("3f0c".to_owned()), "cc:toolu_1", "Bash")
        );
        assert_eq!(
            call.params, br#"{"command":"touch  a","description":"x"}"#,
            "the arguments must be passed on byte for byte"
        );

        let failure_event = PRE_TOOL_USE
            .replace("PreToolUse", "PostToolUseFailure")
            .replace("\"cwd\"", "\"error\":\"é\",\"cwd\"");
        let event: Event = serde_json::from_str(&failure_event).unwrap();
        let outcome = report(&event).unwrap();
        assert_eq!(
            (
                &*outcome.call_request_id,
                outcome.success,
                &*outcome.error_message
            ),
            ("cc:toolu_1", false, "é")
        );
        assert!(to_tool_call(event).is_none());
    }
}

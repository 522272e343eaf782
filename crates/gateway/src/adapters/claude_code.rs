//! Claude Code's hooks of type `http` (docs/integrations/claude-code.md).
//!
//! Claude Code runs the tool after an answer that is no 200, none in time, or one without a decision. So a refusal is always a
//! 200 with `deny`, and `ask` is never said: the client's own user would decide.

use axum::Json;
use axum::body::to_bytes;
use axum::extract::State;
use axum::response::Response;
use decision::Digest;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use wire::proto::shackle::v1 as proto;
use wire::{Code, RpcError};

use super::{Run, ToolCall, ask, refusal, undecided};
use crate::extract::json::Body;
use crate::extract::{Query, RequestMeta, Wait};
use crate::problem::Problem;
use crate::routes::calls::Decision;
use crate::routes::sessions;
use crate::rpc_client::RpcClient;

const FRAMEWORK: &str = "claude-code";
/// Longest error text that is reported, bytes.
const ERROR_MAX: usize = 4_096;
/// Largest problem that is read back, bytes.
const PROBLEM_MAX: usize = 64 << 10;

/// What the client sends; members that are not named here are passed over.
#[derive(Debug, Deserialize)]
pub struct Event {
    hook_event_name: String,
    session_id: String,
    #[serde(default)]
    tool_name: String,
    tool_input: Option<Box<RawValue>>,
    #[serde(default)]
    tool_use_id: String,
    tool_response: Option<Box<RawValue>>,
    #[serde(default)]
    error: String,
    #[serde(default)]
    duration_ms: u32,
}

/// How the hook's address says it shall answer.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HookOptions {
    wait: Option<String>,
    #[serde(default)]
    allow: Allow,
    #[serde(default)]
    hitl: Hitl,
}

/// What ALLOW says.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Allow {
    /// Nothing: the client's own permissions still hold.
    #[default]
    Pass,
    /// `allow`, for fleets with nobody in front of them: the client asks nobody.
    Decide,
}

/// What HITL says once nobody has decided in time.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Hitl {
    #[default]
    Deny,
    /// The run stops, and asks again when it is resumed (`claude -p`).
    Defer,
}

pub async fn hook(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    Query(manner): Query<HookOptions>,
    Body(event): Body<Event>,
) -> Result<Json<Value>, Problem> {
    if let Some(report) = report(&event) {
        return settle(&cluster, &asked, event, report).await;
    }
    let Some(question) = question(event) else {
        return Ok(Json(json!({})));
    };
    let wait = Wait::of(manner.wait.clone()).long()?;
    let answer = ask(&cluster, &asked, wait, question).await?;
    Ok(Json(written(&manner, &answer)))
}

/// The call that wants to run; none for an event that is no question.
fn question(event: Event) -> Option<ToolCall> {
    (event.hook_event_name == "PreToolUse").then(|| ToolCall {
        run: Run::Named(event.session_id),
        agent: String::new(),
        framework: FRAMEWORK,
        request_id: name(&event.tool_use_id),
        tool: tool(&event.tool_name),
        params: event.tool_input.map_or_else(Vec::new, |input| input.get().into()),
    })
}

fn written(manner: &HookOptions, answer: &Decision) -> Value {
    match (refusal(answer), manner.allow, manner.hitl) {
        (None, Allow::Pass, _) => json!({ "hookSpecificOutput": { "hookEventName": "PreToolUse" } }),
        (None, Allow::Decide, _) => decided("allow", &answer.reason),
        (Some(why), _, Hitl::Defer) if answer.verdict == "HITL" => decided("defer", &why),
        (Some(why), _, _) => decided("deny", &why),
    }
}

fn decided(decision: &str, why: &str) -> Value {
    json!({ "hookSpecificOutput": {
        "hookEventName": "PreToolUse", "permissionDecision": decision, "permissionDecisionReason": why,
    }})
}

/// A denial in the place of a problem.
pub async fn refused(problem: Response) -> Json<Value> {
    let body = to_bytes(problem.into_body(), PROBLEM_MAX)
        .await
        .unwrap_or_default();
    let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
    let word = |member: &str| problem.get(member).and_then(Value::as_str);
    let detail = word("detail").unwrap_or("a fault of this node");
    let why = undecided(word("code").unwrap_or(Code::Internal.as_str()), detail);
    Json(decided("deny", &why))
}

/// How a call ended; none for an event that is no end of one.
fn report(event: &Event) -> Option<proto::PostExecNotification> {
    let success = match event.hook_event_name.as_str() {
        "PostToolUse" => true,
        "PostToolUseFailure" => false,
        _ => return None,
    };
    let end = event.error.floor_char_boundary(ERROR_MAX);
    Some(proto::PostExecNotification {
        call_request_id: name(&event.tool_use_id),
        success,
        error_message: event.error.get(..end).unwrap_or_default().to_owned(),
        duration_ms: event.duration_ms.into(),
        // By it a call that brings something new is told from a loop.
        result_hash: event.tool_response.as_ref().map_or_else(Vec::new, |response| {
            Digest::sha256(response.get().as_bytes()).as_bytes().to_vec()
        }),
        ..proto::PostExecNotification::default()
    })
}

async fn settle(
    cluster: &RpcClient,
    asked: &RequestMeta,
    event: Event,
    mut report: proto::PostExecNotification,
) -> Result<Json<Value>, Problem> {
    let run = sessions::Run {
        session_key: event.session_id,
        framework: FRAMEWORK.to_owned(),
        ..sessions::Run::default()
    };
    report.session_id = sessions::find(cluster, asked, run).await?;
    match cluster.ask(asked, report).await {
        // A call that began before the hook was there.
        Ok(_)
        | Err(RpcError {
            code: Code::FailedPrecondition,
            ..
        }) => Ok(Json(json!({}))),
        Err(failure) => Err(failure.into()),
    }
}

/// The request's name: the client asks again with the same id where a run is resumed.
fn name(tool_use_id: &str) -> String {
    match tool_use_id {
        "" => String::new(),
        id => format!("cc:{id}"),
    }
}

/// `mcp__files__read` is the tool `read` of the server `files`.
fn tool(name: &str) -> String {
    match name.strip_prefix("mcp__").and_then(|rest| rest.split_once("__")) {
        Some((server, tool)) => format!("mcp.{server}.{tool}"),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Event, Run, question, report, tool};

    /// What Claude Code 2.1 sends, letter by letter but for its folders.
    const ASKS: &str = r#"{"session_id":"3f0c","transcript_path":"/t.jsonl","cwd":"/w","permission_mode":"default",
        "hook_event_name":"PreToolUse","tool_name":"Bash","tool_input":{"command":"touch  a","description":"x"},
        "tool_use_id":"toolu_1"}"#;

    #[test]
    fn an_event_becomes_a_question_or_a_report() {
        let event: Event = serde_json::from_str(ASKS).unwrap();
        assert!(report(&event).is_none());
        let asked = question(event).unwrap();
        assert_eq!(
            (&asked.run, &*asked.request_id, &*asked.tool),
            (&Run::Named("3f0c".to_owned()), "cc:toolu_1", "Bash")
        );
        assert_eq!(
            asked.params, br#"{"command":"touch  a","description":"x"}"#,
            "judged as it arrived"
        );

        let ended = ASKS
            .replace("PreToolUse", "PostToolUseFailure")
            .replace("\"cwd\"", "\"error\":\"é\",\"cwd\"");
        let event: Event = serde_json::from_str(&ended).unwrap();
        let told = report(&event).unwrap();
        assert_eq!(
            (&*told.call_request_id, told.success, &*told.error_message),
            ("cc:toolu_1", false, "é")
        );
        assert!(question(event).is_none());
    }

    #[test]
    fn a_server_s_tool_has_a_name_with_dots() {
        for (theirs, ours) in [
            ("Bash", "Bash"),
            ("mcp__files__read", "mcp.files.read"),
            ("mcp__files__read__all", "mcp.files.read__all"),
            ("mcp__files", "mcp__files"),
        ] {
            assert_eq!(tool(theirs), ours);
        }
    }
}

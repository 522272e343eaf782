//! The differences between the events of the coding agents (docs/reference/hooks.md).

use std::collections::BTreeMap;

use haltgate_http_api::hook::{Event, Phase, parse_object, reject_unknown_tool_event};
use haltgate_wire::ValidationError;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};

use crate::args::CodingAgent;
use crate::command::agent_connection::variable;

/// An event about a tool call, in the form that all coding agents have in common.
pub struct Input {
    pub event: Event,
    /// The agent's own name for the tool. The event may have the name `mcp.SERVER.TOOL` instead.
    pub client_tool_name: String,
    /// The MCP server that has the tool. Only Gemini CLI reports it.
    pub mcp_server: Option<String>,
    /// The directory in which the agent was started, or an empty string. It falls back to the
    /// event's `cwd` if the agent does not report that directory.
    pub project_dir: String,
    /// Whether the agent can ask the user about this call, and does not run it without an answer.
    pub has_safe_prompt: bool,
}

/// The fields that only some agents send, or that only this command needs.
#[derive(Default, Deserialize)]
struct Extras {
    permission_mode: Option<String>,
    /// Only Codex has this field.
    turn_id: Option<IgnoredAny>,
    mcp_context: Option<McpContext>,
}

/// Gemini CLI's description of an MCP tool.
#[derive(Deserialize)]
struct McpContext {
    server_name: String,
    tool_name: String,
}

impl Input {
    /// Parses an event. Returns `None` if it is not about a tool call.
    pub fn parse(agent: CodingAgent, json: &str) -> Result<Option<Self>, ValidationError> {
        let event = match agent {
            CodingAgent::Copilot => parse_copilot(json)?,
            _ => Event::parse(json, agent.hook_events())?,
        };
        let Some(mut event) = event else { return Ok(None) };
        if event.session_id.is_empty() {
            return Err(ValidationError::new("session_id", "must not be empty"));
        }
        let client_tool_name = event.tool_name.clone();
        let extras: Extras = parse_object(json)?;
        if agent == CodingAgent::Gemini {
            if let Some(McpContext {
                server_name,
                tool_name,
            }) = &extras.mcp_context
            {
                event.tool_name = format!("mcp.{server_name}.{tool_name}");
            }
            event.error = member(event.tool_response.as_deref(), "error");
        }
        if event.phase == Phase::Succeeded && event.error.is_some() {
            event.phase = Phase::Failed;
        }
        // Codex also accepts hooks that were written for Claude Code.
        let is_codex = agent == CodingAgent::Codex || extras.turn_id.is_some();
        let project_dir = match agent {
            // The `cwd` in Codex's events is the model's choice, but the hook runs in the project.
            _ if is_codex => std::env::current_dir().ok().map(|dir| dir.display().to_string()),
            CodingAgent::ClaudeCode => variable("CLAUDE_PROJECT_DIR").or_else(|| event.cwd.clone()),
            CodingAgent::Gemini => variable("GEMINI_PROJECT_DIR").or_else(|| event.cwd.clone()),
            CodingAgent::Copilot => variable("COPILOT_PROJECT_DIR").or_else(|| event.cwd.clone()),
            CodingAgent::Codex | CodingAgent::OpenCode => event.cwd.clone(),
        };
        Ok(Some(Self {
            event,
            client_tool_name,
            mcp_server: extras.mcp_context.map(|context| context.server_name),
            project_dir: project_dir.filter(|dir| dir.starts_with('/')).unwrap_or_default(),
            has_safe_prompt: !is_codex && has_safe_prompt(agent, extras.permission_mode.as_deref()),
        }))
    }
}

/// Returns whether the agent is known to delay the tool until the user answers, and to block it if
/// there is no user. Codex runs the tool without asking, Gemini CLI hangs without a terminal, and
/// an OpenCode plugin cannot ask.
fn has_safe_prompt(agent: CodingAgent, permission_mode: Option<&str>) -> bool {
    match agent {
        CodingAgent::ClaudeCode => matches!(
            permission_mode,
            Some("default" | "acceptEdits" | "plan" | "bypassPermissions")
        ),
        CodingAgent::Copilot => true,
        CodingAgent::Codex | CodingAgent::Gemini | CodingAgent::OpenCode => false,
    }
}

/// An event of Copilot CLI. It has no name, so its fields show whether the tool has run.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CopilotEvent {
    session_id: String,
    cwd: Option<String>,
    tool_name: Option<String>,
    tool_args: Option<Box<RawValue>>,
    tool_result: Option<Box<RawValue>>,
    error: Option<Box<RawValue>>,
}

fn parse_copilot(json: &str) -> Result<Option<Event>, ValidationError> {
    let event: CopilotEvent = parse_object(json)?;
    let Some(tool_name) = event.tool_name else {
        return reject_unknown_tool_event("missing", json, CodingAgent::Copilot.hook_events()).map(|()| None);
    };
    let result_type = member(event.tool_result.as_deref(), "resultType");
    let phase = match (&event.tool_result, &event.error) {
        (None, None) => Phase::Before,
        (Some(_), None) if result_type.is_none_or(|name| name.get() == r#""success""#) => Phase::Succeeded,
        _ => Phase::Failed,
    };
    Ok(Some(Event {
        phase,
        session_id: event.session_id,
        cwd: event.cwd,
        tool_name,
        tool_input: event.tool_args.map(arguments_as_object),
        tool_response: event.tool_result,
        error: event.error,
        ..Event::default()
    }))
}

/// Converts arguments that are a string. It contains either the JSON text of an object, or the
/// input of a tool that takes free text, such as `apply_patch`.
fn arguments_as_object(arguments: Box<RawValue>) -> Box<RawValue> {
    let Ok(text) = serde_json::from_str::<String>(arguments.get()) else {
        return arguments;
    };
    // An object that repeats a key must reach the cluster as an object, so that it is denied.
    match serde_json::from_str::<Box<RawValue>>(&text) {
        Ok(object) if object.get().starts_with('{') => object,
        Ok(_) | Err(_) => to_raw_value(&json!({ "input": text })).unwrap_or(arguments),
    }
}

/// Returns the member of a JSON object, unless it is missing or null.
fn member(object: Option<&RawValue>, name: &str) -> Option<Box<RawValue>> {
    let mut members: BTreeMap<String, Option<Box<RawValue>>> = parse_object(object?.get()).ok()?;
    members.remove(name).flatten()
}

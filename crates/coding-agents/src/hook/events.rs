//! Converts a coding agent's event to the common form (docs/reference/hooks.md).

use std::path::Path;

use haltgate_http_api::parse_object;
use haltgate_protocol::ValidationError;

use crate::agent::{AgentFields, AgentRef};
use crate::agents;
use crate::settings::handlers::handlers;
use crate::settings::read;
use crate::tool_event::{Event, Phase};

/// An event about a tool call, in the form that all coding agents have in common.
pub struct Input {
    pub event: Event,
    /// The agent's own name for the tool. The event may have the name `mcp.SERVER.TOOL` instead.
    pub client_tool_name: String,
    /// The MCP server that has the tool, if the agent reports it.
    pub mcp_server: Option<String>,
    /// The directory in which the agent was started, or an empty string. It falls back to the
    /// event's `cwd` if the agent does not report that directory.
    pub project_dir: String,
    /// Whether the agent can ask the user about this call, and does not run it without an answer.
    pub has_safe_prompt: bool,
}

impl Input {
    /// Parses an event. Returns `None` if it is not about a tool call.
    pub fn parse(agent: AgentRef, json: &str) -> Result<Option<Self>, ValidationError> {
        let Some(mut event) = agent.parse_event(json)? else {
            return Ok(None);
        };
        if event.session_id.is_empty() {
            return Err(ValidationError::new("session_id", "must not be empty"));
        }
        let client_tool_name = event.tool_name.clone();
        let agent_fields: AgentFields = parse_object(json)?;
        agent.complete_event(&mut event, &agent_fields);
        if event.phase == Phase::Succeeded && event.error.is_some() {
            event.phase = Phase::Failed;
        }
        // Some agents also accept hooks that were written for another agent.
        let sender = agents::all()
            .find(|other| other.is_sender(&agent_fields))
            .unwrap_or(agent);
        let project_dir = sender.project_dir(&event);
        let has_safe_prompt = sender
            .profile()
            .safe_prompt
            .is_available(agent_fields.permission_mode.as_deref())
            && !sender.is_unattended(&agent_fields)
            && !has_permission_hook(sender, Path::new(project_dir.as_deref().unwrap_or(".")));
        Ok(Some(Self {
            event,
            client_tool_name,
            mcp_server: agent_fields.mcp_context.map(|context| context.server_name),
            project_dir: project_dir.filter(|dir| dir.starts_with('/')).unwrap_or_default(),
            has_safe_prompt,
        }))
    }
}

/// Returns whether the agent's settings have a hook that can answer permission prompts.
fn has_permission_hook(agent: AgentRef, dir: &Path) -> bool {
    let files = agent.settings_files(dir);
    files.iter().filter_map(|(_, file)| read(file)).any(|settings| {
        handlers(&settings)
            .iter()
            .any(|handler| handler.event.eq_ignore_ascii_case("PermissionRequest"))
    })
}

//! Decides which tool calls the model proxy leaves to a hook or an MCP proxy.
//!
//! Settings, options and variables can all turn off an agent's hooks, and a script can start an
//! agent in any way. The proxy therefore does not predict whether hooks are active. It evaluates
//! every call until a hook has announced itself from the process and the session that made the
//! request. If an announcement is lost, calls are evaluated twice. Gemini CLI and Copilot CLI send
//! no session ID, so one announcement covers all of their instances in the run.

use std::path::PathBuf;

use haltgate_proxy::Delegation;
use hyper::HeaderMap;

use crate::args::CodingAgent;
use crate::command::agent_connection::{EnclosingRun, RunRecord};
use crate::command::agent_settings::mcp_servers::Candidates;

/// Codex runs no hook for this tool, which types into a running command.
const CODEX_TOOL_WITHOUT_HOOK: &str = "write_stdin";

pub fn delegation(record: &RunRecord, project_dir: PathBuf) -> Delegation {
    let path = record.path().to_owned();
    std::sync::Arc::new(move |headers, tool| {
        let Some(run) = EnclosingRun::read(&path) else {
            return false;
        };
        let Some((agent, session_id)) = identify(headers) else {
            return run.has_mcp_proxy_for(tool);
        };
        if run.has_hooks(agent, session_id) {
            return agent != CodingAgent::Codex || tool != CODEX_TOOL_WITHOUT_HOOK;
        }
        Candidates::find(agent, tool, &project_dir)
            .is_guarded_by_mcp_proxy(|name| run.has_mcp_proxy(name), Some(&run))
    })
}

/// Returns the coding agent that sent a request, and its session ID if that agent sends one.
fn identify(headers: &HeaderMap) -> Option<(CodingAgent, Option<&str>)> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let user_agent = header("user-agent").unwrap_or_default().to_ascii_lowercase();
    let (agent, session_header) = if user_agent.starts_with("claude-cli/") {
        (CodingAgent::ClaudeCode, "x-claude-code-session-id")
    } else if user_agent.starts_with("codex") {
        (CodingAgent::Codex, "session-id")
    } else if user_agent.starts_with("opencode/") {
        (CodingAgent::OpenCode, "x-session-id")
    } else if user_agent.starts_with("geminicli") {
        return Some((CodingAgent::Gemini, None));
    } else {
        // Copilot CLI has the user agent of the provider's SDK.
        return header("x-initiator").map(|_| (CodingAgent::Copilot, None));
    };
    Some((agent, Some(header(session_header)?)))
}

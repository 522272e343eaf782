//! Decides which tool calls the LLM proxy leaves to a hook or an MCP proxy.
//!
//! Settings, options and variables can all turn off an agent's hooks, and a script can start an
//! agent in any way. The proxy therefore does not predict whether hooks are active. It evaluates
//! every call until a hook has announced itself from the process and the session that made the
//! request. If an announcement is lost, calls are evaluated twice. If an agent sends no session ID,
//! one announcement covers all of its instances in the run.
//!
//! A hook is preferred because it knows the working directory and sees the commands in Codex's code
//! mode.

use std::path::PathBuf;

use haltgate_connection::agent_connection::EnclosingRun;
use haltgate_proxy::Delegation;
use hyper::HeaderMap;

use crate::agent::{AgentRef, RequestMatcher};
use crate::agents;
use crate::mcp_servers::Candidates;

/// Returns a predicate that tells whether a hook or an MCP proxy already evaluates a tool call.
/// `record` is the path of the run's record.
pub fn delegation(record: PathBuf, project_dir: PathBuf) -> Delegation {
    std::sync::Arc::new(move |headers, tool| {
        let Some(run) = EnclosingRun::read(&record) else {
            return false;
        };
        let Some((agent, session_id)) = identify(headers) else {
            return run.has_mcp_proxy_for(tool);
        };
        if run.has_hooks(agent.name(), session_id) {
            return !agent.profile().tools_without_hook.contains(&tool);
        }
        Candidates::find(agent, tool, &project_dir)
            .is_guarded_by_mcp_proxy(|name| run.has_mcp_proxy(name), Some(&run))
    })
}

/// Returns the coding agent that sent a request, and its session ID if that agent sends one.
fn identify(headers: &HeaderMap) -> Option<(AgentRef, Option<&str>)> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let user_agent = header("user-agent").unwrap_or_default().to_ascii_lowercase();
    let by_user_agent = agents::all().find(|agent| match agent.profile().request_matcher {
        RequestMatcher::UserAgent(start) => user_agent.starts_with(start),
        RequestMatcher::Header(_) => false,
    });
    let by_header = agents::all().find(|agent| match agent.profile().request_matcher {
        RequestMatcher::UserAgent(_) => false,
        RequestMatcher::Header(name) => header(name).is_some(),
    });
    let agent = by_user_agent.or(by_header)?;
    match agent.profile().session_header {
        Some(name) => Some((agent, Some(header(name)?))),
        None => Some((agent, None)),
    }
}

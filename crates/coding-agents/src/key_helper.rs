//! `haltgate hook --print-key`: the command from which a coding agent gets its key for the proxy.
//!
//! The agent runs it before any hook, and again every few minutes. It therefore decides from the
//! agent's settings and arguments whether the hooks are enabled. If in doubt, it leaves out the
//! [`hook_suffix`], and the proxy checks the tool calls too.

use std::ffi::OsString;
use std::path::Path;

use haltgate_connection::agent_connection::{ConnectionError, agent_key};
use haltgate_connection::files::{ancestors, command_line};
use haltgate_proxy::hook_suffix;

use crate::agent::AgentRef;
use crate::agents::SupportedAgent;
use crate::installed_hooks;

/// Returns the agent key of the login at `url`, with a claim if the calling agent's hooks use it.
pub async fn credential(agent: SupportedAgent, url: &str) -> Result<String, ConnectionError> {
    let mut key = agent_key(url).await?;
    if has_working_hook(agent.0, url) == Some(true) {
        key.push_str(&hook_suffix(agent.0.profile().tools_without_hook));
    }
    Ok(key)
}

fn has_working_hook(agent: AgentRef, url: &str) -> Option<bool> {
    let dir = std::env::current_dir().ok()?;
    let mut files = agent.settings_files(&dir);
    // Shells and wrappers can be between the agent and this process.
    let mut processes = ancestors();
    loop {
        let process = processes.next()?;
        let arguments = Vec::from_iter(command_line(process)?.into_iter().map(OsString::from));
        if agent.apply_hook_options(&arguments, &mut files).is_some() || agent.may_skip_hooks(&arguments) {
            return Some(false);
        }
        let program = Path::new(arguments.first()?).file_stem()?.to_str()?;
        if agent.profile().programs.contains(&program) {
            break;
        }
    }
    Some(installed_hooks::find_in(agent, &dir, &files).iter().any(|hook| {
        let login = hook
            .command
            .as_ref()
            .and_then(|command| command.option("--login"));
        hook.problems.is_empty() && login == Some(url)
    }))
}

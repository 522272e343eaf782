//! Notifies an enclosing `haltgate run` that a coding agent's hooks are active, so that its LLM
//! proxy can leave the agent's tool calls to them.

use haltgate_connection::agent_connection::{AgentConnection, Announcement, enclosing_run};
use haltgate_terminal::input_file;
use serde_json::Value;

use super::Options;
use crate::agent::HookOrigin;
use crate::installed_hooks;

/// Handles the event for the start of a session. It prints nothing, because some agents pass that
/// output to the model. After a failure, the LLM proxy continues to evaluate the calls.
pub async fn announce(options: &Options, origin: HookOrigin) -> Option<()> {
    let event = input_file::read_stdin(super::EVENT_BYTES_MAX).ok()?;
    enclosing_run()?;
    let event: Value = serde_json::from_str(&event).ok()?;
    let session_id = event
        .get("session_id")
        .or_else(|| event.get("sessionId"))?
        .as_str()?;
    // The hook that checks the calls is a separate entry in the settings, and may be damaged.
    if origin == HookOrigin::Settings {
        let hooks = installed_hooks::find(options.agent.0, &std::env::current_dir().ok()?);
        hooks
            .iter()
            .find(|hook| hook.command.is_some() && hook.problems.is_empty())?;
    }
    let connection = AgentConnection::open(&options.connection).await.ok()?;
    connection.announce(&Announcement::Hooks {
        agent: options.agent.name().to_owned(),
        session_id: session_id.to_owned(),
        process: std::os::unix::process::parent_id(),
    });
    Some(())
}

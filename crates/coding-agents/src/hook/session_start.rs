//! Handles the start of a coding agent's session, which precedes the LLM proxy's first check.
//!
//! Under `haltgate run`, this announces the hooks, so that the run's proxy can leave the agent's tool
//! calls to them. A central proxy checks every call, so it needs the session's project directory.

use haltgate_connection::agent_connection::{AgentConnection, Announcement, Cluster, enclosing_run};
use haltgate_terminal::input_file;
use serde_json::Value;

use super::Options;
use crate::agent::HookOrigin;
use crate::installed_hooks;
use crate::tool_event::{CallContext, Event};

/// Handles the event for the start of a session. It prints nothing, because some agents pass that
/// output to the model. After a failure, the LLM proxy continues to evaluate the calls.
pub async fn announce(options: &Options, origin: HookOrigin) -> Option<()> {
    let event = input_file::read_stdin(super::EVENT_BYTES_MAX).ok()?;
    let event: Value = serde_json::from_str(&event).ok()?;
    let session_id = event
        .get("session_id")
        .or_else(|| event.get("sessionId"))?
        .as_str()?;
    if enclosing_run().is_none() {
        let event = Event {
            session_id: session_id.to_owned(),
            cwd: event.get("cwd").and_then(Value::as_str).map(str::to_owned),
            ..Event::default()
        };
        return register_project(options, &event).await;
    }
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

async fn register_project(options: &Options, event: &Event) -> Option<()> {
    // The local node has no central proxy.
    Cluster::configured(&options.connection).ok()??;
    let connection = AgentConnection::open(&options.connection).await.ok()?;
    let context = CallContext {
        framework: options.agent.name(),
        session_key: connection.session_key(Some(&event.session_id)),
        project_dir: options.agent.0.project_dir(event)?,
        ..CallContext::default()
    };
    connection
        .client
        .register_request(event.registration(&context))
        .await
        .map(drop)
        .ok()
}

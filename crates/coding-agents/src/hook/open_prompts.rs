//! The calls that a coding agent may still run if the user confirms its permission prompt.
//!
//! The hook has exited by then, so neither a halt nor a rejection stops them. The agents do not
//! report a declined prompt, so a call counts as open until its outcome arrives or the agent exits.
//! The expiry of its approval request does not close the prompt.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use haltgate_connection::files::ancestors;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_inspect::redact::redact;
use haltgate_terminal::output;
use nix::errno::Errno;
use nix::unistd::{Pid, getpgid};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::events::Input;
use crate::agent::AgentRef;

/// How long a prompt counts as open if the agent's process is unknown.
const AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The number of characters that are shown of each argument.
const ARGUMENT_CHARS_MAX: usize = 200;

/// A permission prompt that the hook has requested from a coding agent on this machine.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenPrompt {
    /// The ID of the approval request that the prompt answers.
    pub approval: String,
    /// The name of the coding agent, such as `Claude Code`.
    pub client: String,
    /// The ID of the call's session.
    pub session: String,
    tool: String,
    arguments: String,
    project: String,
    asked_at_ns: u64,
    process: Option<i32>,
}

impl OpenPrompt {
    pub(super) fn new(agent: AgentRef, input: &Input, approval: String, session: String) -> Self {
        let process = agent
            .process_id()
            .filter(|id| ancestors().any(|ancestor| ancestor == *id));
        Self {
            approval,
            client: agent.title().to_owned(),
            session,
            tool: input.event.tool_name.clone(),
            arguments: summarize_arguments(input).unwrap_or_default(),
            project: input.project_dir.clone(),
            asked_at_ns: u64::try_from(now().as_nanos()).unwrap_or(u64::MAX),
            process: process.and_then(|id| i32::try_from(id).ok()),
        }
    }

    pub(super) fn may_be_open(&self) -> bool {
        match self.process {
            Some(id) => getpgid(Some(Pid::from_raw(id))) != Err(Errno::ESRCH),
            None => now().saturating_sub(Duration::from_nanos(self.asked_at_ns)) < AGE_MAX,
        }
    }
}

impl fmt::Display for OpenPrompt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            approval,
            client,
            tool,
            arguments,
            project,
            ..
        } = self;
        let time = output::utc(self.asked_at_ns);
        let line = format!("{client} in {project}: {tool} {arguments}, asked at {time} ({approval})");
        formatter.write_str(&output::one_line(&line))
    }
}

/// Returns the start of each argument, with detected secrets redacted. The node cannot supply the
/// arguments, because a prompt can stay open after its approval request has expired.
fn summarize_arguments(input: &Input) -> Option<String> {
    let params = MarkedParams {
        json: input.event.tool_input.as_ref()?.get().into(),
        ..MarkedParams::default()
    };
    let arguments: Map<String, Value> = serde_json::from_str(&redact(&params)?.json).ok()?;
    let summaries = arguments.iter().map(|(name, value)| {
        let text = format!("{name}={value}");
        let start = String::from_iter(text.chars().take(ARGUMENT_CHARS_MAX));
        if start.len() < text.len() {
            format!("{start}...")
        } else {
            start
        }
    });
    Some(Vec::from_iter(summaries).join(" "))
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

//! The `haltgate hook` command in an agent's settings.

use std::time::Duration;

use haltgate_connection::local_node::executable;
use haltgate_terminal::parse_duration;
use serde_json::{Map, Value, json};

use super::AgentRef;
use crate::settings::json::{items, merge};
use crate::settings::options::option_values;
use crate::settings::shell::{find_program, quote};
use crate::settings::{SettingsError, is_same_file, path_text};

/// Turns every failure into the one exit status that blocks the tool.
pub const FAIL_CLOSED_SUFFIX: &str = "|| exit 2";
pub const ENV_PROGRAM: &str = "/usr/bin/env";
/// The default time for everything other than the wait for an approval.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(25);
/// How long the hooks that Haltgate installs wait for an approval.
const HOOK_WAIT: Duration = Duration::from_secs(90);
/// The client's timeout for those hooks. It exceeds the hook's own deadline, because most clients
/// run the tool when their timeout expires.
const HOOK_TIMEOUT: Duration = Duration::from_secs(150);
/// The timeout of the hook for the start of a session, which waits for nothing.
const SESSION_START_TIMEOUT: Duration = Duration::from_secs(30);

/// What configured a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookOrigin {
    /// The agent's settings.
    Settings,
    /// `haltgate run`, for one run.
    Run,
}

impl HookOrigin {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Settings => "settings",
            Self::Run => "run",
        }
    }
}

/// Where a person answers approval requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApprovalPrompt {
    /// In Haltgate's console or command line.
    Haltgate,
    /// In the coding agent's own permission prompt, where that is safe.
    Client,
}

/// A `haltgate hook` command line.
#[derive(Clone)]
pub struct HookCommand {
    pub agent: AgentRef,
    /// Environment variables, in the form `NAME=VALUE`.
    pub variables: Vec<String>,
    pub program: String,
    /// The arguments after the agent's name.
    pub options: Vec<String>,
}

impl HookCommand {
    /// The options that select a cluster.
    pub const CONNECTION_OPTIONS: [&str; 4] = ["--url", "--ca", "--api-key-file", "--login"];

    /// Returns the command that runs this executable with no connection options.
    pub fn new(agent: AgentRef, approvals: ApprovalPrompt) -> Result<Self, SettingsError> {
        let executable = executable().map_err(SettingsError::NoExecutable)?;
        // A package manager's link on the PATH survives an upgrade, but its target may not.
        let link =
            find_program("haltgate").filter(|link| link.is_absolute() && is_same_file(link, &executable));
        let mut options = vec!["--wait".to_owned(), format!("{}s", HOOK_WAIT.as_secs())];
        if approvals == ApprovalPrompt::Haltgate {
            options.extend(["--approvals".to_owned(), "haltgate".to_owned()]);
        }
        Ok(Self {
            agent,
            variables: Vec::new(),
            program: path_text(&link.unwrap_or(executable))?,
            options,
        })
    }

    /// Returns the value of an option such as `--url`.
    pub fn option(&self, name: &str) -> Option<&str> {
        option_values(&self.options, None, name).0.pop()
    }

    /// Returns the time after which the command stops waiting and blocks the tool.
    pub fn deadline(&self) -> Duration {
        let duration = |name| parse_duration(self.option(name)?);
        duration("--deadline").unwrap_or(
            duration("--wait")
                .unwrap_or_default()
                .saturating_add(CHECK_TIMEOUT),
        )
    }

    /// Returns the `hooks` object of the agent's settings. An agent with a plugin has none.
    pub fn hooks(&self, origin: HookOrigin) -> Map<String, Value> {
        let command = Vec::from_iter(self.words().iter().map(|word| quote(word))).join(" ");
        let mut hooks = Map::new();
        for (index, event) in self.agent.profile().events.iter().enumerate() {
            let entry = match index {
                0 => self
                    .agent
                    .hook_entry(&format!("{command} {FAIL_CLOSED_SUFFIX}"), HOOK_TIMEOUT, true),
                // After the tool, a failure has nothing to block, and must not hide the result.
                _ => self.agent.hook_entry(&command, HOOK_TIMEOUT, false),
            };
            hooks.insert((*event).to_owned(), json!([entry]));
        }
        let event = self.agent.session_start_event();
        // With `exec`, the hook's parent process is the agent, whose lifetime the run watches.
        let start = format!("exec {command} --session-start {}", origin.name());
        hooks.insert(
            event.to_owned(),
            json!([self.agent.hook_entry(&start, SESSION_START_TIMEOUT, false)]),
        );
        hooks
    }

    /// Appends the hooks of a run to the `hooks` object of `settings`.
    pub fn add_to(&self, settings: &mut Value) {
        for (event, added) in self.hooks(HookOrigin::Run) {
            let existing = items(settings.get("hooks").and_then(|hooks| hooks.get(&event)));
            let list = [existing, items(Some(&added))].concat();
            merge(settings, json!({ "hooks": { event: list } }));
        }
    }

    /// Returns the program and its arguments.
    pub fn words(&self) -> Vec<String> {
        let env = (!self.variables.is_empty()).then(|| ENV_PROGRAM.to_owned());
        let command = [
            self.program.clone(),
            "hook".to_owned(),
            self.agent.name().to_owned(),
        ];
        let words = env.into_iter().chain(self.variables.clone()).chain(command);
        words.chain(self.options.clone()).collect()
    }
}

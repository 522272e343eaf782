//! The trait that describes how coding agents differ (docs/reference/hooks.md).

mod event;
mod hook_command;
mod launch;
mod model_settings;
mod profile;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use haltgate_protocol::ValidationError;
use haltgate_terminal::output;
use serde_json::Value;

pub use self::event::{AgentFields, McpContext, member};
pub use self::hook_command::{
    ApprovalPrompt, CHECK_TIMEOUT, ENV_PROGRAM, FAIL_CLOSED_SUFFIX, HookCommand, HookOrigin,
};
pub use self::launch::{Additions, Launch, PendingVariable, RedirectError, SettingsWriter};
pub use self::model_settings::{CentralProxy, ManagedFile, ModelSettings};
pub use self::profile::{BLOCK_STATUS, McpNames, Profile, RequestMatcher, SafePrompt};
use crate::base_urls::{BaseUrlVariable, Upstreams};
use crate::settings::file_change::FileChange;
use crate::settings::handlers::{Handler, HandlerTest, command_group};
use crate::settings::mcp::McpSettings;
use crate::settings::{Level, SettingsError, SettingsFiles};
use crate::tool_event::{Event, permission_decision};

/// A reference to one of the implementations in `agents/`.
pub type AgentRef = &'static dyn CodingAgent;

/// A program that runs tools for a model, and can run a hook before and after each tool.
pub trait CodingAgent: Sync {
    /// Returns the constant facts about the agent.
    fn profile(&self) -> &'static Profile;

    /// Returns the agent's name on the command line.
    fn name(&self) -> &'static str {
        self.profile().name
    }

    /// Returns the agent's name in messages.
    fn title(&self) -> &'static str {
        self.profile().title
    }

    // Settings files.

    /// Returns the file to which `haltgate setup` adds the user's hooks.
    fn user_hook_file(&self) -> PathBuf;

    /// Returns the file to which `haltgate setup --project` adds hooks when it runs in `dir`.
    fn project_hook_file(&self, dir: &Path) -> PathBuf;

    /// Returns the other files that can configure the agent's hooks in `dir`.
    fn other_settings_files(&self, dir: &Path) -> SettingsFiles;

    /// Returns the existing files that configure the agent's hooks in `dir`, in increasing order of
    /// precedence.
    fn settings_files(&self, dir: &Path) -> Vec<(Level, PathBuf)> {
        let mut files = self.other_settings_files(dir);
        files.user.insert(0, self.user_hook_file());
        files.project.push(self.project_hook_file(dir));
        files.existing()
    }

    /// Returns the settings that could define an MCP server in `dir`.
    fn mcp_settings(&self, dir: &Path) -> McpSettings;

    // Installing hooks.

    /// Returns the plugin that runs the hook, if the agent's settings have no `hooks` object.
    fn plugin(&self) -> Option<Plugin> {
        None
    }

    /// Returns one item of an event's list. It has no matcher, so it applies to all tools.
    fn hook_entry(&self, command: &str, timeout: Duration, must_block: bool) -> Value {
        command_group(command, timeout, must_block)
    }

    /// Returns the event for the start of a session.
    fn session_start_event(&self) -> &'static str {
        "SessionStart"
    }

    /// Returns the `version` that a hook file must have. A file with nothing else is removed.
    fn hook_file_version(&self) -> Option<u32> {
        None
    }

    /// Plans the update of the file that lists the agent's trusted hooks, given a change to its hook
    /// file. Installation and removal must return the same path, because `setup` pairs them.
    fn edit_trust(
        &self,
        _hooks: &FileChange,
        _runs_haltgate: HandlerTest,
    ) -> Result<Option<FileChange>, SettingsError> {
        Ok(None)
    }

    /// Returns whether `haltgate setup` must say that the hooks run only in trusted folders.
    fn needs_trusted_folder(&self, _level: Level) -> bool {
        false
    }

    /// Returns the settings at `level` that send model calls to `proxy`. Returns `None` if they
    /// cannot name a command for the key, because that command also keeps the login refreshed.
    fn model_settings(&self, _proxy: &CentralProxy, _level: Level) -> Option<ModelSettings> {
        None
    }

    /// Returns the files that give all users of a machine `hook`, and the model settings `models`.
    fn managed_files(
        &self,
        hook: &HookCommand,
        models: Option<Value>,
    ) -> Result<Vec<ManagedFile>, SettingsError>;

    // Checking installed hooks.

    /// Returns each setting that turns off all hooks at `level`, and the value that does so.
    fn off_switches(&self, level: Level) -> &'static [(&'static str, bool)];

    /// Returns the setting that lists disabled hooks. It is looked up in every agent's settings.
    fn disabled_hooks_setting(&self) -> Option<&'static str> {
        None
    }

    /// Returns the reason if the agent skips a hook because the user has not trusted something.
    fn missing_trust(
        &self,
        _level: Level,
        _file: &Path,
        _dir: &Path,
        _handler: &Handler<'_>,
    ) -> Option<SkipReason> {
        None
    }

    /// Returns whether the agent blocks the tool if a hook fails with any exit status.
    fn blocks_on_failure(&self, _handler: &Value) -> bool {
        false
    }

    /// Returns whether the agent blocks the tool if a hook times out.
    fn blocks_on_timeout(&self, _handler: &Value) -> bool {
        false
    }

    /// Returns the time after which the agent stops waiting for a hook.
    fn hook_timeout(&self, handler: &Value) -> Duration {
        Duration::from_secs(handler.get("timeout").and_then(Value::as_u64).unwrap_or(600))
    }

    /// Returns a shell command that repairs a hook, if it lacks a field without which it fails
    /// open.
    fn fail_closed_repair(&self, _file: &Path, _handler: &Value) -> Option<String> {
        None
    }

    /// Returns further problems for `haltgate status check`. It is called only if the agent has
    /// hooks.
    fn check_project(&self, _dir: &Path) -> Vec<HookProblem> {
        Vec::new()
    }

    // Events and replies.

    /// Parses an event. Returns `None`, which lets the agent continue, only if the event is not
    /// about a tool call.
    fn parse_event(&self, json: &str) -> Result<Option<Event>, ValidationError> {
        Event::parse(json, self.profile().events)
    }

    /// Fills in the fields that the agent reports in its own way.
    fn complete_event(&self, _event: &mut Event, _agent_fields: &AgentFields) {}

    /// Returns whether the fields identify this agent as the sender, whichever hook received them.
    fn is_sender(&self, _agent_fields: &AgentFields) -> bool {
        false
    }

    /// Returns the directory in which the agent was started.
    fn project_dir(&self, event: &Event) -> Option<String>;

    /// Returns whether an event always shows the directory in which its shell command starts.
    fn reports_command_directory(&self) -> bool {
        true
    }

    /// Returns whether a program could answer the agent's prompt, or nobody would.
    fn is_unattended(&self, _agent_fields: &AgentFields) -> bool {
        false
    }

    /// Returns the ID of the agent's process, if the agent passes it to its hook.
    fn process_id(&self) -> Option<u32> {
        None
    }

    /// Returns the response for the decision `deny` or `ask`, by default in Claude Code's format.
    fn decision(&self, name: &str, message: &str) -> Value {
        permission_decision(name, message)
    }

    /// Returns the response that does not block the tool. Most agents would take `allow` as a
    /// reason to skip their own permission prompt.
    fn pass_response(&self) -> Option<Value> {
        None
    }

    /// Shows a notice while the hook is still running. Most agents show nothing until it exits.
    fn show_progress(&self, notice: &str) {
        output::note(notice);
    }

    // `haltgate run`.

    /// Redirects the agent's own base URL variable. It is called for every command.
    fn base_url_variable(&self, _upstreams: &mut Upstreams) -> Option<BaseUrlVariable> {
        None
    }

    /// Adds the upstreams for a command that starts this agent. Returns the step that points the
    /// agent at the proxy and adds the hook.
    fn prepare_run(
        &self,
        arguments: &[OsString],
        upstreams: &mut Upstreams,
    ) -> Result<SettingsWriter, RedirectError>;

    /// Prepares for any other command, which could start this agent in turn.
    fn prepare_indirect_run(
        &self,
        _upstreams: &mut Upstreams,
    ) -> Result<Option<PendingVariable>, RedirectError> {
        Ok(None)
    }

    /// Drops from the list the files that the arguments make the agent ignore. Returns the option
    /// that keeps hooks from being enabled, if any.
    fn apply_hook_options(
        &self,
        _arguments: &[OsString],
        _files: &mut Vec<(Level, PathBuf)>,
    ) -> Option<&'static str> {
        None
    }

    /// Returns the flag that runs untrusted hooks. It is looked up in every agent's arguments.
    fn trust_bypass_flag(&self) -> Option<&'static str> {
        None
    }

    /// Returns a note for the user if the run must not add a hook. It is called only if the settings
    /// files have no enabled Haltgate hook.
    fn reason_to_add_no_hook(
        &self,
        _arguments: &[OsString],
        _asks_haltgate: &dyn Fn(&Handler<'_>) -> bool,
    ) -> Option<&'static str> {
        None
    }
}

/// A generated file that runs the hook.
pub struct Plugin {
    /// The text by which the plugin is recognized, even if it has been altered.
    pub title: &'static str,
    /// Returns the text of the plugin that runs a command.
    pub text: fn(&HookCommand, HookOrigin) -> String,
    /// Returns the program and the arguments in the text of a plugin.
    pub command_words: fn(&str) -> Option<Vec<String>>,
    /// Returns what keeps the agent from loading plugins, if anything.
    pub skip_reason: fn() -> Option<SkipReason>,
}

/// The reason why an agent skips a hook.
pub struct SkipReason {
    pub problem: &'static str,
    /// `None` if installing the hook again is enough.
    pub fix: Option<&'static str>,
}

/// Something that keeps a hook from checking each call exactly once.
#[derive(Debug, PartialEq, Eq)]
pub struct HookProblem {
    /// What is wrong.
    pub problem: String,
    /// What the user can do about it.
    pub fix: String,
}

impl HookProblem {
    pub(crate) fn new(problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            fix: fix.into(),
        }
    }
}

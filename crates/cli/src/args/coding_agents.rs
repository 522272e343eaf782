//! Arguments that the commands for coding agents and MCP servers share.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use super::CONNECTION_HEADING;

/// How long the hooks that Haltgate installs wait for an approval.
pub const HOOK_WAIT: Duration = Duration::from_secs(90);
/// The client's timeout for those hooks. It exceeds the hook's own deadline, because most clients
/// run the tool when their timeout expires.
pub const HOOK_TIMEOUT: Duration = Duration::from_secs(150);

/// A coding agent for which Haltgate has a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum CodingAgent {
    #[value(alias = "claude")]
    ClaudeCode,
    Codex,
    #[value(alias = "gemini-cli")]
    Gemini,
    #[value(alias = "copilot-cli")]
    Copilot,
    #[value(name = "opencode")]
    OpenCode,
}

impl CodingAgent {
    /// Returns the agent's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ClaudeCode => "claude-code",
            Self::Codex => "codex",
            Self::Gemini => "gemini",
            Self::Copilot => "copilot",
            Self::OpenCode => "opencode",
        }
    }

    /// Returns the agent's name in messages.
    pub const fn title(self) -> &'static str {
        match self {
            Self::ClaudeCode => "Claude Code",
            Self::Codex => "Codex",
            Self::Gemini => "Gemini CLI",
            Self::Copilot => "Copilot CLI",
            Self::OpenCode => "OpenCode",
        }
    }

    /// Returns the events that the agent must send to the hook. The first one precedes a tool call,
    /// and the others report its outcome.
    pub const fn hook_events(self) -> &'static [&'static str] {
        match self {
            Self::ClaudeCode => &["PreToolUse", "PostToolUse", "PostToolUseFailure"],
            Self::Codex => &["PreToolUse", "PostToolUse"],
            Self::Gemini => &["BeforeTool", "AfterTool"],
            Self::Copilot => &["preToolUse", "postToolUse", "postToolUseFailure"],
            Self::OpenCode => &["tool.execute.before", "tool.execute.after"],
        }
    }
}

/// What configured a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HookOrigin {
    Settings,
    Run,
}

impl HookOrigin {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Settings => "settings",
            Self::Run => "run",
        }
    }
}

/// Where a person answers approval requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ApprovalPrompt {
    /// In Haltgate's console or command line.
    #[default]
    Haltgate,
    /// In the coding agent's own permission prompt.
    Client,
}

// The options that select the cluster for an agent. Without them, the local node is used.
#[derive(Debug, Clone, Default, Args)]
pub struct AgentConnectionArgs {
    /// Comma-separated node URLs, such as `https://10.0.0.1:8443` or `unix:///run/haltgate.sock`.
    /// The default is the local node, which is started if necessary.
    #[arg(long, env = "HALTGATE_URL", value_delimiter = ',', help_heading = CONNECTION_HEADING)]
    pub url: Vec<String>,
    /// CA certificates for verifying the nodes (PEM). Not needed for a Unix socket.
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE", help_heading = CONNECTION_HEADING)]
    pub ca: Option<PathBuf>,
    /// The agent's API key, from `haltgate api-key issue`.
    #[arg(long, env = "HALTGATE_API_KEY", value_name = "KEY", help_heading = CONNECTION_HEADING)]
    #[arg(hide_env_values = true)]
    pub api_key: Option<String>,
    /// File that contains the agent's API key. It takes precedence over `--api-key`.
    #[arg(long, env = "HALTGATE_API_KEY_FILE", value_name = "FILE", help_heading = CONNECTION_HEADING)]
    pub api_key_file: Option<PathBuf>,
}

//! Arguments that the commands for coding agents and MCP servers share.

use std::path::PathBuf;
use std::sync::LazyLock;

use clap::builder::PossibleValue;
use clap::{Args, ValueEnum};
use haltgate_coding_agents::SupportedAgent;
use haltgate_connection::agent_connection::ConnectionOptions;

use super::CONNECTION_HEADING;

/// A coding agent for which Haltgate has a hook.
#[derive(Debug, Clone, Copy)]
pub struct AgentArg(pub SupportedAgent);

impl ValueEnum for AgentArg {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<AgentArg>> = LazyLock::new(|| SupportedAgent::all().map(AgentArg).collect());
        ALL.as_slice()
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.0.name()).aliases(self.0.aliases().iter().copied()))
    }
}

/// What configured a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HookOrigin {
    Settings,
    Run,
}

impl From<HookOrigin> for haltgate_coding_agents::HookOrigin {
    fn from(origin: HookOrigin) -> Self {
        match origin {
            HookOrigin::Settings => Self::Settings,
            HookOrigin::Run => Self::Run,
        }
    }
}

/// Where a person answers approval requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ApprovalPrompt {
    /// In Haltgate's console or command line.
    Haltgate,
    /// In the coding agent's own permission prompt, where that is safe.
    Client,
}

impl From<ApprovalPrompt> for haltgate_coding_agents::ApprovalPrompt {
    fn from(prompt: ApprovalPrompt) -> Self {
        match prompt {
            ApprovalPrompt::Haltgate => Self::Haltgate,
            ApprovalPrompt::Client => Self::Client,
        }
    }
}

// The options that select the cluster for an agent. Without them, the local node is used.
#[derive(Debug, Clone, Default, Args)]
pub struct AgentConnectionArgs {
    /// Comma-separated node URLs, such as `https://10.0.0.1:8443` or `unix:///run/haltgate.sock`.
    /// The default is the local node, which is started if necessary.
    #[arg(long, env = "HALTGATE_URL", value_delimiter = ',', help_heading = CONNECTION_HEADING)]
    pub url: Vec<String>,
    /// CA certificates for verifying the nodes (PEM). The default is the system's.
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE", help_heading = CONNECTION_HEADING)]
    pub ca: Option<PathBuf>,
    /// The agent's API key, from `haltgate access api-key issue`.
    #[arg(long, env = "HALTGATE_API_KEY", value_name = "KEY", help_heading = CONNECTION_HEADING)]
    #[arg(hide_env_values = true)]
    pub api_key: Option<String>,
    /// File that contains the agent's API key. As a flag, it takes precedence over `--api-key`.
    #[arg(long, env = "HALTGATE_API_KEY_FILE", value_name = "FILE", help_heading = CONNECTION_HEADING)]
    pub api_key_file: Option<PathBuf>,
    /// Use the agent key that `haltgate login URL` has saved, instead of the other connection options.
    #[arg(long, value_name = "URL", help_heading = CONNECTION_HEADING)]
    pub login: Option<String>,
}

impl From<AgentConnectionArgs> for ConnectionOptions {
    fn from(args: AgentConnectionArgs) -> Self {
        // A delegated worker has its own key, and may have inherited its parent's file.
        let has_key = args.api_key.as_ref().is_some_and(|key| !key.is_empty());
        let inherited = std::env::var_os("HALTGATE_API_KEY_FILE").map(PathBuf::from);
        Self {
            url: args.url,
            ca: args.ca,
            api_key: args.api_key,
            api_key_file: args
                .api_key_file
                .filter(|file| !has_key || Some(file) != inherited.as_ref()),
            login: args.login,
        }
    }
}

//! Arguments of `setup`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use super::{AgentArg, AgentConnectionArgs, ApprovalPrompt};

#[derive(Debug, Args)]
pub struct Setup {
    /// The coding agent whose settings to change.
    #[arg(value_enum)]
    pub agent: AgentArg,
    /// Change the settings of the current project instead of the user's.
    #[arg(long)]
    pub project: bool,
    /// Replace the local guard with this preset. Without this option, an existing guard is kept,
    /// and a new one uses `solo`.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["guard", "undo"])]
    #[arg(value_parser = ["solo", "team", "repo", "prod"])]
    pub preset: Option<String>,
    /// Replace the local guard with this file.
    #[arg(long, value_name = "FILE", conflicts_with = "undo")]
    pub guard: Option<PathBuf>,
    /// Where approval requests are answered. The default is the earlier choice, or else `client`.
    #[arg(long, value_enum, value_name = "WHERE", conflicts_with = "undo")]
    pub approvals: Option<ApprovalPrompt>,
    /// Which local MCP servers to wrap in `haltgate mcp`. Each is started to list its tools.
    #[arg(
        long,
        value_enum,
        value_name = "WHICH",
        default_value = "user",
        conflicts_with = "undo"
    )]
    pub mcp: McpSelection,
    /// Show the change without making it.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation. The command asks only on a terminal.
    #[arg(long, short)]
    pub yes: bool,
    /// Remove Haltgate's hooks and model settings, and unwrap the MCP servers.
    #[arg(long)]
    pub undo: bool,
    /// Use the local node, even if you are signed in or a cluster is configured.
    #[arg(long, conflicts_with_all = ["login", "undo"])]
    pub local: bool,
    /// Print the files that set up all users of a machine for the cluster of your login. They
    /// contain no secrets, and nothing is changed.
    #[arg(long, conflicts_with_all = ["project", "preset", "guard", "approvals", "mcp", "undo", "local"])]
    pub managed: bool,
    #[command(flatten)]
    pub connection: AgentConnectionArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum McpSelection {
    /// Those in your own settings.
    User,
    /// Also those in the project's files.
    All,
    /// Leave the servers as they are.
    None,
}

//! Arguments of `hook`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::parse_duration;

#[derive(Debug, Subcommand)]
pub enum Hook {
    /// Check a Claude Code hook event read from standard input.
    ///
    /// The hook fails closed. It exits with status 2, which makes Claude Code block the tool, if
    /// the call is not allowed or if any error occurs.
    #[command(after_help = examples!["haltgate hook claude-code --url https://127.0.0.1:8443"])]
    ClaudeCode(ClaudeCode),
}

#[derive(Debug, Args)]
pub struct ClaudeCode {
    /// Comma-separated node URLs, such as `https://10.0.0.1:8443` or `unix:///run/haltgate.sock`.
    /// They are tried in order until one responds.
    #[arg(long, env = "HALTGATE_URL", value_delimiter = ',')]
    pub url: Vec<String>,
    /// CA certificates for verifying the nodes (PEM). Not needed for a Unix socket.
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// The agent's API key, from `haltgate api-key issue`.
    #[arg(long, env = "HALTGATE_API_KEY", value_name = "KEY", hide_env_values = true)]
    pub api_key: String,
    /// How long to wait for a decision if the call needs approval.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    pub wait: Duration,
    /// Overall time limit. It must be shorter than the hook's `timeout` in Claude Code, because
    /// Claude Code runs the tool when that timeout expires.
    #[arg(long, value_name = "DURATION", default_value = "25s", value_parser = parse_duration)]
    pub deadline: Duration,
}

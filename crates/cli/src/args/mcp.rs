//! Arguments of `mcp`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{AgentConnectionArgs, parse_duration};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Mcp {
    #[command(subcommand)]
    pub subcommand: Option<McpCommand>,
    /// Name of the server. Guards refer to its tools as `mcp.NAME.TOOL`.
    #[arg(long, required = true, value_parser = parse_server_name)]
    pub name: Option<String>,
    /// How long a call waits for an approver before the client is told to retry it. Keep this
    /// below the client's timeout for tool calls, which is often 60 seconds. The default is 45
    /// seconds, but with the local node a call waits only if `approvals watch` is running.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub wait: Option<Duration>,
    /// Address on which to serve streamable HTTP. Port 0 selects a free port.
    #[arg(long, value_name = "ADDR", requires = "upstream", conflicts_with = "command")]
    pub listen: Option<SocketAddr>,
    /// URL of the server, for streamable HTTP.
    #[arg(long, value_name = "URL", requires = "listen", conflicts_with = "command")]
    pub upstream: Option<String>,
    /// File that contains a bearer token for the server.
    #[arg(long, value_name = "FILE", requires = "upstream", conflicts_with = "command")]
    pub upstream_token_file: Option<PathBuf>,
    #[command(flatten)]
    pub connection: AgentConnectionArgs,
    /// Command that starts the server, and its arguments, for stdio.
    #[arg(last = true, required_unless_present = "listen")]
    pub command: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
pub enum McpCommand {
    /// Show the tools that are new or have changed since they were pinned.
    ///
    /// The proxy hides and refuses these tools until you accept them.
    #[command(after_help = examples!["haltgate mcp review files"])]
    Review {
        /// Name of the server.
        #[arg(value_parser = parse_server_name)]
        name: String,
    },
    /// Accept new or changed tools.
    #[command(after_help = examples![
        "haltgate mcp accept files read_file --digest 5d41402abc4b2a76",
        "haltgate mcp accept files --all",
    ])]
    Accept {
        /// Name of the server.
        #[arg(value_parser = parse_server_name)]
        name: String,
        /// Name of the tool, without `mcp.NAME.`.
        #[arg(required_unless_present = "all")]
        tool: Option<String>,
        /// Fail unless the change has this digest, which `haltgate mcp review` prints.
        #[arg(long)]
        digest: Option<String>,
        /// Accept all new and changed tools of the server.
        #[arg(long, conflicts_with_all = ["tool", "digest"])]
        all: bool,
    },
}

fn parse_server_name(name: &str) -> Result<String, &'static str> {
    match haltgate_mcp::is_valid_server_name(name) {
        true => Ok(name.to_owned()),
        false => Err("use 1 to 48 letters, digits, hyphens and single underscores"),
    }
}

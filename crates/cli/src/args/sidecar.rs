//! Arguments of `sidecar`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::AgentConnectionArgs;

#[derive(Debug, Args)]
pub struct Sidecar {
    /// Unix socket for the HTTP requests of the SHACKLE reference client.
    #[arg(
        long,
        env = "SHACKLE_SOCKET",
        value_name = "PATH",
        default_value = "/tmp/shackle.sock"
    )]
    pub socket: PathBuf,
    /// Unix socket for SP/1.0's length-prefixed frames. Its clients need an HMAC key from `--config`.
    #[arg(long, value_name = "PATH", requires = "config")]
    pub frame_socket: Option<PathBuf>,
    /// File that maps user and group IDs to agents (TOML). Without it, the sidecar serves only your
    /// own user, as the agent of its credential.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// How long a call of the reference client waits for an approver before it is denied. The
    /// default is also the maximum.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = humantime::parse_duration)]
    pub wait: Duration,
    #[command(flatten)]
    pub connection: AgentConnectionArgs,
}

//! Arguments of `call`.

use std::time::Duration;

use clap::Args;

use super::{DirectoryArgs, MeterArgs, RemoteArgs, parse_duration, parse_pair};

#[derive(Debug, Args)]
pub struct Call {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// ID of an existing session. Without it, a session is opened for `--org` and `--agent`.
    #[arg(long, value_name = "ID")]
    pub session: Option<String>,
    /// Organization in the agent's certificate.
    #[arg(long)]
    pub org: Option<String>,
    /// Agent name in the agent's certificate.
    #[arg(long)]
    pub agent: Option<String>,
    /// Name of the tool.
    pub tool: String,
    /// Named guard to apply to the new session.
    #[arg(long)]
    pub guard: Option<String>,
    /// Tag that policy rules can match. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    pub tag: Vec<(String, String)>,
    /// Parameters of the call, as a JSON object.
    #[arg(default_value = "{}")]
    pub params: String,
    /// Estimated cost in US dollars, such as `0.01`.
    #[arg(long, value_name = "USD")]
    pub cost: Option<String>,
    #[command(flatten)]
    pub metered: MeterArgs,
    #[command(flatten)]
    pub directories: DirectoryArgs,
    /// Sequence number of the call within its session.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub number: u64,
    /// Nonce for replay protection. By default it is derived from the request ID.
    #[arg(long)]
    pub nonce: Option<u64>,
    /// Idempotency key. Repeating a command with the same ID retries the same call, and fails if
    /// that call has already been allowed. By default a random ID is generated.
    #[arg(long, value_name = "ID")]
    pub request_id: Option<String>,
    /// ID of the approval that was granted for this call.
    #[arg(long, value_name = "ID")]
    pub approval: Option<String>,
    /// If the call needs approval, wait this long for a decision and then resubmit it.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub wait: Option<Duration>,
}

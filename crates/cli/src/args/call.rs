//! Arguments of `call`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use haltgate_connection::saved_login::SavedLogin;

use super::{DirectoryArgs, ModelUsageArgs, parse_duration, parse_login, parse_pair};

#[derive(Debug, Args)]
pub struct Call {
    #[command(flatten)]
    pub connection: CallConnection,
    /// Complete ID of an existing session, or a name. A name continues the agent's session with
    /// that name, or opens it. By default, a new session without a name is opened.
    #[arg(long)]
    pub session: Option<String>,
    /// Organization of the agent. The default is the one in the API key or certificate.
    #[arg(long)]
    pub org: Option<String>,
    /// Name of the agent. It is needed only if the API key or certificate covers several agents.
    #[arg(long)]
    pub agent: Option<String>,
    /// Name of the tool.
    pub tool: String,
    /// Named guard to apply to the new session.
    #[arg(long)]
    pub guard: Option<String>,
    /// Tag for rules, budgets and usage reports. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    pub tag: Vec<(String, String)>,
    /// Parameters of the call, as a JSON object.
    #[arg(default_value = "{}")]
    pub params: String,
    /// Estimated cost in US dollars, such as `0.01`.
    #[arg(long, value_name = "USD")]
    pub cost: Option<String>,
    #[command(flatten)]
    pub usage: ModelUsageArgs,
    #[command(flatten)]
    pub directories: DirectoryArgs,
    /// Sequence number of the call within its session. By default, the next number is used.
    #[arg(long, value_name = "N")]
    pub number: Option<u64>,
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

// The options with which `call` authenticates as an agent, using an API key or a certificate.
#[derive(Debug, Args)]
pub struct CallConnection {
    /// Comma-separated node URLs for use with an API key, such as `https://10.0.0.1:8443`.
    #[arg(long, env = "HALTGATE_URL", value_delimiter = ',')]
    pub url: Vec<String>,
    /// The agent's API key, from `haltgate access api-key issue`.
    #[arg(long, env = "HALTGATE_API_KEY", value_name = "KEY", hide_env_values = true)]
    pub api_key: Option<String>,
    /// File that contains the agent's API key. As a flag, it takes precedence over `--api-key`.
    #[arg(long, env = "HALTGATE_API_KEY_FILE", value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,
    /// Comma-separated gRPC addresses of the nodes, for use with a certificate.
    #[arg(long, env = "HALTGATE_ENDPOINTS", value_name = "HOST:PORT")]
    #[arg(value_delimiter = ',', default_value = "127.0.0.1:9000")]
    pub endpoints: Vec<String>,
    /// CA certificates for verifying the nodes (PEM). Not needed for a Unix socket.
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// The agent's certificate (PEM).
    #[arg(long, env = "HALTGATE_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key of the agent's certificate (PEM).
    #[arg(long, env = "HALTGATE_KEY", value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// URL of the saved login to use instead of a certificate.
    #[arg(long, hide = true, value_parser = parse_login)]
    pub login: Option<Arc<SavedLogin>>,
    /// Timeout for each request, such as `10s` or `250ms`.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,
}

//! Arguments of `call`, `session`, `approvals` and `hook`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{MeterArgs, RemoteArgs, parse_duration, parse_pair};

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
    /// Sequence number of the call within its session.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub number: u64,
    /// Nonce for replay protection. By default it is derived from the request ID.
    #[arg(long)]
    pub nonce: Option<u64>,
    /// Idempotency key. Repeating a command with the same ID retries the same call. By default a
    /// random ID is generated.
    #[arg(long, value_name = "ID")]
    pub request_id: Option<String>,
    /// ID of the approval that was granted for this call.
    #[arg(long, value_name = "ID")]
    pub approval: Option<String>,
    /// If the call needs approval, wait this long for a decision and then resubmit it.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub wait: Option<Duration>,
}

#[derive(Debug, Subcommand)]
pub enum Session {
    /// Open a session and print its ID.
    ///
    /// This needs the agent's certificate.
    #[command(after_help = examples!["haltgate session register --org acme --agent bot-1"])]
    Register {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Organization in the agent's certificate.
        #[arg(long)]
        org: String,
        /// Agent name in the agent's certificate.
        #[arg(long)]
        agent: String,
        /// Named guard to apply to the session.
        #[arg(long)]
        guard: Option<String>,
    },
    /// List sessions, most recently active first.
    #[command(after_help = examples!["haltgate session list", "haltgate session list org/acme/agent/bot-1"])]
    List {
        #[command(flatten)]
        remote: RemoteArgs,
        /// `org/ORG` or `org/ORG/agent/AGENT`. By default, all sessions that you may access are listed.
        #[arg(default_value = "", hide_default_value = true)]
        scope: String,
    },
    /// Show a session's status, circuit breaker, budget, guards and counters.
    #[command(after_help = examples!["haltgate session show SESSION"])]
    Show(SessionArgs),
    /// Show or clear a session's labels.
    ///
    /// A label records that the session has read a kind of data, such as `untrusted` or `private`.
    /// Clearing a label removes it from both the session and its agent.
    #[command(after_help = examples![
        "haltgate session labels SESSION",
        "haltgate session labels SESSION --clear untrusted --justification 'input reviewed'",
    ])]
    Labels(SessionLabels),
    /// Reset the tripped circuit breaker of a session, agent or guard.
    #[command(after_help = examples![
        "haltgate session reset SESSION --justification 'loop fixed'",
        "haltgate session reset --scope org/acme/agent/bot-1 --justification 'loop fixed'",
    ])]
    Reset(ResetCircuit),
    /// Pause a session, so that none of its calls run until it is resumed.
    #[command(after_help = examples!["haltgate session pause SESSION --justification 'under review'"])]
    Pause(SessionAction),
    /// Resume a paused session.
    ///
    /// A call that was waiting for approval is canceled.
    #[command(after_help = examples!["haltgate session resume SESSION --justification 'review finished'"])]
    Resume(SessionAction),
    /// End a session permanently.
    ///
    /// Its outstanding budget holds are settled as its guard specifies.
    #[command(after_help = examples!["haltgate session terminate SESSION --justification 'runaway agent'"])]
    Terminate(SessionAction),
}

#[derive(Debug, Args)]
pub struct SessionArgs {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Session ID, as shown by `haltgate session list`.
    pub session: String,
}

#[derive(Debug, Args)]
pub struct SessionLabels {
    #[command(flatten)]
    pub target: SessionArgs,
    /// Clear these comma-separated labels, or all labels if none are given.
    #[arg(long, value_name = "LABELS", num_args = 0..=1, value_delimiter = ',', requires = "justification")]
    pub clear: Option<Vec<String>>,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT", alias = "reason", requires = "clear")]
    pub justification: Option<String>,
}

#[derive(Debug, Args)]
pub struct SessionAction {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Session ID, as shown by `haltgate session list`.
    pub session: String,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT", alias = "reason")]
    pub justification: String,
}

#[derive(Debug, Args)]
pub struct ResetCircuit {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Session ID, as shown by `haltgate session list`.
    #[arg(required_unless_present = "scope", conflicts_with = "scope")]
    pub session: Option<String>,
    /// Reset `org/ORG/agent/AGENT` or `org/ORG/guard/GUARD` instead. These stay tripped after the
    /// session that tripped them has ended.
    #[arg(long)]
    pub scope: Option<String>,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT", alias = "reason")]
    pub justification: String,
}

#[derive(Debug, Subcommand)]
pub enum Approvals {
    /// List open approval requests.
    #[command(after_help = examples!["haltgate approvals list"])]
    List {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Include requests that were closed in the last hour.
        #[arg(long)]
        all: bool,
    },
    /// Show an approval request and the parameters of its call.
    #[command(after_help = examples!["haltgate approvals show APPROVAL"])]
    Show {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Approval ID, as shown by `haltgate approvals list`.
        approval: String,
    },
    /// Allow the call to run once.
    #[command(after_help = examples!["haltgate approvals approve APPROVAL --note 'checked the invoice'"])]
    Approve {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Deny the call.
    #[command(after_help = examples!["haltgate approvals reject APPROVAL --note 'wrong recipient'"])]
    Reject {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Allow the call to run once with different parameters.
    #[command(after_help = examples![r#"haltgate approvals modify APPROVAL --params '{"amount": 50}'"#])]
    Modify {
        #[command(flatten)]
        decide: DecideApproval,
        /// Replacement parameters, as a JSON object.
        #[arg(long, value_name = "JSON")]
        params: String,
    },
    /// Postpone the decision and leave the request open.
    #[command(after_help = examples!["haltgate approvals defer APPROVAL --note 'waiting for finance'"])]
    Defer {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Mark the request as escalated and leave it open.
    #[command(after_help = examples!["haltgate approvals escalate APPROVAL --note 'above my limit'"])]
    Escalate {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Print the open requests, and then each change as it happens.
    #[command(after_help = examples!["haltgate approvals watch"])]
    Watch {
        #[command(flatten)]
        remote: RemoteArgs,
    },
}

#[derive(Debug, Args)]
pub struct DecideApproval {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Approval ID, as shown by `haltgate approvals list`.
    pub approval: String,
    /// Comment to record with the decision and send to the agent.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    #[arg(aliases = ["reason", "justification"])]
    pub note: String,
    /// Digest printed by `haltgate approvals show`, which binds the decision to the request that
    /// you reviewed. Without it, the decision applies to the request as it is now.
    #[arg(long, value_name = "HEX")]
    pub info_digest: Option<String>,
    /// Approve the call even though no node has its parameters, only their digest.
    #[arg(long)]
    pub without_params: bool,
}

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

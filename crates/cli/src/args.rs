//! The command-line definition: every command, flag and default value.
//!
//! clap turns the doc comments in this module into `--help` text, manual pages and
//! docs/reference/cli.md. The first paragraph of a command's comment is its summary and must be
//! imperative. Structs that are flattened into other commands have ordinary comments, because clap
//! would use a doc comment as the description of those commands.
//!
//! Section 1 of docs/internals/specification.md defines the terms that the help text uses.

/// Formats command lines as the "Examples" section of a command's help. A test parses each line.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:", $("\n  ", $line),+) };
}

mod access;
mod approvals;
mod arguments;
mod audit;
mod budget;
mod call;
mod channel;
mod cluster;
mod coding_agents;
mod configuration;
mod conformance;
mod context;
mod detector;
mod guards;
pub mod help_page;
mod hook;
mod kill_switch;
mod kubernetes;
mod local;
mod login;
mod mcp;
mod prices;
mod proxy;
#[cfg(test)]
mod reference_page;
mod run;
mod session;
mod setup;
mod sidecar;
mod time;
mod usage;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use access::*;
pub use approvals::*;
pub use arguments::*;
pub use audit::*;
pub use budget::*;
pub use call::*;
pub use channel::*;
use clap::{Args, Parser, Subcommand, ValueEnum};
pub use cluster::*;
pub use coding_agents::*;
pub use configuration::*;
pub use conformance::*;
pub use context::*;
pub use detector::*;
pub use guards::*;
use haltgate_connection::saved_login::SavedLogin;
use haltgate_state_machine::Owner;
pub use hook::*;
pub use kill_switch::*;
pub use kubernetes::*;
pub use local::*;
pub use login::*;
pub use prices::*;
pub use run::*;
pub use session::*;
pub use setup::*;
pub use sidecar::*;
pub use usage::*;

pub use self::mcp::*;
pub use self::proxy::*;

/// Give AI agents budgets, approvals and a kill switch for their model and tool calls.
#[derive(Debug, Parser)]
#[command(
    name = "haltgate",
    version,
    arg_required_else_help = true,
    max_term_width = 100
)]
pub struct Cli {
    /// Output format.
    #[arg(long, global = true, value_enum, value_name = "FORMAT", default_value_t = Output::Table)]
    #[arg(display_order = 100)]
    pub output: Output,
    // `command::context::apply` has already added this context's options to the command line.
    /// Context to connect with, such as `local`. The default is `HALTGATE_CONTEXT` or the selected
    /// one.
    #[arg(long, global = true, value_name = "NAME", display_order = 101)]
    pub context: Option<String>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a short demonstration on a temporary three-node cluster.
    ///
    /// The demonstration stops an agent at its LLM budget, cuts a stream with the kill switch,
    /// stops a loop of tool calls, kills the leader and verifies the audit log. It needs no
    /// provider key, and removes the cluster when it finishes.
    #[command(after_help = examples!["haltgate demo", "haltgate demo --console", "haltgate demo --provider"])]
    Demo {
        /// Instead, open the web console of a temporary node that has two weeks of simulated history.
        /// The simulated agents keep working until you press Ctrl+C.
        #[arg(long)]
        console: bool,
        /// Instead, serve a simulated OpenAI API at this address until you press Ctrl+C. It answers
        /// chat requests, and reports 16,000 output tokens unless the request sets a lower limit.
        #[arg(long, value_name = "ADDRESS", conflicts_with = "console")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1:8099")]
        provider: Option<SocketAddr>,
    },
    /// Guard a coding agent by adding Haltgate's hooks to its settings.
    ///
    /// This shows the change, applies it without touching other settings, and can undo it. The hooks
    /// use the cluster in the connection options, or else the local node, which needs no
    /// configuration. An API key is stored in a private file, and never in the agent's settings.
    #[command(after_help = examples![
        "haltgate setup claude-code",
        "haltgate setup codex --preset team",
        "haltgate setup gemini --undo",
    ])]
    Setup(Setup),
    /// Run a command with a budget for its LLM calls.
    ///
    /// The requests of the command and its child processes to model providers pass through a
    /// proxy on this machine, which enforces the budget, the guard and the kill switch. It is also
    /// the command's HTTPS proxy, and decrypts only the connections to the providers' hosts.
    /// A base URL variable that is already set, such as `OPENAI_BASE_URL`, names the upstream.
    /// If the command is a coding agent, it also gets Haltgate's hooks for this run.
    ///
    /// This uses the cluster in `HALTGATE_URL` or `HALTGATE_ENDPOINTS` if one is set, or else that
    /// of `haltgate login`, or else a local node.
    /// It prints a summary to standard error, and exits with the command's status.
    /// The status is 8 if a budget stopped the command's work, 127 if the command was not found,
    /// and 126 if it could not be executed. If the proxy removed a denied tool call, a
    /// noninteractive command gets the status 1 in place of 0.
    #[command(after_help = examples![
        "haltgate run --budget 5 -- python agent.py",
        "haltgate run --budget 5 --guard guard.toml -- claude",
    ])]
    Run(Run),
    /// Start a cluster on this machine for development.
    ///
    /// On the first start, this creates certificates, a configuration, a budget of $5.00 for the
    /// organization `acme` and an API key for the agent `bot-1`. It then prints instructions for
    /// connecting, and runs in the foreground. In a terminal, it also opens the web console.
    #[command(after_help = examples!["haltgate dev", "haltgate dev ./cluster --nodes 3", "haltgate dev /tmp/haltgate --base-port 0 --memory"])]
    Dev(Dev),
    /// Save the connection options of clusters, and switch between them.
    ///
    /// A context is a named set of the options `--endpoints`, `--ca`, `--cert` and `--key`. Flags and
    /// environment variables take precedence over the selected context. The commands that act for
    /// an agent, such as `hook`, `mcp`, `proxy` and `run`, never use a context. See
    /// `haltgate docs use-the-cli`.
    ///
    /// The context `local` is built in. It connects as the admin to the local node that
    /// `haltgate run` uses, and starts that node if necessary.
    #[command(subcommand, after_help = examples!["haltgate context list", "haltgate context use prod"])]
    Context(Context),
    /// Sign in to a cluster with your company account.
    ///
    /// This opens your browser, saves the login and selects it as a context, whose name is the URL.
    /// The login refreshes itself. See `haltgate docs sign-in`.
    #[command(after_help = examples![
        "haltgate login https://haltgate.example.com",
        "haltgate login https://10.0.0.1:8443 --ca ca.crt",
    ])]
    Login(Login),
    /// Sign out of a cluster on this machine.
    ///
    /// This also revokes the key that this machine's coding agents use, but not your other keys.
    #[command(after_help = examples!["haltgate logout"])]
    Logout {
        /// HTTPS address of the cluster. The default is that of your current login.
        url: Option<String>,
    },
    /// Show your identity, spend, budgets, runs and recent denials.
    ///
    /// With a certificate instead of a login, this shows only the certificate's identity.
    #[command(after_help = examples!["haltgate whoami"])]
    Whoami(RemoteArgs),

    /// Request a verdict for one tool call, as an agent would.
    ///
    /// This needs an agent's API key or certificate. If both are in the environment, it uses the
    /// key. It exits with status 0 for ALLOW, 1 for DENY, 3 if the call needs approval, and 4 if
    /// the cluster is unavailable or a rate limit was exceeded. It does not run the tool or report
    /// an outcome, so the budget reserved for an allowed call is charged when the reservation
    /// expires.
    #[command(after_help = examples![
        r#"haltgate call web_search '{"query": "refunds"}' --cost 0.01"#,
        r#"haltgate call pay '{"amount": 3}' --session ticket-4707 --wait 5m"#,
    ])]
    Call(Box<Call>),
    /// List, inspect and control agent sessions.
    #[command(subcommand, after_help = examples!["haltgate session list", "haltgate session show SESSION"])]
    Session(Session),
    /// Let a paused or tripped run, session or agent continue.
    ///
    /// For a run or a session, this lifts its pause and resets its circuit breaker. Lifting a pause
    /// cancels the calls that are waiting for approval. For an agent or a guard, it resets the
    /// circuit breaker that blocks all of its sessions.
    ///
    /// This never releases the kill switch. If the target is still stopped, the command prints what
    /// to run next. It fails if the target is neither paused nor tripped.
    #[command(after_help = examples![
        "haltgate resume ticket-4707 --reason 'loop fixed'",
        "haltgate resume org/acme/agent/bot-1 --reason 'loop fixed'",
    ])]
    Resume(Resume),
    /// Review and decide calls that are waiting for approval.
    #[command(subcommand, after_help = examples!["haltgate approvals list", "haltgate approvals approve APPROVAL"])]
    Approvals(Approvals),
    /// Open the web console in your browser.
    ///
    /// This serves the console on a loopback port until you press Ctrl+C, and signs one browser in
    /// with the identity of your certificate. It needs only the cluster's gRPC port, so it also works
    /// through `kubectl port-forward`. With a login, it opens the cluster's own console and exits.
    #[command(after_help = examples![
        "haltgate console",
        "haltgate console --no-browser --port 7000",
        "haltgate console --link",
    ])]
    Console(Console),
    /// Check a coding agent's tool call from its hook.
    ///
    /// The coding agent runs this command before and after each tool, with an event on standard
    /// input. The command blocks the tool if the call is not allowed or if any error occurs. It
    /// uses the local node unless a cluster is configured. See `haltgate docs hooks`.
    #[command(after_help = examples![
        "haltgate hook claude-code",
        "haltgate hook codex --wait 90s --url https://10.0.0.1:8443 --ca ca.crt --api-key-file bot.key",
    ])]
    Hook(Hook),
    /// Apply budgets, policies and the kill switch to requests for LLM providers.
    ///
    /// This serves the APIs of OpenAI, Anthropic and Gemini, and runs in the foreground. Clients
    /// authenticate with a Haltgate API key. If OPENAI_API_KEY, ANTHROPIC_API_KEY or GEMINI_API_KEY
    /// is set, the proxy sends that key to the provider. Otherwise it forwards the client's own
    /// credential. See `haltgate docs proxy`.
    #[command(after_help = examples![
        "haltgate proxy",
        "haltgate proxy --config proxy.toml --listen 0.0.0.0:4000",
        "haltgate proxy --relay-to https://llm.example.com --api-key-file token",
    ])]
    Proxy(Proxy),
    /// Check the tool calls to a Model Context Protocol (MCP) server.
    ///
    /// Configure the client to use this command or its address in place of the server. A call
    /// reaches the server only if it is allowed, and a tool whose definition has changed is disabled
    /// until you accept it. This uses the cluster in `--url` if one is set, and otherwise a local
    /// node. See `haltgate docs mcp`.
    #[command(after_help = examples![
        "haltgate mcp --name files -- npx @modelcontextprotocol/server-filesystem .",
        "haltgate mcp --name crm --listen 127.0.0.1:7080 --upstream https://crm.example/mcp",
        "haltgate mcp review files",
    ])]
    Mcp(Mcp),
    /// Serve clients of the SHACKLE protocol (SP/1.0) on Unix sockets.
    ///
    /// The sidecar runs in the foreground on the agents' machine and holds the cluster credential.
    /// It identifies each agent by the user or group ID of its process. If you use the reference
    /// client, create it with `fallback_mode=False`, or it may run tools while the sidecar is down.
    /// See `haltgate docs migrate`.
    #[command(after_help = examples![
        "haltgate sidecar",
        "haltgate sidecar --config sidecar.toml --socket /run/shackle/http.sock --frame-socket /run/shackle/frames.sock",
    ])]
    Sidecar(Sidecar),

    /// Manage and test guards, the limits and policy rules that apply to sessions.
    #[command(subcommand, after_help = examples!["haltgate guard list", "haltgate guard set org/acme guard.toml"])]
    Guard(GuardCommand),
    /// Inspect a shell command, SQL statement, path, URL or email address.
    ///
    /// This runs the same inspectors and policy rules as a node, explains the result, and needs no
    /// cluster. It exits with status 1 if the call would be denied, and with status 3 if it would
    /// need approval or the inspector cannot determine what it does.
    #[command(after_help = examples![
        "haltgate check 'git push --force'",
        "haltgate check sql 'SELECT * FROM users' --dialect postgres",
    ])]
    Check(Check),
    /// Manage budgets and the prices of models.
    #[command(subcommand, after_help = examples!["haltgate budget list", "haltgate budget set developers 10/day --each user"])]
    Budget(BudgetCommand),
    /// Make organizations, budgets and guards match a file, or export them.
    ///
    /// This validates the whole file, prints the differences and applies them. It never resets
    /// spending, and a second run changes nothing. See `haltgate docs apply-a-configuration`.
    #[command(after_help = examples![
        "haltgate apply -f tenants.toml --dry-run",
        "haltgate apply -f tenants.toml --prune --reason 'release 42'",
        "haltgate apply -f tenants.json --check",
        "haltgate apply --export > tenants.toml",
    ])]
    Apply(Apply),
    /// Show cost, tokens and verdicts by agent, model or tool.
    ///
    /// Amounts are in US dollars, and the most expensive row is first. Hourly totals are kept for
    /// 14 days and daily totals for 400 days. See `haltgate docs report-usage`.
    #[command(after_help = examples![
        "haltgate usage --by agent --since 30d",
        "haltgate usage --by agent,model --since yesterday --until today",
        "haltgate usage org/acme --per day --since 2026-03-01 --until 2026-04-01 --csv",
    ])]
    Usage(Usage),

    /// Engage, release and test the kill switch.
    #[command(subcommand, after_help = examples![
        "haltgate kill engage org/acme --reason 'runaway spend'",
        "haltgate kill list",
    ])]
    Kill(Kill),
    /// Send notifications about approvals, budgets and halts to Slack or a webhook.
    #[command(subcommand, after_help = examples![
        "haltgate channel set finance https://hooks.slack.com/services/T0/B0/XXXX",
        "haltgate channel test finance",
    ])]
    Channel(Box<ChannelCommand>),

    /// Read, export and verify the audit log.
    #[command(subcommand, after_help = examples![
        "haltgate audit export --to audit.jsonl",
        "haltgate audit verify audit.jsonl --keys keys.json",
    ])]
    Audit(Audit),

    /// Manage API keys, issuers and certificates.
    #[command(subcommand, after_help = examples!["haltgate access api-key issue org/acme/agent/bot-1"])]
    Access(Access),
    /// Create, change, back up and restore a cluster.
    #[command(subcommand, after_help = examples!["haltgate cluster members", "haltgate cluster backup ./backups"])]
    Cluster(Cluster),
    /// Run a node in the foreground.
    #[command(after_help = examples![
        "haltgate server --config /etc/haltgate/node.toml",
        "haltgate server --config /etc/haltgate/node.toml --check",
    ])]
    Server(Server),
    /// Show the status of the cluster, or of your organization.
    ///
    /// This lists everything that is blocked now, with the command that lifts it. With a cluster-wide
    /// role, it also shows the state of a node and its cluster. If you belong to an organization, it
    /// counts that organization's sessions and pending approvals.
    ///
    /// With a cluster-wide role, it exits with status 7 if a member is unreachable or not ready, or
    /// if there is no leader. With `--local`, only the readiness of the queried node counts. Halts
    /// and warnings do not affect the exit status.
    #[command(after_help = examples!["haltgate status", "haltgate status --local --endpoints 10.0.0.2:9000"])]
    Status(Status),
    /// Check whether the node on this machine is ready.
    ///
    /// Use this as the health check of a container or service manager. It exits with status 4 if
    /// the node is not ready to answer calls.
    #[command(after_help = examples!["haltgate probe --config /etc/haltgate/node.toml"])]
    Probe(Probe),
    /// Run a component of the Helm chart.
    ///
    /// The chart's pods run these commands. See `haltgate docs kubernetes`.
    #[command(subcommand, after_help = examples!["haltgate kubernetes renew --name haltgate"])]
    Kubernetes(Kubernetes),

    /// Control the process of the local node that `haltgate run` uses.
    ///
    /// The node starts when a command needs it. Its data is in `$XDG_STATE_HOME/haltgate`, which is
    /// `~/.local/state/haltgate` by default. To administer it, use `--context local`.
    #[command(subcommand, after_help = examples!["haltgate local-node stop"])]
    LocalNode(LocalNode),
    /// Run the node that an SDK starts in local mode.
    ///
    /// The node serves one program on a Unix socket. It prints one line of JSON with its address
    /// and credentials, and exits when its standard input closes or its parent exits. See
    /// `haltgate docs private-node`.
    #[command(after_help = examples!["haltgate private-node", "haltgate private-node --data-dir ./state --console"])]
    PrivateNode(PrivateNode),
    /// Run the LLM proxy that an SDK or `haltgate run` starts.
    ///
    /// The proxy serves one program, and reads its settings from standard input. See
    /// `haltgate docs sdk-proxy-protocol`.
    #[command(after_help = examples!["haltgate private-proxy"])]
    PrivateProxy,
    /// Check the decision logic against SP/1.0 test vectors.
    ///
    /// SP/1.0 is the protocol that Haltgate implements.
    #[command(subcommand, after_help = examples!["haltgate conformance run vectors.json"])]
    Conformance(Conformance),
    /// Print a page of the documentation, or list the pages.
    #[command(after_help = examples!["haltgate docs guard-file"])]
    Docs {
        /// Name of the page.
        page: Option<String>,
    },
    /// Print a shell completion script.
    #[command(after_help = examples!["haltgate completions bash > /etc/bash_completion.d/haltgate"])]
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages to a directory.
    #[command(after_help = examples!["haltgate man /usr/local/share/man/man1"])]
    Man {
        /// Existing directory to write the pages to.
        dir: PathBuf,
    },
}

/// The help heading of the options in [`RemoteArgs`].
const CONNECTION_HEADING: &str = "Connection options";

// The options that select a cluster and the certificate or login to present to it.
#[derive(Debug, Clone, Args)]
pub struct RemoteArgs {
    /// Comma-separated gRPC addresses of the nodes.
    #[arg(long, env = "HALTGATE_ENDPOINTS", value_name = "HOST:PORT", help_heading = CONNECTION_HEADING)]
    #[arg(value_delimiter = ',', default_value = "127.0.0.1:9000")]
    pub endpoints: Vec<String>,
    /// CA certificates for verifying the nodes (PEM).
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE", help_heading = CONNECTION_HEADING)]
    #[arg(required_unless_present = "login")]
    pub ca: Option<PathBuf>,
    /// Your client certificate (PEM).
    #[arg(long, env = "HALTGATE_CERT", value_name = "FILE", help_heading = CONNECTION_HEADING)]
    #[arg(required_unless_present = "login")]
    pub cert: Option<PathBuf>,
    /// Private key of your client certificate (PEM).
    #[arg(long, env = "HALTGATE_KEY", value_name = "FILE", help_heading = CONNECTION_HEADING)]
    #[arg(required_unless_present = "login")]
    pub key: Option<PathBuf>,
    /// URL of the saved login to use instead of a certificate.
    #[arg(long, hide = true, value_parser = parse_login)]
    pub login: Option<Arc<SavedLogin>>,
    /// Timeout for each request, such as `10s` or `250ms`.
    #[arg(long, value_name = "DURATION", help_heading = CONNECTION_HEADING)]
    #[arg(default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Returns a function for `mut_args` that makes the credentials in [`RemoteArgs`] optional if `flag`
/// is given. The command must not connect with them in that case.
fn credentials_optional_with(flag: &'static str) -> impl Fn(clap::Arg) -> clap::Arg {
    move |argument| match argument.get_id().as_str() {
        "ca" | "cert" | "key" => argument.required_unless_present(flag),
        _ => argument,
    }
}

#[derive(Debug, Args)]
pub struct OwnerArgs {
    /// Owner of the objects: `cluster` or `organization`. The default is the one that you belong to.
    #[arg(long, value_parser = |text: &str| Owner::from_name(text).ok_or(FormatError("cluster or organization")))]
    pub owner: Option<Owner>,
}

// The properties of a call, other than its cost, that budgets count.
#[derive(Debug, Args)]
pub struct ModelUsageArgs {
    /// Name of the model that the call uses.
    #[arg(long)]
    pub model: Option<String>,
    /// Estimated number of input and output tokens.
    #[arg(long, value_name = "N")]
    pub tokens: Option<u64>,
}

/// An argument value has the wrong format. The field describes the expected format.
#[derive(Debug, thiserror::Error)]
#[error("expected {0}")]
pub struct FormatError(&'static str);

/// Parses `KEY=VALUE`.
fn parse_pair(text: &str) -> Result<(String, String), FormatError> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        Some(_) | None => Err(FormatError("a name and a value separated by `=`")),
    }
}

/// Parses a duration such as `250ms`, `10s` or `30d`. A number without a unit means seconds.
pub fn parse_duration(text: &str) -> Result<Duration, FormatError> {
    haltgate_terminal::parse_duration(text).ok_or(FormatError("a duration such as 250ms, 10s, 5m, 2h or 30d"))
}

#[cfg(test)]
mod tests {
    use super::parse_duration;

    #[test]
    fn durations_are_parsed_with_their_unit() {
        for (text, millis) in [
            ("250ms", Some(250)),
            ("10s", Some(10_000)),
            ("3", Some(3_000)),
            ("2m", Some(120_000)),
            ("5h", Some(18_000_000)),
            ("5d", Some(432_000_000)),
            ("x", None),
            ("5x", None),
            ("10M", None),
            ("", None),
        ] {
            assert_eq!(parse_duration(text).ok().map(|d| d.as_millis()), millis, "{text}");
        }
    }
}

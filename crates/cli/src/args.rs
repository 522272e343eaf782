//! The command line: every command, flag and default.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

mod audit;
mod authorities;
mod budget;
mod console;
mod guards;
pub mod nodes;

pub use audit::{
    Audit, AuditKey, Breakers, Conformance, Explain, ServeWitness, TakeCheckpoint, VerifyAudit, Witness,
};
pub use authorities::{Authorities, SetAuthorities};
pub use budget::{Budget, Meter, SetMeter};
pub use console::{Console, EndConsole};
pub use guards::{Bundle, Check, CheckPolicy, Guard, Policy, Preset, Tools};
pub use nodes::{
    ActivateVersion, Dev, Doctor, Drain, Join, LocalCluster, Members, OfNode, OnMember, Pki, Probe, Server,
    Status,
};

/// Decides, before it runs, whether an AI agent's tool call may run.
#[derive(Debug, Parser)]
#[command(
    name = "haltgate",
    version,
    arg_required_else_help = true,
    after_help = "Exit codes: 0 done or allowed, 1 refused, denied or failed, 2 usage, 3 needs a human, 4 unavailable, 5 nothing vouches \
                  for it, 6 stopped, but nothing of that name is there."
)]
pub struct Cli {
    /// How results are printed.
    #[arg(long, global = true, value_enum, default_value_t = Output::Table)]
    pub output: Output,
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
    /// Shows it all on three local nodes: a runaway agent stopped, the leader killed, the record verified.
    Demo,
    /// Runs one node with its data in a directory, certificates made, ready to use.
    Dev(Dev),
    /// Runs one node of a cluster in the foreground.
    Server(Server),
    /// Asks this machine's node whether it can decide; ends with 4 where it cannot. For containers and service managers.
    Probe(Probe),
    /// Writes configurations and certificates of a cluster on this machine; starts nothing.
    LocalCluster(LocalCluster),
    /// Forms the cluster from the members in a node's configuration.
    Init(OfNode),
    /// Takes a new node into a running cluster, and waits until it votes.
    Join(Join),
    /// Lists the members, makes one vote, or removes one.
    Members(Members),
    /// Shows what a node knows of itself and its cluster.
    Status(Status),
    /// Looks for what nobody complains of yet: clocks, certificates, keys, disks, quorums, guards that only observe, hooks that fail
    /// open. Says nothing where nothing is found, else ends with 1.
    Doctor(Doctor),
    /// Hands a node's leadership to another.
    Drain(Drain),
    /// Goes on with a newer version of the rules, after every node runs a release that has it. There is no way back.
    ActivateVersion(ActivateVersion),
    /// Writes the cluster's state and its audit log into a folder.
    Backup(nodes::Backup),
    /// Begins a new cluster with a backup, on this machine and with everything halted (docs/runbooks/restore.md).
    Restore(nodes::Restore),
    /// Makes and shows certificates, for development and small installations.
    #[command(subcommand)]
    Pki(Pki),
    /// Asks once whether a call may run. An allowed call is not settled: its hold is charged when it expires.
    Call(Call),
    /// Sessions of agents.
    #[command(subcommand)]
    Session(Session),
    /// Certificates that no longer count.
    #[command(subcommand)]
    Identity(Identity),
    /// Whose certificates sign orders, and who has to sign.
    #[command(subcommand)]
    Authorities(Authorities),
    /// Keys of agents that have no certificate.
    #[command(subcommand)]
    Key(Key),
    /// Prints a link that opens the console in a browser, as whoever the certificate names; once, within a minute.
    Console(Console),
    /// Budgets of organizations, agents and sessions.
    #[command(subcommand)]
    Budget(Budget),
    /// Guards: the limits sessions run under.
    #[command(subcommand)]
    Guard(Guard),
    /// What a call would get, and why; nothing is written.
    #[command(subcommand)]
    Policy(Policy),
    /// Inspects a command, a statement, a path, a URL or an address, without a server. Ends with 1 where it would be denied,
    /// with 3 where a person would be asked or nobody can tell.
    Check(Check),
    /// The kill switch.
    #[command(subcommand)]
    Kill(Kill),
    /// Stops one node of this machine, with no leader, network or certificate; kept until it is lifted.
    Panic(Panic),
    /// Questions to people about held calls.
    #[command(subcommand)]
    Approvals(Approvals),
    /// The audit log.
    #[command(subcommand)]
    Audit(Audit),
    /// Somebody outside the cluster who signs that its audit log only grows (docs/auditing/witnesses.md).
    #[command(subcommand)]
    Witness(Witness),
    /// Says what an audit entry was made from, and decides a verdict again. Ends with 1 where that gives another.
    Explain(Explain),
    /// The loop breakers, on what agents did before.
    #[command(subcommand)]
    Breakers(Breakers),
    /// The published vectors of SP/1.0.
    #[command(subcommand)]
    Conformance(Conformance),
    /// For agents whose client runs a command before each tool call.
    #[command(subcommand)]
    Hook(Hook),
    /// Prints the contract of the HTTP paths, as OpenAPI 3.1.
    Openapi,
    /// Measures three nodes that it starts itself (docs/internals/benchmark-method.md).
    Bench(Bench),
    /// Prints the completions of a shell.
    Completions { shell: clap_complete::Shell },
    /// Writes the manual pages into a directory.
    Man { dir: PathBuf },
}

// Which cluster, and as whom. No doc comment: clap would show it as the help of every command.
#[derive(Debug, Clone, Args)]
pub struct Remote {
    /// Addresses of nodes, separated by commas.
    #[arg(
        long,
        env = "HALTGATE_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:9000"
    )]
    pub endpoints: Vec<String>,
    /// The authorities that nodes' certificates come from (PEM).
    #[arg(long, env = "HALTGATE_CA")]
    pub ca: PathBuf,
    /// The certificate that says who asks (PEM).
    #[arg(long, env = "HALTGATE_CERT")]
    pub cert: PathBuf,
    /// Its key (PEM).
    #[arg(long, env = "HALTGATE_KEY")]
    pub key: PathBuf,
    /// How long the command may take, such as `10s` or `250ms`.
    #[arg(long, default_value = "10s", value_parser = duration)]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct Call {
    #[command(flatten)]
    pub remote: Remote,
    /// The session; a new one is opened when left out.
    #[arg(long)]
    pub session: Option<String>,
    /// The organization that the certificate belongs to.
    #[arg(long)]
    pub org: Option<String>,
    /// The agent that the certificate belongs to.
    #[arg(long)]
    pub agent: Option<String>,
    /// The tool.
    pub tool: String,
    /// The named guard that a new session runs under.
    #[arg(long)]
    pub guard: Option<String>,
    /// Tags of the call, which rules may look at.
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub tag: Vec<(String, String)>,
    /// Its parameters, a JSON object.
    #[arg(default_value = "{}")]
    pub params: String,
    /// The expected cost in dollars, such as `0.01`.
    #[arg(long)]
    pub cost: Option<String>,
    #[command(flatten)]
    pub metered: Metered,
    /// The call's number in its session.
    #[arg(long, default_value_t = 1)]
    pub number: u64,
    /// The nonce; made from the request id when left out.
    #[arg(long)]
    pub nonce: Option<u64>,
    /// The request id; the same command line with the same id is the same call, asked again. Drawn when left out.
    #[arg(long)]
    pub request_id: Option<String>,
    /// The approval that this call follows.
    #[arg(long, value_name = "ID")]
    pub approval: Option<String>,
    /// Waits so long for people where they are asked, such as `5m`, and goes on as they decide.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub wait: Option<Duration>,
}

// What meters count of a call besides its cost.
#[derive(Debug, Args)]
pub struct Metered {
    /// The model that the call is for.
    #[arg(long)]
    pub model: Option<String>,
    /// The tokens that it is expected to use, in and out.
    #[arg(long)]
    pub tokens: Option<u64>,
}

#[derive(Debug, Subcommand)]
pub enum Session {
    /// Opens a session, as its agent.
    Register {
        #[command(flatten)]
        remote: Remote,
        /// The organization that the certificate belongs to.
        #[arg(long)]
        org: String,
        /// The agent that the certificate belongs to.
        #[arg(long)]
        agent: String,
        /// The named guard to run under.
        #[arg(long)]
        guard: Option<String>,
    },
    /// Lists sessions of `org/ORG` or `org/ORG/agent/AGENT`.
    List {
        #[command(flatten)]
        remote: Remote,
        /// `org/ORG` or `org/ORG/agent/AGENT`; all in reach when left out.
        #[arg(default_value = "")]
        scope: String,
    },
    /// Shows one: status, circuit, budget, guards, counters.
    Show(OnSession),
    /// Shows what it has touched; with --clear, takes labels off it and off its agent.
    Labels(SessionLabels),
    /// Closes a tripped circuit, a session's or what is latched for an agent or below a guard.
    Reset(ResetCircuit),
    /// Stops deciding its calls until it is resumed.
    Pause(ActOnSession),
    /// Lifts a pause; a call that waited for a person is cancelled.
    Resume(ActOnSession),
    /// Ends it for good; what it holds is settled by its guard's policy.
    Terminate(ActOnSession),
}

#[derive(Debug, Args)]
pub struct OnSession {
    #[command(flatten)]
    pub remote: Remote,
    /// The session, as `session list` shows it.
    pub session: String,
}

#[derive(Debug, Args)]
pub struct SessionLabels {
    #[command(flatten)]
    pub on: OnSession,
    /// These labels, separated by commas; all where none is named.
    #[arg(long, num_args = 0..=1, value_delimiter = ',', requires = "justification")]
    pub clear: Option<Vec<String>>,
    /// Why; it stands in the audit log.
    #[arg(long, alias = "reason", requires = "clear")]
    pub justification: Option<String>,
}

#[derive(Debug, Args)]
pub struct ActOnSession {
    #[command(flatten)]
    pub remote: Remote,
    /// The session, as `session list` shows it.
    pub session: String,
    /// Why; it stands in the audit log.
    #[arg(long, alias = "reason")]
    pub justification: String,
}

#[derive(Debug, Args)]
pub struct ResetCircuit {
    #[command(flatten)]
    pub remote: Remote,
    /// The session, as `session list` shows it.
    #[arg(required_unless_present = "scope", conflicts_with = "scope")]
    pub session: Option<String>,
    /// `org/ORG/agent/AGENT` or `org/ORG/guard/GUARD`: what tripped there stays stopped though its session is gone.
    #[arg(long)]
    pub scope: Option<String>,
    /// Why; it stands in the audit log.
    #[arg(long, alias = "reason")]
    pub justification: String,
}

#[derive(Debug, Subcommand)]
pub enum Identity {
    /// Cuts a certificate off on every node, open streams included.
    Revoke {
        #[command(flatten)]
        remote: Remote,
        /// Whom it names (`org/ORG/ROLE/NAME`, `cluster/ROLE/NAME`, `node/ID`), or the one certificate: `serial/HEX` or
        /// `spki/HEX`, as `pki inspect` shows them.
        identity: String,
        /// Why; it stands in the audit log.
        #[arg(long, alias = "justification")]
        reason: String,
        /// Taking it back shall need two people.
        #[arg(long)]
        two_person: bool,
    },
    /// Lets it count again.
    Restore {
        #[command(flatten)]
        remote: Remote,
        /// As `identity list` shows it.
        identity: String,
        /// Why; it stands in the audit log.
        #[arg(long, alias = "reason")]
        justification: String,
    },
    /// Lists what is revoked.
    List {
        #[command(flatten)]
        remote: Remote,
    },
}

#[derive(Debug, Subcommand)]
pub enum Key {
    /// Makes one, and shows it this once.
    Issue {
        #[command(flatten)]
        remote: Remote,
        /// Whom it speaks for: `org/ORG/agent/AGENT`, or `org/ORG/sidecar/NAME` with its agents.
        identity: String,
        /// Agents of a sidecar: a name, or `bot-*` for all that begin so.
        #[arg(long, value_delimiter = ',')]
        agents: Vec<String>,
        /// How long it holds: an hour to 400 days.
        #[arg(long, default_value = "30d", value_parser = duration)]
        ttl: Duration,
    },
    /// Takes one back: once this has returned, no node allows anything under it.
    Revoke {
        #[command(flatten)]
        remote: Remote,
        /// As `key list` shows it: the letters between `hg_` and the next `_`.
        id: String,
        /// Why; it stands in the audit log.
        #[arg(long, alias = "justification")]
        reason: String,
    },
    /// Lists those that hold, without their secrets.
    List {
        #[command(flatten)]
        remote: Remote,
    },
}

#[derive(Debug, Subcommand)]
pub enum Hook {
    /// Reads an event of Claude Code from standard input. Ends with 2 where the tool may not run, whatever the reason.
    ClaudeCode(ClaudeCode),
}

#[derive(Debug, Args)]
pub struct ClaudeCode {
    /// Nodes such as `https://10.0.0.1:8443`, or a socket such as `unix:///run/haltgate.sock`, separated by commas; the first that
    /// answers decides.
    #[arg(long, env = "HALTGATE_URL", value_delimiter = ',')]
    pub url: Vec<String>,
    /// The authorities that nodes' certificates come from (PEM). A socket needs none.
    #[arg(long, env = "HALTGATE_CA")]
    pub ca: Option<PathBuf>,
    /// The agent's key (`haltgate key issue`).
    #[arg(long, env = "HALTGATE_API_KEY", hide_env_values = true)]
    pub api_key: String,
    /// How long the answer may wait for people.
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub wait: Duration,
    /// How long it may take in all: less than the hook's own `timeout`, after which the tool would run.
    #[arg(long, default_value = "25s", value_parser = duration)]
    pub deadline: Duration,
}

/// How hard a scope is stopped.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum KillMode {
    /// Nothing is allowed.
    Halt,
    /// Whatever would be allowed is asked for.
    Pause,
    /// No new sessions.
    Drain,
}

/// Questions to people about held calls.
#[derive(Debug, Subcommand)]
pub enum Approvals {
    /// Lists what is open.
    List {
        #[command(flatten)]
        remote: Remote,
        /// Those of the last hour that are over, too.
        #[arg(long)]
        all: bool,
    },
    /// Shows one, with the parameters of the call.
    Show {
        #[command(flatten)]
        remote: Remote,
        approval: String,
    },
    /// Lets the call run, once.
    Approve {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Refuses the call.
    Reject {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Lets another call run in its place, once: same tool, other parameters.
    Modify {
        #[command(flatten)]
        decide: DecideApproval,
        /// The parameters as JSON text.
        #[arg(long)]
        params: String,
    },
    /// Puts the question off; it stays open.
    Defer {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Hands the question up; it stays open.
    Escalate {
        #[command(flatten)]
        decide: DecideApproval,
    },
    /// Prints what is open, then every change.
    Watch {
        #[command(flatten)]
        remote: Remote,
    },
}

#[derive(Debug, Args)]
pub struct Panic {
    /// The configuration of the node.
    #[arg(long, env = "HALTGATE_CONFIG")]
    pub config: PathBuf,
    /// Lets the node go on.
    #[arg(long)]
    pub lift: bool,
    /// Only says how it stands.
    #[arg(long, conflicts_with = "lift")]
    pub show: bool,
}

#[derive(Debug, Args)]
pub struct DecideApproval {
    #[command(flatten)]
    pub remote: Remote,
    pub approval: String,
    /// Recorded with the decision, and told to the agent.
    #[arg(long, default_value = "", aliases = ["reason", "justification"])]
    pub note: String,
    /// The digest that `show` printed: decide only about what was seen then. Without it, about what stands now.
    #[arg(long)]
    pub info_digest: Option<String>,
    /// Approve although no node has the call's arguments, by their digest alone.
    #[arg(long)]
    pub unseen: bool,
}

#[derive(Debug, Subcommand)]
pub enum Kill {
    /// Stops everything at and below a scope: `global`, `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD`,
    /// `session/SESSION`. Ends with 6 where nothing of that name is there.
    Engage {
        #[command(flatten)]
        remote: Remote,
        /// `global`, `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`.
        scope: String,
        /// Why; agents and the audit log are told.
        #[arg(long, alias = "justification")]
        reason: String,
        /// An incident's number, for the record.
        #[arg(long, default_value = "")]
        ticket: String,
        /// How hard; a stronger mode that is in force stays.
        #[arg(long, value_enum, default_value = "halt")]
        mode: KillMode,
        /// How long a drain lasts, such as `10m`; without it until it is released.
        #[arg(long, value_parser = duration)]
        ttl: Option<Duration>,
        /// Its release shall need two people.
        #[arg(long)]
        two_person: bool,
    },
    /// Runs the real path on a probe session, and shows how long each node took to deny.
    Drill {
        #[command(flatten)]
        remote: Remote,
    },
    /// Lifts it, by an admin. Ends with 3 where another person has to release it, too.
    Release {
        #[command(flatten)]
        remote: Remote,
        /// `global`, `org/ORG`, `org/ORG/agent/AGENT`, `org/ORG/guard/GUARD` or `session/SESSION`.
        scope: String,
        /// Why; it stands in the audit log.
        #[arg(long, alias = "reason")]
        justification: String,
        /// An incident's number, for the record.
        #[arg(long, default_value = "")]
        ticket: String,
    },
    /// Lists what is stopped, how, by whom, and how far each node has come.
    List {
        #[command(flatten)]
        remote: Remote,
    },
}

#[derive(Debug, Args)]
pub struct Bench {
    /// Spread over the three nodes.
    #[arg(long, default_value_t = 64)]
    pub connections: u32,
    /// How long the clock runs.
    #[arg(long, default_value_t = 8)]
    pub seconds: u64,
    /// Calls before the clock starts.
    #[arg(long, default_value_t = 2)]
    pub warmup_seconds: u64,
    /// 1 to 4: the repeat, which changes the requests and their nonces.
    #[arg(long, default_value_t = 1)]
    pub repeat: u64,
    /// Each connection asks in one `PreExecStream`, with so many questions under way; 0: one request after another.
    #[arg(long, default_value_t = 0)]
    pub stream: usize,
    /// Calls a second of all connections together, whether or not answers come: a call's latency counts from when it was
    /// due, and refusals are counted apart. 0: each connection asks as soon as it was answered.
    #[arg(long, default_value_t = 0, conflicts_with = "stream")]
    pub rate: u32,
    /// Sessions that are registered first, and never call.
    #[arg(long, default_value_t = 0)]
    pub idle: u64,
    /// All healthy calls are of one session.
    #[arg(long)]
    pub hot: bool,
    /// Calls bring 200 bytes of arguments, a shell command among them, in the place of a digest.
    #[arg(long)]
    pub arguments: bool,
    /// The same under the presets `content` and `flow`, with the command inspected and a label gained by each call.
    #[arg(long)]
    pub presets: bool,
    /// Asks the nodes' health service instead, which decides nothing: what the way there and back costs.
    #[arg(long, conflicts_with = "stream")]
    pub echo: bool,
}

/// Reads `KEY=VALUE`.
fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        Some(_) | None => Err(format!("{text:?} is not like env=production")),
    }
}

/// Reads `250ms`, `10s`, `5m`, `12h`.
fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: u64 = number
        .parse()
        .map_err(|_| format!("{text:?} is not like 250ms, 10s or 5m"))?;
    match unit {
        "ms" => Ok(Duration::from_millis(number)),
        "" | "s" => Ok(Duration::from_secs(number)),
        "m" => Ok(Duration::from_secs(number.saturating_mul(60))),
        "h" => Ok(Duration::from_secs(number.saturating_mul(3_600))),
        "d" => Ok(Duration::from_secs(number.saturating_mul(86_400))),
        _ => Err(format!("{text:?} is not like 250ms, 10s or 5m")),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::{Cli, duration};

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn durations_are_read_with_their_unit() {
        for (text, millis) in [
            ("250ms", Some(250)),
            ("10s", Some(10_000)),
            ("3", Some(3_000)),
            ("2m", Some(120_000)),
            ("x", None),
            ("5h", Some(18_000_000)),
            ("5d", Some(432_000_000)),
            ("5w", None),
            ("", None),
        ] {
            assert_eq!(duration(text).ok().map(|d| d.as_millis()), millis, "{text}");
        }
    }
}

//! Arguments of `kill`.
//!
//! Engaging the kill switch creates a halt, which stops the agents in a scope on all nodes. An
//! emergency stop affects only one node, and works even if the cluster has no leader.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::detector::Detector;
use super::{RemoteArgs, credentials_optional_with, parse_duration};

#[derive(Debug, Subcommand)]
pub enum Kill {
    /// Stop all agents in a scope.
    ///
    /// If the cluster is unavailable, the command keeps trying until it is interrupted.
    ///
    /// If the scope matches no session, budget or guard, the halt is still recorded, but the
    /// command exits with status 6 because the name may be misspelled.
    ///
    /// A halt of a session applies to its run, which includes later sessions with the same session
    /// key. An agent that uses a new key starts a new run. To stop that too, halt the agent.
    #[command(after_help = examples![
        "haltgate kill engage org/acme --reason 'runaway spend' --incident INC-7",
        "haltgate kill engage global --mode drain --ttl 10m --reason maintenance",
        "haltgate kill engage global --all-contexts --reason 'compromised tool'",
    ])]
    Engage(EngageKill),
    /// Release the kill switch for a scope.
    ///
    /// This needs the admin role. It exits with status 3 if a second person must also run it.
    #[command(after_help = examples!["haltgate kill release org/acme --reason 'agent fixed'"])]
    Release(ReleaseKill),
    /// List the active halts and the open circuit breakers.
    ///
    /// For each halt, the list shows whether every node has applied it. In JSON output, an open
    /// circuit breaker has the state `circuit_open`.
    #[command(after_help = examples!["haltgate kill list"])]
    List(RemoteArgs),
    /// Test the kill switch without affecting any agent.
    ///
    /// This halts a probe session and reports how long each node took to deny its calls.
    #[command(after_help = examples!["haltgate kill drill"])]
    Drill(RemoteArgs),
    /// Make the node on this machine refuse every call.
    ///
    /// This works through the node's data directory, so it needs no leader, network or certificate.
    /// It affects only this node, and stays in effect across restarts until you run it again with
    /// `--lift`. To stop agents on all nodes, use `haltgate kill engage`.
    #[command(after_help = examples![
        "haltgate kill emergency-stop --config /etc/haltgate/node.toml",
        "haltgate kill emergency-stop --config /etc/haltgate/node.toml --lift",
    ])]
    EmergencyStop(EmergencyStop),
    /// Manage detectors, which are programs that read the audit log and can stop agents.
    #[command(subcommand, after_help = examples![
        "haltgate kill detector set spend-rate org/acme --every 5m",
        "haltgate kill detector integrity org/acme/agent/bot-1",
    ])]
    Detector(Detector),
}

#[derive(Debug, Args)]
#[command(mut_args(credentials_optional_with("all_contexts")))]
pub struct EngageKill {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// `global`, `org/ORG`, `org/ORG/team/TEAM`, `org/ORG/user/USER`, `org/ORG/agent/AGENT`,
    /// `org/ORG/guard/GUARD`, `session/SESSION` or `org/ORG/agent/AGENT/run/KEY`.
    pub scope: String,
    /// Reason to send to the agents and record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: String,
    /// Incident ID to record in the audit log.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    pub incident: String,
    /// What to stop. If a stricter mode is already engaged, it stays in effect.
    #[arg(long, value_enum, default_value = "halt")]
    pub mode: KillMode,
    /// End `--mode drain` automatically after this time, such as `10m`. By default it lasts
    /// until it is released.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Require two different users to release this halt.
    #[arg(long)]
    pub two_person: bool,
    /// Engage the kill switch in the clusters of all saved contexts at the same time. The command
    /// fails unless every cluster confirms it.
    #[arg(long)]
    pub all_contexts: bool,
    /// Fail after `--timeout` if the cluster is unavailable, instead of trying until interrupted.
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, Args)]
pub struct ReleaseKill {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// `global`, `org/ORG`, `org/ORG/team/TEAM`, `org/ORG/user/USER`, `org/ORG/agent/AGENT`,
    /// `org/ORG/guard/GUARD`, `session/SESSION` or `org/ORG/agent/AGENT/run/KEY`.
    pub scope: String,
    #[command(flatten)]
    pub owner: super::OwnerArgs,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: String,
    /// Incident ID to record in the audit log.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    pub incident: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum KillMode {
    /// Deny every call.
    Halt,
    /// Make every call wait until the halt is released, even an approved one.
    Pause,
    /// Reject new sessions, and let existing sessions continue.
    Drain,
}

#[derive(Debug, Args)]
pub struct EmergencyStop {
    /// The node's configuration file.
    #[arg(long, env = "HALTGATE_CONFIG", value_name = "FILE")]
    pub config: PathBuf,
    /// Lift the emergency stop.
    #[arg(long)]
    pub lift: bool,
    /// Show whether the emergency stop is engaged, without changing it.
    #[arg(long, conflicts_with = "lift")]
    pub show: bool,
}

//! Commands about nodes and their certificates.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::{Remote, duration};

#[derive(Debug, Args)]
pub struct Dev {
    /// Where data and certificates live; made when missing.
    #[arg(default_value = "haltgate-dev")]
    pub dir: PathBuf,
    /// The gRPC port; those for peers, metrics and HTTPS follow. 0: ports that are free now. Left out: 9000 to 9002, and 8443
    /// for HTTPS.
    #[arg(long)]
    pub base_port: Option<u16>,
    /// A Unix socket that serves agents of this machine, too.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Keeps no data: the next start begins anew.
    #[arg(long)]
    pub memory: bool,
}

#[derive(Debug, Args)]
pub struct Server {
    /// The node's configuration (docs/reference/configuration.md).
    #[arg(long, env = "HALTGATE_CONFIG")]
    pub config: PathBuf,
    /// Checks the configuration and ends.
    #[arg(long)]
    pub check: bool,
}

#[derive(Debug, Args)]
pub struct Probe {
    /// The node's configuration: where it listens for probes.
    #[arg(long, env = "HALTGATE_CONFIG")]
    pub config: PathBuf,
    /// Whether it runs at all, not whether it can decide.
    #[arg(long)]
    pub live: bool,
}

#[derive(Debug, Args)]
pub struct LocalCluster {
    pub dir: PathBuf,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// The first node's gRPC port; those for peers, metrics and HTTPS follow, the next node's are ten higher. 0: ports that
    /// are free now.
    #[arg(long, default_value_t = 9000)]
    pub base_port: u16,
}

#[derive(Debug, Args)]
pub struct OfNode {
    #[arg(long, env = "HALTGATE_CONFIG")]
    pub config: PathBuf,
    /// How long all members may take to answer.
    #[arg(long, default_value = "60s", value_parser = duration)]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct Join {
    #[command(flatten)]
    pub remote: Remote,
    /// The configuration of the node that joins; it must be running.
    #[arg(long, env = "HALTGATE_CONFIG")]
    pub config: PathBuf,
    /// How long it may take to receive the log.
    #[arg(long, default_value = "60m", value_parser = duration)]
    pub wait: Duration,
}

#[derive(Debug, Args)]
pub struct Members {
    #[command(flatten)]
    pub remote: Remote,
    #[arg(value_enum, default_value = "list")]
    pub action: OnMember,
    /// Of `promote` and `remove`: the member's node id, or its Raft id.
    pub member: Option<u64>,
    /// Of `remove`: why; it stands in the audit log.
    #[arg(long, alias = "reason")]
    pub justification: Option<String>,
    /// Of `remove`: a member that is not there is as good as removed.
    #[arg(long)]
    pub ignore_not_found: bool,
    /// Of `remove`: also where the voters that are left could not decide anything now.
    #[arg(long)]
    pub force: bool,
}

/// What is done with members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnMember {
    /// Shows all.
    List,
    /// Makes a member that only receives the log a voter.
    Promote,
    /// Removes one for good: its data never comes back in.
    Remove,
}

#[derive(Debug, Args)]
pub struct Status {
    #[command(flatten)]
    pub remote: Remote,
    /// This node's own word alone, which is quicker: not what others say, nor what is stopped.
    #[arg(long)]
    pub alone: bool,
    /// Also hashes the node's whole state.
    #[arg(long)]
    pub state_hash: bool,
}

#[derive(Debug, Args)]
pub struct Doctor {
    #[command(flatten)]
    pub remote: Remote,
    /// The key that agents show from here.
    #[arg(long, env = "HALTGATE_API_KEY", hide_env_values = true)]
    pub api_key: Option<String>,
    /// Settings of Claude Code. Left out: this folder's, this person's and this machine's.
    #[arg(long, value_name = "FILE")]
    pub claude_settings: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Drain {
    #[command(flatten)]
    pub remote: Remote,
    /// The Raft id that shall lead; any other voter when left out.
    #[arg(long)]
    pub to: Option<u64>,
}

#[derive(Debug, Args)]
pub struct ActivateVersion {
    #[command(flatten)]
    pub remote: Remote,
    /// The version; the newest that the asked node has when left out.
    pub version: Option<u32>,
}

#[derive(Debug, Args)]
pub struct Backup {
    #[command(flatten)]
    pub remote: Remote,
    /// Made when missing. A backup that is there is never replaced.
    pub folder: PathBuf,
    /// What the one node of `--endpoints` has, without asking others: where the quorum is lost.
    #[arg(long)]
    pub alone: bool,
    /// Without the audit log, which only grows: for whoever keeps it otherwise. A restore does not need it.
    #[arg(long)]
    pub state_only: bool,
}

#[derive(Debug, Args)]
pub struct Restore {
    /// What `haltgate backup` made.
    pub folder: PathBuf,
    /// Reads all of the backup, says what it is, and ends.
    #[arg(long)]
    pub check: bool,
    /// The configuration of the node that the new cluster begins with. Its data directory must be empty.
    #[arg(long, env = "HALTGATE_CONFIG", required_unless_present = "check")]
    pub config: Option<PathBuf>,
    /// Who does it, and why; it stands in the first entry of the new audit log.
    #[arg(long, alias = "reason", required_unless_present = "check")]
    pub justification: Option<String>,
    /// An identity, `serial/HEX` or `spki/HEX` that was revoked after the backup; may be repeated.
    #[arg(long, value_name = "IDENTITY")]
    pub revoke: Vec<String>,
    /// Takes no backup but the one of which `haltgate backup` printed this digest.
    #[arg(long, value_name = "HEX")]
    pub digest: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum Pki {
    /// Makes a certificate authority: `ca.crt` and `ca.key`.
    Init { dir: PathBuf },
    /// Issues a certificate, such as `org/acme/agent/bot-1` or `node/1`.
    Issue(PkiIssue),
    /// Shows whose certificate it is, and until when.
    Inspect { cert: PathBuf },
}

#[derive(Debug, Args)]
pub struct PkiIssue {
    /// The directory that `pki init` made.
    #[arg(long)]
    pub dir: PathBuf,
    /// The identity, a path below the trust domain.
    pub identity: String,
    /// Further identities: the agents a sidecar may speak for, a prefix with `*` at its end.
    #[arg(long)]
    pub agent: Vec<String>,
    /// Names and addresses under which a node is reached.
    #[arg(long)]
    pub host: Vec<String>,
    /// The files' name without ending.
    #[arg(long)]
    pub name: String,
    #[arg(long, default_value_t = 365)]
    pub days: u32,
    /// How long it lasts instead, such as `12h`.
    #[arg(long, conflicts_with = "days", value_parser = duration)]
    pub lasts: Option<Duration>,
    /// Replaces a certificate of that name.
    #[arg(long)]
    pub force: bool,
}

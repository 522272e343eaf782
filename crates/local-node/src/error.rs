//! The failures of the nodes and clusters on this machine.

use std::io;
use std::path::PathBuf;

use haltgate_client::OpenError;
use haltgate_client::remote::RequestError;
use haltgate_server::{ConfigError, RunError};
use haltgate_terminal::{Diagnostic, ExitStatus, FileError};

use crate::pki::PkiError;

/// The reason why a node on this machine cannot be created, started, used or stopped.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the comment on each variant describes its fields")]
pub enum NodeError {
    /// A file or directory cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The credentials or endpoints are unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The certificates cannot be created.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The node's configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node in this process failed to start or had to exit.
    #[error(transparent)]
    Run(#[from] RunError),
    /// Another process has a port of the development node.
    #[error(transparent)]
    DevPortInUse(RunError),
    /// The development node in `dir` has the base port `port`, and not the requested one.
    #[error("{} was created with --base-port {port}", .dir.display())]
    DifferentBasePort { dir: PathBuf, port: u16 },
    /// The development cluster in `dir` has `nodes` nodes, and not the requested number.
    #[error("{} was created with --nodes {nodes}", .dir.display())]
    DifferentNodeCount { dir: PathBuf, nodes: usize },
    /// A development cluster with several nodes cannot keep its data in memory.
    #[error("--memory works only with a single node")]
    ClusterInMemory,
    /// With this base port and number of nodes, a port would exceed 65535.
    #[error("--base-port {base} is too high for {nodes} nodes")]
    BasePortTooHigh { base: u16, nodes: u16 },
    /// There are not enough free ports.
    #[error("cannot find free ports: {0}")]
    NoFreePorts(io::Error),
    /// The path of the Unix socket cannot be made absolute.
    #[error("invalid --socket path: {0}")]
    InvalidSocketPath(io::Error),
    /// The record of a running development node cannot be encoded.
    #[error(transparent)]
    Record(serde_json::Error),
    /// Another private node has locked the data directory.
    #[error("the data directory {} is in use by another node", .0.display())]
    DataDirInUse(PathBuf),
    /// The environment names no state directory.
    #[error("cannot find a directory for the local node")]
    NoStateDir,
    /// The path of this program is unknown.
    #[error("cannot find the haltgate executable: {0}")]
    NoExecutable(io::Error),
    /// The local node's process cannot be created.
    #[error("cannot start the local node: {0}")]
    Spawn(io::Error),
    /// The local node cannot leave the terminal's session.
    #[error("cannot detach from the terminal: {0}")]
    Detach(io::Error),
    /// The local node does not respond. The fields are its last error and the path of its log.
    #[error("the local node did not start: {reason}")]
    NotStarted { reason: String, log: PathBuf },
    /// The local node cannot be stopped while it has users.
    #[error("a run or a command is using the local node")]
    InUse,
    /// The local node's process cannot be signaled.
    #[error("cannot stop the local node: {0}")]
    Stop(io::Error),
    /// This process cannot be replaced with a command for the node.
    #[error("cannot run the command: {0}")]
    Exec(io::Error),
    /// A node's process cannot be set up, started or killed.
    #[error(transparent)]
    Process(io::Error),
    /// The cluster has no client certificate with this name.
    #[error("the local cluster has no client named {0}")]
    UnknownClient(String),
    /// The cluster has no node with this ID.
    #[error("node {0} does not exist")]
    UnknownNode(usize),
    /// The cluster did not elect a leader in time.
    #[error("timed out waiting for a leader")]
    NoLeader,
    /// The node with this ID did not catch up in time.
    #[error("timed out waiting for node {0} to catch up")]
    Lagging(usize),
}

impl Diagnostic for NodeError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::File(error) => error.exit_status(),
            Self::Open(error) => error.exit_status(),
            Self::Request(error) => error.exit_status(),
            Self::Pki(error) => error.exit_status(),
            Self::Config(_)
            | Self::DifferentBasePort { .. }
            | Self::DifferentNodeCount { .. }
            | Self::ClusterInMemory
            | Self::BasePortTooHigh { .. }
            | Self::InvalidSocketPath(_)
            | Self::NoStateDir => ExitStatus::Usage,
            Self::NotStarted { .. } => ExitStatus::Unavailable,
            _ => ExitStatus::Failure,
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Open(error) => return error.hint(),
            Self::Request(error) => return error.hint(),
            Self::Pki(error) => return error.hint(),
            Self::Config(_) => "docs/reference/configuration.md describes every setting",
            // An existing directory keeps its ports, so the hint must name a new one.
            Self::DevPortInUse(_) => {
                "stop the other process, or use free ports with `haltgate dev NEW_DIR --base-port 0`"
            }
            Self::DifferentBasePort { .. } => "use that port or a different directory",
            Self::DifferentNodeCount { .. } => "omit --nodes, or use a different directory",
            Self::DataDirInUse(_) => "stop the program that uses it, or give each program its own directory",
            Self::NoStateDir => "set HOME or XDG_STATE_HOME",
            Self::NotStarted { log, .. } => return Some(format!("its log is {}", log.display())),
            Self::InUse => {
                "end it first; to stop all runs, use `haltgate --context local kill engage global --reason TEXT`"
            }
            _ => return None,
        };
        Some(hint.to_owned())
    }
}

//! The failures of the nodes and clusters on this machine.

use std::io;
use std::path::PathBuf;

use haltgate_client::OpenError;
use haltgate_client::remote::RequestError;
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
    /// With this base port and number of nodes, a port would exceed 65535.
    #[error("--base-port {base} is too high for {nodes} nodes")]
    BasePortTooHigh { base: u16, nodes: u16 },
    /// There are not enough free ports.
    #[error("cannot find free ports: {0}")]
    NoFreePorts(io::Error),
    /// The environment names no state directory.
    #[error("cannot find a directory for the local node")]
    NoStateDir,
    /// The path of this program is unknown.
    #[error("cannot find the haltgate executable: {0}")]
    NoExecutable(io::Error),
    /// The local node's process cannot be created.
    #[error("cannot start the local node: {0}")]
    Spawn(io::Error),
    /// The local node does not respond. The fields are its last error and the path of its log.
    #[error("the local node did not start: {reason}")]
    NotStarted { reason: String, log: PathBuf },
    /// The local node cannot be stopped while it has users.
    #[error("a run or a command is using the local node")]
    InUse,
    /// The local node's process cannot be signaled.
    #[error("cannot stop the local node: {0}")]
    Stop(io::Error),
    /// The cluster has no client certificate with this name.
    #[error("the local cluster has no client named {0}")]
    UnknownClient(String),
}

impl Diagnostic for NodeError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::File(error) => error.exit_status(),
            Self::Open(error) => error.exit_status(),
            Self::Request(error) => error.exit_status(),
            Self::Pki(error) => error.exit_status(),
            Self::BasePortTooHigh { .. } | Self::NoStateDir => ExitStatus::Usage,
            Self::NotStarted { .. } => ExitStatus::Unavailable,
            _ => ExitStatus::Failure,
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Open(error) => return error.hint(),
            Self::Request(error) => return error.hint(),
            Self::Pki(error) => return error.hint(),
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

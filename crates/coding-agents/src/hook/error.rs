//! The failures of the hook. They reach the coding agent as a reply.
//!
//! They have no exit status, because most agents run the tool if the hook exits with 1 or 4.

use std::io;

use haltgate_client::remote::RequestError;
use haltgate_connection::NodeError;
use haltgate_connection::agent_connection::ConnectionError;
use haltgate_protocol::{RpcError, ValidationError};
use haltgate_terminal::input_file::StdinError;
use haltgate_terminal::{Diagnostic as _, FileError};
use tonic::Status;

/// The reason why a call cannot be checked or reported.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// A file or directory cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The local node or its state directory cannot be used.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// Neither a cluster nor the local node can be used.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// A request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The signal handlers cannot be installed.
    #[error(transparent)]
    Signals(io::Error),
    /// The event cannot be read.
    #[error(transparent)]
    Stdin(#[from] StdinError),
    /// The event is not in the agent's format.
    #[error(transparent)]
    Event(ValidationError),
    /// The request for a verdict or the report of an outcome failed.
    #[error(transparent)]
    Rpc(RpcError),
    /// The node has no record of a call that ran after the agent's prompt.
    #[error("the node no longer knows the call")]
    UnknownCall,
    /// The call was approved in the agent's prompt, but the hook does not use the local node.
    #[error("only the local node accepts the client's approvals")]
    ApprovalNeedsLocalNode,
}

impl HookError {
    /// Returns what the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::File(error) => error.hint(),
            Self::Node(error) => error.hint(),
            Self::Connection(error) => error.hint(),
            Self::Request(error) => error.hint(),
            Self::Stdin(error) => error.hint(),
            _ => None,
        }
    }
}

impl From<Status> for HookError {
    fn from(status: Status) -> Self {
        Self::Request(status.into())
    }
}

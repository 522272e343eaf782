//! The failures of `haltgate setup`.

use std::io;
use std::path::PathBuf;

use haltgate_client::remote::RequestError;
use haltgate_connection::NodeError;
use haltgate_connection::agent_connection::ConnectionError;
use haltgate_terminal::{Diagnostic, ExitStatus, FileError};
use tonic::Status;

use crate::settings::SettingsError;

/// The reason why the hooks were not added or removed.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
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
    /// A hook cannot be added to the agent's settings or removed from them.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The current directory is unknown.
    #[error("cannot find the current directory: {0}")]
    NoCurrentDir(io::Error),
    /// A guard was given, but the hooks use a cluster.
    #[error("--preset and --guard apply only to the local node")]
    GuardNeedsLocalNode,
    /// The agent's prompt cannot answer approval requests.
    #[error("`--approvals client` needs the local node")]
    PromptNeedsLocalNode,
    /// Managed files were requested, but there is no login that names the cluster.
    #[error("--managed takes the cluster and its proxy from your login, but you are not signed in")]
    ManagedNeedsLogin,
    /// Another file already has a hook. The fields are its path and a command to remove the hook.
    #[error("{0} already has a Haltgate hook, so each call would be checked twice")]
    DuplicateHook(PathBuf, String),
    /// The existing hook has an API key on its command line, which is not carried over.
    #[error("the existing hook contains an API key")]
    ApiKeyInHook,
    /// The cluster is unreachable, or does not accept the credentials.
    #[error("cannot use the cluster, so nothing was changed: {0}")]
    Cluster(RequestError),
    /// The record of the original files cannot be encoded.
    #[error(transparent)]
    Record(serde_json::Error),
    /// The tool catalog entries cannot be encoded.
    #[error(transparent)]
    Catalog(toml::ser::Error),
}

impl Diagnostic for SetupError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::File(error) => error.exit_status(),
            Self::Node(error) => error.exit_status(),
            Self::Connection(error) => error.exit_status(),
            Self::Request(error) => error.exit_status(),
            Self::Settings(error) => error.exit_status(),
            Self::Cluster(error) => error.exit_status(),
            Self::NoCurrentDir(_) | Self::DuplicateHook(..) | Self::Record(_) | Self::Catalog(_) => {
                ExitStatus::Failure
            }
            Self::GuardNeedsLocalNode
            | Self::PromptNeedsLocalNode
            | Self::ApiKeyInHook
            | Self::ManagedNeedsLogin => ExitStatus::Usage,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::File(error) => error.hint(),
            Self::Node(error) => error.hint(),
            Self::Connection(error) => error.hint(),
            Self::Request(error) => error.hint(),
            Self::Settings(error) => error.hint(),
            Self::DuplicateHook(_, command) => {
                Some(format!("keep that hook, or first remove it with `{command}`"))
            }
            Self::GuardNeedsLocalNode => Some(
                "add --local, or ask the cluster's administrator to run `haltgate guard set SCOPE FILE`"
                    .to_owned(),
            ),
            Self::ManagedNeedsLogin => Some("run `haltgate login URL`".to_owned()),
            Self::PromptNeedsLocalNode => Some("omit this option".to_owned()),
            Self::ApiKeyInHook => Some(
                "set HALTGATE_URL, HALTGATE_CA and HALTGATE_API_KEY, and run this command again".to_owned(),
            ),
            Self::Cluster(_) => Some(
                "check that the cluster is running, and your login or the HALTGATE_* variables".to_owned(),
            ),
            _ => None,
        }
    }
}

impl From<Status> for SetupError {
    fn from(status: Status) -> Self {
        Self::Request(status.into())
    }
}

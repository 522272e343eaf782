//! The failures of an agent's connection.

use haltgate_client::OpenError;
use haltgate_client::remote::RequestError;
use haltgate_protocol::ValidationError;
use haltgate_terminal::{Diagnostic, ExitStatus, FileError};
use tonic::Status;

use crate::NodeError;
use crate::saved_login::LoginError;

const CREDENTIALS_HINT: &str = "set HALTGATE_URL, HALTGATE_CA and HALTGATE_API_KEY, with a key from `haltgate \
    access api-key issue` (for `haltgate dev`, run `. DIR/agent-env`); to use your login or a local node \
    instead, unset HALTGATE_URL, HALTGATE_API_KEY and HALTGATE_ENDPOINTS";

/// The reason why an agent cannot use its cluster or the local node.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// A file or directory cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The local node or its state directory cannot be used.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The certificate or the endpoints are unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The saved login is missing or unusable.
    #[error(transparent)]
    Login(#[from] LoginError),
    /// A request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The configured cluster also needs this variable.
    #[error("a cluster is configured, but {0} is not set")]
    MissingVariable(&'static str),
    /// There is a URL without an API key.
    #[error("a cluster's URL is set, but HALTGATE_API_KEY is not")]
    MissingApiKey,
    /// There is an API key without a URL.
    #[error("an API key is set, but HALTGATE_URL is not")]
    MissingUrl,
    /// The URLs or the CA file for an API key are unusable.
    #[error(transparent)]
    InvalidUrlOrCa(OpenError),
    /// The certificate has this identity, which is not an agent's.
    #[error("HALTGATE_CERT identifies {0}, but this command needs an agent's credentials")]
    NotAnAgent(String),
    /// The preset does not result in a valid guard.
    #[error(transparent)]
    Preset(ValidationError),
    /// The record of a run cannot be encoded.
    #[error(transparent)]
    Record(serde_json::Error),
}

impl Diagnostic for ConnectionError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::File(error) => error.exit_status(),
            Self::Node(error) => error.exit_status(),
            Self::Open(error) => error.exit_status(),
            Self::Login(error) => error.exit_status(),
            Self::Request(error) => error.exit_status(),
            Self::MissingVariable(_)
            | Self::MissingApiKey
            | Self::MissingUrl
            | Self::InvalidUrlOrCa(_)
            | Self::NotAnAgent(_) => ExitStatus::Usage,
            Self::Preset(_) | Self::Record(_) => ExitStatus::Failure,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::File(error) => error.hint(),
            Self::Node(error) => error.hint(),
            Self::Open(error) => error.hint(),
            Self::Login(error) => error.hint(),
            Self::Request(error) => error.hint(),
            Self::MissingVariable(_)
            | Self::MissingApiKey
            | Self::MissingUrl
            | Self::InvalidUrlOrCa(_)
            | Self::NotAnAgent(_) => Some(CREDENTIALS_HINT.to_owned()),
            _ => None,
        }
    }
}

impl From<Status> for ConnectionError {
    fn from(status: Status) -> Self {
        Self::Request(status.into())
    }
}

//! The failures that end a benchmark early. Failed calls are counted in its report instead.

use std::str::FromStr;

use haltgate_client::OpenError;
use haltgate_client::remote::RequestError;
use haltgate_conversions::guard_config::GuardFileError;
use haltgate_http_client::BuildError;
use haltgate_terminal::{CliError, Diagnostic, ExitStatus};
use reqwest::Url;
use tokio::task::JoinError;
use tonic::Status;

/// The reason why a benchmark has no report.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The number of connections is zero.
    #[error("--connections must be greater than 0")]
    NoConnections,
    /// The duration of the measurement is zero.
    #[error("--seconds must be greater than 0")]
    NoDuration,
    /// The selected request set does not exist.
    #[error("--repeat must be from 1 to 4")]
    InvalidRepeat,
    /// The nodes cannot be set up or controlled.
    #[error("{0}")]
    Node(CliError),
    /// The credentials or endpoints are unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A request to a node failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The workload's guard is invalid.
    #[error(transparent)]
    Guard(#[from] GuardFileError),
    /// The HTTPS address of a node is invalid.
    #[error(transparent)]
    HttpAddress(<Url as FromStr>::Err),
    /// The client for the HTTP API cannot be created.
    #[error(transparent)]
    HttpClient(#[from] BuildError),
    /// The restarted node rejected the test call as invalid.
    #[error(transparent)]
    ProbeRejected(Status),
    /// The restarted node with the ID `node` did not serve verdicts and catch up in time.
    #[error("node {node} did not recover within {seconds} seconds")]
    NotRecovered { node: usize, seconds: u64 },
    /// A task that opens sessions or sends calls panicked.
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl BenchError {
    /// Returns the wrapped error, if it has its own exit status and hint.
    fn inner(&self) -> Option<&dyn Diagnostic> {
        match self {
            Self::Node(error) => Some(error),
            Self::Open(error) => Some(error),
            Self::Request(error) => Some(error),
            _ => None,
        }
    }
}

impl Diagnostic for BenchError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NoConnections | Self::NoDuration | Self::InvalidRepeat | Self::Guard(_) => {
                ExitStatus::Usage
            }
            _ => self.inner().map_or(ExitStatus::Failure, Diagnostic::exit_status),
        }
    }

    fn hint(&self) -> Option<String> {
        self.inner()?.hint()
    }
}

impl From<CliError> for BenchError {
    fn from(error: CliError) -> Self {
        Self::Node(error)
    }
}

impl From<Status> for BenchError {
    fn from(error: Status) -> Self {
        RequestError::from(error).into()
    }
}

//! Connects to a whole cluster or to one of its nodes.

use std::time::Duration;

use haltgate_client::remote::{Remote, RequestError};
use haltgate_client::{Credentials, OpenError};
use haltgate_terminal::{Diagnostic, ExitStatus};

/// How to reach the cluster to check.
#[derive(Debug)]
pub struct ConnectionOptions {
    pub endpoints: Vec<String>,
    pub credentials: Credentials,
    /// The time limit for each request.
    pub timeout: Duration,
}

impl ConnectionOptions {
    pub(crate) fn connect(&self) -> Result<Remote, OpenError> {
        Remote::new(&self.endpoints, &self.credentials, self.timeout)
    }

    pub(crate) fn connect_to(&self, endpoint: &str) -> Result<Remote, OpenError> {
        Remote::new(&[endpoint.to_owned()], &self.credentials, self.timeout)
    }
}

/// The reason why a cluster's status could not be read.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Diagnostic for QueryError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Open(error) => error.exit_status(),
            Self::Request(error) => error.exit_status(),
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Open(error) => error.hint(),
            Self::Request(error) => error.hint(),
        }
    }
}

//! The error of a status query.

use haltgate_client::OpenError;
use haltgate_client::remote::RequestError;
use haltgate_terminal::{Diagnostic, ExitStatus};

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

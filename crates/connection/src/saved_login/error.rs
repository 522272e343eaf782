//! The errors of signing in and of using a saved login.

use haltgate_client::OpenError;
use haltgate_client::remote::RequestError;
use haltgate_terminal::{Diagnostic, ExitStatus, FileError};
use tonic::Status;

/// The reason why a login cannot be created or used. Most messages include their advice, because
/// they also reach the user through hooks and failed requests, which have no hints.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// This text is not the URL of a cluster.
    #[error("invalid URL {0:?}: expected https://HOST or https://HOST:PORT")]
    InvalidUrl(String),
    /// There is no login for this URL.
    #[error("you are not signed in; run `haltgate login {0}`")]
    NotSignedIn(String),
    /// The file of the login for this URL is invalid.
    #[error("your saved login is damaged; run `haltgate login {0}`")]
    Damaged(String),
    /// The CA file or the settings for an HTTP proxy are invalid.
    #[error("{0}")]
    Options(String),
    /// The issuer or the cluster refused the sign-in.
    #[error("the sign-in failed: {0}")]
    Refused(String),
    /// The user did not confirm a request, for this reason.
    #[error("the request was not confirmed: {0}")]
    NotConfirmed(String),
    /// The issuer or the cluster cannot sign users in at the moment.
    #[error("sign-in is unavailable: {0}")]
    Unavailable(String),
    /// No node responded at this URL, for this reason.
    #[error("cannot reach a Haltgate node at {0}: {1}")]
    Unreachable(String, String),
    /// The sign-in routes are reachable but the RPCs are not, for this reason.
    #[error("cannot sign in, because commands cannot reach the cluster: {0}")]
    Blocked(String),
    /// The user has no state directory.
    #[error("cannot find a directory for logins; set HOME or XDG_STATE_HOME")]
    NoStateDir,
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The CA file is unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A request about the user's account failed.
    #[error(transparent)]
    Request(RequestError),
}

impl Diagnostic for LoginError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::InvalidUrl(_) | Self::Options(_) | Self::NoStateDir | Self::File(_) | Self::Open(_) => {
                ExitStatus::Usage
            }
            Self::NotSignedIn(_) | Self::Damaged(_) | Self::Refused(_) | Self::NotConfirmed(_) => {
                ExitStatus::Failure
            }
            Self::Unavailable(_) | Self::Unreachable(..) | Self::Blocked(_) => ExitStatus::Unavailable,
            Self::Request(error) => error.exit_status(),
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = "check that this is the cluster's HTTPS port; for a private CA, run `haltgate login URL --ca FILE`";
        matches!(self, Self::Unreachable(..)).then(|| hint.to_owned())
    }
}

impl From<LoginError> for Status {
    fn from(error: LoginError) -> Self {
        match error {
            LoginError::Request(RequestError::Status(status)) => status,
            LoginError::Unavailable(_) | LoginError::Unreachable(..) => Self::unavailable(error.to_string()),
            _ => Self::unauthenticated(error.to_string()),
        }
    }
}

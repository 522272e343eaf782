//! Command failures and their exit statuses.
//!
//! A failure is printed to standard error as `error: MESSAGE`, followed by `hint: ADVICE` if the
//! user can do something about it. The exit status lets scripts tell the kinds of failure apart.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

use haltgate_client::error_detail;
use tonic::{Code, Status};

/// A failed command. `Display` shows the message without the hint.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    status: ExitStatus,
    message: String,
    hint: Option<String>,
}

/// The nonzero exit statuses. `EXIT_STATUSES` in args/help_page.rs describes them to users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitStatus {
    /// 1: the command failed or was rejected, or the call was denied.
    Failure,
    /// 2: the command line or an input file is invalid.
    Usage,
    /// 3: the call or the command needs a person's approval.
    NeedsApproval,
    /// 4: the cluster or a witness is unavailable, or `haltgate call` exceeded a rate limit.
    Unavailable,
    /// 5: an audit export is internally consistent, but no trusted key, checkpoint or witness
    /// covers all of it.
    NotAuthenticated,
    /// 6: a halt was engaged for a scope that matches no session, account or guard.
    ScopeNotFound,
    /// 7: a member of the cluster is unreachable or not ready, or there is no leader.
    Degraded,
}

impl CliError {
    pub fn new(status: ExitStatus, message: impl Display) -> Self {
        Self {
            status,
            message: message.to_string(),
            hint: None,
        }
    }

    pub fn failure(message: impl Display) -> Self {
        Self::new(ExitStatus::Failure, message)
    }

    pub fn usage(message: impl Display) -> Self {
        Self::new(ExitStatus::Usage, message)
    }

    pub fn unavailable(message: impl Display) -> Self {
        Self::new(ExitStatus::Unavailable, message)
    }

    /// Sets the advice that is printed after the message, replacing any earlier advice.
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Prefixes the message with `context`, and keeps the exit status and the hint.
    pub fn context(mut self, context: impl Display) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }

    pub const fn status(&self) -> ExitStatus {
        self.status
    }

    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self.status {
            ExitStatus::Failure => 1,
            ExitStatus::Usage => 2,
            ExitStatus::NeedsApproval => 3,
            ExitStatus::Unavailable => 4,
            ExitStatus::NotAuthenticated => 5,
            ExitStatus::ScopeNotFound => 6,
            ExitStatus::Degraded => 7,
        })
    }
}

impl From<Status> for CliError {
    fn from(status: Status) -> Self {
        // An error has details only if a node produced it. Transport errors have none.
        let detail = error_detail(&status);
        let message = match &detail {
            // Many messages already begin with the name of the field.
            Some(error) if error.message.starts_with(&error.field) => {
                format!("{}: {}", error.code, error.message)
            }
            Some(error) => format!("{}: {}: {}", error.code, error.field, error.message),
            None => format!("request failed ({:?}): {}", status.code(), status.message()),
        };
        match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                Self::unavailable(message).with_hint(match detail {
                    Some(_) => "try again, or run `haltgate status` to check the cluster",
                    None => "check that the nodes are running, that --endpoints and --ca are correct, and that your \
                             certificate has not expired or been revoked",
                })
            }
            Code::InvalidArgument => Self::usage(message),
            Code::Unimplemented => Self::failure("the node does not support this command")
                .with_hint("upgrade the node to the same version as this binary"),
            Code::PermissionDenied | Code::Unauthenticated => Self::failure(message).with_hint(
                "run `haltgate pki inspect FILE` to see the identity and role in your certificate",
            ),
            _ => Self::failure(message),
        }
    }
}

impl From<haltgate_audit::Error> for CliError {
    fn from(error: haltgate_audit::Error) -> Self {
        Self::failure(error)
    }
}

impl From<haltgate_store::ObjectStorageError> for CliError {
    fn from(error: haltgate_store::ObjectStorageError) -> Self {
        let hint = match error {
            haltgate_store::ObjectStorageError::Damaged { .. } => {
                "replace the segment with a copy from another node's archive or from a backup"
            }
            _ => {
                "check the location, its permissions and its free space, and for a bucket the AWS_* variables"
            }
        };
        Self::failure(error).with_hint(hint)
    }
}

impl From<haltgate_server::ConfigError> for CliError {
    fn from(error: haltgate_server::ConfigError) -> Self {
        Self::usage(error).with_hint("docs/reference/configuration.md describes every setting")
    }
}

impl From<haltgate_client::OpenError> for CliError {
    fn from(error: haltgate_client::OpenError) -> Self {
        Self::usage(error)
            .with_hint("check --endpoints, --ca, --cert and --key, or their HALTGATE_* variables")
    }
}

/// Returns a function for `map_err` that turns an error about a file into a usage error naming it.
pub fn file_error<E: Display>(path: &Path) -> impl Fn(E) -> CliError {
    move |error| CliError::usage(error).context(path.display())
}

#[cfg(test)]
mod tests {
    use super::{CliError, ExitStatus, Status};

    #[test]
    fn context_keeps_the_status_and_the_hint() {
        let error = CliError::from(Status::unavailable("no route")).context("cannot list halts");
        assert_eq!(
            error.to_string(),
            "cannot list halts: request failed (Unavailable): no route"
        );
        assert_eq!(error.status(), ExitStatus::Unavailable);
        assert!(error.hint().unwrap().contains("--endpoints"));
    }
}

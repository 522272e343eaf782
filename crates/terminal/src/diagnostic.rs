//! Exit statuses and hints, including those of file, connection and request errors.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use haltgate_client::remote::RequestError;
use haltgate_client::{OpenError, error_detail};
use tonic::Code;

/// An error that can end a command. `Display` shows the whole message, including its cause but not
/// the hint.
pub trait Diagnostic: std::fmt::Display {
    /// Returns the status with which the process exits.
    fn exit_status(&self) -> ExitStatus;

    /// Returns what the user can do about the error.
    fn hint(&self) -> Option<String> {
        None
    }
}

/// The nonzero exit statuses. `EXIT_STATUSES` in the CLI's args/help_page.rs describes
/// them to users.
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
    /// 6: a halt was engaged for a scope that matches no session, budget or guard.
    ScopeNotFound,
    /// 7: a member of the cluster is unreachable or not ready, or there is no leader.
    Degraded,
    /// 8: a budget stopped the work of the command under `haltgate run`.
    BudgetReached,
}

/// A file cannot be read or written, or its contents are invalid.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", .path.display())]
pub struct FileError {
    path: PathBuf,
    cause: String,
}

/// Returns a function for `map_err` that adds the path of a file to an error about it.
pub fn file_error<E: Display>(path: &Path) -> impl Fn(E) -> FileError {
    move |cause| FileError {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}

impl Diagnostic for FileError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Usage
    }
}

impl Diagnostic for OpenError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Usage
    }

    fn hint(&self) -> Option<String> {
        Some("check --endpoints, --ca, --cert and --key, or their HALTGATE_* variables".to_owned())
    }
}

impl Diagnostic for RequestError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Status(status) if is_outage(status.code()) => ExitStatus::Unavailable,
            Self::Status(status) if status.code() == Code::InvalidArgument => ExitStatus::Usage,
            Self::Status(_) | Self::InvalidResponse(_) => ExitStatus::Failure,
        }
    }

    fn hint(&self) -> Option<String> {
        let Self::Status(status) = self else {
            return None;
        };
        let hint = match status.code() {
            code if is_outage(code) => match error_detail(status) {
                Some(_) => "try again, or run `haltgate status` to check the cluster",
                None => {
                    "check that the nodes and any reverse proxy are running; with a certificate, also check \
                     --endpoints and --ca, and that it has not expired or been revoked"
                }
            },
            Code::Unimplemented => "upgrade the node to the same version as this binary",
            Code::PermissionDenied => "run `haltgate whoami` to see your identity and roles",
            _ => return None,
        };
        Some(hint.to_owned())
    }
}

const fn is_outage(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
    )
}

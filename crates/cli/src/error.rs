//! How a command ends when it does not succeed: a sentence, and an exit code that scripts can tell apart.

use std::fmt;
use std::process::ExitCode;

use client::error_detail;
use tonic::{Code, Status};

/// Why a command did not do what it was told.
#[derive(Debug)]
pub struct CliError {
    end: ExitStatus,
    message: String,
}

/// The exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitStatus {
    /// 1: refused, denied, or failed.
    Refused,
    /// 2: the command line or a file it names is wrong.
    Usage,
    /// 3: a person has to decide.
    NeedsHuman,
    /// 4: the cluster could not be asked.
    Unavailable,
    /// 5: it is whole, and nothing from outside vouches for it.
    NotVouchedFor,
    /// 6: it is done, to a name of which nothing is there.
    NothingThere,
}

impl CliError {
    pub fn new(end: ExitStatus, message: impl Into<String>) -> Self {
        Self {
            end,
            message: message.into(),
        }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ExitStatus::Usage, message)
    }

    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(ExitStatus::Refused, message)
    }

    pub const fn end(&self) -> ExitStatus {
        self.end
    }

    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self.end {
            ExitStatus::Refused => 1,
            ExitStatus::Usage => 2,
            ExitStatus::NeedsHuman => 3,
            ExitStatus::Unavailable => 4,
            ExitStatus::NotVouchedFor => 5,
            ExitStatus::NothingThere => 6,
        })
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Status> for CliError {
    fn from(status: Status) -> Self {
        let end = match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                ExitStatus::Unavailable
            }
            Code::InvalidArgument => ExitStatus::Usage,
            _ => ExitStatus::Refused,
        };
        let message = match error_detail(&status) {
            _ if status.code() == Code::Unimplemented => {
                "the node that was asked runs a release that does not know this command: upgrade it first"
                    .to_owned()
            }
            // Many messages begin with the name of the field already.
            Some(error) if error.message.starts_with(&error.field) => {
                format!("{}: {}", error.code, error.message)
            }
            Some(error) => format!("{}: {}: {}", error.code, error.field, error.message),
            None => format!("{}: {}", status.code(), status.message()),
        };
        Self { end, message }
    }
}

impl From<audit::Error> for CliError {
    fn from(error: audit::Error) -> Self {
        Self::refused(error.to_string())
    }
}

impl From<daemon::ConfigError> for CliError {
    fn from(error: daemon::ConfigError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<client::OpenError> for CliError {
    fn from(error: client::OpenError) -> Self {
        Self::usage(error.to_string())
    }
}

/// Names the file in an error about it.
pub fn file(path: &std::path::Path) -> impl FnOnce(std::io::Error) -> CliError {
    let path = path.display().to_string();
    move |error| CliError::usage(format!("{path}: {error}"))
}

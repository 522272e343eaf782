//! Command failures and their exit statuses.
//!
//! A failure is printed to standard error as `error: MESSAGE`, followed by `hint: ADVICE` if the
//! user can do something about it. The exit status lets scripts tell the kinds of failure apart.

use std::fmt::{self, Display};
use std::process::ExitCode;

use haltgate_client::remote::RequestError;
use tonic::Status;

use crate::diagnostic::{Diagnostic, ExitStatus};

/// A failed command. `Display` shows the message without the hint.
///
/// Use this type instead of an enum if the callers only print the error. Like `anyhow::Error`, it
/// does not implement `std::error::Error`, so that `?` can convert every [`Diagnostic`] to it.
#[derive(Debug)]
pub struct CliError {
    status: ExitStatus,
    message: String,
    hint: Option<String>,
}

impl CliError {
    /// Creates an error without a hint.
    pub fn new(status: ExitStatus, message: impl Display) -> Self {
        Self {
            status,
            message: message.to_string(),
            hint: None,
        }
    }

    /// Creates an error with the status [`ExitStatus::Failure`].
    pub fn failure(message: impl Display) -> Self {
        Self::new(ExitStatus::Failure, message)
    }

    /// Creates an error with the status [`ExitStatus::Usage`].
    pub fn usage(message: impl Display) -> Self {
        Self::new(ExitStatus::Usage, message)
    }

    /// Creates an error with the status [`ExitStatus::Unavailable`].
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

    /// Returns the kind of failure.
    pub const fn status(&self) -> ExitStatus {
        self.status
    }

    /// Returns what the user can do about the error.
    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// Returns the code with which the process exits.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self.status {
            ExitStatus::Failure => 1,
            ExitStatus::Usage => 2,
            ExitStatus::NeedsApproval => 3,
            ExitStatus::Unavailable => 4,
            ExitStatus::NotAuthenticated => 5,
            ExitStatus::ScopeNotFound => 6,
            ExitStatus::Degraded => 7,
            ExitStatus::BudgetReached => 8,
        })
    }
}

impl Diagnostic for CliError {
    fn exit_status(&self) -> ExitStatus {
        self.status
    }

    fn hint(&self) -> Option<String> {
        self.hint.clone()
    }
}

impl Display for CliError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl<E: Diagnostic + std::error::Error> From<E> for CliError {
    fn from(error: E) -> Self {
        Self {
            status: error.exit_status(),
            message: error.to_string(),
            hint: error.hint(),
        }
    }
}

impl From<Status> for CliError {
    fn from(status: Status) -> Self {
        RequestError::from(status).into()
    }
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

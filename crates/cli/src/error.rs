//! Command failures and their exit statuses.
//!
//! A failure is printed to standard error as `error: MESSAGE`, followed by `hint: ADVICE` if the
//! user can do something about it. The exit status lets scripts tell the kinds of failure apart.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

use haltgate_client::remote::RequestError;
use haltgate_local_node::NodeError;
use haltgate_terminal::{Diagnostic, ExitStatus};
use tonic::Status;

/// A failed command. `Display` shows the message without the hint.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    status: ExitStatus,
    message: String,
    hint: Option<String>,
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

/// Implements `From` for errors that implement [`Diagnostic`].
macro_rules! from_diagnostic {
    ($($error:ty,)*) => {$(
        impl From<$error> for CliError {
            fn from(error: $error) -> Self {
                Self { status: error.exit_status(), message: error.to_string(), hint: error.hint() }
            }
        }
    )*};
}

from_diagnostic! {
    haltgate_audit_tools::ToolError,
    haltgate_bench::cluster::BenchError,
    haltgate_client::OpenError,
    haltgate_client::remote::RequestError,
    haltgate_demo::DemoError,
    haltgate_doctor::QueryError,
    haltgate_kubernetes::KubernetesError,
    haltgate_coding_agents::run::RunError,
    haltgate_coding_agents::setup::SetupError,
    haltgate_local_node::NodeError,
    haltgate_local_node::agent_connection::ConnectionError,
    haltgate_local_node::loopback_console::ConsoleError,
    haltgate_local_node::pki::PkiError,
    haltgate_local_node::saved_login::LoginError,
    haltgate_sidecar::SidecarError,
    haltgate_terminal::FileError,
    haltgate_terminal::input_file::StdinError,
}

impl From<Status> for CliError {
    fn from(status: Status) -> Self {
        RequestError::from(status).into()
    }
}

impl From<haltgate_server::ConfigError> for CliError {
    fn from(error: haltgate_server::ConfigError) -> Self {
        NodeError::from(error).into()
    }
}

/// Like [`haltgate_terminal::file_error`], but the result can take a hint or more context.
pub fn file_error<E: Display>(path: &Path) -> impl Fn(E) -> CliError {
    move |error| haltgate_terminal::file_error(path)(error).into()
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

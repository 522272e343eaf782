//! The failures that keep a run from starting or from finishing its work.

use std::io;
use std::path::PathBuf;

use haltgate_client::remote::RequestError;
use haltgate_local_node::agent_connection::ConnectionError;
use haltgate_proxy::StartError;
use haltgate_terminal::{Diagnostic, ExitStatus};
use haltgate_wire::ValidationError;

use crate::agent::RedirectError;
use crate::settings::SettingsError;

/// The reason why the command was not started, or could not finish its work.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Neither a cluster nor the local node can be used.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The hook's command line cannot be built.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A coding agent's model requests cannot be sent to the proxy.
    #[error(transparent)]
    Redirect(#[from] RedirectError),
    /// The signal handlers cannot be installed.
    #[error(transparent)]
    Signals(io::Error),
    /// The budget is out of range.
    #[error(transparent)]
    Budget(ValidationError),
    /// The LLM proxy cannot start.
    #[error(transparent)]
    Proxy(StartError),
    /// The temporary settings for the agent with this title cannot be written.
    #[error("cannot write settings for {0}: {1}")]
    WriteSettings(&'static str, io::Error),
    /// The local node rejected the prices in the run's limits.
    #[error("cannot start the run: {0}")]
    PricesInLimits(RequestError),
    /// The cluster rejected the run.
    #[error("cannot start the run: {0}")]
    Rejected(RequestError),
    /// The cluster is unreachable, or does not accept the credentials.
    #[error("cannot start the run: {0}")]
    Registration(RequestError),
    /// This program cannot be executed.
    #[error("cannot run {0}: {1}")]
    NotStarted(PathBuf, io::Error),
    /// The temporary directory, or the CA certificates in it, cannot be written.
    #[error("cannot write the temporary files of the run: {0}")]
    TemporaryFiles(io::Error),
    /// A budget has denied a call or cut a response short.
    #[error("the budget did not cover all of the command's work")]
    BudgetReached,
    /// The command was ended because it kept sending requests that the budget did not cover.
    #[error("the command was ended, because it kept retrying after it had reached the budget")]
    EndedAtBudget,
}

impl Diagnostic for RunError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::Connection(error) => error.exit_status(),
            Self::Settings(error) => error.exit_status(),
            Self::Redirect(error) => error.exit_status(),
            Self::PricesInLimits(error) => error.exit_status(),
            Self::Rejected(error) => error.exit_status(),
            Self::Registration(error) => error.exit_status(),
            Self::Signals(_) | Self::WriteSettings(..) | Self::NotStarted(..) | Self::TemporaryFiles(_) => {
                ExitStatus::Failure
            }
            Self::BudgetReached | Self::EndedAtBudget => ExitStatus::BudgetReached,
            Self::Budget(_) | Self::Proxy(_) => ExitStatus::Usage,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Connection(error) => error.hint(),
            Self::Settings(error) => error.hint(),
            Self::Redirect(error) => error.hint(),
            Self::Rejected(error) => error.hint(),
            Self::TemporaryFiles(_) => Some("set TMPDIR to a writable directory".to_owned()),
            Self::Proxy(StartError::UnsupportedProxy(_)) => {
                Some("set HTTPS_PROXY to an http:// URL, or pass --no-intercept".to_owned())
            }
            Self::Proxy(_) => Some("check the base URL variables, such as OPENAI_BASE_URL".to_owned()),
            Self::PricesInLimits(_) => Some(
                "move the prices to their own file, and set them for all runs with \
                 `haltgate --context local guard set org/local FILE`"
                    .to_owned(),
            ),
            Self::Registration(_) => Some(
                "check that the cluster is running, and your login or the HALTGATE_* variables".to_owned(),
            ),
            _ => None,
        }
    }
}

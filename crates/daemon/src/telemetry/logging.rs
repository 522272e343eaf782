//! Process logging to standard error.
//!
//! Log messages must never contain secrets, tool parameters or error text reported by agents.

use tracing_subscriber::EnvFilter;

use crate::config::{ConfigError, LogFormat, LogSection};

/// Installs the global logger, unless one is already installed.
///
/// # Errors
/// Fails if `log.level` is not a valid filter.
pub fn init(section: &LogSection) -> Result<(), ConfigError> {
    let filter =
        EnvFilter::try_new(&section.level).map_err(|error| ConfigError::invalid("log.level", error))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    // Several nodes may share a process. The first one's logger is used.
    let _first = match section.format {
        LogFormat::Text => builder.with_ansi(false).try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    Ok(())
}

//! Logging to standard error for the node, the proxies and the witness.
//!
//! Logging never blocks, because a stalled log collector must not delay a verdict or the kill
//! switch. One thread writes the lines, and lines that do not fit into its queue are dropped.
//! Identical lines are rate limited. A metric counts both kinds of dropped lines.
//!
//! Log messages must never contain secrets, tool parameters or error text reported by agents.
//!
//! The formatting and delivery of log lines belong here. A command's output belongs in `terminal`,
//! and the record of a decision in `audit`.

#![deny(missing_docs)]

mod metrics;
mod repeats;
mod writer;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::OnceLock;
use std::time::SystemTime;

use serde::Deserialize;
use serde_json::json;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt};

pub use crate::metrics::{PROXY_LATENCY_BUCKETS, register_metrics};
use crate::repeats::RepeatLimit;
use crate::writer::QueueWriter;
pub use crate::writer::flush;

/// The format of diagnostics, which is set by [`capture_diagnostics`].
static DIAGNOSTIC_FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// The format of log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// One line of text per message.
    Text,
    /// One JSON object per message.
    Json,
}

/// Installs the global logger, unless one is already installed. Call [`flush`] before the process
/// exits.
///
/// # Errors
/// Fails if `filter` is not a level or a list of directives such as `haltgate_cluster=debug`.
pub fn init(filter: &str, format: LogFormat) -> Result<(), ParseError> {
    let filtered = tracing_subscriber::registry()
        .with(EnvFilter::try_new(filter)?)
        .with(RepeatLimit::default());
    let lines = fmt::layer().with_ansi(false).with_writer(|| QueueWriter);
    // Several nodes may share a process. The first one's logger is used.
    let _first = match format {
        LogFormat::Text => filtered.with(lines).try_init(),
        LogFormat::Json => filtered.with(lines.json()).try_init(),
    };
    Ok(())
}

/// Sends panic messages and the command's own errors and warnings to the log from now on. A
/// long-running command calls this first, so that they do not block and have the log's format.
pub fn capture_diagnostics(format: LogFormat) {
    DIAGNOSTIC_FORMAT.get_or_init(|| format);
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let message = match backtrace.status() {
            BacktraceStatus::Captured => format!("{panic}\n{backtrace}"),
            _ => panic.to_string(),
        };
        diagnostic("error", &message);
        // Only a panic in the main thread ends the process.
        if std::thread::current().name() == Some("main") {
            flush();
        }
    }));
}

/// Logs a message with a label such as `error`, `warning` or `hint`, regardless of the log filter.
/// Returns false, and logs nothing, unless [`capture_diagnostics`] has been called.
pub fn diagnostic(label: &str, message: &str) -> bool {
    let line = match DIAGNOSTIC_FORMAT.get() {
        None => return false,
        Some(LogFormat::Text) => format!("{label}: {message}\n"),
        Some(LogFormat::Json) => {
            let level = match label {
                "error" => "ERROR",
                "warning" => "WARN",
                _ => "INFO",
            };
            let object = json!({
                "timestamp": humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
                "level": level,
                "fields": { "message": message },
                "target": "haltgate",
            });
            format!("{object}\n")
        }
    };
    writer::enqueue(line.into_bytes());
    true
}

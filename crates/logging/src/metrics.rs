//! The counter of dropped log lines, which belongs to the whole process.

use std::sync::LazyLock;

use prometheus::{IntCounterVec, Opts, Registry};

/// The label for a line that was dropped because standard error was blocked or failed.
pub const UNWRITABLE: &str = "unwritable";
/// The label for a line that was dropped because it was identical to recent lines.
pub const REPEATED: &str = "repeated";

static DROPPED: LazyLock<prometheus::Result<IntCounterVec>> = LazyLock::new(|| {
    let opts = Opts::new(
        "haltgate_log_lines_dropped_total",
        "Number of log lines that were not written.",
    );
    IntCounterVec::new(opts, &["reason"])
});

/// Adds the counter of dropped log lines to a registry.
///
/// # Errors
/// Fails if the registry already contains it.
pub fn register_metrics(registry: &Registry) -> prometheus::Result<()> {
    let dropped = DROPPED
        .as_ref()
        .map_err(|error| prometheus::Error::Msg(error.to_string()))?;
    // Initialize each series to 0. Otherwise Prometheus would miss its first increase.
    for reason in [UNWRITABLE, REPEATED] {
        let _zero = dropped.with_label_values(&[reason]);
    }
    registry.register(Box::new(dropped.clone()))
}

pub fn count_dropped(reason: &str) {
    if let Ok(dropped) = &*DROPPED {
        dropped.with_label_values(&[reason]).inc();
    }
}

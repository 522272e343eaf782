//! The process's counter of dropped log lines, and the histogram buckets that the proxies share.

use std::sync::LazyLock;

use prometheus::{IntCounterVec, Opts, Registry};

/// The label for a line that was dropped because standard error was blocked or failed.
pub const UNWRITABLE: &str = "unwritable";
/// The label for a line that was dropped because it was identical to recent lines.
pub const REPEATED: &str = "repeated";
/// The buckets of a proxy's latency histograms in seconds, from a fast verdict to a long response.
pub const PROXY_LATENCY_BUCKETS: [f64; 14] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 15.0, 60.0, 180.0, 600.0,
];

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

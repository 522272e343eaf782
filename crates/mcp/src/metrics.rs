//! The Prometheus metrics of the proxy. No label contains a name from the client or the server.

use prometheus::{Histogram, HistogramOpts, IntCounterVec, Opts, Registry, TextEncoder};

#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub calls: IntCounterVec,
    pub call_duration: Histogram,
    pub verdict_duration: Histogram,
}

impl Metrics {
    pub fn new() -> prometheus::Result<Self> {
        let registry = Registry::new();
        haltgate_logging::register_metrics(&registry)?;
        let histogram = |name: &str, help: &str| {
            let opts = HistogramOpts::new(name, help).buckets(haltgate_logging::PROXY_LATENCY_BUCKETS.into());
            let histogram = Histogram::with_opts(opts)?;
            registry.register(Box::new(histogram.clone())).map(|()| histogram)
        };
        let call_duration = histogram(
            "haltgate_mcp_call_duration_seconds",
            "Time until a call ended, including approval and the MCP server.",
        )?;
        let verdict_duration = histogram(
            "haltgate_mcp_verdict_duration_seconds",
            "Time that a call waited for its first verdict.",
        )?;
        let calls = Opts::new("haltgate_mcp_calls_total", "Calls, by their final verdict.");
        let calls = IntCounterVec::new(calls, &["verdict"])?;
        registry.register(Box::new(calls.clone()))?;
        // Initialize each series to 0. Otherwise Prometheus would miss its first increase.
        for verdict in ["ALLOW", "DENY", "HITL", "none"] {
            let _zero = calls.with_label_values(&[verdict]);
        }
        Ok(Self {
            registry,
            calls,
            call_duration,
            verdict_duration,
        })
    }

    /// Returns the metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        let families = self.registry.gather();
        TextEncoder::new().encode_to_string(&families).unwrap_or_default()
    }
}

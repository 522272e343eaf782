//! Process logs, Prometheus metrics and OpenTelemetry traces.

pub(crate) mod logging;
pub(crate) mod metrics;
pub(crate) mod otlp;

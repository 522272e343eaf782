//! Prometheus metrics and OpenTelemetry traces.

pub(crate) mod availability;
pub(crate) mod metrics;
pub(crate) mod otlp;
